//! Reading the records that a group needs and that are only in the external log.
//!
//! The window does not know where a record is. When a reader misses one in the ring, the group
//! gives that reader decoded copies of it and of the following records. The reader tries the ring
//! first for each batch, so a group that catches up returns to the ring without any handover.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Range;
use std::sync::Arc;

use super::fetched::Fetched;
use crate::error::StorageError;
use crate::log::{ExternalLog, Log, Read};
use crate::ring::Reader;
use crate::sync::Mutex;
use crate::trace;

/// What one group has read from one partition's external log.
pub(crate) struct StoredRecords {
    log: Arc<Log>,
    /// Whether the group dead-letters an undecodable record, instead of stopping at it.
    takes_undecodable: bool,
    /// Dropping copies runs user code, so they are always taken out of this lock first.
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The results of the last reads, which the members share, with the offsets that they are for.
    /// The one that was used last comes first. There are two because retries alternate with new
    /// records, which are elsewhere in the log.
    recent: [Option<(Range<u64>, Read)>; 2],
    /// The records that could not be read. They are not read again until the group seeks. The filter
    /// and each retry can stop at a different one.
    unreadable: BTreeMap<u64, StorageError>,
    /// Whether a job is reading in the background.
    is_loading: bool,
}

impl State {
    /// Returns a recent result that has the record at `offset`, and marks it as used.
    fn find(&mut self, offset: u64) -> Option<Read> {
        let has_record = |(offsets, read): &(Range<u64>, Read)| match read {
            // The copies end before the first record that has failed to decode.
            Read::Records(copies) => copies.contains(offset),
            _ => offsets.contains(&offset),
        };

        let mut recent = self.recent.iter();
        let index = recent.position(|result| result.as_ref().is_some_and(has_record))?;
        self.recent.swap(0, index);

        let (_, read) = self.recent[0].as_ref()?;
        Some(read.clone())
    }
}

impl StoredRecords {
    pub(super) fn new(log: Arc<Log>, takes_undecodable: bool) -> Self {
        debug_assert!(log.external().is_some());

        Self {
            log,
            takes_undecodable,
            state: Mutex::default(),
        }
    }

    pub(super) fn external(&self) -> &ExternalLog {
        self.log.external().expect("the log has an external part")
    }

    pub(crate) fn payload_size(&self) -> usize {
        self.external().records.payload_size()
    }

    /// Gives `reader` a copy of the record at `offset`. This blocks and runs the codec.
    pub(super) fn fetch(&self, offset: u64, reader: &mut Reader) -> Fetched {
        if let Some(fetched) = self.fetch_loaded(offset, reader) {
            return fetched;
        }

        // Another member may replace the shared result at once, so this uses its own.
        match self.load(offset) {
            Some(read) => supply(read, reader),
            None if self.is_removed(offset) => Fetched::Gone,
            None => Fetched::Failed,
        }
    }

    /// Does what [`fetch`](Self::fetch) does, or returns `None` if that would have to read.
    pub(crate) fn fetch_loaded(&self, offset: u64, reader: &mut Reader) -> Option<Fetched> {
        if self.is_removed(offset) {
            return Some(Fetched::Gone);
        }
        if self.error_at(offset).is_some() {
            return Some(Fetched::Failed);
        }

        let read = self.state.lock().find(offset)?;
        Some(supply(read, reader))
    }

    /// Gives `reader` a copy of the record at `offset`, if it can be read. Unlike
    /// [`fetch`](Self::fetch), this keeps neither the copy nor a failure.
    pub(super) fn peek(&self, offset: u64, reader: &mut Reader) {
        if let Ok(read) = self.external().records.read(offset, 1) {
            supply(read, reader);
        }
    }

    /// Reads the record at `offset`, and keeps the result for all members. Returns `None` if the
    /// group cannot pass the record, or if it has been removed.
    pub(crate) fn load(&self, offset: u64) -> Option<Read> {
        let read = match self.external().records.read(offset, usize::MAX) {
            Ok(Read::Undecodable(record)) if !self.takes_undecodable => {
                self.stop_at(offset, record.error.clone());
                return None;
            }
            Err(error) => {
                self.stop_at(offset, error);
                return None;
            }
            Ok(read) => read,
        };

        let offsets = match &read {
            Read::Records(copies) => copies.offsets().clone(),
            Read::Undecodable(_) => offset..offset + 1,
            Read::Lost(end) => offset..*end,
            Read::NotYet => return Some(read),
        };

        let mut state = self.state.lock();
        state.recent.swap(0, 1);
        let old = state.recent[0].replace((offsets, read.clone()));

        drop(state);
        drop(old);
        Some(read)
    }

    fn stop_at(&self, offset: u64, error: StorageError) {
        // Retention may have removed the record while it was being read.
        if self.is_removed(offset) {
            return;
        }

        trace::storage_failed(&error);
        self.state.lock().unreadable.insert(offset, error);

        // A drain or a close must stop waiting for the group.
        self.log.fence_and_wake_commit_waiters();
    }

    /// Returns `true` if the caller may start a job that loads, because none is running. That job
    /// must call [`end_load`](Self::end_load).
    pub(crate) fn begin_load(&self) -> bool {
        !mem::replace(&mut self.state.lock().is_loading, true)
    }

    pub(crate) fn end_load(&self) {
        self.state.lock().is_loading = false;
    }

    pub(crate) fn is_loading(&self) -> bool {
        self.state.lock().is_loading
    }

    fn is_removed(&self, offset: u64) -> bool {
        let (start, _) = self.log.bounds();
        offset < start.offset
    }

    /// Returns the reason why the record at `offset` cannot be delivered, if there is one.
    pub(super) fn error_at(&self, offset: u64) -> Option<StorageError> {
        // After a failed write, the records above the high watermark will never be stored.
        if let Some(failure) = self.log.storage_failure()
            && offset >= self.external().high_watermark.offset()
        {
            return Some(failure.clone());
        }

        self.state.lock().unreadable.get(&offset).cloned()
    }

    /// Returns the records that could not be read, with their errors.
    pub(super) fn unreadable(&self) -> BTreeMap<u64, StorageError> {
        self.state.lock().unreadable.clone()
    }

    /// Returns the timestamp of a stored record, if it can be read.
    #[cfg(feature = "metrics")]
    pub(super) fn timestamp(&self, offset: u64) -> Option<crate::time::Timestamp> {
        self.external().records.timestamp(offset)
    }

    /// Drops each read whose copies are all below `committed`. Returns `true` if the group has
    /// reached or passed an unreadable record, so that the members which wait at it must be woken.
    pub(super) fn after_commit(&self, committed: u64) -> bool {
        let mut state = self.state.lock();
        let recent = state.recent.each_mut();
        let old = recent.map(|result| result.take_if(|(offsets, _)| offsets.end <= committed));

        let first_unreadable = state.unreadable.keys().next();
        let is_reached = first_unreadable.is_some_and(|&offset| offset <= committed);
        if is_reached {
            state.unreadable.retain(|&offset, _| offset >= committed);
        }

        drop(state);
        drop(old);
        is_reached
    }

    /// Drops the copies, and lets the group try an unreadable record again.
    pub(super) fn clear(&self) {
        let mut state = self.state.lock();
        let old = mem::take(&mut state.recent);
        state.unreadable.clear();

        drop(state);
        drop(old);
    }

    /// Makes the next fetch read again, and so include the records that have arrived since.
    pub(crate) fn drop_copies(&self) {
        let old = mem::take(&mut self.state.lock().recent);

        drop(old);
    }
}

/// Gives `reader` the records of `read`, if it has any.
fn supply(read: Read, reader: &mut Reader) -> Fetched {
    match read {
        Read::Records(copies) => {
            reader.set_copies(Some(copies));
            Fetched::Records
        }
        Read::NotYet => Fetched::NotYet,
        Read::Undecodable(record) => Fetched::Undecodable(record),
        Read::Lost(end) => Fetched::Lost(end),
    }
}
