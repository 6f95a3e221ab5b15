//! Claiming a partition, and starting and stopping the delivery of its records.

use std::time::{Duration, Instant};

use super::entry::{Commit, Entry};
use super::state::{Ownership, Partition, Shared, State};
use crate::backend::group::Unsettled;
use crate::error::StorageError;
use crate::jetstream::checkpoint::StoredCheckpoint;
use crate::jetstream::control::Control;
use crate::jetstream::redrive::Redrives;
use crate::jetstream::sessions::Sessions;
use crate::jetstream::stream_reader::{Needed, StreamReader};
use crate::jetstream::tasks::AbortOnDrop;

/// The reason why an owner starts to deliver from its entry.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Start {
    Claim,
    Seek,
}

impl Partition {
    /// Becomes the owner, unless the previous one is still handing the partition over.
    pub(super) async fn claim(&self, state: &mut State, session: &str) -> Result<(), StorageError> {
        let streams = &self.shared.streams;
        let (revision, entry) = self.read().await?;

        let other_owner = entry.owner.as_deref().filter(|&owner| owner != session);
        if let Some(owner) = other_owner {
            // The sessions are read after the entry, so an owner that is missing from them has left
            // or expired.
            let (_, sessions) = streams.read::<Sessions>(&self.shared.sessions_key).await?;
            let sessions = sessions.unwrap_or_default();

            // A live owner releases the partition within its timeout, unless it cannot write or
            // has not learned that its claim succeeded. After a further timeout, this process takes
            // the partition anyway.
            let waited = state
                .handover_start
                .map_or(Duration::ZERO, |start| start.elapsed());
            let must_wait = sessions.timeout(owner).is_some_and(|timeout| {
                let handover_timeout = self.handover_timeout(&entry, timeout);
                waited < handover_timeout.saturating_add(timeout)
            });

            // The assignment may have changed since this process's last heartbeat.
            let is_still_assigned = sessions.partitions(session).contains(&self.index);
            if must_wait || !is_still_assigned {
                return Ok(());
            }
        }

        let has_failed_owner = other_owner.is_some();
        let mut entry = Entry {
            owner: Some(session.into()),
            ..entry
        };
        if has_failed_owner {
            // A redriven record may be what has killed that owner.
            entry
                .requests
                .retain(|request| request.as_redrive().is_none());
        }

        if let Some(revision) = streams.write(&self.key, revision, &entry).await? {
            self.start(state, revision, entry, Start::Claim);
            state.handover_start = None;
        }
        Ok(())
    }

    /// Starts to deliver the records that the entry leaves unsettled, and fences earlier deliveries.
    pub(super) fn start(&self, state: &mut State, revision: u64, entry: Entry, cause: Start) {
        let Shared {
            group,
            streams,
            dead_letters,
            ..
        } = &*self.shared;
        let log = self.log();
        let offset = entry.committed;
        let last_record = entry.last_record;
        let failed_publishes = self.shared.failed_publishes();

        self.buffer.close(log);

        let unsettled = match entry.checkpoint() {
            Some(checkpoint) => checkpoint.restore(log.read_clock()),
            None => Unsettled::default(),
        };
        log.ring().extend(offset.max(unsettled.end));
        let view = group.partition(self.index);
        view.restart(offset, unsettled, cause == Start::Seek);
        dead_letters.set_epoch(self.index, entry.epoch.clone());

        // No record can be delivered until the buffer is open, so the entry is still up to date.
        let mut needed = self.handle().read(Needed::of);
        let changes = self.progress().changes;
        let committable = Commit {
            offset,
            last_record,
            checkpoint: entry.checkpoint().cloned(),
            changes,
        };

        let session = entry.owner.as_deref().expect("this process is the owner");
        let generation = self.buffer.open(log, session.into());
        let reader = StreamReader {
            group: group.clone(),
            partition: self.index,
            streams: streams.clone(),
            dead_letters: dead_letters.clone(),
            buffer: self.buffer.clone(),
            generation,
            last_error: self.fetch_error.clone(),
            next: needed.advance_to(offset),
            needed,
            last_record,
        };

        *self.stored_changes.lock() = Some(changes);
        state.ownership = Some(Ownership {
            revision,
            entry,
            verified: Instant::now(),
            next_commit: None,
            committable,
            trimmed: changes,
            failed_publishes,
            redrives: Redrives::new(group.clone(), dead_letters.clone(), self.index),
            control: Control::new(group.clone(), self.index),
            generation,
            _reader: AbortOnDrop(self.shared.runtime.spawn(reader.run())),
        });
    }

    /// Stops delivering records, and fences the deliveries in flight.
    pub(super) fn revoke(&self, state: &mut State) {
        *state = State::default();
        *self.stored_changes.lock() = None;
        self.buffer.close(self.log());

        // The window of a partition that the process does not own stays at the end of its log.
        let end = self.log().ring().end();
        self.shared
            .group
            .partition(self.index)
            .restart(end, Unsettled::default(), false);
    }

    /// Stops the reader after a close.
    pub(in crate::jetstream) async fn stop(&self) {
        self.state.lock().await.ownership = None;
        self.buffer.close(self.log());
    }

    /// Raises the end of the local log to that of the stream, if this process owns the partition.
    pub(in crate::jetstream) async fn update_end(&self) -> Result<(), StorageError> {
        let state = self.state.lock().await;
        let Some(own) = &state.ownership else {
            return Ok(());
        };

        let end = self.stream().bounds().await?.end;
        self.buffer.append(self.log(), own.generation, [], end);
        Ok(())
    }

    /// Returns how long an owner with this session timeout waits for its deliveries in a handover.
    pub(super) fn handover_timeout(&self, entry: &Entry, session_timeout: Duration) -> Duration {
        // An attempt that a handover interrupts does not count, so the retry of a failed record
        // gets a whole lease. Otherwise a slow record might never use up its attempts: it stalls
        // its process, and each recovery from that causes another handover.
        let checkpoint = entry.checkpoint.as_ref();
        let has_failed = checkpoint.is_some_and(StoredCheckpoint::has_failed_records);

        match self.shared.group.settings.window.lease {
            Some(lease) if has_failed => session_timeout.saturating_add(lease),
            _ => session_timeout,
        }
    }
}
