//! The capacity of a blocking group that has a filter.

use std::sync::Barrier;
use std::thread;

use futures::FutureExt;
use ringlog::PublishErrorKind::Full;
use ringlog::config::{BrokerConfig, RetentionPolicy};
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
fn full_group_refuses_a_record_that_its_filter_would_reject() -> TestResult {
    let new = TopicConfig::<u64>::new;

    for config in [
        new(),
        new().retention(RetentionPolicy::Unacked),
        new().max_age(secs(60)),
    ] {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", config)?;
        let group = multiples_of(&topic, 10)?;
        topic.publish_batch(&mut vec![1, 2, 0, 3, 4, 10])?;

        assert!(is_full(topic.try_publish(5)));
        let mut publish = topic.publish_async(6);
        assert!((&mut publish).now_or_never().is_none());

        assert_eq!(consume(&mut group.consumer("m")?), [0, 10]);
        assert_eq!(publish.now_or_never().unwrap()?.offset, 6);
    }
    Ok(())
}

// X35
#[test]
fn rejected_records_of_a_single_producer_use_no_capacity() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, mut producer) = simulator
        .broker()
        .create_single_producer("t", TopicConfig::new().factory(|| 0))?;
    let group = multiples_of(&topic, 10)?;
    producer.publish(0)?;

    // These records span several pages.
    producer.publish_batch(&mut vec![1; 2500])?;
    producer.try_publish(2)?;
    producer.publish_async(3).now_or_never().unwrap()?;
    publish_slot(producer.reserve()?, 4)?;
    producer.publish(10)?;

    assert!(is_full(producer.try_publish(5)));
    assert!(is_full(producer.reserve()));

    assert_eq!(consume(&mut group.consumer("m")?), [0, 10]);
    assert_eq!(group.stats().counters.filtered, 2503);
    Ok(())
}

// X35
#[test]
fn rejected_records_of_concurrent_publishers_use_no_capacity() -> TestResult {
    const ROUNDS: u64 = if cfg!(miri) { 20 } else { 1000 };
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::new().block_when_full(WATCHDOG))?;
    let group = multiples_of(&topic, 10)?;
    topic.publish(0)?;

    let start = Barrier::new(2);
    thread::scope(|scope| {
        for _ in 0..2 {
            scope.spawn(|| {
                start.wait();
                for _ in 0..ROUNDS {
                    topic.publish(1).unwrap();
                }
            });
        }
    });
    topic.try_publish(10)?;

    assert_eq!(consume(&mut group.consumer("m")?), [0, 10]);
    assert_eq!(group.stats().counters.filtered, 2 * ROUNDS);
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
fn full_error_names_no_group_whose_records_only_await_the_filter() -> TestResult {
    // Both groups reach their limits, but only the one that accepts the records is full.
    for divisor in [2, 3] {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
        multiples_of(&topic, 2)?;
        multiples_of(&topic, 3)?;
        topic.publish_batch(&mut vec![divisor; 2])?;

        assert_eq!(cause(topic.try_publish(1)), (divisor.to_string(), 2, false));
    }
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
