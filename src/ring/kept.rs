//! The records that a lossy group may still deliver.
//!
//! Such a group applies its policy only when it next receives, so its committed offset can be far behind
//! the end of the log. It needs only some of those records:
//!
//! ```text
//!  start                             end                      newest     end of the log
//!   | in flight | settled | accepted  |  the gap, which the    | what `DropOldest` |
//!   |           |         | or room   |  group will skip       | would accept      |
//! ```
//!
//! It publishes a short list of ranges, of which the last has no end. It *keeps* the records in those
//! ranges that are between `start` and `end`. A [sweep](super::reclaim) leaves them, and stops before the
//! newest. A record in flight need not be kept while it is borrowed.
//!
//! # Changing the list
//!
//! There are two lists, and the version says which is current. The holder of the group's lock writes the
//! other one, and raises the version. A sweep reads again if the version has changed, so it never waits.
//!
//! # Deciding
//!
//! An acquire loads the end of the log, and makes room for the records from there on. A quick publisher
//! would pass each of those before the group could say so, and the group would get none. So while a member
//! is [deciding](KeptRecords::begin_deciding), the group has no gap.

use std::ops::Range;
use std::sync::{Arc, OnceLock};

use super::hazard::{NO_RECORDS, covering};
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use crate::sync::atomic::{AtomicU64, AtomicUsize, fence};

/// The most ranges in a list. If a group has more, the last also covers the records between them.
const MAX_RANGES: usize = if cfg!(ringlog_loom) { 3 } else { 16 };

/// The end of the last range.
const NO_END: u64 = u64::MAX;

/// Ranges in offset order, up to the first that has [`NO_END`].
type List = [[AtomicU64; 2]; MAX_RANGES];

pub(crate) struct KeptRecords {
    start: AtomicU64,
    end: AtomicU64,
    version: AtomicUsize,
    lists: [List; 2],
    /// The start of the last range.
    last_start: AtomicU64,
    /// The bounds of the records that have left the list, and that no thread has swept since.
    released: [AtomicU64; 2],
    /// The number of members that are deciding.
    deciding: AtomicUsize,
    /// How many of the log's newest records the group keeps.
    newest: u64,
    /// How long the gap may get before a publisher drops it.
    step: u64,
    /// The key in the ring's list.
    pub(super) key: OnceLock<usize>,
}

/// What the group does.
impl KeptRecords {
    /// Describes a group at `start` in which up to `limit` records wait, of which `newest` are the last
    /// of the log.
    pub(crate) fn new(start: u64, limit: u64, newest: u64) -> Arc<Self> {
        let new_list = || std::array::from_fn(|_| [start, NO_END].map(AtomicU64::new));

        Arc::new(Self {
            start: AtomicU64::new(start),
            end: AtomicU64::new(start.saturating_add(limit - newest)),
            version: AtomicUsize::new(0),
            lists: [new_list(), new_list()],
            last_start: AtomicU64::new(start),
            released: [NO_RECORDS.start, NO_RECORDS.end].map(AtomicU64::new),
            deciding: AtomicUsize::new(0),
            newest,
            step: 1 + limit / 4,
            key: OnceLock::new(),
        })
    }

    #[inline]
    pub(crate) fn end(&self) -> u64 {
        // Relaxed: a member raises this before it stops borrowing those records, and a sweep acquires the
        // announcements first.
        self.end.load(Relaxed)
    }

    /// Lets the last range reach `end`. Only a thread that borrows the new records, or is deciding, can
    /// be sure that they still exist.
    #[inline]
    pub(crate) fn extend_to(&self, end: u64) {
        if end > self.end() {
            self.end.fetch_max(end, Relaxed);
        }
    }

    /// Replaces the list with the `unsettled` ranges, and all records from `first_new` on. Returns `true`
    /// if a thread must [take](Self::take_released) what has left it. The caller must have the group's
    /// lock.
    pub(crate) fn replace(
        &self,
        unsettled: impl Iterator<Item = Range<u64>>,
        first_new: u64,
    ) -> bool {
        let mut new = [NO_RECORDS; MAX_RANGES];
        let new = merge_ranges(unsettled, first_new, &mut new);

        // Relaxed: only the lock holder writes the version.
        let version = self.version.load(Relaxed);
        if self.ranges(version).eq(new.iter().cloned()) {
            return false;
        }

        for ([start, end], range) in self.lists[(version + 1) % 2].iter().zip(new) {
            // Release: a sweep that sees these also sees that its version is over. Pairs with `ranges`.
            start.store(range.start, Release);
            end.store(range.end, Release);
        }

        // Release: a sweep that sees the version also sees its list. Pairs with `fold`.
        self.version.store(version + 1, Release);

        // Release: a sweep that goes this far sees the list and the end. Pairs with the fence in
        // `Ring::sweep_end`.
        self.last_start.store(new[new.len() - 1].start, Release);

        let released = missing_from(new, self.ranges(version));
        if released.is_empty() {
            return false;
        }

        // Release: the thread that takes the start also sees the end and the list. Pairs with
        // `take_released`.
        self.released[1].fetch_max(released.end, Relaxed);
        self.released[0].fetch_min(released.start, Release);
        true
    }

    /// Stops keeping the records below `committed`. Returns a range with all that the group has stopped
    /// keeping since the last call, which the caller must sweep after a fence.
    pub(crate) fn take_released(&self, committed: u64) -> Range<u64> {
        let mut released = NO_RECORDS;

        if committed > self.start.load(Relaxed) {
            released = self.start.fetch_max(committed, Relaxed)..committed;
        }

        if self.released[0].load(Relaxed) != NO_RECORDS.start {
            // Acquire: pairs with `replace`.
            let start = self.released[0].swap(NO_RECORDS.start, Acquire);
            released = covering(&released, &(start..self.released[1].load(Relaxed)));
        }
        released
    }

    /// Keeps the log from passing any later record, until [`end_deciding`](Self::end_deciding).
    pub(crate) fn begin_deciding(&self) {
        self.deciding.fetch_add(1, Relaxed);

        // Either a thread that passes the group sees this, or the caller sees how far that thread goes.
        // Pairs with the fence in `first_needed`.
        fence(SeqCst);
    }

    pub(crate) fn end_deciding(&self) {
        // Release: a thread that passes the group from now on sees what it keeps. Pairs with
        // `first_needed`.
        self.deciding.fetch_sub(1, Release);
    }
}

/// What sweeps and publishers ask.
impl KeptRecords {
    fn ranges(&self, version: usize) -> impl Iterator<Item = Range<u64>> {
        let mut has_ended = false;

        self.lists[version % 2]
            .iter()
            .map_while(move |[start, end]| {
                // Acquire: pairs with `replace`.
                let range = (!has_ended).then(|| start.load(Acquire)..end.load(Acquire))?;

                has_ended = range.end == NO_END;
                Some(range)
            })
    }

    /// Combines the ranges of records that the group keeps.
    pub(super) fn fold<B: Copy>(&self, initial: B, combine: impl Fn(B, Range<u64>) -> B) -> B {
        loop {
            // Acquire: pairs with `replace`.
            let version = self.version.load(Acquire);
            let start = self.start.load(Relaxed);
            let end = self.end();

            let result = self.ranges(version).fold(initial, |result, range| {
                combine(result, range.start.max(start)..range.end.min(end))
            });
            if self.version.load(Relaxed) == version {
                return result;
            }
        }
    }

    /// Returns an offset below which the group needs only what it keeps, in a log that the caller has
    /// seen to end at `log_end`.
    pub(crate) fn first_needed(&self, log_end: u64) -> u64 {
        let last_start = self.last_start.load(Relaxed);
        let end_of_gap = log_end.saturating_sub(self.newest);
        if end_of_gap <= self.end() {
            return last_start;
        }

        // Pairs with the fence in `begin_deciding`.
        fence(SeqCst);

        // Acquire: the end includes the room that the last member has made. Pairs with `end_deciding`.
        if self.deciding.load(Acquire) > 0 || end_of_gap <= self.end() {
            return last_start;
        }
        end_of_gap
    }

    /// Returns the end of the log at which a publisher should next drop the gap, if the group is at
    /// `offset`.
    pub(crate) fn next_step(&self, offset: u64, log_end: u64) -> u64 {
        let first_gap = self.end().max(offset).saturating_add(self.newest);

        first_gap.max(log_end).saturating_add(self.step)
    }
}

/// Writes the `unsettled` ranges and one from `first_new` on to `list`, and returns the part that they
/// use. Neighbors are merged, and the last range has no end.
fn merge_ranges(
    unsettled: impl Iterator<Item = Range<u64>>,
    first_new: u64,
    list: &mut [Range<u64>; MAX_RANGES],
) -> &[Range<u64>] {
    let mut len = 0;

    for range in unsettled.chain(Some(first_new..NO_END)) {
        if len > 0 && range.start <= list[len - 1].end {
            list[len - 1].end = range.end.max(list[len - 1].end);
        } else {
            list[len] = range;
            len += 1;
        }

        if len == MAX_RANGES {
            list[len - 1].end = NO_END;
            break;
        }
    }
    &list[..len]
}

/// Returns the smallest range with all offsets that are in the `old` list and not in the `new` one.
fn missing_from(new: &[Range<u64>], old: impl Iterator<Item = Range<u64>>) -> Range<u64> {
    let mut missing = NO_RECORDS;
    let mut new = new.iter().peekable();

    for Range { mut start, end } in old {
        // The last of the new ranges has no end, so they cannot run out.
        while start < end
            && let Some(&next) = new.peek()
        {
            if start < next.start {
                missing = covering(&missing, &(start..end.min(next.start)));
            }

            start = start.max(next.end);
            new.next_if(|_| next.end <= end);
        }
    }
    missing
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use super::*;

    /// Returns the offsets below 64 that are kept, as bits.
    fn kept_offsets(kept: &KeptRecords) -> u64 {
        kept.fold(0, |bits, range| {
            range.fold(bits, |bits, offset| bits | 1 << offset)
        })
    }

    #[test]
    fn list_keeps_all_unsettled_records_and_releases_those_that_leave_it() {
        let kept = KeptRecords::new(0, 64, 0);
        let mut random = fastrand::Rng::with_seed(1);

        for _ in 0..if cfg!(miri) { 20 } else { 5000 } {
            let first_new = random.u64(..64);
            let bits = (random.u64(..) & random.u64(..)) | u64::MAX << first_new;
            let unsettled = (0..first_new).filter(|offset| bits >> offset & 1 == 1);

            let before = kept_offsets(&kept);
            let has_released = kept.replace(unsettled.map(|it| it..it + 1), first_new);
            let after = kept_offsets(&kept);

            let runs = (bits & !(bits << 1)).count_ones() as usize;
            assert_eq!(after & bits, bits);
            assert!(after == bits || runs > MAX_RANGES);

            let left = before & !after;
            let released = kept.take_released(0);
            assert_eq!(has_released, left != 0);
            assert!(left == 0 || released.start == u64::from(left.trailing_zeros()));
            assert!(released.end >= u64::from(left.bit_width()));
        }
    }
}
