//! What the end of a lease does to members that have stopped asking, and to the calls that wait
//! for them.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ringlog::testing::Simulator;
use ringlog::time::Timestamp;
use ringlog::{
    Consumer, DeliveryOrder, Error, Group, GroupConfig, Overflow, RecvError, RetryPolicy, Topic,
    TopicConfig,
};

use crate::support::*;

const LEASE: Duration = secs(10);

/// A group with a lease and one partition, which belongs to `owner`.
struct Pair {
    topic: Topic<u64>,
    group: Group<u64>,
    owner: Consumer<u64>,
    standby: Consumer<u64>,
    simulator: Simulator,
}

impl Pair {
    fn new() -> Result<Self, Error> {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
        let group = topic.group("g", GroupConfig::earliest().lease(LEASE))?;
        let owner = group.consumer("owner")?;
        let standby = group.consumer("standby")?;

        Ok(Self {
            topic,
            group,
            owner,
            standby,
            simulator,
        })
    }

    fn elapsed(&self) -> Duration {
        self.simulator
            .now()
            .saturating_duration_since(Timestamp::ZERO)
    }

    fn is_owner_stalled(&self) -> bool {
        self.group.stats().members[0].stalled
    }
}

#[test]
fn partition_moves_one_lease_after_its_consumer_last_asked_for_records() -> TestResult {
    type LastCall = fn(&mut Pair) -> TestResult;
    let cases: [(LastCall, Duration); 4] = [
        (|_| Ok(()), Duration::ZERO),
        (
            |pair| {
                pair.topic.publish(0)?;
                Ok(pair.owner.recv(1)?.ack()?)
            },
            secs(1),
        ),
        (
            |pair| {
                assert_eq!(pair.owner.try_recv(1).unwrap_err(), RecvError::Empty);
                Ok(())
            },
            secs(1),
        ),
        (
            |pair| {
                assert_eq!(
                    pair.owner.recv_timeout(1, secs(35)).unwrap_err(),
                    RecvError::TimedOut
                );
                Ok(())
            },
            secs(36),
        ),
    ];

    for (last_call, last_asked) in cases {
        let mut pair = Pair::new()?;
        pair.simulator.advance(secs(1));
        last_call(&mut pair)?;

        pair.topic.publish(7)?;
        let batch = pair.standby.recv_timeout(1, 10 * LEASE)?;
        assert_eq!(
            batch
                .iter()
                .map(|record| record.attempt())
                .collect::<Vec<_>>(),
            [1]
        );
        batch.ack()?;
        assert_eq!(pair.elapsed(), last_asked + LEASE);

        // Asking again brings the partition back.
        pair.topic.publish(8)?;
        assert_eq!(consume(&mut pair.owner), [8]);
    }
    Ok(())
}

#[test]
fn waiting_consumer_keeps_its_partition_until_it_ignores_a_wake_up() -> TestResult {
    let mut pair = Pair::new()?;
    let waker = Arc::<CountingWaker>::default();
    assert_eq!(waker.poll(&mut pair.owner), Poll::Pending);
    waker.take();

    pair.simulator.advance(secs(95));
    assert!(!pair.is_owner_stalled());
    assert!(!waker.take());

    pair.topic.publish(7)?;
    pair.standby.recv_timeout(1, 10 * LEASE)?.ack()?;
    assert_eq!(pair.elapsed(), secs(95) + LEASE);
    Ok(())
}

#[test]
fn consumer_that_extends_its_lease_keeps_its_partition() -> TestResult {
    for detaches in [false, true] {
        let mut pair = Pair::new()?;
        pair.topic.publish(0)?;

        let batch = pair.owner.recv(1)?;
        if detaches {
            let receipt = batch.detach();
            receipt.extend_lease(5 * LEASE)?;
            receipt.ack()?;
        } else {
            batch.extend_lease(5 * LEASE)?;
            batch.ack()?;
        }

        pair.simulator.advance(5 * LEASE - millis(1));
        assert!(!pair.is_owner_stalled());
        pair.simulator.advance(millis(1));
        assert!(pair.is_owner_stalled());
    }
    Ok(())
}

#[test]
fn partition_moves_from_a_silent_consumer_to_a_push_member_that_joins_later() -> TestResult {
    let Pair {
        topic,
        group,
        owner: _owner,
        standby,
        simulator,
    } = Pair::new()?;
    drop(standby);
    simulator.advance(10 * LEASE);

    topic.publish(7)?;
    group.subscribe("push", |_| Ok(()))?;
    simulator.advance(LEASE - millis(1));
    assert_eq!(group.lag().unwrap(), 1);

    simulator.advance(millis(1));
    assert_eq!(group.lag().unwrap(), 0);
    Ok(())
}

#[test]
#[should_panic = "the simulation is deadlocked"]
fn blocked_consumer_keeps_no_timer_running() {
    let mut pair = Pair::new().unwrap();

    pair.topic.publish(0).unwrap();
    pair.owner.recv(1).unwrap().ack().unwrap();

    // A pause keeps the consumer off the fast path, which has a timer of its own.
    pair.group.pause();
    let _ = pair.owner.recv(1);
}

#[test]
fn end_of_the_lease_of_an_expired_record_wakes_a_drain() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let config = TopicConfig::<u64>::new()
            .key_with(|value| *value)
            .max_age(secs(1));
        let topic = simulator.broker().create_topic("t", config)?;
        let config = GroupConfig::earliest().order(order).lease(secs(2));
        let mut consumer = topic.group("g", config)?.consumer("m")?;

        topic.publish(0)?;
        let _receipt = consumer.try_recv(1)?.detach();

        let counter = Arc::<CountingWaker>::default();
        let waker = Waker::from(counter.clone());
        let mut context = Context::from_waker(&waker);
        let mut drain = pin!(simulator.broker().drain_async(secs(60)));

        simulator.advance(millis(1500));
        assert!(drain.as_mut().poll(&mut context).is_pending());
        counter.take();

        simulator.advance(millis(500));
        assert!(counter.take());
        assert!(matches!(drain.poll(&mut context), Poll::Ready(Ok(()))));
        Ok(())
    });
}

#[test]
fn end_of_the_lease_of_an_expired_record_wakes_a_blocked_publisher() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new()
        .capacity(8)
        .max_age(secs(60))
        .block_when_full(secs(600));
    let topic = simulator.broker().create_topic("t", config)?;
    let first = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .lease(secs(61));
    let mut consumer = topic
        .group("first", first.retry(RetryPolicy::default()))?
        .consumer("m")?;
    let stage = GroupConfig::earliest()
        .after(["first"])
        .overflow(Overflow::Block(2));
    topic.group("second", stage)?.subscribe("m", |_| Ok(()))?;

    // The stage cannot pass the first record while that is in flight, even after it has expired.
    topic.publish(0)?;
    let _receipt = consumer.try_recv(1)?.detach();
    simulator.advance(millis(60_500));
    topic.publish_batch(&mut vec![1, 2])?;
    assert_eq!(consume(&mut consumer), [1, 2]);

    let counter = Arc::<CountingWaker>::default();
    let waker = Waker::from(counter.clone());
    let mut context = Context::from_waker(&waker);
    let mut publish = pin!(topic.publish_async(3));

    // The publisher wakes itself when it makes the stage skip the expired record.
    loop {
        assert_eq!(publish.as_mut().poll(&mut context), Poll::Pending);
        simulator.run_until_idle();
        if !counter.take() {
            break;
        }
    }

    simulator.advance(millis(500));
    assert!(counter.take());

    // The publisher makes the first group skip the record, which lets the stage continue.
    let _ = publish.as_mut().poll(&mut context);
    simulator.run_until_idle();
    assert_eq!(publish.poll(&mut context), Poll::Ready(Ok(at(0, 3))));
    Ok(())
}

#[test]
fn drain_ends_when_the_copies_of_a_group_without_members_expire() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new().capacity(2).max_age(secs(10));
    let topic = simulator.broker().create_topic("t", config)?;
    topic.group("g", GroupConfig::latest().overflow(Overflow::DropNewest(1)))?;

    // The group keeps a copy of the first record, and drops the later ones.
    topic.publish(0)?;
    simulator.advance(secs(9));
    topic.publish_batch(&mut vec![1; 8])?;

    simulator.broker().drain(secs(60))?;
    assert!(
        simulator.now() < Timestamp::ZERO.saturating_add(secs(11)),
        "{simulator:?}"
    );
    Ok(())
}
