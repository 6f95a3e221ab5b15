//! Keeping a gap that has been reported, until a record that reports it is acknowledged.
//!
//! A handler that reloads its state after a gap can fail to do so. The first record of a delivery
//! therefore *carries* the gap. If that record leaves the delivery in any way but an ack, the gap is
//! *returned*, and the next delivery of a record after it carries it again. That can be the retry of
//! the same record, or a later record if the first has become a dead letter or is lost.
//!
//! # Invariants
//!
//! 1. A lost record is in the intake's gap, in the gap of one record in flight, or in one returned
//!    gap, until a record that carries it is acknowledged or the group seeks.
//! 2. While there is a returned gap, neither the fast path nor an advance delivers a record, because
//!    those report none.

use super::spans::{DeliveryId, Spans};
use crate::delivery::gap::Gap;

#[derive(Clone, Debug, Default)]
pub(super) struct ReportedGaps {
    /// In the order of their deliveries. An ack does not remove its gap from here, so that it costs
    /// nothing. Such a gap has no effect, because its record is never in flight with that id again.
    carried: Vec<CarriedGap>,
    returned: Vec<Gap>,
}

#[derive(Clone, Copy, Debug)]
struct CarriedGap {
    gap: Gap,
    id: DeliveryId,
    /// The delivery's first record.
    carrier: u64,
}

impl CarriedGap {
    fn is_in_flight(&self, spans: &Spans) -> bool {
        let state = spans.state_of(self.carrier);

        state.is_some_and(|state| state.is_in_flight_with(self.id))
    }
}

impl ReportedGaps {
    /// Allocates now what a member that acknowledges each of its gaps would.
    pub(super) fn prepare(&mut self) {
        self.carried.reserve(1);
    }

    /// Notes that `carrier`, the first record of the newest delivery, reports `gap`.
    pub(super) fn carry(&mut self, gap: Gap, id: DeliveryId, carrier: u64, spans: &Spans) {
        // At least half of the list is free afterwards, so this takes amortized constant time.
        if self.carried.len() == self.carried.capacity() {
            self.carried.retain(|carried| carried.is_in_flight(spans));
            self.carried.reserve(self.carried.len());
        }

        self.carried.push(CarriedGap { gap, id, carrier });
    }

    /// Returns the gap of a delivery to the group, if `offset` carries it. The caller is taking that
    /// record out of the delivery without an ack.
    pub(super) fn give_back(&mut self, id: DeliveryId, offset: u64) {
        let found = self.carried.binary_search_by_key(&id, |carried| carried.id);

        if let Some(carried) = found.ok().map(|index| self.carried[index])
            && carried.carrier == offset
        {
            self.returned.push(carried.gap);
        }
    }

    /// Returns the gaps of all records in flight, which the caller is about to take back.
    pub(super) fn give_back_all(&mut self, spans: &Spans) {
        self.returned = self.unacked(spans).collect();
        self.carried.clear();
    }

    pub(super) fn has_returned(&self) -> bool {
        !self.returned.is_empty()
    }

    /// Removes the returned gaps whose records are all below `first`, and returns their sum.
    pub(super) fn take_returned(&mut self, first: u64) -> Gap {
        let mut sum = Gap::default();

        for gap in &mut self.returned {
            sum.add(gap.take_before(first));
        }
        self.returned.retain(|gap| gap.count > 0);
        sum
    }

    /// Returns the gaps that no ack has ended.
    pub(super) fn unacked(&self, spans: &Spans) -> impl Iterator<Item = Gap> {
        let in_flight = self
            .carried
            .iter()
            .filter(|carried| carried.is_in_flight(spans));

        in_flight
            .map(|carried| carried.gap)
            .chain(self.returned.iter().copied())
    }

    pub(super) fn clear(&mut self) {
        self.carried.clear();
        self.returned.clear();
    }
}
