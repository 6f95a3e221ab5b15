//! What a process knows about a partition: its assignment, its ownership and its errors.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use async_nats::Subject;
use tokio::runtime::Handle;

use super::entry::{Commit, Entry};
use crate::backend::group::PartitionHandle;
use crate::error::StorageError;
use crate::group::GroupState;
use crate::jetstream::buffer::{Buffer, Generation, SessionDeadline};
use crate::jetstream::control::Control;
use crate::jetstream::dead_letters::DeadLetterStream;
use crate::jetstream::dependents::{GroupId, Publishes};
use crate::jetstream::outbox::Outboxes;
use crate::jetstream::redrive::Redrives;
use crate::jetstream::streams::{PartitionStream, Streams};
use crate::jetstream::tasks::{AbortOnDrop, BackgroundError};
use crate::log::Log;
use crate::sync::Mutex;

/// What the partitions of a group have in common.
pub(in crate::jetstream) struct Shared {
    pub(in crate::jetstream) group: Arc<GroupState>,
    pub(in crate::jetstream) streams: Arc<Streams>,
    pub(in crate::jetstream) outboxes: Arc<Outboxes>,
    pub(in crate::jetstream) dead_letters: Arc<DeadLetterStream>,
    pub(in crate::jetstream) sessions_key: Subject,
    pub(in crate::jetstream) runtime: Handle,
}

impl Shared {
    pub(super) fn needed_publishes(&self) -> Publishes {
        Publishes::NeededBy(GroupId::of(Arc::as_ptr(&self.group)))
    }

    pub(super) fn failed_publishes(&self) -> u64 {
        self.outboxes.failures(self.needed_publishes())
    }
}

/// The part of the process's assignment that concerns one partition.
#[derive(Clone, Default, PartialEq)]
pub(in crate::jetstream) struct Placement {
    pub(in crate::jetstream) session: Option<Arc<str>>,
    pub(in crate::jetstream) is_assigned: bool,
}

/// The state of the local group in a partition at one moment.
pub(super) struct LocalProgress {
    /// Whether no delivery is in flight.
    pub(super) is_idle: bool,
    pub(super) changes: u64,
}

pub(super) struct Ownership {
    /// The last state of the entry that this process knows, and when it learned it.
    pub(super) revision: u64,
    pub(super) entry: Entry,
    pub(super) verified: Instant,
    /// A task that returns a commit once invariant 4 allows it.
    pub(super) next_commit: Option<AbortOnDrop<Result<Option<Commit>, StorageError>>>,
    /// The last commit that such a task has returned.
    pub(super) committable: Commit,
    /// The window's number of changes when the buffer was last trimmed.
    pub(super) trimmed: u64,
    /// How many publishes that the group depends on had failed before the first delivery.
    pub(super) failed_publishes: u64,
    pub(super) redrives: Redrives,
    pub(super) control: Control,
    pub(super) generation: Generation,
    pub(super) _reader: AbortOnDrop,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) ownership: Option<Ownership>,
    /// Since when the ownership has differed from the assignment.
    pub(super) handover_start: Option<Instant>,
    /// Set when the entry may have changed, until the owner has read or written it.
    pub(super) must_verify: bool,
}

pub(in crate::jetstream) struct Partition {
    pub(super) shared: Arc<Shared>,
    pub(super) index: u32,
    pub(super) key: Subject,
    pub(super) buffer: Arc<Buffer>,
    pub(in crate::jetstream) assignment: tokio::sync::watch::Sender<Placement>,
    /// This lock is held during requests. A cancelled operation leaves the same state as a failed
    /// one.
    pub(super) state: tokio::sync::Mutex<State>,
    /// The window's number of changes in the commit that the server has, while this process owns
    /// the partition.
    pub(super) stored_changes: Mutex<Option<u64>>,
    /// Set when a heartbeat has reported a seek. Only the connection's thread uses it.
    pub(super) has_seek: AtomicBool,
    pub(super) commit_error: BackgroundError,
    pub(super) fetch_error: Arc<BackgroundError>,
    /// Set when another process has moved the group to a new stream with the same name.
    pub(in crate::jetstream) obsolete: OnceLock<StorageError>,
}

impl Partition {
    pub(in crate::jetstream) fn new(shared: Arc<Shared>, index: u32, buffer: Arc<Buffer>) -> Self {
        Self {
            key: shared.streams.key(&shared.group.name, index),
            shared,
            index,
            buffer,
            assignment: tokio::sync::watch::Sender::default(),
            state: tokio::sync::Mutex::default(),
            stored_changes: Mutex::default(),
            has_seek: AtomicBool::new(false),
            commit_error: BackgroundError::default(),
            fetch_error: Arc::default(),
            obsolete: OnceLock::new(),
        }
    }

    pub(in crate::jetstream) fn stream(&self) -> &PartitionStream {
        &self.shared.streams.partitions[self.index as usize]
    }

    pub(super) fn log(&self) -> &Log {
        self.shared.group.partition(self.index).log()
    }

    pub(in crate::jetstream) fn set_deadline(&self, deadline: Option<SessionDeadline>) {
        self.buffer.set_deadline(self.log(), deadline);
    }

    /// Makes the owner's next step check its entry.
    pub(in crate::jetstream) fn request_verification(&self) {
        self.has_seek.store(true, Relaxed);
    }

    pub(super) fn stored_changes(&self) -> Option<u64> {
        *self.stored_changes.lock()
    }

    pub(in crate::jetstream) fn is_assigned(&self) -> bool {
        self.assignment.borrow().is_assigned
    }

    pub(in crate::jetstream) fn is_owned(&self) -> bool {
        self.stored_changes().is_some()
    }

    /// Returns `true` if records have been settled or have failed since the last commit.
    pub(in crate::jetstream) fn has_uncommitted(&self) -> bool {
        self.stored_changes()
            .is_some_and(|stored| stored < self.progress().changes)
    }

    /// Returns `true` if this process owns the partition, and fails to fetch or to decode a record.
    pub(in crate::jetstream) fn is_unreadable(&self) -> bool {
        let view = self.shared.group.partition(self.index);
        let is_undecodable = || view.storage_error_to_report().is_some();

        self.is_owned() && (self.fetch_error.get().is_some() || is_undecodable())
    }

    pub(in crate::jetstream) fn errors(&self) -> Vec<StorageError> {
        let mut errors = Vec::from_iter(self.commit_error.get());

        // The reader ends with the ownership, and then nothing clears its last error.
        if self.is_owned() {
            errors.extend(self.fetch_error.get());
        }

        errors.extend(self.obsolete.get().cloned());
        errors
    }

    pub(super) fn handle(&self) -> PartitionHandle<'_> {
        PartitionHandle::new(&self.shared.group, self.index)
    }

    pub(super) fn progress(&self) -> LocalProgress {
        self.handle().read(|state| LocalProgress {
            is_idle: state.is_idle(),
            changes: state.version().changes(),
        })
    }
}
