//! Records that a group loses while they wait for a retry, for their key or in a copy.

use ringlog::testing::Simulator;
use ringlog::{GroupConfig, Order, Overflow, TopicConfig};

use crate::support::*;

#[test]
fn gap_below_a_reported_gap_is_reported_by_the_next_delivery_after_it() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::<u64>::new().capacity(5))?;
    let config = GroupConfig::latest().order(Order::Shared).overflow(Overflow::DropOldest(2));
    let mut consumer = topic.group("g", config)?.consumer("m")?;
    topic.publish_batch(&mut vec![0, 1])?;
    let oldest = consumer.try_recv(2)?.detach();
    topic.publish_batch(&mut vec![2, 3, 4])?;
    let batch = consumer.try_recv(2)?;
    assert_eq!((batch.offsets(), batch.gap()), (3..5, 1));
    batch.ack()?;

    oldest.release()?;
    topic.publish(5)?;
    let batch = consumer.try_recv(2)?;
    assert_eq!((batch.offsets(), batch.gap()), (1..2, 1));
    Ok(())
}
