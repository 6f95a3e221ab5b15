//! When a member may end, and what it is told. No failure may look like a clean end.

use ringlog::{DeliveryOrder, Position};

use super::evidence::{Group, is_before};
use crate::history::{Call, END, End, Seen, Span};
use crate::scenario::{Driver, Op, Outcome, TopicKind};

pub(super) fn check(group: &Group<'_>, groups: &[Group<'_>]) {
    for &call in &group.calls {
        let (Op::Member(id, _), &Seen::Ended(end)) = (call.op, &call.result) else {
            continue;
        };

        // `run` can find its end in an earlier poll, and then waits for its calls.
        let span = match group.topic.driver(id) {
            Driver::Run => Span {
                start: 0,
                ..call.span
            },
            _ => call.span,
        };

        match end {
            End::Stopped => check_stop(group, call),
            End::Clean => check_clean(group, call),
            End::Halted {
                group: halted,
                position,
            } => {
                check_cause_of_halt(group, &groups[halted], call, span, position);
                check_halt_reached(group, groups, call, span, position);
            }
            End::Incomplete { unacked } => check_incomplete(group, call, span, unacked),
            End::Storage => require!(
                group.topic.kind == TopicKind::Durable && group.may_be_stopped(span.end),
                "a consumer ended at a failure of healthy storage",
                call
            ),
        }
    }
}

/// A handler stops only after its topic has ended, and the only member of a group only after its last
/// record.
fn check_stop(group: &Group<'_>, call: &Call) {
    if group.may_be_stopped(call.span.end) {
        return;
    }

    let is_finished = group.may_be_finished(call.span.end);
    require!(is_finished, "a member ended before its topic", call);

    let may_be_stuck = group.topic.groups.iter().any(|group| group.halts);
    let unsettled = group.unsettled(call.span).next();
    require!(
        !is_alone(group, call) || may_be_stuck || unsettled.is_none(),
        "a member ended before its last record",
        call,
        unsettled
    );
}

/// A consumer ends cleanly only if all records that remain in its partitions are in flight.
fn check_clean(group: &Group<'_>, call: &Call) {
    require!(
        may_be_sealed(group, call),
        "a member ended before its topic",
        call
    );

    let left = waiting(group, call.span).next();
    require!(
        !reads_all(group, call) || left.is_none(),
        "a consumer ended cleanly although a record remains",
        call,
        left
    );
}

/// The halt is that of the consumer's group or an upstream one, and a failure has caused it.
fn check_cause_of_halt(
    group: &Group<'_>,
    halted: &Group<'_>,
    call: &Call,
    span: Span,
    position: Position,
) {
    let is_ahead = halted.index == group.index || group.topic.runs_after(group.index, halted.index);
    require!(
        is_ahead && halted.settings.halts,
        "a consumer ended at the halt of an unrelated group",
        call
    );

    // Any other repair may have been that of another halt.
    let is_repaired = |failure: Span| {
        halted.calls.iter().any(|repair| {
            let is_repair =
                matches!(repair.result, Seen::Moved(to) if to.partition == position.partition);
            is_repair && failure.precedes(repair.span) && repair.span.precedes(span)
        })
    };

    let failed = halted
        .deliveries_of(position)
        .chain(halted.redriven.iter().copied());
    let nacks = failed
        .flat_map(|it| &it.settles)
        .filter(|it| it.outcome == Outcome::Nack);
    let mut failures = nacks
        .map(|it| it.span)
        .chain(halted.tick_failures(position.partition));
    require!(
        failures.any(|failure| failure.start < span.end && !is_repaired(failure))
            || halted.may_expire_lease(0, span.end),
        "a consumer ended at a halt that has no cause",
        call
    );
}

/// A halt ends a consumer only after the records before it. Unless the topic is sealed, the other
/// partitions must have halted too.
fn check_halt_reached(
    group: &Group<'_>,
    groups: &[Group<'_>],
    call: &Call,
    span: Span,
    position: Position,
) {
    let skipped = waiting(group, call.span).find(|&other| is_before(other, position));
    let may_be_given_back = || {
        let mut deliveries = group.all_deliveries();
        deliveries.any(|it| Some(it.position) == skipped && it.span.overlaps(span.start, span.end))
    };
    require!(
        skipped.is_none()
            || may_be_given_back()
            || group.may_have_seek(position.partition, span.start, span.end),
        "a consumer ended before it had reached the halt",
        call,
        skipped
    );

    let may_be_halted = |partition| {
        let mut ahead = group.with_upstream(groups);
        ahead.any(|other| other.may_have_halted(partition, span.end))
    };
    require!(
        may_be_sealed(group, call) || (0..group.topic.partitions).all(may_be_halted),
        "a halt ended a consumer that has a healthy partition",
        call
    );
}

/// Records remain only after a close or a deletion, or if they have come back while the consumer was
/// ending.
fn check_incomplete(group: &Group<'_>, call: &Call, span: Span, unacked: u64) {
    let is_raced = group
        .history
        .has_call(|other| other.actor != call.actor && other.span.overlaps(span.start, span.end));
    require!(
        group.may_be_stopped(span.end) || (group.may_be_finished(span.end) && is_raced),
        "a consumer's end is incomplete for no reason",
        call
    );

    let mut remaining = 0;
    for (partition, stats) in (0..).zip(&group.stats.partitions) {
        let positions = (0..stats.end).map(|offset| Position { partition, offset });
        remaining += positions.filter(|&it| !is_acked(group, it, span)).count() as u64;
    }
    require!(
        (1..=remaining).contains(&unacked),
        "an incomplete end has the wrong number of records",
        call,
        remaining
    );
}

/// Returns `true` if a record was acknowledged before `span`, and has stayed so.
fn is_acked(group: &Group<'_>, position: Position, span: Span) -> bool {
    group.deliveries_of(position).any(|delivery| {
        let ack = group.settled_with(delivery, Outcome::Ack);

        ack.is_some_and(|ack| ack.precedes(span))
            && !group.may_have_seek(position.partition, delivery.span.start, span.end)
    })
}

/// Returns records that were unsettled throughout `span`, and were not in flight.
fn waiting(group: &Group<'_>, span: Span) -> impl Iterator<Item = Position> {
    let delivered_later = group.unsettled(span).map(|delivery| delivery.position);

    // After a close or a deletion, only the final stats show what was left.
    let partitions = (0..).zip(&group.stats.partitions);
    let left = partitions.filter(move |&(partition, stats)| {
        stats.unacked > stats.in_flight && !group.may_have_seek(partition, span.start, END)
    });
    let left = left.map(|(partition, stats)| Position {
        partition,
        offset: stats.next,
    });

    let unsettled = delivered_later.chain(left);
    unsettled.filter(move |&position| !may_be_in_flight(group, position, span))
}

fn may_be_in_flight(group: &Group<'_>, position: Position, span: Span) -> bool {
    let mut deliveries = group.all_deliveries().filter(|it| it.position == position);

    let is_shared = group.settings.order != DeliveryOrder::Partition;
    (is_shared && group.may_acquire_unseen(span.start, span.end))
        || deliveries.any(|delivery| {
            let is_settled = group
                .settled(delivery)
                .is_some_and(|it| it.span.precedes(span));
            delivery.span.start < span.end && !is_settled
        })
}

fn may_be_sealed(group: &Group<'_>, call: &Call) -> bool {
    group.may_be_stopped(call.span.end) || group.may_be_finished(call.span.end)
}

/// Returns `true` if the member of the call has had every partition.
fn reads_all(group: &Group<'_>, call: &Call) -> bool {
    group.settings.order != DeliveryOrder::Partition || is_alone(group, call)
}

fn is_alone(group: &Group<'_>, call: &Call) -> bool {
    let joins = group.calls.iter().filter(|other| {
        matches!(other.result, Seen::Joined(_)) && other.span.start < call.span.end
    });

    joins.count() == 1
}
