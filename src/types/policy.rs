//! Settings that choose between behaviors.

use std::time::Duration;

use crate::time::Timestamp;

/// Where a group starts reading, or where a seek takes it.
///
/// A target outside the retained records is clamped to the oldest record or to the end of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartAt {
    /// The oldest retained record.
    Earliest,
    /// The end of the log, so that only records published later are delivered.
    Latest,
    /// This offset.
    Offset(u64),
    /// This many records before the end of each partition.
    LastN(u64),
    /// The first record whose timestamp is at or after this time. The topic must have
    /// [timestamps](crate::TopicConfig::timestamps).
    Time(Timestamp),
    /// The offset in the group's [offset store](crate::GroupConfig::offset_store), or the oldest
    /// retained record if the store has none for this log.
    Committed,
}

/// Which records a topic keeps besides those that a group has yet to acknowledge.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum RetentionPolicy {
    /// Keeps the most recent records, up to the capacity, for replay. While the topic has no
    /// groups, new records overwrite the oldest ones, which are counted as dropped.
    ///
    /// An acknowledged payload stays in memory until its slot is overwritten, which can be up to
    /// 768 records after it has left the log. Use [`Unacked`](Self::Unacked) for large payloads.
    #[default]
    Recent,
    /// Keeps records as [`Recent`](Self::Recent) does, but a topic without groups becomes full, so
    /// that the first group can read everything that was published.
    Backlog,
    /// Drops each payload as soon as all groups have acknowledged it and no batch borrows it.
    /// Nothing can be replayed. While the topic has no groups, records are counted as dropped.
    ///
    /// This makes each publish and each ack several times as expensive.
    Unacked,
}

/// What a publish does when its partition is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenFull {
    /// Waits for at most this long.
    Block(Duration),
    DropOldest,
}

/// How a group divides partitions among the members that have no fixed partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Assignor {
    /// Partition `p` goes to member `p % n`, counting the `n` members in the order they joined.
    #[default]
    RoundRobin,
    /// Each member gets a contiguous range of partitions. The sizes differ by at most one.
    Range,
}

impl Assignor {
    /// Returns the index of the member that gets the `index`th of `partitions` partitions.
    pub(crate) fn member_for(self, index: usize, partitions: usize, members: usize) -> usize {
        match self {
            Self::RoundRobin => index % members,
            Self::Range => (index as u64 * members.min(partitions) as u64 / partitions as u64) as _,
        }
    }
}
