//! Copies of records that outlive their slots in the ring.

use std::ops::Range;

use super::page::{Page, SlotLayout};
use super::reader::Records;
use crate::sync::unwind;
use crate::time::Timestamp;

/// Consecutive records, cloned or decoded into a page of their own so that a
/// [`Reader`](super::Reader) can borrow them as it does any others. The page never changes.
pub(crate) struct CopiedRecords {
    pub(super) page: Page,
    offsets: Range<u64>,
}

impl CopiedRecords {
    /// Clones the records, and leaves out any whose `clone` panics.
    pub(crate) fn new<T: Clone + Send + Sync + 'static>(records: Records<'_, T>) -> Self {
        let offsets = records.offsets();
        let has_timestamps = records.get(offsets.start).is_some_and(|(_, time)| time.is_some());
        Self::from_fn(offsets, has_timestamps, |offset| {
            let (value, timestamp) = records.get(offset)?;
            Some((unwind::contain(|| value.clone())?, timestamp))
        })
    }

    /// Stores the value and the timestamp that `record` returns for each offset, if any.
    pub(crate) fn from_fn<T: Send + Sync + 'static>(
        offsets: Range<u64>,
        has_timestamps: bool,
        mut record: impl FnMut(u64) -> Option<(T, Option<Timestamp>)>,
    ) -> Self {
        let len = ((offsets.end - offsets.start) as usize).next_power_of_two();
        let page = Page::new(SlotLayout::of::<T>(), len, has_timestamps);
        for offset in offsets.clone() {
            let Some((value, timestamp)) = record(offset) else { continue };
            page.set_timestamps(offset, 1, timestamp);
            // SAFETY: The page stores `T` and is not shared yet. It has at least as many slots as
            // there are offsets, so each slot is written once.
            unsafe {
                let slot = page.slots::<T>(offset);
                slot.replace(value);
                slot.publish(offset);
            }
        }
        Self { page, offsets }
    }

    pub(crate) fn offsets(&self) -> &Range<u64> {
        &self.offsets
    }

    pub(crate) fn timestamp(&self, offset: u64) -> Option<Timestamp> {
        self.page.timestamps(offset).get(0)
    }

    pub(crate) fn contains(&self, offset: u64) -> bool {
        self.page.count_readable(offset, 1) > 0
    }
}
