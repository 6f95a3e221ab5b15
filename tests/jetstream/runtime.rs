//! The broker's tasks on runtimes that are blocked or shut down, and futures that are not polled.

use std::mem::ManuallyDrop;
use std::pin::pin;
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use futures::FutureExt;
use futures::executor::block_on;
use ringlog::config::MemberConfig;
use ringlog::executor::Pool;
use ringlog::time::ManualClock;
use ringlog::{AnyTopic, Broker, ConfirmedPublisher, Error, Failure, GroupConfig};
use ringlog::{PublishErrorKind, StartAt, StorageErrorKind, TopicConfig};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::oneshot;

use crate::nats::Server;
use crate::support::*;

#[test]
fn close_after_runtime_shutdown_fails_confirmations() -> TestResult {
    let (server, runtime) = (Server::start(), Runtime::new()?);
    let broker = runtime.block_on(connect(&server.url(), settings("a")))?;
    let topic = runtime.block_on(open(&broker, keyed(1)))?;
    drop(runtime);

    let confirmation = topic.publish(event(0))?;
    assert_eq!(broker.close_timeout(Duration::ZERO).store_errors.len(), 1);
    let confirmed = confirmation.now_or_never().expect("it does not wait");
    assert_eq!(storage_kind(confirmed), StorageErrorKind::Closed);
    assert!(matches!(
        topic.flush().now_or_never(),
        Some(Err(Error::Closed))
    ));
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
fn runtime_shutdown_fails_confirmations() -> TestResult {
    let server = Server::start();
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let broker = runtime.block_on(connect(&server.url(), settings("a")))?;
    let topic = runtime.block_on(open(&broker, keyed(1)))?;

    // Nothing runs the runtime, so the first record is not sent either.
    let before = topic.publish(event(0))?;
    drop(runtime);
    let after = topic.publish(event(1))?;

    for confirmation in [before, after] {
        let result = confirmation.now_or_never().expect("it does not wait");
        assert_eq!(storage_kind(result), StorageErrorKind::Closed);
    }

    broker.close_timeout(Duration::ZERO);
    assert_eq!(topic.take_unconfirmed(), events(0..2));
    Ok(())
}

#[test]
fn drain_and_close_do_not_wait_for_runtime_that_has_shut_down() -> TestResult {
    let (server, runtime) = (Server::start(), Runtime::new()?);
    let broker = runtime.block_on(connect(&server.url(), settings("a")))?;
    let topic = runtime.block_on(open(&broker, keyed(1)))?;
    drop(runtime);

    drop(topic.publish(event(0))?);
    let drained = broker.drain_async(WATCHDOG).now_or_never();
    let report = broker.close_async().now_or_never();
    assert!(matches!(drained, Some(Err(_))));
    assert_eq!(report.map(|report| report.store_errors.len()), Some(1));
    Ok(())
}

#[test]
fn waits_for_confirmations_fail_after_runtime_shutdown() -> TestResult {
    let (server, runtime) = (Server::start(), Runtime::new()?);
    let broker = runtime.block_on(connect(&server.url(), settings("a")))?;
    let topic = runtime.block_on(open(&broker, keyed(1)))?;
    drop(runtime);

    let published = topic.publish_confirmed_async(event(0)).now_or_never();
    let published = published.expect("the publish does not wait");
    let flushed = topic.flush().now_or_never();

    for result in [
        published.map(drop).map_err(Error::from),
        flushed.expect("the flush does not wait"),
        topic
            .publish_confirmed(event(1))
            .map(drop)
            .map_err(Error::from),
    ] {
        assert_eq!(storage_kind(result), StorageErrorKind::Closed);
    }
    Ok(())
}

/// A worker keeps the task that it has woken last in a slot from which no other worker can take it.
#[test]
fn blocking_publish_in_task_does_not_stop_sending() {
    run(async {
        let server = Server::start();
        let broker = connect(&server.url(), settings("a")).await?;
        let topic = open(&broker, keyed(1).capacity(1)).await?;
        publish(&topic, [0]).await?;
        let publish = async move { (1..20).try_for_each(|id| topic.publish(event(id)).map(drop)) };
        Ok(tokio::spawn(publish).await??)
    });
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
            let group = topic.group("g", GroupConfig::earliest()).await?;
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
        let group = topic.group("g", GroupConfig::earliest()).await?;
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
        let group = topic.group("g", GroupConfig::earliest()).await?;
        let mut consumer = group.consumer("worker")?;
        publish(&topic, [0]).await?;
        receive(&mut consumer)
            .await?
            .1
            .nack(Failure::reject("invalid"))?;

        let mut dead_letters = pin!(group.dead_letters_async());
        let _ = futures::poll!(&mut dead_letters);
        let is_committed = async || admin.committed("g").await.unwrap() == 1;
        wait_until("the record is committed", is_committed).await;
        Ok(())
    });
}

#[tokio::test(flavor = "current_thread")]
async fn blocking_calls_fail_on_the_only_runtime_thread() -> TestResult {
    let server = Server::start();
    let broker = connect(&server.url(), settings("a")).await?;
    let topic = open(&broker, keyed(1)).await?;
    let group = topic.group("g", GroupConfig::earliest()).await?;
    publish(&topic, 0..2).await?;

    for result in [
        topic.declare_group("h", GroupConfig::earliest()).map(drop),
        group.seek(0, StartAt::Latest).map(drop),
        group.replay(StartAt::Latest),
        group.lag().map(drop),
        group.owners().map(drop),
        group.dead_letters().map(drop),
        group.take_dead_letters().map(drop),
        group.redrive(|_| Ok(())).map(drop),
        broker.drain(WATCHDOG),
    ] {
        assert!(matches!(result, Err(Error::WouldDeadlock)), "{result:?}");
    }

    // The calls have no effect once the runtime can run again.
    assert_eq!(group.lag_async().await?, 2);
    assert!(matches!(
        topic.find_group("h"),
        Err(Error::GroupNotFound(_))
    ));
    broker.close_async().await;
    Ok(())
}

#[test]
fn blocking_call_fails_on_the_last_free_worker() -> TestResult {
    let server = Server::start();
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;

    runtime.block_on(async {
        let broker = connect(&server.url(), short_timeouts("a")).await?;
        let topic = open(&broker, keyed(1)).await?;
        let group = topic.group("g", GroupConfig::earliest()).await?;

        let result = tokio::spawn(async move { group.lag() }).await?;
        assert!(matches!(result, Err(Error::WouldDeadlock)), "{result:?}");

        broker.close_async().await;
        Ok(())
    })
}

#[test]
fn blocking_calls_fail_on_the_last_free_worker_while_the_clock_stands_still() -> TestResult {
    let server = Server::start();
    let runtime = Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;

    let broker = Broker::with_config(broker_config().clock(ManualClock::new()));
    let (topic, group) = runtime.block_on(async {
        let client = client(&server.url()).await?;
        broker.connect(client, short_timeouts("a")).await?;

        let topic = open(&broker, keyed(1).capacity(1)).await?;
        let group = topic.group("g", GroupConfig::earliest()).await?;
        anyhow::Ok((topic, group))
    })?;

    let (sender, results) = mpsc::channel();
    runtime.spawn(async move {
        let lag = group.lag();
        let published = (0..2).try_for_each(|id| topic.publish(event(id)).map(drop));
        sender.send((lag, published))
    });

    // Dropping the runtime or the broker would wait for a worker that hangs.
    let broker = ManuallyDrop::new(broker);
    let results = results.recv_timeout(WATCHDOG);
    runtime.shutdown_background();

    let (lag, published) = results?;
    assert!(matches!(lag, Err(Error::WouldDeadlock)), "{lag:?}");

    let error = published.unwrap_err();
    assert!(matches!(error.kind, PublishErrorKind::Full { .. }));
    assert_eq!(error.value, event(1));

    ManuallyDrop::into_inner(broker).close_timeout(Duration::ZERO);
    Ok(())
}

#[test]
fn blocking_calls_follow_a_runtime_to_another_thread() -> TestResult {
    let server = Server::start();
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let handle = runtime.handle().clone();

    let broker = runtime.block_on(connect(&server.url(), settings("a")))?;
    let topic = runtime.block_on(open(&broker, keyed(1)))?;
    let group = runtime.block_on(topic.group("g", GroupConfig::earliest()))?;

    let (stop, stopped) = oneshot::channel::<()>();
    let driver = thread::spawn(move || runtime.block_on(stopped));

    // The first thread may block now, even in the runtime's context.
    assert_eq!(group.lag()?, 0);
    topic.publish_confirmed(event(0))?;
    assert_eq!(handle.block_on(async { group.lag() })?, 1);

    // The second one may not. The session outlasts the watchdog, so no stall is detected.
    let (sender, result) = mpsc::channel();
    handle.spawn(async move { sender.send(group.lag()) });
    let result = result.recv_timeout(WATCHDOG)?;
    assert!(matches!(result, Err(Error::WouldDeadlock)), "{result:?}");

    assert_clean(broker.close());
    drop(stop);
    let _ = driver.join().unwrap();
    Ok(())
}

#[test]
fn topics_and_groups_open_on_any_executor() -> TestResult {
    let (server, runtime) = (Server::start(), Runtime::new()?);
    let broker = runtime.block_on(connect(&server.url(), settings("a")))?;

    let topic = block_on(open(&broker, keyed(1)))?;
    let group = block_on(topic.declare_group_async("g", GroupConfig::earliest()))?;
    block_on(topic.publish_confirmed_async(event(0)))?;

    assert_eq!(block_on(group.lag_async())?, 1);
    Ok(())
}
