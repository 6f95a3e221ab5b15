//! A group with a dropping policy drops a record only if its queue is full.

use ringlog::{Overflow, Position};

use super::evidence::{Group, is_before};
use crate::history::{END, Publish, Seen};
use crate::payload::RecordId;
use crate::scenario::{GroupOp, Op};

pub(super) fn check(group: &Group<'_>) {
    if !group.settings.drops() || may_miss_records_otherwise(group) {
        return;
    }

    for (id, publish) in group.history.publishes.iter().enumerate() {
        let Some(position) = publish.position else {
            continue;
        };
        let is_offered = !group.is_filtered(id)
            && position.offset >= group.stats.partitions[position.partition as usize].start;
        if !is_offered || group.deliveries_of(position).next().is_some() {
            continue;
        }

        let may_be_full = match group.settings.overflow {
            Some(Overflow::DropNewest(limit)) => count_ahead(group, publish, position) >= limit,
            Some(Overflow::DropOldest(limit)) => count_behind(group, position) >= limit,
            _ => unreachable!("the group drops records"),
        };
        require!(
            may_be_full,
            "a record was dropped from a queue with room",
            group.index,
            id
        );
    }
}

/// Returns `true` if something other than the policy can keep a record from every member.
fn may_miss_records_otherwise(group: &Group<'_>) -> bool {
    let may_be_disturbed = group.may_have_call(0, END, |call| {
        matches!(call.result, Seen::Moved(_) | Seen::Redriven(_))
            || matches!(call.op, Op::Group(_, GroupOp::DeadLetterNow))
    });

    // Publishers can lap the group while it is being created.
    let mut publishes = group.history.publishes.iter().map(|it| it.span);
    let may_be_lapped = publishes.any(|it| group.may_have_op(it.start, it.end, GroupOp::Create));

    may_be_disturbed
        || may_be_lapped
        || group.topic.is_lossy()
        || !group.settings.after.is_empty()
        || group.may_be_stopped(END)
        || group.may_expire_lease(0, END)
}

/// Counts the earlier records that may have been in the queue when a record was published.
fn count_ahead(group: &Group<'_>, publish: &Publish, position: Position) -> usize {
    let may_be_queued = |earlier: Position| {
        // A record leaves the queue at its first delivery. Without one, it has never entered.
        let first = group.deliveries_of(earlier).next();
        first.is_some_and(|delivery| !delivery.span.precedes(publish.span))
    };

    let positions = group.history.publishes.iter().filter_map(|it| it.position);
    let earlier = positions.filter(|&other| is_before(other, position));
    earlier.filter(|&other| may_be_queued(other)).count()
}

/// Counts the records that may have entered the queue after the one at `position`.
fn count_behind(group: &Group<'_>, position: Position) -> usize {
    let may_follow = |&(id, publish): &(RecordId, &Publish)| {
        publish.is_accepted
            && !group.is_filtered(id)
            && publish.position.is_none_or(|at| is_before(position, at))
    };

    let publishes = group.history.publishes.iter().enumerate();
    publishes.filter(may_follow).count()
}
