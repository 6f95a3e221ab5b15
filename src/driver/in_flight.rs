//! The state and the locked operations that a batch and a receipt have in common.

use std::ops::Range;
use std::sync::atomic::Ordering::Relaxed;

// These atomics only let `settle` take `&self`. They synchronize nothing, so loom need not see
// them.
use portable_atomic::{AtomicBool, AtomicU64};

use super::caller;
use crate::delivery::window::{DeliveryId, SettleErrorKind};
use crate::group::{Action, GroupState};
use crate::ring::Reader;
use crate::sync::unwind;
use crate::types::Position;
use crate::types::error::SettleError;
use crate::types::failure::{Disposition, Failure};

/// Consecutive records that a member has acquired.
pub(super) struct InFlightBatch {
    pub(super) partition: u32,
    pub(super) id: DeliveryId,
    pub(super) offsets: Range<u64>,
    /// Whether some records may still need settling.
    is_open: AtomicBool,
    /// The end of the records that no nack has given back.
    kept_end: AtomicU64,
}

impl InFlightBatch {
    /// Returns a delivery without records.
    pub(super) fn new(partition: u32) -> Self {
        let (is_open, kept_end) = (AtomicBool::new(false), AtomicU64::new(0));
        Self {
            partition,
            id: DeliveryId::default(),
            offsets: 0..0,
            is_open,
            kept_end,
        }
    }

    /// Starts over with newly acquired records.
    #[inline(always)]
    pub(super) fn open(&mut self, id: DeliveryId, offsets: Range<u64>) {
        (*self.is_open.get_mut(), *self.kept_end.get_mut()) = (true, offsets.end);
        (self.id, self.offsets) = (id, offsets);
    }

    /// Records that nothing is left to settle.
    #[inline(always)]
    pub(super) fn close(&self) {
        self.is_open.store(false, Relaxed);
    }

    #[inline(always)]
    pub(super) fn kept_end(&self) -> u64 {
        self.kept_end.load(Relaxed)
    }

    /// Settles records under the lock. Returns `false` if the member should give the rest back.
    #[inline(never)]
    pub(super) fn settle(
        &self,
        group: &GroupState,
        reader: Option<&Reader>,
        offsets: Range<u64>,
        action: Action,
    ) -> Result<bool, SettleError> {
        let last = Position {
            partition: self.partition,
            offset: offsets.end - 1,
        };
        let is_nack = matches!(&action, Action::Fail(f) if f.disposition() != Disposition::Reject);
        match group.settle(self.partition, self.id, offsets, action, reader) {
            Ok(settled) => {
                self.is_open.fetch_and(settled.has_remaining, Relaxed);
                if is_nack && group.settings.window.is_partition_order() {
                    self.kept_end.fetch_min(last.offset + 1, Relaxed);
                }
                Ok(settled.has_remaining && !settled.interrupted)
            }
            Err(SettleErrorKind::Fenced) if self.is_open.load(Relaxed) => Err(SettleError::Fenced),
            Err(_) if last.offset >= self.kept_end() => Err(SettleError::Fenced),
            Err(_) => Err(group.not_in_flight(last)),
        }
    }

    /// Applies `action` to all records that are not settled yet.
    #[inline(always)]
    pub(super) fn settle_rest(
        &self,
        group: &GroupState,
        reader: Option<&Reader>,
        action: Action,
    ) -> Result<(), SettleError> {
        if !self.is_open.load(Relaxed) {
            unwind::drop_contained(action);
            return Ok(());
        }
        let is_final = !matches!(action, Action::Extend(_));
        let result = self.settle(group, reader, self.offsets.clone(), action);
        if is_final {
            self.close();
        }
        result.map(drop)
    }

    /// Returns `offset + 1` if `offset` is part of the delivery.
    #[inline(always)]
    pub(super) fn end_after(&self, group: &GroupState, offset: u64) -> Result<u64, SettleError> {
        match self.offsets.contains(&offset) {
            true => Ok(offset + 1),
            false => Err(group.not_in_flight(Position {
                partition: self.partition,
                offset,
            })),
        }
    }

    /// Nacks the records that are not settled, because their batch or receipt is being dropped.
    #[inline(always)]
    pub(super) fn abandon(&self, group: &GroupState, reader: Option<&Reader>) {
        if self.is_open.load(Relaxed) {
            self.nack_unsettled(group, reader);
        }
    }

    #[cold]
    fn nack_unsettled(&self, group: &GroupState, reader: Option<&Reader>) {
        // A consumer that returns the error of a publish with `?` drops its records.
        let action = if caller::was_refused(group.runtime()) {
            let first = Position {
                partition: self.partition,
                offset: self.offsets.start,
            };
            group.action_after_refusal(first)
        } else {
            let message = "the record was dropped without being settled";
            Action::Fail(Failure::internal("Unsettled", message))
        };
        let _ = self.settle_rest(group, reader, action);
    }
}
