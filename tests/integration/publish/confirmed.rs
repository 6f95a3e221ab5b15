//! Publishing through `AnyTopic`, in memory and on disk.

use std::io::ErrorKind;
use std::time::Duration;

use futures::FutureExt;
use futures::executor::block_on;
use ringlog::config::{BrokerConfig, WaitStrategy};
use ringlog::error::ConfirmError;
use ringlog::executor::Pool;
use ringlog::testing::SimulatedDisk;
use ringlog::{AnyTopic, Broker, Error, Failure, GroupConfig, Position, RetryPolicy, TopicConfig};

use crate::support::{TestResult, WATCHDOG, at};

type Publish = fn(&dyn AnyTopic<u64>, u64) -> Result<Position, ConfirmError<u64>>;

const BLOCKING_AND_ASYNC: [Publish; 2] = [
    |topic, value| topic.publish_confirmed(value),
    |topic, value| block_on(topic.publish_confirmed_async(value)),
];

fn open(disk: &SimulatedDisk) -> Result<Broker, Error> {
    Broker::open_with_config(disk.storage(), BrokerConfig::new())
}

#[test]
fn confirmed_publish_returns_the_position_or_the_value() -> TestResult {
    for publish in BLOCKING_AND_ASYNC {
        for config in [TopicConfig::new(), TopicConfig::new().durable()] {
            let broker = open(&SimulatedDisk::new(1))?;
            let topic = broker.create_topic("t", config)?;
            assert_eq!(publish(&topic, 7)?, at(0, 0));
            assert_eq!(publish(&topic, 8)?, at(0, 1));

            broker.close()?;
            assert_eq!(publish(&topic, 9).unwrap_err().into_value(), Some(9));
        }
    }
    Ok(())
}

#[test]
fn confirmed_publish_waits_for_the_sync() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let broker = open(&disk)?;
    let topic = broker.create_topic("t", TopicConfig::<u64>::new().durable())?;
    topic.flush()?;

    disk.pause_syncs();
    let mut publish = topic.publish_confirmed_async(7);
    let early = (&mut publish).now_or_never();
    disk.resume_syncs();

    assert!(early.is_none());
    assert_eq!(block_on(publish)?, at(0, 0));
    Ok(())
}

#[test]
fn last_thread_of_a_pool_waits_for_the_sync() -> TestResult {
    let config = BrokerConfig::new()
        .executor(Pool::with_max_threads(1, 1)?)
        .wait_strategy(WaitStrategy::Park);
    let broker = Broker::open_with_config(SimulatedDisk::new(1).storage(), config)?;
    let input = broker.create_topic("input", TopicConfig::<u64>::new())?;
    let output = broker.create_topic("output", TopicConfig::new().durable().manual_confirm())?;

    let config = GroupConfig::earliest().retry(RetryPolicy::immediate(1));
    let group = input.group("g", config)?;
    group.subscribe("m", move |record| {
        output.publish_confirmed(*record)?;
        Ok(())
    })?;
    input.publish_batch(&mut (0..50).collect())?;
    broker.drain(WATCHDOG)?;

    assert_eq!(group.stats().counters.acked, 50);
    Ok(())
}

#[test]
fn failed_write_leaves_the_record_unconfirmed() -> TestResult {
    for publish in BLOCKING_AND_ASYNC {
        let disk = SimulatedDisk::new(1);
        let broker = open(&disk)?;
        let topic = broker.create_topic("t", TopicConfig::new().durable())?;
        topic.flush()?;

        disk.fail_with(ErrorKind::StorageFull);
        let error = publish(&topic, 7).unwrap_err();

        assert!(
            matches!(error, ConfirmError::Unconfirmed(Error::Storage(_))),
            "{error}"
        );
    }
    Ok(())
}

#[test]
fn full_topic_uses_no_attempt_of_the_publishing_consumer() -> TestResult {
    let broker = Broker::new();
    let config = TopicConfig::new()
        .capacity(1)
        .block_when_full(Duration::ZERO);
    let full = broker.create_topic("full", config)?;
    full.group("idle", GroupConfig::earliest())?;
    full.publish(0)?;

    let input = broker.create_topic("input", TopicConfig::new())?;
    let config = GroupConfig::earliest().retry(RetryPolicy::immediate(1));
    let group = input.group("g", config)?;
    input.publish(1)?;

    let error = full.publish_confirmed(1).unwrap_err();
    group.consumer("m")?.try_recv(1)?.nack(error)?;

    assert!(group.dead_letters(None, usize::MAX).unwrap().is_empty());
    Ok(())
}

#[test]
fn confirmation_that_the_own_close_has_ended_uses_no_attempt() -> TestResult {
    let failures: [fn(Error) -> Failure; 3] = [
        |closed| closed.into(),
        |closed| ConfirmError::<u64>::Unconfirmed(closed).into(),
        // This is what a remote topic returns.
        |_| ConfirmError::<u64>::Unconfirmed(Error::Closed).into(),
    ];

    for failure in failures {
        for is_own_close in [true, false] {
            let closing = open(&SimulatedDisk::new(1))?;
            let output = closing.create_topic("output", TopicConfig::<u64>::new().durable())?;

            let other = Broker::new();
            let broker = if is_own_close { &closing } else { &other };
            let input = broker.create_topic("input", TopicConfig::new())?;
            let config = GroupConfig::earliest().retry(RetryPolicy::immediate(1));
            let group = input.group("g", config)?;
            let mut consumer = group.consumer("m")?;

            input.publish(1)?;
            let batch = consumer.try_recv(1)?;
            let _ = closing.close_timeout(Duration::ZERO);
            batch.nack(failure(output.flush().unwrap_err()))?;

            assert_eq!(
                group.dead_letters(None, usize::MAX)?.is_empty(),
                is_own_close
            );
            assert_eq!(group.stats().unacked, u64::from(is_own_close));
        }
    }
    Ok(())
}
