//! What a seek would do, and whether it still does what an operator has confirmed.

use serde::{Deserialize, Serialize};

use super::StartAt;
use crate::error::Error;

/// The offsets to which a seek moves a group, and the records that it skips and repeats.
///
/// `skipped` and `replayed` are the amounts that the seek adds to the group's
/// [counters](crate::stats::Counters) of the same names. They can include records that the group's
/// filter excludes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct SeekPlan {
    /// The unsettled records that the group passes over, in all partitions.
    pub skipped: u64,
    /// The settled records that become unsettled again, in all partitions.
    pub replayed: u64,
    /// The redriven records whose deliveries end, in all partitions. Their dead letters stay. On a
    /// remote topic, this covers only the partitions that this process owns.
    #[serde(default)]
    pub cancelled_redrives: u64,
    /// The partitions in which the group moves, in index order.
    pub partitions: Vec<PartitionSeek>,
    /// Whether the target is the earliest retained record, wherever that is at the time of the seek.
    pub is_to_earliest: bool,
}

/// The part of a [`SeekPlan`] for one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PartitionSeek {
    /// The partition's index.
    pub partition: u32,
    /// The group's committed offset before the seek.
    pub committed: u64,
    /// The offset at which the group continues.
    pub offset: u64,
    /// The unsettled records that the group passes over.
    pub skipped: u64,
    /// The settled records that become unsettled again.
    pub replayed: u64,
    /// The redriven records whose deliveries end.
    #[serde(default)]
    pub(crate) cancelled_redrives: u64,
    /// If the log starts at `offset`, the retry queue keeps its copies from this offset on.
    pub(crate) keep_from: u64,
}

impl SeekPlan {
    pub(crate) fn new(partitions: Vec<PartitionSeek>, is_to_earliest: bool) -> Self {
        // The numbers can come from storage, and so can be anything.
        let total = |count: fn(&PartitionSeek) -> u64| {
            partitions.iter().map(count).fold(0, u64::saturating_add)
        };

        Self {
            skipped: total(|seek| seek.skipped),
            replayed: total(|seek| seek.replayed),
            cancelled_redrives: total(|seek| seek.cancelled_redrives),
            partitions,
            is_to_earliest,
        }
    }

    /// Returns the seek that the plan allows in each of its partitions.
    pub(crate) fn confirmed(&self) -> impl Iterator<Item = ConfirmedSeek> {
        self.partitions.iter().map(|&shown| ConfirmedSeek {
            shown,
            is_to_earliest: self.is_to_earliest,
            may_replay: self.replayed > 0,
        })
    }
}

/// What an operator has agreed to in one partition.
#[derive(Clone, Copy)]
pub(crate) struct ConfirmedSeek {
    pub(crate) shown: PartitionSeek,
    is_to_earliest: bool,
    /// Whether the plan repeats records in any partition.
    pub(crate) may_replay: bool,
}

impl ConfirmedSeek {
    pub(crate) fn target(&self) -> StartAt {
        // The start of a full log moves with every publish, so its offset could never be confirmed.
        if self.is_to_earliest {
            StartAt::Earliest
        } else {
            StartAt::Offset(self.shown.offset)
        }
    }

    /// Fails unless the agreement covers `now`, which is what a seek to the target would do now.
    pub(crate) fn check(&self, now: &PartitionSeek) -> Result<(), Error> {
        let has_same_target = self.is_to_earliest || now.offset == self.shown.offset;

        // A running group keeps settling records, so a replay may be longer than the one shown.
        let has_other_effect = now.skipped > self.shown.skipped
            || now.cancelled_redrives > self.shown.cancelled_redrives
            || (now.replayed > 0 && !self.may_replay);

        if has_same_target && !has_other_effect {
            return Ok(());
        }
        Err(Error::OutdatedSeekPlan {
            partition: now.partition,
        })
    }
}
