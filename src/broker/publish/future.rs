//! The publish path of async code.
//!
//! A future claims a slot and writes its value within one poll. While it waits it holds no claim,
//! so dropping it leaves no unpublished slot.

use std::fmt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use super::error_code::ErrorCode;
use super::publisher::Publisher;
use super::slow::{Call, SlowAppend, Waiter};
use super::writer::PartitionWriters;
use crate::config::router::Router;
use crate::error::{PublishError, PublishErrorKind};
use crate::executor::{Runtime, TaskWait};
use crate::group::current::RunningHandler;
use crate::log::{Log, Pending};
use crate::position::Position;
use crate::ring::{SingleWriter, ValueBatch, Values};
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::wait::{Interrupted, Sleep, Wait};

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
/// `&mut`, which needs no pinning, and then call [`into_value`](Self::into_value).
///
/// # Examples
///
/// ```
/// # use ringlog::*;
/// # use std::time::Duration;
/// # #[tokio::main(flavor = "current_thread", start_paused = true)]
/// # async fn main() -> Result<(), Error> {
/// # let broker = Broker::new();
/// let config = TopicConfig::new().capacity(1).block_when_full(Duration::MAX);
/// let jobs = broker.create_topic("jobs", config)?;
/// jobs.group("idle", GroupConfig::earliest())?;
/// jobs.publish_async("first").await?;
///
/// let mut publish = jobs.publish_async("second");
/// tokio::select! {
///     _ = &mut publish => unreachable!("the topic is full"),
///     _ = tokio::time::sleep(Duration::from_millis(1)) => {}
/// }
/// assert_eq!(publish.into_value(), Some("second"));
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
    pub(in crate::broker) fn new(
        publisher: &'a Publisher,
        writers: Option<&'a mut PartitionWriters<T>>,
        (partition, value): (u32, T),
    ) -> Self {
        Self {
            append: Append::new(publisher, writers, partition),
            value: Some(value),
        }
    }

    /// Cancels the publish and returns its value. Returns `None` if the future has completed,
    /// because the value is then in the topic or in the error.
    pub fn into_value(self) -> Option<T> {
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

        let result = match ready!(append.poll(cx.waker(), value, 1)) {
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
                Err(kind.with_value(value))
            }
        };
        Poll::Ready(result)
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
pub(in crate::broker) async fn publish_batch<T: 'static>(
    publisher: &Publisher,
    writers: Option<&mut PartitionWriters<T>>,
    router: &Router<T>,
    values: &mut Vec<T>,
) -> Result<(), PublishError<()>> {
    let mut append = Append::new(publisher, writers, 0);
    let mut values = ValueBatch::new(values);

    while let Some((first, len)) = values.peek() {
        let (partition, max) = router.route_batch(first, len);
        append.partition = partition;

        let result = poll_fn(|cx| append.poll(cx.waker(), &mut values, max)).await;
        result.map_err(|kind| kind.with_value(()))?;
    }

    Ok(())
}

/// The async counterpart of [`Publisher::append`].
struct Append<'a, T> {
    publisher: &'a Publisher,
    /// Present if the publisher is a single producer.
    writers: Option<&'a mut PartitionWriters<T>>,
    partition: u32,
    /// Present while the future waits for capacity.
    suspended: Option<Box<SlowAppend<TaskWait>>>,
    /// Whether this future has let other tasks run.
    has_yielded: bool,
}

impl<'a, T> Append<'a, T> {
    #[inline]
    fn new(
        publisher: &'a Publisher,
        writers: Option<&'a mut PartitionWriters<T>>,
        partition: u32,
    ) -> Self {
        Self {
            publisher,
            writers,
            partition,
            suspended: None,
            has_yielded: false,
        }
    }
}

impl<T: 'static> Append<'_, T> {
    /// Publishes up to `max` of `values`, and returns the offset of the first.
    #[inline]
    fn poll(
        &mut self,
        waker: &Waker,
        values: &mut impl Values<T>,
        max: u64,
    ) -> Poll<Result<u64, Box<PublishErrorKind>>> {
        let publisher = self.publisher;
        let partition = self.partition;

        // Any return that does not put this back ends the wait.
        let suspended = self.suspended.take();
        let log = publisher.open_log(self.writers.is_some(), partition);
        let log = log.map_err(|code| self.error(code))?;

        // A future that has waited for capacity has yielded too.
        self.has_yielded |= suspended.is_some();
        if !self.has_yielded && (ends_turn(log, max) || would_overtake(log)) {
            self.has_yielded = true;
            waker.wake_by_ref();
            return Poll::Pending;
        }

        let timestamp = match &suspended {
            Some(suspended) => suspended.timestamp,
            None if log.has_fast_append() => None,
            None => {
                publisher.check_value(values.first())?;
                log.before_append()
            }
        };

        let writers = self.writers.as_mut();
        let mut pending = AsyncValues {
            writer: writers.map(|writers| &mut writers.of(partition).ring),
            log,
            values,
            max: if publisher.checks_values { 1 } else { max },
        };

        let offset = match pending.push(timestamp) {
            Some(offset) => offset,
            None => {
                self.suspended = suspended;
                let result = ready!(poll_slow(
                    publisher,
                    partition,
                    &mut self.suspended,
                    waker,
                    timestamp,
                    &mut pending
                ));
                result.map_err(|code| self.error(code))?
            }
        };

        log.wake_consumers();
        log.reclaim();
        Poll::Ready(Ok(offset))
    }

    #[cold]
    fn error(&self, code: ErrorCode) -> Box<PublishErrorKind> {
        let kind = self.publisher.error(code, self.partition, Duration::MAX);

        Box::new(kind)
    }
}

/// Continues the `suspended` append, or begins one. It is left there if the result is `Pending`.
#[cold]
fn poll_slow(
    publisher: &Publisher,
    partition: u32,
    suspended: &mut Option<Box<SlowAppend<TaskWait>>>,
    waker: &Waker,
    timestamp: Option<Timestamp>,
    pending: &mut dyn Pending,
) -> Poll<Result<u64, ErrorCode>> {
    let handler = RunningHandler::of_broker(publisher.runtime());
    let call = Call {
        publisher,
        partition,
        timeout: Duration::MAX,
        handler: handler.as_deref(),
        task: Some(waker),
    };

    // Most appends that get here need not wait, so the state is boxed only when one does.
    let mut new = SlowAppend::new(timestamp);
    let append = suspended.as_deref_mut().unwrap_or(&mut new);

    if let Poll::Ready(result) = append.poll(&call, pending) {
        *suspended = None;
        return Poll::Ready(result);
    }

    if suspended.is_none() {
        *suspended = Some(Box::new(new));
    }
    Poll::Pending
}

impl<'a> Waiter<'a> for TaskWait {
    fn begin(runtime: &Arc<Runtime>, wait: Wait<'a>) -> Self {
        Self::new(runtime, wait)
    }

    fn until<R>(
        &mut self,
        task: Option<&Waker>,
        mut check: impl FnMut(Option<&Waker>) -> Result<R, Sleep>,
    ) -> Poll<Result<R, Interrupted>> {
        let waker = task.expect("the publish is async");

        self.poll(waker, check(task))
    }
}

/// Returns `true` if appending `count` records would pass a multiple of [`RECORDS_PER_TURN`].
#[inline]
fn ends_turn(log: &Log, count: u64) -> bool {
    // In a loom model, this load could hide a missing ordering.
    !cfg!(ringlog_loom) && count >= RECORDS_PER_TURN - log.ring().end() % RECORDS_PER_TURN
}

/// Returns `true` if an append would take a slot for which other publishers are being woken.
///
/// Each of those wakes the next ones only when it runs. Unless it yields to them, a task that
/// publishes in a loop takes every slot that a commit has freed.
#[inline]
fn would_overtake(log: &Log) -> bool {
    !cfg!(ringlog_loom) && log.publisher_queue().has_followers() && log.ring().has_known_capacity()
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
    #[inline]
    fn push(&mut self, timestamp: Option<Timestamp>) -> Option<u64> {
        match &mut self.writer {
            Some(writer) => writer.push(self.values, self.max, timestamp),
            None => self.log.ring().push(self.values, self.max, timestamp),
        }
    }
}
