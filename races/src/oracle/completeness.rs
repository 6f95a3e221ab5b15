//! What a group must have received, reported and stored by the end of an execution.

use ringlog::stats::GroupPartitionStats;
use ringlog::{Position, StartAt};

use super::evidence::{Group, may_be_settled};
use crate::history::{END, Seen, Span, Time};
use crate::payload::RecordId;
use crate::scenario::{Driver, GroupOp, Op, Outcome, TopicKind};
use crate::world::Stored;

pub(super) fn check(group: &Group<'_>, groups: &[Group<'_>], stored: Option<&Stored>) {
    if let Some(offset) = stored.and_then(|stored| stored.offsets[group.index]) {
        // A checkpoint stays before the records of a gap, so that a restart reports that again.
        let GroupPartitionStats {
            committed,
            counters,
            ..
        } = &group.stats.partitions[0];
        require!(
            offset <= *committed && committed - offset <= counters.dropped,
            "a close has stored the wrong offset",
            offset,
            group.stats
        );
    }
    if group.may_be_stopped(END) {
        return;
    }

    require!(
        group.stats.unacked == 0,
        "a group cannot be drained",
        group.stats
    );
    check_dead_letters(group);
    check_no_redrive_upstream(group, groups);

    for (partition, stats) in (0..).zip(&group.stats.partitions) {
        check_first_group(group, stats);
        check_failures_reported(group, partition, stats);
        check_gaps(group, partition, stats);
        check_replay_order(group, groups, partition);

        if !group.is_lossy() {
            check_all_delivered(group, groups, partition, stats);
        }
    }
}

/// Each record after the group's last seek was delivered, unless something has excluded it.
fn check_all_delivered(
    group: &Group<'_>,
    groups: &[Group<'_>],
    partition: u32,
    stats: &GroupPartitionStats,
) {
    let since = last_seeks(group, partition)
        .map(|(span, _)| span.start)
        .min();
    let since = since.unwrap_or(0);
    let first = last_seeks(group, partition).map(|(_, target)| target).max();

    // A record can become a dead letter while it waits behind another, or in a handler's prefetch.
    let prefetches = group.settings.drivers.iter().any(|&it| it != Driver::Pull);
    if group.may_have_op(0, END, GroupOp::DeadLetterNow)
        || (prefetches && group.may_expire_lease(0, END))
    {
        return;
    }

    for offset in first.unwrap_or(stats.start)..stats.end {
        let position = Position { partition, offset };
        let id = group.history.id_at(position);

        let mut deliveries = group.all_deliveries();
        let is_delivered = deliveries.any(|it| it.position == position && it.span.end > since);
        let may_be_filtered = id.map_or(group.settings.filters, |id| group.is_filtered(id));
        let mut upstream = group.settings.after.iter().map(|&index| &groups[index]);

        require!(
            is_delivered
                || may_be_filtered
                || upstream.any(|upstream| may_withhold(upstream, position, id, since)),
            "a record was never delivered",
            group.index,
            position
        );
    }
}

/// Returns the seeks in a partition that can be the last one, because several can overlap.
fn last_seeks(group: &Group<'_>, partition: u32) -> impl Iterator<Item = (Span, u64)> {
    let last_start = group.seeks(partition).map(|(span, _)| span.start).max();

    let seeks = group.seeks(partition);
    seeks.filter(move |(span, _)| Some(span.end) > last_start)
}

/// Returns `true` if `upstream` may have withheld a record from its stages after `since`.
fn may_withhold(
    upstream: &Group<'_>,
    position: Position,
    id: Option<RecordId>,
    since: Time,
) -> bool {
    let partition = position.partition;
    let last_seek = upstream.seeks(partition).map(|(span, _)| span.end).max();

    let may_skip = last_seeks(upstream, partition).any(|(_, target)| target > position.offset);
    let is_before_start = position.offset < upstream.stats.partitions[partition as usize].start;
    if last_seek > Some(since) || may_skip || is_before_start {
        return true;
    }

    // A stage withholds what is withheld from it, even if its filter would exclude that.
    let is_filtered =
        id.is_some_and(|id| upstream.is_filtered(id)) && upstream.settings.after.is_empty();
    let is_acked = upstream.deliveries_of(position).any(|delivery| {
        Some(delivery.span.start) > last_seek
            && upstream.settled_with(delivery, Outcome::Ack).is_some()
    });
    !is_filtered && !is_acked
}

/// If a stage seeks after its upstream group has, it replays a record only after that group has.
fn check_replay_order(group: &Group<'_>, groups: &[Group<'_>], partition: u32) {
    let Some(since) = last_seeks(group, partition).map(|(it, _)| it.start).min() else {
        return;
    };
    let until = last_seeks(group, partition).map(|(span, _)| span.end).max();

    for upstream in group.settings.after.iter().map(|&index| &groups[index]) {
        if upstream.may_have_seek(partition, since, END) {
            continue;
        }

        let deliveries = group.deliveries.iter();
        for delivery in deliveries.filter(|it| Some(it.span.start) > until) {
            let next = Position {
                partition,
                offset: delivery.position.offset + 1,
            };
            let unsettled = upstream.unsettled_before(next, delivery.span).next();

            // The seek can keep the records in the stage's retry queue.
            let may_be_kept = delivery.position.partition != partition
                || last_seeks(group, partition).any(|(_, it)| it > delivery.position.offset);
            require!(
                may_be_kept || unsettled.is_none(),
                "a stage replayed a record before its upstream group",
                delivery,
                unsettled
            );
        }
    }
}

/// The gaps of the acknowledged deliveries add up to the records that the group has lost.
fn check_gaps(group: &Group<'_>, partition: u32, stats: &GroupPartitionStats) {
    let deliveries = || {
        let all = group.all_deliveries();
        all.filter(move |delivery| delivery.position.partition == partition)
    };

    let acked = deliveries().filter(|it| group.settled_with(it, Outcome::Ack).is_some());
    let reported: u64 = acked.map(|delivery| delivery.gap).sum();
    let lost = stats.counters.skipped + stats.counters.dropped + stats.counters.expired;
    require!(
        reported <= lost,
        "a gap reports records that were not lost",
        reported,
        stats
    );

    // Only the record that the ending publishes on its own is sure to report all earlier losses.
    let last = group.history.publishes.len().checked_sub(1);
    let is_finished = group.may_have_call(0, END, |call| call.op == Op::Finish);
    let is_exact = !is_finished
        && deliveries().any(|delivery| Some(delivery.id) == last)
        && !group.may_have_seek(partition, 0, END)
        && !group.may_expire_lease(0, END);

    let may_be_acked = deliveries().filter(|it| may_be_settled(it, Outcome::Ack, END));
    let may_be_reported: u64 = may_be_acked.map(|delivery| delivery.gap).sum();
    require!(
        !is_exact || may_be_reported >= lost,
        "a lost record is in no acknowledged gap",
        may_be_reported,
        stats
    );
}

/// A record that counts as a dead letter is listed as one, unless it has been redriven.
fn check_dead_letters(group: &Group<'_>) {
    let may_redrive = group.may_have_call(0, END, |call| matches!(call.result, Seen::Redriven(_)));

    require!(
        may_redrive || group.stats.dead_letters == group.stats.counters.dead_lettered,
        "the list of dead letters differs from their count",
        group.stats
    );
}

/// A failed record is retried or becomes a dead letter, even in a group that may lose records.
fn check_failures_reported(group: &Group<'_>, partition: u32, stats: &GroupPartitionStats) {
    let may_be_forgotten = group.topic.kind == TopicKind::MaxAge
        || group.may_have_seek(partition, 0, END)
        || !group.redriven.is_empty();

    let abandoned = group.deliveries.iter().filter(|delivery| {
        let last = group.deliveries_of(delivery.position).last();

        delivery.position.partition == partition
            && last.is_some_and(|last| last.span == delivery.span)
            && group.settled_with(delivery, Outcome::Nack).is_some()
    });

    // An upstream group that has gone back can withhold a record for which a stage has a retry.
    let mut calls = group.history.calls.iter();
    let mut reported = stats.counters.dead_lettered;
    if calls.any(|call| matches!(call.result, Seen::Moved(_))) {
        reported += stats.counters.withheld;
    }

    require!(
        may_be_forgotten || reported >= abandoned.count() as u64,
        "a failed record has neither a retry nor a dead letter",
        stats
    );
}

/// A stage would never receive a record that its upstream group redrives, so that call is refused.
fn check_no_redrive_upstream(stage: &Group<'_>, groups: &[Group<'_>]) {
    if stage.settings.is_late {
        return;
    }

    for upstream in stage.settings.after.iter().map(|&index| &groups[index]) {
        require!(
            !upstream.may_have_call(0, END, |call| matches!(call.result, Seen::Redriven(_))),
            "a group with a stage has redriven a record",
            upstream.index
        );
    }
}

/// With the default retention, a first group that asks for the earliest record gets the first one.
fn check_first_group(group: &Group<'_>, stats: &GroupPartitionStats) {
    let topic = group.topic;
    let is_first = topic.groups.len() == 1 && topic.table.is_none();
    let asks_for_all = group.settings.start == StartAt::Earliest && !group.is_lossy();
    let has_defaults = topic.kind == TopicKind::Plain && !topic.is_recent;

    require!(
        !(is_first && asks_for_all && has_defaults) || stats.start == 0,
        "the first group has missed the first records",
        stats
    );
}
