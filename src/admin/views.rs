//! The results of the admin API.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::payload::Payload;
use crate::backend_kind::BackendKind;
use crate::dead_letter::DeadLetterId;
use crate::error::StorageErrorKind;
use crate::policy::DeliveryOrder;
use crate::position::Position;
use crate::stats::{BrokerState, Counters, MemberStats, Retry, StorageStats};
use crate::time::Timestamp;

/// All topics and groups of a broker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Overview {
    /// The time on the broker's clock. Two overviews give rates.
    pub time: Timestamp,
    /// The broker's lifecycle state. That of a directory is `Stopped`.
    pub state: BrokerState,
    /// The stats of the directory, if the broker has one.
    pub storage: Option<StorageStats>,
    /// The current [failures of the storage](crate::Broker::storage_errors), and any
    /// [damage](StorageStats::damaged) that a read has found.
    pub problems: Vec<StorageProblem>,
    /// The topics in name order.
    pub topics: Vec<TopicSummary>,
    /// The groups, ordered by [health](Health), then by topic and then by name.
    pub groups: Vec<GroupSummary>,
}

/// A failure of the directory or of the server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StorageProblem {
    /// The kind of its error, if it is a [`StorageError`](crate::error::StorageError).
    pub kind: Option<StorageErrorKind>,
    /// What has happened, as one or two sentences.
    pub message: String,
    /// What an operator can do about it, if that is known.
    pub remedy: Option<String>,
}

/// The totals of a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TopicSummary {
    /// The topic's name.
    pub name: String,
    /// Where it keeps its records.
    pub backend: BackendKind,
    /// The number of its partitions.
    pub partitions: u32,
    /// The number of its groups.
    pub groups: u64,
    /// The number of records that have ever been published to it.
    pub published: u64,
    /// The number of those that it still has.
    pub retained: u64,
    /// The [delayed](crate::Topic::publish_after) records that are not in a partition yet.
    pub delayed: u64,
    /// Whether a partition is full, so that a publish to it waits or fails.
    pub is_full: bool,
}

/// A topic and its partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct TopicDescription {
    /// The totals.
    pub summary: TopicSummary,
    /// The offsets of each partition's retained records.
    pub partitions: Vec<Range<u64>>,
    /// Whether the keys of its records can be shown and searched. That needs a running program
    /// whose topic has a key function.
    pub has_keys: bool,
    /// Present if the topic [drops its finished records](crate::TopicConfig::retention) and refuses
    /// to replay. It is the library's explanation, which says how to change that.
    pub replay_refusal: Option<String>,
    /// Whether its [retention](crate::config::RetentionPolicy::Unacked) is `Unacked`. It then drops
    /// its finished records too, but does not refuse a seek into the past.
    #[serde(default)]
    pub retains_only_unacked: bool,
}

/// How a group is doing. The states that need attention sort first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Health {
    /// A partition has records to deliver and makes no progress. That excludes one whose members
    /// are only busy with other partitions.
    Stalled,
    /// Some records have failed and wait for a retry, while others are delivered.
    Retrying,
    /// The group is paused.
    Paused,
    /// The group has unsettled records in a directory that no program has open.
    Stopped,
    /// The group would be healthy, but has dead letters to redrive or delete. A partition
    /// never has this state.
    DeadLetters,
    /// Some records are [postponed](crate::Failure::postpone), and none waits after a failure. This
    /// is healthy.
    Postponed,
    /// The group has unsettled records, and is not known to be stalled.
    Working,
    /// Every record is settled.
    Idle,
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Stalled => "stalled",
            Self::Retrying => "retrying",
            Self::Paused => "paused",
            Self::Stopped => "stopped",
            Self::DeadLetters => "dead letters",
            Self::Postponed => "postponed",
            Self::Working => "working",
            Self::Idle => "idle",
        })
    }
}

/// Why a partition is [stalled](Health::Stalled), for programs. People get a sentence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum StallCause {
    /// No member reads the partition, in this process or in another.
    NoMember,
    /// A member has had this record in flight for too long.
    SlowHandler(Position),
    /// This record keeps failing, and the later ones wait for it.
    FailingRecord(Position),
    /// The failure of this record has [halted](crate::GroupConfig::halt_on_failure) the partition.
    /// The partition's diagnosis has the error.
    Halted(Position),
    /// The retry queue has reached one of its limits.
    RetryQueueFull,
    /// The group publishes to a topic that is full.
    Backpressure,
    /// An [upstream group](crate::GroupConfig::after) makes no progress.
    Upstream,
    /// The next record cannot be stored or read.
    StorageFailed(StorageErrorKind),
    /// None of the other causes is known to apply.
    Other,
}

/// The totals of a group, and its place among the topics and groups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupSummary {
    /// The topic's name.
    pub topic: String,
    /// The group's name.
    pub name: String,
    /// The health of the partition that needs attention most, or [`Health::DeadLetters`].
    pub health: Health,
    /// The reason for that health, as one or two sentences.
    pub reason: String,
    /// The cause, if the health is `Stalled`.
    pub stall_cause: Option<StallCause>,
    /// Set while a partition has records to deliver or in flight and has not been seen to make
    /// progress. It is the time since this [`Admin`](crate::admin::Admin) first saw that state.
    pub unchanged_for: Option<Duration>,
    /// The group's [lag](crate::stats::GroupStats::lag).
    pub lag: u64,
    /// The records that are not settled.
    pub unacked: u64,
    /// The records that members have received and not settled.
    pub in_flight: u64,
    /// The records in the retry queue, including the redriven ones that wait for a retry.
    pub waiting: u64,
    /// In key order, the number of keys that those records have.
    pub delayed_keys: u64,
    /// The number of its dead letters.
    pub dead_letters: u64,
    /// Present if it cannot redrive, because another group runs after it. It is the library's
    /// explanation, which says what to do instead.
    pub redrive_refusal: Option<String>,
    /// What the group has done with its records, in this process.
    pub counters: Counters,
    /// The number of its members in this process.
    pub members: u64,
    /// Whether it is paused.
    pub paused: bool,
    /// The groups of the same topic that it runs [after](crate::GroupConfig::after).
    pub after: Vec<String>,
    /// The topics for which it has an [output](crate::Group::output).
    pub outputs: Vec<String>,
    /// Whether backpressure starts here: the group keeps its topic full, and is not itself waiting
    /// for another group or for a full topic.
    pub starts_backpressure: bool,
}

/// A group with its members and partitions.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GroupDescription {
    /// The time on the broker's clock.
    pub time: Timestamp,
    /// The totals.
    pub summary: GroupSummary,
    /// How its members share the records.
    pub order: DeliveryOrder,
    /// Whether an operator's [pause](crate::admin::Admin::pause) of it survives a restart.
    pub stores_pause: bool,
    /// Whether it is known to have a [filter](crate::GroupConfig::filter). A directory does not
    /// store that.
    #[serde(default)]
    pub has_filter: bool,
    /// Its members in this process, in the order they joined.
    pub members: Vec<MemberStats>,
    /// Its partitions in index order.
    pub partitions: Vec<PartitionDescription>,
}

/// A group's progress in one partition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct PartitionDescription {
    /// The partition's index.
    pub partition: u32,
    /// On a remote topic, the name of the process that owns it, if one does.
    pub owner: Option<String>,
    /// How the group is doing in it.
    pub health: Health,
    /// The reason for that health, as one or two sentences.
    pub reason: String,
    /// The cause, if the health is `Stalled`.
    pub stall_cause: Option<StallCause>,
    /// The offset below which every record is settled.
    pub committed: u64,
    /// The end of the log.
    pub end: u64,
    /// The records that are not settled.
    pub unacked: u64,
    /// The records that members have received and not settled.
    pub in_flight: u64,
    /// The records in the retry queue, including the redriven ones that wait for a retry. If another
    /// process owns the partition, this counts only unsettled records that have failed themselves,
    /// because the server does not know the keys.
    pub waiting: u64,
}

/// Some consecutive records of a partition, or those of them that have one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecordPage {
    /// The offsets of all records that the partition retains.
    pub retained: Range<u64>,
    /// The records in offset order. Those before `retained` wait for a retry or are redriven.
    pub records: Vec<RecordView>,
    /// The offset at which the next page starts.
    pub next: u64,
}

/// A record of any type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct RecordView {
    /// Its partition and offset.
    pub position: Position,
    /// The time of its publish, if the topic has timestamps.
    pub timestamp: Option<Timestamp>,
    /// The first 128 characters of its key, if it has one and its value is available.
    pub key: Option<String>,
    /// Its value.
    pub payload: Payload,
}

/// A key whose records wait for the retry of the oldest one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DelayedKey {
    /// That record, with the key and its last error.
    pub oldest: Retry,
    /// The number of the key's records in the retry queue, including that one.
    pub waiting: u64,
}

/// A [`DeadLetter`](crate::DeadLetter) of any type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeadLetterView {
    /// Its id in its group.
    pub id: DeadLetterId,
    /// The record's partition and offset.
    pub position: Position,
    /// The first 128 characters of the record's key, if it has one and its value is available.
    pub key: Option<String>,
    /// The number of deliveries that failed.
    pub attempts: u32,
    /// The [kind](crate::DeadLetter::kind) of the last error.
    pub error_kind: String,
    /// The first 4,096 bytes of the messages of that error and its causes.
    pub error: String,
    /// The time of the last failure.
    pub failed_at: Timestamp,
    /// The record's value.
    pub payload: Payload,
}

/// A stored [delayed](crate::Topic::publish_after) record of any type.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DelayedRecordView {
    /// The partition that it will be published to.
    pub partition: u32,
    /// The wall time at which it is due.
    pub due: Timestamp,
    /// How often a broker has failed to decode it since then.
    pub failures: u32,
    /// Its value.
    pub payload: Payload,
}
