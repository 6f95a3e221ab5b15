//! A member with many partitions visits only those that have work, and misses none of it.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::thread;

use futures::FutureExt;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
use ringlog::testing::Simulator;
use ringlog::time::{Clock, Timestamp};
use ringlog::{
    Broker, Consumer, DeliveryOrder, Error, GroupConfig, RecvError, RetryPolicy, StartAt, Topic,
    TopicConfig,
};

use crate::support::*;

/// More than fit in one word of a bitmap.
const PARTITIONS: u32 = 70;
const LAST: u32 = PARTITIONS - 1;

fn config() -> TopicConfig<u64> {
    TopicConfig::new().partitions(PARTITIONS)
}

/// Runs the members often enough that even one which leaves no waker stops visiting.
fn let_partitions_become_idle(fixture: &Fixture) {
    for _ in 0..40 {
        fixture.run_members();
    }
}

#[test]
fn every_event_in_an_idle_partition_reaches_the_member() {
    each_driver_and_order(|fixture| {
        let topic = fixture.topic(config().retention(RetentionPolicy::Recent));
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;
        let member = fixture.join_with(&group, "member", |record| match record.attempt() {
            1 if *record == 2 => Err("the first attempt fails".into()),
            _ => Ok(()),
        });

        let_partitions_become_idle(fixture);
        let first = topic.publish(1)?;
        fixture.run();
        assert_eq!(member.values(), [1], "a publish");

        topic.publish(2)?;
        let_partitions_become_idle(fixture);
        fixture.simulator.advance(secs(60));
        fixture.run();
        assert_eq!(member.values(), [1, 2, 2], "a retry");

        group.pause();
        topic.publish(3)?;
        let_partitions_become_idle(fixture);
        group.resume();
        fixture.run();
        assert_eq!(member.values(), [1, 2, 2, 3], "a resume");

        let_partitions_become_idle(fixture);
        group.seek(first.partition, StartAt::Earliest)?;
        fixture.run();
        assert_eq!(member.values()[4], 1, "a seek");
        Ok(())
    });
}

#[test]
fn member_takes_over_the_partitions_of_one_that_leaves() {
    each_driver(|fixture| {
        let topic = fixture.topic(config());
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;
        let leaving = fixture.join(&group, "leaving");
        let staying = fixture.join(&group, "staying");

        let_partitions_become_idle(fixture);
        leaving.leave();
        for partition in 0..PARTITIONS {
            topic.publish_to(partition, partition.into())?;
        }

        fixture.run();
        assert_eq!(staying.values().len(), PARTITIONS as usize);
        Ok(())
    });
}

#[test]
fn stage_receives_what_is_committed_in_an_idle_partition() {
    each_driver(|fixture| {
        let topic = fixture.topic(config());
        let first = topic.group("first", GroupConfig::earliest())?;
        let second = topic.group("second", GroupConfig::earliest().after(["first"]))?;
        let member = fixture.join(&second, "member");

        topic.publish_to(LAST, 7)?;
        let_partitions_become_idle(fixture);
        assert_eq!(member.values(), [0; 0]);

        consume(&mut first.consumer("upstream")?);
        fixture.run();
        assert_eq!(member.values(), [7]);
        Ok(())
    });
}

/// A clock that counts its readings, and wakes no thread when it moves. In shared order, a member
/// reads the clock once for each visit.
#[derive(Clone, Default)]
struct TestClock {
    readings: Arc<AtomicUsize>,
}

thread_local! {
    /// The time of a [`TestClock`]. It passes only for the test's thread, and not for the timer.
    static TIME: Cell<Timestamp> = const { Cell::new(Timestamp::ZERO) };
}

impl Clock for TestClock {
    fn now(&self) -> Timestamp {
        self.readings.fetch_add(1, Relaxed);
        TIME.get()
    }
}

/// Returns how often a consumer of 1,024 partitions reads the clock to receive one record and find
/// no second one, after `prepare` has let it find none at all.
fn visits_for_one_record(prepare: impl FnOnce(&mut Consumer<u64>)) -> Result<usize, Error> {
    let clock = TestClock::default();
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let topic = broker.create_topic("t", TopicConfig::new().partitions(1024))?;
    let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Shared))?;
    let mut consumer = group.consumer("member")?;

    prepare(&mut consumer);
    topic.publish_to(700, 7)?;

    let before = clock.readings.load(Relaxed);
    assert_eq!(consume(&mut consumer), [7]);
    Ok(clock.readings.load(Relaxed) - before)
}

#[test]
fn member_that_has_slept_visits_only_the_partition_with_a_record() -> TestResult {
    let visits = visits_for_one_record(|consumer| {
        assert!(Arc::<CountingWaker>::default().poll(consumer).is_pending());
    })?;

    assert!(visits < 10, "{visits} visits");
    Ok(())
}

#[test]
fn member_that_never_sleeps_stops_visiting_empty_partitions() -> TestResult {
    let visits = visits_for_one_record(|consumer| {
        for _ in 0..40 {
            assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Empty));
        }
    })?;

    assert!(visits < 10, "{visits} visits");
    Ok(())
}

#[test]
fn partition_with_a_backlog_does_not_starve_an_idle_one() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", config())?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    let waker = Arc::<CountingWaker>::default();
    assert!(waker.poll(&mut consumer).is_pending());

    for value in 0..3 {
        topic.publish_to(5, value)?;
    }
    consumer.try_recv(1)?.ack()?;

    topic.publish_to(2, 100)?;
    assert_eq!(consumer.try_recv(1)?.partition(), 2);
    Ok(())
}

#[test]
fn try_recv_finds_an_expired_lease_before_the_timer_does() -> TestResult {
    let broker = Broker::with_config(BrokerConfig::new().clock(TestClock::default()));
    let topic = broker.create_topic("t", config())?;

    let group = GroupConfig::earliest()
        .retry(RetryPolicy::immediate(2))
        .lease(secs(3600));
    let mut consumer = topic.group("g", group)?.consumer("member")?;

    topic.publish_to(LAST, 7)?;
    let _receipt = consumer.try_recv(1)?.detach();
    let waker = Arc::<CountingWaker>::default();
    assert!(waker.poll(&mut consumer).is_pending());

    TIME.set(Timestamp::ZERO.saturating_add(secs(7200)));
    assert_eq!(consume(&mut consumer), [7]);
    Ok(())
}

#[test]
fn consumer_is_closed_only_when_its_idle_partitions_are_finished() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("member")?;

    topic.publish_to(LAST, 7)?;
    let receipt = consumer.try_recv(1)?.detach();
    let mut close = Box::pin(broker.close_timeout_async(secs(60)));
    assert!(close.as_mut().now_or_never().is_none());

    let waker = Arc::<CountingWaker>::default();
    for _ in 0..2 {
        assert!(waker.poll(&mut consumer).is_pending());
    }

    receipt.ack()?;
    assert!(close.now_or_never().unwrap().report().is_drained());
    assert!(waker.take());
    assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Closed));
    Ok(())
}

/// Each publisher waits for the ack of one record before it publishes the next, so a lost wake-up
/// stops it.
#[test]
fn parked_member_receives_every_record_of_concurrent_publishers() -> TestResult {
    const RECORDS: u64 = 300;

    let broker = threaded_broker();
    let topic: Topic<u64> = broker.create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let received: Arc<[AtomicUsize; 3]> = Arc::default();

    let counts = received.clone();
    let member = MemberConfig::new("member").wait_strategy(WaitStrategy::Park);
    let _subscription = group.subscribe(member, move |publisher| {
        counts[*publisher as usize].fetch_add(1, Relaxed);
        Ok(())
    })?;

    thread::scope(|scope| {
        for (publisher, count) in (0..).zip(&*received) {
            let topic = &topic;

            scope.spawn(move || {
                for sent in 1..=RECORDS {
                    let partition = (sent * (publisher + 1)) as u32 % PARTITIONS;
                    topic.publish_to(partition, publisher).unwrap();
                    wait_until(|| count.load(Relaxed) as u64 == sent);
                }
            });
        }
    });
    Ok(())
}

#[test]
fn member_with_one_of_many_partitions_is_woken_for_each_record() {
    each_driver(|fixture| {
        let topic = fixture.topic(config());
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;
        let member = fixture.join(&group, MemberConfig::new("member").partitions([LAST]));

        for value in 0..3 {
            let_partitions_become_idle(fixture);
            topic.publish_to(LAST, value)?;
            fixture.run();
        }

        assert_eq!(member.values(), [0, 1, 2]);
        Ok(())
    });
}

#[test]
fn empty_receive_does_not_change_which_partition_is_next() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", config())?;
    let retry = RetryPolicy::fixed(2, secs(60));
    let group = topic.group("g", GroupConfig::earliest().retry(retry))?;
    let mut consumer = group.consumer("m")?;

    // A partition that waits for a retry stays active while the others become idle.
    topic.publish_to(1, 1)?;
    consumer.try_recv(1)?.nack("failed")?;
    topic.publish_to(5, 5)?;
    assert_eq!(consume(&mut consumer), [5]);

    let waker = Arc::<CountingWaker>::default();
    for _ in 0..2 {
        assert!(waker.poll(&mut consumer).is_pending());
    }

    topic.publish_to(5, 5)?;
    topic.publish_to(10, 10)?;
    assert_eq!(consume(&mut consumer), [10, 5]);
    Ok(())
}
