//! Preparing the records that have moved to the retry queue.
//!
//! The window cannot run user code, so a member does that for it afterwards: it clones each record,
//! which lets publishers past the original, and it notes the key for the diagnosis.

use std::sync::Arc;

use super::state::{GroupState, PartitionView};
use crate::delivery::window::{Arrival, RecordCopy};
use crate::ring::Reader;

impl GroupState {
    /// Clones the record that `reader` borrows. If that fails, the record keeps its slot.
    fn copy_record(&self, offset: u64, reader: &Reader) -> Option<RecordCopy> {
        let copy_records = self.settings.copy_records?;
        let records = copy_records(reader).filter(|records| records.contains(offset))?;

        Some(RecordCopy {
            timestamp: records.timestamp(offset),
            payload: Arc::new(records),
        })
    }
}

impl PartitionView<'_> {
    /// Prepares the new records in the retry queue of the partition, and returns their number.
    #[cold]
    pub(crate) fn prepare_arrivals(self) -> u64 {
        let arrivals = self.update(|progress| progress.window.take_arrivals());
        let log = self.log();

        let mut reader = None;
        for &arrival in &arrivals {
            let has_key = arrival.needs_key_name && self.group.settings.describe_key.is_some();

            if arrival.needs_copy || has_key {
                let reader = reader.get_or_insert_with(|| Reader::new(log.ring().clone()));
                self.prepare_arrival(arrival, reader);
            }
        }

        if let Some(reader) = &mut reader {
            log.end_borrow(reader);
        }
        arrivals.len() as u64
    }

    fn prepare_arrival(self, arrival: Arrival, reader: &mut Reader) {
        let offset = arrival.offset;
        if !self.borrow_from_memory(offset, reader) {
            return;
        }

        let mut key_name = None;
        if let Some(describe_key) = &self.group.settings.describe_key
            && arrival.needs_key_name
        {
            key_name = describe_key(reader, offset);
        }

        let mut copy = None;
        if arrival.needs_copy {
            copy = self.group.copy_record(offset, reader);
        }

        let unused_copy = self.update(|progress| {
            if let Some(name) = key_name {
                progress.window.set_key_name(offset, name);
            }
            progress.window.attach_copy(offset, copy?).err()
        });

        // Dropping a payload runs user code, so it must happen outside the lock.
        drop(unused_copy);
    }

    /// Makes `reader` borrow a record. Returns `false` if that is gone, or only on disk.
    pub(super) fn borrow_from_memory(self, offset: u64, reader: &mut Reader) -> bool {
        if reader.fetch_with_copies(offset, 1) == Some(1) {
            return true;
        }

        self.source().fetch_from_memory(offset, reader);
        reader.fetch_with_copies(offset, 1) == Some(1)
    }
}
