//! The weights of the records in a ring that has a byte limit.
//!
//! Such a ring counts the weights of its retained records plus the publishers' reservations. Its
//! claims are one slot long, and each slot has a word for the weight:
//!
//! ```text
//! weight word = removed:1 | dropped:1 | weight:62
//! ```
//!
//! # Refunds
//!
//! 1. A publisher reserves a weight, publishes its record, and adds the weight to the slot's word.
//! 2. A [sweep](super::reclaim) sets `removed` in the words below the retention start. A producer
//!    that is about to replace a page sets it in all words of that page.
//!
//! Both steps modify the same word, and the thread that comes second refunds the weight. Each
//! weight is therefore refunded once, and no thread waits for a suspended one.
//!
//! The weight words and the byte counter use `Relaxed`, because they publish no other memory.

use super::page::Page;
use crate::sync::atomic::AtomicU64;
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::preemption_point;

const REMOVED: u64 = 1 << 63;
const DROPPED: u64 = 1 << 62;
const WEIGHT: u64 = DROPPED - 1;

/// Returns the weight of a record, or zero if its publisher has not set it yet.
pub(super) fn get(page: &Page, offset: u64) -> u64 {
    page.weight(offset).load(Relaxed) & WEIGHT
}

/// Sets the weight of a record. Returns `false` if the record has already been removed, in which
/// case the caller must refund the weight.
pub(super) fn set(page: &Page, offset: u64, weight: u64) -> bool {
    debug_assert!(weight <= WEIGHT, "the weight overlaps the flags");

    page.weight(offset).fetch_or(weight, Relaxed) & REMOVED == 0
}

/// Marks a record as removed and subtracts its weight from `bytes`. Returns `true` if that lowered
/// the count.
pub(super) fn remove(page: &Page, offset: u64, bytes: &AtomicU64) -> bool {
    let word = page.weight(offset).fetch_or(REMOVED, Relaxed);

    // Only the first thread to remove a record refunds it.
    let weight = if word & REMOVED == 0 {
        word & WEIGHT
    } else {
        0
    };
    preemption_point();
    bytes.fetch_sub(weight, Relaxed);

    weight > 0
}

/// Marks a record as dropped. Returns `true` for the one caller that must run its destructor.
pub(super) fn mark_dropped(page: &Page, offset: u64) -> bool {
    page.weight(offset).fetch_or(DROPPED, Relaxed) & DROPPED == 0
}
