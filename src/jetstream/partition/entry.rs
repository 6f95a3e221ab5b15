//! The entry in which the server keeps a group's owner and progress in one partition.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::backend::Backlog;
use crate::jetstream::checkpoint::StoredCheckpoint;
use crate::jetstream::requests::Request;
use crate::jetstream::streams::RecordId;

/// The value of a partition's key in the bucket.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(in crate::jetstream) struct Entry {
    /// The id of the session that may commit.
    pub(in crate::jetstream) owner: Option<String>,
    pub(in crate::jetstream) committed: u64,
    /// The last record that is settled or in the checkpoint, or a later one (invariant 6).
    pub(super) last_record: Option<RecordId>,
    /// The records from that offset on, if some have failed or are settled. It may be invalid.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) checkpoint: Option<StoredCheckpoint>,
    /// What processes have [asked](crate::jetstream::requests) the owner to do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) requests: Vec<Request>,
    /// A random id, which each seek replaces.
    pub(super) epoch: String,
    /// The stream that the offset refers to.
    pub(in crate::jetstream) log_id: String,
}

impl Entry {
    /// Returns the checkpoint, unless it is invalid. Ignoring it then only repeats records.
    pub(in crate::jetstream) fn checkpoint(&self) -> Option<&StoredCheckpoint> {
        let checkpoint = self.checkpoint.as_ref();

        checkpoint.filter(|checkpoint| checkpoint.is_valid(self.committed))
    }

    /// Returns what the group has left of a stream that has the records `bounds`.
    pub(in crate::jetstream) fn backlog(&self, bounds: Range<u64>) -> Backlog {
        let settled = self.checkpoint().map(StoredCheckpoint::settled);
        let settled = settled.unwrap_or_default();

        // Retention may have removed the oldest unsettled records.
        let first = self.committed.max(bounds.start);
        let start = settled.get(&first).map_or(first, |offsets| offsets.end);

        Backlog {
            offsets: start..bounds.end,
            settled,
        }
    }

    pub(super) fn has(&self, commit: &Commit) -> bool {
        self.committed == commit.offset && self.checkpoint == commit.checkpoint
    }
}

/// The progress to store in the entry.
pub(super) struct Commit {
    pub(super) offset: u64,
    pub(super) last_record: Option<RecordId>,
    pub(super) checkpoint: Option<StoredCheckpoint>,
    /// The window's number of changes when the commit was prepared.
    pub(super) changes: u64,
}
