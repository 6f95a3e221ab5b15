//! Publishing to a blocking group that is full of records that its filter has accepted.

use std::sync::Barrier;
use std::thread;

use futures::FutureExt;
use ringlog::PublishErrorKind::Full;
use ringlog::config::BrokerConfig;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{Broker, Error, Group, GroupConfig, Overflow, PublishError, Topic, TopicConfig};

use crate::support::*;

/// Creates a group that blocks at two multiples of `divisor`.
fn multiples_of(topic: &Topic<u64>, divisor: u64) -> Result<Group<u64>, Error> {
    let config = GroupConfig::<u64>::latest().filter(move |value| value % divisor == 0);
    topic.group(&divisor.to_string(), config.overflow(Overflow::Block(2)))
}

fn is_full<T, V>(result: Result<T, PublishError<V>>) -> bool {
    matches!(
        result,
        Err(PublishError {
            kind: Full { .. },
            ..
        })
    )
}

// X35
#[test]
fn every_publish_method_passes_a_full_group_that_rejects_the_record() -> TestResult {
    let new = TopicConfig::<u64>::new;

    for config in [new(), new().max_bytes(100, |_| 1), new().max_age(secs(60))] {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", config)?;
        let source = simulator.broker().create_topic("source", new())?;
        let output = source.group("g", GroupConfig::latest())?.output(&topic)?;
        let group = multiples_of(&topic, 10)?;
        topic.publish_batch(&mut vec![0, 10])?;

        topic.try_publish(1)?;
        topic.publish(2)?;
        topic.publish_to(0, 3)?;
        topic.publish_batch(&mut vec![4, 5])?;
        topic.publish_async(6).now_or_never().unwrap()?;
        topic
            .publish_batch_async(&mut vec![7, 8])
            .now_or_never()
            .unwrap()?;
        output.try_publish(9)?;
        topic.publish_after(11, millis(1))?;
        simulator.advance(millis(1));
        assert_eq!(topic.stats().delayed, 0);

        // A matching record gets no place, alone or behind a rejected one in a batch.
        assert!(is_full(topic.try_publish(20)));
        let mut batch = vec![12, 20, 13];
        assert!(is_full(topic.publish_batch(&mut batch)));
        assert_eq!(batch, [20, 13]);

        assert_eq!(consume(&mut group.consumer("m")?), [0, 10]);
        assert_eq!(group.stats().counters.filtered, 11);
    }
    Ok(())
}

// X35
#[test]
fn single_producer_passes_a_full_group_that_rejects_the_record() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, mut producer) = simulator
        .broker()
        .create_single_producer("t", TopicConfig::new())?;
    let group = multiples_of(&topic, 10)?;
    producer.publish_batch(&mut vec![0, 10])?;

    // These records span several pages.
    producer.publish_batch(&mut vec![1; 2500])?;
    producer.try_publish(2)?;
    producer.publish_async(3).now_or_never().unwrap()?;
    producer.publish_in_place(0, |value| *value = 4)?;

    assert!(is_full(producer.try_publish(20)));
    assert!(is_full(producer.publish_in_place(0, |value| *value = 20)));
    assert_eq!(consume(&mut group.consumer("m")?), [0, 10]);
    assert_eq!(group.stats().counters.filtered, 2503);
    Ok(())
}

// X35
#[test]
fn durable_topic_passes_a_full_group_that_rejects_the_record() -> TestResult {
    let simulator = Simulator::open(0, SimulatedDisk::new(0).storage(), BrokerConfig::new())?;
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().durable().capacity(4))?;
    let group = multiples_of(&topic, 10)?;
    topic.publish_batch(&mut vec![0, 10])?;

    topic.publish_batch(&mut vec![1; 20])?;
    topic.flush()?;

    assert!(is_full(topic.try_publish(20)));
    assert_eq!(consume(&mut group.consumer("m")?), [0, 10]);
    Ok(())
}

// X35
#[test]
fn record_must_pass_every_other_limit() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().capacity(4))?;
    multiples_of(&topic, 2)?;
    multiples_of(&topic, 3)?;
    topic.publish_batch(&mut vec![0, 6])?;

    assert!(is_full(topic.try_publish(2)));
    assert!(is_full(topic.try_publish(3)));
    topic.try_publish(1)?;
    topic.try_publish(5)?;
    assert!(
        is_full(topic.try_publish(7)),
        "the partition itself is full"
    );
    Ok(())
}

// X35
#[test]
fn matching_record_never_takes_the_place_of_a_rejected_one() -> TestResult {
    const ROUNDS: u64 = if cfg!(miri) { 20 } else { 2000 };
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::new())?;
    let group = multiples_of(&topic, 10)?;
    topic.publish_batch(&mut vec![0, 10])?;

    let start = Barrier::new(3);
    let publish_all = |value| {
        start.wait();
        (0..ROUNDS)
            .filter(|_| topic.try_publish(value).is_ok())
            .count() as u64
    };
    let accepted = thread::scope(|scope| {
        let threads = [1, 2, 20].map(|value| scope.spawn(move || publish_all(value)));
        threads.map(|thread| thread.join().unwrap())
    });

    assert_eq!(accepted, [ROUNDS, ROUNDS, 0]);
    assert_eq!(consume(&mut group.consumer("m")?), [0, 10]);
    Ok(())
}

#[test]
fn full_error_names_the_group_that_a_rejected_record_waits_for() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    multiples_of(&topic, 10)?;
    topic.group("all", GroupConfig::latest().overflow(Overflow::Block(3)))?;
    topic.publish_batch(&mut vec![0, 10, 1])?;

    let Err(PublishError {
        kind: Full {
            gating_group,
            capacity,
            ..
        },
        ..
    }) = topic.try_publish(2)
    else {
        panic!("the topic is not full");
    };
    assert_eq!((gating_group.as_deref(), capacity), (Some("all"), 3));
    Ok(())
}

/// Returns the group that a `Full` error names, its limit, and whether that is the byte limit.
fn cause<T, V>(result: Result<T, PublishError<V>>) -> (String, u64, bool) {
    let Err(PublishError {
        kind:
            Full {
                gating_group,
                capacity,
                is_byte_limit,
                ..
            },
        ..
    }) = result
    else {
        panic!("the topic is not full");
    };
    (gating_group.unwrap().to_string(), capacity, is_byte_limit)
}

#[test]
fn full_error_names_the_filtering_group_that_accepts_the_record() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().block(secs(0)))?;
    multiples_of(&topic, 2)?;
    multiples_of(&topic, 3)?;
    topic.publish_batch(&mut vec![0, 6])?;

    for value in [2, 3] {
        let expected = (value.to_string(), 2, false);
        assert_eq!(cause(topic.try_publish(value)), expected);
        assert_eq!(cause(topic.publish_batch(&mut vec![value])), expected);
        assert_eq!(
            cause(topic.publish_async(value).now_or_never().unwrap()),
            expected
        );
    }
    Ok(())
}

#[test]
fn full_error_names_the_byte_limit_that_a_rejected_record_waits_for() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().max_bytes(10, |_| 5))?;
    topic.group("slow", GroupConfig::latest())?;
    topic.publish(1)?;

    let config = GroupConfig::<u64>::latest().filter(|value| *value == 0);
    topic.group("filter", config.overflow(Overflow::Block(1)))?;
    topic.publish(0)?;

    assert_eq!(cause(topic.try_publish(1)), ("slow".into(), 10, true));
    assert_eq!(cause(topic.try_publish(0)), ("filter".into(), 1, false));
    Ok(())
}

// X35
#[test]
fn rejected_records_use_no_capacity_before_they_are_stored() -> TestResult {
    let simulator = Simulator::open(0, SimulatedDisk::new(0).storage(), BrokerConfig::new())?;
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().durable())?;
    let group = multiples_of(&topic, 10)?;
    let mut consumer = group.consumer("m")?;

    // The simulator stores nothing until the flush.
    for value in [1, 2, 3, 10, 4, 20] {
        topic.try_publish(value)?;
    }
    assert!(is_full(topic.try_publish(30)));
    assert!(consume(&mut consumer).is_empty());

    topic.flush()?;
    assert_eq!(consume(&mut consumer), [10, 20]);
    assert_eq!(group.stats().counters.filtered, 4);
    Ok(())
}

// X35
#[test]
fn stage_with_a_filter_cannot_block_publishers() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    topic.group("first", GroupConfig::latest())?;

    let stage = GroupConfig::latest().after(["first"]).filter(|_| false);
    assert_eq!(
        invalid_field(topic.group("g", stage.overflow(Overflow::Block(2)))),
        "overflow"
    );
    Ok(())
}
