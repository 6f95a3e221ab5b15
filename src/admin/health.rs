//! Deciding how a group is doing in a partition, and saying why.
//!
//! Nothing here quotes a payload, a key or the error of a handler or a codec.

use std::time::Duration;

use super::stalls::{Pending, Unchanged, Wait};
use super::views::{GroupSummary, Health, StallCause, StorageProblem};
use crate::error::{StorageError, StorageErrorKind};
use crate::position::Position;
use crate::stats::{Diagnosis, GroupPartitionStats, Limit, PartitionStatus};

const MAKE_ROOM: &str =
    "Make room on that disk, and restart the program. What was stored is intact.";
const SALVAGE: &str = "The program cannot start again on a damaged directory. Stop it, and then \
    restore a backup or run `ringlog salvage`, which copies what is intact.";
const DECODE_OR_SKIP: &str = "Deploy a version of the program that can decode the record, or seek the group past it. A \
    seek also skips any unsettled records before it.";

/// How a group is doing in one partition, and why.
pub(super) struct Assessment {
    pub(super) health: Health,
    pub(super) reason: String,
    pub(super) stall_cause: Option<StallCause>,
}

impl Assessment {
    pub(super) fn new(health: Health, reason: impl Into<String>) -> Self {
        debug_assert_ne!(health, Health::Stalled, "a stall needs a cause");

        Self {
            health,
            reason: reason.into(),
            stall_cause: None,
        }
    }

    pub(super) fn stalled(cause: StallCause, reason: impl Into<String>) -> Self {
        Self {
            health: Health::Stalled,
            reason: reason.into(),
            stall_cause: Some(cause),
        }
    }
}

/// What is known about a group in one partition.
pub(super) struct Symptoms<'a> {
    pub(super) partition: u32,
    pub(super) stats: &'a GroupPartitionStats,
    pub(super) diagnosis: &'a Diagnosis,
    pub(super) is_paused: bool,
    pub(super) has_member: bool,
    /// Whether the retry queue has postponed records and no failed ones.
    pub(super) has_only_postponements: bool,
    pub(super) pending: &'a Pending,
    pub(super) unchanged: Unchanged,
    pub(super) stall_threshold: Duration,
    /// The groups that this one runs after.
    pub(super) upstream: &'a [String],
    /// Whether all of those are healthy in this partition.
    pub(super) is_upstream_healthy: bool,
    /// A full topic to which the group's handlers publish.
    pub(super) full_topic: Option<&'a str>,
    /// Whether one of those handlers is waiting in a publish now.
    pub(super) is_blocked_in_publish: bool,
}

impl Symptoms<'_> {
    pub(super) fn assess(&self) -> Assessment {
        let Self {
            partition,
            stats,
            diagnosis,
            ..
        } = self;

        // Resuming a group does not end a halt, so this comes first.
        if diagnosis.status == PartitionStatus::Halted {
            let record = self.oldest();
            let reason = format!(
                "Record {record} has failed, and the group has halted there. \
                 Retry it, dead-letter it or seek to continue."
            );
            return Assessment::stalled(StallCause::Halted(record), reason);
        }
        if self.is_paused {
            return Assessment::new(Health::Paused, "The group is paused.");
        }
        if diagnosis.status == PartitionStatus::StorageFailed {
            return self.assess_storage_failure();
        }
        if stats.unacked == 0 && stats.waiting == 0 && self.pending.is_empty() {
            return Assessment::new(Health::Idle, "Every record is settled.");
        }
        if diagnosis.status == PartitionStatus::NotOwned {
            let reason = format!("This process does not own partition {partition}.");
            return Assessment::new(Health::Working, reason);
        }
        if !self.has_member {
            let reason = format!("No member reads partition {partition}.");
            return Assessment::stalled(StallCause::NoMember, reason);
        }

        if let Some(stall) = self.find_stall() {
            return stall;
        }

        // In partition order, and in a group that halts, a postponed record is not in the retry queue.
        if self.has_only_postponements || (diagnosis.is_postponed && stats.waiting == 0) {
            return Assessment::new(Health::Postponed, "Its handler has postponed some records.");
        }
        if stats.waiting > 0 || diagnosis.failed_attempts > 0 {
            return Assessment::new(Health::Retrying, self.describe_retries());
        }
        Assessment::new(Health::Working, "Records are being delivered.")
    }

    fn position(&self, offset: u64) -> Position {
        Position {
            partition: self.partition,
            offset,
        }
    }

    fn oldest(&self) -> Position {
        self.position(self.diagnosis.offset)
    }

    fn assess_storage_failure(&self) -> Assessment {
        let stop = format!("Delivery has stopped at record {}.", self.oldest());

        let Some(error) = &self.diagnosis.storage_error else {
            return Assessment::stalled(StallCause::Other, stop);
        };
        let reason = format!("{stop} {}", describe_storage_error(error));
        Assessment::stalled(StallCause::StorageFailed(error.kind()), reason)
    }

    fn find_stall(&self) -> Option<Assessment> {
        let Self {
            pending, unchanged, ..
        } = self;

        if pending.is_empty() || unchanged.longest() < self.stall_threshold {
            return None;
        }

        // An upstream group can have a longer lease.
        if pending.wait == Wait::Upstream && self.is_upstream_healthy {
            return None;
        }

        // An output can be full although the handler hangs or fails before it publishes anything.
        let is_slow = unchanged.in_flight >= self.stall_threshold;
        let has_own_cause = if is_slow {
            !self.is_blocked_in_publish
        } else {
            self.is_blocked_by_failure() && !self.diagnosis.was_deferred
        };

        if let Some(topic) = self.full_topic.filter(|_| !has_own_cause) {
            let time = describe_duration(unchanged.longest());
            let reason = format!(
                "It publishes to topic `{topic}`, which is full, \
                 and has made no progress for at least {time}."
            );
            return Some(Assessment::stalled(StallCause::Backpressure, reason));
        }

        let Some(record) = pending.in_flight.as_ref().filter(|_| is_slow) else {
            return Some(self.assess_wait_of(self.position(pending.next?)));
        };

        let member = &record.member;
        let position = self.position(record.offset);
        let time = describe_duration(unchanged.in_flight);
        let mut reason = format!(
            "Member `{member}` has had record {position} in flight for at least {time}. \
             Its handler is slow or hung."
        );

        // The handler could be waiting for a publish that another thread or task makes for it.
        if let Some(topic) = self.full_topic {
            reason += &format!(" The group also publishes to topic `{topic}`, which is full.");
        }

        Some(Assessment::stalled(
            StallCause::SlowHandler(position),
            reason,
        ))
    }

    /// Returns `true` if the next record has failed, and is not in the retry queue.
    fn is_blocked_by_failure(&self) -> bool {
        let oldest = self.diagnosis.offset;
        let is_blocking = self.pending.next == Some(oldest) && oldest == self.stats.window_start;

        is_blocking && self.diagnosis.failed_attempts > 0
    }

    /// Explains why the next record is not settled, although no member has had it for long.
    fn assess_wait_of(&self, next: Position) -> Assessment {
        let diagnosis = self.diagnosis;
        let time = describe_duration(self.unchanged.next);

        if let Some(limit @ (Limit::MaxWaiting(_) | Limit::MaxBytes(_))) = diagnosis.limit {
            let reason = format!("Too many records wait for a retry or for their key: {limit}.");
            return Assessment::stalled(StallCause::RetryQueueFull, reason);
        }

        if self.is_blocked_by_failure() {
            let attempts = count(diagnosis.failed_attempts.into(), "attempt");
            let reason = format!(
                "Record {next} has failed {attempts}, and later records wait for its retry."
            );
            return Assessment::stalled(StallCause::FailingRecord(next), reason);
        }

        if self.pending.wait == Wait::Upstream {
            let groups = self.upstream.join("` or `");
            let reason =
                format!("Record {next} has waited at least {time} for upstream group `{groups}`.");
            return Assessment::stalled(StallCause::Upstream, reason);
        }

        let reason = if diagnosis.status == PartitionStatus::WaitingForStorage {
            format!("Record {next} has waited at least {time} for the storage.")
        } else if diagnosis.was_deferred {
            format!(
                "Record {next} has been deferred for at least {time}, \
                 because its handler cannot publish or its key is in progress."
            )
        } else {
            format!(
                "No member has received record {next} for at least {time}. The members are held up \
                 elsewhere, or do not ask for records."
            )
        };
        Assessment::stalled(StallCause::Other, reason)
    }

    fn describe_retries(&self) -> String {
        let Self {
            stats, diagnosis, ..
        } = self;

        let reason = if stats.waiting == 0 {
            let attempts = count(diagnosis.failed_attempts.into(), "attempt");
            format!("Record {} has failed {attempts}", self.oldest())
        } else {
            describe_waiting(stats.waiting, stats.delayed_keys)
        };

        reason + "."
    }
}

/// Keeps a group with dead letters from appearing healthy. They belong to none of its partitions.
pub(super) fn report_dead_letters(group: &mut GroupSummary) {
    if group.dead_letters == 0 || group.health < Health::DeadLetters {
        return;
    }

    let dead_letters = count(group.dead_letters, "dead letter");
    let remedy = match group.redrive_refusal {
        None => "to redrive or delete",
        Some(_) => "that cannot be redriven, because another group runs after it",
    };

    group.health = Health::DeadLetters;
    group.reason = format!("It has {dead_letters} {remedy}. {}", group.reason);
}

/// Returns a clause such as "3 records of 1 key wait for a retry".
pub(super) fn describe_waiting(waiting: u64, delayed_keys: u64) -> String {
    let records = count(waiting, "record");
    let verb = if waiting == 1 { "waits" } else { "wait" };

    // The keys include those of redriven records, which are not waiting unless one has failed.
    if delayed_keys == 0 || delayed_keys > waiting {
        return format!("{records} {verb} for a retry");
    }
    format!(
        "{records} of {} {verb} for a retry",
        count(delayed_keys, "key")
    )
}

pub(super) fn storage_problem(error: &StorageError) -> StorageProblem {
    StorageProblem {
        kind: Some(error.kind()),
        message: describe_storage_error(error),
        remedy: remedy(error.kind()).map(String::from),
    }
}

/// Adds the remedy for a data file in which a read has found damage.
pub(super) fn report_damage(problems: &mut Vec<StorageProblem>) {
    let kind = Some(StorageErrorKind::Corrupt);
    let remedy = Some(SALVAGE.into());

    match problems.iter_mut().find(|problem| problem.kind == kind) {
        Some(problem) => problem.remedy = remedy,
        // A seek past a damaged record ends the group's error, but does not repair the file.
        None => problems.push(StorageProblem {
            kind,
            message: "A read has found damage in the data file.".into(),
            remedy,
        }),
    }
}

/// `Corrupt` has no remedy here, because it can also be about the data on a server.
fn remedy(kind: StorageErrorKind) -> Option<&'static str> {
    match kind {
        StorageErrorKind::DiskFull => Some(MAKE_ROOM),
        StorageErrorKind::Truncated => Some(SALVAGE),
        StorageErrorKind::Decode => Some(DECODE_OR_SKIP),
        _ => None,
    }
}

/// Returns a failure of the storage as a sentence.
fn describe_storage_error(error: &StorageError) -> String {
    let mut sentence = match error.kind() {
        // The message of a codec can quote the value.
        kind @ (StorageErrorKind::Decode | StorageErrorKind::Encode) => format!("{kind}."),
        _ => format!("{error}."),
    };

    if let Some(first) = sentence.get_mut(..1) {
        first.make_ascii_uppercase();
    }
    sentence
}

fn count(number: u64, noun: &str) -> String {
    let plural = if number == 1 { "" } else { "s" };

    format!("{} {noun}{plural}", with_separators(number))
}

/// Returns a number such as "12,000".
fn with_separators(number: u64) -> String {
    match number {
        0..1000 => number.to_string(),
        _ => format!("{},{:03}", with_separators(number / 1000), number % 1000),
    }
}

pub(super) fn describe_duration(time: Duration) -> String {
    match time.as_secs() {
        0 => format!("{} ms", time.as_millis()),
        seconds @ 1..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}
