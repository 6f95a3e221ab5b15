//! Borrowing records from a ring.
//!
//! A reader pins one page at a time, and keeps the pin until it needs another page. A pin prevents
//! overwriting. On an eager-drop ring the reader also announces the first offset that it borrows,
//! in the manner of a hazard pointer, which prevents records from being dropped in place.

use std::marker::PhantomData;
use std::ops::Range;
use std::sync::Arc;

use super::page::{SlotPtr, Timestamps, UNUSED};
use super::table::{Missing, PinnedPage};
use super::weights::hazard_word;
use super::{CopiedRecords, Ring};
use crate::sync::atomic::Ordering::{Relaxed, Release, SeqCst};
use crate::sync::atomic::{AtomicU64, fence};
use crate::sync::preemption_point;
use crate::time::Timestamp;

/// The hazard offset of a reader that borrows nothing.
pub(super) const NO_HAZARD: u64 = u64::MAX;

pub(crate) struct Reader {
    /// Declared before `copies` and `ring`, so that it is dropped first.
    page: Option<PinnedPage<'static>>,
    /// The first offset of `page`, or `UNUSED`.
    base: u64,
    /// The records of the last `fetch`, which are all on `page`.
    borrowed: Range<u64>,
    /// The reader's hazard offset and its key in the ring's list.
    hazard: Option<(Arc<AtomicU64>, usize)>,
    /// On a ring with weights, this covers every record that a sweep may have left to this reader.
    protected: Range<u64>,
    /// Records that can be borrowed after the ring has lost them.
    copies: Option<Arc<CopiedRecords>>,
    ring: Arc<Ring>,
}

impl Reader {
    pub(crate) fn new(ring: Arc<Ring>) -> Self {
        let hazard = ring.eager_drop.as_ref().map(|eager| {
            let hazard = Arc::new(AtomicU64::new(NO_HAZARD));
            let key = eager.hazards.insert(&hazard);
            (hazard, key)
        });
        Self {
            page: None,
            base: UNUSED,
            borrowed: 0..0,
            hazard,
            protected: 0..0,
            copies: None,
            ring,
        }
    }

    /// Returns the offset after the last claimed record.
    pub(crate) fn end(&self) -> u64 {
        self.ring.end()
    }

    /// Borrows up to `max` consecutive published records from `offset` on, all on one page, and
    /// returns their number. Returns `None` if the record at `offset` no longer exists.
    #[inline(always)]
    pub(crate) fn fetch(&mut self, offset: u64, max: u64) -> Option<u64> {
        self.borrowed = 0..0;
        if self.ring.pages.base_of(offset) != self.base {
            if let Err(missing) = self.pin(offset) {
                return (missing == Missing::NotInstalled).then_some(0);
            }
        }
        let count = self.page.as_ref()?.count_readable(offset, max);
        if self.hazard.is_some() && !self.protect(offset, count) {
            return None;
        }
        self.borrowed = offset..offset + count;
        Some(count)
    }

    /// Does what [`fetch`](Self::fetch) does, but falls back to the reader's copies.
    pub(crate) fn fetch_with_copies(&mut self, offset: u64, max: u64) -> Option<u64> {
        self.fetch(offset, max).or_else(|| {
            let page = &self
                .copies
                .as_ref()
                .filter(|copies| copies.contains(offset))?
                .page;
            let count = page.count_readable(offset, max.min(self.ring.page_len()));
            // SAFETY: The reader drops the guard before it drops or replaces its copies.
            self.page = Some(unsafe { PinnedPage::detached(page).extend_lifetime() });
            (self.base, self.borrowed) = (UNUSED, offset..offset + count);
            Some(count)
        })
    }

    /// Stops borrowing the records from `end` on.
    pub(crate) fn truncate(&mut self, end: u64) {
        self.borrowed.end = end.min(self.borrowed.end).max(self.borrowed.start);
    }

    /// Replaces the reader's copies, which may run the destructors of the old ones.
    ///
    /// # Panics
    ///
    /// Panics if the copies have another payload type than the ring.
    pub(crate) fn set_copies(&mut self, copies: Option<Arc<CopiedRecords>>) {
        if self.copies.is_some() {
            (self.page, self.base, self.borrowed) = (None, UNUSED, 0..0);
        }
        assert!(
            copies
                .iter()
                .all(|copies| copies.page.has_layout(self.ring.pages.layout()))
        );
        self.copies = copies;
    }

    #[cold]
    fn pin(&mut self, offset: u64) -> Result<(), Missing> {
        (self.page, self.base) = (None, UNUSED);
        if offset < self.ring.first_offset {
            return Err(Missing::Replaced);
        } else if self.ring.pages.has_older_page(offset) {
            return Err(Missing::NotInstalled);
        }
        let page = self.ring.pages.pin(offset)?;
        // SAFETY: The reader drops the guard before its reference to the ring.
        self.page = Some(unsafe { page.extend_lifetime() });
        // If the ring starts within this page, each fetch must repeat the first check above.
        let base = self.ring.pages.base_of(offset);
        self.base = if base < self.ring.first_offset {
            UNUSED
        } else {
            base
        };
        Ok(())
    }

    /// Keeps `count` records from being dropped in place. Returns `false` if it is too late.
    fn protect(&mut self, offset: u64, count: u64) -> bool {
        if count == 0 {
            // An idle reader's pin would keep the values on a replaced page from being dropped.
            (self.page, self.base) = (None, UNUSED);
        } else if let Some((hazard, _)) = &self.hazard {
            let mut word = offset;
            if self.has_weights() {
                let old = Some(&self.protected).filter(|old| !old.is_empty());
                let (start, end) = old.map_or((offset, 0), |old| (old.start, old.end));
                self.protected = start.min(offset)..end.max(offset + count);
                word = hazard_word(offset, count);
            }
            preemption_point();
            // Release: this reader has finished with the records that it borrowed before. Pairs
            // with the hazard scans in `Ring`.
            hazard.store(word, Release);
            // Either a thread that drops records sees the hazard offset, or this thread sees its
            // retention start. Pairs with the fences before the hazard scans in `Ring`.
            fence(SeqCst);
        }
        offset >= self.ring.retention_start()
    }

    /// Ends the borrow on an eager-drop ring. Returns `true` if the caller should now drop the
    /// records that the borrow may have kept alive.
    #[inline(always)]
    pub(crate) fn release(&mut self) -> bool {
        let Some((hazard, _)) = &self.hazard else {
            return false;
        };
        // Unpin too, because the values of a replaced page are dropped only once it is unpinned.
        // A ring with weights drops them through the pin instead.
        let page = self.page.take().filter(|_| !self.protected.is_empty());
        (self.base, self.borrowed) = (UNUSED, 0..0);
        // Release: this reader has finished with the records. Pairs with
        // the hazard scans in `Ring`.
        hazard.store(NO_HAZARD, Release);
        if !self.protected.is_empty() {
            self.ring
                .drop_skipped(std::mem::take(&mut self.protected), page.as_deref());
        }
        true
    }

    /// Returns `true` if the ring is an eager-drop ring.
    #[inline(always)]
    pub(crate) fn has_hazard(&self) -> bool {
        self.hazard.is_some()
    }

    pub(crate) fn has_weights(&self) -> bool {
        self.ring.pages.bytes().is_some()
    }

    /// On a ring with weights, stops borrowing the records below `offset`, and drops those that
    /// have left the log.
    pub(crate) fn release_below(&mut self, offset: u64) {
        let Some((hazard, _)) = self.hazard.as_ref().filter(|_| self.has_weights()) else {
            return;
        };
        if self
            .page
            .as_ref()
            .is_some_and(|page| page.base.load(Relaxed) == UNUSED)
        {
            // Only a page of copies has this base, which never changes. It has no weights.
            return;
        }
        let start = offset.clamp(self.borrowed.start, self.borrowed.end);
        self.borrowed.start = start;
        // Release: this reader has finished with the records below `start`. Pairs with
        // `Ring::drop_unless_borrowed`.
        hazard.store(hazard_word(start, self.borrowed.end - start), Release);
        let released = self.protected.start..start;
        self.protected.start = start;
        self.ring.drop_skipped(released, self.page.as_deref());
    }

    /// Returns the records of the last [`fetch`](Self::fetch).
    #[inline(always)]
    pub(crate) fn records<T: 'static>(&self) -> Option<Records<'_, T>> {
        self.ring.pages.layout().assert_type::<T>();
        let (page, Range { start, end }) = (self.page.as_deref()?, self.borrowed.clone());
        // SAFETY: The type was checked above.
        let slots = unsafe { page.slots(start) };
        Some(Records {
            timestamps: page.timestamps(start),
            slots,
            start,
            len: end - start,
            values: PhantomData,
        })
    }

    /// Returns the timestamp of a borrowed record, if the topic has timestamps.
    pub(crate) fn timestamp(&self, offset: u64) -> Option<Timestamp> {
        self.page
            .as_ref()
            .filter(|_| self.borrowed.contains(&offset))?
            .timestamps(offset)
            .get(0)
    }
}

impl Drop for Reader {
    fn drop(&mut self) {
        if !self.protected.is_empty() {
            self.release();
        }
        if let Some(((_, key), eager)) = self.hazard.as_ref().zip(self.ring.eager_drop.as_ref()) {
            eager.hazards.remove(*key);
        }
    }
}

/// The records that a [`Reader`] has borrowed.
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
    #[inline(always)]
    pub(crate) fn offsets(&self) -> Range<u64> {
        self.start..self.start + self.len
    }

    /// Returns the value and the timestamp of the record at `offset`, if it is borrowed.
    #[inline(always)]
    pub(crate) fn get(&self, offset: u64) -> Option<(&'a T, Option<Timestamp>)> {
        let index = offset.wrapping_sub(self.start);
        if index >= self.len {
            return None;
        }
        // SAFETY: `fetch` saw this record published on this page. The reader's pin and hazard
        // offset protect it (ring invariants 3 and 4), or the page is one of its copies. Changing
        // any of these needs `&mut Reader`.
        let value = unsafe { self.slots.add(index).get() };
        Some((value, self.timestamps.get(index)))
    }
}
