//! The records that a drop-newest group has accepted, and that have not entered its window yet.
//!
//! Publishers do not update the queue. No record leaves it between two window operations, so the
//! second operation offers it all new records at once. That has the same result as offering each
//! record when it is published.

use std::collections::VecDeque;
use std::ops::Range;

#[derive(Clone, Debug)]
pub(super) struct Queue {
    capacity: u64,
    /// The accepted records. Those in the holes between the ranges were dropped.
    ranges: VecDeque<Range<u64>>,
    len: u64,
    /// The first offset that has not been offered.
    end: u64,
}

impl Queue {
    pub(super) fn new(capacity: u64, start: u64) -> Self {
        Self { capacity, ranges: VecDeque::new(), len: 0, end: start }
    }

    /// Returns the first offset that has not been offered.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the oldest consecutive records, or an empty range at the end.
    pub(super) fn front(&self) -> Range<u64> {
        self.ranges.front().cloned().unwrap_or(self.end..self.end)
    }

    /// Returns `true` if a record that has not entered the window was dropped.
    pub(super) fn has_dropped(&self, offset: u64) -> bool {
        offset < self.end && !self.ranges.iter().any(|range| range.contains(&offset))
    }

    /// Returns the number of records below `end` that are accepted or have not been offered.
    pub(super) fn len_until(&self, end: u64) -> u64 {
        self.len + end.saturating_sub(self.end)
    }

    /// Returns the records that the queue would hold after [`offer`](Self::offer).
    pub(super) fn ranges_until(&self, end: u64) -> impl Iterator<Item = Range<u64>> {
        self.ranges.iter().cloned().chain([self.acceptable(end)])
    }

    fn acceptable(&self, end: u64) -> Range<u64> {
        self.end..end.clamp(self.end, self.end + self.capacity - self.len)
    }

    /// Accepts as many of the new records below `end` as fit, and returns the number of the others.
    pub(super) fn offer(&mut self, end: u64) -> u64 {
        let accepted = self.acceptable(end);
        self.len += accepted.end - accepted.start;
        self.end = self.end.max(end);
        let dropped = self.end - accepted.end;
        match self.ranges.back_mut() {
            Some(last) if last.end == accepted.start => last.end = accepted.end,
            _ if accepted.is_empty() => {}
            _ => self.ranges.push_back(accepted),
        }
        dropped
    }

    /// Removes the records below `end`, and returns the number of those that were not dropped.
    pub(super) fn remove_below(&mut self, end: u64) -> u64 {
        let before = self.len_until(end);
        while let Some(first) = self.ranges.front_mut().filter(|first| first.start < end) {
            self.len -= first.end.min(end) - first.start;
            first.start = end;
            if first.is_empty() {
                self.ranges.pop_front();
            }
        }
        self.end = self.end.max(end);
        before - self.len
    }
}
