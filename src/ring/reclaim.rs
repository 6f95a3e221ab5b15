//! Dropping the records below the retention start without waiting for them to be overwritten.
//!
//! Each reader announces the first offset that it borrows, in the manner of a hazard pointer. Both
//! the reader and the thread that drops records execute a `SeqCst` fence, so either that thread
//! sees the announcement, or the reader sees the retention start and gives up.
//!
//! A thread takes on a range of records below all announced offsets by advancing `dropped_end` over
//! it (ring invariant 4).

use super::sequence_list::{ScanStart, SequenceList};
use super::table::{Missing, PageTable};
use crate::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use crate::sync::atomic::{AtomicU64, fence};
use crate::sync::preemption_point;

/// The hazard offset of a reader that borrows nothing.
pub(super) const NO_HAZARD: u64 = u64::MAX;

/// The additional state of an eager-drop ring.
pub(super) struct EagerDrop {
    /// The offset below which some thread has taken on dropping the records.
    dropped_end: AtomicU64,
    /// The first offset that each reader is borrowing.
    pub(super) hazards: SequenceList<AtomicU64>,
    scan_start: ScanStart,
}

impl EagerDrop {
    pub(super) fn new(first_offset: u64) -> Self {
        Self {
            dropped_end: AtomicU64::new(first_offset),
            hazards: SequenceList::default(),
            scan_start: ScanStart::default(),
        }
    }

    /// Drops the published records that are below `retention_start` and below the oldest borrow.
    /// Both arguments must be those of this ring.
    pub(super) fn drop_below(&self, retention_start: u64, pages: &PageTable) {
        let dropped_end = self.dropped_end.load(Relaxed);
        if dropped_end >= retention_start {
            return;
        }

        // Either this thread sees a reader's hazard offset, or the reader sees this retention
        // start. Pairs with the fence in `Reader::protect`.
        fence(SeqCst);

        // Acquire: the reader has finished with the records below its hazard offset. Pairs with
        // `Reader::protect` and `Reader::end_borrow`.
        let load = |hazard: &AtomicU64| Some(hazard.load(Acquire));
        let hazard = self
            .hazards
            .min_or_floor(dropped_end, &self.scan_start, load);

        self.drop_unborrowed(retention_start.min(hazard.unwrap_or(NO_HAZARD)), pages);
    }

    /// Drops the published records below `end`, one page at a time. `end` must not be above the
    /// retention start or any hazard offset.
    fn drop_unborrowed(&self, end: u64, pages: &PageTable) {
        loop {
            let from = self.dropped_end.load(Relaxed);
            if from >= end {
                return;
            }

            // Pin the page before taking on its records, so that it is not reused in between.
            let page = pages.pin(from);
            let to = match &page {
                Ok(page) => from + page.count_published(from, end - from),
                Err(Missing::Replaced) => end.min(pages.end_of(from)),
                Err(Missing::NotInstalled) => from,
            };
            if to == from {
                // The record is not published yet. Its producer drops removed records afterwards.
                return;
            }
            debug_assert!(to <= end, "invariant 4");

            preemption_point();
            let taken = self
                .dropped_end
                .compare_exchange(from, to, Relaxed, Relaxed);
            if taken.is_err() {
                continue;
            }

            match page {
                Ok(page) => {
                    for offset in from..to {
                        // SAFETY: This thread has exclusive access to these records (invariant 4).
                        unsafe { page.sequenced().drop_value(offset) };
                    }
                }

                // The page has been replaced, so its values are on a spare page.
                Err(_) => pages.drop_spare_values(),
            }
        }
    }
}
