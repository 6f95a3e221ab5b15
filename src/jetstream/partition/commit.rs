//! How an owner stores its group's progress, and releases the partition in a handover.
//!
//! The same step reads the entry, and so notices a seek or another process's claim.

use std::mem;
use std::time::{Duration, Instant};

use tokio::time::timeout;

use super::entry::{Commit, Entry};
use super::ownership::Start;
use super::state::{Ownership, Partition, State};
use crate::error::{StorageError, StorageErrorKind};
use crate::jetstream::checkpoint::{Snapshot, StoredCheckpoint};
use crate::jetstream::streams::RecordId;
use crate::jetstream::tasks::{AbortOnDrop, POLL_INTERVAL};

/// An owner that has no reason to expect a change reads its entry once in this many heartbeats. That
/// reveals a deleted key, or a seek whose process has died before it could announce it.
const HEARTBEATS_PER_IDLE_READ: u32 = 60;

impl Partition {
    /// Commits the group's progress. During a handover, this also releases the partition once all
    /// deliveries are settled and committed, or after the session timeout.
    pub(super) async fn commit(&self, state: &mut State) -> Result<(), StorageError> {
        let streams = &self.shared.streams;
        let config = &streams.server.config;
        let own = state.ownership.as_mut().expect("this process is the owner");

        // A handover stops further deliveries, and then waits for those that are in flight.
        self.buffer
            .set_handing_over(self.log(), state.handover_start.is_some());
        own.control.advance(&own.entry.requests);
        let local = self.progress();

        if mem::replace(&mut own.trimmed, local.changes) != local.changes {
            self.buffer.trim_all(&self.shared.group);
        }

        // A failure leaves `committable` as it is, which can still be written.
        let advanced = self.advance_commit(own, local.changes).await;
        let advanced = advanced.and(self.advance_redrives(own).await);

        let is_current = own.committable.changes == local.changes;
        let is_drained = local.is_idle && is_current && !own.redrives.has_settled();
        let handover_timeout = self.handover_timeout(&own.entry, config.session_timeout);
        let is_release = state
            .handover_start
            .is_some_and(|start| is_drained || start.elapsed() >= handover_timeout);

        let mut new = own.entry.clone();
        new.committed = own.committable.offset;
        new.last_record = own.committable.last_record;
        new.checkpoint.clone_from(&own.committable.checkpoint);
        own.redrives.remove_finished(&mut new.requests);
        own.control
            .remove_finished(&mut new.requests, own.committable.changes);

        if is_release || self.has_lost_publish(own) {
            new.owner = None;
        }

        // An owner with nothing to write still reads the entry.
        let read_interval = self.read_interval(state.handover_start.is_some());

        // Not every change of the window changes the entry.
        self.note_if_stored(own);

        let has_changed = new != own.entry;
        let must_verify = state.must_verify || own.verified.elapsed() >= read_interval;
        let written = if has_changed {
            streams.write(&self.key, own.revision, &new).await
        } else if must_verify {
            Ok(None)
        } else {
            return advanced;
        };
        let is_refused = has_changed && matches!(written, Ok(None));

        // Unless the write is known to have succeeded, the entry is read again (invariant 1).
        let (revision, entry) = match written {
            Ok(Some(revision)) => (revision, new),
            _ => match self.read().await {
                Err(error) if error.kind() != StorageErrorKind::Unreachable => {
                    self.revoke(state);
                    return Err(error);
                }
                result => result?,
            },
        };

        // An older revision is from a server that is no longer the leader. After a refused write,
        // the bucket has more likely lost its last revisions in a power failure.
        let is_stale = revision < own.revision && !is_refused;
        if !is_stale {
            state.must_verify = false;
            self.follow_entry(state, revision, entry);
        }

        written.and(advanced)
    }

    /// Continues the redrives, whose dead letters may be deleted once invariant 4 would allow a
    /// commit of their records.
    async fn advance_redrives(&self, own: &mut Ownership) -> Result<(), StorageError> {
        let shared = self.shared.clone();
        let failed_before = own.failed_publishes;

        let outputs = move || {
            let publishes = shared.outboxes.finished(shared.needed_publishes());

            async move {
                publishes.await?;
                Ok(shared.failed_publishes() <= failed_before)
            }
        };
        own.redrives.advance(&own.entry.requests, outputs).await
    }

    /// Returns how often an owner reads its entry while it has nothing to write.
    fn read_interval(&self, is_handing_over: bool) -> Duration {
        let heartbeat_interval = self.shared.streams.server.config.heartbeat_interval();

        // Another process may take the entry over during a handover, or replace it if the stream
        // cannot be read.
        let expects_change = is_handing_over || self.fetch_error.get().is_some();
        if expects_change {
            heartbeat_interval
        } else {
            heartbeat_interval * HEARTBEATS_PER_IDLE_READ
        }
    }

    /// Notes that `own.committable` is stored, if the entry has it.
    fn note_if_stored(&self, own: &Ownership) {
        if own.entry.has(&own.committable) {
            *self.stored_changes.lock() = Some(own.committable.changes);
        }
    }

    /// Returns `true` if a publish has failed that may be the result of a record which this owner
    /// has delivered. The partition must then be released, so that the next claim delivers the
    /// record again (invariant 4).
    fn has_lost_publish(&self, own: &Ownership) -> bool {
        self.shared.failed_publishes() > own.failed_publishes
    }

    /// Makes the ownership agree with the entry that the server has.
    fn follow_entry(&self, state: &mut State, revision: u64, entry: Entry) {
        let own = state.ownership.as_mut().expect("this process is the owner");

        if entry.owner != own.entry.owner {
            // This process has released the partition, or another one has claimed it.
            self.revoke(state);
        } else if entry.epoch != own.entry.epoch {
            // Some process has moved the group with a seek.
            self.start(state, revision, entry, Start::Seek);
        } else {
            own.revision = revision;
            own.entry = entry;
            own.verified = Instant::now();
            self.note_if_stored(own);
        }
    }

    /// Returns the group's current progress. `previous` is the last commit.
    fn prepare_commit(&self, previous: &Commit) -> Commit {
        let snapshot = self.handle().read(Snapshot::take);
        let checkpoint = snapshot.encode(self.log().read_clock());
        let end = checkpoint
            .as_ref()
            .map_or(snapshot.committed, StoredCheckpoint::end);

        Commit {
            offset: snapshot.committed,
            last_record: RecordId::later(self.buffer.last_record(end), previous.last_record),
            checkpoint,
            changes: snapshot.changes,
        }
    }

    /// Tries to make `own.committable` include the window's `changes`. If the server needs longer to
    /// confirm what the members have produced, a later call continues the wait.
    async fn advance_commit(&self, own: &mut Ownership, changes: u64) -> Result<(), StorageError> {
        let shared = &*self.shared;

        // The dead letters are shared by all partitions, and must not make each of them write.
        let has_changed = changes > own.committable.changes;
        let has_work = has_changed || shared.dead_letters.unsent() > 0;

        if has_work && own.next_commit.is_none() {
            let commit = has_changed.then(|| self.prepare_commit(&own.committable));

            // The commit has been prepared already, so both waits cover its records (invariant 4).
            let publishes = shared.outboxes.finished(shared.needed_publishes());
            let dead_letters = shared.dead_letters.clone();

            let task = shared.runtime.spawn(async move {
                dead_letters.flush().await?;
                publishes.await?;
                Ok(commit)
            });
            own.next_commit = Some(AbortOnDrop(task));
        }

        let Some(AbortOnDrop(task)) = &mut own.next_commit else {
            return Ok(());
        };
        let Ok(joined) = timeout(POLL_INTERVAL, task).await else {
            return Ok(());
        };
        own.next_commit = None;

        // The task is cancelled only if the runtime shuts down.
        let Ok(result) = joined else {
            return Ok(());
        };

        // The wait also ends if a publish fails.
        if let Some(commit) = result?.filter(|_| !self.has_lost_publish(own)) {
            own.committable = commit;
        }
        Ok(())
    }
}
