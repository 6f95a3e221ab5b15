//! The status of a group in a partition, which both the stats and the errors report.

use std::fmt;

/// What a group's oldest unsettled record in a partition is waiting for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum PartitionStatus {
    /// There is no unsettled record.
    CaughtUp,
    /// The record can be delivered, but no member has received it. The members or their executor
    /// may be busy.
    Pending,
    /// A member has the record and has not settled it.
    InFlight,
    /// The record is waiting for its retry, or for that of a redriven record with its key.
    RetryScheduled,
    /// The record has failed, and the group [halts](crate::GroupConfig::halt_on_failure) at a
    /// failure.
    Halted,
    /// The record cannot be delivered until the retry queue has room; see
    /// [`max_waiting`](crate::GroupConfig::max_waiting). Only a publisher's error has this status.
    /// A diagnosis describes the oldest record in the queue, and names the limit separately.
    RetryQueueFull,
    /// The group is paused.
    Paused,
    /// No member reads the partition.
    NoMember,
    /// An [upstream group](crate::GroupConfig::after) has not committed the record.
    WaitingForUpstream,
    /// The record is not on disk yet. On a remote topic, it has not been sent or fetched yet.
    WaitingForStorage,
    /// The topic is durable or remote, and the record cannot be stored or read.
    StorageFailed,
    /// The disk of a durable topic was full when the broker was opened, and still is. Only a
    /// publisher's error has this status.
    DiskFull,
    /// The topic is remote, and this process does not own the partition, so it knows nothing about
    /// its records.
    NotOwned,
}

/// The end of a message about a group whose consumer waits for its own receipts.
pub(crate) const WAITS_FOR_RECEIPTS: &str = "its consumer waits for its own receipts (settle those \
    before the next receive, or hold fewer records than `max_in_flight` and the topic's capacity)";

impl PartitionStatus {
    /// Converts the result of `status as u8` back.
    pub(crate) fn from_index(index: u8) -> Self {
        use PartitionStatus::*;

        // The variants in the order of their declaration.
        let all = [
            CaughtUp,
            Pending,
            InFlight,
            RetryScheduled,
            Halted,
            RetryQueueFull,
            Paused,
            NoMember,
            WaitingForUpstream,
            WaitingForStorage,
            StorageFailed,
            DiskFull,
            NotOwned,
        ];

        let status = all[usize::from(index)];
        debug_assert_eq!(status as u8, index);
        status
    }
}

impl fmt::Display for PartitionStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CaughtUp => "every record is settled",
            Self::Pending => "no member has received the oldest record yet",
            Self::InFlight => "the oldest record is in flight",
            Self::RetryScheduled => "the oldest record is waiting for a retry",
            Self::Halted => "the group has halted at the oldest record",
            Self::RetryQueueFull => "too many records are waiting for a retry",
            Self::Paused => "the group is paused",
            Self::NoMember => "no member reads the partition",
            Self::WaitingForUpstream => "an upstream group has not committed the oldest record",
            Self::WaitingForStorage => "the oldest record is waiting for storage",
            Self::StorageFailed => "the storage has failed",
            Self::DiskFull => "the disk is full",
            Self::NotOwned => "this process does not own the partition",
        })
    }
}
