//! The task that keeps a partition's ownership in line with the process's assignment.
//!
//! In each step, an owner commits, and any other process claims the partition if it is assigned.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use tokio::time::timeout;

use super::state::{Partition, Placement};
use crate::error::StorageError;
use crate::jetstream::tasks::POLL_INTERVAL;

impl Partition {
    /// Keeps the ownership in line with the assignment, and commits.
    pub(in crate::jetstream) async fn run(&self) {
        let mut assignment = self.assignment.subscribe();

        loop {
            let is_assigned = assignment.borrow_and_update().is_assigned;

            // A step that gives up the partition can fail, and only another one clears its error.
            let has_failed = self.reconcile(false).await.is_err();
            if is_assigned || has_failed || self.is_owned() {
                let _ = timeout(POLL_INTERVAL, assignment.changed()).await;
            } else {
                let _ = assignment.changed().await;
            }
        }
    }

    /// Takes the next step towards the assignment. With `verify`, an owner checks its entry even
    /// if it has done so recently.
    pub(in crate::jetstream) async fn reconcile(&self, verify: bool) -> Result<(), StorageError> {
        let state = &mut *self.state.lock().await;
        let Placement {
            session,
            is_assigned,
        } = self.assignment.borrow().clone();

        // A claim ends with the session that has made it.
        if let Some(own) = &state.ownership
            && own.entry.owner.as_deref() != session.as_deref()
        {
            self.revoke(state);
        }

        let is_owned = state.ownership.is_some();
        if is_owned == is_assigned {
            state.handover_start = None;
        } else if state.handover_start.is_none() {
            state.handover_start = Some(Instant::now());
        }

        let result = if is_owned {
            // A seek that is reported during this step is left for the next one.
            let has_seek = self.has_seek.swap(false, Relaxed);
            state.must_verify |= verify || has_seek;

            self.commit(state).await
        } else {
            // A process that is closing claims no partitions.
            let should_claim = is_assigned && !self.log().ring().is_sealed();
            match session {
                Some(session) if should_claim => self.claim(state, &session).await,
                _ => Ok(()),
            }
        };

        self.commit_error.record(result)
    }

    /// Commits the records that are settled now, unless that fails or takes the request timeout.
    pub(in crate::jetstream) async fn flush(&self) {
        let request_timeout = self.shared.streams.server.config.request_timeout;
        let start = Instant::now();

        let changes = self.progress().changes;
        let is_behind = |stored: u64| stored < changes;

        while self.stored_changes().is_some_and(is_behind) && start.elapsed() < request_timeout {
            if self.reconcile(false).await.is_err() {
                return;
            }
        }
    }
}
