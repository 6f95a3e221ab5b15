//! Async publishes that find room, that wait for it, and that are cancelled while they wait.

use std::cell::Cell;
use std::rc::Rc;
use std::task::{Context, Waker};

use anyhow::{Result, ensure};
use futures_util::FutureExt;
use ringlog::{Broker, CancellationToken, GroupConfig, TopicConfig};

use crate::callgrind::measured;
use crate::executor::Executor;
use crate::payload::Trade;
use crate::rounds::Rounds;

/// A task publishes to a topic that always has room.
pub(crate) fn publish_with_room(broker: &Broker) -> Result<u64> {
    const RECORDS: u64 = 4096;

    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let group = topic.group("group", GroupConfig::earliest())?;
    let mut consumer = group.consumer("member")?;

    Rounds::long(RECORDS).run(|measure| {
        let topic = topic.clone();
        let mut executor = Executor::default();
        executor.spawn(async move {
            for id in 0..RECORDS {
                topic.publish_async(Trade::new(id)).await.unwrap();
            }
            std::future::pending().await
        });

        measure(&mut || executor.run_until_idle());

        ensure!(group.lag()? == RECORDS, "a record was not published");
        while let Ok(batch) = consumer.try_recv(usize::MAX) {
            batch.ack()?;
        }
        Ok(())
    })
}

/// 1,000 tasks publish to a topic with one slot and the default timeout, and another task receives. Both
/// sides are measured, and each sleeps once for each record.
pub(crate) fn publish_to_one_slot(broker: &Broker) -> Result<u64> {
    const TASKS: u64 = 1000;
    const RECORDS: u64 = 4 * TASKS;

    let topic = broker.create_topic("topic", TopicConfig::new().capacity(1))?;
    let group = topic.group("group", GroupConfig::earliest())?;
    let mut consumer = group.consumer("member")?;

    let mut executor = Executor::default();
    for id in 0..TASKS {
        let topic = topic.clone();

        executor.spawn(async move {
            loop {
                topic.publish_async(Trade::new(id)).await.unwrap();
            }
        });
    }
    executor.run_until_idle();

    let is_done = Rc::new(Cell::new(false));
    let done = is_done.clone();
    executor.spawn(async move {
        for _ in 0..RECORDS {
            consumer.recv_async(1).await.unwrap().ack().unwrap();
        }
        done.set(true);
        std::future::pending().await
    });
    measured(&mut || executor.run_until_idle());

    ensure!(is_done.get(), "a wake-up was lost");
    Ok(RECORDS)
}

/// A number of `publishes` wait for a full topic, with the default timeout and one token. In each round, one of
/// them is dropped, in no particular order. Starting its successor is not measured.
pub(crate) fn cancel_publish(broker: &Broker, publishes: usize) -> Result<u64> {
    /// A prime, so that the rounds visit all parts of the queue.
    const STRIDE: usize = 389;

    let topic = broker.create_topic("topic", TopicConfig::new().capacity(1))?;
    let topic = topic.with_cancellation(CancellationToken::new());
    topic.group("group", GroupConfig::earliest())?;
    topic.publish(Trade::new(0))?;

    let start = || {
        let mut publish = topic.publish_async(Trade::new(1));
        let poll = publish.poll_unpin(&mut Context::from_waker(Waker::noop()));

        assert!(poll.is_pending(), "the topic is full");
        Some(publish)
    };
    let mut waiting = Vec::from_iter((0..publishes).map(|_| start()));

    let mut index = 0;
    Rounds::short(1).run(|measure| {
        index = (index + STRIDE) % publishes;
        measure(&mut || waiting[index] = None);

        waiting[index] = start();
        Ok(())
    })
}
