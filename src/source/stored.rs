//! Reading the records that a group needs and that are only in the external log.
//!
//! The window does not know where a record is. When a reader misses one in the ring, the group
//! gives that reader decoded copies of it and of the following records. The reader tries the ring
//! first for each batch, so a group that catches up returns to the ring without any handover.

use std::mem;
use std::sync::Arc;

use super::fetched::Fetched;
use crate::log::{ExternalLog, Log};
use crate::ring::{CopiedRecords, Reader};
use crate::sync::Mutex;
use crate::trace;
use crate::types::storage::StorageError;

/// What one group has read from one partition's external log.
pub(crate) struct StoredRecords {
    log: Arc<Log>,
    /// Dropping copies runs user code, so they are always taken out of this lock first.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The records that were read last, which the members share.
    copies: Option<Arc<CopiedRecords>>,
    /// The last record that could not be read. It is not read again until the group seeks.
    unreadable: Option<Unreadable>,
}

struct Unreadable {
    offset: u64,
    error: StorageError,
}

impl StoredRecords {
    pub(super) fn new(log: Arc<Log>) -> Self {
        debug_assert!(log.external().is_some());

        Self {
            log,
            state: Mutex::default(),
        }
    }

    fn external(&self) -> &ExternalLog {
        self.log.external().expect("the log has an external part")
    }

    /// Gives `reader` a copy of the record at `offset`. This blocks and runs the codec.
    pub(super) fn fetch(&self, offset: u64, reader: &mut Reader) -> Fetched {
        if self.is_removed(offset) {
            return Fetched::Gone;
        }
        if self.error_at(offset).is_some() {
            return Fetched::Failed;
        }

        match self.read(offset) {
            Ok(Some(copies)) => {
                let old = self.state.lock().copies.replace(copies.clone());
                drop(old);

                reader.set_copies(Some(copies));
                Fetched::Records
            }
            Ok(None) => Fetched::NotYet,
            // Retention may have removed the record since the check above.
            Err(_) if self.is_removed(offset) => Fetched::Gone,
            Err(error) => {
                trace::storage_failed(&error);
                self.state.lock().unreadable = Some(Unreadable { offset, error });

                // A drain or a close must stop waiting for the group.
                self.log.wake_commit_waiters();
                Fetched::Failed
            }
        }
    }

    fn is_removed(&self, offset: u64) -> bool {
        let (start, _) = self.log.bounds();
        offset < start.offset
    }

    /// Returns the last copies if they include `offset`, and reads new ones otherwise.
    fn read(&self, offset: u64) -> Result<Option<Arc<CopiedRecords>>, StorageError> {
        let last = self.state.lock().copies.clone();
        if let Some(copies) = last.filter(|copies| copies.contains(offset)) {
            return Ok(Some(copies));
        }

        let copies = self.external().records.read(offset)?;
        Ok(copies.map(Arc::new))
    }

    /// Returns the reason why the record at `offset` cannot be delivered, if there is one.
    pub(super) fn error_at(&self, offset: u64) -> Option<StorageError> {
        // After a failed write, the records above the high watermark will never be stored.
        if let Some(failure) = self.log.storage_failure() {
            if offset >= self.external().high_watermark.offset() {
                return Some(failure.clone());
            }
        }

        match &self.state.lock().unreadable {
            Some(unreadable) if unreadable.offset == offset => Some(unreadable.error.clone()),
            _ => None,
        }
    }

    /// Returns the timestamp of a stored record, if it can be read.
    #[cfg(feature = "metrics")]
    pub(super) fn timestamp(&self, offset: u64) -> Option<crate::time::Timestamp> {
        self.external().records.timestamp(offset)
    }

    /// Drops the copies if all of them are below `committed`. Returns `true` if the group has
    /// reached or passed an unreadable record, so that the members which wait at it must be woken.
    pub(super) fn after_commit(&self, committed: u64) -> bool {
        let mut state = self.state.lock();
        let old = state
            .copies
            .take_if(|copies| copies.offsets().end <= committed);

        let unreadable = state.unreadable.as_ref().map(|record| record.offset);
        let is_reached = unreadable.is_some_and(|offset| offset <= committed);
        state.unreadable.take_if(|record| record.offset < committed);

        drop(state);
        drop(old);
        is_reached
    }

    /// Drops the copies, and lets the group try an unreadable record again.
    pub(super) fn clear(&self) {
        let old = mem::take(&mut *self.state.lock());
        drop(old);
    }
}
