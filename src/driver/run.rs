//! Running async handlers concurrently on one task.
//!
//! The window already delivers one record per key in key order. In partition order it would deliver
//! further records of a partition, so the loop passes over partitions whose handler is running.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::stream::{FuturesUnordered, StreamExt};

use super::batch::Receipt;
use super::consumer::Consumer;
use super::push::{self, Scope, action_for};
use super::stream::{Delivery, OwnedRecord};
use crate::executor::Alarm;
use crate::group::Action;
use crate::group::deadlock;
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::trace;
use crate::types::error::Error;
use crate::types::failure::Failure;
use crate::wait::Sleep;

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

        let group = self.fetcher.group.clone();
        let worker = self.fetcher.worker().clone();
        let window = &group.settings.window;

        let mut scope = Some(self.fetcher.group_worker());
        let mut is_busy = vec![false; group.partitions().len()];
        let mut calls = FuturesUnordered::<Call<Fut>>::new();
        let mut end = None;
        self.fetcher.ends_at_failure = true;
        let on_failure = |failure| action_for(failure, &group, &worker.member);

        let end = poll_fn(|cx| {
            let _scope = Scope::enter(&mut scope);
            loop {
                while let Poll::Ready(Some((receipt, result, is_overdue))) =
                    calls.poll_next_unpin(cx)
                {
                    // If the receipt is fenced, the group has already decided what happens.
                    let settled =
                        receipt.settle_rest(result.map_or_else(on_failure, |()| Action::Ack));
                    // The window has not seen this lease expire, so it has not reported that.
                    if is_overdue && settled.is_ok() {
                        let origin = group.membership.origin(receipt.partition());
                        let member = Some(&*worker.member.name);
                        trace::lease_expired(origin, member, receipt.offsets().start, 1);
                    }
                    is_busy[receipt.partition() as usize] = false;
                }

                match end {
                    Some(end) if calls.is_empty() => return Poll::Ready(end),
                    None if calls.len() < concurrency => {}
                    _ => return Poll::Pending,
                }

                let next = ready!(self.poll_delivery(cx.waker(), |p| is_busy[p as usize]));
                let Delivery { record, receipt } = match next {
                    Ok(delivery) => delivery,
                    Err(error) => {
                        end = Some(error);
                        continue;
                    }
                };
                let deadline = window.lease.map_or(Timestamp::MAX, |_| receipt.deadline());
                let span =
                    trace::Span::new(|| push::describe(&worker.member, record.as_record(), 1));
                match span.in_scope(|| push::call(|| Ok(Box::pin(handler(record))))) {
                    Ok(future) => {
                        is_busy[receipt.partition() as usize] = window.is_partition_order();
                        let running = Some((future, receipt));
                        calls.push(Call {
                            running,
                            deadline,
                            alarm: Alarm::default(),
                            span,
                            concurrency,
                        });
                    }
                    Err(failure) => _ = receipt.settle_rest(on_failure(failure)),
                }
            }
        })
        .await;

        self.fetcher.outcome(end)
    }
}

/// One call of the handler. It completes with the receipt and the handler's result.
struct Call<Fut> {
    running: Option<(Pin<Box<Fut>>, Receipt)>,
    /// The end of the lease, or `Timestamp::MAX`.
    deadline: Timestamp,
    alarm: Alarm,
    span: trace::Span,
    /// The most calls that the member runs at once.
    concurrency: usize,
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
    /// The last field is `true` if the call was ended by its deadline.
    type Output = (Receipt, Result<(), Failure>, bool);

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.get_mut();
        let (future, receipt) = this.running.as_mut().expect("the call has not completed");
        let runtime = receipt.group().runtime();

        let mut is_overdue = false;
        if this.deadline != Timestamp::MAX {
            let now = runtime.clock.now();
            if now >= this.deadline {
                // A wait for capacity may have suspended or renewed the lease.
                this.deadline = receipt.deadline();
                is_overdue = now >= this.deadline;
            }
        }

        let progress = if is_overdue {
            Poll::Ready(Err(Failure::lease_expired()))
        } else {
            let poll = || push::poll_call(future.as_mut(), cx);
            let record = receipt.first_record();
            this.span
                .in_scope(|| deadlock::while_polling(record, this.concurrency, poll))
        };
        let Poll::Ready(result) = progress else {
            runtime.set_alarm(&mut this.alarm, Sleep::until(this.deadline), cx.waker());
            return Poll::Pending;
        };
        Poll::Ready((
            this.finish().expect("the call was running"),
            result,
            is_overdue,
        ))
    }
}

impl<Fut> Drop for Call<Fut> {
    fn drop(&mut self) {
        // Cancelling the loop must not use an attempt, so release the record.
        let _ = self.finish().map(Receipt::release);
    }
}
