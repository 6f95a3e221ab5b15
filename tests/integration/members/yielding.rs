//! Async calls that could complete at once. In a loop they let other tasks run, and in a `select!` whose other
//! branch is always ready they make progress.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::time::Duration;

use futures::future::select;
use futures::{FutureExt, SinkExt};
use ringlog::table::{Table, TableConfig};
use ringlog::testing::Simulator;
use ringlog::time::Timestamp;
use ringlog::{AnyTopic, GroupConfig, StartAt, TopicConfig};

use crate::support::*;

const CALLS: usize = 2500;

/// The most new calls that yield in a row.
const MAX_YIELDS: usize = 16;

/// Checks both properties of a `call` that never has to wait.
fn check(name: &str, mut call: impl AsyncFnMut()) {
    println!("{name}");

    // Each future is polled once, and then dropped.
    let completed = Vec::from_iter((0..CALLS).map(|_| call().now_or_never().is_some()));
    assert!(
        completed
            .windows(MAX_YIELDS + 1)
            .all(|calls| calls.contains(&true)),
        "it sticks"
    );

    let wakes = Arc::new(CountingWaker::default());
    let waker = Waker::from(wakes.clone());
    let hot_loop = pin!(async {
        for _ in 0..CALLS {
            call().await;
        }
    });

    assert!(
        hot_loop.poll(&mut Context::from_waker(&waker)).is_pending(),
        "it never yields"
    );
    assert!(wakes.take());
}

#[test]
fn publishes() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", TopicConfig::new().delay_capacity(100_000))?;
    let (_, mut producer) = broker.create_single_producer("single", TopicConfig::new())?;
    let mut sink = topic.clone().into_sink();

    check("publish", async || {
        _ = topic.publish_async(0).await.unwrap()
    });
    check("to a partition", async || {
        _ = topic.publish_to_async(0, 0).await.unwrap()
    });
    check("confirmed", async || {
        _ = topic.publish_confirmed_async(0).await.unwrap()
    });
    check("delayed", async || {
        topic.publish_at_async(0, Timestamp::MAX).await.unwrap()
    });
    check("producer", async || {
        _ = producer.publish_async(0).await.unwrap()
    });
    check("sink", async || sink.send(0).await.unwrap());

    for len in [1, 2000] {
        check("batch", async || {
            topic.publish_batch_async(&mut vec![0; len]).await.unwrap()
        });
    }
    Ok(())
}

#[test]
fn select_of_several_publishes_yields() -> TestResult {
    let simulator = Simulator::new(0);
    let open = simulator
        .broker()
        .create_topic("open", TopicConfig::new())?;
    let full = simulator
        .broker()
        .create_topic("full", TopicConfig::new().capacity(1))?;
    full.group("idle", GroupConfig::earliest())?;
    full.publish(0)?;

    for other in [&open, &full] {
        let hot_loop = pin!(async {
            for _ in 0..CALLS {
                select(other.publish_async(0), open.publish_async(0)).await;
            }
        });
        assert!(hot_loop.now_or_never().is_none(), "it never yields");
    }
    Ok(())
}

#[test]
fn first_poll_of_a_delayed_publish_adds_its_record() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().delay_capacity(CALLS);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::earliest())?;

    for value in 0..CALLS {
        let publish = topic.publish_at_async(value, Timestamp::ZERO);
        publish.now_or_never().transpose()?;
    }

    simulator.run_until_idle();
    assert_eq!(group.stats().lag, CALLS as u64);
    Ok(())
}

#[test]
fn receives() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    let config = TableConfig::new(2 * CALLS, |value: &u64| *value);
    let (table, mut changes) = Table::new(&topic, "table", config)?;

    topic.publish_batch(&mut Vec::from_iter(0..2 * CALLS as u64))?;
    simulator.run_until_idle();

    check("receive", async || {
        consumer.recv_async(1).await.unwrap().ack().unwrap()
    });
    check("change", async || _ = changes.recv_async().await.unwrap());
    check("loaded", async || {
        table.wait_until_loaded_async().await.unwrap()
    });
    Ok(())
}

#[test]
fn calls_that_observe_or_control() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let subscription = topic.subscribe(|_| Ok(()))?;
    let wildcard = broker.subscribe_matching::<u64>("t", |_| Ok(()))?;

    let ended = broker.create_topic("ended", TopicConfig::<String>::new())?;
    ended.finish();

    check("lag", async || _ = group.lag_async().await.unwrap());
    check("seek", async || {
        _ = group.seek_async(0, StartAt::Latest).await.unwrap()
    });
    check("seek all", async || {
        group.seek_all_async(StartAt::Latest).await.unwrap()
    });
    check("unacked", async || {
        group.for_each_unacked_async(|_| ()).await.unwrap()
    });
    check("dead letters", async || {
        _ = group.dead_letters_async(None, 1).await.unwrap()
    });
    check("delete", async || {
        _ = group.delete_dead_letters_async([]).await.unwrap()
    });
    check("redrive", async || {
        _ = group.redrive_async([]).await.unwrap()
    });
    check("retries", async || {
        _ = group.retries_async(0, 0, 1).await.unwrap()
    });
    check("retry now", async || {
        _ = group.retry_now_async(at(0, 0)).await.unwrap()
    });
    check("give up", async || {
        _ = group.dead_letter_now_async(at(0, 0)).await.unwrap()
    });
    check("save", async || _ = group.save_offsets_async().await);
    check("subscription", async || {
        _ = subscription.dead_letters_async(None, 1).await.unwrap()
    });
    check("wildcard", async || {
        _ = wildcard.dead_letters_async().await.unwrap()
    });
    check("drain", async || {
        broker.drain_async(Duration::ZERO).await.unwrap()
    });
    check("done", async || {
        broker.wait_until_done_async(&ended).await.unwrap()
    });
    Ok(())
}
