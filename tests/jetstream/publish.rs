//! Publishing to a remote topic while the network or the server fails (A-E7).

use std::sync::atomic::Ordering::Relaxed;

use futures::{FutureExt, StreamExt};
use ringlog::PublishErrorKind::{Closed, Full};
use ringlog::error::StorageErrorKind;
use ringlog::jetstream::RemoteTopic;
use ringlog::{Broker, Error, PublishError, TopicConfig};

use crate::nats::Server;
use crate::proxy::{Direction, Proxy};
use crate::support::wait_until;
use crate::support::{
    Admin, CloseResultExt, Event, TestResult, assert_clean, assert_once_in_key_order, at,
};
use crate::support::{connect, event, events, keyed, millis, open, publish, run, short_timeouts};

const STREAM: &str = "ringlog_t_0";

/// A publisher that is connected through a proxy.
struct Fixture {
    topic: RemoteTopic<Event>,
    broker: Broker,
    admin: Admin,
    proxy: Proxy,
    server: Server,
}

impl Fixture {
    async fn new(config: TopicConfig<Event>) -> TestResult<Self> {
        let server = Server::start();
        let (proxy, admin) = (Proxy::start(&server.url()), Admin::connect(&server).await?);
        let broker = connect(&proxy.url(), short_timeouts("a")).await?;
        Ok(Self {
            topic: open(&broker, config).await?,
            broker,
            admin,
            proxy,
            server,
        })
    }

    fn disconnect(&self) {
        self.proxy.refuse();
        self.proxy.cut();
    }

    async fn wait_until_stored(&self, count: u64) {
        let stored = async || self.admin.state(STREAM).await.unwrap().messages >= count;
        wait_until("the records are stored", stored).await;
    }
}

#[test]
fn async_setup_suspends_until_the_server_answers() {
    run(async {
        let fixture = Fixture::new(keyed(1)).await?;
        fixture.proxy.stall(Direction::ToServer);

        let config = ringlog::GroupConfig::earliest();
        let mut group = Box::pin(fixture.topic.group_async("g", config));
        assert!(group.as_mut().now_or_never().is_none());

        let mut topic = Box::pin(fixture.broker.remote_topic_async("u", keyed(1).durable()));
        assert!(topic.as_mut().now_or_never().is_none());

        fixture.proxy.restore();
        group.await?;
        topic.await?;
        Ok(())
    });
}

#[test]
fn confirmation_waits_for_server() {
    run(async {
        let fixture = Fixture::new(keyed(1)).await?;
        fixture.proxy.stall(Direction::ToServer);
        drop(fixture.topic.publish(event(0))?);
        let mut confirmation = Box::pin(fixture.topic.publish(event(16))?);
        assert!(matches!(
            fixture.broker.drain_async(millis(100)).await,
            Err(Error::TimedOut)
        ));
        assert!(confirmation.as_mut().now_or_never().is_none());
        assert!(fixture.topic.flush_async().now_or_never().is_none());

        fixture.proxy.restore();
        assert_eq!(confirmation.await?, at(0, 1));
        assert_eq!(fixture.admin.events(STREAM).await?, events([0, 16]));
        Ok(())
    });
}

#[test]
fn retry_after_lost_reply_is_deduplicated() {
    run(async {
        let fixture = Fixture::new(keyed(1)).await?;
        let mut attempts = fixture.admin.client.subscribe("ringlog.t.0").await?;
        // The reply to a request proves that the server has the subscription.
        fixture.admin.state(STREAM).await?;
        fixture.proxy.stall(Direction::ToClient);
        let confirmation = fixture.topic.publish(event(0))?;
        fixture.wait_until_stored(1).await;
        fixture.proxy.cut();
        fixture.proxy.restore();
        assert_eq!(confirmation.await?, at(0, 0));

        let (first, second) = (
            attempts.next().await.unwrap(),
            attempts.next().await.unwrap(),
        );
        assert_eq!(
            (first.headers, first.payload),
            (second.headers, second.payload)
        );
        // An equal value that is published again is a new record.
        assert_eq!(fixture.topic.publish(event(0))?.await?, at(0, 1));
        assert_eq!(fixture.admin.events(STREAM).await?, events([0, 0]));
        Ok(())
    });
}

#[test]
fn processes_with_one_name_do_not_deduplicate_each_other() {
    run(async {
        let fixture = Fixture::new(keyed(1)).await?;
        let other = connect(&fixture.server.url(), short_timeouts("a")).await?;
        assert_eq!(fixture.topic.publish(event(0))?.await?, at(0, 0));
        assert_eq!(
            open(&other, keyed(1)).await?.publish(event(0))?.await?,
            at(0, 1)
        );
        Ok(())
    });
}

#[test]
fn one_publish_is_in_flight_for_each_key() {
    run(async {
        let fixture = Fixture::new(keyed(1)).await?;
        fixture.proxy.stall(Direction::ToClient);
        // The first three events have the same key. The last one is sent without waiting for them.
        for event in events([0, 16, 32, 1]) {
            drop(fixture.topic.publish(event)?);
        }
        fixture.wait_until_stored(2).await;
        assert_eq!(fixture.admin.events(STREAM).await?, events([0, 1]));
        fixture.proxy.restore();
        fixture.topic.flush_async().await?;
        assert_eq!(fixture.admin.events(STREAM).await?, events([0, 1, 16, 32]));
        Ok(())
    });
}

/// Publishes 300 events, and loses first some requests and then some replies.
async fn publish_across_cuts(fixture: &Fixture) -> TestResult<Vec<Event>> {
    for (round, direction) in [(0, Direction::ToServer), (1, Direction::ToClient)] {
        let first = round * 150;
        publish(&fixture.topic, first..first + 50).await?;
        fixture.proxy.stall(direction);
        for event in events(first + 50..first + 100) {
            drop(fixture.topic.publish(event)?);
        }
        fixture.proxy.wait_until_stalled();
        let connects = || fixture.topic.client().statistics().connects.load(Relaxed);
        let before = connects();
        fixture.proxy.cut();
        fixture.proxy.restore();
        wait_until("the client reconnects", async || connects() > before).await;
        // These records could overtake the ones that wait for a retry.
        publish(&fixture.topic, first + 100..first + 150).await?;
    }
    fixture.admin.events(STREAM).await
}

#[test]
fn cut_connections_keep_key_order() {
    run(async {
        let fixture = Fixture::new(keyed(1)).await?;
        assert_once_in_key_order(&publish_across_cuts(&fixture).await?, 300);
        Ok(())
    });
}

#[test]
fn cut_connections_keep_partition_order_without_keys() {
    run(async {
        let fixture = Fixture::new(TopicConfig::new().manual_confirm()).await?;
        assert_eq!(publish_across_cuts(&fixture).await?, events(0..300));
        Ok(())
    });
}

#[test]
fn confirmed_publish_returns_the_position_or_the_value() {
    use ringlog::AnyTopic;
    use ringlog::error::ConfirmError;

    run(async {
        let fixture = Fixture::new(keyed(1).capacity(1).block_when_full(millis(20))).await?;
        let topic = &fixture.topic;
        assert_eq!(topic.publish_confirmed_async(event(0)).await?, at(0, 0));

        let clone = topic.clone();
        let blocking = tokio::task::spawn_blocking(move || clone.publish_confirmed(event(1)));
        assert_eq!(blocking.await.unwrap()?, at(0, 1));

        fixture.disconnect();
        let mut unconfirmed = topic.publish_confirmed_async(event(2));
        assert!(futures::poll!(&mut unconfirmed).is_pending());

        let refused = topic.publish_confirmed_async(event(3)).await.unwrap_err();
        assert_eq!(refused.into_value(), Some(event(3)));

        let _ = fixture.broker.close_timeout_async(millis(100)).await;
        assert!(matches!(
            unconfirmed.await,
            Err(ConfirmError::Unconfirmed(Error::Closed))
        ));
        Ok(())
    });
}

#[test]
fn unreachable_server_fills_capacity() {
    run(async {
        let fixture = Fixture::new(keyed(1).capacity(4).block_when_full(millis(20))).await?;
        let topic = &fixture.topic;
        fixture.disconnect();
        for event in events(0..4) {
            drop(topic.try_publish(event)?);
        }
        for error in [
            topic.try_publish(event(4)).unwrap_err(),
            topic.publish(event(4)).unwrap_err(),
            topic.publish_timeout(event(4), millis(1)).unwrap_err(),
            topic.publish_async(event(4)).await.unwrap_err(),
        ] {
            assert!(
                matches!(error, PublishError { value, kind: Full { .. } } if value == event(4))
            );
        }
        let errors = || fixture.broker.storage_errors();
        wait_until("the failure is reported", async || !errors().is_empty()).await;
        assert_eq!(errors()[0].kind(), StorageErrorKind::Unreachable);

        fixture.proxy.restore();
        topic.flush_async().await?;
        assert_eq!(topic.try_publish(event(4))?.await?, at(0, 4));
        assert_once_in_key_order(&fixture.admin.events(STREAM).await?, 5);
        wait_until("the failure is cleared", async || errors().is_empty()).await;
        assert_clean(fixture.broker.close_async().await);
        Ok(())
    });
}

#[test]
fn close_wakes_blocked_publisher_and_returns_unconfirmed() {
    run(async {
        let fixture = Fixture::new(keyed(2).capacity(3)).await?;
        publish(&fixture.topic, [0]).await?;
        fixture.disconnect();
        let confirmation = fixture.topic.publish(event(1))?;
        drop((
            fixture.topic.publish(event(2))?,
            fixture.topic.publish(event(17))?,
        ));
        let mut blocked = Box::pin(fixture.topic.publish_async(event(3)));
        assert!(futures::poll!(&mut blocked).is_pending());

        let report = fixture
            .broker
            .close_timeout_async(millis(100))
            .await
            .into_report();
        assert!(
            matches!(blocked.await, Err(PublishError { value, kind: Closed { .. } }) if value == event(3))
        );
        assert!(!report.store_errors.is_empty(), "{report}");
        assert!(matches!(confirmation.await, Err(Error::Closed)));
        assert!(matches!(
            fixture.topic.flush_async().await,
            Err(Error::Closed)
        ));
        assert_eq!(fixture.topic.take_unconfirmed(), events([1, 2, 17]));
        assert_eq!(fixture.topic.take_unconfirmed(), []);
        Ok(())
    });
}

#[test]
fn close_confirms_records_across_server_restart() {
    run(async {
        let mut fixture = Fixture::new(keyed(1)).await?;
        publish(&fixture.topic, 0..20).await?;
        fixture.server.kill();
        for event in events(20..40) {
            drop(fixture.topic.publish(event)?);
        }
        fixture.server.restart();
        assert_clean(fixture.broker.close_async().await);
        assert_eq!(fixture.topic.take_unconfirmed(), []);
        let stored = Admin::connect(&fixture.server)
            .await?
            .events(STREAM)
            .await?;
        assert_once_in_key_order(&stored, 40);
        Ok(())
    });
}

#[test]
fn output_waits_without_the_time_limit_until_its_group_is_deleted() {
    run(async {
        let fixture = Fixture::new(keyed(1).capacity(1).block_when_full(millis(0))).await?;
        let input = fixture
            .broker
            .create_topic("input", TopicConfig::<Event>::new())?;
        let stage = input.group("stage", ringlog::GroupConfig::earliest())?;
        let output = stage.output(&fixture.topic)?;

        fixture.proxy.stall(Direction::ToServer);
        drop(output.publish(event(0))?);
        let error = fixture.topic.publish(event(1)).unwrap_err();
        assert!(matches!(error.kind, Full { .. }));

        let mut waiting = Box::pin(output.publish_async(event(1)));
        assert!(waiting.as_mut().now_or_never().is_none());

        stage.delete()?;
        assert!(matches!(waiting.await.unwrap_err().kind, Closed { .. }));

        fixture.proxy.restore();
        Ok(())
    });
}

#[test]
fn output_of_a_deleted_group_does_not_interrupt_the_handler_of_another() {
    run(async {
        let fixture = Fixture::new(keyed(1).capacity(1)).await?;
        let input = fixture
            .broker
            .create_topic("input", TopicConfig::<Event>::new())?;
        let deleted = input.group("deleted", ringlog::GroupConfig::earliest())?;
        let other = input.group("other", ringlog::GroupConfig::earliest())?;
        let output = deleted.output(&fixture.topic)?;

        fixture.proxy.stall(Direction::ToServer);
        drop(output.publish(event(0))?);
        deleted.delete()?;

        input.publish(event(1))?;
        input.finish();
        other.consumer("m")?.for_each(|_| {
            drop(output.publish(event(1)).map_err(ringlog::Failure::reject)?);
            Ok(())
        })?;

        fixture.proxy.restore();
        assert_eq!(other.stats().dead_letters, 1);
        Ok(())
    });
}
