//! The publish path of async code.
//!
//! A future claims a slot and writes its value within one poll. While it waits it holds no claim,
//! so dropping it leaves no unpublished slot.

use std::any::Any;
use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use super::publish::{ErrorCode, Publisher, Router};
use crate::driver::push::{current_member, running_worker};
use crate::executor::TaskWait;
use crate::group::SuspendedLeases;
use crate::group::deadlock::{Awaited, Blocked, Hold};
use crate::log::{AppendError, Deadlock, Log, NewRecord, Pending};
use crate::ring::{Permit, SingleWriter, ValueBatch, Values};
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::types::Position;
use crate::types::publish_error::{PublishError, PublishErrorKind};
use crate::wait::Registration;

/// A publish yields to other tasks once each time that its partition has grown by this many
/// records. The offset serves as the counter, because a future lasts for only one publish.
const RECORDS_PER_TURN: u64 = 1024;

/// The future of [`Topic::publish_async`](crate::Topic::publish_async) and related methods.
///
/// # Panics
///
/// Polling the future after it has completed panics.
///
/// # Cancel safety
///
/// The record is stored only by the poll that returns `Ok`. If the future is dropped before that,
/// nothing is published and the value is dropped with it. To keep the value, await the future by
/// `&mut`, which needs no pinning, and then call [`into_inner`](Self::into_inner).
///
/// # Examples
///
/// ```
/// # use ringlog::*;
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Error> {
/// # let broker = Broker::new();
/// let jobs = broker.create_topic("jobs", TopicConfig::new().capacity(1).block(Duration::MAX))?;
/// jobs.group("idle", GroupConfig::earliest())?;
/// jobs.publish_async("first").await?;
///
/// let mut publish = jobs.publish_async("second");
/// tokio::select! {
///     _ = &mut publish => unreachable!("the topic is full"),
///     _ = tokio::time::sleep(Duration::from_millis(1)) => {}
/// }
/// assert_eq!(publish.into_inner(), Some("second"));
/// # Ok(())
/// # }
/// ```
#[must_use = "futures do nothing unless they are awaited or polled"]
pub struct Publish<'a, T> {
    append: Append<'a, T>,
    /// `None` once the future has completed.
    value: Option<T>,
}

impl<'a, T> Publish<'a, T> {
    #[inline]
    pub(super) fn new(
        publisher: &'a Publisher,
        writers: Option<&'a mut [SingleWriter<T>]>,
        (partition, value): (u32, T),
    ) -> Self {
        let append = Append::new(publisher, writers, partition);
        Self {
            append,
            value: Some(value),
        }
    }

    /// Cancels the publish and returns its value. Returns `None` if the future has completed,
    /// because the value is then in the topic or in the error.
    pub fn into_inner(self) -> Option<T> {
        self.value
    }
}

// The value is never pinned.
impl<T> Unpin for Publish<'_, T> {}

impl<T: 'static> Future for Publish<'_, T> {
    type Output = Result<Position, PublishError<T>>;

    #[inline]
    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { append, value } = self.get_mut();
        assert!(
            value.is_some(),
            "`Publish` was polled after it had completed"
        );
        Poll::Ready(match ready!(append.poll(cx.waker(), value, 1)) {
            Ok(offset) => {
                // The option now holds the value that the new one has displaced, if any.
                unwind::drop_contained(value.take());
                Ok(Position {
                    partition: append.partition,
                    offset,
                })
            }
            Err(kind) => {
                let value = value
                    .take()
                    .expect("a failed publish does not take the value");
                Err(append.error(kind).with_value(value))
            }
        })
    }
}

impl<T> fmt::Debug for Publish<'_, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Publish")
            .field("topic", &self.append.publisher.state.topic.name)
            .field("partition", &self.append.partition)
            .finish_non_exhaustive()
    }
}

/// The async counterpart of [`Publisher::publish_batch`].
pub(super) async fn publish_batch<T: 'static>(
    publisher: &Publisher,
    writers: Option<&mut [SingleWriter<T>]>,
    router: &Router<T>,
    values: &mut Vec<T>,
) -> Result<(), PublishError<()>> {
    let mut append = Append::new(publisher, writers, 0);
    let mut values = ValueBatch::new(values);
    while let Some((first, len)) = values.peek() {
        let max;
        (append.partition, max) = router.route_batch(first, len);
        let result = poll_fn(|cx| append.poll(cx.waker(), &mut values, max)).await;
        result.map_err(|kind| append.error(kind).with_value(()))?;
    }
    Ok(())
}

/// The async counterpart of [`Publisher::append`].
struct Append<'a, T> {
    publisher: &'a Publisher,
    /// Present if the publisher is a single producer.
    writers: Option<&'a mut [SingleWriter<T>]>,
    partition: u32,
    /// The weight of the next value, once it has been polled on a topic with a byte limit.
    weight: Option<u64>,
    waiting: Option<Box<Waiting>>,
    /// Whether this future has let other tasks run.
    has_yielded: bool,
}

impl<'a, T> Append<'a, T> {
    #[inline]
    fn new(
        publisher: &'a Publisher,
        writers: Option<&'a mut [SingleWriter<T>]>,
        partition: u32,
    ) -> Self {
        Self {
            publisher,
            writers,
            partition,
            weight: None,
            waiting: None,
            has_yielded: false,
        }
    }
}

/// The state of an append that has found its partition full.
struct Waiting {
    wait: TaskWait,
    registration: Option<Registration>,
    /// Present between two polls by an async handler.
    blocked: Option<Blocked>,
    timestamp: Option<Timestamp>,
    _leases: SuspendedLeases,
}

impl<T: 'static> Append<'_, T> {
    /// Publishes up to `max` of `values`, and returns the offset of the first.
    #[inline]
    fn poll(
        &mut self,
        waker: &Waker,
        values: &mut impl Values<T>,
        max: u64,
    ) -> Poll<Result<u64, ErrorCode>> {
        let Self {
            publisher,
            writers,
            partition,
            weight,
            waiting,
            has_yielded,
        } = self;
        let mut earlier = waiting.take();
        let log = publisher.open_log(writers.is_some(), *partition, Some(waker))?;

        // A future that has waited for capacity has yielded too.
        *has_yielded |= earlier.is_some();
        if !*has_yielded && ends_turn(log, max) {
            *has_yielded = true;
            waker.wake_by_ref();
            return Poll::Pending;
        }

        let (timestamp, weight) = match &mut earlier {
            Some(earlier) => {
                // A call that may be storing its record must not count as blocked.
                earlier.blocked = None;
                (earlier.timestamp, *weight)
            }
            None if log.has_fast_append() => (None, None),
            None => {
                *weight = publisher.weigh(values.first());
                (log.before_append(), *weight)
            }
        };
        let max = weight.map_or(max, |_| 1);
        let writer = writers
            .as_mut()
            .map(|writers| &mut writers[*partition as usize]);
        let mut pending = AsyncValues {
            writer,
            log,
            values,
            max,
        };
        let pushed = if weight.is_none() {
            pending.push(timestamp, None)
        } else {
            None
        };
        let offset = match pushed {
            Some(offset) => offset,
            None => {
                *waiting = earlier;
                ready!(poll_capacity(
                    publisher,
                    (*partition, log),
                    waiting,
                    waker,
                    timestamp,
                    weight,
                    &mut pending
                ))?
            }
        };
        log.wake_consumers();
        log.reclaim();
        Poll::Ready(Ok(offset))
    }

    fn error(&self, kind: ErrorCode) -> PublishErrorKind {
        self.publisher
            .error(kind, self.partition, self.weight, Duration::MAX)
    }
}

/// Returns `true` if a publish that has found no capacity would wait for itself.
fn would_deadlock(
    publisher: &Publisher,
    partition: u32,
    awaited: Awaited,
    waiting: &mut Waiting,
) -> bool {
    let of_handler = Hold::of_async_handler(running_worker());
    let is_async_handler = of_handler.is_some();
    let holds = of_handler.unwrap_or_else(|| Hold::of_thread(running_worker()));

    let Some(call) = publisher.register_blocked(partition, awaited, Duration::MAX, holds) else {
        return false;
    };
    let is_certain = matches!(call.check(), Deadlock::Certain);

    // Other code that polls this future can return while it is pending.
    waiting.blocked = is_async_handler.then_some(call);
    is_certain
}

/// The async counterpart of [`Log::append_slow`].
#[cold]
fn poll_capacity(
    publisher: &Publisher,
    (partition, log): (u32, &Log),
    waiting: &mut Option<Box<Waiting>>,
    waker: &Waker,
    timestamp: Option<Timestamp>,
    weight: Option<u64>,
    pending: &mut dyn Pending,
) -> Poll<Result<u64, ErrorCode>> {
    let runtime = &publisher.state.context.runtime;
    let member = current_member(runtime);
    let mut record = NewRecord::new(pending, timestamp, weight);
    let mut result = log
        .try_append(&mut record, false)
        .unwrap_or(Err(AppendError::Full));
    if result == Err(AppendError::Full) && waiting.is_none() {
        *waiting = publisher
            .wait(log, Duration::MAX, member.as_deref(), Some(waker))
            .map(|wait| {
                log.count_blocked();
                publisher.trace_blocked(partition, record.obstacle);
                Box::new(Waiting {
                    wait: TaskWait::new(runtime, wait),
                    registration: None,
                    blocked: None,
                    timestamp,
                    _leases: publisher.suspend_leases(Some(waker)),
                })
            });
    }
    if let (Err(AppendError::Full), Some(waiting)) = (result, waiting.as_deref_mut()) {
        let check = |synchronize| log.retry_append(&mut record, synchronize);
        let mut checked = log.check_commits(&mut waiting.registration, Some(waker), check);
        let awaited = Awaited::Capacity {
            weight,
            queue: record.needed_queue,
        };
        if checked.is_err() && would_deadlock(publisher, partition, awaited, waiting) {
            checked = Ok(Err(AppendError::WouldDeadlock));
        }
        let waited = ready!(waiting.wait.poll(waker, checked));
        result = waited.unwrap_or_else(|interrupted| Err(interrupted.into()));

        if result.is_err_and(|error| publisher.must_wait_again(error, Some(waker))) {
            waiting
                .wait
                .set_tokens([publisher.token.as_ref(), None, None]);
            waker.wake_by_ref();
            return Poll::Pending;
        }
    }
    *waiting = None;
    Poll::Ready(result.map_err(|error| {
        log.count_failure(error);
        publisher.on_append_error(error, record.obstacle, member.as_deref())
    }))
}

/// Returns `true` if appending `count` records would pass a multiple of [`RECORDS_PER_TURN`].
#[inline]
fn ends_turn(log: &Log, count: u64) -> bool {
    // In a loom model, this load could hide a missing ordering.
    !cfg!(ringlog_loom) && count >= RECORDS_PER_TURN - log.ring().end() % RECORDS_PER_TURN
}

/// Values of which one poll is to publish up to `max`.
struct AsyncValues<'a, T, V> {
    /// Present if the topic has a single producer.
    writer: Option<&'a mut SingleWriter<T>>,
    log: &'a Log,
    values: &'a mut V,
    max: u64,
}

impl<T: 'static, V: Values<T>> Pending for AsyncValues<'_, T, V> {
    fn value(&mut self) -> Option<&dyn Any> {
        Some(self.values.first())
    }

    #[inline]
    fn push(&mut self, timestamp: Option<Timestamp>, permit: Option<&Permit>) -> Option<u64> {
        match &mut self.writer {
            Some(writer) => writer.push(self.values, self.max, timestamp, permit),
            None => self
                .log
                .ring()
                .push(self.values, self.max, timestamp, permit),
        }
    }
}
