//! Dropping the records below the retention start without waiting for them to be overwritten.
//!
//! Each reader announces what it borrows, in the manner of a hazard pointer. Both the reader and
//! the thread that drops records execute a `SeqCst` fence, so either that thread sees the
//! announcement, or the reader sees the retention start and gives up. There are two ways to drop
//! records.
//!
//! # Without weights
//!
//! A reader announces its first offset. A thread takes on a range of records below all of those
//! offsets by advancing `dropped_end` over it (ring invariant 4).
//!
//! # With weights
//!
//! The memory of live payloads must stay close to the byte counter, so a record is dropped even if
//! a reader still borrows an older one. A reader therefore announces exactly what it borrows:
//!
//! ```text
//! hazard word = count:11 | first offset:53
//! ```
//!
//! A *sweep* refunds and drops the records below the retention start, one at a time. It skips those
//! that are borrowed or not yet published. The reader or the publisher later executes a fence and
//! checks the retention start, so either the sweep sees that it has finished, or it sees the
//! sweep's retention start and drops the record itself. The one thread that marks the record's
//! [weight word](weights) as dropped runs the destructor (ring invariant 4).

use std::cell::Cell;
use std::ops::Range;

use super::page::Page;
use super::sequence_list::{ScanStart, SequenceList};
use super::table::{Missing, PageTable};
use super::weights;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use crate::sync::atomic::{AtomicU64, fence};
use crate::sync::preemption_point;

/// The hazard offset or hazard word of a reader that borrows nothing.
pub(super) const NO_HAZARD: u64 = u64::MAX;

const OFFSET_BITS: u32 = 53;
const OFFSET_MASK: u64 = (1 << OFFSET_BITS) - 1;

/// How deeply sweeps may nest. A destructor can publish, and that publish sweeps again.
const MAX_DEPTH: u32 = 8;

thread_local! {
/// The number of sweeps that are in progress on this thread.
static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// Returns the hazard word of a reader that borrows `count` records of one page.
pub(super) fn hazard_word(first: u64, count: u64) -> u64 {
    debug_assert!(count < NO_HAZARD >> OFFSET_BITS, "the count does not fit");

    (count << OFFSET_BITS) | (first & OFFSET_MASK)
}

fn is_protected_by(offset: u64, hazard: u64) -> bool {
    // The word has only the low bits of the first offset, so compare the distance from it.
    let distance = offset.wrapping_sub(hazard) & OFFSET_MASK;
    let count = hazard >> OFFSET_BITS;

    hazard != NO_HAZARD && distance < count
}

/// The additional state of an eager-drop ring.
pub(super) struct EagerDrop {
    /// The offset below which some thread has taken on dropping the records.
    dropped_end: AtomicU64,
    /// The first offset that each reader is borrowing, or its hazard word if there are weights.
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
}

/// The parts of an eager-drop ring that a thread needs in order to drop records.
pub(super) struct Reclaimer<'a> {
    state: &'a EagerDrop,
    pages: &'a PageTable,
    retention_start: &'a AtomicU64,
}

impl<'a> Reclaimer<'a> {
    /// All arguments must belong to the same ring.
    pub(super) fn new(
        state: &'a EagerDrop,
        pages: &'a PageTable,
        retention_start: &'a AtomicU64,
    ) -> Self {
        Self {
            state,
            pages,
            retention_start,
        }
    }

    fn retention_start(&self) -> u64 {
        self.retention_start.load(Relaxed)
    }

    /// Drops the published records below the retention start that no reader is borrowing. Returns
    /// `true` if it has refunded any weight.
    pub(super) fn drop_removed(&self) -> bool {
        if let Some(bytes) = self.pages.bytes() {
            return self.sweep(bytes);
        }

        self.drop_below_hazards();
        false
    }

    /// On a ring without weights, drops the removed records below the oldest borrow.
    fn drop_below_hazards(&self) {
        let retention_start = self.retention_start();
        let dropped_end = self.state.dropped_end.load(Relaxed);
        if dropped_end >= retention_start {
            return;
        }

        // Either this thread sees a reader's hazard offset, or the reader sees this retention
        // start. Pairs with the fence in `Reader::protect`.
        fence(SeqCst);

        // Acquire: the reader has finished with the records below its hazard offset. Pairs with
        // `Reader::protect` and `Reader::release`.
        let load = |hazard: &AtomicU64| Some(hazard.load(Acquire));
        let EagerDrop {
            hazards,
            scan_start,
            ..
        } = self.state;
        let hazard = hazards.min_or_floor(dropped_end, scan_start, load);

        self.drop_below(retention_start.min(hazard.unwrap_or(NO_HAZARD)));
    }

    /// Drops the published records below `end`, one page at a time. `end` must not be above the
    /// retention start or any hazard offset.
    fn drop_below(&self, end: u64) {
        loop {
            let from = self.state.dropped_end.load(Relaxed);
            if from >= end {
                return;
            }

            // Pin the page before taking on its records, so that it is not reused in between.
            let page = self.pages.pin(from);
            let to = match &page {
                Ok(page) => from + page.count_published(from, end - from),
                Err(Missing::Replaced) => end.min(self.pages.end_of(from)),
                Err(Missing::NotInstalled) => from,
            };
            if to == from {
                // The record is not published yet. Its producer drops removed records afterwards.
                return;
            }
            debug_assert!(to <= end, "invariant 4");

            preemption_point();
            let taken = self
                .state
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
                Err(_) => self.pages.drop_spare_values(),
            }
        }
    }

    /// On a ring with weights, refunds and drops the records from `dropped_end` to the retention
    /// start. Returns `true` if it has refunded any weight.
    fn sweep(&self, bytes: &AtomicU64) -> bool {
        let offsets = self.state.dropped_end.load(Relaxed)..self.retention_start();

        // A sweep that is nested too deeply only refunds. An outer or a later one drops the
        // records.
        let depth = DEPTH.replace(DEPTH.get() + 1);
        let may_drop = depth < MAX_DEPTH;

        let mut is_refunded = false;
        self.pages.for_each_page(offsets, |page, offsets| {
            if let Some(page) = page {
                for offset in offsets.clone() {
                    is_refunded |= weights::remove(page, offset, bytes);
                    if may_drop {
                        self.drop_unless_borrowed(page, offset);
                    }
                }
            } else if may_drop {
                // The producer that replaced the page has refunded its records.
                self.pages.drop_spare_values();
            }

            if may_drop {
                self.state.dropped_end.fetch_max(offsets.end, Relaxed);
            }
        });

        DEPTH.set(depth);
        is_refunded
    }

    /// On a ring with weights, drops the removed records among `offsets`, which the caller has just
    /// published or stopped borrowing. `pinned` is a page that the caller has pinned, which may
    /// have been replaced.
    pub(super) fn drop_skipped(&self, offsets: Range<u64>, pinned: Option<&Page>) {
        // Pairs with the fence in `drop_unless_borrowed`; see the module's documentation.
        fence(SeqCst);

        let removed = offsets.start..offsets.end.min(self.retention_start());
        self.pages.for_each_page(removed, |installed, offsets| {
            // The caller's pin keeps `drop_spare_values` from dropping that page's values.
            let base = self.pages.base_of(offsets.start);
            let pinned = pinned.filter(|page| page.base.load(Relaxed) == base);
            let Some(page) = installed.or(pinned) else {
                self.pages.drop_spare_values();
                return;
            };

            for offset in offsets {
                self.drop_unless_borrowed(page, offset);
            }
        });
    }

    /// Drops a record that is below the retention start, if it is published and not borrowed.
    fn drop_unless_borrowed(&self, page: &Page, offset: u64) {
        // Either this thread sees a reader's hazard word, or the reader sees the retention start.
        // Pairs with the fences in `Reader::protect` and `drop_skipped`.
        fence(SeqCst);

        let is_readable = page.count_readable(offset, 1) == 1;
        if !is_readable || self.is_borrowed(offset) {
            return;
        }

        if weights::mark_dropped(page, offset) {
            // SAFETY: The page is pinned, and this thread has exclusive access to the record
            // (invariant 4).
            unsafe { page.sequenced().drop_value(offset) };
        }
    }

    fn is_borrowed(&self, offset: u64) -> bool {
        let mut is_borrowed = false;
        self.state.hazards.for_each(|hazard| {
            // Acquire: the reader has finished with the records that its word no longer covers.
            // Pairs with the stores in `Reader`.
            is_borrowed |= is_protected_by(offset, hazard.load(Acquire));
        });
        is_borrowed
    }
}
