//! The queries of a group that only the admin API needs.

use std::cmp::Reverse;
use std::ops::Range;

use super::state::{GroupState, PartitionView};
use crate::delivery::source::Redriven;
use crate::ring::Reader;
use crate::stats::Retry;

/// One attempt at a record.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct InFlightRecord {
    pub(crate) offset: u64,
    pub(crate) failed_attempts: u32,
    pub(crate) member: String,
}

impl GroupState {
    /// Returns `true` if a publish to some partition must wait until this group advances.
    pub(crate) fn is_keeping_full(&self) -> bool {
        self.views()
            .any(|partition| partition.is_keeping_partition_full())
    }
}

impl PartitionView<'_> {
    /// Returns the oldest record of the partition that a member has received and not settled.
    pub(crate) fn oldest_in_flight(self) -> Option<InFlightRecord> {
        let (offset, failed_attempts, holder) = self.cursor().inspect(|progress| {
            let window = &progress.window;
            let offset = *window.in_flight_bounds()?.start();
            let holder = window.holders().next()?;

            Some((offset, window.failed_attempts(offset), holder))
        })?;

        Some(InFlightRecord {
            offset,
            failed_attempts,
            member: self.group.membership.find_member(holder)?.name.clone(),
        })
    }

    /// Returns `true` if the records in the partition's retry queue wait only for postponements.
    pub(crate) fn has_only_postponements(self) -> bool {
        self.cursor()
            .inspect(|progress| progress.window.has_only_postponements())
    }

    /// Returns the number of redriven records that wait for a retry, or behind a record that does.
    pub(crate) fn retrying_redrives(self) -> u64 {
        self.cursor()
            .inspect(|progress| progress.window.retrying_redrives())
    }

    /// Returns the lowest redriven record of the partition that a member could receive now.
    pub(crate) fn first_due_redriven(self) -> Option<u64> {
        self.cursor()
            .inspect(|progress| progress.window.first_due_redriven())
    }

    /// Returns the first `limit` records among `offsets` of which the retry queue has copies.
    pub(crate) fn copied_records(self, offsets: Range<u64>, limit: usize) -> Vec<u64> {
        self.cursor()
            .inspect(|progress| progress.window.copied_records(offsets, limit))
    }

    /// Returns a reader that borrows the retry queue's copy of a record, if there is one.
    pub(crate) fn borrow_copy(self, offset: u64) -> Option<Reader> {
        let copy = self.cursor().retry_copy(offset)?;
        let records = match Redriven::of(&copy) {
            Some(redriven) => redriven.records.clone(),
            None => copy.payload.downcast().expect("a member has made the copy"),
        };

        let mut reader = Reader::new(self.log().ring().clone());
        reader.set_substitutes(records.clone());
        reader.fetch_substitute(offset, &records)?;
        Some(reader)
    }

    pub(crate) fn is_keeping_partition_full(self) -> bool {
        let log = self.log();
        let cursor = self.cursor();

        let queue = cursor.queue_sequence();
        queue.is_some_and(|queue| log.is_limited_by(queue)) || log.is_full_for(cursor.sequence())
    }

    /// Returns up to `limit` of the partition's delayed keys, starting with the one that has the
    /// most records. Each is given as its oldest record and the number of its records.
    pub(crate) fn delayed_keys(self, limit: usize) -> Vec<(Retry, u64)> {
        self.trim();
        let cursor = self.cursor();

        // Members need the lock, so the sort happens outside it.
        let mut keys = cursor.inspect(|progress| progress.window.records_by_key());
        keys.sort_unstable_by_key(|&(offset, count)| (Reverse(count), offset));
        keys.truncate(limit);

        cursor.inspect(|progress| progress.window.describe_keys(self.index, &keys))
    }
}
