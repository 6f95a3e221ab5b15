//! Topics whose partitions are weighted priority levels.

use std::task::Poll;

use ringlog::PublishErrorKind::PartitionNotFound;
use ringlog::config::{BrokerConfig, RoundRobin};
use ringlog::testing::Simulator;
use ringlog::{Broker, Consumer, DeliveryOrder, Error, GroupConfig, PublishError, TopicConfig};

use crate::support::*;

/// The level of a value is its number of thousands.
fn levels(weights: &[u32]) -> TopicConfig<u64> {
    TopicConfig::new().priorities(weights.iter().copied(), |value| (value / 1000) as u32)
}

/// Receives and acknowledges one batch, and returns its level and its length.
fn receive(consumer: &mut Consumer<u64>, max: usize) -> (u32, usize) {
    let batch = consumer.try_recv(max).unwrap();
    let result = (batch.partition(), batch.len());
    batch.ack().unwrap();
    result
}

// A-E4, C-E5
#[test]
fn every_driver_shares_records_by_weight() {
    each_driver_and_order(|fixture| {
        // These drivers have a worker or a call for each level, so the levels do not compete.
        let competes = fixture.driver != Driver::PushPerPartition
            && (fixture.driver, fixture.order) != (Driver::Run, DeliveryOrder::Partition);
        let topic = fixture.topic(levels(&[6, 3, 1]));
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;
        fixture.publish(&topic, (2000..2300).chain(1000..1300).chain(0..300));
        let member = fixture.join(&group, fixture.prefetching("m", 4));
        fixture.run();

        let values = member.values();
        for (level, share) in [(0, 240), (1, 120), (2, 40)] {
            let in_level = |value: &&u64| **value / 1000 == level;
            let count = values[..400].iter().filter(in_level).count();
            assert!(
                !competes || count.abs_diff(share) <= 10,
                "level {level} got {count}"
            );
            assert!(
                values
                    .iter()
                    .filter(in_level)
                    .copied()
                    .eq(level * 1000..level * 1000 + 300)
            );
        }
        Ok(())
    });
}

// A-E4
#[test]
fn run_without_concurrency_follows_weights_in_partition_order() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", levels(&[2, 1]))?;
    let consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.publish_batch(&mut vec![1000, 1001, 1002, 0, 1, 2, 3, 4])?;
    let _ = broker.close_timeout(secs(0));
    let mut values = Vec::new();
    futures::executor::block_on(consumer.run(1, |record| {
        values.push(*record);
        async { Ok(()) }
    }))?;
    assert_eq!(values, [0, 1000, 1, 2, 1001, 3, 4, 1002]);
    Ok(())
}

#[test]
fn shares_count_records_and_not_batches() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", levels(&[2, 1]))?;
    let mut consumer = topic.consumer(GroupConfig::latest())?;
    topic.publish_batch(&mut (0..100).chain(1000..1100).collect())?;
    assert_eq!(
        [receive(&mut consumer, 1), receive(&mut consumer, 10)],
        [(0, 1), (1, 10)]
    );
    assert_eq!([(); 20].map(|()| receive(&mut consumer, 1)), [(0, 1); 20]);
    assert_eq!(receive(&mut consumer, 1), (1, 1));
    Ok(())
}

// C-E5
#[test]
fn idle_level_neither_limits_batches_nor_gains_credit() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", levels(&[2, 1]))?;
    let mut consumer = topic.consumer(GroupConfig::latest())?;
    topic.publish_batch(&mut (1000..1200).collect())?;
    assert_eq!(
        [receive(&mut consumer, 100), receive(&mut consumer, 1)],
        [(1, 100), (1, 1)]
    );

    topic.publish_batch(&mut (0..100).collect())?;
    assert_eq!(
        [(); 7].map(|()| receive(&mut consumer, 1).0),
        [0, 0, 0, 1, 0, 0, 1]
    );
    Ok(())
}

#[test]
fn every_level_wakes_consumer_and_readiness_uses_no_share() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", levels(&[1, u32::MAX]))?;
    let mut consumer = topic.consumer(GroupConfig::latest())?;
    let waker = std::sync::Arc::<CountingWaker>::default();
    for value in [1000, 0] {
        assert_eq!(waker.poll(&mut consumer), Poll::Pending);
        topic.publish(value)?;
        assert!(waker.take());
        assert_eq!(consume(&mut consumer), [value]);
    }
    topic.publish_batch(&mut vec![1, 1001, 1002])?;
    assert!((0..10).all(|_| waker.poll(&mut consumer).is_ready()));
    assert_eq!(consume(&mut consumer), [1001, 1002, 1]);
    Ok(())
}

#[test]
fn expired_leases_do_not_starve_other_levels() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic("t", levels(&[2, 1]))?;
    let config = GroupConfig::latest().lease(secs(1));
    let mut consumer = topic.consumer(config)?;
    topic.publish_batch(&mut (0..10).chain(1000..1010).collect())?;
    let order = [(); 5].map(|()| {
        let receipt = consumer.try_recv(1).unwrap().detach();
        simulator.advance(secs(60));
        receipt.partition()
    });
    assert_eq!(order, [0, 1, 0, 0, 1]);
    Ok(())
}

// A-E4
#[test]
fn member_in_partition_order_weighs_only_its_own_levels() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", levels(&[3, 100, 1]))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let (mut first, mut second) = (group.consumer("first")?, group.consumer("second")?);
    topic.publish_batch(&mut (0..10).chain(1000..1010).chain(2000..2010).collect())?;
    assert_eq!(
        [(); 6].map(|()| receive(&mut first, 1).0),
        [0, 2, 0, 0, 0, 2]
    );
    assert_eq!([(); 6].map(|()| receive(&mut second, 1).0), [1; 6]);
    Ok(())
}

// A-E4
#[test]
fn key_order_holds_within_each_level() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", levels(&[1, 1]).key_with(|value| value % 10))?;
    let mut consumer = topic.consumer(GroupConfig::latest().order(DeliveryOrder::Key))?;
    topic.publish_batch(&mut vec![1007, 1017, 1008, 7])?;
    assert_eq!(topic.partition_for(&1007), Some(1));

    let mut receipts = Vec::new();
    while let Ok(batch) = consumer.try_recv(1) {
        receipts.push((*batch.iter().next().unwrap(), batch.detach()));
    }
    assert_eq!(
        Vec::from_iter(receipts.iter().map(|(value, _)| *value)),
        [7, 1007, 1008]
    );
    receipts.remove(1).1.ack()?;
    assert_eq!(consume(&mut consumer), [1017]);
    Ok(())
}

#[test]
fn unknown_level_returns_value() -> TestResult {
    let broker = Broker::new();
    let (_, mut producer) = broker.create_single_producer("single", levels(&[2, 1]))?;
    let topic = broker.create_topic("t", levels(&[2, 1]))?;
    for result in [topic.publish(2000), producer.publish(2000)] {
        assert!(matches!(
            result,
            Err(PublishError {
                value: 2000,
                kind: PartitionNotFound { partition: 2, .. }
            })
        ));
    }
    let mut values = vec![1000, 2000, 0];
    assert!(topic.publish_batch(&mut values).is_err());
    assert_eq!(values, [2000, 0]);
    Ok(())
}

#[test]
fn bad_settings_name_their_field() {
    let field = |result| match result {
        Err(Error::InvalidConfig { field, .. }) => field,
        _ => "none",
    };
    for (config, expected) in [
        (levels(&[]), "priorities"),
        (levels(&[1]), "priorities"),
        (levels(&[1; 257]), "priorities"),
        (levels(&[1, 0]), "priorities"),
        (levels(&[2, 1]).partitions(1), "partitions"),
        (
            TopicConfig::new().partitions(3).priorities([2, 1], |_| 0),
            "partitions",
        ),
        (
            levels(&[2, 1]).partitioner(RoundRobin::new()),
            "partitioner",
        ),
        (levels(&[1; 256]).partitions(256), "none"),
    ] {
        assert_eq!(field(Broker::new().create_topic("t", config)), expected);
    }
    let config = BrokerConfig::new().auto_create(TopicConfig::new().priorities([2, 1], |()| 0));
    assert_eq!(field(Broker::with_config(config).topic("t")), "priorities");
}
