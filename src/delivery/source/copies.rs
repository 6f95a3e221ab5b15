//! The copies that keep a group's records alive after the ring has moved past them.
//!
//! A drop-newest group keeps its oldest records and never makes publishers wait. It reads the ring
//! like any other group, and has a gating sequence that publishers can advance themselves. So does
//! a drop-oldest group that filters, so that filtered records evict none of its own.
//!
//! # Protocol
//!
//! 1. A publisher that reaches the limit of that sequence asks the cursor which records the group
//!    still needs, and clones those that have no copy yet.
//! 2. It adds the copies by compare-and-swap, unless another publisher was faster, and then
//!    advances the sequence. No publisher waits for another one or for the window's lock.
//! 3. A member that finds a record overwritten looks for its copy.
//!
//! A group that keeps up advances the sequence as it commits, so nothing is cloned for it.
//!
//! # Invariants
//!
//! 1. The sequence is at most the committed offset or the end of the copies, whichever is higher.
//!    Every needed record is therefore in the ring or has a copy. The exceptions, such as a `clone`
//!    that panics or a failed allocation, are counted as dropped.
//! 2. The copies are sorted and do not overlap.

use std::ops::Range;
use std::sync::{Arc, Weak};

use super::fetched::Fetched;
use super::nesting::limit_nesting;
use crate::delivery::cursor::Cursor;
use crate::ring::{
    Advance, AdvanceSequence, CopiedRecords, GatingRole, GatingSequence, Reader, Ring, UNLIMITED,
};
use crate::sync::ArcCell;
use crate::time::Timestamp;

/// Clones the records that a reader has borrowed.
pub(crate) type CopyRecords = fn(&Reader) -> Option<CopiedRecords>;

/// A group's filter, which a publisher must apply before it knows which records to copy.
pub(crate) trait FilterAhead: Send + Sync {
    /// Filters the records below `end`. Returns how far it got, and the records that the group
    /// still needs.
    fn needed_records(&self, end: u64) -> (u64, Vec<Range<u64>>);

    /// Returns why a publisher cannot continue after it has filtered the records below
    /// `first_unfiltered`, in a log that ends at `end`.
    fn why_blocked(&self, first_unfiltered: u64, end: u64) -> Advance;
}

/// The copies of one group in one partition.
pub(crate) struct Copies {
    sequence: Arc<GatingSequence>,
    cursor: Arc<Cursor>,
    filter: Option<Arc<dyn FilterAhead>>,
    ring: Arc<Ring>,
    copy_records: CopyRecords,
    saved: ArcCell<Saved>,
}

#[derive(Clone, Default)]
struct Saved {
    /// The needed records below this offset have copies.
    end: u64,
    copies: Vec<Arc<CopiedRecords>>,
}

impl Saved {
    fn empty(end: u64) -> Self {
        Self {
            end,
            copies: Vec::new(),
        }
    }

    /// Returns `true` if there are copies, and all of them are below `offset`.
    fn is_below(&self, offset: u64) -> bool {
        let last = self.copies.last();
        last.is_some_and(|last| last.offsets().end <= offset)
    }

    /// Returns those of these copies that are still `needed`, followed by the `new` ones.
    fn followed_by(&self, new: &Self, needed: &[Range<u64>]) -> Self {
        let is_needed = |offsets: &Range<u64>| {
            let index = needed.partition_point(|range| range.end <= offsets.start);
            needed.get(index).is_some_and(|r| r.start < offsets.end)
        };

        let kept = self.copies.iter().filter(|copy| is_needed(copy.offsets()));
        let copies: Vec<_> = kept.chain(&new.copies).cloned().collect();
        debug_assert!(
            copies.is_sorted_by(|a, b| a.offsets().end <= b.offsets().start),
            "invariant 2"
        );

        Self {
            end: new.end,
            copies,
        }
    }
}

impl Copies {
    pub(crate) fn new(
        group: &Arc<str>,
        cursor: Arc<Cursor>,
        filter: Option<Arc<dyn FilterAhead>>,
        ring: Arc<Ring>,
        copy_records: CopyRecords,
    ) -> Arc<Self> {
        let committed = cursor.sequence().offset();

        Arc::new_cyclic(|this: &Weak<Self>| {
            let role = GatingRole::Copies(this.clone());
            Self {
                sequence: GatingSequence::new(role, group.clone(), committed, ring.capacity()),
                cursor,
                filter,
                ring,
                copy_records,
                saved: ArcCell::default(),
            }
        })
    }

    pub(super) fn sequence(&self) -> &Arc<GatingSequence> {
        &self.sequence
    }

    /// Gives `reader` the copy of a record that is no longer in the ring.
    pub(super) fn fetch(&self, offset: u64, reader: &mut Reader) -> Fetched {
        let Some(copy) = self.find(offset) else {
            return Fetched::Gone;
        };

        reader.set_copies(Some(copy));
        Fetched::Records
    }

    /// Returns the copy of a record that is no longer in the ring.
    pub(super) fn find(&self, offset: u64) -> Option<Arc<CopiedRecords>> {
        // The sequence was advanced before the record was overwritten, so this makes the copy
        // visible. Pairs with `GatingSequence::advance_to`.
        self.sequence.synchronize();

        self.saved.read(|Saved { copies, .. }| {
            let index = copies.partition_point(|copy| copy.offsets().end <= offset);
            let candidate = copies.get(index);
            candidate.filter(|copy| copy.contains(offset)).cloned()
        })
    }

    /// Returns the end of the copied records that are older than `time`, and the timestamp of the
    /// next one.
    pub(super) fn find_time(&self, time: Timestamp) -> (u64, Option<Timestamp>) {
        let is_older = |copy: &CopiedRecords, offset| copy.timestamp(offset) < Some(time);

        self.saved.read(|Saved { copies, .. }| {
            // Pass over the copies whose last record is older.
            let index = copies.partition_point(|copy| is_older(copy, copy.offsets().end - 1));
            let mut end = copies[..index].last().map_or(0, |copy| copy.offsets().end);

            // The next one may still begin with older records.
            if let Some(copy) = copies.get(index) {
                for offset in copy.offsets().clone() {
                    if !is_older(copy, offset) {
                        return (end, copy.timestamp(offset));
                    }
                    end = offset + 1;
                }
            }
            (end, None)
        })
    }

    /// Advances the sequence after a commit, and drops the copies once all of them are committed.
    pub(super) fn after_commit(&self) {
        let committed = self.cursor.sequence().offset();
        self.sequence.advance_to(committed);

        // An update allocates, so check first whether there is anything to drop.
        if !self.saved.read(|saved| saved.is_below(committed)) {
            return;
        }

        self.saved.update(|saved| {
            // A publisher may have added copies since that check.
            if saved.is_below(committed) {
                (Saved::empty(saved.end), ())
            } else {
                (saved.clone(), ())
            }
        });
    }

    /// Drops the copies of a deleted group. A publisher that is still cloning adds no more.
    pub(super) fn clear(&self) {
        self.saved.update(|_| (Saved::empty(UNLIMITED), ()));
    }

    /// Clones the needed records among `offsets`. It stops early at one that is not published yet.
    fn copy_needed(&self, needed: &[Range<u64>], offsets: Range<u64>) -> Saved {
        let mut reader = Reader::new(self.ring.clone());
        let mut copies = Vec::new();

        for range in needed {
            let mut next = range.start.max(offsets.start);
            let end = range.end.min(offsets.end);

            while next < end {
                match reader.fetch(next, end - next) {
                    Some(0) => return Saved { end: next, copies },
                    Some(count) => {
                        // Records without a copy are counted as dropped (invariant 1).
                        if let Some(copy) = (self.copy_records)(&reader) {
                            copies.push(Arc::new(copy));
                        }
                        next += count;
                    }
                    // The record has expired, or another publisher has already copied it.
                    None => next += 1,
                }
            }
        }

        Saved {
            end: offsets.end,
            copies,
        }
    }
}

impl AdvanceSequence for Copies {
    fn advance(&self, end: u64) -> Advance {
        let previous_end = self.saved.read(|saved| saved.end);
        let (known_end, needed) = match &self.filter {
            Some(filter) => filter.needed_records(end),
            None => (end, self.cursor.needed_records(end)),
        };

        let new = limit_nesting(|may_clone| {
            let to_copy = if may_clone { &needed[..] } else { &[] };
            self.copy_needed(to_copy, previous_end..known_end)
        });

        let saved_end = self.saved.update(|old| {
            let was_overtaken = old.end != previous_end;
            if was_overtaken || new.end <= previous_end {
                return (old.clone(), old.end);
            }
            (old.followed_by(&new, &needed), new.end)
        });
        self.sequence.advance_to(saved_end);

        // A faster publisher may have saved fewer records than this one needs, so any progress is
        // a reason to try again.
        let has_room = saved_end + self.ring.capacity() > end;
        if has_room || saved_end != previous_end {
            return Advance::Done;
        }

        match &self.filter {
            Some(filter) if known_end < end => filter.why_blocked(known_end, end),
            _ => Advance::InProgress,
        }
    }
}
