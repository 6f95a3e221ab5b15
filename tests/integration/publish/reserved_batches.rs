//! Batches that a `Producer` fills in place.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::thread;
use std::time::Duration;

use ringlog::PublishErrorKind::{Closed, Full, NoFactory, OutOfMemory, PartitionRequired};
use ringlog::{Broker, GroupConfig, Producer, PublishError, RecvError, TopicConfig};

use crate::support::fixtures::LiveCounts;
use crate::support::*;

/// Some of these fit on a page and some do not, whatever the capacity.
const LENGTHS: [u64; 8] = [1, 0, 3, 2, 64, 100, 1500, 7];

fn config(capacity: u64) -> TopicConfig<String> {
    TopicConfig::new()
        .capacity(capacity as usize)
        .factory(String::new)
}

fn texts(numbers: std::ops::Range<u64>) -> Vec<String> {
    numbers.map(|number| number.to_string()).collect()
}

fn publish(
    producer: &mut Producer<String>,
    values: &[String],
) -> Result<(), PublishError<Vec<String>>> {
    let mut batch = producer.reserve_batch(values.len()).unwrap();

    batch.clone_from_slice(values);
    batch.publish()
}

#[test]
fn batches_of_any_length_arrive_whole_and_in_order_between_single_records() -> TestResult {
    for capacity in CAPACITIES {
        for config in [config(capacity), config(capacity).max_age(secs(3600))] {
            let broker = Broker::new();
            let (topic, mut producer) = broker.create_single_producer("t", config)?;
            let consumer = topic.consumer(GroupConfig::earliest())?;

            let reader = thread::spawn(move || {
                let mut received = Vec::new();
                let result = consumer.for_each(|record| {
                    received.push(record.value().clone());
                    Ok(())
                });
                result.map(|()| received)
            });

            let mut end = 0;
            for len in LENGTHS {
                publish(&mut producer, &texts(end..end + len))?;
                producer.publish((end + len).to_string())?;
                end += len + 1;
            }

            drop(producer);
            assert_eq!(reader.join().unwrap()?, texts(0..end));
        }
    }
    Ok(())
}

#[test]
fn truncated_batch_publishes_only_its_first_values() -> TestResult {
    for reserved in LENGTHS {
        let broker = Broker::new();
        let (topic, mut producer) = broker.create_single_producer("t", config(2048))?;
        let mut consumer = topic.consumer(GroupConfig::earliest())?;

        // This laps the ring, so that the slots have the values of earlier records.
        let mut end = 0;
        for limit in [0, 1, reserved / 2, reserved, reserved + 1, 1000].repeat(20) {
            let values = texts(end..end + limit.min(reserved));

            let mut batch = producer.reserve_batch(reserved as usize)?;
            batch.truncate(limit as usize);
            batch.clone_from_slice(&values);
            batch.publish()?;

            assert_eq!(consume(&mut consumer), values);
            end += values.len() as u64;
        }
    }
    Ok(())
}

#[test]
fn failed_publish_of_a_truncated_batch_returns_only_its_values() -> TestResult {
    for reserved in [3, 1500] {
        let broker = Broker::new();
        let (topic, mut producer) = broker.create_single_producer("t", config(8))?;

        let mut batch = producer.reserve_batch(reserved)?;
        batch[..2].clone_from_slice(&texts(0..2));
        batch.truncate(2);
        topic.finish();

        assert_eq!(batch.publish().unwrap_err().value, texts(0..2));
    }
    Ok(())
}

#[test]
fn drop_or_panic_publishes_nothing() -> TestResult {
    for len in LENGTHS {
        let broker = Broker::new();
        let (topic, mut producer) = broker.create_single_producer("t", config(2048))?;
        let mut consumer = topic.consumer(GroupConfig::earliest())?;

        producer.reserve_batch(len as usize)?.fill("dropped".into());
        let panicked = catch_unwind(AssertUnwindSafe(|| {
            let mut batch = producer.reserve_batch(len as usize).unwrap();
            batch.fill("panicked".into());
            panic!("the batch is not finished");
        }));
        assert!(panicked.is_err());
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);

        publish(&mut producer, &texts(0..2))?;
        assert_eq!(consume(&mut consumer), texts(0..2));
    }
    Ok(())
}

#[test]
fn failed_publish_returns_exactly_the_values_that_are_not_published() -> TestResult {
    // A page ends at offset 2,048, so the room ends within a batch in either kind of values.
    for (before, len) in [(2040, 8), (2040, 20), (2040, 5), (0, 3000)] {
        let broker = Broker::new();
        let config = config(2045).block_when_full(Duration::ZERO);
        let (topic, mut producer) = broker.create_single_producer("t", config)?;
        let mut consumer = topic.consumer(GroupConfig::earliest())?;
        producer.publish_batch(&mut texts(0..before))?;

        let end = before + len;
        match publish(&mut producer, &texts(before..end)) {
            Ok(()) => assert!(end <= 2045),
            Err(error) => {
                assert!(matches!(error.kind, Full { .. }));
                assert_eq!(error.value, texts(2045..end));
            }
        }

        let mut received = Vec::new();
        while let Ok(batch) = consumer.try_recv(usize::MAX) {
            received.extend(batch.iter().map(|record| record.value().clone()));
            batch.ack()?;
        }
        assert_eq!(received, texts(0..end.min(2045)));

        // The producer has given away some of its spare values.
        publish(&mut producer, &texts(0..len.min(100)))?;
    }
    Ok(())
}

#[test]
fn close_between_reserve_and_publish_returns_every_value() -> TestResult {
    for len in [3, 1500] {
        let broker = Broker::new();
        let (_, mut producer) = broker.create_single_producer("t", config(2048))?;

        let mut batch = producer.reserve_batch(len as usize)?;
        batch.clone_from_slice(&texts(0..len));
        broker.close()?;

        let error = batch.publish().unwrap_err();
        assert!(matches!(error.kind, Closed { .. }));
        assert_eq!(error.value, texts(0..len));
    }
    Ok(())
}

#[test]
fn only_a_longer_batch_calls_the_factory_and_each_value_is_dropped_once() -> TestResult {
    let (broker, counts) = (Broker::new(), LiveCounts::new(1));
    let calls = Arc::new(AtomicUsize::new(0));

    let (own_counts, own_calls) = (counts.clone(), calls.clone());
    let config = TopicConfig::new().capacity(64).factory(move || {
        own_calls.fetch_add(1, SeqCst);
        own_counts.track(0)
    });
    let (topic, mut producer) = broker.create_single_producer("t", config)?;
    let at_creation = calls.load(SeqCst);

    for len in [10, 7, 10].repeat(50) {
        producer.reserve_batch(len)?.publish()?;
    }
    assert_eq!(calls.load(SeqCst), at_creation + 10);

    drop((broker, topic, producer));
    counts.assert_all_dropped_once();
    Ok(())
}

#[test]
fn unsuitable_topic_or_length_is_refused() -> TestResult {
    let broker = Broker::new();
    let refusal = |name, config, len| {
        let (_, mut producer) = broker.create_single_producer(name, config).unwrap();
        producer.reserve_batch(len).unwrap_err().kind
    };

    assert_eq!(refusal("a", TopicConfig::new(), 2), NoFactory);
    assert_eq!(refusal("b", config(8).partitions(2), 2), PartitionRequired);
    assert_eq!(refusal("c", config(8), usize::MAX), OutOfMemory);
    Ok(())
}
