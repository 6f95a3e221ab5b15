//! When a member may receive a tick, and what the failure of one does.

use super::evidence::Group;
use crate::history::{Call, Delivery, Seen, Span, Tick};
use crate::scenario::{GroupOp, Op, Outcome};

pub(super) fn check(group: &Group<'_>, groups: &[Group<'_>]) {
    for tick in group.ticks() {
        check_time(group, tick);
        check_control(group, tick);

        for other in group.with_upstream(groups) {
            check_halt(group, other, tick);
        }
        if let Some(failure) = certain_failure(group, tick) {
            check_failure(group, tick, failure);
        }
    }
}

/// A partition has at most one tick in each period, and missed ticks are not made up for.
fn check_time(group: &Group<'_>, tick: &Tick) {
    let (id, join) = group.join_of(tick.member);
    let period = group.topic.tick(id).expect("only a tick is empty");

    let earlier = Vec::from_iter(group.ticks().filter(|other| {
        (other.member, other.partition) == (tick.member, tick.partition)
            && other.span.end < tick.span.end
    }));
    let due = period * (earlier.len() as u32 + 1);
    require!(
        group.max_elapsed(join.start, tick.span.end) >= due,
        "a tick was early",
        tick
    );

    let is_repeated = |last: &&Tick| group.max_elapsed(last.span.start, tick.span.end).is_zero();
    require!(
        !earlier.last().is_some_and(is_repeated),
        "a missed tick was saved up",
        tick
    );
}

/// A pause, a deletion, a close, a cancellation and the end of the partition stop the ticks.
fn check_control(group: &Group<'_>, tick: &Tick) {
    let stops = |call: &Call| match call.op {
        Op::Group(_, GroupOp::Pause) => {
            !group.may_have_op(call.span.start, tick.span.end, GroupOp::Resume)
        }
        Op::Group(deleted, GroupOp::Delete) => deleted == group.index,
        Op::Finish => is_settled(group, tick),
        op => op.is_close(),
    };
    let mut earlier = group.calls.iter().filter(|it| it.span.precedes(tick.span));
    let stop = earlier.find(|call| stops(call));
    require!(stop.is_none(), "the ticks did not stop", tick, stop);

    let mut cancellations = group.history.cancellations.iter();
    require!(
        !cancellations.any(|&(member, at)| member == tick.member && at.precedes(tick.span)),
        "a cancelled consumer received a tick",
        tick
    );
}

/// Returns `true` if the group had acknowledged every record of the partition before the tick.
fn is_settled(group: &Group<'_>, tick: &Tick) -> bool {
    let end = group.stats.partitions[tick.partition as usize].end;

    acked_prefix(group, tick) == Some(end)
}

/// Returns the first offset that the group had not acknowledged before the tick, if that is known.
fn acked_prefix(group: &Group<'_>, tick: &Tick) -> Option<u64> {
    if group.may_have_seek(tick.partition, 0, tick.span.end) {
        return None;
    }

    let is_acked = |delivery: &Delivery| {
        let ack = group.settled_with(delivery, Outcome::Ack);
        ack.is_some_and(|ack| ack.precedes(tick.span))
    };
    (0..).find(|&offset| {
        !in_partition(group, tick).any(|it| it.position.offset == offset && is_acked(it))
    })
}

/// There is no tick at a halt that the group has reached. `halted` is that group or an upstream one.
fn check_halt(group: &Group<'_>, halted: &Group<'_>, tick: &Tick) {
    if !halted.settings.halts || halted.may_have_op(0, tick.span.end, GroupOp::Pause) {
        return;
    }

    // A halt is certainly reached if it is at the first record that is not acknowledged.
    let Some(committed) = acked_prefix(group, tick) else {
        return;
    };

    let failed = in_partition(halted, tick).filter(|it| it.position.offset == committed);
    let nacks = failed.filter_map(|it| halted.settled_with(it, Outcome::Nack));

    let has_more = in_partition(halted, tick)
        .any(|it| it.position.offset >= committed && it.span.start < tick.span.end);
    let is_at_end =
        !has_more && halted.index == group.index && !group.may_acquire_unseen(0, tick.span.end);
    let failed_ticks = halted
        .ticks()
        .filter(|it| is_at_end && it.partition == tick.partition);
    let mut failures = nacks.chain(failed_ticks.filter_map(|it| certain_failure(halted, it)));

    let halt = failures.find(|failure| {
        failure.precedes(tick.span)
            && !halted.may_be_repaired(tick.partition, failure.start, tick.span.end)
    });
    require!(halt.is_none(), "a halted partition had a tick", tick, halt);
}

/// Returns when a tick has failed, unless something may have made that failure void.
fn certain_failure(group: &Group<'_>, tick: &Tick) -> Option<Span> {
    let failure = tick.failure?;

    let may_be_fenced = group.may_have_seek(tick.partition, tick.span.start, failure.end)
        || group.may_be_stopped(failure.end)
        || group.may_have_call(0, failure.end, |call| {
            call.result == Seen::Left(tick.member)
        });
    (!may_be_fenced).then_some(failure)
}

/// After a tick has failed, the partition delivers no new record until an operator has acted.
fn check_failure(group: &Group<'_>, tick: &Tick, failure: Span) {
    if group.may_acquire_unseen(0, failure.end) {
        return;
    }

    for delivery in in_partition(group, tick).filter(|it| failure.precedes(it.span)) {
        let is_new = group
            .all_deliveries()
            .all(|it| it.position != delivery.position || failure.precedes(it.span));

        require!(
            !is_new || group.may_be_repaired(tick.partition, failure.start, delivery.span.end),
            "a failed tick did not halt its partition",
            tick,
            delivery
        );
    }
}

/// Returns the group's deliveries in the partition of a tick.
fn in_partition<'a>(group: &Group<'a>, tick: &Tick) -> impl Iterator<Item = &'a Delivery> {
    let deliveries = group.deliveries.iter().copied();

    deliveries.filter(|it| it.position.partition == tick.partition)
}
