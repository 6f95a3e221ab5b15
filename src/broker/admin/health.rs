//! Deciding how a group is doing in a partition, and saying why.
//!
//! Nothing here quotes a payload, a key or the error of a handler or a codec.

use std::time::Duration;

use super::stalls::{Pending, Unchanged};
use super::views::Health;
use crate::types::Position;
use crate::types::stats::{Diagnosis, GroupPartitionStats, Limit, PartitionStatus};
use crate::types::storage::{StorageError, StorageErrorKind};

/// What is known about a group in one partition.
pub(super) struct Symptoms<'a> {
    pub(super) partition: u32,
    pub(super) stats: &'a GroupPartitionStats,
    pub(super) diagnosis: &'a Diagnosis,
    pub(super) is_paused: bool,
    pub(super) has_member: bool,
    pub(super) pending: &'a Pending,
    pub(super) unchanged: Unchanged,
    pub(super) stall_threshold: Duration,
    /// The groups that this one runs after.
    pub(super) upstream: &'a [String],
    /// A full topic to which the group's handlers publish.
    pub(super) full_topic: Option<&'a str>,
}

impl Symptoms<'_> {
    pub(super) fn assess(&self) -> (Health, String) {
        let Self {
            partition,
            stats,
            diagnosis,
            ..
        } = self;

        if self.is_paused {
            return (Health::Paused, "The group is paused.".into());
        }
        if diagnosis.status == PartitionStatus::StorageFailed {
            return (Health::Stalled, self.describe_storage_failure());
        }
        if stats.unacked == 0 && self.pending.is_empty() {
            return (Health::Idle, "Every record is settled.".into());
        }
        if diagnosis.status == PartitionStatus::NotOwned {
            let reason = format!("This process does not own partition {partition}.");
            return (Health::Working, reason);
        }
        if !self.has_member {
            let reason = format!("No member reads partition {partition}.");
            return (Health::Stalled, reason);
        }

        if let Some(reason) = self.describe_stall() {
            return (Health::Stalled, reason);
        }
        if stats.waiting > 0 || diagnosis.failed_attempts > 0 {
            return (Health::Retrying, self.describe_retries());
        }
        (Health::Working, "Records are being delivered.".into())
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

    fn describe_storage_failure(&self) -> String {
        let cause = match &self.diagnosis.storage_error {
            Some(error) => describe_storage_error(error),
            None => "The storage has failed.".into(),
        };

        format!("Delivery has stopped at record {}. {cause}", self.oldest())
    }

    /// Returns the reason for a stall, if there is one.
    fn describe_stall(&self) -> Option<String> {
        let Self {
            pending, unchanged, ..
        } = self;

        let longest = unchanged.longest();
        if pending.is_empty() || longest < self.stall_threshold {
            return None;
        }

        if let Some(topic) = self.full_topic {
            let time = describe_duration(longest);
            return Some(format!(
                "Its handlers have waited at least {time} for room in topic `{topic}`, which is full."
            ));
        }

        match &pending.in_flight {
            Some(record) if unchanged.in_flight >= self.stall_threshold => Some(format!(
                "Member `{}` has had record {} in flight for at least {}. \
                 Its handler is slow or hung.",
                record.member,
                self.position(record.offset),
                describe_duration(unchanged.in_flight),
            )),
            _ => Some(self.describe_wait_of(self.position(pending.next?))),
        }
    }

    /// Explains why the next record is not settled, although no member has had it for long.
    fn describe_wait_of(&self, next: Position) -> String {
        let diagnosis = self.diagnosis;
        let time = describe_duration(self.unchanged.next);

        if let Some(limit @ (Limit::MaxWaiting(_) | Limit::MaxBytes(_))) = diagnosis.limit {
            return format!("Too many records wait for a retry: {limit}.");
        }

        let is_blocking = next == self.oldest() && next.offset == self.stats.cursor;
        if is_blocking && diagnosis.failed_attempts > 0 {
            let attempts = count(diagnosis.failed_attempts.into(), "attempt");
            return format!(
                "Record {next} has failed {attempts}, and later records wait for its retry."
            );
        }

        match diagnosis.status {
            PartitionStatus::WaitingForUpstream => {
                let groups = self.upstream.join("` or `");
                format!("Record {next} has waited at least {time} for upstream group `{groups}`.")
            }
            PartitionStatus::WaitingForStorage => {
                format!("Record {next} has waited at least {time} for the storage.")
            }
            _ if diagnosis.was_deferred => format!(
                "Record {next} has been deferred for at least {time}, \
                 because its handler cannot publish or its key is in progress."
            ),
            _ => format!(
                "No member has received record {next} for at least {time}. The members are busy \
                 elsewhere, wait for a batch to fill, or do not ask for records."
            ),
        }
    }

    fn describe_retries(&self) -> String {
        let Self {
            stats, diagnosis, ..
        } = self;

        let mut reason = if stats.waiting == 0 {
            let attempts = count(diagnosis.failed_attempts.into(), "attempt");
            format!("Record {} has failed {attempts}", self.oldest())
        } else {
            describe_waiting(stats.waiting, stats.delayed_keys)
        };

        if let Some(limit @ (Limit::Throttle(_) | Limit::CrashRecovery)) = diagnosis.limit {
            reason = format!("{reason}, and {limit}");
        }
        reason + "."
    }
}

/// Returns a clause such as "3 records of 1 key wait for a retry".
pub(super) fn describe_waiting(waiting: u64, delayed_keys: u64) -> String {
    let records = count(waiting, "record");
    let verb = if waiting == 1 { "waits" } else { "wait" };

    if delayed_keys == 0 {
        return format!("{records} {verb} for a retry");
    }
    format!(
        "{records} of {} {verb} for a retry",
        count(delayed_keys, "key")
    )
}

/// Returns a failure of the storage as a sentence.
pub(super) fn describe_storage_error(error: &StorageError) -> String {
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

    format!("{number} {noun}{plural}")
}

pub(super) fn describe_duration(time: Duration) -> String {
    match time.as_secs() {
        0 => format!("{} ms", time.as_millis()),
        seconds @ 1..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}
