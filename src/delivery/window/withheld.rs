//! The records that a group has committed without processing them.
//!
//! These are its dead letters, the records that a seek or its start passed over, the records that
//! the log has lost, and those that an upstream group withheld from it. Its downstream groups skip
//! them.

use std::ops::Range;
use std::sync::Arc;

use rangemap::RangeSet;

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Withheld {
    /// Every record below this offset is withheld.
    start: u64,
    /// Shared, because reading the stats clones the window.
    ranges: Option<Arc<RangeSet<u64>>>,
}

impl Withheld {
    pub(crate) fn new(start: u64) -> Self {
        Self {
            start,
            ranges: None,
        }
    }

    /// Returns the offset after the last withheld record.
    pub(super) fn end(&self) -> u64 {
        let last = self.ranges.as_ref().and_then(|all| all.last());
        last.map_or(0, |last| last.end).max(self.start)
    }

    /// Returns the number of separate ranges.
    #[cfg(feature = "durable")]
    pub(crate) fn len(&self) -> usize {
        self.ranges.as_ref().map_or(0, |ranges| ranges.len())
    }

    /// Returns all withheld records in order.
    #[cfg(feature = "durable")]
    pub(crate) fn ranges(&self) -> impl DoubleEndedIterator<Item = Range<u64>> {
        let ranges = self.ranges.iter().flat_map(|ranges| ranges.iter().cloned());
        std::iter::once(0..self.start).chain(ranges)
    }

    /// Returns the first withheld records that end after `offset`.
    pub(super) fn next(&self, offset: u64) -> Option<Range<u64>> {
        if offset < self.start {
            return Some(0..self.start);
        }
        self.ranges
            .as_ref()?
            .overlapping(offset..u64::MAX)
            .next()
            .cloned()
    }

    /// Adds records. To bound the memory, it also withholds everything below `log_start`.
    pub(crate) fn insert(&mut self, offsets: Range<u64>, log_start: u64) {
        if offsets.is_empty() {
            return;
        }
        Arc::make_mut(self.ranges.get_or_insert_default()).insert(offsets);
        self.insert_below(log_start);
    }

    /// Adds every record below `end`.
    pub(super) fn insert_below(&mut self, end: u64) {
        self.start = self.start.max(end);
        let overlaps = |ranges: &&mut Arc<RangeSet<u64>>| {
            ranges.first().is_some_and(|first| first.start < self.start)
        };
        if let Some(ranges) = self.ranges.as_mut().filter(overlaps) {
            Arc::make_mut(ranges).remove(0..self.start);
        }
    }

    /// Removes the records from `offset` on, because the group will receive them again.
    pub(super) fn truncate(&mut self, offset: u64) {
        self.start = self.start.min(offset);
        self.ranges
            .iter_mut()
            .for_each(|ranges| Arc::make_mut(ranges).remove(offset..u64::MAX));
    }
}
