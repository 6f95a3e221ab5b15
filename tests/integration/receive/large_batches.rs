//! A batch has everything that is available, however the ring stores it.

use std::sync::mpsc;

use ringlog::config::{MemberConfig, RetentionPolicy};
use ringlog::testing::Simulator;
use ringlog::{
    Batch, Broker, DeliveryOrder, Failure, GroupConfig, RetryPolicy, Topic, TopicConfig,
};

use crate::support::*;

/// Only a few of these fit on a page.
type Event = [u64; 188];

const COUNT: u64 = if cfg!(miri) { 70 } else { 4000 };

fn topic_config() -> TopicConfig<Event> {
    TopicConfig::new()
        .retention(RetentionPolicy::Recent)
        .capacity(4096)
        .key(|event: &Event| &event[0])
}

fn group_config() -> GroupConfig<Event> {
    GroupConfig::earliest().max_in_flight(4096)
}

fn full_topic(broker: &Broker, config: TopicConfig<Event>) -> Topic<Event> {
    let topic = broker.create_topic("t", config).unwrap();
    topic.group("g", group_config()).unwrap();

    for number in 0..COUNT {
        topic.publish([number; 188]).unwrap();
    }
    topic
}

/// Checks that each record has the payload of its offset, and returns their number.
fn checked_len(batch: &Batch<'_, Event>) -> u64 {
    assert!(batch.iter().map(|event| event[187]).eq(batch.offsets()));

    batch.len() as u64
}

#[test]
fn journal_flushes_once_for_a_burst() -> TestResult {
    for (member, expected) in [
        (MemberConfig::new("m"), vec![COUNT]),
        (MemberConfig::new("m").prefetch(4096), vec![COUNT]),
        (
            MemberConfig::new("m").prefetch(COUNT as usize - 1),
            vec![COUNT - 1, 1],
        ),
    ] {
        let simulator = Simulator::new(0);
        let (topic, mut producer) = simulator
            .broker()
            .create_single_producer("t", topic_config())?;

        let (flush, flushes) = mpsc::channel();
        let journal = topic.group("journal", group_config())?;
        journal.subscribe_batch(member, move |batch| Ok(flush.send(checked_len(batch))?))?;

        for number in 0..COUNT {
            producer.publish([number; 188])?;
        }
        simulator.run_until_idle();

        assert_eq!(Vec::from_iter(flushes.try_iter()), expected);
    }
    Ok(())
}

#[test]
fn receive_gets_all_available_records_in_every_kind_of_topic_and_group() -> TestResult {
    let topics = [
        topic_config(),
        topic_config().factory(|| [0; 188]),
        topic_config().max_age(secs(60)),
        topic_config().overwrite_oldest(),
        topic_config().retention(RetentionPolicy::Unacked),
    ];
    let groups = [
        group_config(),
        group_config().lease(secs(60)),
        group_config().order(DeliveryOrder::Shared),
        group_config().order(DeliveryOrder::Key),
        group_config().after(["g"]),
    ];

    for (index, topic) in topics.into_iter().enumerate() {
        let simulator = Simulator::new(0);
        let topic = full_topic(simulator.broker(), topic);

        let mut consumers = vec![topic.find_group("g")?.consumer("m")?];
        for config in &groups {
            consumers.push(topic.consumer(config.clone())?);
        }

        for (group, consumer) in consumers.iter_mut().enumerate() {
            // The second batch begins within a page, and ends at the end of the log.
            for (max, expected) in [(45, 45), (usize::MAX, COUNT - 45)] {
                let batch = consumer.try_recv(max)?;
                assert_eq!(
                    checked_len(&batch),
                    expected,
                    "topic {index}, group {group}"
                );
                batch.ack()?;
            }
        }
    }
    Ok(())
}

#[test]
fn batch_ends_at_max_in_flight_and_at_the_upstream_offset() -> TestResult {
    let broker = Broker::new();
    let topic = full_topic(&broker, topic_config());
    topic.find_group("g")?.consumer("m")?.try_recv(69)?.ack()?;

    let mut limited = topic.consumer(group_config().max_in_flight(67))?;
    assert_eq!(checked_len(&limited.try_recv(usize::MAX)?), 67);

    let mut stage = topic.consumer(group_config().after(["g"]))?;
    assert_eq!(checked_len(&stage.try_recv(usize::MAX)?), 69);
    Ok(())
}

#[test]
fn failures_late_in_a_batch_keep_their_payloads() -> TestResult {
    each_order(|order| {
        let broker = Broker::new();
        let topic = full_topic(&broker, topic_config());
        let config = group_config().order(order).retry(RetryPolicy::immediate(2));
        let group = topic.group("failing", config)?;
        let mut consumer = group.consumer("m")?;

        let batch = consumer.try_recv(usize::MAX)?;
        batch.settle(COUNT - 2, Err(Failure::reject("invalid")))?;
        batch.settle(COUNT - 1, Err("busy".into()))?;
        batch.ack()?;

        let retry = consumer.try_recv(usize::MAX)?;
        assert_eq!((retry.offsets().start, checked_len(&retry)), (COUNT - 1, 1));

        let dead_letters = group.dead_letters(None, 10)?;
        assert_eq!(dead_letters[0].payload(), Some(&[COUNT - 2; 188]));
        Ok(())
    });
    Ok(())
}

#[test]
fn lapped_batch_stays_readable() -> TestResult {
    let broker = Broker::new();
    let config = TopicConfig::<Event>::new().capacity(70).overwrite_oldest();
    let topic = broker.create_topic("t", config)?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    let publish = |numbers: std::ops::Range<u64>| {
        topic.publish_batch(&mut numbers.map(|number| [number; 188]).collect())
    };

    publish(0..70)?;
    let batch = consumer.try_recv(usize::MAX)?;
    publish(70..300)?;
    assert_eq!(checked_len(&batch), 70);
    batch.ack()?;

    let batch = consumer.try_recv(usize::MAX)?;
    assert_eq!((batch.gap(), checked_len(&batch)), (160, 70));
    Ok(())
}

#[test]
fn batch_handler_in_shared_order_leaves_records_for_other_members() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Shared))?;
    topic.publish_batch(&mut vec![0_u8; 600])?;

    let (sender, lengths) = mpsc::channel();
    group.subscribe_batch("m", move |batch| Ok(sender.send(batch.len())?))?;
    simulator.run_until_idle();

    assert_eq!(Vec::from_iter(lengths.try_iter()), [256, 256, 88]);
    Ok(())
}

#[test]
fn rejected_records_of_a_batch_keep_the_payloads_of_all_its_pages() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = full_topic(simulator.broker(), topic_config().timestamps());
        let config = group_config().order(order).dead_letter_capacity(4096);
        let group = topic.group("rejecting", config)?;

        let (sender, lengths) = mpsc::channel();
        group.subscribe_batch(MemberConfig::new("m").prefetch(4096), move |batch| {
            sender.send(checked_len(batch))?;

            for offset in batch.offsets() {
                batch.settle(offset, Err(Failure::reject("invalid")))?;
            }
            Ok(())
        })?;
        simulator.run_until_idle();
        assert_eq!(Vec::from_iter(lengths.try_iter()), [COUNT]);

        let dead_letters = group.dead_letters(None, usize::MAX)?;
        let numbers = dead_letters
            .iter()
            .map(|dead_letter| dead_letter.payload().unwrap()[187]);
        assert!(numbers.eq(0..COUNT));
        Ok(())
    });
}

#[test]
fn batch_of_a_stage_has_only_records_that_its_upstream_group_has_processed() -> TestResult {
    for order in [DeliveryOrder::Partition, DeliveryOrder::Shared] {
        let broker = Broker::new();
        let topic = full_topic(&broker, topic_config());
        let mut first = topic.find_group("g")?.consumer("m")?;
        let mut stage = topic.consumer(group_config().order(order).after(["g"]))?;

        first.try_recv(4)?.ack()?;
        first.try_recv(1)?.nack(Failure::reject("invalid"))?;
        first.try_recv(3)?.ack()?;

        for expected in [0..4, 5..8] {
            let batch = stage.try_recv(usize::MAX)?;
            assert_eq!(batch.offsets(), expected);
            batch.ack()?;
        }
        assert!(stage.try_recv(usize::MAX).is_err());
    }
    Ok(())
}

// B-33
#[test]
fn consumer_that_waits_while_its_lag_is_small_gets_a_full_batch() {
    /// A batch of this size is on several pages.
    const SIZE: u64 = 60;

    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", topic_config())?;
        let group = topic.group("g", group_config().order(order))?;
        let mut consumer = group.consumer("m")?;

        let mut receive = || {
            let batch = consumer.try_recv(SIZE as usize).unwrap();
            let len = checked_len(&batch);
            batch.ack().unwrap();
            len
        };

        // Seven records arrive in each second.
        for number in 0..70 {
            topic.publish_after([number; 188], secs(number / 7 + 1))?;
        }

        // A receive does not wait for its batch to fill.
        simulator.advance(secs(1));
        assert_eq!(receive(), 7);

        for expected_lag in (0..SIZE).step_by(7) {
            assert_eq!(group.lag()?, expected_lag);
            simulator.advance(secs(1));
        }
        assert_eq!(group.lag()?, SIZE + 3);

        assert_eq!(receive(), SIZE);
        assert_eq!(receive(), 3);
        assert_eq!(group.lag()?, 0);
        Ok(())
    });
}
