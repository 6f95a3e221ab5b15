//! Publishing: backpressure, batches, the single producer, and `PublishError`.

use std::time::Duration;

use ringlog::PublishErrorKind::{Cancelled, Closed, Full, PartitionNotFound, SingleProducer};
use ringlog::config::presets::{handbook, lease};
use ringlog::testing::{RecordingHandler, Simulator};
use ringlog::time::Timestamp;
use ringlog::{Broker, CancellationToken, Failure, GroupConfig, PublishError, Record, TopicConfig};

use crate::support::*;

// B-9, B-28, B-37, X5, X6, X18
#[test]
fn full_partition_waits_for_the_shorter_of_both_timeouts() -> TestResult {
    for (config, timeout, expected) in [
        (handbook::topic(), Duration::MAX, secs(1)),
        (handbook::topic(), secs(5), secs(1)),
        (handbook::topic(), millis(20), millis(20)),
        (
            handbook::topic().block_when_full(Duration::ZERO),
            secs(5),
            Duration::ZERO,
        ),
        (lease::topic(1, 2), secs(3600), secs(3600)),
        (lease::topic(1, 2), Duration::ZERO, Duration::ZERO),
    ] {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("orders", config.capacity(2))?;
        topic.group("slow", GroupConfig::earliest())?;
        topic.subscribe(|_| Ok(()))?;
        topic.publish_batch(&mut vec![0, 1])?;
        simulator.run_until_idle();

        let error = topic.publish_timeout(2, timeout).unwrap_err();
        assert_eq!(Duration::from_nanos(simulator.now().as_nanos()), expected);
        let after = if expected.is_zero() {
            String::new()
        } else {
            format!(" after {expected:?}")
        };
        let reason = "because of group `slow`: no member reads the partition";
        assert_eq!(
            error.to_string(),
            format!("orders/0 is full (capacity 2){after} {reason}")
        );
        assert!(matches!(
            error,
            PublishError {
                value: 2,
                kind: Full { .. }
            }
        ));
        let log = &topic.stats().partitions[0];
        assert_eq!(
            (log.end, log.rejected, log.dropped, log.peak_backlog),
            (2, 1, 0, 2)
        );
        assert_eq!(log.blocked, u64::from(!expected.is_zero()));
    }
    Ok(())
}

// B-28, B-37
#[test]
fn peak_backlog_is_measured_after_each_publish() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", lease::topic(1, 10))?;
    let mut consumer = topic.group("g", lease::group())?.consumer("m")?;
    for count in [2, 4, 1] {
        (0..count).try_for_each(|value| topic.publish(value).map(drop))?;
        consume(&mut consumer);
    }
    let log = &topic.stats().partitions[0];
    assert_eq!((log.backlog, log.peak_backlog, log.blocked), (0, 4, 0));
    Ok(())
}

#[test]
fn failed_batch_keeps_the_values_that_were_not_published() {
    each_driver_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let member = {
            let group = topic.group("g", GroupConfig::earliest())?;
            group.pause();
            f.join(&group, "m")
        };
        let mut values = Vec::from_iter(0..=f.capacity);
        assert!(matches!(
            topic.publish_batch(&mut values),
            Err(PublishError {
                kind: Full { .. },
                ..
            })
        ));
        assert_eq!(values, [f.capacity]);
        topic.find_group("g")?.resume();
        f.run();
        topic.publish_batch(&mut values)?;
        f.run();
        assert_eq!(
            (values, member.values()),
            (vec![], Vec::from_iter(0..=f.capacity))
        );
        Ok(())
    });
}

#[test]
fn every_producer_method_publishes_in_order() -> TestResult {
    for capacity in [1, 2, 3, 1000] {
        for config in [TopicConfig::new(), TopicConfig::new().without_membarrier()] {
            let simulator = Simulator::new(0);
            let (topic, mut producer) = simulator
                .broker()
                .create_single_producer("t", config.capacity(capacity).factory(|| 0))?;
            let recorder = RecordingHandler::new();
            topic.subscribe(recorder.handler())?;

            assert_eq!(producer.try_publish(0)?, at(0, 0));
            assert_eq!(producer.publish(1)?, at(0, 1));
            assert_eq!(producer.publish_timeout(2, secs(1))?, at(0, 2));
            assert_eq!(producer.publish_to(0, 3)?, at(0, 3));
            assert_eq!(publish_slot(producer.reserve()?, 4)?, at(0, 4));
            producer.publish_batch(&mut (5..2000).collect())?;
            assert_eq!(
                topic.publish(9),
                Err(PublishError {
                    value: 9,
                    kind: SingleProducer
                })
            );
            assert!(simulator.broker().close().report().is_drained());
            assert!(matches!(
                producer.publish(9),
                Err(PublishError {
                    value: 9,
                    kind: Closed { .. }
                })
            ));
            assert_eq!(recorder.payloads(), Vec::from_iter(0..2000));
        }
    }
    Ok(())
}

#[test]
fn single_producer_topic_refuses_batches_of_others_and_invalid_reservations() -> TestResult {
    let broker = Broker::new();
    let config = TopicConfig::<u64>::new().factory(|| 0);
    let (topic, mut producer) = broker.create_single_producer("t", config)?;

    let mut values = vec![1];
    assert_eq!(
        topic.publish_batch(&mut values),
        Err(PublishError {
            value: (),
            kind: SingleProducer
        })
    );
    assert_eq!(values, [1]);

    let result = producer.reserve_to(1).map(drop);
    assert!(matches!(
        result,
        Err(PublishError {
            value: (),
            kind: PartitionNotFound { partition: 1, .. }
        })
    ));

    broker.close()?;
    let result = producer.reserve();
    assert!(matches!(
        result,
        Err(PublishError {
            value: (),
            kind: Closed { .. }
        })
    ));
    Ok(())
}

#[test]
fn reserved_slots_reuse_old_values() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().capacity(2).factory(String::new);
    let (topic, mut producer) = simulator.broker().create_single_producer("t", config)?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    let mut reused = 0;
    for number in 0..2000 {
        let mut text = producer.reserve()?;
        reused += u32::from(text.capacity() > 0);
        text.replace_range(.., &number.to_string());
        text.publish()?;

        assert_eq!(consume(&mut consumer), [number.to_string()]);
    }
    assert!(reused > 1000, "only {reused} values were reused");
    Ok(())
}

#[test]
fn cancelled_token_fails_only_a_publish_that_would_wait() -> TestResult {
    let (simulator, token) = (Simulator::new(0), CancellationToken::new());
    let config = handbook::topic().capacity(1);
    let topic = simulator.broker().create_topic("shared", config.clone())?;
    let (_, producer) = simulator
        .broker()
        .create_single_producer("single", config)?;
    let cancellable = topic.clone().with_cancellation(token.clone());
    let mut producer = producer.with_cancellation(token.clone());
    token.cancel();

    cancellable.publish(0)?;
    producer.publish(0)?;
    assert!(matches!(
        cancellable.publish(1),
        Err(PublishError {
            value: 1,
            kind: Cancelled { .. }
        })
    ));
    assert!(matches!(
        producer.publish(1),
        Err(PublishError {
            value: 1,
            kind: Cancelled { .. }
        })
    ));
    assert!(matches!(
        topic.publish(1),
        Err(PublishError {
            kind: Full { .. },
            ..
        })
    ));
    Ok(())
}

// A-46, B-9, X13
#[test]
fn capacity_is_exact_around_page_boundaries_and_belongs_to_one_topic() -> TestResult {
    for capacity in [1, 2, 7, 8, 9, 255, 256, 257, 513] {
        let (broker, config) = (Broker::new(), TopicConfig::new().capacity(capacity));
        let multi = broker.create_topic("multi", config.clone())?;
        let (single, mut producer) = broker.create_single_producer("single", config)?;
        let mut consumers = [&multi, &single].map(|topic| {
            topic
                .group("g", GroupConfig::earliest())
                .unwrap()
                .consumer("m")
                .unwrap()
        });
        let (mut ends, mut committed) = ([0; 2], [0; 2]);
        // The topics take turns on one thread, so a claim limit that they shared would show.
        for (index, max) in [0, 1].into_iter().cycle().zip([1, 3, 200].repeat(8)) {
            let mut publish = |value| match index {
                0 => multi.try_publish(value),
                _ => producer.try_publish(value),
            };
            while publish(ends[index]).is_ok() {
                ends[index] += 1;
            }
            assert_eq!(ends[index] - committed[index], capacity);
            let batch = consumers[index].try_recv(max)?;
            assert!(
                batch
                    .iter()
                    .map(|r| *r)
                    .eq(committed[index]..committed[index] + batch.len())
            );
            committed[index] += batch.len();
            batch.ack()?;
        }
    }
    Ok(())
}

#[test]
fn every_way_to_publish_stores_the_time_if_the_topic_has_timestamps() -> TestResult {
    for timestamps in [false, true] {
        let simulator = Simulator::new(0);
        let config = TopicConfig::<u64>::new();
        let config = if timestamps {
            config.timestamps()
        } else {
            config
        };
        let multi = simulator.broker().create_topic("multi", config.clone())?;
        let (single, mut producer) = simulator
            .broker()
            .create_single_producer("single", config.factory(|| 0))?;
        // Each value is the time at which it is published.
        let tick = || {
            simulator.advance(secs(3600));
            simulator.now().as_nanos()
        };
        multi.publish(tick())?;
        multi.publish_to(0, tick())?;
        multi.publish_batch(&mut vec![tick(); 2])?;
        producer.publish(tick())?;
        let now = tick();
        publish_slot(producer.reserve()?, now)?;
        producer.publish_batch(&mut vec![tick(); 2])?;

        let check = |record: Record<'_, u64>| {
            assert_eq!(
                record.timestamp(),
                timestamps.then_some(Timestamp::from_nanos(*record))
            );
        };
        for topic in [multi, single] {
            let group = topic.group("g", GroupConfig::earliest())?;
            let mut consumer = group.consumer("m")?;
            let batch = consumer.try_recv(9)?;
            batch.iter().for_each(check);
            for offset in batch.offsets() {
                batch.settle(offset, Err(Failure::reject("malformed")))?;
            }
            drop(batch);

            _ = group.redrive(dead_letter_ids(&group))?;
            for _ in 0..4 {
                let batch = consumer.try_recv(9)?;
                batch.iter().for_each(check);
                batch.ack()?;
            }
            assert_eq!(group.stats().dead_letters, 0);
        }
    }
    Ok(())
}
