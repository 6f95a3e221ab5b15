//! The exhausted records whose dead letters are left to the next acquire.
//!
//! A dead letter runs user code, which neither the timer nor a publisher may do. A record whose last
//! lease expires therefore stays in the window as Exhausted, until a member *claims* it. So does a
//! record that the log overwrites while it waits for a retry: skipping it would hide its failure.
//!
//! # Invariant
//!
//! A record is unclaimed exactly while its span is in the state `Exhausted(None)`.

use std::ops::Range;

use super::Window;
use super::failures::Exhaustion;
use super::outcome::Exhausted;
use super::spans::{Class, State};

impl Window {
    pub(super) fn has_unclaimed(&self) -> bool {
        let failures = self.failures.as_deref();

        failures.is_some_and(|failures| !failures.unclaimed.is_empty())
    }

    /// Notes a record whose span the caller has put in the state `Exhausted(None)`.
    pub(super) fn add_unclaimed(&mut self, offset: u64, cause: Exhaustion) {
        let failures = self.failures.get_or_insert_default();
        failures.unclaimed.insert(offset, cause);

        self.needs_checks = true;
    }

    /// Gives the caller the lowest unclaimed record, to build its dead letter.
    #[inline]
    pub(in crate::delivery) fn claim_exhausted(&mut self) -> Option<(Exhausted, Exhaustion)> {
        let (offset, cause) = self.failures.as_mut()?.unclaimed.pop_first()?;
        let attempts = self.failed_attempts(offset);

        let id = self.new_id();
        self.spans
            .set_state(Class::InFlight, offset, State::Exhausted(Some(id)));

        let record = Exhausted {
            id,
            offset,
            attempts,
        };
        Some((record, cause))
    }

    /// Exhausts one of the [failed records](Self::failed_without_copy), because the log has lost it.
    #[cold]
    pub(in crate::delivery) fn exhaust_lost(&mut self, offset: u64) {
        let error = self.waiting_record(offset).and_then(|record| record.error);

        self.exhaust_waiting(offset, None);
        self.add_unclaimed(offset, Exhaustion::Lost(error));
    }

    /// Returns `false` if no waiting record can have failed.
    #[inline]
    pub(in crate::delivery) fn may_have_failed(&self) -> bool {
        self.failures.is_some() || self.has_retry_queue()
    }

    /// Returns the waiting records among `offsets` that have failed and that only the log has, in
    /// order.
    pub(in crate::delivery) fn failed_without_copy(&self, offsets: Range<u64>) -> Vec<u64> {
        let mut found = Vec::new();

        let spans = self.spans.of_class(Class::Pending);
        for span in spans.take_while(|span| span.offsets.start < offsets.end) {
            if span.attempts > 0 {
                found.extend(
                    span.offsets.start.max(offsets.start)..span.offsets.end.min(offsets.end),
                );
            }
        }

        let retries = self.retries.iter();
        let queued = retries.flat_map(|retries| retries.without_copy(offsets.start));
        for offset in queued.take_while(|&offset| offset < offsets.end) {
            let has_failed = self.entry(offset).is_some_and(|entry| entry.attempts > 0);

            if has_failed && self.spans.span_of(offset).is_none() {
                found.push(offset);
            }
        }

        found.sort_unstable();
        found
    }

    /// Returns the number of unclaimed records that the log has lost.
    pub(crate) fn unclaimed_losses(&self) -> u64 {
        let unclaimed = self
            .failures
            .iter()
            .flat_map(|failures| &failures.unclaimed);
        let lost = unclaimed.filter(|(_, cause)| matches!(cause, Exhaustion::Lost(_)));

        lost.count() as u64
    }
}
