//! What a directory or a server has stored about its topics and groups.
#![cfg_attr(
    not(feature = "admin"),
    allow(unreachable_pub, reason = "`admin` exports them")
)]

use std::ops::Range;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::backend_kind::BackendKind;
use crate::policy::{DeliveryOrder, Overflow};

/// A topic as a directory or a server has stored it, whether or not a program has declared it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoredTopicInfo {
    /// The topic's name.
    pub name: String,
    /// Where it is stored.
    pub backend: BackendKind,
    /// The name of its codec.
    pub codec: String,
    /// The name and the version of its schema.
    pub schema: Option<(String, u32)>,
    /// Its `max_disk_bytes`.
    pub max_disk_bytes: Option<u64>,
    /// Its [`max_age`](crate::TopicConfig::max_age).
    pub max_age: Option<Duration>,
    /// The offsets of the stored records in each partition.
    pub partitions: Vec<Range<u64>>,
    /// In a directory, the space that the records of all partitions use, as `max_disk_bytes` counts
    /// it. This includes an allowance for overhead, so the sum for all topics can exceed the file's
    /// size.
    pub disk_bytes: Option<u64>,
    /// The number of its [delayed](crate::Topic::publish_after) records.
    pub delayed: u64,
    /// Its groups in name order.
    pub groups: Vec<StoredGroupInfo>,
}

/// A group as a directory or a server has stored it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct StoredGroupInfo {
    /// The group's name.
    pub name: String,
    /// Its order, unless a server has not stored its settings yet.
    pub order: Option<DeliveryOrder>,
    /// Its overflow policy, if it has one of its own.
    pub overflow: Option<Overflow>,
    /// Its committed offset in each partition.
    pub committed: Vec<u64>,
    /// On a server, the name of the process that has claimed each partition, which may have died
    /// since. In a directory, this is empty.
    pub owners: Vec<Option<String>>,
    /// The number of stored records that it has not settled. This can be too high if retention has
    /// removed some of them.
    pub unacked: u64,
    /// In a directory, the number of its dead letters.
    pub dead_letters: Option<u64>,
}
