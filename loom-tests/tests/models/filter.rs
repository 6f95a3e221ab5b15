//! Publishers and a member that apply a group's filter at the same time.

use ringlog::{GroupConfig, Overflow};

use crate::fixture::{Fixture, Payload, capacity, consume, consume_all};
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
