//! A consumer that waits for its own receipts is named as the cause of the stall.

use ringlog::testing::Simulator;
use ringlog::{
    Consumer, DeliveryOrder, Error, Group, GroupConfig, Receipt, RecvError, Topic, TopicConfig,
};

use crate::support::{TestResult, millis, problems};

const CAUSE: &str = "its consumer waits for its own receipts";

struct Collector {
    receipts: Vec<Receipt>,
    consumer: Consumer<u64>,
    group: Group<u64>,
    topic: Topic<u64>,
    simulator: Simulator,
}

impl Collector {
    /// Returns a consumer that holds the first `count` records of a full topic.
    fn new(capacity: usize, config: GroupConfig<u64>, count: usize) -> Result<Self, Error> {
        let simulator = Simulator::new(1);
        let topic = TopicConfig::new().capacity(capacity);
        let topic = simulator.broker().create_topic("t", topic)?;
        let group = topic.group("g", config)?;
        let mut consumer = group.consumer("m")?;

        topic.publish_batch(&mut vec![0; capacity])?;
        let receipts = (0..count).map(|_| consumer.try_recv(1).unwrap().detach());

        Ok(Self {
            receipts: receipts.collect(),
            consumer,
            group,
            topic,
            simulator,
        })
    }

    /// Asks for another record, and checks each explanation of the stall that follows.
    fn assert_stall_is_explained(mut self) -> TestResult {
        // Holding receipts is no stall until the consumer asks for more.
        assert!(!self.group.diagnose(0)?.waits_for_receipts);
        assert_eq!(self.consumer.try_recv(1).unwrap_err(), RecvError::Empty);

        let diagnosis = self.group.diagnose(0)?;
        assert!(diagnosis.waits_for_receipts);
        assert!(diagnosis.to_string().contains(CAUSE), "{diagnosis}");

        let error = self.topic.publish_timeout(0, millis(1)).unwrap_err();
        assert!(error.to_string().contains(CAUSE), "{error}");

        let problems = problems(self.simulator.broker().close());
        assert!(problems.contains(CAUSE), "{problems}");

        for receipt in self.receipts.drain(..) {
            receipt.ack()?;
        }
        assert!(!self.group.diagnose(0)?.waits_for_receipts);
        Ok(())
    }
}

#[test]
fn chunk_above_max_in_flight_or_the_capacity_is_named() -> TestResult {
    for order in [DeliveryOrder::Partition, DeliveryOrder::Shared] {
        let config = || GroupConfig::earliest().order(order);

        Collector::new(8, config().max_in_flight(3), 3)?.assert_stall_is_explained()?;
        Collector::new(3, config(), 3)?.assert_stall_is_explained()?;
    }
    Ok(())
}

#[test]
fn nack_behind_earlier_receipts_is_named() -> TestResult {
    for order in [DeliveryOrder::Partition, DeliveryOrder::Shared] {
        let mut collector = Collector::new(8, GroupConfig::stage().order(order), 2)?;

        collector.consumer.try_recv(1)?.nack("bad")?;
        collector.assert_stall_is_explained()?;
    }
    Ok(())
}

#[test]
fn consumer_that_can_still_get_records_is_not_named() -> TestResult {
    let mut collector = Collector::new(3, GroupConfig::earliest(), 3)?;
    collector.receipts.remove(0).ack()?;

    assert_eq!(
        collector.consumer.try_recv(1).unwrap_err(),
        RecvError::Empty
    );
    assert!(!collector.group.diagnose(0)?.waits_for_receipts);
    Ok(())
}
