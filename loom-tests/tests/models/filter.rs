//! Publishers and a member that apply a group's filter at the same time.

use ringlog::{GroupConfig, Overflow};

use crate::fixture::{Fixture, Payload, Producers, capacity, consume, consume_all};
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

/// The group is full, so the rejected record needs a permit, which the other one must not use.
#[test]
fn rejected_record_against_matching_record() {
    check(2, [(true, false)], || {
        let fixture = Fixture::new(capacity(4));
        let _member = fixture.consumer_with("group", even(Overflow::Block(1)));
        fixture.publish(0);

        race(
            || fixture.try_publish(1).is_some(),
            || fixture.try_publish(2).is_some(),
        )
    });
}

/// Sealing the topic must invalidate a permit, so that no record is accepted beyond the final end.
#[test]
fn rejected_record_against_topic_deletion() {
    for producers in [Producers::Multi, Producers::Single] {
        check(2, [(false, 1), (true, 2)], move || {
            let fixture = Fixture::with_producers(producers, capacity(4));
            let group = fixture
                .topic
                .group("group", even(Overflow::Block(1)))
                .unwrap();
            fixture.publish(0);

            let (offset, ()) = race(
                || fixture.try_publish(1),
                || fixture.broker.delete_topic("topic").unwrap(),
            );
            (offset.is_some(), group.stats().partitions[0].end)
        });
    }
}
