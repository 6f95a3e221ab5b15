//! Deciding how a group is doing in a partition, and saying why.
//!
//! Nothing here quotes a payload, a key or the error of a handler or a codec.

use std::time::Duration;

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
    /// The time without progress, once that is long enough to count as a stall.
    pub(super) stalled_for: Option<Duration>,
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
        if stats.unacked == 0 {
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

        if let Some(time) = self.stalled_for {
            return (Health::Stalled, self.describe_stall(time));
        }
        if stats.waiting > 0 || diagnosis.failed_attempts > 0 {
            return (Health::Retrying, self.describe_retries());
        }
        (Health::Working, "Records are being delivered.".into())
    }

    fn oldest(&self) -> Position {
        Position {
            partition: self.partition,
            offset: self.diagnosis.offset,
        }
    }

    fn describe_storage_failure(&self) -> String {
        let cause = match &self.diagnosis.storage_error {
            Some(error) => describe_storage_error(error),
            None => "The storage has failed.".into(),
        };

        format!("Delivery has stopped at record {}. {cause}", self.oldest())
    }

    fn describe_stall(&self, time: Duration) -> String {
        let Self {
            stats, diagnosis, ..
        } = self;
        let time = describe_duration(time);
        let oldest = self.oldest();

        if let Some(topic) = self.full_topic {
            return format!(
                "Its handlers have waited at least {time} for room in topic `{topic}`, which is full."
            );
        }

        if diagnosis.status == PartitionStatus::InFlight {
            let member = match &diagnosis.member {
                Some(name) => format!("Member `{name}`"),
                None => "A member".into(),
            };
            return format!(
                "{member} has had record {oldest} in flight for at least {time}. \
                 Its handler is slow or hung."
            );
        }

        if let Some(limit @ (Limit::MaxWaiting(_) | Limit::MaxBytes(_))) = diagnosis.limit {
            return format!("Too many records wait for a retry: {limit}.");
        }
        if diagnosis.failed_attempts > 0 && stats.cursor == oldest.offset {
            let attempts = count(diagnosis.failed_attempts.into(), "attempt");
            return format!(
                "Record {oldest} has failed {attempts}, and later records wait for its retry."
            );
        }

        // The oldest record may be in the retry queue. The stall is then at the cursor.
        let next = Position {
            offset: stats.cursor,
            ..oldest
        };
        match diagnosis.status {
            PartitionStatus::WaitingForUpstream => {
                let groups = self.upstream.join("` and `");
                format!("Record {next} has waited at least {time} for upstream group `{groups}`.")
            }
            PartitionStatus::WaitingForStorage => {
                format!("Record {next} has waited at least {time} for the storage.")
            }
            _ if stats.in_flight > 0 => format!(
                "Record {next} has not been settled for at least {time}. A handler is slow or hung."
            ),
            _ => format!(
                "No member has received record {next} for at least {time}. \
                 The members are busy elsewhere, or do not ask for records."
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

fn describe_duration(time: Duration) -> String {
    match time.as_secs() {
        0 => format!("{} ms", time.as_millis()),
        seconds @ 1..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}
