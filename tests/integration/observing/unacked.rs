//! Reading the records that a group has not settled.

use ringlog::config::RetentionPolicy;
use ringlog::testing::Simulator;
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, StartAt, TopicConfig,
};

use crate::support::{TestResult, each_driver_and_order, secs};

/// Returns the unsettled values, after checking that reading them changes nothing.
#[track_caller]
fn unacked(group: &Group<u64>) -> Vec<u64> {
    let before = group.stats();
    let mut reads = [Vec::new(), Vec::new()];
    for values in &mut reads {
        group
            .for_each_unacked(|record| values.push(*record))
            .unwrap();
    }

    assert_eq!(group.stats(), before);
    let [first, second] = reads;
    assert_eq!(first, second);
    first
}

#[test]
fn records_that_a_close_leaves_behind_can_be_read() {
    each_driver_and_order(|f| {
        let topic = f.topic(TopicConfig::new().retention(RetentionPolicy::Unacked));
        let group = f.group(&topic, "g", GroupConfig::earliest().ephemeral())?;
        let member = f.join_with(&group, "m", |record| match *record {
            1 => Err("failed".into()),
            _ => Ok(()),
        });
        f.publish(&topic, 0..3);
        f.run();
        let _ = f.close_now();
        f.run_members();
        member.leave();

        let expected = if f.order == DeliveryOrder::Partition {
            vec![1, 2]
        } else {
            vec![1]
        };
        assert_eq!(unacked(&group), expected);
        group.for_each_unacked(|r| assert_eq!(r.attempt(), if *r == 1 { 2 } else { 1 }))
    });
}

#[test]
fn copies_of_a_subscription_can_be_read_after_a_close() -> TestResult {
    let odd = GroupConfig::<u64>::latest().filter(|value| value % 2 == 1);
    let cases = [
        (
            GroupConfig::latest().overflow(Overflow::DropNewest(2)),
            [0, 1],
        ),
        (
            GroupConfig::latest().overflow(Overflow::DropOldest(2)),
            [1998, 1999],
        ),
        (odd.overflow(Overflow::DropNewest(2)), [1, 3]),
    ];

    for (config, expected) in cases {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("t", TopicConfig::new().capacity(4))?;
        let subscription = topic.subscribe_with_config(config, |_| Ok(()))?;
        topic.find_group(subscription.name())?.pause();
        topic.publish_batch(&mut (0..2000).collect())?;
        let _ = simulator.broker().close();
        simulator.run_until_idle();
        assert!(subscription.stats().members.is_empty());

        assert_eq!(unacked(&topic.find_group(subscription.name())?), expected);
    }
    Ok(())
}

#[test]
fn filtered_and_withheld_records_are_not_visited() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::new())?;
    let upstream = topic.group("upstream", GroupConfig::earliest())?;
    let config = GroupConfig::<u64>::earliest()
        .after(["upstream"])
        .filter(|value| *value != 2);
    let stage = topic.group("stage", config)?;
    topic.publish_batch(&mut vec![0, 1, 2, 3])?;

    let mut consumer = upstream.consumer("m")?;
    consumer.recv(1)?.nack(Failure::reject("malformed"))?;
    let in_flight = consumer.recv(1)?;
    assert_eq!(unacked(&upstream), [1, 2, 3]);
    assert_eq!(unacked(&stage), [1, 3]);
    in_flight.ack()?;

    stage.delete()?;
    assert!(matches!(stage.for_each_unacked(|_| ()), Err(Error::Closed)));
    Ok(())
}

#[test]
fn withheld_record_is_visited_once_its_upstream_group_has_gone_back() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::new().retention(RetentionPolicy::Recent))?;
    let upstream = topic.group("upstream", GroupConfig::earliest())?;
    let stage = topic.group("stage", GroupConfig::earliest().after(["upstream"]))?;
    topic.publish_batch(&mut vec![0, 1, 2])?;

    upstream.consumer("m")?.recv(2)?.ack()?;
    upstream.seek(0, StartAt::Latest)?;
    assert_eq!(unacked(&stage), [0, 1]);

    upstream.seek(0, StartAt::Offset(2))?;
    assert_eq!(unacked(&stage), [0, 1, 2]);
    Ok(())
}

#[test]
fn stored_records_can_be_read_while_the_directory_is_open() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(&directory)?;
    let topic = broker.create_topic("t", TopicConfig::new().capacity(600).durable())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    topic.publish_batch(&mut (0..2000).collect())?;
    assert_eq!(unacked(&group), Vec::from_iter(0..2000));

    broker.close_timeout(secs(0))?;
    let mut in_memory = Vec::new();
    let result = group.for_each_unacked(|record| in_memory.push(*record));
    assert!(matches!(result, Err(Error::Storage(_))));
    assert!(in_memory.ends_with(&Vec::from_iter(1400..2000)));
    Ok(())
}
