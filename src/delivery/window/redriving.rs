//! Delivering the records of dead letters again.
//!
//! A redriven record is an entry of the [retry queue](super::retry_queue), in every order. It has a
//! copy from the start, and is delivered, retried and exhausted as any other entry is.
//!
//! It differs in two ways. Its ack and its dead letter are handled here, because they must not count
//! the record again. Its delivery and its failure do not affect partition order.
//!
//! # Invariants
//!
//! 1. The record was settled when it entered the queue, and the offsets, the counters of settled
//!    records and the limits all continue to treat it so.
//! 2. It is delivered only while it is below the window's start, so its span cannot hold that back.
//! 3. In key order, it is delivered only while its key has no record outside the queue. The key's
//!    new records follow it into the queue, so the older ones in the window cannot delay it forever.
//!    This is the one exception to invariant 2 of [`retrying`](super::retrying).
//! 4. It takes part in its key's order only once the window has passed it. Otherwise earlier records
//!    of the key could fill the queue behind it, and the window's start would never reach it.
//! 5. It leaves the queue only by an ack, a dead letter or a seek.

use std::mem;
use std::ops::Range;
use std::sync::Arc;

use super::Window;
use super::retry_queue::{Entry, RecordCopy, RetryState};
use super::spans::{Class, DeliveryId, Span, State};

/// The record of a dead letter, ready to enter the retry queue.
pub(crate) struct RedrivenRecord {
    pub(crate) offset: u64,
    /// The key hash, in key order.
    pub(crate) key: Option<u64>,
    pub(crate) key_name: Option<Arc<str>>,
    pub(crate) copy: RecordCopy,
}

impl Window {
    /// Returns `true` unless the window is sealed or read-only.
    pub(crate) fn accepts_redrives(&self) -> bool {
        !self.read_only && !self.is_sealed()
    }

    /// Adds a record to the queue. It must be settled, but the window need not have passed it yet.
    pub(in crate::delivery) fn redrive(&mut self, record: &RedrivenRecord) {
        let entry = Entry::redriven(record.key_name.clone(), record.copy.clone());

        let next = self.next();
        let retries = self.retries_mut();
        retries.insert(record.offset, entry);

        // Invariant 4.
        if let Some(key) = record.key {
            retries.add_pending_key(record.offset, key);
            retries.apply_pending_keys(next);
        }

        // The record has had no turn yet, and the fast path does not reset this.
        self.was_retry_last = false;
        self.wake();
    }

    pub(crate) fn has_redriven(&self) -> bool {
        let retries = self.retries.as_deref();

        retries.is_some_and(|retries| !retries.redriven().is_empty())
    }

    /// Returns the number of redriven records that are not settled again yet.
    pub(crate) fn unsettled_redrives(&self) -> u64 {
        let retries = self.retries.as_deref();

        retries.map_or(0, |retries| retries.redriven().len())
    }

    /// Returns the number of redriven records that have ever been acknowledged.
    pub(crate) fn acked_redrives(&self) -> u64 {
        self.acked_redrives
    }

    #[inline]
    pub(crate) fn is_redriven(&self, offset: u64) -> bool {
        self.has_retry_queue() && self.redriven_copy(offset).is_some()
    }

    /// Returns `true` if the delivery `id` is that of a redriven record.
    pub(super) fn is_redrive(&self, id: DeliveryId) -> bool {
        let Some(delivery) = self.deliveries.get(id) else {
            return false;
        };

        // An older delivery can start at the same offset, if it has settled the record since.
        let offset = delivery.offsets.start;
        self.is_redriven(offset) && self.is_in_flight(id, offset)
    }

    /// Returns the copy of a record, if that is redriven.
    pub(crate) fn redriven_copy(&self, offset: u64) -> Option<&RecordCopy> {
        let entry = self.retries.as_ref()?.redriven().get(offset)?;

        entry.copy.as_deref()
    }

    /// Returns the redriven records from `first` on that have failed or wait behind another record
    /// of the queue, in order.
    pub(super) fn waiting_redriven(&self, first: u64) -> impl Iterator<Item = u64> {
        let retries = self.retries.iter();

        retries
            .flat_map(move |retries| retries.redriven().iter_from(first))
            .filter(|(_, entry)| entry.has_due_time() || entry.state == RetryState::Blocked)
            .map(|(offset, _)| offset)
    }

    /// Returns `true` if a redriven record may be exhausted without a delivery.
    pub(super) fn can_exhaust_redriven(&self, offset: u64) -> bool {
        // An active record that has not been delivered may be waiting as invariant 3 says. Removing
        // it would let the later records of its key overtake those in the window.
        let state = self.span_of(offset).map(|span| span.state);
        let is_waiting = matches!(state, Some(State::Retry(_) | State::Blocked));

        // Invariant 2 also applies to the span of an exhausted record.
        is_waiting && offset < self.start()
    }

    /// Returns the number of redriven records that have spans.
    pub(super) fn redriven_in_flight(&self) -> u64 {
        let retries = self.retries.as_deref();

        retries.map_or(0, |retries| retries.redriven().in_flight())
    }

    /// Returns the number of records in flight that are not redriven.
    pub(in crate::delivery) fn in_flight(&self) -> u64 {
        let delivers_redriven = self.retries.iter().any(|it| it.redriven().in_flight() > 0);
        let end = if delivers_redriven {
            u64::MAX
        } else {
            self.spans.failed_end()
        };

        // Visiting the exceptions is much faster than visiting every delivery.
        let exceptions = self.spans.of_class(Class::InFlight);
        let exceptions = exceptions
            .take_while(|span| span.offsets.start < end)
            .filter(|span| {
                matches!(span.state, State::Exhausted(_)) || self.is_redriven(span.offsets.start)
            });
        let others = exceptions.chain(self.spans.of_class(Class::Pending));

        self.spans.unblocked() - others.map(Span::len).sum::<u64>()
    }

    /// Returns the lowest redriven record from `first` on that may be delivered now. If another one
    /// waits for records in the window, their ack will wake the members.
    pub(super) fn deliverable_redriven(&mut self, first: u64) -> Option<u64> {
        let retries = self.retries.as_deref()?;

        // At most one record of each key is Due, so this passes few records.
        for (offset, entry) in retries.redriven().due_from(first) {
            // Invariant 2.
            if offset >= self.spans.start() {
                self.awaiting_ack = true;
                break;
            }

            // Invariant 3.
            if !entry.key.is_some_and(|key| self.is_key_in_window(key)) {
                return Some(offset);
            }
            self.awaiting_ack = true;
        }
        None
    }

    /// Acknowledges a redriven record that is in flight. Returns `false` if `offsets` is empty.
    #[cold]
    pub(super) fn ack_redriven(&mut self, mut offsets: Range<u64>) -> bool {
        let Some(offset) = offsets.next() else {
            return false;
        };

        let copy = self.redriven_copy(offset).cloned();
        self.retries_mut().acked_redriven.extend(copy);
        self.acked_redrives += 1;
        self.finish_redriven(offset);
        true
    }

    /// Removes a redriven record that has a new dead letter. Returns `false`, and changes nothing,
    /// if the record is not redriven.
    pub(in crate::delivery) fn dead_letter_redriven(&mut self, offset: u64) -> bool {
        if !self.is_redriven(offset) {
            return false;
        }

        self.finish_redriven(offset);
        self.commit();
        true
    }

    /// Removes a redriven record that is in flight or exhausted.
    fn finish_redriven(&mut self, offset: u64) {
        debug_assert!(offset < self.start(), "invariant 2");

        self.spans.set_state(Class::InFlight, offset, State::Done);
        self.remove_from_queue(offset);
    }

    /// Returns the copies of the redriven records that have just been acknowledged. The queue's
    /// discarded copies include them, so dropping these under the lock runs no user code.
    #[cold]
    pub(crate) fn take_acked_redriven(&mut self) -> Vec<RecordCopy> {
        mem::take(&mut self.retries_mut().acked_redriven)
    }

    fn redriven_offsets(&self) -> Vec<u64> {
        let retries = self.retries.iter();

        Vec::from_iter(retries.flat_map(|retries| retries.redriven().offsets()))
    }

    /// Fences and removes the redriven records, except those that are getting a new dead letter.
    #[cfg(feature = "admin")]
    pub(in crate::delivery) fn fence_and_cancel_redrives(&mut self) {
        for offset in self.redriven_offsets() {
            self.fence(offset..offset + 1);

            if self.spans.span_of(offset).is_none() {
                self.remove_from_queue(offset);
            }
        }
    }

    /// Removes all redriven records. The caller has removed all spans.
    pub(super) fn cancel_redrives(&mut self) {
        for offset in self.redriven_offsets() {
            self.remove_from_queue(offset);
        }
    }
}
