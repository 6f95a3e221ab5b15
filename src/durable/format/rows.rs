//! The values of the rows other than chunks.

use std::fmt::Display;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::backend::Declaration;
use crate::backend::topic_settings::{TopicSettings, mismatch};
use crate::codec::describe_postcard_error;
use crate::error::{StorageError, StorageErrorKind};
use crate::group::StoredSettings;
use crate::policy::RetentionPolicy;

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct TopicRow {
    pub(crate) name: String,
    pub(crate) log_id: u64,
    pub(crate) settings: TopicSettings,
    pub(crate) retention: RetentionPolicy,
    /// Whether a declaration may have `overwrite_oldest`.
    pub(crate) may_overwrite: bool,
}

impl TopicRow {
    /// Returns what this stored row becomes when its topic is `declared` again. A change that could
    /// remove records fails, unless the declaration replaces the stored settings.
    pub(crate) fn combine(
        &self,
        declared: Self,
        declaration: &Declaration,
    ) -> Result<Self, StorageError> {
        let name = &self.name;
        let replaces = declaration.replaces_settings;
        let settings = self.settings.combine(name, declared.settings, replaces)?;

        if replaces {
            return Ok(Self {
                log_id: self.log_id,
                settings,
                ..declared
            });
        }

        if declaration.retention.is_some() && declared.retention != self.retention {
            return Err(mismatch(name, &format!("`{:?}` retention", self.retention)));
        }
        if declared.may_overwrite && !self.may_overwrite {
            return Err(mismatch(name, "no `overwrite_oldest`"));
        }

        Ok(Self {
            settings,
            ..self.clone()
        })
    }
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PartitionRow {
    pub(crate) start: u64,
    /// The records below this offset were removed by age.
    pub(crate) expired_end: u64,
    pub(crate) end: u64,
    /// The disk space of the chunks.
    pub(crate) footprint: u64,
    /// The latest timestamp of any record so far, in nanoseconds.
    pub(crate) max_time: u64,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct GroupRow {
    pub(crate) settings: StoredSettings,
    /// Whether a stage has ever run after the group.
    pub(crate) has_stages: bool,
}

/// The end of a group's checkpoint in one partition, and the unsettled records below it that have no
/// [`WaitingRow`].
#[derive(Serialize, Deserialize)]
pub(crate) struct UnsettledRow {
    pub(crate) end: u64,
    /// The number of settled records between the committed offset and `end`.
    pub(crate) settled: u64,
    /// The number of the partition's [`WaitingRow`]s.
    pub(crate) queue_len: u64,
    pub(crate) pending: Vec<Range<u64>>,
    /// Those of the pending records that have failed, as in partition order.
    pub(crate) failed: Vec<(u64, WaitingRow)>,
}

/// The records that a group withholds from its stages in one partition.
#[derive(Serialize, Deserialize)]
pub(crate) struct WithheldRow {
    /// It is unknown which records below this range are withheld.
    pub(crate) first: Range<u64>,
    /// The numbers among which the earlier blocks are, and the checksum of their ranges.
    pub(crate) blocks: Range<u64>,
    pub(crate) checksum: u64,
    pub(crate) last_block: Vec<Range<u64>>,
}

/// A record that waits for a retry or for its key.
#[derive(Serialize, Deserialize)]
pub(crate) struct WaitingRow {
    pub(crate) attempts: u32,
    pub(crate) kind: WaitingKind,
    /// The wall time of the save, and the time from then until the record is due, in nanoseconds.
    pub(crate) saved_at: u64,
    pub(crate) time_left: u64,
    pub(crate) key_hash: Option<u64>,
    pub(crate) key: Option<String>,
    /// The kind and the message of the last error.
    pub(crate) error: Option<(String, String)>,
}

/// What happens to a waiting record next.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum WaitingKind {
    /// It is delivered when it is due and its key is free.
    Retry,
    /// It only needs its dead letter.
    Exhausted,
    /// As for a retry, but not during a close.
    Postponed,
}

/// Returns the number of ids in a stored list of ranges, which may be malformed.
pub(crate) fn count_ids(ranges: &[Range<u64>]) -> u64 {
    let counts = ranges.iter().map(|ids| ids.end.saturating_sub(ids.start));

    counts.fold(0, u64::saturating_add)
}

pub(super) fn append(bytes: &mut Vec<u8>, row: &impl Serialize) {
    postcard::to_extend(row, bytes).expect("a row can be encoded");
}

/// Decodes a value from the front of `bytes`, and advances `bytes` past it.
pub(super) fn take<'a, R: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<R, StorageError> {
    let (row, rest) = postcard::take_from_bytes(bytes)
        .map_err(describe_postcard_error)
        .map_err(|cause| corrupt(format_args!("a row is malformed: {cause}")))?;

    *bytes = rest;
    Ok(row)
}

pub(crate) fn parse<'a, R: Deserialize<'a>>(mut bytes: &'a [u8]) -> Result<R, StorageError> {
    take(&mut bytes)
}

pub(crate) fn corrupt(details: impl Display) -> StorageError {
    StorageError::damaged(StorageErrorKind::Corrupt, details)
}
