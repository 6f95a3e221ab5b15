//! Members that share a partition, in shared or key order, against the events that must wake them.
//! Loom reports a lost wake-up as a deadlock.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use loom::sync::Notify;
use loom::sync::atomic::AtomicU64;
use loom::sync::atomic::Ordering::Relaxed;
use ringlog::config::MemberConfig;
use ringlog::executor::Task;
use ringlog::{Batch, Consumer, DeliveryOrder, Group, Record, RecvError, StartAt};

use crate::fixture::{Fixture, Payload, capacity, consume, run_until_idle, start_at};
use crate::harness::{check, race, race3};

/// Returns a group with two consumers. The key of a payload is the last digit of its id.
fn two_members(order: DeliveryOrder) -> (Fixture, Group<Payload>, [Consumer<Payload>; 2]) {
    let fixture = Fixture::new(capacity(2).key_with(|payload| payload.id() % 10));
    let (group, first) = fixture.consumer_with("group", start_at(StartAt::Earliest).order(order));
    let mut second = group.consumer("second").unwrap();
    assert!(second.try_recv(1).is_err());
    (fixture, group, [first, second])
}

fn receive(consumer: &mut Consumer<Payload>) -> u64 {
    consume(consumer.recv(1).unwrap())[0]
}

/// One batch must wake both members, because each of them takes only one record.
#[test]
fn two_members_against_publish() {
    check(1, [(0, 1), (1, 0)], || {
        let (fixture, _group, [mut a, mut b]) = two_members(DeliveryOrder::Shared);
        let take = |consumer: &mut Consumer<_>| consumer.recv(1).unwrap().detach();
        let (a, b, ()) = race3(
            || take(&mut a),
            || take(&mut b),
            || fixture.publish_batch([0, 1]),
        );
        (a.offsets().start, b.offsets().start)
    });
}

#[test]
fn sleep_against_nack() {
    check(2, [0], || {
        let (fixture, _group, [mut a, mut b]) = two_members(DeliveryOrder::Shared);
        fixture.publish(0);
        let receipt = a.try_recv(1).unwrap().detach();
        race(|| receive(&mut b), || receipt.nack("failed").unwrap()).0
    });
}

#[test]
fn sleep_against_leave() {
    check(2, [0], || {
        let (fixture, _group, [mut a, mut b]) = two_members(DeliveryOrder::Shared);
        fixture.publish(0);
        let _receipt = a.try_recv(1).unwrap().detach();
        race(|| receive(&mut b), || drop(a)).0
    });
}

/// The sleeping member is closed by whichever comes last, the close or the other member's ack.
#[test]
fn sleep_against_close_and_last_ack() {
    check(1, [true], || {
        let (fixture, _group, [mut a, mut b]) = two_members(DeliveryOrder::Shared);
        fixture.publish(0);
        let receipt = a.try_recv(1).unwrap().detach();
        race3(
            || b.recv(1).unwrap_err() == RecvError::Closed,
            || receipt.ack().unwrap(),
            || drop(fixture.broker.close_timeout(Duration::ZERO)),
        )
        .0
    });
}

#[test]
fn sleep_against_ack_that_frees_a_key() {
    check(2, [10], || {
        let (fixture, _group, [mut a, mut b]) = two_members(DeliveryOrder::Key);
        fixture.publish_batch([0, 10]);
        let receipt = a.try_recv(1).unwrap().detach();
        race(|| receive(&mut b), || receipt.ack().unwrap()).0
    });
}

/// The second record of the key arrives before or after the ack of the first.
#[test]
fn sleep_against_publish_and_ack_of_one_key() {
    check(1, [10], || {
        let (fixture, _group, [mut a, mut b]) = two_members(DeliveryOrder::Key);
        fixture.publish(0);
        let receipt = a.try_recv(1).unwrap().detach();
        race3(
            || receive(&mut b),
            || receipt.ack().unwrap(),
            || fixture.publish(10),
        )
        .0
    });
}

/// Members read keys without the window lock, so both can try to admit the same records.
#[test]
fn two_members_admit_one_key() {
    check(2, [[1, 0], [0, 1]], || {
        let (fixture, _group, [mut a, mut b]) = two_members(DeliveryOrder::Key);
        fixture.publish_batch([0, 10]);
        let (a, b) = race(
            || a.try_recv(2).ok().map(Batch::detach),
            || b.try_recv(2).ok().map(Batch::detach),
        );
        [a, b].map(|receipt| receipt.map_or(0, |receipt| receipt.offsets().end))
    });
}

/// Returns the task of a handler that waits for `resume` before it returns from the record with
/// id 1. Until then, only the ack of the first record can wake others.
fn waiting_handler(
    fixture: &Fixture,
    group: &Group<Payload>,
    member: MemberConfig,
    resume: Arc<Notify>,
) -> Task {
    let subscription = group.subscribe(member, move |record| {
        if record.value().id() == 1 {
            resume.wait();
        }
        Ok(())
    });
    subscription.unwrap();
    fixture.take_task()
}

fn prefetching() -> MemberConfig {
    MemberConfig::new("handler").prefetch(2)
}

#[test]
fn blocked_publisher_against_ack_of_a_prefetched_record() {
    blocked_publisher_against_ack(prefetching);
}

#[test]
fn blocked_publisher_against_ack_that_acquires_the_next_record() {
    blocked_publisher_against_ack(|| MemberConfig::new("handler"));
}

fn blocked_publisher_against_ack(member: fn() -> MemberConfig) {
    check(2, [2], move || {
        let (fixture, resume) = (Fixture::new(capacity(2)), Arc::new(Notify::new()));
        let group = fixture.topic.group(
            "group",
            start_at(StartAt::Earliest).order(DeliveryOrder::Shared),
        );
        let mut task = waiting_handler(&fixture, &group.unwrap(), member(), resume.clone());
        fixture.publish_batch([0, 1]);
        race(
            || task.poll(None),
            || (fixture.publish(2), resume.notify()).0,
        )
        .1
    });
}

/// The consumer either takes the first record itself, or must get the second one of its key.
#[test]
fn sleep_against_ack_of_a_prefetched_record_that_frees_a_key() {
    check(2, [0, 10], || {
        let fixture = Fixture::new(capacity(4).key_with(|payload| payload.id() % 10));
        let config = start_at(StartAt::Earliest).order(DeliveryOrder::Key);
        let ((group, mut consumer), resume) = (
            fixture.consumer_with("group", config),
            Arc::new(Notify::new()),
        );
        let mut task = waiting_handler(&fixture, &group, prefetching(), resume.clone());
        fixture.publish_batch([0, 1, 10]);
        race(
            || task.poll(None),
            || (receive(&mut consumer), resume.notify()).0,
        )
        .1
    });
}

/// The handler has borrowed the second record, which exactly one of the members must get.
#[test]
fn acquire_against_ack_that_acquires_the_next_record() {
    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        check(2, [None, Some(0), Some(1)], move || {
            let config = capacity(4).key_with(|payload| payload.id() % 10);
            let fixture = Fixture::new(config);
            let config = start_at(StartAt::Earliest).order(order);
            let (group, mut consumer) = fixture.consumer_with("group", config);

            let (sender, handled) = mpsc::channel();
            let handler = move |record: Record<'_, Payload>| Ok(sender.send(record.value().id())?);
            group.subscribe("handler", handler).unwrap();
            let mut task = fixture.take_task();
            fixture.publish_batch([0, 1]);

            let (_, taken) = race(
                || task.poll(None),
                || {
                    let batch = consumer.try_recv(1).ok()?;
                    let id = batch.iter().next()?.value().id();
                    batch.ack().unwrap();
                    Some(id)
                },
            );

            let mut ids = Vec::from_iter(handled.try_iter().chain(taken));
            ids.sort_unstable();
            assert_eq!(ids, [0, 1]);
            assert_eq!(group.lag().unwrap(), 0);
            taken
        });
    }
}

/// Two handlers advance in the cache beside the cursor's lock, until one of them pauses the group.
/// The outcome is the number of records that they have handled by then.
#[test]
fn two_advancing_members_against_pause() {
    const RECORDS: u64 = 6;

    check(2, [4, 5, 6], || {
        let fixture = Fixture::new(capacity(8));
        let config = start_at(StartAt::Earliest).order(DeliveryOrder::Shared);
        let group = fixture.topic.group("group", config).unwrap();

        let (sender, handled) = mpsc::channel();
        let [mut a, mut b] = ["a", "b"].map(|name| {
            let (sender, own) = (sender.clone(), group.clone());
            let handler = move |record: Record<'_, Payload>| {
                if record.offset() == 3 {
                    own.pause();
                }
                Ok(sender.send(record.value().id())?)
            };
            group.subscribe(name, handler).unwrap();
            fixture.take_task()
        });
        run_until_idle(&mut a);
        run_until_idle(&mut b);
        fixture.publish_batch(0..RECORDS);

        race(|| a.poll(None), || b.poll(None));

        let mut ids = Vec::from_iter(handled.try_iter());
        let early = ids.len() as u64;
        assert_eq!(group.stats().counters.acked, early);
        assert_eq!(group.lag().unwrap(), RECORDS - early);

        group.resume();
        run_until_idle(&mut a);
        ids.extend(handled.try_iter());
        ids.sort_unstable();
        assert_eq!(ids, Vec::from_iter(0..RECORDS));
        early
    });
}

/// Two handlers advance in the cache through records with three keys. Each call must see the
/// relaxed store of the previous call for its key. The outcome is whether both have had a record.
#[test]
fn two_advancing_members_against_each_others_keys() {
    const RECORDS: u64 = 5;
    const KEYS: u64 = 3;

    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(8).key_with(|payload| payload.id() % KEYS));
        let config = start_at(StartAt::Earliest).order(DeliveryOrder::Key);
        let group = fixture.topic.group("group", config).unwrap();

        let next_ids = Arc::new(Vec::from_iter((0..KEYS).map(AtomicU64::new)));
        let (sender, calls) = mpsc::channel();

        let [mut a, mut b] = ["a", "b"].map(|name| {
            let next_ids = next_ids.clone();
            let sender = sender.clone();

            let handler = move |record: Record<'_, Payload>| {
                let id = record.value().id();
                let next_id = &next_ids[(id % KEYS) as usize];

                let is_in_order = next_id.load(Relaxed) == id;
                next_id.store(id + KEYS, Relaxed);
                Ok(sender.send((name, is_in_order))?)
            };
            group.subscribe(name, handler).unwrap();
            fixture.take_task()
        });
        run_until_idle(&mut a);
        run_until_idle(&mut b);
        fixture.publish_batch(0..RECORDS);

        race(|| a.poll(None), || b.poll(None));
        run_until_idle(&mut a);

        let calls = Vec::from_iter(calls.try_iter());
        assert_eq!(calls.len() as u64, RECORDS);
        assert!(calls.iter().all(|&(_, is_in_order)| is_in_order));
        calls.iter().any(|&(name, _)| name != calls[0].0)
    });
}
