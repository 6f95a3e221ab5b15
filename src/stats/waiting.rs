//! What the stats and the diagnosis say about the records that wait for a retry.

use std::fmt;

use crate::position::Position;
use crate::time::Timestamp;

/// An unsettled record that has failed or is postponed, or that waits behind such a record of its key.
///
/// [`Group::retries`](crate::Group::retries) returns these. It displays as one line.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[non_exhaustive]
pub struct Retry {
    /// The record's partition and offset.
    pub position: Position,
    /// The first 128 characters of its [key](crate::config::RecordKey::describe). This is `None` if
    /// it has none, or the key is not known without reading the record from storage.
    pub key: Option<String>,
    /// The number of its attempts that have failed.
    pub failed_attempts: u32,
    /// When its retry is due. This is `None` while it is in flight, waits for its key or is halted.
    pub retry_at: Option<Timestamp>,
    /// Whether it has [halted](crate::GroupConfig::halt_on_failure) its partition.
    pub is_halted: bool,
    /// Whether its handler has [postponed](crate::Failure::postpone) it, and it has not failed since.
    pub is_postponed: bool,
    /// The [kind](crate::DeadLetter::kind) of its last error.
    pub error_kind: Option<String>,
    /// The first 512 bytes of the messages of that error and its causes.
    pub error: Option<String>,
}

impl fmt::Display for Retry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.position)?;

        // The key and the error are untrusted, and can have line breaks.
        if let Some(key) = &self.key {
            write!(f, ", key {key:?}")?;
        }

        if self.is_postponed {
            return f.write_str(", postponed");
        }

        let plural = if self.failed_attempts == 1 { "" } else { "s" };
        write!(f, ", {} failed attempt{plural}", self.failed_attempts)?;

        match &self.error {
            Some(error) => write!(f, ": {error:?}"),
            None => Ok(()),
        }
    }
}

/// A limit that keeps a group from receiving the new records of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum Limit {
    /// The group's [`max_in_flight`](crate::GroupConfig::max_in_flight), which has this value.
    MaxInFlight(u64),
    /// The group's [`max_waiting`](crate::GroupConfig::max_waiting), which has this value.
    MaxWaiting(u64),
    /// The fixed limit of a remote topic for the bytes of the waiting records, which has this
    /// value.
    MaxBytes(u64),
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::MaxInFlight(max) => write!(f, "`max_in_flight` ({max}) is reached"),
            Self::MaxWaiting(max) => write!(f, "`max_waiting` ({max}) is reached"),
            Self::MaxBytes(max) => {
                write!(
                    f,
                    "the waiting records have reached their limit of {max} bytes"
                )
            }
        }
    }
}

/// The reason why a record that waits for a retry can delay records of other keys, or publishers.
///
/// Apart from these, such a record delays publishers once a durable topic has reached its
/// `max_disk_bytes` behind it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum RetryBlocking {
    /// The later records of the partition must wait, because the group is in partition order or
    /// [halts](crate::GroupConfig::halt_on_failure) at a failure.
    PartitionOrder,
    /// The record could not be cloned, so it keeps its slot. The group was created without `Clone`,
    /// or the clone has panicked.
    NoClone,
    /// The record waits in an upstream group, and this stage cannot pass it.
    Upstream,
}

impl fmt::Display for RetryBlocking {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::PartitionOrder => "the later records of the partition wait for a retry",
            Self::NoClone => "a waiting record keeps its slot, because it cannot be cloned",
            Self::Upstream => "that record waits for a retry in the upstream group",
        })
    }
}
