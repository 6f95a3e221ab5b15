//! One call of an async handler: its lease, its panics, and what its end does to its record.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use super::handler::{action_for, call, poll_call, span_for_record};
use super::owned_record::OwnedRecord;
use super::partition_reader::PartitionReader;
use super::receipt::Receipt;
use super::record::Record;
use crate::error::Failure;
use crate::executor::Alarm;
use crate::group::current::{self, CallId};
use crate::group::{Action, GroupState};
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::trace;
use crate::wait::Sleep;

/// The deadline of a call in a group without a lease.
const NO_DEADLINE: Timestamp = Timestamp::MAX;

/// A call of the handler. When it has ended, another one can begin in the same memory.
pub(super) struct AsyncCall<Fut> {
    /// `None` between two calls.
    future: Pin<Box<Option<Fut>>>,
    /// The earliest time at which the lease can end, or [`NO_DEADLINE`].
    deadline: Timestamp,
    /// Wakes the call at its deadline.
    alarm: Alarm,
    span: trace::Span,
}

impl<Fut: Future<Output = Result<(), Failure>>> AsyncCall<Fut> {
    fn new() -> Self {
        Self {
            future: Box::pin(None),
            deadline: NO_DEADLINE,
            alarm: Alarm::default(),
            span: trace::Span::default(),
        }
    }

    /// Passes a clone of a record of the `reader`'s batch to `handler`, and keeps the future that
    /// it returns. The call ends here if either of those steps panics.
    ///
    /// `handler` is `&mut impl FnMut` so that it can be inlined; see `Runs::handle`.
    #[inline]
    pub(super) fn begin<T: Clone + 'static>(
        &mut self,
        reader: &PartitionReader,
        record: Record<'_, T>,
        topic: &Arc<str>,
        handler: &mut impl FnMut(OwnedRecord<T>) -> Fut,
    ) -> Result<(), CallEnd> {
        debug_assert!(self.future.is_none());

        let group = &*reader.group;
        let member = &*reader.worker.member;

        if group.settings.window.lease.is_some() {
            self.deadline = deadline_of(reader.delivery.call_id(), group);
        }
        self.span = span_for_record(group, member, record);

        let create_future = || {
            let record = OwnedRecord::new(record, topic.clone());
            self.future.set(Some(handler(record)));
            Ok(())
        };
        let result = self.span.trace_call(|| call(create_future));

        if result.is_err() {
            self.clear();
            return Err(CallEnd::Returned(result));
        }
        Ok(())
    }

    /// Polls the handler's future, unless its lease has expired. Drops it if the call ends.
    // Calls of this and of `clear` would add a tenth to the instructions for each record of `run`.
    #[inline(always)]
    pub(super) fn poll(
        &mut self,
        id: CallId,
        group: &GroupState,
        cx: &mut Context<'_>,
    ) -> Poll<CallEnd> {
        if self.deadline != NO_DEADLINE && self.has_expired(id, group) {
            self.span.mark_expired();
            self.clear();
            return Poll::Ready(CallEnd::LeaseExpired);
        }

        // A publish that waits must know whose lease to suspend.
        let future = self.future.as_mut().as_pin_mut();
        let future = future.expect("the call has begun");
        let progress = self.span.in_scope(
            // A call for each record would add to the instructions of `run(1)`.
            #[inline(always)]
            || current::while_polling(id, || poll_call(future, cx)),
        );

        if progress.is_pending() {
            let sleep = Sleep::until(self.deadline);
            group
                .runtime()
                .set_alarm(&mut self.alarm, sleep, cx.waker());
        }

        let result = ready!(progress);
        if let Err(failure) = &result {
            self.span.mark_failed(failure);
        }

        self.clear();
        Poll::Ready(CallEnd::Returned(result))
    }

    fn has_expired(&mut self, id: CallId, group: &GroupState) -> bool {
        let now = group.runtime().clock.now();

        // A wait for capacity may have suspended or renewed the lease.
        if now >= self.deadline {
            self.deadline = deadline_of(id, group);
        }
        now >= self.deadline
    }
}

impl<Fut> AsyncCall<Fut> {
    /// Drops the handler's future, and everything else that belongs to one call.
    // Inlined for the same reason as `poll`.
    #[inline(always)]
    fn clear(&mut self) {
        // The assignment takes effect even if the destructor panics.
        unwind::contain(|| self.future.set(None));

        self.alarm = Alarm::default();
        self.span = trace::Span::default();
    }
}

/// A place for one call at a time. The call can outlive the batch of its record, because it has a
/// receipt while it waits.
pub(super) struct CallSlot<Fut> {
    pub(super) call: AsyncCall<Fut>,
    pub(super) waker: Waker,
    receipt: Option<Receipt>,
}

impl<Fut: Future<Output = Result<(), Failure>>> CallSlot<Fut> {
    pub(super) fn new(waker: Waker) -> Self {
        Self {
            call: AsyncCall::new(),
            waker,
            receipt: None,
        }
    }

    /// Keeps the receipt of a call that has begun. The slot must then be polled until it is ready.
    #[inline]
    pub(super) fn wait_with(&mut self, receipt: Receipt) {
        debug_assert!(self.call.future.is_some() && self.receipt.is_none());
        self.receipt = Some(receipt);
    }

    /// Polls the call, if there is one. If it ends, this settles its record and returns the partition.
    #[inline]
    pub(super) fn poll(&mut self) -> Option<u32> {
        let receipt = self.receipt.as_ref()?;
        let cx = &mut Context::from_waker(&self.waker);
        let Poll::Ready(end) = self.call.poll(receipt.call_id(), receipt.group(), cx) else {
            return None;
        };

        let partition = receipt.partition();
        end.settle(receipt);
        self.receipt = None;
        Some(partition)
    }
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

/// Settles a record with the result of its call. Returns `false` if the receipt is fenced, in which
/// case the group has already decided what happens to the record.
fn settle(receipt: &Receipt, result: Result<(), Failure>) -> bool {
    let action = match result {
        Ok(()) => Action::Ack,
        Err(failure) => action_for(failure, receipt.group(), &receipt.worker().member),
    };

    receipt.settle_rest(action).is_ok()
}

/// Fails the record of a call that has been dropped at the end of its lease.
fn settle_expired(receipt: &Receipt) {
    let was_in_flight = settle(receipt, Err(Failure::lease_expired()));

    // The window reports an expiry only if it notices that first, and then fences the receipt.
    if was_in_flight {
        let origin = receipt.group().membership.origin(receipt.partition());
        let member = &*receipt.worker().member.name;

        trace::lease_expired(origin, Some(member), receipt.offsets().start, 1);
    }
}

/// How a call has ended.
pub(super) enum CallEnd {
    /// The handler has returned this result, or has panicked.
    Returned(Result<(), Failure>),
    LeaseExpired,
}

impl CallEnd {
    #[inline(always)]
    pub(super) fn settle(self, receipt: &Receipt) {
        match self {
            Self::Returned(Ok(())) => {
                let _ = receipt.settle_rest(Action::Ack);
            }
            Self::Returned(result) => {
                settle(receipt, result);
            }
            Self::LeaseExpired => settle_expired(receipt),
        }
    }
}
