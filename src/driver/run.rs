//! Running async handlers concurrently on one task.
//!
//! In key order, the window already delivers only one record of each key at a time. In partition
//! order it would deliver further records of a partition, so the loop skips each partition for
//! which a call is running.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::consumer::Consumer;
use super::current::{Current, Scope};
use super::handler::{
    action_for, call, defers_failure, describe, poll_call, watch_for_interruption,
};
use super::owned_record::OwnedRecord;
use super::receipt::Receipt;
use super::stream::Delivery;
use crate::executor::Alarm;
use crate::group::{Action, Member, deadlock};
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::trace;
use crate::types::error::Error;
use crate::types::failure::Failure;
use crate::wait::Sleep;

/// The deadline of a call in a group without a lease.
const NO_DEADLINE: Timestamp = Timestamp::MAX;

impl<T: Clone + Send + Sync + 'static> Consumer<T> {
    /// Calls an async `handler` for each record, with up to `concurrency` calls running at once.
    /// This needs the `async` feature.
    ///
    /// Returning `Ok` acknowledges the record, and an error or a panic nacks it, as for
    /// [`Group::subscribe`](crate::Group::subscribe). If the group has a
    /// [lease](crate::GroupConfig::lease), a call that is still running when its lease expires is
    /// dropped, and its record is nacked.
    ///
    /// Like a push handler, the handler can publish while the broker drains. A task that the
    /// handler spawns needs an [output](crate::Group::output) for that.
    ///
    /// The group's [`Order`](crate::Order) decides which calls can overlap:
    ///
    /// | Order | Calls that run at once |
    /// |---|---|
    /// | `Partition` | One for each partition, so a topic with one partition has no concurrency |
    /// | `Key` | One for each key |
    /// | `Shared` | Any |
    ///
    /// A seek does not interrupt calls, so in key order a replayed record can overlap with one.
    ///
    /// The group's [`max_in_flight`](crate::GroupConfig::max_in_flight) also limits the calls for
    /// each partition, and the cost of settling a record grows with their number. All calls run on
    /// the task that awaits this future, so add members on other tasks to use more cores. The
    /// future yields to other tasks as [`recv_async`](Self::recv_async) does, and is `Send` if the
    /// handler and its futures are.
    ///
    /// A call's future cannot borrow from the handler. If the compiler reports that an "async
    /// closure does not implement `FnMut`", write a plain closure that clones what the call needs
    /// and returns an `async move` block.
    ///
    /// `run` starts no more calls once the consumer is [closed](crate::RecvError::Closed), its
    /// token is cancelled, or a handler has failed to publish because the broker has finished
    /// closing. It keeps its partitions until the running calls have finished, and then completes.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if `concurrency` is 0.
    ///
    /// Returns [`Error::Storage`] if a failure of storage has stopped one of its partitions. The
    /// other partitions continue, so `run` returns the error only when it ends for one of the
    /// reasons above, or when every partition that it could be assigned has stopped. Until then,
    /// [`Group::diagnose`](crate::Group::diagnose) has the error, and a seek can repair it.
    ///
    /// Returns [`Error::Incomplete`] if records of its partitions remain because the group is
    /// deleted or the broker has finished closing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the running calls and leaves the group. Their records are
    /// released, and are redelivered without having used an attempt.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Error> {
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// let workers = jobs.group("workers", GroupConfig::earliest().order(Order::Shared))?;
    /// tokio::spawn(workers.consumer("worker")?.run(8, |job| async move {
    ///     println!("attempt {} of job {}", job.attempt(), job.value());
    ///     Ok(())
    /// }));
    /// jobs.publish_async(7).await?;
    /// broker.close_timeout_async(std::time::Duration::from_secs(60)).await;
    /// assert_eq!(workers.stats().counters.acked, 1);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn run<F, Fut>(mut self, concurrency: usize, mut handler: F) -> Result<(), Error>
    where
        F: FnMut(OwnedRecord<T>) -> Fut,
        Fut: Future<Output = Result<(), Failure>>,
    {
        Error::require(concurrency > 0, "concurrency", "must be at least 1")?;

        self.fetcher.settle_while_waiting();
        self.fetcher.ends_at_failure = true;

        let mut scope = Some(Current::new(self.fetcher.group_worker()));
        let mut calls = Calls::new(concurrency, self.fetcher.group.partitions().len());

        // The reason why the consumer receives no more records, once there is one.
        let mut end = None;

        let end = poll_fn(|cx| {
            // Each poll can be made by another handler, which then waits for these calls.
            let mut nested = scope.as_deref().and_then(Current::nested_if_enclosed);
            let _scope = match nested {
                Some(_) => Scope::enter(&mut nested),
                None => Scope::enter(&mut scope),
            };
            let _call = deadlock::CallScope::between_calls();

            loop {
                // This also polls a call that the previous iteration has started. Each remaining
                // call will wake the task.
                calls.settle_finished(cx);

                match end {
                    Some(end) if calls.is_empty() => return Poll::Ready(end),
                    Some(_) => return Poll::Pending,
                    None if calls.is_full() => return Poll::Pending,
                    None => {}
                }

                match ready!(self.poll_delivery(cx.waker(), &calls.is_busy)) {
                    Ok(delivery) => calls.start(delivery, &mut handler),
                    Err(error) => end = Some(error),
                }
            }
        })
        .await;

        self.fetcher.outcome(end)
    }
}

/// The calls of a handler that are running.
struct Calls<Fut> {
    running: FuturesUnordered<Call<Fut>>,
    /// The most calls that run at once.
    concurrency: usize,
    /// For each partition, whether its next record must wait for a running call.
    is_busy: Vec<bool>,
}

impl<Fut: Future<Output = Result<(), Failure>>> Calls<Fut> {
    fn new(concurrency: usize, partition_count: usize) -> Self {
        Self {
            running: FuturesUnordered::new(),
            concurrency,
            is_busy: vec![false; partition_count],
        }
    }

    fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    fn is_full(&self) -> bool {
        self.running.len() >= self.concurrency
    }

    fn is_busy(&self, partition: u32) -> bool {
        self.is_busy[partition as usize]
    }

    /// Passes a record to `handler`, and adds the future that it returns.
    fn start<T>(&mut self, delivery: Delivery<T>, handler: impl FnOnce(OwnedRecord<T>) -> Fut) {
        let Delivery { record, receipt } = delivery;
        debug_assert!(!self.is_full() && !self.is_busy(receipt.partition()));

        let config = &receipt.group().settings.window;
        let deadline = match config.lease {
            Some(_) => receipt.deadline(),
            None => NO_DEADLINE,
        };

        let member = &receipt.worker().member;
        let span = trace::Span::new(|| describe(member, record.as_record(), 1));

        // The handler can panic before it returns its future.
        let (future, is_interrupted) = watch_for_interruption(member, || {
            span.in_scope(|| call(|| Ok(Box::pin(handler(record)))))
        });
        let future = match future {
            Ok(future) => future,
            Err(failure) => {
                CallEnd::returned(Err(failure), member, is_interrupted).settle(&receipt);
                return;
            }
        };

        self.is_busy[receipt.partition() as usize] = config.is_partition_order();
        self.running.push(Call {
            running: Some((future, receipt)),
            deadline,
            alarm: Alarm::default(),
            span,
            concurrency: self.concurrency,
            is_interrupted,
        });
    }

    /// Polls the calls that have been woken, and settles the records of those that finish.
    fn settle_finished(&mut self, cx: &mut Context<'_>) {
        while let Poll::Ready(Some((receipt, end))) = self.running.poll_next_unpin(cx) {
            end.settle(&receipt);
            self.is_busy[receipt.partition() as usize] = false;
        }
    }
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
enum CallEnd {
    /// The handler has returned this result, or has panicked.
    Returned(Result<(), Failure>),
    /// The handler has failed after the stop of an enclosing handler had interrupted its publish.
    Deferred,
    LeaseExpired,
}

impl CallEnd {
    fn returned(result: Result<(), Failure>, member: &Member, is_interrupted: bool) -> Self {
        match result {
            Err(failure) if defers_failure(member, is_interrupted) => {
                unwind::drop_contained(failure);
                Self::Deferred
            }
            result => Self::Returned(result),
        }
    }

    fn settle(self, receipt: &Receipt) {
        match self {
            Self::Returned(result) => {
                settle(receipt, result);
            }
            Self::Deferred => {
                // If the receipt is fenced, the group has already decided.
                let _ = receipt.settle_rest(Action::Defer);
            }
            Self::LeaseExpired => settle_expired(receipt),
        }
    }
}

/// One call of the handler.
struct Call<Fut> {
    /// `None` once the call has ended.
    running: Option<(Pin<Box<Fut>>, Receipt)>,
    /// The earliest time at which the lease can end, or [`NO_DEADLINE`].
    deadline: Timestamp,
    /// Wakes the call at its deadline.
    alarm: Alarm,
    span: trace::Span,
    /// The most calls that the member runs at once.
    concurrency: usize,
    /// Whether the stop of an enclosing handler has interrupted a publish of this call.
    is_interrupted: bool,
}

impl<Fut: Future<Output = Result<(), Failure>>> Call<Fut> {
    /// Polls the handler's future, unless its lease has expired.
    fn poll_handler(&mut self, cx: &mut Context<'_>) -> Poll<CallEnd> {
        let (future, receipt) = self.running.as_mut().expect("the call has not ended");
        let runtime = receipt.group().runtime();

        if self.deadline != NO_DEADLINE {
            let now = runtime.clock.now();

            // A wait for capacity may have suspended or renewed the lease.
            if now >= self.deadline {
                self.deadline = receipt.deadline();
            }
            if now >= self.deadline {
                return Poll::Ready(CallEnd::LeaseExpired);
            }
        }

        // A publish that waits must be able to find out which record it holds up.
        let record = receipt.first_record();
        let poll = || {
            deadlock::while_handling(record, self.concurrency, || poll_call(future.as_mut(), cx))
        };

        let member = &receipt.worker().member;
        let (progress, is_interrupted) =
            watch_for_interruption(member, || self.span.in_scope(poll));
        self.is_interrupted |= is_interrupted;

        if progress.is_pending() {
            runtime.set_alarm(&mut self.alarm, Sleep::until(self.deadline), cx.waker());
        }

        progress.map(|result| CallEnd::returned(result, member, self.is_interrupted))
    }
}

impl<Fut> Call<Fut> {
    /// Drops the handler's future, and returns the receipt.
    fn finish(&mut self) -> Option<Receipt> {
        let (future, receipt) = self.running.take()?;
        unwind::drop_contained(future);

        Some(receipt)
    }
}

impl<Fut: Future<Output = Result<(), Failure>>> Future for Call<Fut> {
    type Output = (Receipt, CallEnd);

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let end = ready!(self.poll_handler(cx));
        let receipt = self.finish().expect("the call was running");

        Poll::Ready((receipt, end))
    }
}

impl<Fut> Drop for Call<Fut> {
    fn drop(&mut self) {
        // Cancelling `run` must not use an attempt, which dropping the receipt would.
        if let Some(receipt) = self.finish() {
            let _ = receipt.release();
        }
    }
}
