//! The records that a group has accepted, and that have not entered its window yet.
//!
//! A group has a queue if it chooses among the new records: it drops the newest, filters or
//! conflates. A publish does not update the queue. No record leaves it between two window
//! operations, so the second operation offers it all new records at once. That has the same result
//! as offering each record when it is published.

use std::collections::VecDeque;
use std::ops::Range;

use rangemap::RangeSet;
use rustc_hash::FxHashMap;

/// Lost records that no delivery has reported yet.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Gap {
    pub(super) count: u64,
    /// The offset after the last of them.
    pub(super) end: u64,
}

impl Gap {
    pub(super) fn add(&mut self, other: Self) {
        if other.count > 0 {
            *self = Self {
                count: self.count + other.count,
                end: self.end.max(other.end),
            };
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Queue {
    /// The accepted records. Those in the holes between the ranges are settled and counted.
    accepted: RangeSet<u64>,
    len: u64,
    /// The first offset that has not been offered.
    end: u64,
    /// The records in each hole that were dropped because the queue was full.
    gaps: VecDeque<Gap>,
    pub(super) conflation: Conflation,
}

impl Queue {
    pub(super) fn new(start: u64) -> Self {
        Self {
            end: start,
            ..Self::default()
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.len
    }

    /// Returns the first offset that has not been offered.
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    /// Returns the oldest consecutive records, or an empty range at the end.
    pub(super) fn front(&self) -> Range<u64> {
        self.accepted.first().cloned().unwrap_or(self.end..self.end)
    }

    pub(super) fn ranges(&self) -> impl Iterator<Item = Range<u64>> {
        self.accepted.iter().cloned()
    }

    /// Returns `true` if a record that has not entered the window is already settled.
    pub(super) fn has_settled(&self, offset: u64) -> bool {
        offset < self.end && !self.accepted.contains(&offset)
    }

    /// Returns the number of records below `end` that are accepted or have not been offered.
    pub(super) fn len_until(&self, end: u64) -> u64 {
        self.len + end.saturating_sub(self.end)
    }

    /// Returns the offset after the oldest `count` records. There must be that many.
    pub(super) fn end_of_oldest(&self, mut count: u64) -> u64 {
        for range in self.ranges() {
            if count <= range.end - range.start {
                return range.start + count;
            }
            count -= range.end - range.start;
        }
        unreachable!("the queue has enough records")
    }

    /// Returns the new records below `end` that fit in `capacity`.
    pub(super) fn acceptable(&self, end: u64, capacity: u64) -> Range<u64> {
        self.end..end.clamp(self.end, self.end.saturating_add(capacity - self.len))
    }

    /// Accepts the new records below `end` that fit in `capacity`, drops the others, and returns
    /// their number.
    pub(super) fn offer(&mut self, end: u64, capacity: u64) -> u64 {
        let accepted = self.acceptable(end, capacity);
        self.len += accepted.end - accepted.start;
        self.end = self.end.max(end);
        let gap = Gap {
            count: self.end - accepted.end,
            end: self.end,
        };
        if !accepted.is_empty() {
            self.accepted.insert(accepted);
        }
        let accepted_end = self.accepted.last().map_or(0, |last| last.end);
        match self.gaps.back_mut() {
            Some(last) if last.end > accepted_end => last.add(gap),
            _ => self.gaps.extend((gap.count > 0).then_some(gap)),
        }
        gap.count
    }

    /// Passes over the next new record, which the caller has counted.
    pub(super) fn pass(&mut self) {
        self.end += 1;
    }

    /// Removes one record, and returns `true` if it was in the queue.
    pub(super) fn remove(&mut self, offset: u64) -> bool {
        let is_queued = self.accepted.contains(&offset);
        self.accepted.remove(offset..offset + 1);
        self.len -= u64::from(is_queued);
        is_queued
    }

    /// Removes the records below `end`, and returns the number of those that were not settled.
    pub(super) fn remove_below(&mut self, end: u64) -> u64 {
        let before = self.len_until(end);
        while let Some(first) = self.accepted.first().filter(|first| first.start < end) {
            let removed = first.start..first.end.min(end);
            self.len -= removed.end - removed.start;
            self.accepted.remove(removed);
        }
        self.end = self.end.max(end);
        before - self.len
    }

    /// Moves the dropped records below `end` to `gap`.
    pub(super) fn take_gaps(&mut self, end: u64, gap: &mut Gap) {
        let count = self.gaps.partition_point(|gap| gap.end <= end);
        self.gaps
            .drain(..count)
            .for_each(|dropped| gap.add(dropped));
    }
}

/// The newest record of each key in a group that conflates.
///
/// A record that replaces another goes to the back of the queue, so a key that changes faster than
/// the others would never reach the front. A record is therefore not replaced once its key has
/// waited for more deliveries than the queue has ever held records.
#[derive(Clone, Debug, Default)]
pub(super) struct Conflation {
    newest: FxHashMap<u128, Newest>,
    /// The number of records that have left the queue for the window.
    pub(super) admitted: u64,
    /// The most records that the queue has held.
    peak_len: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Newest {
    pub(super) offset: u64,
    /// The value of `Conflation::admitted` when the key began to wait.
    since: u64,
}

impl Conflation {
    pub(super) fn newest(&self, key: u128) -> Option<Newest> {
        self.newest.get(&key).copied()
    }

    /// Returns `true` if the record's key has waited too long for the record to be replaced.
    pub(super) fn is_starving(&self, record: Newest) -> bool {
        self.admitted - record.since > self.peak_len
    }

    /// Returns the record as if its key had just begun to wait.
    pub(super) fn restart(&self, record: Newest) -> Newest {
        Newest {
            since: self.admitted,
            ..record
        }
    }

    /// Adds a record, with which the queue has `len` records.
    pub(super) fn insert(&mut self, key: u128, offset: u64, replaced: Option<Newest>, len: u64) {
        let since = replaced.map_or(self.admitted, |old| old.since);
        self.newest.insert(key, Newest { offset, since });
        self.peak_len = self.peak_len.max(len);
    }

    /// Forgets the settled records, if they clearly outnumber the `unsettled` ones.
    pub(super) fn prune(&mut self, unsettled: u64, is_settled: impl Fn(u64) -> bool) {
        if self.newest.len() as u64 > 2 * unsettled + 64 {
            self.newest.retain(|_, newest| !is_settled(newest.offset));
            self.newest.shrink_to(2 * self.newest.len() + 128);
        }
    }
}
