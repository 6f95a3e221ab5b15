//! Several blocked publishers, of which a commit wakes only the first.
//!
//! The watchdog runs only in the models that name it, so it cannot make up for a wake-up that the
//! others lose. A future that is never run again stands for a suspended publisher.

use std::time::Duration;

use ringlog::{Consumer, Group};

use crate::fixture::{Fixture, Payload, capacity, run_until_idle};
use crate::futures::{AsyncTask, Watchdog};
use crate::harness::{check, race, race3, uninterrupted};

/// Returns a topic that is full with `records`, and the consumer that can free it.
fn full_topic(records: u64) -> (Fixture, Group<Payload>, Consumer<Payload>) {
    let fixture = Fixture::new(capacity(records as usize));
    let (group, consumer) = fixture.consumer("group");
    fixture.publish_batch(0..records);

    (fixture, group, consumer)
}

async fn publish(fixture: &Fixture, id: u64) {
    let publish = fixture.topic.publish_async(fixture.payload(id));
    publish.await.unwrap();
}

/// Either thread can be the first, and the other one can enter while it leaves.
#[test]
fn two_threads_against_one_ack() {
    check(1, [(2, 3), (3, 2)], || {
        let (fixture, _group, mut consumer) = full_topic(2);
        let batch = consumer.try_recv(2).unwrap();

        let (first, second, ()) = race3(
            || fixture.publish(2),
            || fixture.publish(3),
            || uninterrupted(|| batch.ack().unwrap()),
        );
        (first, second)
    });
}

/// The outcome is whether the second publisher has completed before the race ended.
#[test]
fn second_against_cancellation_of_the_first_and_ack() {
    check(1, [false, true], || {
        let (fixture, _group, mut consumer) = full_topic(1);
        let batch = consumer.try_recv(1).unwrap();
        let first = AsyncTask::pending(publish(&fixture, 1));
        let mut second = AsyncTask::new(publish(&fixture, 2));

        let (has_completed, ..) = race3(
            || second.run(),
            || drop(first),
            || uninterrupted(|| batch.ack().unwrap()),
        );

        assert!(second.run(), "the second publisher lost a wake-up");
        has_completed
    });
}

/// The first publisher takes the last slot, and must not leave the queue full if the ack has freed another.
#[test]
fn last_slot_against_ack() {
    check(2, [false, true], || {
        let (fixture, _group, mut consumer) = full_topic(2);
        let mut first = AsyncTask::pending(publish(&fixture, 2));
        let mut second = AsyncTask::pending(publish(&fixture, 3));
        consumer.try_recv(1).unwrap().ack().unwrap();
        let batch = consumer.try_recv(1).unwrap();

        let (has_completed, ()) = race(|| first.run() && second.run(), || batch.ack().unwrap());

        assert!(second.run(), "the second publisher lost a wake-up");
        has_completed
    });
}

/// The watchdog goes to sleep while an ack wakes a suspended publisher. The outcome is whether it
/// has noticed that by itself.
#[test]
fn watchdog_against_ack_for_a_suspended_publisher() {
    check(2, [false, true], || {
        let (fixture, _group, mut consumer) = full_topic(1);
        let batch = consumer.try_recv(1).unwrap();
        let _first = AsyncTask::pending(publish(&fixture, 1));
        let mut second = AsyncTask::pending(publish(&fixture, 2));
        let mut watchdog = Watchdog::take(&fixture);

        race(|| watchdog.step(), || batch.ack().unwrap());
        let has_noticed = watchdog.wants_recheck;

        watchdog.run_until_idle();
        assert!(second.run(), "the second publisher waits for the first");
        has_noticed
    });
}

/// Two publishers enter while the watchdog finds the queue empty and stops watching it.
#[test]
fn watchdog_against_publisher_behind_a_suspended_one() {
    check(2, [true], || {
        let (fixture, _group, mut consumer) = full_topic(1);
        drop([1, 2].map(|id| AsyncTask::pending(publish(&fixture, id))));
        let mut watchdog = Watchdog::take(&fixture);
        let mut suspended = AsyncTask::new(publish(&fixture, 3));
        let mut second = AsyncTask::new(publish(&fixture, 4));

        race(|| watchdog.step(), || suspended.run() || second.run());

        watchdog.run_until_idle();
        consumer.try_recv(1).unwrap().ack().unwrap();
        watchdog.run_until_idle();
        second.run()
    });
}

/// The watchdog ends the turn of a publisher that is only slow, at any point of its check. The
/// outcome is which publisher gets the first free slot. The other must get the second.
#[test]
fn watchdog_against_slow_publisher() {
    check(2, [(true, false), (false, true)], || {
        let (fixture, _group, mut consumer) = full_topic(1);
        let mut first = AsyncTask::pending(publish(&fixture, 1));
        let mut second = AsyncTask::pending(publish(&fixture, 2));
        let mut watchdog = Watchdog::take(&fixture);
        consumer.try_recv(1).unwrap().ack().unwrap();
        watchdog.step();

        let completed = race(|| first.run(), || watchdog.step() && second.run());

        consumer.try_recv(1).unwrap().ack().unwrap();
        for _ in 0..2 {
            first.run();
            second.run();
        }
        assert!(first.run() && second.run(), "a wake-up was lost");
        completed
    });
}

/// The ack's signal can find the lock taken by a publisher that enters. The watchdog already watches the queue,
/// so no later holder of the lock makes up for a lost signal. The outcome is whether the ack has woken the first.
#[test]
fn signal_against_holder_of_the_lock() {
    check(2, [false, true], || {
        let (fixture, _group, mut consumer) = full_topic(1);
        let batch = consumer.try_recv(1).unwrap();
        let mut first = AsyncTask::pending(publish(&fixture, 1));
        let _second = AsyncTask::pending(publish(&fixture, 2));
        let mut third = AsyncTask::new(publish(&fixture, 3));

        let ack_and_run_first = || {
            batch.ack().unwrap();
            first.run()
        };
        let (has_overtaken, has_completed) = race(|| third.run(), ack_and_run_first);

        assert!(!has_overtaken, "the third publisher did not wait its turn");
        assert!(first.run(), "the signal was lost");
        has_completed
    });
}

/// A sleeper moves to another task while the publisher before it passes on the turn. The outcome is whether it
/// has completed before the race ended.
#[test]
fn new_waker_against_turn() {
    check(2, [false, true], || {
        let (fixture, _group, mut consumer) = full_topic(2);
        let mut first = AsyncTask::pending(publish(&fixture, 2));
        let mut second = AsyncTask::pending(publish(&fixture, 3)).with_new_waker();
        consumer.try_recv(2).unwrap().ack().unwrap();

        let (has_completed, _) = race(|| second.run(), || assert!(first.run()));

        assert!(second.run(), "the wake-up went to the old waker");
        has_completed
    });
}

/// The shared alarm goes off for the first publisher while a second one enters, which must get the next alarm.
#[test]
fn alarm_against_new_publisher() {
    const TIMEOUT: Duration = Duration::from_secs(10);

    check(2, [()], || {
        let fixture = Fixture::new(capacity(1).block_when_full(TIMEOUT));
        let _group = fixture.group("group");
        fixture.publish(0);

        let time_out = async |id| {
            let publish = fixture.topic.publish_async(fixture.payload(id));
            publish.await.unwrap_err();
        };
        let mut first = AsyncTask::pending(time_out(1));
        let mut second = AsyncTask::new(time_out(2));
        let mut timer = fixture.take_task();
        fixture.advance_clock(TIMEOUT);

        race(|| run_until_idle(&mut timer), || assert!(!second.run()));
        assert!(first.run() && !second.run());

        fixture.advance_clock(TIMEOUT);
        run_until_idle(&mut timer);
        assert!(second.run(), "the second publisher has no alarm");
    });
}
