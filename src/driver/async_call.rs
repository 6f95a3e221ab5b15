//! One call of an async handler: its lease, its panics, and what its end does to its record.

use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};

use super::batch::record_at;
use super::handler::{action_for, call, poll_call, span_for_record};
use super::owned_record::{Metadata, OwnedRecord, Value};
use super::partition_reader::PartitionReader;
use super::receipt::Receipt;
use crate::error::{Failure, SettleError};
use crate::group::current::{self, CallId};
use crate::group::{Action, GroupState};
use crate::ring::Lender;
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::trace;

/// The deadline of a call in a group without a lease.
pub(super) const NO_DEADLINE: Timestamp = Timestamp::MAX;

/// A call of the handler. When it has ended, another one can begin in the same memory.
pub(super) struct AsyncCall<Fut> {
    /// `None` between two calls.
    future: Pin<Box<Option<Fut>>>,
    span: trace::Span,
}

impl<Fut: Future<Output = Result<(), Failure>>> AsyncCall<Fut> {
    fn new() -> Self {
        Self {
            future: Box::pin(None),
            span: trace::Span::default(),
        }
    }

    /// Lends a record of the `reader`'s batch to `handler`, and keeps the future that it returns. The call
    /// ends here if the handler panics.
    ///
    /// `handler` is `&mut impl FnMut` so that it can be inlined; see `Runs::handle`.
    #[inline]
    pub(super) fn begin<T: 'static>(
        &mut self,
        reader: &PartitionReader,
        lender: &Lender<'_, T>,
        offset: u64,
        handler: &mut impl FnMut(OwnedRecord<T>) -> Fut,
    ) -> Result<(), Failure> {
        debug_assert!(self.future.is_none());

        let record = record_at(reader, lender.records(), offset);
        let record = record.expect("the batch is on one page");
        self.span = span_for_record(&reader.group, &reader.worker.member, record);

        let loan = lender.lend(offset).expect("the record is borrowed");
        let record = OwnedRecord::new(Metadata::of(record), Value::Lent(loan));
        let create_future = || {
            self.future.set(Some(handler(record)));
            Ok(())
        };
        let result = self.span.trace_call(|| call(create_future));

        if result.is_err() {
            self.clear();
        }
        result
    }

    /// Polls the handler's future, and drops it if the call ends.
    // Calls of this and of `clear` would add a tenth to the instructions for each record of `run`.
    #[inline(always)]
    pub(super) fn poll(&mut self, id: CallId, cx: &mut Context<'_>) -> Poll<Result<(), Failure>> {
        // A publish that waits must know whose lease to suspend.
        let future = self.future.as_mut().as_pin_mut();
        let future = future.expect("the call has begun");
        let progress = self.span.in_scope(
            // A call for each record would add to the instructions of `run(1)`.
            #[inline(always)]
            || current::while_polling(id, || poll_call(future, cx)),
        );

        let result = ready!(progress);
        if let Err(failure) = &result {
            self.span.mark_failed(failure);
        }

        self.clear();
        Poll::Ready(result)
    }
}

impl<Fut> AsyncCall<Fut> {
    /// Drops the handler's future, and everything else that belongs to one call.
    // Inlined for the same reason as `poll`.
    #[inline(always)]
    fn clear(&mut self) {
        // The assignment takes effect even if the destructor panics.
        unwind::contain(|| self.future.set(None));

        self.span = trace::Span::default();
    }
}

/// A place for one call at a time. The call can outlive the batch of its record, because it has a
/// receipt while it waits.
pub(super) struct CallSlot<Fut> {
    pub(super) call: AsyncCall<Fut>,
    pub(super) waker: Waker,
    receipt: Option<Receipt>,
    /// While there is a receipt, the earliest time at which its lease can end, or [`NO_DEADLINE`].
    deadline: Timestamp,
}

impl<Fut: Future<Output = Result<(), Failure>>> CallSlot<Fut> {
    pub(super) fn new(waker: Waker) -> Self {
        Self {
            call: AsyncCall::new(),
            waker,
            receipt: None,
            deadline: NO_DEADLINE,
        }
    }

    /// Keeps the receipt of a call that has begun. The slot must then be polled until it is ready, and
    /// [checked](Self::check_lease) at its `deadline`.
    #[inline]
    pub(super) fn wait_with(&mut self, receipt: Receipt, deadline: Timestamp) {
        debug_assert!(self.call.future.is_some() && self.receipt.is_none());

        self.receipt = Some(receipt);
        self.deadline = deadline;
    }

    /// Polls the call, if there is one. If it ends, this settles its record and returns the partition.
    #[inline]
    pub(super) fn poll(&mut self) -> Option<u32> {
        let receipt = self.receipt.as_ref()?;
        let cx = &mut Context::from_waker(&self.waker);
        let Poll::Ready(result) = self.call.poll(receipt.call_id(), cx) else {
            return None;
        };

        let partition = receipt.partition();
        settle(receipt, result);
        self.receipt = None;
        Some(partition)
    }

    /// Ends the call if its lease has expired at `now`.
    pub(super) fn check_lease(&mut self, now: Timestamp) -> LeaseCheck {
        let Some(receipt) = &self.receipt else {
            return LeaseCheck::Until(NO_DEADLINE);
        };

        // A wait for capacity may have suspended or renewed the lease.
        if now >= self.deadline {
            self.deadline = deadline_of(receipt.call_id(), receipt.group());
        }
        if now < self.deadline {
            return LeaseCheck::Until(self.deadline);
        }

        self.call.span.mark_expired();
        self.call.clear();
        settle_expired(receipt);

        let partition = receipt.partition();
        self.receipt = None;
        LeaseCheck::Expired { partition }
    }
}

/// The result of [`CallSlot::check_lease`].
pub(super) enum LeaseCheck {
    /// The slot needs no check before this time.
    Until(Timestamp),
    /// The slot is free again. Its record was in this partition.
    Expired { partition: u32 },
}

impl<Fut> Drop for CallSlot<Fut> {
    fn drop(&mut self) {
        // The call must have ended before its record can be delivered again.
        self.call.clear();

        // Cancelling `run` must not use an attempt, which dropping the receipt would.
        if let Some(receipt) = self.receipt.take() {
            let _ = receipt.release();
        }
    }
}

/// Returns the earliest time at which the lease of a record can end. It is in the past if the
/// delivery is fenced.
fn deadline_of(id: CallId, group: &GroupState) -> Timestamp {
    let cursor = group.partition(id.partition).cursor();
    let now = group.runtime().clock.now();

    cursor
        .inspect(|progress| progress.window.deadline_of(id.delivery, now))
        .unwrap_or(Timestamp::ZERO)
}

/// Settles a record with the result of its call. If the receipt is fenced, the group has already decided
/// what happens to the record.
#[inline]
pub(super) fn settle(receipt: &Receipt, result: Result<(), Failure>) {
    let _ = match result {
        Ok(()) => receipt.settle_rest(Action::Ack),
        Err(failure) => fail(receipt, failure),
    };
}

#[cold]
fn fail(receipt: &Receipt, failure: Failure) -> Result<(), SettleError> {
    let member = &receipt.worker().member;

    receipt.settle_rest(action_for(failure, receipt.group(), member))
}

/// Fails the record of a call that has been dropped at the end of its lease.
fn settle_expired(receipt: &Receipt) {
    let was_in_flight = fail(receipt, Failure::lease_expired()).is_ok();

    // The window reports an expiry only if it notices that first, and then fences the receipt.
    if was_in_flight {
        let origin = receipt.group().membership.origin(receipt.partition());
        let member = &*receipt.worker().member.name;

        trace::lease_expired(origin, Some(member), receipt.offsets().start, 1);
    }
}
