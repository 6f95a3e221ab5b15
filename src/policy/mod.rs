//! Settings that choose between behaviors.

pub(crate) mod retry;
#[cfg(feature = "admin")]
pub(crate) mod seek_plan;
mod timing;

use std::time::Duration;

use crate::time::Timestamp;
pub(crate) use retry::RetryPolicy;
pub(crate) use timing::Timing;

/// Where a group starts reading, or where a seek takes it.
///
/// Once a group has had a member, a topic in memory refuses a target in the past, unless it has a
/// [retention policy](crate::TopicConfig::retention).
///
/// Any other target outside the retained records is clamped to the oldest record or to the end of the
/// log, except that a new group cannot start at an [`Offset`](Self::Offset) beyond the end.
///
/// # Examples
///
/// ```
/// # use ringlog::*;
/// # let broker = Broker::new();
/// let config = TopicConfig::<u32>::new().retention(config::RetentionPolicy::Recent);
/// let jobs = broker.create_topic("jobs", config)?;
/// jobs.publish_batch(&mut (0..10).collect())?;
/// let recent = jobs.group("recent", GroupConfig::new(StartAt::LastN(3)))?;
/// assert_eq!(recent.lag()?, 3);
/// # Ok::<(), Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum StartAt {
    /// The oldest retained record.
    Earliest,
    /// The end of the log, so that only records published later are delivered.
    Latest,
    /// This offset. If it is no longer retained, a new group counts the records that it has missed
    /// as a [gap](crate::Record::gap). If it is beyond the end of any partition, creating the group
    /// fails with [`Error::OffsetOutOfRange`](crate::Error::OffsetOutOfRange). A wildcard
    /// subscription also covers future topics, so it rejects every offset but 0.
    Offset(u64),
    /// This many records before the end of each partition.
    LastN(u64),
    /// The first record whose timestamp is at or after this time. The topic must have
    /// [timestamps](crate::TopicConfig::timestamps).
    ///
    /// For a topic in memory, take the time from [`Broker::now`](crate::Broker::now). A durable or
    /// remote topic stores the wall clock's time, from which the broker's clock can drift, so convert
    /// a `SystemTime` with `Timestamp::from`.
    Time(Timestamp),
    /// The offset in the group's [offset store](crate::GroupConfig::offset_store), or the oldest
    /// retained record if the store has none for this log. A new group counts the records that
    /// the log has lost since that offset as a [gap](crate::Record::gap).
    ///
    /// On a durable topic, only a seek needs an offset store. Without one, a new group resumes at
    /// the topic's own stored offset, or starts at the oldest record.
    Committed,
}

/// How the members of a group share the records of a partition.
///
/// # Examples
///
/// A work queue, in which the other records pass one that is slow or fails:
///
/// ```
/// use ringlog::{Broker, GroupConfig, DeliveryOrder, TopicConfig};
///
/// let broker = Broker::new();
/// let jobs = broker.create_topic("jobs", TopicConfig::<&str>::new())?;
/// let workers = jobs.group("workers", GroupConfig::earliest().order(DeliveryOrder::Shared))?;
/// let (mut first, mut second) = (workers.consumer("first")?, workers.consumer("second")?);
/// jobs.publish_batch(&mut vec!["slow", "quick"])?;
///
/// let slow = first.recv(1)?;
/// second.recv(1)?.ack()?;
/// slow.ack()?;
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum DeliveryOrder {
    /// Each partition is assigned to one member, which receives its records in order. A retry
    /// delays the rest of the partition.
    #[default]
    Partition,
    /// Any member can receive any record, oldest first. Retries that are due alternate with the
    /// other deliveries.
    ///
    /// A record that waits for a retry moves to the retry queue, where it delays no other record
    /// until [`max_waiting`](crate::GroupConfig::max_waiting) is reached. In memory, any other
    /// unsettled record holds its slot, so publishers wait once they are a full partition ahead of
    /// it. A group that [halts](crate::GroupConfig::halt_on_failure) has no retry queue, and stops
    /// at a failure instead.
    #[doc(alias = "work_queue")]
    Shared,
    /// As [`Shared`](Self::Shared), but a record is delivered only when all earlier records of its
    /// [key](crate::TopicConfig::key) are settled. A batch therefore has at most one record of each
    /// key. Records whose key is `None` are not ordered. The topic must have a key function, even
    /// if it has only one partition.
    ///
    /// A key that fails or is slow does not keep an idle member from the other keys, until
    /// [`max_waiting`](crate::GroupConfig::max_waiting) records wait in its partition. One key with
    /// that many stops the others. Keys are compared by a 64-bit hash.
    #[doc(alias = "key_shared")]
    Key,
}

/// A group's own limit on the records that wait for it in each partition, and what happens to a
/// record that exceeds it.
///
/// The limit is exact. It must be at least 1, and the limit plus a member's
/// [prefetch](crate::config::MemberConfig::prefetch), which is normally 1, must not exceed the
/// topic's capacity. The limit counts records that have never been delivered. In
/// [key order](DeliveryOrder::Key), the records behind a busy or failing key do not count. Dropped
/// records are counted in [`Counters::dropped`](crate::stats::Counters::dropped) and reported as the
/// [gap](crate::Record::gap) of the group's next record, if there is one. They remain available to other
/// groups. The stats of a stalled group count a record as queued until its filter has seen it, so they
/// can exceed the limit.
///
/// # Examples
///
/// ```
/// use ringlog::{Broker, GroupConfig, Overflow, TopicConfig};
///
/// let broker = Broker::new();
/// let prices = broker.create_topic("prices", TopicConfig::<u32>::new())?;
/// let screen = prices.group("screen", GroupConfig::latest().overflow(Overflow::DropOldest(2)))?;
/// prices.publish_batch(&mut vec![101, 102, 103, 104, 105])?;
///
/// let mut consumer = screen.consumer("window")?;
/// let batch = consumer.recv(10)?;
/// assert_eq!(batch.iter().map(|price| *price).collect::<Vec<_>>(), [104, 105]);
/// assert_eq!(batch.gap(), 3);
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum Overflow {
    /// Publishers wait, for as long as [the topic allows](crate::TopicConfig::block_when_full). The
    /// topic must not [overwrite its oldest records](crate::TopicConfig::overwrite_oldest), and a
    /// group with this policy must not have a filter if it runs after another group.
    Block(usize),
    /// The oldest waiting record is dropped, so publishers do not wait for this group to receive
    /// records. A record that waits for its key is also dropped if the topic overwrites it.
    ///
    /// The group cannot halt. If the topic overwrites a failed record before its retry, that becomes a
    /// [dead letter](crate::DeadLetter), which the group's hook or the close reports. It may lack its payload.
    ///
    /// If the group filters, publishers instead clone its records, as they do for
    /// [`DropNewest`](Self::DropNewest). Such a group cannot seek.
    DropOldest(usize),
    /// The new record is dropped, so publishers do not wait for this group to receive records.
    ///
    /// The group cannot halt. A record that still waits for a retry when the broker closes is part of
    /// the backlog that the group may drop.
    ///
    /// If the group falls a whole partition behind, a publisher clones the records that it still
    /// needs before overwriting them, so the payload must be `Clone`. A record is counted as
    /// dropped if there is no memory for the clone, or if its `clone` panics or keeps publishing
    /// records that need further clones. Cloning is one of the cases in which a publish
    /// [can be held up](crate::Topic#progress). The clones are not dropped as each is acknowledged,
    /// but together, at the latest when the group has caught up.
    ///
    /// One publish can clone the whole queue of every group that has stalled, and each group has its
    /// own clones. Keep the limit small, and wrap a large payload in an `Arc`.
    ///
    /// With [`max_age`](crate::TopicConfig::max_age), the choice of records is approximate: if
    /// queued records expire while the group is not in use, their places go to the next ones in
    /// the log, even if those arrived while the queue was full.
    ///
    /// The group must start at [`StartAt::Latest`], and cannot seek.
    DropNewest(usize),
}

impl Overflow {
    pub(crate) fn capacity(self) -> u64 {
        match self {
            Self::Block(capacity) | Self::DropOldest(capacity) | Self::DropNewest(capacity) => {
                capacity as u64
            }
        }
    }
}

/// Which records a topic keeps besides those that a group has yet to acknowledge.
///
/// [`TopicConfig::retention`](crate::TopicConfig::retention) says what a topic does without a policy.
/// That differs from the `Default` of this type, which is [`Recent`](Self::Recent).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub enum RetentionPolicy {
    /// Keeps the most recent records, up to the capacity, for replay. While the topic has no
    /// groups, new records overwrite the oldest ones, which are counted as dropped.
    ///
    /// An acknowledged payload stays in memory until its slot is overwritten, which can be up to
    /// 768 records after it has left the log, or 3,072 with a [`Producer`](crate::Producer).
    /// Choose a small [capacity](crate::TopicConfig::capacity) for large payloads, and put nothing in a
    /// payload that another thread waits for, such as a permit.
    ///
    /// Slots are allocated in blocks of up to 256, or 1,024 with a `Producer`. If publishers lap a
    /// reader that holds a batch, or whose handler is running, the blocks of those records keep all
    /// of their payloads. When the reader has let go, later publishes drop the payloads of one such
    /// block for each block that they fill, until the topic keeps at most one block more than before.
    /// A topic with a [factory](crate::TopicConfig::factory) keeps them all.
    #[default]
    Recent,
    /// Keeps records as [`Recent`](Self::Recent) does, but a topic without groups becomes full, so
    /// that the first group can read everything that was published.
    ///
    /// A durable or remote topic keeps those records in storage. A durable one becomes full only at
    /// its `max_disk_bytes`.
    Backlog,
    /// Drops each payload when a topic [without a policy](crate::TopicConfig::retention) would, and
    /// also when a publish overwrites it. It keeps nothing for a first group either: while the topic has
    /// no groups, records are counted as dropped. A start or a seek in the past is not refused, but
    /// begins at the oldest record that some group still needs.
    ///
    /// On a durable topic it also applies to the disk. A record is removed from there when the acks of
    /// all groups are saved, including those of stored groups that are not declared. Records leave in
    /// order and in blocks of up to 64 KiB, and none does while the topic has no stored group. A remote
    /// topic rejects it.
    Unacked,
}

/// What a publish does when its partition is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WhenFull {
    /// Waits for at most this long.
    Block(Duration),
    /// Overwrites the oldest record.
    OverwriteOldest,
}

impl WhenFull {
    /// This must far exceed the stalls that the other defaults allow: 1.5 seconds of retries in
    /// partition order, and a session timeout of 10 seconds on a remote topic.
    pub(crate) const DEFAULT: Self = Self::Block(Duration::from_secs(30));
}

/// How a group divides partitions among the members that have no fixed partitions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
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
            Self::Range => {
                // Surplus members get no partition. The product may not fit in 32 bits.
                let active_members = members.min(partitions) as u64;
                (index as u64 * active_members / partitions as u64) as usize
            }
        }
    }
}
