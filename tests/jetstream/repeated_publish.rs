//! A call that waits for the server is repeated after a failure or a cancellation. It must not
//! succeed while the server lacks its record.

use std::time::Duration;

use futures::executor::block_on;
use futures::{FutureExt, SinkExt};
use ringlog::jetstream::RemoteTopic;
use ringlog::{AnyTopic, Broker};
use tokio::time::timeout;

use crate::nats::Server;
use crate::proxy::{Direction, Proxy};
use crate::support::*;
use crate::waiting_publish::FORMS;

const STREAM: &str = "ringlog_t_0";

/// Asserts that each call which publishes one record and waits for it fails, also when repeated.
fn assert_publishes_fail(topic: &RemoteTopic<Event>) {
    for _ in 0..2 {
        for publish in FORMS {
            assert!(publish(topic, event(0)).is_err());
        }
        assert!(topic.publish_confirmed(event(0)).is_err());
        assert!(block_on(topic.publish_confirmed_async(event(0))).is_err());
    }
}

/// Asserts that a new record and the earlier ones keep each kind of flush from succeeding.
async fn assert_flushes_fail(topic: &RemoteTopic<Event>) {
    let mut sink = topic.clone().into_sink();

    for _ in 0..2 {
        assert!(sink.send(event(0)).await.is_err());
        assert!(sink.flush().await.is_err());
        assert!(topic.flush().is_err());
        assert!(topic.flush_async().await.is_err());
    }
}

/// A process whose data does not reach the server, until the proxy is restored.
struct Stalled {
    broker: Broker,
    topic: RemoteTopic<Event>,
    proxy: Proxy,
    server: Server,
}

impl Stalled {
    async fn start(max_wait: Duration) -> TestResult<Self> {
        let server = Server::start();
        let proxy = Proxy::start(&server.url());
        let broker = connect(&proxy.url(), short_timeouts("a")).await?;
        let topic = open(&broker, keyed_and_waiting(1).block_when_full(max_wait)).await?;
        proxy.stall(Direction::ToServer);

        Ok(Self {
            broker,
            topic,
            proxy,
            server,
        })
    }
}

#[test]
fn calls_keep_failing_after_the_stream_has_refused_a_record() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed_and_waiting(1)).await?;
        let admin = Admin::connect(&server).await?;
        admin.update(STREAM, |config| config.sealed = true).await?;

        assert_publishes_fail(&topic);
        assert_flushes_fail(&topic).await;
        assert_eq!(admin.state(STREAM).await?.messages, 0);
        Ok(())
    });
}

#[test]
fn calls_keep_failing_after_a_timeout_and_after_a_close() {
    run(async {
        let process = Stalled::start(millis(10)).await?;
        assert_publishes_fail(&process.topic);

        let closed = process.broker.close_timeout_async(Duration::ZERO).await;
        assert!(closed.is_err());
        assert_publishes_fail(&process.topic);
        assert_flushes_fail(&process.topic).await;

        // Taking the records back does not store them.
        assert!(!process.topic.take_unconfirmed().is_empty());
        assert_flushes_fail(&process.topic).await;
        Ok(())
    });
}

#[test]
fn calls_keep_waiting_after_a_cancellation() {
    run(async {
        let process = Stalled::start(WATCHDOG).await?;
        let topic = &process.topic;
        let mut sink = topic.clone().into_sink();

        // No call can complete during the stall, so the length of this wait does not matter.
        let patience = millis(10);
        for _ in 0..2 {
            let calls = [
                topic.publish_async(event(0)).map(drop).boxed_local(),
                topic.publish_to_async(0, event(1)).map(drop).boxed_local(),
                topic
                    .publish_confirmed_async(event(2))
                    .map(drop)
                    .boxed_local(),
                topic.flush_async().map(drop).boxed_local(),
            ];
            for call in calls {
                assert!(timeout(patience, call).await.is_err());
            }

            assert!(timeout(patience, sink.send(event(3))).await.is_err());
            assert!(timeout(patience, sink.flush()).await.is_err());
        }

        process.proxy.restore();
        sink.send(event(4)).await?;

        let stored = Admin::connect(&process.server)
            .await?
            .events(STREAM)
            .await?;
        assert!(events(0..5).iter().all(|event| stored.contains(event)));
        Ok(())
    });
}
