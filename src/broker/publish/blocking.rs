//! The publishes of threads: immediate, batched and delayed.

use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::error_code::ErrorCode;
use super::publisher::Publisher;
use super::slow::{Call, SlowAppend, Waiter};
use super::writer::{PendingValues, Writer};
use crate::backend::DelayRefusal;
use crate::config::router::Router;
use crate::executor::Runtime;
use crate::group::current::RunningHandler;
use crate::log::{Log, Pending};
use crate::ring::ValueBatch;
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::types::Position;
use crate::types::publish_error::{PublishError, PublishErrorKind};
use crate::wait::{Interrupted, Parker, Sleep, Wait};

impl Publisher {
    /// Publishes one value. The common case is tried inline, where the value can stay in registers,
    /// which saves more than a third of the instructions.
    #[inline(always)]
    pub(in crate::broker) fn publish<T: 'static, W: Writer<T> + ?Sized>(
        &self,
        writer: &mut W,
        partition: u32,
        mut value: T,
        timeout: Duration,
    ) -> Result<Position, PublishError<T>> {
        let is_open = !self.closing.is_cancelled();
        let log = self.logs.get(partition as usize);

        if let Some(log) = log.filter(|log| is_open && log.has_fast_append()) {
            let mut pending = Some(value);
            if let Some(offset) = writer.push((partition, log), &mut pending, 1, None) {
                log.wake_consumers();
                writer.prepare_next((partition, log));

                // The option now holds the value that the new one has displaced, if any.
                unwind::drop_contained(pending);
                return Ok(Position { partition, offset });
            }

            value = pending.expect("a failed push does not take the value");
        }

        self.publish_general(writer, partition, value, timeout)
    }

    // Out of line, so that only this path needs the value in memory.
    #[inline(never)]
    fn publish_general<T: 'static, W: Writer<T> + ?Sized>(
        &self,
        writer: &mut W,
        partition: u32,
        value: T,
        timeout: Duration,
    ) -> Result<Position, PublishError<T>> {
        if let Err(kind) = self.check_value(&value) {
            return Err(kind.with_value(value));
        }

        let weight = self.weigh(&value);
        let mut value = Some(value);

        let result = self.append(W::SINGLE, partition, weight, timeout, |log| {
            PendingValues::new(writer, (partition, log), &mut value, 1)
        });

        match result {
            Ok(offset) => {
                // The option now holds the value that the new one has displaced, if any.
                unwind::drop_contained(value);
                Ok(Position { partition, offset })
            }
            Err(code) => {
                let value = value.expect("a failed publish does not take the value");
                Err(self
                    .error(code, partition, weight, timeout)
                    .with_value(value))
            }
        }
    }

    #[inline]
    pub(in crate::broker) fn publish_batch<T: 'static, W: Writer<T> + ?Sized>(
        &self,
        writer: &mut W,
        router: &Router<T>,
        values: &mut Vec<T>,
    ) -> Result<(), PublishError<()>> {
        let mut values = ValueBatch::new(values);

        while let Some((first, len)) = values.peek() {
            if let Err(kind) = self.check_value(first) {
                return Err(kind.with_value(()));
            }

            let weight = self.weigh(first);
            let len = if self.inspects_values() { 1 } else { len };
            let (partition, max) = router.route_batch(first, len);

            let result = self.append(W::SINGLE, partition, weight, Duration::MAX, |log| {
                PendingValues::new(&mut *writer, (partition, log), &mut values, max)
            });
            if let Err(code) = result {
                let kind = self.error(code, partition, weight, Duration::MAX);
                return Err(kind.with_value(()));
            }
        }

        Ok(())
    }

    /// Pushes what `pending` returns for the partition's log until that succeeds, waiting for
    /// capacity for at most `timeout`. `weight` is the result of [`weigh`](Self::weigh).
    #[inline]
    pub(in crate::broker) fn append<'a, P: Pending>(
        &'a self,
        is_single_writer: bool,
        partition: u32,
        weight: Option<u64>,
        timeout: Duration,
        pending: impl FnOnce(&'a Log) -> P,
    ) -> Result<u64, ErrorCode> {
        let log = self.open_log(is_single_writer, partition)?;
        let timestamp = log.before_append();
        let mut pending = pending(log);

        // Only the log can reserve a weight.
        let pushed = match weight {
            None => pending.push(timestamp),
            Some(_) => None,
        };
        let offset = match pushed {
            Some(offset) => offset,
            None => self.append_slow(partition, weight, timeout, timestamp, &mut pending)?,
        };

        log.wake_consumers();
        log.reclaim();
        Ok(offset)
    }

    #[cold]
    fn append_slow(
        &self,
        partition: u32,
        weight: Option<u64>,
        timeout: Duration,
        timestamp: Option<Timestamp>,
        pending: &mut dyn Pending,
    ) -> Result<u64, ErrorCode> {
        let handler = RunningHandler::of_broker(self.runtime());
        let call = Call {
            publisher: self,
            partition,
            timeout,
            handler: handler.as_deref(),
            task: None,
        };

        let mut append = SlowAppend::<Wait<'_>>::new(timestamp, weight);
        match append.poll(&call, pending) {
            Poll::Ready(result) => result,
            Poll::Pending => unreachable!("a thread blocks instead"),
        }
    }

    /// Adds a value to the topic's delay queue.
    pub(in crate::broker) fn publish_at<T: Send + 'static>(
        &self,
        partition: u32,
        value: T,
        due: Timestamp,
    ) -> Result<(), PublishError<T>> {
        let mut value = Some(value);

        let Err(kind) = self.delay(partition, due, &mut value) else {
            // A backend keeps the encoded bytes, and leaves the value here.
            unwind::drop_contained(value);
            return Ok(());
        };

        Err(kind.with_value(value.expect("a failed publish does not take the value")))
    }

    fn delay<T: Send + 'static>(
        &self,
        partition: u32,
        due: Timestamp,
        value: &mut Option<T>,
    ) -> Result<(), PublishErrorKind> {
        let borrowed = value.as_ref().expect("the value has not been published");
        let weight = self.weigh(borrowed);
        let capacity = self.state.delay_capacity;

        let fail = |code| {
            if matches!(code, ErrorCode::Closed) {
                self.state.interrupt_handler();
            }
            self.error(code, partition, weight, Duration::ZERO)
        };

        // When the record is due, there is no caller to return it to.
        let log = self.open_log(false, partition).map_err(fail)?;
        if log.is_too_large(weight) {
            return Err(fail(ErrorCode::TooLarge));
        }

        if let Some(store) = self.state.backend.delay_store() {
            return match store.insert(partition, due, borrowed, capacity) {
                Ok(()) => Ok(()),
                Err(DelayRefusal::Sealed) => Err(fail(ErrorCode::Closed)),
                Err(DelayRefusal::Full) => Err(fail(ErrorCode::DelayQueueFull)),
                Err(DelayRefusal::UnstoredBytes(limit)) => Err(self.unstored_delays_full(limit)),
                Err(DelayRefusal::Unencodable(error)) => Err(PublishErrorKind::Storage { error }),
            };
        }

        let queue = self.state.start_delay_queue(size_of::<T>()).map_err(fail)?;
        queue
            .insert(partition, due, value, weight, capacity)
            .map_err(fail)
    }
}

impl<'a> Waiter<'a> for Wait<'a> {
    fn begin(_: &Arc<Runtime>, wait: Wait<'a>) -> Self {
        wait
    }

    fn until<R>(
        &mut self,
        _: Option<&Waker>,
        check: impl FnMut(Option<&Waker>) -> Result<R, Sleep>,
    ) -> Poll<Result<R, Interrupted>> {
        Poll::Ready(self.block_on(&mut Parker::default(), check))
    }
}
