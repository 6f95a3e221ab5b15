//! A publish that is repeated after a failure succeeds only if all of its records are stored.

use std::io::ErrorKind;
use std::thread;

use futures::FutureExt;
use futures::executor::block_on;
use ringlog::codec::RawBytes;
use ringlog::config::BrokerConfig;
use ringlog::testing::SimulatedDisk;
use ringlog::time::ManualClock;
use ringlog::{Broker, CancellationToken, Producer, Topic, TopicConfig};

use super::simulator_on;
use super::waiting_publish::{after_power_failure, all_forms, durable};
use crate::support::{TestResult, millis, wait_until};

/// Tries to publish 7, or what a failed attempt has left of it. Returns `true` if that succeeds.
type Attempt = Box<dyn FnMut() -> bool + Send>;

/// Declares the topic `t`, whose publishes wait for 10 ms of the broker's clock.
type Declare = Box<dyn Fn(&Broker, CancellationToken) -> Attempt>;

/// Publishes the values through a handle. Returns `true` if that succeeds.
type PublishBatch<H> = fn(&mut H, &mut Vec<u64>) -> bool;

const TOPIC_BATCHES: [PublishBatch<Topic<u64>>; 2] = [
    |topic, values| topic.publish_batch(values).is_ok(),
    |topic, values| block_on(topic.publish_batch_async(values)).is_ok(),
];

const PRODUCER_BATCHES: [PublishBatch<Producer<u64>>; 3] = [
    |producer, values| producer.publish_batch(values).is_ok(),
    |producer, values| block_on(producer.publish_batch_async(values)).is_ok(),
    |producer, values| {
        let Ok(mut batch) = producer.reserve_batch(values.len()) else {
            return false;
        };

        batch.copy_from_slice(values);
        batch
            .publish()
            .map_err(|error| *values = error.value)
            .is_ok()
    },
];

fn all_declarations() -> Vec<Declare> {
    let config = || durable().block_when_full(millis(10));
    let mut all: Vec<Declare> = Vec::new();

    for form in all_forms() {
        all.push(Box::new(move |broker, token| {
            let mut publish = form.declare(broker, "t", config(), token);
            Box::new(move || publish(7).is_ok())
        }));
    }

    for publish in TOPIC_BATCHES {
        all.push(Box::new(move |broker, token| {
            let topic = broker.create_topic("t", config()).unwrap();
            topic.flush().unwrap();

            let (mut topic, mut values) = (topic.with_cancellation(token), vec![7]);
            Box::new(move || publish(&mut topic, &mut values))
        }));
    }

    for publish in PRODUCER_BATCHES {
        all.push(Box::new(move |broker, token| {
            let created = broker.create_single_producer("t", config().factory(|| 0));
            let (topic, producer) = created.unwrap();
            topic.flush().unwrap();

            let (mut producer, mut values) = (producer.with_cancellation(token), vec![7]);
            Box::new(move || publish(&mut producer, &mut values))
        }));
    }
    all
}

fn open_with_clock(disk: &SimulatedDisk, clock: &ManualClock) -> Broker {
    Broker::open_with_config(disk.storage(), BrokerConfig::new().clock(clock.clone())).unwrap()
}

#[test]
fn no_attempt_succeeds_after_the_storage_has_failed() {
    let failures: [fn(&SimulatedDisk); 3] = [
        |disk| disk.fail_sync_after(0),
        |disk| disk.fail_with(ErrorKind::StorageFull),
        SimulatedDisk::cut_power,
    ];

    for fail in failures {
        for (index, declare) in all_declarations().iter().enumerate() {
            let disk = SimulatedDisk::new(1);
            let broker = open_with_clock(&disk, &ManualClock::new());
            let mut attempt = declare(&broker, CancellationToken::new());

            fail(&disk);
            assert_eq!([(); 3].map(|()| attempt()), [false; 3], "form {index}");

            let _ = broker.close();
            assert!(!attempt(), "form {index}");
        }
    }
}

#[test]
fn no_attempt_succeeds_until_a_slow_sync_has_ended() {
    for (index, declare) in all_declarations().iter().enumerate() {
        let (disk, clock) = (SimulatedDisk::new(1), ManualClock::new());
        let broker = open_with_clock(&disk, &clock);
        let mut attempt = declare(&broker, CancellationToken::new());

        disk.pause_syncs();
        let successes = thread::scope(|scope| {
            let publisher = scope.spawn(|| [(); 3].map(|()| attempt()));
            wait_until(|| {
                clock.advance(millis(1));
                publisher.is_finished()
            });
            publisher.join().unwrap()
        });
        disk.resume_syncs();

        assert_eq!(successes, [false; 3], "form {index}");
        assert!(attempt(), "form {index}");
        assert!(after_power_failure(&disk).contains(&7), "form {index}");
    }
}

#[test]
fn no_attempt_succeeds_after_its_token_has_ended_a_wait() {
    for (index, declare) in all_declarations().iter().enumerate() {
        let disk = SimulatedDisk::new(1);
        let broker = open_with_clock(&disk, &ManualClock::new());
        let token = CancellationToken::new();
        let mut attempt = declare(&broker, token.clone());

        disk.pause_syncs();
        let successes = thread::scope(|scope| {
            let publisher = scope.spawn(|| [(); 3].map(|()| attempt()));
            disk.wait_for_paused_sync();

            token.cancel();
            publisher.join().unwrap()
        });
        disk.resume_syncs();

        assert_eq!(successes, [false; 3], "form {index}");
    }
}

#[test]
fn batch_waits_for_the_records_of_a_future_that_was_dropped() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", durable())?;

    let mut values = vec![7];
    for _ in 0..3 {
        assert!(
            topic
                .publish_batch_async(&mut values)
                .now_or_never()
                .is_none()
        );
    }

    topic.publish_batch(&mut values)?;
    assert_eq!(after_power_failure(&disk), [7]);
    Ok(())
}

/// The writer stores a long backlog in several transactions, and a short one beside it in the first.
#[test]
fn rest_of_a_batch_waits_for_the_partitions_of_its_earlier_attempt() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let config = TopicConfig::<Vec<u8>>::new()
        .durable_with(RawBytes)
        .priorities([1, 1], |value| u32::from(value.len() == 1));
    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config.clone())?;

    let mut values = vec![vec![0; 100_000]; 40];
    assert!(
        topic
            .publish_batch_async(&mut values)
            .now_or_never()
            .is_none()
    );
    assert!(values.is_empty());

    values.push(vec![1]);
    topic.publish_batch(&mut values)?;

    let restarted = simulator_on(&disk.restart());
    let stats = restarted.broker().create_topic("t", config)?.stats();
    assert_eq!(stats.partitions.iter().map(|p| p.end).sum::<u64>(), 41);
    Ok(())
}
