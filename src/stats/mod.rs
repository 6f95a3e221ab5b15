//! Counters and gauges for brokers, topics and groups.
//!
//! Reading stats does not stop publishers or consumers. The stats of one group partition are
//! consistent with each other; different partitions and groups are read one after another.
//!
//! # Counts of unfinished records
//!
//! A record is *settled* in a group once the group has finished with it, for example by
//! acknowledging it, dead-lettering it or filtering it out. The group's *committed offset* is that
//! of its oldest unsettled record.
//!
//! | Count | Of a | Counts the records that | Use it to see |
//! |---|---|---|---|
//! | [lag](GroupStats::lag) | group | are at or after the committed offset, settled or not | how far the group is behind |
//! | [unacked](GroupStats::unacked) | group | are not settled | how much work is left |
//! | [in flight](GroupPartitionStats::in_flight) | group | members have received and not settled | what is being processed |
//! | [queued](GroupStats::queued) | group | are neither settled nor in flight, including those that wait for a retry | what waits for a member |
//! | [waiting](GroupPartitionStats::waiting) | group | are in the retry queue | what failures are delaying |
//! | [backlog](PartitionStats::backlog) | partition | the log retains and at least one group still needs from it | how full the partition is |
//!
//! For each group, `lag >= unacked = in flight + queued`. The lag is higher only while records
//! after the oldest unsettled one are settled, as in shared order or with a filter.
//!
//! # Serialization
//!
//! With the `serde` feature, every type here implements `Serialize` and `Deserialize`, and a
//! [`CloseReport`](crate::CloseReport) implements `Serialize`. Enum variants are in snake case,
//! errors are their messages, and a [`Timestamp`] is a number of nanoseconds.

pub(crate) mod close_report;
mod record_error;
pub(crate) mod redrive;
mod waiting;

use std::fmt;
use std::ops::AddAssign;
use std::time::Duration;

pub use crate::error::halt::Halt;
pub use crate::error::status::PartitionStatus;
pub use record_error::RecordError;
pub use redrive::{RedriveRefusal, RedriveReport};
pub use waiting::{Limit, Retry, RetryBlocking};

use crate::error::StorageError;
use crate::error::status::WAITS_FOR_RECEIPTS;
use crate::time::Timestamp;

/// A broker's lifecycle state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum BrokerState {
    /// The broker accepts publishes, topics, groups and members.
    Running,
    /// The broker is closing. It delivers what it has accepted, and only handlers, dead-letter
    /// hooks and outputs can publish.
    Draining,
    /// The broker is closed. Pull consumers can still read the backlog that is in memory, unless
    /// their group is stored.
    Stopped,
}

/// The state of one record in one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum DeliveryState {
    /// The record is waiting to be delivered.
    Pending,
    /// A member has the record and has not settled it.
    InFlight,
    /// The record has failed and will be delivered again after its backoff.
    RetryScheduled,
    /// The record has failed and has [halted](crate::GroupConfig::halt_on_failure) its partition.
    Halted,
    /// A member has acknowledged the record, or [`commit`](crate::Group::commit) has.
    Acked,
    /// The group has finished with the record, but does not know whether it was acknowledged.
    ///
    /// This is the state of a record that the group started after, skipped, lost, dropped or
    /// filtered, or whose dead letter has been removed or can no longer be read. The group does not
    /// remember each of those. An acknowledged record therefore also has this state if the group has
    /// ever dropped or filtered a record of the partition. It can also have this state once it has
    /// left the log, and has it after a restart or a redrive.
    Passed,
    /// The record is in the group's dead-letter queue, or is being moved there. During a redrive, it
    /// has the state of that delivery instead.
    DeadLettered,
}

/// Where a group is in one partition and why, as returned by
/// [`Group::diagnose`](crate::Group::diagnose). It displays as one line.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Diagnosis {
    /// The committed offset, which is that of the oldest unsettled record if there is one.
    pub offset: u64,
    /// The number of records from that offset to the end of the log.
    pub lag: u64,
    /// What that record is waiting for.
    pub status: PartitionStatus,
    /// The member that has the record in flight, or else, in partition order, the member that the
    /// partition is assigned to.
    pub member: Option<String>,
    /// The number of the record's attempts that have failed.
    pub failed_attempts: u32,
    /// Whether the record has been returned without using an attempt, because its handler could
    /// not publish; see [`Failure`](crate::Failure). That repeats for as long as the handler fails
    /// in this way, as it does if it needs more room than the topic has and does not wait. It is
    /// also set if a [`Deduplicator`](crate::dedup::Deduplicator) had the key in progress.
    pub was_deferred: bool,
    /// Whether the record waits because its handler has [postponed](crate::Failure::postpone) it.
    pub is_postponed: bool,
    /// When the record's retry is due, if it is waiting for one.
    pub retry_at: Option<Timestamp>,
    /// The failure, if the status is [`StorageFailed`](PartitionStatus::StorageFailed), or if the
    /// group has stopped at a later record that it cannot read.
    pub storage_error: Option<StorageError>,
    /// Set if a limit keeps new records or due retries from being delivered.
    pub limit: Option<Limit>,
    /// Whether a consumer asks for records, but can get none until its caller has settled the
    /// [receipt](crate::Receipt) of the oldest one. That is normal if other threads are working on the
    /// receipts. A caller that settles them only after its next receive is waiting for itself.
    #[cfg_attr(feature = "serde", serde(default))]
    pub waits_for_receipts: bool,
    /// The number of records in the retry queue.
    pub waiting: u64,
    /// In key order, the number of keys that those records have, or that failing redriven records have.
    pub delayed_keys: u64,
    /// Up to five of the records whose retries are next, with their keys and last errors.
    /// [`Group::retries`](crate::Group::retries) has all of them. If the status is
    /// [`Halted`](PartitionStatus::Halted), they include the record that has caused that.
    pub next_retries: Vec<Retry>,
    /// Set if a record that waits for a retry can delay more than itself and its key.
    pub retry_blocking: Option<RetryBlocking>,
}

impl fmt::Display for Diagnosis {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "offset {}, lag {}", self.offset, self.lag)?;
        if let Some(member) = &self.member {
            write!(f, ", member `{member}`")?;
        }
        write!(f, ": {}", self.status)?;

        if let Some(error) = &self.storage_error {
            write!(f, " ({error})")?;
        }
        if self.was_deferred {
            f.write_str(" (deferred by backpressure)")?;
        }
        if self.is_postponed {
            f.write_str(" (postponed by its handler)")?;
        }

        match self.failed_attempts {
            0 => {}
            1 => f.write_str(" after 1 failed attempt")?,
            attempts => write!(f, " after {attempts} failed attempts")?,
        }

        if let Some(limit) = self.limit {
            write!(f, "; {limit}")?;
        }
        if self.waits_for_receipts {
            write!(f, "; {WAITS_FOR_RECEIPTS}")?;
        }
        if let Some(blocking) = self.retry_blocking {
            write!(f, "; {blocking}")?;
        }
        if self.waiting > 0 {
            write!(f, "; waiting records: {}", self.waiting)?;
        }
        if self.delayed_keys > 0 {
            write!(f, ", delayed keys: {}", self.delayed_keys)?;
        }
        for retry in &self.next_retries {
            write!(f, "; {retry}")?;
        }
        Ok(())
    }
}

/// The stats of a broker.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct BrokerStats {
    /// The broker's lifecycle state.
    pub state: BrokerState,
    /// The topics in name order.
    pub topics: Vec<TopicStats>,
    /// The stats of the directory, if the broker was opened on one.
    pub storage: Option<StorageStats>,
}

/// The stats of the directory of a broker's durable topics. The counts start when it is opened.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct StorageStats {
    /// The number of times that the data file has been synced.
    pub syncs: u64,
    /// The total time of those syncs, in real time.
    pub sync_time: Duration,
    /// The bytes that have been written to the data file.
    pub bytes_written: u64,
    /// The length of the data file, including its free space.
    pub file_bytes: u64,
    /// The records that have been published and are not on disk yet.
    pub unconfirmed: u64,
    /// The operations on the data file that have failed, including reads that succeeded when they
    /// were repeated.
    pub errors: u64,
    /// Whether a read has found a checksum that does not match. A seek past the damage does not
    /// reset this, because the directory cannot be opened again while it has the damaged data.
    pub damaged: bool,
    /// Whether opening has discarded the last transaction of the previous broker. That is normal if
    /// a crash has interrupted it. Otherwise it was damaged, and confirmed records may be missing.
    pub rolled_back: bool,
}

/// The stats of a topic and its groups.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct TopicStats {
    /// The topic's name.
    pub name: String,
    /// The [delayed](crate::Topic::publish_after) records that are not in a partition yet, because
    /// they are not due or it is full.
    pub delayed: u64,
    /// The partitions in index order. This is empty for a remote topic.
    pub partitions: Vec<PartitionStats>,
    /// The groups in name order.
    pub groups: Vec<GroupStats>,
}

/// The stats of one partition's log. All fields count records unless stated otherwise.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct PartitionStats {
    /// The offset of the oldest retained record. `end - start` is at most the capacity, unless the
    /// topic is durable.
    pub start: u64,
    /// The offset of the next record, which is also the number of records published.
    pub end: u64,
    /// The capacity.
    pub capacity: u64,
    /// The lowest committed offset of any group, or `None` if there are no groups. This and the
    /// backlog ignore the records that have been cloned into a retry queue.
    pub min_committed: Option<u64>,
    /// The retained records that some group has not committed. Only on a durable topic can they
    /// exceed the capacity.
    pub backlog: u64,
    /// The highest backlog seen. It is measured after each publish under
    /// [`RetentionPolicy::Unacked`](crate::config::RetentionPolicy::Unacked). Otherwise it is
    /// measured when stats are read and when publishers check for capacity, which includes every
    /// time that they find the partition full.
    pub peak_backlog: u64,
    /// Records that left the log before every group had committed them, or while there were no
    /// groups. A record that is overwritten while it, or an earlier one, is in flight may or may
    /// not be counted.
    pub dropped: u64,
    /// Records that were removed by age, whether or not they had been acknowledged.
    pub expired: u64,
    /// The number of times that a publish waited for capacity.
    pub blocked: u64,
    /// The number of publishes that failed because the partition was full.
    pub rejected: u64,
}

/// What a group has done with its records.
///
/// A record is counted once each time that the group passes it, so these fields and those of
/// [`GroupPartitionStats`] add up in each partition:
///
/// ```text
/// end - start + replayed = acked + dead_lettered + skipped + expired + dropped
///                        + filtered + withheld + unacked
/// ```
///
/// The counters start at zero in each run of a program. Lost records that no member has yet seen as
/// a [gap](crate::Record::gap) are counted again after a restart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Counters {
    /// Records that were acknowledged.
    pub acked: u64,
    /// Records that became dead letters. A later redrive does not lower this.
    pub dead_lettered: u64,
    /// Records that were overwritten before the group got to them, or that a seek passed over.
    pub skipped: u64,
    /// Records that were removed by age before the group got to them.
    pub expired: u64,
    /// Records that the group's own [overflow policy](crate::Overflow) dropped.
    pub dropped: u64,
    /// Records that did not match the group's [filter](crate::GroupConfig::filter).
    pub filtered: u64,
    /// Records that were skipped because an [upstream group](crate::GroupConfig::after) did not
    /// process them.
    pub withheld: u64,
    /// Settled records that a backward seek made unacknowledged again.
    pub replayed: u64,
    /// Retries that were scheduled. A record that fails twice before it succeeds counts twice.
    pub retried: u64,
}

impl Counters {
    /// Returns the number of times that the group has settled a record, in any way.
    pub(crate) fn settled(&self) -> u64 {
        self.acked
            + self.dead_lettered
            + self.skipped
            + self.expired
            + self.dropped
            + self.filtered
            + self.withheld
    }
}

impl AddAssign for Counters {
    fn add_assign(&mut self, other: Self) {
        self.acked += other.acked;
        self.dead_lettered += other.dead_lettered;
        self.skipped += other.skipped;
        self.expired += other.expired;
        self.dropped += other.dropped;
        self.filtered += other.filtered;
        self.withheld += other.withheld;
        self.replayed += other.replayed;
        self.retried += other.retried;
    }
}

/// The stats of a group. Counters belong to the group, so they outlast its members.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct GroupStats {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub name: String,
    /// The sum of the partitions' counters.
    pub counters: Counters,
    /// The sum of the partitions' lag.
    pub lag: u64,
    /// The sum of the partitions' unacknowledged records.
    pub unacked: u64,
    /// The unacknowledged records that are not in flight.
    #[doc(alias = "depth")]
    pub queued: u64,
    /// The number of dead letters in the group's queue.
    pub dead_letters: u64,
    /// The number of dead letters that a full queue has discarded.
    pub dead_letters_evicted: u64,
    /// Whether the group is paused.
    pub paused: bool,
    /// The partitions that a failure has halted, in index order.
    pub halts: Vec<Halt>,
    /// The members in the order they joined.
    pub members: Vec<MemberStats>,
    /// The partitions in index order.
    pub partitions: Vec<GroupPartitionStats>,
}

impl GroupStats {
    /// Returns `true` if every partition satisfies the equation given for [`Counters`]. Anything
    /// else is a bug in this library.
    // This is public for the tests and the loom models.
    #[doc(hidden)]
    pub fn is_consistent(&self) -> bool {
        self.partitions.iter().all(|partition| {
            let counters = &partition.counters;
            partition.end + counters.replayed
                == partition.start + counters.settled() + partition.unacked
        })
    }
}

/// A member of a group and its partitions.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct MemberStats {
    /// The member's name.
    pub name: String,
    /// The partitions that the member reads. An idle member has none.
    pub partitions: Vec<u32>,
    /// Whether the member has exceeded the group's [lease](crate::GroupConfig::lease) and has not
    /// asked for records since.
    pub stalled: bool,
}

/// A group's progress in one partition. `committed <= next <= end` always holds.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct GroupPartitionStats {
    /// The offset at which the group was created or has resumed. The later records that were settled
    /// before a restart or in another process are added to it.
    pub start: u64,
    /// The offset below which every record is settled.
    pub committed: u64,
    /// The lowest offset that is waiting for delivery or redelivery.
    pub next: u64,
    /// The end of the log, or where it was when the group was deleted.
    pub end: u64,
    /// `end - committed`.
    ///
    /// On an in-memory topic this is at most the capacity, with exceptions. A record in the retry
    /// queue can be older, and so can one that publishers [clone](crate::Overflow::DropNewest). A
    /// record may stay in flight or wait for its dead letter after the topic has dropped it. One
    /// publish call that races with a join or a backward seek may still use the capacity that was
    /// free before.
    pub lag: u64,
    /// The records from `committed` to `end` that are not settled.
    pub unacked: u64,
    /// The records that members have received and not settled.
    pub in_flight: u64,
    /// The records in the [retry queue](crate::GroupConfig::max_waiting), including those that are
    /// in flight again.
    pub waiting: u64,
    /// In key order, the number of keys that those records have.
    pub delayed_keys: u64,
    /// The offset below which every record is settled or in the retry queue. If this advances and
    /// `committed` does not, some records keep failing but the group is not stalled.
    pub window_start: u64,
    /// In a group with a lease, the time since the oldest record in flight was delivered.
    pub oldest_unacked_age: Option<Duration>,
    /// The counters.
    pub counters: Counters,
}
