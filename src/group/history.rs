//! Reading the records that a group needs and that are only in the external log.
//!
//! The window does not know where a record is. When a reader misses one in the ring, the group
//! gives that reader decoded copies of it and of the following records. The reader tries the ring
//! first for each batch, so a group that catches up returns to the ring without any handover.

use std::sync::Arc;

use crate::log::{ExternalLog, Log};
use crate::ring::{CopiedRecords, Reader};
use crate::sync::Mutex;
use crate::trace;
use crate::types::storage::StorageError;

/// What one group has read from one partition's external log.
pub(super) struct History {
    log: Arc<Log>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The records that were read last, which the members share.
    copies: Option<Arc<CopiedRecords>>,
    /// The last record that could not be read. It is not read again until the group seeks.
    unreadable: Option<(u64, StorageError)>,
}

/// The result of [`History::load`].
#[derive(PartialEq)]
pub(super) enum Loaded {
    Copies,
    /// Retention has removed the record.
    Removed,
    /// The record is no longer below the high watermark.
    Unavailable,
    Unreadable,
}

impl History {
    pub(super) fn new(log: &Arc<Log>) -> Option<Arc<Self>> {
        log.external().map(|_| {
            Arc::new(Self {
                log: log.clone(),
                state: Mutex::default(),
            })
        })
    }

    fn external(&self) -> &ExternalLog {
        self.log
            .external()
            .expect("a group has a history only if there is an external log")
    }

    /// Gives `reader` a copy of the record at `offset`. This blocks and runs the codec.
    pub(super) fn load(&self, offset: u64, reader: &mut Reader) -> Loaded {
        let is_removed = || offset < self.log.bounds().0.offset;
        if is_removed() {
            return Loaded::Removed;
        } else if self.error_at(offset).is_some() {
            return Loaded::Unreadable;
        }
        let cached = self
            .state
            .lock()
            .copies
            .clone()
            .filter(|copies| copies.contains(offset));
        let read = || {
            self.external()
                .source
                .read(offset)
                .map(|copies| copies.map(Arc::new))
        };
        match cached.map_or_else(read, |copies| Ok(Some(copies))) {
            Ok(None) => Loaded::Unavailable,
            Ok(Some(copies)) => {
                let old = self.state.lock().copies.replace(copies.clone());
                drop(old);
                reader.set_copies(Some(copies));
                Loaded::Copies
            }
            Err(_) if is_removed() => Loaded::Removed,
            Err(error) => {
                trace::storage_failed(&error);
                self.state.lock().unreadable = Some((offset, error));
                // A drain or a close must stop waiting for the group.
                self.log.wake_commit_waiters();
                Loaded::Unreadable
            }
        }
    }

    /// Returns the reason why the record at `offset` cannot be delivered, if there is one.
    pub(super) fn error_at(&self, offset: u64) -> Option<StorageError> {
        let is_unstored = |_: &_| offset >= self.external().high_watermark.offset();
        let failure = self.log.storage_failure().filter(is_unstored);
        let state = self.state.lock();
        let unreadable = state.unreadable.as_ref().filter(|(at, _)| *at == offset);
        failure.or(unreadable.map(|(_, error)| error)).cloned()
    }

    /// Drops the copies if all of them are below `committed`. Returns `true` if the group has
    /// reached or passed an unreadable record, so that the members which wait at it must be woken.
    pub(super) fn after_commit(&self, committed: u64) -> bool {
        let mut state = self.state.lock();
        let old = state
            .copies
            .take_if(|copies| copies.offsets().end <= committed);
        let is_reached = state
            .unreadable
            .as_ref()
            .is_some_and(|(at, _)| *at <= committed);
        state.unreadable.take_if(|(at, _)| *at < committed);
        drop((state, old));
        is_reached
    }

    /// Drops the copies, and lets the group try an unreadable record again.
    pub(super) fn clear(&self) {
        let old = std::mem::take(&mut *self.state.lock());
        drop(old);
    }
}
