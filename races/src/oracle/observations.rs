//! What a call that reads a group, or waits for it, may return.

use std::collections::BTreeSet;

use ringlog::Position;

use super::evidence::Group;
use crate::history::{Call, Delivery, END, Seen, Span, Time};
use crate::scenario::{GroupOp, Op, Wait};

pub(super) fn check(group: &Group<'_>, groups: &[Group<'_>]) {
    for &call in &group.calls {
        match &call.result {
            Seen::Lag(lag) => require!(
                *lag >= backlog(group, call.span).len() as u64,
                "the lag omits a record",
                call
            ),
            Seen::Unacked(listed) => check_unacked(group, groups, call, listed),
            Seen::Closed(closed) if closed.drained.contains(&group.index) => {
                check_close(group, call);
            }
            &Seen::CaughtUp(start) => check_caught_up(group, call, start),
            _ => {}
        }
    }
}

/// Returns the records that were in the log before `span`, and unsettled throughout it.
fn backlog(group: &Group<'_>, span: Span) -> BTreeSet<Position> {
    // A member can receive a record before its publish has moved the end of the log.
    let is_appended = |delivery: &&Delivery| {
        let publish = &group.history.publishes[delivery.id];
        publish.appended_by < span.start && publish.span.precedes(span)
    };

    let unsettled = group.unsettled(span).filter(is_appended);
    unsettled.map(|delivery| delivery.position).collect()
}

/// `for_each_unacked` visits the whole backlog, except the records that are withheld at that time.
fn check_unacked(group: &Group<'_>, groups: &[Group<'_>], call: &Call, listed: &[Position]) {
    if group.is_lossy() {
        return;
    }

    // A withheld record reaches the group after all if an upstream group goes back to it.
    let may_be_replayed_upstream = |position: Position| {
        let upstream = group.settings.after.iter().map(|&index| &groups[index]);
        let mut seeks = upstream.flat_map(|upstream| upstream.seeks(position.partition));

        seeks.any(|(span, target)| target <= position.offset && !span.precedes(call.span))
    };

    let omitted = backlog(group, call.span)
        .into_iter()
        .find(|&position| !listed.contains(&position) && !may_be_replayed_upstream(position));
    require!(
        omitted.is_none(),
        "for_each_unacked omits a record",
        call,
        omitted
    );
}

/// A close has reported that the group has settled every record.
fn check_close(group: &Group<'_>, call: &Call) {
    // A later close returns the report of the first.
    let closes = group.calls.iter().filter(|call| call.op.is_close());
    let start = closes.map(|call| call.span.start).min().unwrap_or(0);

    let mut unsettled = group.unsettled(call.span);
    let overlooked = unsettled.find(|it| !group.may_have_seek(it.position.partition, start, END));
    require!(
        overlooked.is_none(),
        "a close overlooked a record",
        call,
        overlooked
    );
}

/// A drain covers the records that were published before `start`, and `wait_until_done` all that a
/// group may not drop.
fn check_caught_up(group: &Group<'_>, call: &Call, start: Time) {
    // A group that is being deleted can still deliver after it has left its topic.
    if group.settings.is_late || group.may_have_op(0, call.span.end, GroupOp::Delete) {
        return;
    }

    let is_until_done = call.op == Op::Poll(Wait::UntilDone);
    let may_have_ended = group.may_have_call(0, call.span.end, |call| {
        call.op == Op::Finish || call.op.is_close()
    });
    require!(
        !is_until_done || may_have_ended,
        "a pipeline was done before its topic had ended",
        call
    );

    if is_until_done && group.settings.drops() {
        return;
    }

    let is_covered = |delivery: &&Delivery| {
        is_until_done || group.history.publishes[delivery.id].span.end < start
    };
    let overlooked = group
        .unsettled(Span { start, ..call.span })
        .find(is_covered);
    require!(
        overlooked.is_none(),
        "a drain overlooked a record",
        call,
        overlooked
    );
}
