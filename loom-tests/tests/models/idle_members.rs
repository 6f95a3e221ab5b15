//! Several idle members of a shared group, of which a record wakes only one.
//!
//! The watchdog runs only in the models that name it, so it cannot make up for a wake-up that the
//! others lose. A future that is never run again stands for a suspended member.

use ringlog::{Consumer, DeliveryOrder, Group, GroupConfig, StartAt};

use crate::fixture::{Fixture, Payload, capacity, start_at};
use crate::futures::{AsyncTask, Watchdog};
use crate::harness::{check, race, uninterrupted};

fn work_queue<const N: usize>() -> (Fixture, Group<Payload>, [Consumer<Payload>; N]) {
    let fixture = Fixture::new(capacity(2));
    let (group, consumers) = members(&fixture, start_at(StartAt::Earliest));

    (fixture, group, consumers)
}

fn members<const N: usize>(
    fixture: &Fixture,
    config: GroupConfig<Payload>,
) -> (Group<Payload>, [Consumer<Payload>; N]) {
    let group = fixture
        .topic
        .group("group", config.order(DeliveryOrder::Shared));
    let group = group.unwrap();
    let consumers = std::array::from_fn(|index| group.consumer(format!("m{index}")).unwrap());

    (group, consumers)
}

async fn receive(consumer: &mut Consumer<Payload>) {
    let batch = consumer.recv_async(1).await.unwrap();
    batch.ack().unwrap();
}

/// The publish can choose the member that is leaving, which must then notice that.
#[test]
fn cancellation_against_publish() {
    check(3, [true], || {
        let (fixture, _group, [mut first, mut second]) = work_queue();
        let cancelled = AsyncTask::pending(receive(&mut first));
        let mut other = AsyncTask::pending(receive(&mut second));

        race(|| drop(cancelled), || fixture.publish(0));
        other.run()
    });
}

/// The first member takes over the shared entry while the second record is published.
#[test]
fn woken_member_against_second_publish() {
    check(3, [true], || {
        let (fixture, _group, [mut first, mut second]) = work_queue();
        let mut woken = AsyncTask::pending(receive(&mut first));
        let mut other = AsyncTask::pending(receive(&mut second));
        fixture.publish(0);

        race(|| assert!(woken.run()), || fixture.publish(1));
        other.run()
    });
}

/// A member begins to wait, and clears the state, while a publish wakes one that is then cancelled.
/// The outcome is whether the new member has completed before the race ended.
#[test]
fn new_waiter_against_publish_and_cancellation() {
    check(2, [false, true], || {
        let (fixture, _group, [mut first, mut second]) = work_queue();
        let cancelled = AsyncTask::pending(receive(&mut first));
        let mut new = AsyncTask::new(receive(&mut second));

        let publish_and_cancel = || {
            uninterrupted(|| fixture.publish(0));
            drop(cancelled);
        };
        let (has_completed, ()) = race(|| new.run(), publish_and_cancel);

        assert!(new.run(), "the new member lost a wake-up");
        has_completed
    });
}

/// A member receives a record and begins to wait before the publisher has looked for waiters. That
/// publisher disarms the shared entry, so it must also see the member's own entry.
#[test]
fn new_waiter_against_the_publish_of_its_previous_record() {
    check(2, [true], || {
        let (fixture, _group, [mut first, _second]) = work_queue();
        let mut member = AsyncTask::new(async {
            receive(&mut first).await;
            receive(&mut first).await;
        });

        race(|| member.run(), || fixture.publish(0));

        fixture.publish(1);
        member.run()
    });
}

/// The watchdog goes to sleep while a publish wakes a suspended member. The outcome is whether it
/// has noticed that by itself.
#[test]
fn watchdog_against_publish_for_a_suspended_member() {
    check(2, [false, true], || {
        let (fixture, _group, [mut first, mut second]) = work_queue();
        let _suspended = AsyncTask::pending(receive(&mut first));
        let mut other = AsyncTask::pending(receive(&mut second));
        let mut watchdog = Watchdog::take(&fixture);

        race(|| watchdog.step(), || fixture.publish(0));
        let has_noticed = watchdog.wants_recheck;

        watchdog.run_until_idle();
        assert!(other.run(), "the record waits for the suspended member");
        has_noticed
    });
}

/// The watchdog gives up on a member that is only slow, at any point of that member's fetch.
#[test]
fn watchdog_against_slow_member() {
    check(2, [true], || {
        let (fixture, _group, [mut first, mut second]) = work_queue();
        let mut slow = AsyncTask::pending(receive(&mut first));
        let mut other = AsyncTask::pending(receive(&mut second));
        let mut watchdog = Watchdog::take(&fixture);
        fixture.publish(0);
        watchdog.step();

        race(|| assert!(slow.run()), || watchdog.step());

        assert!(!other.run());
        fixture.publish(1);
        other.run()
    });
}

/// A member finds a publish in progress, and is suspended instead of checking again.
#[test]
fn suspended_new_waiter_against_publish() {
    check(2, [false, true], || {
        let (fixture, _group, [mut first, mut second, mut third]) = work_queue();
        let mut suspended = AsyncTask::pending(receive(&mut first));
        let mut other = AsyncTask::pending(receive(&mut second));
        let mut watchdog = Watchdog::take(&fixture);

        // The shared entry is disarmed after this, and the record goes to a member that is awake.
        fixture.publish(0);
        third.try_recv(1).unwrap().ack().unwrap();

        let (has_completed, _) = race(|| suspended.run(), || fixture.publish(1));

        watchdog.run_until_idle();
        assert!(has_completed != other.run(), "the record was left");
        has_completed
    });
}

/// The members of a stage share their entry among those that wait for a commit.
#[test]
fn woken_stage_member_against_second_commit() {
    check(2, [true], || {
        let fixture = Fixture::new(capacity(2));
        let (_upstream, mut upstream) = fixture.consumer("upstream");
        let config = start_at(StartAt::Earliest).after(["upstream"]);
        let (_group, [mut first, mut second]) = members(&fixture, config);
        fixture.publish_batch([0, 1]);

        let mut woken = AsyncTask::pending(receive(&mut first));
        let mut other = AsyncTask::pending(receive(&mut second));
        upstream.try_recv(1).unwrap().ack().unwrap();
        let batch = upstream.try_recv(1).unwrap();

        race(|| assert!(woken.run()), || batch.ack().unwrap());
        other.run()
    });
}

/// The members have ready sets, and the record is in another partition than the first one.
#[test]
fn woken_member_against_publish_to_another_partition() {
    check(2, [true], || {
        let fixture = Fixture::new(capacity(2).partitions(2));
        let (_group, [mut first, mut second]) = members(&fixture, start_at(StartAt::Earliest));
        let publish = |partition| fixture.topic.publish_to(partition, fixture.payload(0));

        let mut woken = AsyncTask::pending(receive(&mut first));
        let mut other = AsyncTask::pending(receive(&mut second));
        publish(0).unwrap();

        race(|| assert!(woken.run()), || publish(1).unwrap());
        other.run()
    });
}
