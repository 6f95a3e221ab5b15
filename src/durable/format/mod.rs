//! The keys and values of the rows in the store.
//!
//! ```text
//! key                                     value
//! 0 topic 0                               Option<TopicRow>; `None` once the topic is deleted
//! 0 topic 'd' partition                   DelaySummary
//! 0 topic 'e' partition start             the id of the epoch that begins at `start`
//! 0 topic 'g' group 0 0                   Option<GroupRow>; `None` once the group is deleted
//! 0 topic 'g' group 0 'd' id              DeadLetterRow
//! 0 topic 'g' group 0 'e'                 the lowest id of a dead letter, and the next id
//! 0 topic 'g' group 0 'f' block           the ids of the dead letters in a block, as ranges
//! 0 topic 'g' group 0 'o' partition       the committed offset
//! 0 topic 'g' group 0 'p'                 whether an operator has paused the group
//! 0 topic 'g' group 0 'r' partition offset   WaitingKind, WaitingRow: a record of the retry queue
//! 0 topic 'g' group 0 'u' partition       UnsettledRow, unless the offset is enough
//! 0 topic 'g' group 0 'v' partition block    the withheld records of an earlier block, as ranges
//! 0 topic 'g' group 0 'w' partition       WithheldRow
//! 0 topic 'g' group 0 'x'                 nothing; present if it resumes from its offset store
//! 0 topic 'p' partition                   PartitionRow
//! 1 topic partition end                   Chunk: the records before `end`
//! 2 topic partition time sequence         DelayedRow
//! ```
//!
//! A topic is identified by its log id, so its rows can be removed gradually while a new topic has
//! its name. Group names contain no zero byte, and numbers in keys are big-endian `u64`, so rows sort
//! as their fields do. The small rows that each transaction rewrites are next to each other, which
//! keeps them on few pages. Values are in postcard's format.
//!
//! A salvage also finds rows that have been removed. Each removal therefore leaves a trace in a row
//! that stays: a `None`, the ids of the dead letters, the start of a partition, or the summary of
//! its delayed records. For the same reason, every group that is saved gets a row for its pause, and a
//! resume rewrites that row.
//!
//! This is version 6. Version 5 lacks only the row for a pause, so a group without one is not paused.
//! The first transaction in such a file raises its version, because an older program would ignore
//! that row.
//!
//! A change to any of this needs a new format version, and a new fixture in `tests/fixtures`.

mod chunk;
mod delayed;
mod key;
mod rows;

pub(super) use chunk::{Chunk, ChunkBuilder};
pub(super) use delayed::{DelayKey, DelaySummary, DelayedRow, RemovedRows};
pub(super) use key::{GroupField, Key, TopicField};
pub(super) use rows::{
    GroupRow, PartitionRow, TopicRow, UnsettledRow, WaitingKind, WaitingRow, WithheldRow, corrupt,
    count_ids, parse,
};
