//! How long the new records of one partition wait for their batch to fill.
//!
//! A wait belongs to a range of offsets, and not to a batch. A filtered record, or the end of a chunk
//! on disk, can split that range into many batches, and those must not wait one after another.

use std::mem;
use std::ops::Range;
use std::time::Duration;

use crate::time::Timestamp;

#[derive(Clone)]
pub(in crate::driver) struct Linger {
    limit: Duration,
    /// The `max` of the last acquire. A check for records has none of its own.
    max: u64,
    /// The records below this offset wait no longer.
    ready_end: u64,
    /// The end of the records that were available when the current wait began.
    found_end: u64,
    /// When the current wait ends.
    due: Timestamp,
    /// Whether records have had to wait since the last [`take_has_waited`](Self::take_has_waited).
    has_waited: bool,
}

impl Linger {
    pub(super) fn new(limit: Duration) -> Self {
        Self {
            limit,
            max: u64::MAX,
            ready_end: 0,
            found_end: 0,
            due: Timestamp::MAX,
            has_waited: false,
        }
    }

    /// Returns the size of the batch that the caller wants. A `max` of zero only checks for records.
    pub(in crate::driver) fn wanted(&mut self, max: u64) -> u64 {
        if max > 0 {
            self.max = max;
        }
        self.max
    }

    /// Returns until when the `available` records must wait, or `None` if they can be delivered. Their
    /// batch is full if it reaches `full_end`.
    pub(in crate::driver) fn deadline(
        &mut self,
        available: Range<u64>,
        full_end: u64,
        now: Timestamp,
    ) -> Option<Timestamp> {
        if available.start < self.ready_end {
            return None;
        }

        if available.start >= self.found_end {
            self.found_end = available.end;
            self.due = now.saturating_add(self.limit);
        }

        if available.end >= full_end {
            self.ready_end = full_end;
        } else if now >= self.due {
            self.ready_end = available.end;
        } else {
            self.has_waited = true;
            return Some(self.due);
        }
        None
    }

    pub(in crate::driver) fn take_has_waited(&mut self) -> bool {
        mem::take(&mut self.has_waited)
    }
}
