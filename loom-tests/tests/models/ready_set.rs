//! A consumer that passes over idle partitions, against the events that make one active again.
//!
//! Under loom, any consumer of two partitions has a ready set.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};

use loom::sync::atomic::AtomicBool;
use loom::sync::atomic::Ordering::{Acquire, Release};
use ringlog::{Consumer, Failure, GroupConfig};

use crate::fixture::{Fixture, Payload, capacity, consume, consume_all};
use crate::harness::{check, race};

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Release);
    }
}

fn is_ready(consumer: &mut Consumer<Payload>, woken: &Arc<Woken>) -> bool {
    let waker = Waker::from(woken.clone());
    consumer
        .poll_ready(&mut Context::from_waker(&waker))
        .is_ready()
}

/// Returns a consumer of two idle partitions.
fn idle_consumer(fixture: &Fixture) -> Consumer<Payload> {
    let (_group, mut consumer) = fixture.consumer("group");
    assert!(!is_ready(&mut consumer, &Arc::default()));
    consumer
}

fn publish(fixture: &Fixture, id: u64) -> u64 {
    let position = fixture.topic.publish_to(1, fixture.payload(id));
    position.unwrap().offset
}

fn outcome(is_found: bool, woken: &Woken) -> &'static str {
    if is_found {
        "found"
    } else if woken.0.load(Acquire) {
        "woken"
    } else {
        "lost"
    }
}

/// The partition is not registered again, so only the fences on both sides order the new waker.
#[test]
fn new_waker_against_a_publish_to_an_idle_partition() {
    check(3, ["found", "woken"], || {
        let fixture = Fixture::new(capacity(1).partitions(2));
        let mut consumer = idle_consumer(&fixture);
        let woken = Arc::default();

        let (is_found, _) = race(|| is_ready(&mut consumer, &woken), || publish(&fixture, 0));
        assert_eq!(consume_all(&mut consumer), [0]);

        outcome(is_found, &woken)
    });
}

/// The other publisher may be the one that marks the partition as ready and disarms its entry. The
/// outcome says whether the consumer has found a record, unless the other's is the first.
#[test]
fn try_recv_finds_the_record_that_its_own_thread_has_published() {
    check(2, [None, Some(true)], || {
        let fixture = Fixture::new(capacity(2).partitions(2));
        let mut consumer = idle_consumer(&fixture);

        let publish_and_receive = || {
            let is_first = publish(&fixture, 0) == 0;
            is_first.then(|| consumer.try_recv(1).is_ok())
        };
        race(publish_and_receive, || publish(&fixture, 1)).0
    });
}

/// A change of the window has no entry in a wait list, and marks the partition as ready itself.
#[test]
fn new_waker_against_a_release_in_an_idle_partition() {
    check(2, ["found", "woken"], || {
        let fixture = Fixture::new(capacity(1).partitions(2));
        let mut consumer = idle_consumer(&fixture);
        publish(&fixture, 0);
        let receipt = consumer.try_recv(1).unwrap().detach();
        assert!(!is_ready(&mut consumer, &Arc::default()));

        let woken = Arc::default();
        let (is_found, ()) = race(
            || is_ready(&mut consumer, &woken),
            || receipt.release().unwrap(),
        );
        assert_eq!(consume_all(&mut consumer), [0]);

        outcome(is_found, &woken)
    });
}

/// Polls a receive once. The waker stays the same, because a new one would add a fence.
fn poll_receive(consumer: &mut Consumer<Payload>) -> Poll<Vec<u64>> {
    let receive = pin!(consumer.recv_async(1));
    let polled = receive.poll(&mut Context::from_waker(Waker::noop()));

    polled.map(|batch| consume(batch.unwrap()))
}

/// A consumer on the fast path takes no lock, and registers only for the next record. If it took the
/// partition out of the set without seeing the redrive, that partition would become idle again. The
/// outcome is whether the consumer has received the record before the race ended.
#[test]
fn receive_against_a_redrive_in_an_idle_partition() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(1).partitions(2));
        let group = fixture.topic.group("group", GroupConfig::earliest());
        let group = group.unwrap();
        let mut consumer = group.consumer("first").unwrap();

        publish(&fixture, 0);
        let batch = consumer.try_recv(1).unwrap();
        batch.nack(Failure::reject("invalid")).unwrap();
        let id = group.dead_letters(None, 1).unwrap()[0].id();

        // The consumer returns to the fast path in its second fetch.
        assert!(consume_all(&mut consumer).is_empty());
        assert!(poll_receive(&mut consumer).is_pending());

        let (first, _) = race(
            || poll_receive(&mut consumer),
            || group.redrive(id).unwrap(),
        );

        if first.is_pending() {
            let second = poll_receive(&mut consumer);
            assert_eq!(second, Poll::Ready(vec![0]), "the redrive was missed");
        }
        first.is_ready()
    });
}
