//! Publishing through a `Sink`.

use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use futures::executor::block_on;
use futures::{FutureExt, SinkExt, StreamExt, stream};
use ringlog::PublishErrorKind::{Closed, Full};
use ringlog::error::ConfirmError;
use ringlog::future::PublishSink;
use ringlog::testing::Simulator;
use ringlog::{Broker, Failure, GroupConfig, PublishError, RecvError, Topic, TopicConfig};

use crate::support::*;

/// Returns a new topic with a sink of its handle, and one with a sink of its producer.
fn topics_and_sinks(
    broker: &Broker,
    config: TopicConfig<u64>,
) -> [(Topic<u64>, PublishSink<u64>); 2] {
    let shared = broker.create_topic("shared", config.clone()).unwrap();
    let (single, producer) = broker.create_single_producer("single", config).unwrap();

    [
        (shared.clone(), shared.into_sink()),
        (single, producer.into_sink()),
    ]
}

#[test]
fn value_counts_as_rejected_only_if_the_sink_fails() -> TestResult {
    for (limit, rejected) in [(WATCHDOG, 0), (Duration::ZERO, 1)] {
        let simulator = Simulator::new(0);
        let config = TopicConfig::new().capacity(1).block_when_full(limit);

        for (topic, mut sink) in topics_and_sinks(simulator.broker(), config) {
            let mut consumer = topic.consumer(GroupConfig::earliest())?;
            block_on(sink.send(0))?;

            let mut send = sink.send(1);
            let has_failed = (&mut send).now_or_never().is_some();
            consumer.try_recv(1)?.ack()?;
            if !has_failed {
                block_on(send)?;
            }
            assert_eq!(topic.stats().partitions[0].rejected, rejected);
        }
    }
    Ok(())
}

#[test]
fn hook_whose_sink_waits_for_room_has_handled_its_dead_letter() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let letters = broker.create_topic("letters", TopicConfig::new().capacity(1))?;
    let reader = letters.consumer(GroupConfig::earliest())?;
    letters.publish(0)?;

    let reader = Mutex::new(reader);
    let config = GroupConfig::earliest().on_dead_letter(move |_| {
        let mut sink = letters.clone().into_sink();
        let mut send = sink.send(1);
        assert!((&mut send).now_or_never().is_none());

        let mut reader = reader.lock().unwrap();
        assert_eq!(consume(&mut reader), [0]);
        block_on(send).unwrap();
        assert_eq!(consume(&mut reader), [1]);
    });

    let jobs = broker.create_topic("jobs", TopicConfig::<u64>::new())?;
    let mut worker = jobs.group("workers", config)?.consumer("m")?;
    jobs.publish(7)?;
    worker.try_recv(1)?.nack(Failure::reject("no"))?;

    broker.close()?;
    Ok(())
}

#[test]
fn forwarded_stream_arrives_whole_and_in_order() -> TestResult {
    for capacity in CAPACITIES {
        let broker = threaded_broker();
        let config = TopicConfig::new().capacity(capacity as usize);

        for (topic, sink) in topics_and_sinks(&broker, config.block_when_full(WATCHDOG)) {
            let consumer = topic.consumer(GroupConfig::earliest())?;
            let reader = thread::spawn(move || {
                let mut values = Vec::new();
                let result = consumer.for_each(|record| {
                    values.push(*record);
                    Ok(())
                });
                result.map(|()| values)
            });

            block_on(stream::iter(0..3000).map(Ok).forward(sink))?;
            topic.finish();
            assert_eq!(reader.join().unwrap()?, Vec::from_iter(0..3000));
        }
    }
    Ok(())
}

#[test]
fn close_does_not_end_the_topic() -> TestResult {
    let broker = Broker::new();

    for (topic, mut sink) in topics_and_sinks(&broker, TopicConfig::new()) {
        let mut consumer = topic.consumer(GroupConfig::earliest())?;

        block_on(sink.feed(7))?;
        block_on(sink.close())?;

        assert_eq!(consume(&mut consumer), [7]);
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);
    }
    Ok(())
}

#[test]
fn value_of_a_cancelled_send_is_published_before_the_next() -> TestResult {
    let broker = Broker::new();
    let config = TopicConfig::new()
        .capacity(1)
        .block_when_full(Duration::MAX);

    for (topic, mut sink) in topics_and_sinks(&broker, config) {
        let mut consumer = topic.consumer(GroupConfig::earliest())?;
        block_on(sink.send(0))?;

        assert!(sink.send(1).now_or_never().is_none());
        assert_eq!(consume(&mut consumer), [0]);

        assert!(sink.send(2).now_or_never().is_none());
        assert_eq!(consume(&mut consumer), [1]);

        block_on(sink.flush())?;
        assert_eq!(consume(&mut consumer), [2]);
    }
    Ok(())
}

#[test]
fn error_returns_the_value_and_leaves_the_sink_usable() -> TestResult {
    let broker = Broker::new();
    let config = TopicConfig::new()
        .capacity(1)
        .block_when_full(Duration::ZERO);

    for (topic, mut sink) in topics_and_sinks(&broker, config) {
        let mut consumer = topic.consumer(GroupConfig::earliest())?;
        let mut send = |value| match block_on(sink.send(value)) {
            Ok(()) => None,
            Err(ConfirmError::NotPublished(PublishError { value, kind })) => Some((value, kind)),
            Err(error) => panic!("{error}"),
        };

        assert!(send(0).is_none());
        assert!(matches!(send(1), Some((1, Full { .. }))));

        assert_eq!(consume(&mut consumer), [0]);
        assert!(send(2).is_none());
        assert_eq!(consume(&mut consumer), [2]);

        topic.finish();
        assert!(matches!(send(3), Some((3, Closed { .. }))));
    }
    Ok(())
}
