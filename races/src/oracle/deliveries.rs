//! When a member may receive a record.

use std::ptr;

use ringlog::DeliveryOrder;

use super::evidence::{Group, is_before, may_be_settled, possible_settles};
use crate::history::{Delivery, Seen};
use crate::scenario::{GroupOp, Op, Outcome};

pub(super) fn check(group: &Group<'_>, groups: &[Group<'_>]) {
    for &delivery in &group.deliveries {
        require!(
            !group.is_filtered(delivery.id),
            "a filtered record was delivered",
            delivery
        );

        for &upstream in &group.settings.after {
            check_upstream(delivery, &groups[upstream]);
        }
        check_redelivery(group, delivery);
        check_attempt(group, delivery);
        check_order(group, delivery);
        check_in_flight(group, delivery);
        check_control(group, delivery);
        check_halt(group, delivery);
    }
}

/// A stage receives only what its upstream group has processed, and only once that has committed it.
fn check_upstream(delivery: &Delivery, upstream: &Group<'_>) {
    let Delivery { position, span, .. } = *delivery;
    require!(
        upstream.may_have_processed(delivery.id, span.end),
        "a stage received a record that was not acknowledged upstream",
        delivery
    );

    // A record that has entered the stage's window stays there if the upstream group seeks.
    if !upstream.may_have_seek(position.partition, 0, span.end) {
        let earlier = upstream.unsettled_before(position, span).next();
        require!(
            earlier.is_none(),
            "a stage passed an unsettled upstream record",
            delivery,
            earlier
        );
    }
}

/// A record is delivered again only for a reason.
fn check_redelivery(group: &Group<'_>, delivery: &Delivery) {
    for other in group.deliveries_of(delivery.position) {
        let is_explained = ptr::eq(other, delivery)
            || may_be_followed_by(group, other, delivery)
            || may_be_followed_by(group, delivery, other);

        require!(
            is_explained,
            "a record was delivered twice",
            delivery,
            other
        );
    }
}

fn may_be_followed_by(group: &Group<'_>, first: &Delivery, second: &Delivery) -> bool {
    let time = second.span.end;
    if first.span.start > time {
        return false;
    }

    let settled = group.settled(first);
    if settled.is_some_and(|settle| !settle.outcome.gives_back()) {
        return group.may_have_seek(first.position.partition, first.span.start, time);
    }

    possible_settles(first).any(|settle| settle.outcome.gives_back() && settle.span.start < time)
        || group.may_be_fenced(first, time)
}

/// A nack or an expired lease uses an attempt, and nothing else does.
fn check_attempt(group: &Group<'_>, delivery: &Delivery) {
    let Delivery { position, span, .. } = *delivery;

    let nacked = group
        .deliveries_of(position)
        .filter(|other| may_be_settled(other, Outcome::Nack, span.end));
    require!(
        delivery.attempt as usize <= nacked.count() + 1 || group.may_expire_lease(0, span.end),
        "an attempt was used without a failure",
        delivery
    );

    for earlier in group.deliveries_of(position) {
        let nack = group.settled_with(earlier, Outcome::Nack);
        let has_failed = nack.is_some_and(|nack| nack.precedes(span))
            && !group.may_have_seek(position.partition, earlier.span.start, span.end);

        require!(
            !has_failed || delivery.attempt > earlier.attempt,
            "a failure used no attempt",
            delivery,
            earlier
        );
    }
}

fn check_order(group: &Group<'_>, delivery: &Delivery) {
    let key_of = |delivery: &Delivery| group.topic.records.key(delivery.id);

    for earlier in group.unsettled_before(delivery.position, delivery.span) {
        match group.settings.order {
            DeliveryOrder::Partition => require!(
                group
                    .deliveries_of(earlier.position)
                    .any(|other| may_be_held_during(group, other, delivery)),
                "partition order is broken",
                delivery,
                earlier
            ),
            DeliveryOrder::Key => require!(
                key_of(delivery) != key_of(earlier),
                "key order is broken",
                delivery,
                earlier
            ),
            _ => {}
        }
    }
}

/// Returns `true` if the member that receives `later` may still have `earlier` in flight.
fn may_be_held_during(group: &Group<'_>, earlier: &Delivery, later: &Delivery) -> bool {
    let returned = group.settled(earlier).filter(|it| it.outcome.gives_back());

    earlier.member == later.member
        && earlier.span.end <= later.span.end
        && returned.is_none_or(|settle| !settle.span.precedes(later.span))
}

fn check_in_flight(group: &Group<'_>, delivery: &Delivery) {
    let Some(max) = group.settings.max_in_flight else {
        return;
    };
    let Delivery { position, span, .. } = *delivery;

    let others = group.deliveries.iter().filter(|other| {
        let is_settled_later = group
            .settled(other)
            .is_some_and(|it| span.precedes(it.span));

        other.position.partition == position.partition
            && other.span.precedes(span)
            && is_settled_later
    });
    require!(
        others.count() < max,
        "too many records are in flight",
        delivery
    );
}

/// A pause, a deletion and a forward seek keep records from being delivered.
fn check_control(group: &Group<'_>, delivery: &Delivery) {
    let Delivery { position, span, .. } = *delivery;
    let calls = group.calls.iter();

    for call in calls.filter(|call| call.span.end < delivery.checked_after) {
        match (call.op, &call.result) {
            (Op::Group(_, GroupOp::Pause), _) => require!(
                group.may_have_op(call.span.start, span.end, GroupOp::Resume),
                "a paused group delivered",
                delivery
            ),
            (Op::Group(deleted, GroupOp::Delete), _) => require!(
                deleted != group.index,
                "a deleted group delivered",
                delivery
            ),
            (_, &Seen::Moved(target)) if is_before(position, target) => {
                let seeks = group.seeks(position.partition);
                let later = seeks.filter(|(seek, _)| seek.overlaps(call.span.start, span.end));

                // A seek to a record that has left the log keeps those in the retry queue.
                let has_retry_queue =
                    group.settings.order != DeliveryOrder::Partition && !group.settings.halts;
                require!(
                    later.count() > 1 || has_retry_queue,
                    "a record before a seek was delivered",
                    delivery
                );
            }
            _ => {}
        }
    }
}

/// After a failure, a group that halts delivers no later record until an operator has acted.
fn check_halt(group: &Group<'_>, delivery: &Delivery) {
    if !group.settings.halts {
        return;
    }
    let Delivery { position, span, .. } = *delivery;

    for &failed in &group.deliveries {
        let is_reached = failed.position == position || is_before(failed.position, position);
        let nack = group.settled_with(failed, Outcome::Nack);
        let Some(halt) = nack.filter(|nack| is_reached && nack.precedes(span)) else {
            continue;
        };

        let is_repaired = group.may_be_repaired(position.partition, halt.start, span.end);
        require!(is_repaired, "a halted group delivered", delivery, failed);
    }
}
