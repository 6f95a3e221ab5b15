//! Publishers and a member that apply a group's filter at the same time.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use ringlog::{GroupConfig, Overflow, RetryPolicy};

use crate::fixture::{Fixture, Handler, Payload, capacity, consume, consume_all};
use crate::harness::{check, race};

fn even(overflow: Overflow) -> GroupConfig<Payload> {
    GroupConfig::latest()
        .overflow(overflow)
        .filter(|payload: &Payload| payload.id().is_multiple_of(2))
}

/// The first record is filtered and the second fills the group, so the third needs the receive.
#[test]
fn blocked_publisher_against_member() {
    check(2, [(vec![2, 4], 1)], || {
        let fixture = Fixture::new(capacity(4));
        let (group, mut consumer) = fixture.consumer_with("group", even(Overflow::Block(1)));
        fixture.publish(1);
        fixture.publish(2);
        let (_, mut ids) = race(
            || fixture.publish(4),
            || consume(consumer.try_recv(1).unwrap()),
        );
        ids.extend(consume_all(&mut consumer));
        (ids, group.stats().counters.filtered)
    });
}

#[test]
fn lapping_publisher_against_member() {
    check(2, [(vec![0], 3)], || {
        let fixture = Fixture::new(capacity(2));
        let (group, mut consumer) = fixture.consumer_with("group", even(Overflow::DropOldest(1)));
        fixture.publish_batch([0, 1]);
        let lap = || [3, 5].map(|id| fixture.try_publish(id).unwrap());
        let (_, mut ids) = race(lap, || consume(consumer.try_recv(1).unwrap()));
        ids.extend(consume_all(&mut consumer));
        (ids, group.stats().counters.filtered)
    });
}

/// Record 4 takes the last place in the queue, or pushes out record 0. The publisher of record 6
/// filters it, unless the handler has committed. The outcome is the ids of one poll.
#[test]
fn advance_against_publisher_that_filters() {
    check(2, [vec![0], vec![0, 2], vec![2], vec![4]], || {
        let fixture = Fixture::new(capacity(4));
        let mut handler = Handler::new(&fixture, even(Overflow::DropOldest(2)));
        fixture.publish_batch([0, 2, 1, 3]);

        let (polled, _) = race(|| handler.poll(), || [4, 6].map(|id| fixture.publish(id)));

        let ids = [polled.clone(), handler.handle_all()].concat();
        let counters = handler.group.stats().counters;
        assert!(ids.is_sorted() && ids.ends_with(&[4, 6]), "{ids:?}");
        assert_eq!(ids.len() as u64 + counters.dropped, 4);
        assert_eq!(counters.filtered, 2);
        polled
    });
}

/// A step is one record here. The first passes a filtered record and clones nothing, and the second
/// must clone record 2, whether that is queued or in flight.
///
/// The outcome is the offset of the first publisher, and whether it finds a clone afterwards.
fn step_that_clones_nothing(acquires_first: bool) {
    check(1, [(2, false), (2, true), (3, true)], move || {
        let fixture = Fixture::new(capacity(2));
        let config = even(Overflow::DropOldest(1)).retry(RetryPolicy::immediate(2));
        let (group, mut consumer) = fixture.consumer_with("group", config);
        fixture.publish_batch([1, 2]);

        // Loom does not see this flag, so it orders nothing.
        let is_alone = AtomicBool::new(true);

        // One actor both acquires and publishes, which needs far fewer executions than two.
        let acquire_and_publish = || {
            is_alone.store(false, Relaxed);
            let mut acquire = || consumer.try_recv(1).unwrap().detach();
            let early = acquires_first.then(&mut acquire);
            fixture.publish(5);
            early.unwrap_or_else(acquire)
        };
        let publish = || {
            let offset = fixture.publish(3);
            let is_cloned = fixture.is_cloned(2);
            if is_alone.load(Relaxed) {
                assert!(!is_cloned, "the first step has cloned a record");
            }
            (offset, is_cloned)
        };
        let (outcome, receipt) = race(publish, acquire_and_publish);

        // The retry needs the clone, because these records replace the page of the original.
        fixture.publish_batch([7, 9]);
        receipt.nack("failed").unwrap();
        assert_eq!(consume_all(&mut consumer), [2]);
        assert_eq!(group.stats().counters.filtered, 5);
        outcome
    });
}

#[test]
fn step_that_clones_nothing_against_acquire_and_then_publisher_that_clones() {
    step_that_clones_nothing(true);
}

#[test]
fn step_that_clones_nothing_against_publisher_that_clones_and_then_acquire() {
    step_that_clones_nothing(false);
}
