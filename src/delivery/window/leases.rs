//! The deadlines of deliveries, and the suspensions that keep them from expiring.
//!
//! Each span in flight stores its own deadline. A caller that waits for capacity in a topic
//! suspends the leases of the records that it is processing, because that wait is not its fault.

use std::collections::BTreeMap;
use std::time::Duration;

use super::spans::{DeliveryId, InFlight, Spans};
use crate::time::Timestamp;
use crate::types::MemberId;

/// A lease that one wait for capacity keeps from expiring.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspension {
    id: DeliveryId,
    pub(crate) member: MemberId,
    /// The time that the lease has left when the wait ends.
    time_left: Duration,
}

/// What the end of a suspension does to a lease.
#[derive(Clone, Copy)]
pub(crate) enum Resume {
    /// The lease starts again, unless it had more time left than that.
    Renew,
    /// The lease has the time left that it had before.
    Continue,
}

#[derive(Clone, Debug)]
pub(super) struct Leases {
    /// `None` if the group has no lease.
    duration: Option<Duration>,
    /// The deliveries whose leases cannot expire, each with its number of suspensions.
    suspended: BTreeMap<DeliveryId, u32>,
}

impl Leases {
    pub(super) fn new(duration: Option<Duration>) -> Self {
        Self {
            duration,
            suspended: BTreeMap::new(),
        }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.duration.is_some()
    }

    pub(super) fn is_suspended(&self, id: DeliveryId) -> bool {
        self.suspended.contains_key(&id)
    }

    /// Returns the deadline of a delivery made at `now`, or `Timestamp::MAX`.
    pub(super) fn deadline(&self, now: Timestamp) -> Timestamp {
        match self.duration {
            Some(duration) => now.saturating_add(duration),
            None => Timestamp::MAX,
        }
    }

    /// Returns the earliest deadline of a lease that is not suspended, or `Timestamp::MAX`.
    #[inline]
    pub(super) fn next_deadline(&self, spans: &Spans) -> Timestamp {
        if !self.is_enabled() {
            return Timestamp::MAX;
        }

        let mut next = Timestamp::MAX;
        for (_, delivery) in spans.in_flight() {
            if !self.is_suspended(delivery.id) {
                next = next.min(delivery.deadline);
            }
        }

        next
    }

    /// Returns the first offset and the delivery of the lowest span whose lease has expired.
    pub(super) fn first_expired(&self, spans: &Spans, now: Timestamp) -> Option<(u64, InFlight)> {
        for (offsets, delivery) in spans.in_flight() {
            if delivery.is_overdue(now) && !self.is_suspended(delivery.id) {
                return Some((offsets.start, delivery));
            }
        }

        None
    }

    /// Suspends the leases of those of `ids` that are in flight. Both `ids` and the result are
    /// sorted by id.
    pub(super) fn suspend(
        &mut self,
        spans: &Spans,
        ids: &[DeliveryId],
        how: Resume,
        now: Timestamp,
    ) -> Vec<Suspension> {
        debug_assert!(ids.is_sorted());

        let mut suspensions = Vec::new();
        for (_, delivery) in spans.in_flight() {
            if ids.binary_search(&delivery.id).is_err() {
                continue;
            }

            let deadline = match how {
                Resume::Renew => delivery.deadline.max(self.deadline(now)),
                // The deadline has passed, so only an earlier wait keeps this lease. If that wait
                // is the delivery's own, the lease needs no other. Otherwise the call may be hung,
                // and this wait must not keep its lease too.
                Resume::Continue if delivery.is_overdue(now) => continue,
                Resume::Continue => delivery.deadline,
            };

            suspensions.push(Suspension {
                id: delivery.id,
                member: delivery.member,
                time_left: deadline.saturating_duration_since(now),
            });
        }

        // A delivery can have several spans, and expires with the first of them.
        suspensions.sort_unstable_by_key(|suspension| (suspension.id, suspension.time_left));
        suspensions.dedup_by_key(|suspension| suspension.id);

        for suspension in &suspensions {
            *self.suspended.entry(suspension.id).or_default() += 1;
        }

        suspensions
    }

    /// Ends the suspensions of one call of [`suspend`](Self::suspend).
    pub(super) fn resume(&mut self, spans: &mut Spans, suspensions: &[Suspension], now: Timestamp) {
        for Suspension { id, .. } in suspensions {
            let waits = self.suspended.get_mut(id).expect("the lease is suspended");
            *waits -= 1;

            if *waits == 0 {
                self.suspended.remove(id);
            }
        }

        for delivery in spans.in_flight_mut() {
            let Ok(index) = suspensions.binary_search_by_key(&delivery.id, |s| s.id) else {
                continue;
            };

            // An extension or another suspension may have set a later deadline during the wait.
            let deadline = now.saturating_add(suspensions[index].time_left);
            delivery.deadline = delivery.deadline.max(deadline);
        }
    }
}
