//! A member that lingers receives a short batch only for a reason.

use ringlog::{DeliveryOrder, Overflow, Position};

use super::evidence::{Group, is_before};
use crate::history::{Delivery, Span, Time};
use crate::scenario::{Linger, MemberOp, Op};

pub(super) fn check(group: &Group<'_>, groups: &[Group<'_>]) {
    if group.settings.linger.is_none() || may_pass_over_records(group) {
        return;
    }

    for batch in group.deliveries.chunk_by(|a, b| a.span == b.span) {
        let first = batch[0];
        let (id, join) = group.join_of(first.member);
        let Some(linger) = group.topic.linger(id) else {
            continue;
        };

        // The member cannot have found the record before this.
        let since = join.start.max(group.history.publishes[first.id].span.start);
        let wait = Span {
            start: since,
            ..first.span
        };

        require!(
            group.max_elapsed(wait.start, wait.end) >= linger.limit
                || may_be_full(group, groups, linger, first, wait)
                || may_be_rest_of_batch(group, linger, first, wait)
                || may_be_exempt(group, groups, first),
            "a short batch was delivered before its limit",
            batch
        );
    }
}

/// Returns `true` if a batch can begin after the record for which its wait has begun.
fn may_pass_over_records(group: &Group<'_>) -> bool {
    group.is_lossy() || group.settings.filters || group.stats.counters.withheld > 0
}

/// Returns `true` if as many records may have been available as the member could take.
fn may_be_full(
    group: &Group<'_>,
    groups: &[Group<'_>],
    linger: Linger,
    first: &Delivery,
    wait: Span,
) -> bool {
    // The earlier records take up room until the oldest of them is settled.
    let earlier = group
        .all_deliveries()
        .filter(|it| is_before(it.position, first.position));
    let unsettled = earlier.filter(|it| {
        let settle = group.settled(it).filter(|it| !it.outcome.gives_back());
        settle.is_none_or(|settle| !settle.span.precedes(wait))
    });
    let oldest = unsettled.map(|it| it.position.offset).min();
    let used = oldest.map_or(0, |oldest| first.position.offset - oldest) as usize;

    let max_in_flight = group.settings.max_in_flight.unwrap_or(usize::MAX);
    let room = max_in_flight.min(group.topic.capacity).saturating_sub(used);

    // A later stage that makes publishers wait also limits the backlog of this group.
    let limiting = groups.iter().filter(|other| {
        other.index == group.index || group.topic.runs_after(other.index, group.index)
    });
    let limits = limiting.filter_map(|other| match other.settings.overflow {
        Some(Overflow::Block(limit)) => Some(limit),
        _ => None,
    });
    let queue = limits.min().unwrap_or(usize::MAX);

    let len = linger.batch.min(room).min(queue).max(1);
    let last = Position {
        offset: first.position.offset + len as u64 - 1,
        ..first.position
    };
    may_be_available(group, groups, last, wait.end)
}

fn may_be_available(
    group: &Group<'_>,
    groups: &[Group<'_>],
    position: Position,
    time: Time,
) -> bool {
    let Some(id) = group.history.id_at(position) else {
        return position.offset < group.stats.partitions[position.partition as usize].end;
    };

    let mut upstream = group.settings.after.iter().map(|&index| &groups[index]);
    group.history.publishes[id].span.start < time
        && upstream.all(|it| it.may_have_processed(id, time) || it.stats.counters.dead_lettered > 0)
}

/// Returns `true` if the record may have been part of an earlier batch that was full or overdue, and
/// which something has split.
fn may_be_rest_of_batch(group: &Group<'_>, linger: Linger, first: &Delivery, wait: Span) -> bool {
    let is_split =
        |batch: &[&Delivery]| batch.len() < linger.batch || batch[0].member != first.member;

    let batches = group.deliveries.chunk_by(|a, b| a.span == b.span);
    let mut earlier = batches.filter(|batch| {
        is_before(batch[0].position, first.position) && batch[0].span.overlaps(wait.start, wait.end)
    });

    // A seek can pass the first records of a batch that the member has found ready. In key order, a
    // batch can begin after records that wait for their keys.
    let Position { partition, offset } = first.position;
    let may_begin_late = group.may_have_seek(partition, wait.start, wait.end)
        || group.settings.order == DeliveryOrder::Key;

    earlier.any(is_split) || (may_begin_late && offset > 0)
}

/// Returns `true` if one of the cases may apply in which a member does not linger.
fn may_be_exempt(group: &Group<'_>, groups: &[Group<'_>], first: &Delivery) -> bool {
    let Delivery {
        position,
        span,
        member,
        ..
    } = *first;

    // The records that follow a retry or a released record go with it.
    let may_follow_retry = group.all_deliveries().any(|other| {
        other.position.partition == position.partition
            && other.position >= position
            && other.span.start < span.start
    });
    let may_retry =
        may_follow_retry || !group.redriven.is_empty() || group.may_acquire_unseen(0, span.end);

    let (id, _) = group.join_of(member);
    let is_leaving = group.may_have_call(span.start, span.end, |call| {
        call.op == Op::Member(id, MemberOp::Leave)
    });
    let mut cancellations = group.history.cancellations.iter();
    let is_cancelled = cancellations.any(|&(other, at)| other == member && at.start < span.end);

    let mut ahead = group.with_upstream(groups);
    may_retry
        || is_leaving
        || is_cancelled
        || group.may_be_stopped(span.end)
        || group.may_be_finished(span.end)
        || ahead.any(|other| other.may_have_halted(position.partition, span.end))
}
