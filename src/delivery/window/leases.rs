//! The deadlines of deliveries, and the suspensions that keep them from expiring.
//!
//! A caller that waits for capacity in a topic suspends the leases of the records that it is
//! processing, because that wait is not its fault.

use std::collections::BTreeMap;
use std::time::Duration;

use super::deliveries::{DeliveryInfo, DeliveryMap};
use super::sorted_map::SortedMap;
use super::spans::DeliveryId;
use crate::delivery::MemberId;
use crate::time::Timestamp;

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

/// The state that only a group with a lease has.
#[derive(Clone, Debug)]
pub(super) struct Leases {
    duration: Duration,
    /// The deliveries in flight that are not suspended, in the order of their own deadlines.
    running: SortedMap<(Timestamp, DeliveryId), ()>,
    /// The deliveries whose leases cannot expire, each with its number of suspensions.
    suspended: BTreeMap<DeliveryId, u32>,
    /// In partition order, the latest deadline since the window last had nothing in flight. It
    /// applies to all deliveries, because one expiry releases the later records anyway.
    common_deadline: Option<Timestamp>,
}

impl Leases {
    pub(super) fn new(duration: Duration, is_partition_order: bool) -> Self {
        Self {
            duration,
            running: SortedMap::default(),
            suspended: BTreeMap::new(),
            common_deadline: is_partition_order.then_some(Timestamp::ZERO),
        }
    }

    pub(super) fn is_suspended(&self, id: DeliveryId) -> bool {
        self.suspended.contains_key(&id)
    }

    /// Returns the deadline of a delivery made at `now`.
    pub(super) fn deadline(&self, now: Timestamp) -> Timestamp {
        now.saturating_add(self.duration)
    }

    pub(super) fn deadline_of(&self, delivery: &DeliveryInfo) -> Timestamp {
        self.common_deadline.unwrap_or(delivery.deadline)
    }

    /// Returns the earliest deadline of a lease that is not suspended, or `Timestamp::MAX`.
    #[inline]
    pub(super) fn next_deadline(&self) -> Timestamp {
        match self.running.first() {
            Some((&(deadline, _), ())) => self.common_deadline.unwrap_or(deadline),
            None => Timestamp::MAX,
        }
    }

    /// Returns a delivery whose lease has expired.
    #[inline]
    pub(super) fn find_expired(&self, now: Timestamp) -> Option<DeliveryId> {
        let (&(deadline, id), ()) = self.running.first()?;

        is_overdue(self.common_deadline.unwrap_or(deadline), now).then_some(id)
    }

    /// Starts the lease of a new delivery. `is_only` means that no other one is in flight.
    pub(super) fn start(&mut self, id: DeliveryId, delivery: &mut DeliveryInfo, is_only: bool) {
        delivery.deadline = self.deadline(delivery.since);

        if let Some(common) = &mut self.common_deadline
            && (is_only || *common < delivery.deadline)
        {
            *common = delivery.deadline;
        }
        if !self.is_suspended(id) {
            self.running.insert((delivery.deadline, id), ());
        }
    }

    /// Ends the lease of a delivery.
    pub(super) fn end(&mut self, id: DeliveryId, delivery: &DeliveryInfo) {
        self.running.remove((delivery.deadline, id));
    }

    /// Forgets all deliveries. The suspensions stay until their callers end them.
    pub(super) fn end_all(&mut self) {
        self.running.clear();
    }

    /// Moves the deadline of a delivery to `deadline`, unless it is later already.
    pub(super) fn extend(
        &mut self,
        id: DeliveryId,
        delivery: &mut DeliveryInfo,
        deadline: Timestamp,
    ) {
        self.end(id, delivery);
        delivery.deadline = delivery.deadline.max(deadline);

        self.extend_common_deadline(deadline);
        if !self.is_suspended(id) {
            self.running.insert((delivery.deadline, id), ());
        }
    }

    fn extend_common_deadline(&mut self, deadline: Timestamp) {
        if let Some(common) = &mut self.common_deadline {
            *common = deadline.max(*common);
        }
    }

    /// Suspends the leases of those of `ids` that are in flight. No id may be listed twice.
    pub(super) fn suspend(
        &mut self,
        deliveries: &DeliveryMap,
        ids: &[DeliveryId],
        how: Resume,
        now: Timestamp,
    ) -> Vec<Suspension> {
        let mut suspensions = Vec::new();

        for &id in ids {
            let Some(delivery) = deliveries.get(id) else {
                continue;
            };

            let deadline = self.deadline_of(delivery);
            let deadline = match how {
                Resume::Renew => deadline.max(self.deadline(now)),
                // The deadline has passed, so only an earlier wait keeps this lease. If that wait
                // is the delivery's own, the lease needs no other. Otherwise the call may be hung,
                // and this wait must not keep its lease too.
                Resume::Continue if is_overdue(deadline, now) => continue,
                Resume::Continue => deadline,
            };

            self.end(id, delivery);
            *self.suspended.entry(id).or_default() += 1;

            suspensions.push(Suspension {
                id,
                member: delivery.member,
                time_left: deadline.saturating_duration_since(now),
            });
        }

        suspensions
    }

    /// Ends the suspensions of one call of [`suspend`](Self::suspend).
    pub(super) fn resume(
        &mut self,
        deliveries: &mut DeliveryMap,
        suspensions: &[Suspension],
        now: Timestamp,
    ) {
        for &Suspension { id, time_left, .. } in suspensions {
            let waits = self.suspended.get_mut(&id).expect("the lease is suspended");
            *waits -= 1;

            if *waits == 0 {
                self.suspended.remove(&id);
            }

            // An extension or another suspension may have set a later deadline during the wait.
            if let Some(delivery) = deliveries.get_mut(id) {
                self.extend(id, delivery, now.saturating_add(time_left));
            }
        }

        self.extend_common_deadline(now);
    }

    /// Checks the index of deadlines against the deliveries.
    #[cfg(test)]
    pub(super) fn assert_matches(&self, deliveries: &DeliveryMap) {
        let mut running = self.running.clone();
        let mut earliest = Timestamp::MAX;

        for (id, delivery) in deliveries.iter() {
            assert!(self.deadline_of(delivery) >= delivery.deadline);

            if !self.is_suspended(id) {
                assert!(running.remove((delivery.deadline, id)).is_some());
                earliest = earliest.min(self.deadline_of(delivery));
            }
        }

        assert!(running.is_empty());
        assert_eq!(self.next_deadline(), earliest);
    }
}

fn is_overdue(deadline: Timestamp, now: Timestamp) -> bool {
    deadline <= now && deadline != Timestamp::MAX
}
