//! The limit on the total weight of a log's records.
//!
//! A publisher reserves its record's weight just before it claims a slot, and holds no reservation
//! while it waits. If the weight does not fit, it removes the oldest records that no gating
//! sequence retains. A thread that refunds weight then wakes the waiting publishers.

use super::new_record::{Limit, NewRecord};
use super::state::Log;
use crate::ring::{GatingSequence, UNLIMITED};
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};
use crate::sync::atomic::fence;
use crate::types::policy::RetentionPolicy;
use crate::wait::Sleep;

/// A limit within which every reservation fits.
const NO_BYTE_LIMIT: u64 = u64::MAX;

impl Log {
    /// Returns `true` if a record of this weight can never fit within the byte limit.
    pub(crate) fn is_too_large(&self, weight: Option<u64>) -> bool {
        match (weight, self.config.max_bytes) {
            (Some(weight), Some(max)) => weight > max,
            _ => false,
        }
    }

    /// Returns `true` if a record of this weight does not fit until `sequence` advances.
    pub(crate) fn lacks_bytes(&self, sequence: &GatingSequence, weight: Option<u64>) -> bool {
        let Some((weight, max)) = weight.zip(self.config.max_bytes) else {
            return false;
        };

        sequence.retains_bytes() && self.ring.weight_from(sequence.offset()) + weight > max
    }

    /// Pushes the record once, unless it does not fit within the byte limit.
    pub(super) fn reserve_and_push(
        &self,
        record: &mut NewRecord<'_>,
        synchronize: bool,
    ) -> Result<Option<u64>, Sleep> {
        let Some((weight, max)) = record.weight.zip(self.config.max_bytes) else {
            return Ok(record.push());
        };
        debug_assert!(weight <= max);

        if !self.reserve(weight, max, synchronize) {
            record.reached_limit = Limit::Bytes;
            return Err(Sleep::UNTIL_WOKEN);
        }

        let offset = record.push();
        match offset {
            Some(offset) => {
                self.ring.set_weight(offset, weight);

                // The destructors that run next may wait until this record has been consumed.
                self.wake_consumers();
                self.remove_excess(offset, max);
            }
            None => self.ring.refund(weight),
        }

        // Either branch may have refunded weight.
        self.wake_commit_waiters();
        Ok(offset)
    }

    /// Removes the records before `newest` that exceed the capacity, or that exceed `max` after a
    /// reservation beyond it.
    fn remove_excess(&self, newest: u64, max: u64) {
        loop {
            let oldest = self.ring.retention_start();
            let exceeds_capacity = oldest + self.ring.capacity() <= newest;
            let is_excess = exceeds_capacity || (oldest < newest && self.ring.bytes() > max);

            if !is_excess || !self.try_remove(oldest, false) {
                return;
            }
            self.ring.drop_removed_records();
        }
    }

    /// Reserves `weight`, removing as many old records as that needs. Returns `false` if the caller
    /// must wait for a group.
    fn reserve(&self, weight: u64, max: u64, synchronize: bool) -> bool {
        let mut has_refunded = false;
        loop {
            let oldest = self.ring.retention_start();
            has_refunded |= self.ring.drop_removed_records();

            if self.ring.reserve(weight, max) {
                return true;
            }
            if !self.try_remove(oldest, synchronize) {
                break;
            }
        }

        // If no group applies backpressure, the remaining bytes are other publishers' reservations.
        // This publisher must not wait for them, so it exceeds the limit until it has published.
        let has_backpressure = self.first_retained(u64::MAX, false).is_some();
        if !has_backpressure && self.ring.reserve(weight, NO_BYTE_LIMIT) {
            return true;
        }

        if has_refunded {
            self.wake_commit_waiters();

            // A group that drops records may be waiting to retry a record that is now gone.
            self.wake_consumers();
        }
        false
    }

    /// Raises the retention start above `offset`, if that record exists and is not retained.
    fn try_remove(&self, offset: u64, synchronize: bool) -> bool {
        let is_retained = || {
            let first = self.first_retained(offset, synchronize);
            first.is_some_and(|first| first <= offset)
        };
        if offset >= self.ring.end() || is_retained() {
            return false;
        }

        // The scan may have missed a join or a seek whose target is this record.
        self.counters.removing_end.fetch_max(offset + 1, Relaxed);
        // Pairs with the fence in `with_retained`; see the documentation of `groups`.
        fence(SeqCst);
        if is_retained() {
            return false;
        }

        self.ring.advance_retention_start(offset + 1);
        true
    }

    /// Returns the oldest offset that publishers must wait for instead of removing it, or any such
    /// offset that is at most `floor`. Returns `None` if nothing applies backpressure.
    pub(super) fn first_retained(&self, floor: u64, synchronize: bool) -> Option<u64> {
        let retained_by = |sequence: &GatingSequence| {
            if !sequence.retains_bytes() {
                return None;
            }
            if let Some(settled_end) = sequence.settled_end(floor) {
                return Some(settled_end);
            }

            // Only the sequence that the caller will wait for needs the expensive read.
            let offset = sequence.offset();
            if synchronize && offset <= floor {
                return Some(sequence.synchronize());
            }
            Some(offset)
        };
        let first = self
            .gating
            .min_or_floor(floor, &self.commit_scan, retained_by);

        let blocks_for_backlog = self.config.retention == RetentionPolicy::Backlog
            && self.gating_capacity() != UNLIMITED;
        if !blocks_for_backlog || self.has_groups() {
            return first;
        }

        let backlog_start = self.counters.consumed_end.load(Relaxed);
        Some(first.map_or(backlog_start, |first| first.min(backlog_start)))
    }
}
