//! The receipts that members have detached. Any actor can settle them.

use std::cell::RefCell;

use ringlog::Receipt;

use super::World;
use super::settling::InFlight;
use crate::history::{self, Seen};
use crate::scenario::Settlement;

/// A receipt is `None` once it is consumed, and while an actor is using it.
#[derive(Default)]
pub(super) struct Receipts(RefCell<Vec<Option<(Receipt, InFlight)>>>);

impl Receipts {
    pub(super) fn add(&self, receipt: Receipt, in_flight: InFlight) {
        // Under loom, this orders the receipt's use by another actor after its creation.
        history::now();

        self.0.borrow_mut().push(Some((receipt, in_flight)));
    }
}

impl World {
    /// Returns the index and the group of each receipt that is not consumed.
    pub(crate) fn open_receipts(&self) -> Vec<(usize, usize)> {
        let mut open = Vec::new();

        for (index, held) in self.receipts.0.borrow().iter().enumerate() {
            if let Some((_, in_flight)) = held {
                open.push((index, in_flight.group));
            }
        }
        open
    }

    /// Returns the index that the next receipt will get.
    pub(crate) fn next_receipt(&self) -> usize {
        self.receipts.0.borrow().len()
    }

    pub(super) fn settle_receipt(&self, index: usize, settlement: Settlement) -> Seen {
        let receipts = &self.receipts.0;
        let held = receipts.borrow_mut().get_mut(index).and_then(Option::take);
        let Some((receipt, in_flight)) = held else {
            return Seen::Nothing;
        };

        if let Some(receipt) = in_flight.settle(receipt, settlement) {
            receipts.borrow_mut()[index] = Some((receipt, in_flight));
        }
        Seen::Done
    }
}
