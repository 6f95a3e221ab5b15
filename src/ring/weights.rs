//! The weights of the records in a ring that has a byte limit.
//!
//! Such a ring counts the weights of its retained records plus the publishers' reservations. It
//! drops each record that is below the retention start as soon as no reader borrows that record,
//! even if a reader still borrows an older one. Its claims are one slot long.
//!
//! ```text
//! weight word = removed:1 | dropped:1 | weight:62       one for each slot
//! hazard word = count:11 | first offset:53              one for each reader
//! ```
//!
//! # Refunds
//!
//! 1. A publisher reserves a weight, publishes its record, and adds the weight to the slot's word.
//! 2. A sweep sets `removed` in the words below the retention start. A producer that is about to
//!    replace a page sets it in all words of that page.
//!
//! Both steps modify the same word, and the thread that comes second refunds the weight. Each
//! weight is therefore refunded once, and no thread waits for a suspended one.
//!
//! # Dropping
//!
//! A sweep skips records that are borrowed or not yet published. The reader or the publisher later
//! executes a fence and checks the retention start, so either the sweep sees that it has finished,
//! or it sees the sweep's retention start and drops the record itself. The one thread that sets
//! `dropped` runs the destructor (ring invariant 4).
//!
//! The weight words and the byte counter use `Relaxed`, because they publish no other memory.

use std::cell::Cell;
use std::ops::Range;

use super::Ring;
use super::page::Page;
use super::reader::NO_HAZARD;
use super::table::Missing;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, SeqCst};
use crate::sync::atomic::{AtomicU64, fence};
use crate::sync::preemption_point;

const REMOVED: u64 = 1 << 63;
const DROPPED: u64 = 1 << 62;
const WEIGHT: u64 = DROPPED - 1;

const OFFSET_BITS: u32 = 53;
const OFFSET: u64 = (1 << OFFSET_BITS) - 1;

/// How deeply sweeps may nest. A destructor can publish, and that publish sweeps again.
const MAX_DEPTH: u32 = 8;

thread_local! {
    static DEPTH: Cell<u32> = const { Cell::new(0) };
}

/// Returns the hazard word of a reader that borrows `count` records of one page.
pub(super) fn hazard_word(first: u64, count: u64) -> u64 {
    (count << OFFSET_BITS) | (first & OFFSET)
}

fn is_protected_by(offset: u64, hazard: u64) -> bool {
    hazard != NO_HAZARD && offset.wrapping_sub(hazard) & OFFSET < hazard >> OFFSET_BITS
}

/// Marks a record as removed and subtracts its weight from `bytes`. Returns `true` if that lowered
/// the count.
pub(super) fn remove(page: &Page, offset: u64, bytes: &AtomicU64) -> bool {
    let word = page.weight(offset).fetch_or(REMOVED, Relaxed);
    let weight = if word & REMOVED == 0 {
        word & WEIGHT
    } else {
        0
    };
    preemption_point();
    bytes.fetch_sub(weight, Relaxed);
    weight > 0
}

impl Ring {
    /// Returns the weight of the retained records and the reservations.
    pub(crate) fn bytes(&self) -> u64 {
        self.pages.bytes().map_or(0, |bytes| bytes.load(Relaxed))
    }

    /// Reserves `weight`, unless that would raise [`bytes`](Self::bytes) above `max`. The caller
    /// must pass the weight to [`set_weight`](Self::set_weight) or [`refund`](Self::refund).
    pub(crate) fn reserve(&self, weight: u64, max: u64) -> bool {
        let add = |bytes: u64| bytes.checked_add(weight).filter(|&sum| sum <= max);
        preemption_point();
        self.pages
            .bytes()
            .is_some_and(|bytes| bytes.fetch_update(Relaxed, Relaxed, add).is_ok())
    }

    pub(crate) fn refund(&self, weight: u64) {
        self.pages
            .bytes()
            .inspect(|bytes| _ = bytes.fetch_sub(weight, Relaxed));
    }

    /// Transfers a reservation to the record that the caller has just published. This drops the
    /// record if it has already been removed.
    pub(crate) fn set_weight(&self, offset: u64, weight: u64) {
        let word = self
            .pages
            .pin(offset)
            .map(|page| page.weight(offset).fetch_or(weight, Relaxed));
        if word.unwrap_or(REMOVED) & REMOVED != 0 {
            self.refund(weight);
        }
        self.drop_skipped(offset..offset + 1, None);
    }

    /// Returns the weight of the retained records from `offset` on.
    pub(crate) fn weight_from(&self, offset: u64) -> u64 {
        let (end, mut sum) = (self.end(), 0);
        self.for_each_page(offset.max(self.start(end))..end, |page, offsets| {
            let Some(page) = page else { return };
            sum += offsets
                .map(|offset| page.weight(offset).load(Relaxed) & WEIGHT)
                .sum::<u64>();
        });
        sum
    }

    /// Refunds and drops the records from `swept_end` to the retention start. Returns `true` if it
    /// has refunded any weight.
    pub(super) fn sweep(&self, swept_end: &AtomicU64, bytes: &AtomicU64) -> bool {
        let (offsets, mut is_refunded) = (swept_end.load(Relaxed)..self.retention_start(), false);
        let depth = DEPTH.replace(DEPTH.get() + 1);
        self.for_each_page(offsets, |page, offsets| {
            if depth >= MAX_DEPTH {
                // An outer or a later sweep drops these records.
                return page.into_iter().for_each(|page| {
                    offsets
                        .clone()
                        .for_each(|offset| is_refunded |= remove(page, offset, bytes));
                });
            }
            for offset in offsets.clone() {
                is_refunded |= page.is_some_and(|page| remove(page, offset, bytes));
                page.inspect(|page| self.drop_unless_borrowed(page, offset));
            }
            if page.is_none() {
                self.pages.drop_spare_values();
            }
            swept_end.fetch_max(offsets.end, Relaxed);
        });
        DEPTH.set(depth);
        is_refunded
    }

    /// Drops the removed records among `offsets`, which the caller has just published or stopped
    /// borrowing. `pinned` is a page that the caller has pinned, which may have been replaced.
    pub(super) fn drop_skipped(&self, offsets: Range<u64>, pinned: Option<&Page>) {
        // Pairs with the fence in `drop_unless_borrowed`; see the module's documentation.
        fence(SeqCst);
        let removed = offsets.start..offsets.end.min(self.retention_start());
        self.for_each_page(removed, |page, offsets| {
            let base = self.pages.base_of(offsets.start);
            match page.or(pinned.filter(|page| page.base.load(Relaxed) == base)) {
                Some(page) => offsets.for_each(|offset| self.drop_unless_borrowed(page, offset)),
                None => self.pages.drop_spare_values(),
            }
        });
    }

    /// Drops a record that is below the retention start, if it is published and not borrowed.
    fn drop_unless_borrowed(&self, page: &Page, offset: u64) {
        let Some(eager) = &self.eager_drop else {
            return;
        };
        // Either this thread sees a reader's hazard word, or the reader sees the retention start.
        // Pairs with the fences in `Reader::protect` and `drop_skipped`.
        fence(SeqCst);
        // Acquire: the reader has finished with the records that its word no longer covers. Pairs
        // with the stores in `Reader`.
        let protects = |hazard: &AtomicU64| is_protected_by(offset, hazard.load(Acquire));
        if page.count_readable(offset, 1) == 1
            && eager
                .hazards
                .min(|hazard| protects(hazard).then_some(()))
                .is_none()
            && page.weight(offset).fetch_or(DROPPED, Relaxed) & DROPPED == 0
        {
            // SAFETY: The page is pinned, and this thread has exclusive access to the record
            // (invariant 4).
            unsafe { page.drop_value(offset) };
        }
    }

    /// Calls `f` with each pinned page of `offsets` and the offsets on it. A page that has been
    /// replaced is `None`.
    fn for_each_page(&self, mut offsets: Range<u64>, mut f: impl FnMut(Option<&Page>, Range<u64>)) {
        while !offsets.is_empty() {
            let end = offsets
                .end
                .min(self.pages.base_of(offsets.start) + self.pages.page_len());
            match self.pages.pin(offsets.start) {
                Err(Missing::NotInstalled) => return,
                page => f(page.as_deref().ok(), offsets.start..end),
            }
            offsets.start = end;
        }
    }
}
