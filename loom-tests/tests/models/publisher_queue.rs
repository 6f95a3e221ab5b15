//! Several blocked publishers, of which a commit wakes only the leader.
//!
//! The watchdog runs only in the models that name it, so it cannot make up for a wake-up that the
//! others lose. A future that is never run again stands for a suspended publisher.

use ringlog::{Consumer, Group};

use crate::fixture::{Fixture, Payload, capacity};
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

/// Either thread can be the leader, and the other one can enter while the leader leaves.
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

/// The outcome is whether the follower has completed before the race ended.
#[test]
fn follower_against_cancellation_of_the_leader_and_ack() {
    check(1, [false, true], || {
        let (fixture, _group, mut consumer) = full_topic(1);
        let batch = consumer.try_recv(1).unwrap();
        let leader = AsyncTask::pending(publish(&fixture, 1));
        let mut follower = AsyncTask::new(publish(&fixture, 2));

        let (has_completed, ..) = race3(
            || follower.run(),
            || drop(leader),
            || uninterrupted(|| batch.ack().unwrap()),
        );

        assert!(follower.run(), "the follower lost a wake-up");
        has_completed
    });
}

/// The leader takes the first slot, so the follower has to take over the wait for the second.
#[test]
fn succession_against_ack() {
    check(2, [false, true], || {
        let (fixture, _group, mut consumer) = full_topic(2);
        let mut leader = AsyncTask::pending(publish(&fixture, 2));
        let mut follower = AsyncTask::pending(publish(&fixture, 3));
        consumer.try_recv(1).unwrap().ack().unwrap();
        let batch = consumer.try_recv(1).unwrap();

        let (has_completed, ()) = race(|| leader.run() && follower.run(), || batch.ack().unwrap());

        assert!(follower.run(), "the follower lost a wake-up");
        has_completed
    });
}

/// The watchdog goes to sleep while an ack wakes the suspended leader. The outcome is whether it
/// has noticed that by itself.
#[test]
fn watchdog_against_ack_for_a_suspended_leader() {
    check(2, [false, true], || {
        let (fixture, _group, mut consumer) = full_topic(1);
        let batch = consumer.try_recv(1).unwrap();
        let _leader = AsyncTask::pending(publish(&fixture, 1));
        let mut follower = AsyncTask::pending(publish(&fixture, 2));
        let mut watchdog = Watchdog::take(&fixture);

        race(|| watchdog.step(), || batch.ack().unwrap());
        let has_noticed = watchdog.wants_recheck;

        watchdog.run_until_idle();
        assert!(follower.run(), "the follower waits for the leader");
        has_noticed
    });
}

/// A follower enters while the watchdog finds the queue without followers and stops watching it.
#[test]
fn watchdog_against_new_follower_of_a_suspended_leader() {
    check(2, [true], || {
        let (fixture, _group, mut consumer) = full_topic(1);
        let _leader = AsyncTask::pending(publish(&fixture, 1));
        drop(AsyncTask::pending(publish(&fixture, 2)));
        let mut watchdog = Watchdog::take(&fixture);
        let mut follower = AsyncTask::new(publish(&fixture, 3));

        race(|| watchdog.step(), || follower.run());

        watchdog.run_until_idle();
        consumer.try_recv(1).unwrap().ack().unwrap();
        watchdog.run_until_idle();
        follower.run()
    });
}

/// The watchdog replaces a leader that is only slow, at any point of that leader's check. The
/// outcome is which publisher gets the first free slot. The other must get the second.
#[test]
fn watchdog_against_slow_leader() {
    check(2, [(true, false), (false, true)], || {
        let (fixture, _group, mut consumer) = full_topic(1);
        let mut leader = AsyncTask::pending(publish(&fixture, 1));
        let mut follower = AsyncTask::pending(publish(&fixture, 2));
        let mut watchdog = Watchdog::take(&fixture);
        consumer.try_recv(1).unwrap().ack().unwrap();
        watchdog.step();

        let completed = race(|| leader.run(), || watchdog.step() && follower.run());

        consumer.try_recv(1).unwrap().ack().unwrap();
        for _ in 0..2 {
            leader.run();
            follower.run();
        }
        assert!(leader.run() && follower.run(), "a wake-up was lost");
        completed
    });
}
