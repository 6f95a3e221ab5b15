//! A group's offsets and counters agree with what its members have done.

use ringlog::Position;
use ringlog::stats::GroupPartitionStats;

use super::evidence::{Group, may_be_settled};
use crate::history::{END, Seen, Span};
use crate::scenario::{ATTEMPTS, GroupOp, Outcome, TopicKind};

/// The stats of one partition, and when they were read.
#[derive(Clone, Copy, Debug)]
struct Reading<'a> {
    span: Span,
    partition: u32,
    stats: &'a GroupPartitionStats,
}

pub(super) fn check(group: &Group<'_>) {
    require!(
        group.stats.is_consistent(),
        "the counters do not add up",
        group.stats
    );

    let readings = readings(group);
    for &reading in &readings {
        check_offsets(group, reading);
        check_acks(group, reading);
        check_dead_letters(group, reading);
        check_losses(group, reading);

        for &earlier in &readings {
            check_rise(group, earlier, reading);
        }
    }
}

/// Returns the stats that the actors have read, and the final ones.
fn readings<'a>(group: &Group<'a>) -> Vec<Reading<'a>> {
    let by_actors = group.calls.iter().filter_map(|call| match &call.result {
        Seen::Stats(partitions) => Some((call.span, partitions)),
        _ => None,
    });
    let at_end = Span {
        start: END - 1,
        end: END,
    };

    let mut readings = Vec::new();
    for (span, partitions) in by_actors.chain([(at_end, &group.stats.partitions)]) {
        for (partition, stats) in (0..).zip(partitions) {
            readings.push(Reading {
                span,
                partition,
                stats,
            });
        }
    }
    readings
}

fn check_offsets(group: &Group<'_>, reading: Reading<'_>) {
    let stats = reading.stats;
    require!(
        stats.committed <= stats.next && stats.next <= stats.end,
        "the offsets are out of order",
        reading
    );

    let committed = Position {
        partition: reading.partition,
        offset: stats.committed,
    };
    let passed = group.unsettled_before(committed, reading.span).next();
    require!(
        passed.is_none(),
        "the committed offset passed an unsettled record",
        reading,
        passed
    );
}

fn check_rise(group: &Group<'_>, earlier: Reading<'_>, later: Reading<'_>) {
    let is_comparable = earlier.partition == later.partition
        && earlier.span.precedes(later.span)
        && !group.may_have_seek(later.partition, earlier.span.start, later.span.end);

    require!(
        !is_comparable || earlier.stats.committed <= later.stats.committed,
        "the committed offset fell",
        earlier,
        later
    );
}

fn check_acks(group: &Group<'_>, reading: Reading<'_>) {
    let acked = reading.stats.counters.acked;
    require!(
        acked >= count_certain(group, reading, Outcome::Ack),
        "an ack was not counted",
        reading
    );

    let may_commit = group.may_have_op(0, reading.span.end, GroupOp::Commit(reading.partition));
    require!(
        may_commit || acked <= count_possible(group, reading, Outcome::Ack, 1),
        "a record counts as acknowledged, but was not",
        reading
    );
}

fn check_dead_letters(group: &Group<'_>, reading: Reading<'_>) {
    let dead_lettered = reading.stats.counters.dead_lettered;
    let time = reading.span.end;

    let may_give_up =
        group.may_expire_lease(0, time) || group.may_have_op(0, time, GroupOp::DeadLetterNow);

    // A record that is overwritten before its retry becomes a dead letter too.
    let last_attempt = if group.is_lossy() { 1 } else { ATTEMPTS };
    let exhausted = count_possible(group, reading, Outcome::Reject, 1)
        + count_possible(group, reading, Outcome::Nack, last_attempt);
    require!(
        may_give_up || dead_lettered <= exhausted,
        "a dead letter has no cause",
        reading
    );

    // If its payload is only on disk, a record stays unsettled until a job has read that.
    let unfinished = match group.topic.kind {
        TopicKind::Durable => reading.stats.unacked,
        _ => 0,
    };
    let may_cancel = group.may_have_seek(reading.partition, 0, time) || group.may_be_stopped(time);
    require!(
        may_cancel || dead_lettered + unfinished >= count_certain(group, reading, Outcome::Reject),
        "a rejection made no dead letter",
        reading
    );
}

/// A record is passed over only for a reason that the settings give.
fn check_losses(group: &Group<'_>, reading: Reading<'_>) {
    let counters = &reading.stats.counters;
    let time = reading.span.end;

    let may_skip = group.is_lossy()
        || group.may_have_seek(reading.partition, 0, time)
        || group.may_be_stopped(time);
    let is_allowed = (counters.skipped == 0 || may_skip)
        && (counters.dropped == 0 || group.settings.drops())
        && (counters.expired == 0 || group.topic.kind == TopicKind::MaxAge)
        && (counters.filtered == 0 || group.settings.filters)
        && (counters.withheld == 0 || !group.settings.after.is_empty());
    require!(
        is_allowed,
        "a record was lost in a way that the settings forbid",
        reading
    );
}

/// Counts the deliveries that had been settled with `outcome` before the reading.
fn count_certain(group: &Group<'_>, reading: Reading<'_>, outcome: Outcome) -> u64 {
    let settled = group.deliveries.iter().filter(|delivery| {
        let span = group.settled_with(delivery, outcome);

        delivery.position.partition == reading.partition
            && span.is_some_and(|span| span.precedes(reading.span))
    });
    settled.count() as u64
}

/// Counts the deliveries from `attempt` on that may have been settled with `outcome` by its end.
fn count_possible(group: &Group<'_>, reading: Reading<'_>, outcome: Outcome, attempt: u32) -> u64 {
    let settled = group.all_deliveries().filter(|delivery| {
        delivery.position.partition == reading.partition
            && delivery.attempt >= attempt
            && may_be_settled(delivery, outcome, reading.span.end)
    });
    settled.count() as u64
}
