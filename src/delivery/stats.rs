//! What a group reports about its progress. Nothing here changes any state.

use std::ops::Range;

use super::MemberId;
use super::progress::Progress;
use crate::stats::{DeliveryState, Diagnosis, GroupPartitionStats};
use crate::time::Timestamp;

impl Progress {
    /// Returns the stats, given an end of the log that was read before the cursor was locked.
    pub(crate) fn stats(&self, log_end: u64, now: Timestamp) -> GroupPartitionStats {
        self.debug_assert_invariants();

        let committed = self.window.committed();
        let end = self.end(log_end);
        let not_offered = end - self.accepted_end();

        GroupPartitionStats {
            start: self.start,
            committed,
            next: self.window.first_waiting(),
            end,
            lag: end - committed,
            unacked: self.window.unsettled() + self.queued() + not_offered,
            in_flight: self.window.in_flight(),
            waiting: self.window.waiting(),
            delayed_keys: self.window.delayed_keys(),
            window_start: self.window.start(),
            oldest_unacked_age: self.window.oldest_delivery_age(now),
            counters: self.window.counters,
        }
    }

    /// Returns the offsets from the committed one to the end of the group's records.
    pub(crate) fn backlog(&self, log_end: u64) -> Range<u64> {
        self.window.committed()..self.end(log_end)
    }

    /// Returns a diagnosis without the member's name, and the id of that member.
    pub(crate) fn diagnose(&self, log_end: u64, now: Timestamp) -> (Diagnosis, Option<MemberId>) {
        let end = self.end(log_end);
        let (mut diagnosis, member) = self.window.diagnose(end);

        diagnosis.limit = if self.window.next() < end {
            self.window.reached_limit()
        } else {
            self.window.limit_on_own_records(now)
        };
        (diagnosis, member)
    }

    /// Returns the end of the group's records, given an earlier end of the log.
    fn end(&self, log_end: u64) -> u64 {
        let end = self.window.final_end().unwrap_or(log_end);

        end.max(self.accepted_end())
    }

    pub(crate) fn delivery_state(&self, offset: u64) -> DeliveryState {
        if let Some(state) = self.window.delivery_state(offset) {
            return state;
        }

        if !self.intake.is_settled(&self.window, offset) {
            DeliveryState::Pending
        } else if self.is_known_acked(offset) {
            DeliveryState::Acked
        } else {
            DeliveryState::Passed
        }
    }

    /// Returns `true` if a settled record cannot have been settled by anything but an ack.
    fn is_known_acked(&self, offset: u64) -> bool {
        // These records are only counted, so any settled record could be one of them.
        let counters = &self.window.counters;
        if counters.dropped + counters.filtered > 0 {
            return false;
        }

        // The counters do not cover what the group did before it resumed from a stored offset.
        offset >= self.start.max(self.resumed_end) && !self.withheld.contains(offset)
    }
}
