//! The records that a group withholds from its stages.
//!
//! A record is *withheld* if a stage skips it because an upstream group did not process it. A group
//! withholds its dead letters, the records that a seek or its start passed over, the records that
//! the log has lost, and those that were withheld from the group itself.
//!
//! A durable group that has never had a stage *forgets* the oldest of those records, so that its
//! memory does not grow with its dead letters. It can then no longer tell them from the records
//! that it has processed, so no stage may start or seek there. A new stage takes these steps, each
//! under the lock under which the group forgets:
//!
//! 1. It calls [`Withheld::suspend_forgetting`].
//! 2. It checks its start against [`Withheld::forgotten_end`].
//! 3. If it is accepted, it calls [`Withheld::keep_for_stage`].
//! 4. It calls [`Withheld::resume_forgetting`].
//!
//! Either the stage is refused and leaves the group unchanged, or the group has forgotten nothing
//! that the stage reads, and forgets nothing more.

use std::iter;
use std::ops::Range;
use std::sync::Arc;

use rangemap::RangeSet;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Withheld {
    /// The group has forgotten which records below this offset it has processed. It is at most
    /// `start`.
    forgotten_end: u64,
    /// Whether a stage has run after the group in this process.
    has_stages: bool,
    /// The number of stages that are being created after the group.
    suspensions: u32,
    /// Every record below this offset is withheld.
    start: u64,
    /// The withheld records from `start` on. They are shared, because reading the stats can clone
    /// this set.
    ranges: Option<Arc<RangeSet<u64>>>,
}

impl Withheld {
    /// Creates a set of the records below `start`.
    pub(crate) fn new(start: u64) -> Self {
        Self {
            forgotten_end: 0,
            has_stages: false,
            suspensions: 0,
            start,
            ranges: None,
        }
    }

    /// Restores a set from the result of [`ranges`](Self::ranges).
    pub(crate) fn from_ranges(ranges: Vec<Range<u64>>) -> Self {
        let mut ranges = ranges.into_iter();
        let first = ranges.next().unwrap_or_default();

        let mut withheld = Self::new(first.end);
        withheld.forget_below(first.start);
        for range in ranges {
            withheld.insert(range, 0);
        }
        withheld
    }

    pub(crate) fn has_stages(&self) -> bool {
        self.has_stages
    }

    pub(super) fn forgotten_end(&self) -> u64 {
        self.forgotten_end
    }

    /// Forgets nothing until the matching call of [`resume_forgetting`](Self::resume_forgetting).
    pub(super) fn suspend_forgetting(&mut self) {
        self.suspensions += 1;
    }

    pub(super) fn resume_forgetting(&mut self) {
        self.suspensions -= 1;
    }

    /// Stops forgetting permanently, because a stage will read the records.
    pub(super) fn keep_for_stage(&mut self) {
        debug_assert!(self.suspensions > 0, "the stage's check may be outdated");
        self.has_stages = true;
    }

    /// Frees the ranges below `end`, unless a stage may need them.
    pub(super) fn forget_below(&mut self, end: u64) {
        if !self.has_stages && self.suspensions == 0 {
            self.insert_below(end);
            self.forgotten_end = self.forgotten_end.max(end);
        }
    }

    /// Returns the offset after the last withheld record.
    #[inline]
    pub(super) fn end(&self) -> u64 {
        match self.ranges.as_ref().and_then(|ranges| ranges.last()) {
            Some(last) => last.end.max(self.start),
            None => self.start,
        }
    }

    /// Returns the number of separate ranges.
    pub(crate) fn len(&self) -> usize {
        self.ranges.as_ref().map_or(0, |ranges| ranges.len())
    }

    /// Returns the withheld records in order. The first range may be empty, and the records below
    /// it are the forgotten ones.
    pub(crate) fn ranges(&self) -> impl DoubleEndedIterator<Item = Range<u64>> {
        let ranges = self.ranges.iter().flat_map(|ranges| ranges.iter().cloned());

        iter::once(self.forgotten_end..self.start).chain(ranges)
    }

    /// Returns the first withheld records that end after `offset`.
    pub(super) fn next(&self, offset: u64) -> Option<Range<u64>> {
        if offset < self.start {
            return Some(0..self.start);
        }

        let ranges = self.ranges.as_ref()?;
        ranges.overlapping(offset..u64::MAX).next().cloned()
    }

    pub(super) fn contains(&self, offset: u64) -> bool {
        self.next(offset).is_some_and(|next| next.contains(&offset))
    }

    /// Adds records. To bound the memory, it also withholds everything below `log_start`.
    pub(crate) fn insert(&mut self, offsets: Range<u64>, log_start: u64) {
        if offsets.is_empty() {
            return;
        }

        let ranges = self.ranges.get_or_insert_default();
        Arc::make_mut(ranges).insert(offsets);

        self.insert_below(log_start);
    }

    /// Adds every record below `end`.
    pub(super) fn insert_below(&mut self, end: u64) {
        self.start = self.start.max(end);

        let Some(ranges) = &mut self.ranges else {
            return;
        };

        // `make_mut` copies a shared set, so call it only if there is something to remove.
        if ranges.first().is_some_and(|first| first.start < self.start) {
            Arc::make_mut(ranges).remove(0..self.start);
        }
    }

    /// Removes the records from `offset` on, because the group will receive them again.
    pub(super) fn truncate(&mut self, offset: u64) {
        self.forgotten_end = self.forgotten_end.min(offset);
        self.start = self.start.min(offset);

        if let Some(ranges) = &mut self.ranges {
            Arc::make_mut(ranges).remove(offset..u64::MAX);
        }
    }
}
