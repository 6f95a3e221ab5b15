//! The copies that keep a group's records alive after the ring has moved past them.
//!
//! A drop-newest group keeps its oldest records and never makes publishers wait. It reads the ring
//! like any other group, and has a gating sequence that publishers can advance themselves. So does
//! a drop-oldest group that filters or conflates, so that filtered records evict none of its own.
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

use super::selector::{Selector, limit_nesting};
use crate::delivery::cursor::Cursor;
use crate::ring::{
    Advance, AdvanceSequence, CopiedRecords, GatingRole, GatingSequence, Reader, Ring, UNLIMITED,
};
use crate::sync::ArcCell;
use crate::time::Timestamp;

/// Clones the records that a reader has borrowed.
pub(crate) type CopyRecords = fn(&Reader) -> Option<CopiedRecords>;

/// The copies of one group in one partition.
pub(super) struct Copies {
    pub(super) sequence: Arc<GatingSequence>,
    cursor: Arc<Cursor>,
    selector: Option<Arc<Selector>>,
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

impl Copies {
    pub(super) fn new(
        cursor: Arc<Cursor>,
        selector: Option<Arc<Selector>>,
        ring: Arc<Ring>,
        copy: CopyRecords,
    ) -> Arc<Self> {
        Arc::new_cyclic(|this: &Weak<Self>| {
            let (committed, role) = (cursor.sequence(), GatingRole::Copies(this.clone()));
            let (offset, group) = (
                committed.offset(),
                committed.group.clone().expect("a cursor has a group"),
            );
            let sequence = GatingSequence::new(role, group, offset, ring.capacity());
            Self {
                sequence,
                cursor,
                selector,
                ring,
                copy_records: copy,
                saved: ArcCell::default(),
            }
        })
    }

    /// Returns the copy of a record that is no longer in the ring.
    pub(super) fn find(&self, offset: u64) -> Option<Arc<CopiedRecords>> {
        // The sequence was advanced before the record was overwritten, so this makes the copy
        // visible. Pairs with `GatingSequence::advance_to`.
        self.sequence.synchronize();
        self.saved.read(|Saved { copies, .. }| {
            let index = copies.partition_point(|copy| copy.offsets().end <= offset);
            copies
                .get(index)
                .filter(|copy| copy.contains(offset))
                .cloned()
        })
    }

    /// Returns the end of the copied records that are older than `time`, and the timestamp of the
    /// next one.
    pub(super) fn find_time(&self, time: Timestamp) -> (u64, Option<Timestamp>) {
        self.saved.read(|Saved { copies, .. }| {
            let index = copies.partition_point(|c| c.timestamp(c.offsets().end - 1) < Some(time));
            let mut end = copies[..index].last().map_or(0, |copy| copy.offsets().end);
            let Some(copy) = copies.get(index) else {
                return (end, None);
            };
            for offset in copy.offsets().clone() {
                match copy.timestamp(offset) {
                    next if next >= Some(time) => return (end, next),
                    _ => end = offset + 1,
                }
            }
            (end, None)
        })
    }

    /// Advances the sequence after a commit, and drops the copies once all of them are committed.
    pub(super) fn after_commit(&self) {
        let committed = self.cursor.sequence().offset();
        self.sequence.advance_to(committed);
        let is_obsolete = |saved: &Saved| {
            saved
                .copies
                .last()
                .is_some_and(|last| last.offsets().end <= committed)
        };
        if self.saved.read(is_obsolete) {
            self.saved.update(|saved| match is_obsolete(saved) {
                true => (
                    Saved {
                        end: saved.end,
                        copies: Vec::new(),
                    },
                    (),
                ),
                false => (saved.clone(), ()),
            });
        }
    }

    /// Drops the copies of a deleted group. A publisher that is still cloning adds no more.
    pub(super) fn clear(&self) {
        self.saved.update(|_| {
            (
                Saved {
                    end: UNLIMITED,
                    copies: Vec::new(),
                },
                (),
            )
        });
    }

    /// Clones the needed records among `offsets`. It stops early at one that is not published yet.
    fn copy_needed(&self, needed: &[Range<u64>], offsets: Range<u64>) -> Saved {
        let (mut reader, mut copies) = (Reader::new(self.ring.clone()), Vec::new());
        for range in needed {
            let (mut next, end) = (range.start.max(offsets.start), range.end.min(offsets.end));
            while next < end {
                match reader.fetch(next, end - next) {
                    Some(0) => return Saved { end: next, copies },
                    Some(count) => {
                        copies.extend((self.copy_records)(&reader).map(Arc::new));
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
        let (known_end, needed) = match &self.selector {
            Some(selector) => selector.needed_records(end),
            None => (end, self.cursor.needed_records(end)),
        };
        let new = limit_nesting(|may_run| {
            self.copy_needed(if may_run { &needed } else { &[] }, previous_end..known_end)
        });

        let is_needed = |copy: &&Arc<CopiedRecords>| {
            let index = needed.partition_point(|range| range.end <= copy.offsets().start);
            needed
                .get(index)
                .is_some_and(|range| range.start < copy.offsets().end)
        };
        let saved_end = self.saved.update(|old| {
            if old.end != previous_end || new.end <= previous_end {
                return (old.clone(), old.end);
            }
            let copies = old
                .copies
                .iter()
                .filter(is_needed)
                .chain(&new.copies)
                .cloned()
                .collect();
            (
                Saved {
                    end: new.end,
                    copies,
                },
                new.end,
            )
        });
        self.sequence.advance_to(saved_end);
        // A faster publisher may have saved fewer records than this one needs, so try again.
        let is_done = saved_end != previous_end || saved_end + self.ring.capacity() > end;
        match &self.selector {
            _ if is_done => Advance::Done,
            Some(selector) if known_end < end => selector.why_blocked(known_end, end),
            _ => Advance::Unpublished,
        }
    }
}
