//! Brokers that follow a paused tokio runtime, together with threads and blocking calls.

use std::time::Duration;

use futures::FutureExt;
use ringlog::PublishErrorKind::Full;
use ringlog::config::BrokerConfig;
use ringlog::executor::Pool;
use ringlog::testing::SimulatedDisk;
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, GroupConfig, PublishError, RecvError, TopicConfig,
};
use tokio::runtime::{Builder, Handle};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use crate::support::fixtures::with_watchdog;
use crate::support::*;

const HOUR: Duration = secs(3600);

/// Runs `test` on a paused runtime. A watchdog inside that runtime could not detect a hang.
fn with_paused_time(test: impl Future<Output = TestResult> + Send + 'static) {
    with_watchdog(WATCHDOG, || {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .build();
        runtime.unwrap().block_on(test)
    });
}

fn config() -> BrokerConfig {
    BrokerConfig::new().tokio_clock(Handle::current())
}

fn open(disk: &SimulatedDisk) -> Result<Broker, Error> {
    Broker::open_with_config(disk.storage(), config())
}

#[test]
fn time_skips_ahead_while_the_storage_is_idle_and_only_then() {
    with_paused_time(async {
        let broker = open(&SimulatedDisk::new(0))?;
        let topic = broker.create_topic("t", TopicConfig::<u64>::new().durable())?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;

        let start = Instant::now();
        for value in 0..20 {
            sleep(HOUR).await;
            let position = topic.publish_async(value).await?;
            timeout(millis(1), topic.confirm_async(position))
                .await
                .unwrap()?;
            consumer.recv_async(1).await?.ack()?;
        }

        let report = broker.close_async().await.into_report();
        assert!(
            report.is_drained() && report.store_errors.is_empty(),
            "{report}"
        );
        assert_eq!(start.elapsed(), 20 * HOUR);
        Ok(())
    });
}

#[test]
fn time_skips_to_a_stored_delayed_record() {
    with_paused_time(async {
        let broker = open(&SimulatedDisk::new(0))?;
        let topic = broker.create_topic("t", TopicConfig::<u64>::new().durable())?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;

        let start = Instant::now();
        let year = 365 * 24 * HOUR;
        topic.publish_after_async(7, year).await?;
        consumer.recv_async(1).await?.ack()?;

        topic.publish_after_async(8, year).await?;
        assert!(broker.close_async().await.report().is_drained());
        assert_eq!(start.elapsed(), year);
        Ok(())
    });
}

#[test]
fn storage_saves_offsets_when_time_has_skipped_to_its_interval() {
    with_paused_time(async {
        let disk = SimulatedDisk::new(0);
        let broker = open(&disk)?;
        let topic = broker.create_topic("t", TopicConfig::<u64>::new().durable())?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;

        topic.publish_async(7).await?;
        consumer.recv_async(1).await?.ack()?;
        sleep(HOUR).await;

        let restarted = open(&disk.restart())?;
        let topic = restarted.create_topic("t", TopicConfig::<u64>::new().durable())?;
        let stats = topic.group("g", GroupConfig::earliest())?.stats();
        assert_eq!(stats.partitions[0].committed, 1);
        Ok(())
    });
}

#[test]
fn blocking_storage_calls_work_on_the_only_thread_of_the_runtime() {
    with_paused_time(async {
        let broker = open(&SimulatedDisk::new(0))?;
        let topic = broker.create_topic("t", TopicConfig::<u64>::new().durable().max_age(HOUR))?;

        topic.confirm(topic.publish(7)?)?;
        sleep(2 * HOUR).await;
        assert_eq!(topic.stats().partitions[0].expired, 1);

        broker.delete_topic("t")?;
        assert!(broker.close().report().store_errors.is_empty());
        Ok(())
    });
}

#[test]
fn runtime_shuts_down_before_a_durable_broker() {
    with_watchdog(WATCHDOG, || {
        let runtime = Builder::new_current_thread().enable_time().build().unwrap();
        let broker = runtime.block_on(async { open(&SimulatedDisk::new(0)) })?;
        drop(runtime);

        let topic = broker.create_topic("t", TopicConfig::<u64>::new().durable())?;
        topic.confirm(topic.publish(7)?)
    });
}

#[test]
fn blocking_calls_that_stop_the_time_still_time_out() {
    with_paused_time(async {
        let broker = Broker::with_config(config());
        let config = TopicConfig::<u64>::new()
            .capacity(1)
            .block_when_full(millis(5));
        let topic = broker.create_topic("t", config)?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;

        assert_eq!(
            consumer.recv_timeout(1, millis(5)).unwrap_err(),
            RecvError::TimedOut
        );
        topic.publish(0)?;
        assert!(broker.drain(millis(5)).is_err());

        // Tokio does not skip ahead while a blocking task runs either.
        let result = spawn_blocking(move || topic.publish(1)).await.unwrap();
        assert!(matches!(
            result,
            Err(PublishError {
                kind: Full { .. },
                ..
            })
        ));
        Ok(())
    });
}

#[test]
fn drop_of_the_broker_ends_while_a_pool_member_waits_for_a_retry() {
    with_paused_time(async {
        let broker = Broker::with_config(
            config()
                .executor(Pool::new(1)?)
                .close_idle_timeout(millis(5)),
        );
        let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
        let subscription = topic.subscribe(|_| Err(Failure::retry_after(HOUR, "busy")))?;

        topic.publish(7)?;
        drop(broker);
        assert_eq!(subscription.stats().unacked, 1);
        Ok(())
    });
}

#[test]
fn watchdog_passes_suspended_futures_while_time_is_paused() {
    with_paused_time(async {
        let broker = Broker::with_config(config());
        let topic = broker.create_topic("t", TopicConfig::<u64>::new().capacity(1))?;
        let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Shared))?;
        let mut suspended = group.consumer("suspended")?;
        let mut consumer = group.consumer("m")?;
        let start = Instant::now();

        // Each wake-up goes to the future that has waited first, which is never polled again.
        let mut suspended_receive = Box::pin(suspended.recv_async(1));
        assert!((&mut suspended_receive).now_or_never().is_none());
        let (batch, published) = tokio::join!(consumer.recv_async(1), topic.publish_async(0));
        published?;

        let mut suspended_publish = Box::pin(topic.publish_async(1));
        assert!((&mut suspended_publish).now_or_never().is_none());
        let (published, acked) = tokio::join!(topic.publish_async(2), async {
            batch?.ack().map_err(Error::from)
        });
        published?;
        acked?;
        assert!(start.elapsed() <= millis(100));

        // An idle watchdog does not keep the time from advancing.
        sleep(HOUR).await;
        assert_eq!(consume(&mut consumer), [2]);
        Ok(())
    });
}
