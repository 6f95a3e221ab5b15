//! Callers that block, shut down or lack a runtime, and futures that are not polled.

use std::pin::pin;
use std::sync::{Arc, OnceLock, mpsc};

use async_nats::connection::State;
use futures::executor::block_on;
use ringlog::codec::{Codec, CodecError};
use ringlog::config::MemberConfig;
use ringlog::executor::Pool;
use ringlog::{AnyTopic, Broker, Error, Failure, Group, GroupConfig};
use ringlog::{StartAt, TopicConfig};
use tokio::runtime::{Builder, Runtime};

use crate::nats::Server;
use crate::support::*;

/// Connects a broker, and makes each kind of blocking call.
fn make_blocking_calls(url: &str) -> TestResult {
    let broker = Broker::with_config(broker_config());
    broker.connect(url, settings("a"))?;
    let topic = broker.remote_topic("t", keyed(1).capacity(1).durable())?;
    let group = topic.group("g", GroupConfig::earliest())?;

    for id in 0..3 {
        drop(topic.publish(event(id))?);
    }
    topic.flush()?;
    assert_eq!(group.lag()?, 3);

    group.seek_all(StartAt::Latest)?;
    assert!(group.dead_letters(None, usize::MAX)?.is_empty());
    broker.drain(WATCHDOG)?;

    assert_clean(broker.close());
    Ok(())
}

#[test]
fn blocking_calls_need_no_runtime() -> TestResult {
    make_blocking_calls(&Server::start().url())
}

#[tokio::test(flavor = "current_thread")]
async fn blocking_calls_succeed_on_the_only_runtime_thread() -> TestResult {
    make_blocking_calls(&Server::start().url())
}

#[test]
fn blocking_calls_succeed_on_the_last_free_worker() -> TestResult {
    let server = Server::start();
    let runtime = Builder::new_multi_thread().worker_threads(1).build()?;

    runtime.block_on(runtime.spawn(async move { make_blocking_calls(&server.url()) }))?
}

#[test]
fn connection_outlives_the_runtime_that_has_opened_it() -> TestResult {
    let (server, runtime) = (Server::start(), Runtime::new()?);
    let broker = runtime.block_on(connect(&server.url(), settings("a")))?;
    let topic = runtime.block_on(open(&broker, keyed(1)))?;
    drop(runtime);

    assert_eq!(topic.publish_confirmed(event(0))?, at(0, 0));
    assert_clean(broker.close());
    Ok(())
}

#[test]
fn connection_ends_with_the_last_handle() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = topic.group("g", GroupConfig::earliest())?;
        group.subscribe("worker", |_| Ok(()))?;
        publish(&topic, [0]).await?;

        let client = topic.client();
        assert_eq!(client.connection_state(), State::Connected);

        drop((broker, topic, group));

        // A flush that races with the end of the client's task may never be answered.
        let has_stopped = async || {
            let flush = tokio::time::timeout(millis(100), client.flush());
            matches!(flush.await, Ok(Err(_)))
        };
        wait_until("the client stops", has_stopped).await;
        Ok(())
    });
}

#[test]
fn codec_cannot_block_the_thread_of_the_connection() -> TestResult {
    struct AsksForLag(
        Arc<OnceLock<Group<Event>>>,
        mpsc::Sender<Result<u64, Error>>,
    );

    impl Codec<Event> for AsksForLag {
        fn name(&self) -> &str {
            "test"
        }

        fn encode(&self, value: &Event, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
            if let Some(group) = self.0.get() {
                self.1.send(group.lag())?;
            }
            Json.encode(value, buffer)
        }

        fn decode(&self, bytes: &[u8]) -> Result<Event, CodecError> {
            Json.decode(bytes)
        }
    }

    let server = Server::start();
    let broker = block_on(connect(&server.url(), settings("a")))?;
    let (sender, results) = mpsc::channel();
    let group = Arc::new(OnceLock::new());
    let codec = AsksForLag(group.clone(), sender);
    let topic = broker.remote_topic("t", keyed(1).durable_with(codec))?;
    topic.publish_confirmed(event(0))?;

    // The connection's thread encodes the dead letter.
    let declared = topic.group("g", GroupConfig::earliest())?;
    let group = group.get_or_init(|| declared);
    group.subscribe("worker", |_| Err(Failure::reject("invalid")))?;

    let result = results.recv_timeout(WATCHDOG)?;
    assert!(matches!(result, Err(Error::WouldDeadlock)), "{result:?}");
    Ok(())
}

#[test]
fn last_thread_of_a_pool_waits_for_the_server() -> TestResult {
    let (server, runtime) = (Server::start(), Runtime::new()?);
    let broker = runtime.block_on(connect(&server.url(), settings("a")))?;
    let output = runtime.block_on(open(&broker, keyed(1)))?;
    let input = broker.create_topic("input", TopicConfig::<u64>::new())?;

    let (sender, results) = mpsc::channel();
    let member = MemberConfig::new("m").executor(Pool::with_max_threads(1, 1)?);
    let group = input.group("g", GroupConfig::earliest())?;
    group.subscribe(member, move |record| {
        Ok(sender.send(output.publish_confirmed(event(*record)))?)
    })?;

    for id in 0..20 {
        input.publish(id)?;
        assert_eq!(results.recv_timeout(WATCHDOG)??, at(0, id));
    }
    Ok(())
}

#[test]
fn blocking_drain_and_close_in_task_do_not_stop_sending() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        tokio::spawn(async move {
            drop(topic.publish(event(0))?);
            broker.drain(WATCHDOG).unwrap();
            let group = topic.group_async("g", GroupConfig::earliest()).await?;
            group.subscribe("worker", |_| Ok(()))?;
            assert_clean(broker.close());
            let owner = &group.owners_async().await?[0];
            assert_eq!((&owner.process, owner.committed), (&None, 1));
            Ok(())
        })
        .await?
    });
}

#[test]
fn suspended_query_does_not_stop_commits() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = topic.group_async("g", GroupConfig::earliest()).await?;
        let mut consumer = group.consumer("worker")?;
        publish(&topic, 0..2).await?;
        let (_, first) = receive(&mut consumer).await?;
        let (_, second) = receive(&mut consumer).await?;

        // The query begins to commit the first record, and is not polled again.
        first.ack()?;
        let mut lag = pin!(group.lag_async());
        let _ = futures::poll!(&mut lag);
        second.ack()?;
        let is_committed = async || admin.committed("g").await.unwrap() == 2;
        wait_until("both records are committed", is_committed).await;
        Ok(())
    });
}

#[test]
fn suspended_read_of_dead_letters_does_not_stop_commits() {
    run(async {
        let server = Server::start();
        let admin = Admin::connect(&server).await?;
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = topic.group_async("g", GroupConfig::earliest()).await?;
        let mut consumer = group.consumer("worker")?;
        publish(&topic, [0]).await?;
        receive(&mut consumer)
            .await?
            .1
            .nack(Failure::reject("invalid"))?;

        let mut dead_letters = pin!(group.dead_letters_async(None, usize::MAX));
        let _ = futures::poll!(&mut dead_letters);
        let is_committed = async || admin.committed("g").await.unwrap() == 1;
        wait_until("the record is committed", is_committed).await;
        Ok(())
    });
}

#[test]
fn topics_and_groups_open_on_any_executor() -> TestResult {
    let server = Server::start();
    let broker = block_on(connect(&server.url(), settings("a")))?;

    let topic = block_on(open(&broker, keyed(1)))?;
    let group = block_on(topic.declare_group_async("g", GroupConfig::earliest()))?;
    block_on(topic.publish_confirmed_async(event(0)))?;

    assert_eq!(block_on(group.lag_async())?, 1);
    Ok(())
}
