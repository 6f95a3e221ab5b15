//! Typed access to borrowed records.

use std::marker::PhantomData;
use std::ops::Range;

use super::page::{Page, SlotPtr, Timestamps};
use crate::time::Timestamp;

/// The records that a [`Reader`](super::Reader) has borrowed.
pub(crate) struct Records<'a, T> {
    timestamps: Timestamps<'a>,
    slots: SlotPtr<T>,
    start: u64,
    len: u64,
    values: PhantomData<&'a [T]>,
}

// SAFETY: `Records` gives the same access as `&[T]`.
unsafe impl<T: Sync> Send for Records<'_, T> {}

// SAFETY: As above.
unsafe impl<T: Sync> Sync for Records<'_, T> {}

impl<'a, T> Records<'a, T> {
    /// # Safety
    ///
    /// `T` must be the page's payload type. The records at `offsets` must be published on this
    /// page, and must be neither dropped nor overwritten during `'a`.
    #[inline]
    pub(super) unsafe fn new(page: &'a Page, offsets: Range<u64>) -> Self {
        let Range { start, end } = offsets;
        debug_assert!(end - start <= page.remaining(start));

        // SAFETY: Guaranteed by the caller.
        let slots = unsafe { page.slots(start) };
        Self {
            timestamps: page.timestamps(start),
            slots,
            start,
            len: end - start,
            values: PhantomData,
        }
    }

    #[inline]
    pub(crate) fn offsets(&self) -> Range<u64> {
        self.start..self.start + self.len
    }

    #[inline]
    pub(crate) fn contains(&self, offset: u64) -> bool {
        offset.wrapping_sub(self.start) < self.len
    }

    /// Returns the value and the timestamp of the record at `offset`, if it is borrowed.
    // If this is optimized before it is inlined, the result goes through the stack, which adds
    // about 7 instructions to each record of a batch.
    #[inline(always)]
    pub(crate) fn get(&self, offset: u64) -> Option<(&'a T, Option<Timestamp>)> {
        let index = offset.wrapping_sub(self.start);
        if index >= self.len {
            return None;
        }

        // SAFETY: The record is among the offsets that the caller of `new` has vouched for.
        let value = unsafe { self.slots.add(index).get() };
        Some((value, self.timestamps.get(index)))
    }
}
