//! Handlers that record what they receive, or fail or block on purpose.

use std::fmt;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::driver::record::Record;
use crate::error::Failure;
use crate::message::Message;
use crate::position::Position;

/// Creates handlers that acknowledge every record and keep a clone of its payload.
///
/// Clones of a `RecordingHandler`, and all the handlers that they create, share one recording.
///
/// # Examples
///
/// ```
/// use ringlog::testing::RecordingHandler;
/// use ringlog::{Broker, TopicConfig};
/// use std::time::Duration;
///
/// let broker = Broker::new();
/// let numbers = broker.create_topic("numbers", TopicConfig::<u32>::new())?;
/// let recorder = RecordingHandler::new();
/// numbers.subscribe(recorder.handler())?;
///
/// numbers.publish(7)?;
/// assert!(recorder.wait_for(1, Duration::from_secs(60)));
/// assert_eq!(recorder.payloads(), [7]);
/// # Ok::<(), ringlog::Error>(())
/// ```
pub struct RecordingHandler<T> {
    shared: Arc<Recording<T>>,
}

struct Recording<T> {
    /// Each payload is in an `Arc`, so that readers can clone and compare it after unlocking.
    records: Mutex<Vec<(Position, Arc<T>)>>,
    record_added: Condvar,
}

impl<T> RecordingHandler<T> {
    /// Creates an empty recording.
    pub fn new() -> Self {
        Self {
            shared: Arc::new(Recording {
                records: Mutex::default(),
                record_added: Condvar::new(),
            }),
        }
    }

    /// Blocks until at least `count` records have been received. Returns `false` on timeout.
    ///
    /// The timeout is in real time, regardless of the broker's clock. A record counts as soon as
    /// the handler has received it, which can be before the group has committed it.
    #[must_use = "the result is false if the wait timed out"]
    pub fn wait_for(&self, count: usize, timeout: Duration) -> bool {
        let record_added = &self.shared.record_added;
        let waited =
            record_added.wait_timeout_while(self.lock(), timeout, |records| records.len() < count);

        let (records, _) = waited.unwrap_or_else(PoisonError::into_inner);
        records.len() >= count
    }

    /// Returns the positions of the records, in the order in which they were received.
    pub fn positions(&self) -> Vec<Position> {
        self.lock().iter().map(|&(position, _)| position).collect()
    }

    /// Returns the number of records received.
    pub fn len(&self) -> usize {
        self.lock().len()
    }

    /// Returns whether no record has been received.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn push(&self, position: Position, payload: T) {
        let payload = Arc::new(payload);
        self.lock().push((position, payload));
        self.shared.record_added.notify_all();
    }

    fn snapshot(&self) -> Vec<Arc<T>> {
        self.lock()
            .iter()
            .map(|(_, payload)| Arc::clone(payload))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, Vec<(Position, Arc<T>)>> {
        self.shared
            .records
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl<T: Clone> RecordingHandler<T> {
    /// Returns a handler that adds each record to this recording.
    pub fn handler(&self) -> impl FnMut(Record<'_, T>) -> Result<(), Failure> + Send + use<T>
    where
        T: Send + Sync + 'static,
    {
        let this = self.clone();
        move |record| {
            this.push(record.position(), T::clone(record.value()));
            Ok(())
        }
    }

    /// Returns the payloads, in the order in which they were received.
    pub fn payloads(&self) -> Vec<T> {
        self.snapshot()
            .iter()
            .map(|payload| T::clone(payload))
            .collect()
    }
}

impl<P: Clone> RecordingHandler<Message<P>> {
    /// Returns the payloads of the messages with `key`, in the order in which they were received.
    pub fn keys_in_order(&self, key: &str) -> Vec<P> {
        let messages = self.snapshot();
        messages
            .iter()
            .filter(|message| message.key() == Some(key))
            .map(|message| message.payload().clone())
            .collect()
    }
}

impl<T> Clone for RecordingHandler<T> {
    fn clone(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
        }
    }
}

impl<T> Default for RecordingHandler<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> fmt::Debug for RecordingHandler<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RecordingHandler")
            .field("len", &self.len())
            .finish_non_exhaustive()
    }
}

/// Creates handlers that fail on purpose, to test retries and dead letters.
///
/// The handlers fail the first attempts of every record, and all attempts of a
/// [`poison`](Self::poison) record. Clones of a `FlakyHandler`, and all the handlers that they
/// create, share one recording.
///
/// # Examples
///
/// ```
/// use ringlog::testing::FlakyHandler;
/// use ringlog::{Broker, TopicConfig};
/// use std::time::Duration;
///
/// let broker = Broker::new();
/// let numbers = broker.create_topic("numbers", TopicConfig::<u32>::new())?;
/// let flaky = FlakyHandler::new(1);
/// numbers.subscribe(flaky.handler())?;
///
/// numbers.publish(7)?;
/// assert!(flaky.wait_for(1, Duration::from_secs(60)));
/// assert_eq!(flaky.attempts(&7), 2);
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone)]
pub struct FlakyHandler<T> {
    fail_times: u32,
    is_poison: Arc<dyn Fn(&T) -> bool + Send + Sync>,
    attempted: RecordingHandler<T>,
    succeeded: RecordingHandler<T>,
}

impl<T: Clone> FlakyHandler<T> {
    /// Creates a `FlakyHandler` whose handlers fail attempts 1 to `fail_times` of every record.
    pub fn new(fail_times: u32) -> Self {
        Self {
            fail_times,
            is_poison: Arc::new(|_| false),
            attempted: RecordingHandler::new(),
            succeeded: RecordingHandler::new(),
        }
    }

    /// Fails every attempt of the records whose payload satisfies `predicate`.
    ///
    /// The predicate replaces any previous one. Existing clones and handlers are not affected.
    #[must_use]
    pub fn poison(self, predicate: impl Fn(&T) -> bool + Send + Sync + 'static) -> Self {
        Self {
            is_poison: Arc::new(predicate),
            ..self
        }
    }

    /// Returns a handler that fails as configured and records every attempt.
    pub fn handler(&self) -> impl FnMut(Record<'_, T>) -> Result<(), Failure> + Send + use<T>
    where
        T: Send + Sync + 'static,
    {
        let this = self.clone();
        move |record| this.handle(record.position(), record.attempt(), record.value())
    }

    /// Returns how often the handlers were called with a payload equal to `payload`.
    pub fn attempts(&self, payload: &T) -> u32
    where
        T: PartialEq,
    {
        self.attempted
            .snapshot()
            .iter()
            .map(|attempted| u32::from(**attempted == *payload))
            .sum()
    }

    /// Returns the payloads that were processed successfully, in the order of their success.
    pub fn payloads(&self) -> Vec<T> {
        self.succeeded.payloads()
    }

    /// Blocks until at least `count` records have succeeded. Returns `false` on timeout.
    ///
    /// See [`RecordingHandler::wait_for`].
    #[must_use = "the result is false if the wait timed out"]
    pub fn wait_for(&self, count: usize, timeout: Duration) -> bool {
        self.succeeded.wait_for(count, timeout)
    }

    fn handle(&self, position: Position, attempt: u32, payload: &T) -> Result<(), Failure> {
        self.attempted.push(position, payload.clone());

        let Position { partition, offset } = position;
        if (self.is_poison)(payload) {
            return Err(format!(
                "cannot process the poison record at offset {offset} of partition {partition}"
            )
            .into());
        }
        if attempt <= self.fail_times {
            return Err(format!(
                "attempt {attempt} failed at offset {offset} of partition {partition}"
            )
            .into());
        }

        self.succeeded.push(position, payload.clone());
        Ok(())
    }
}

impl<T> fmt::Debug for FlakyHandler<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FlakyHandler")
            .field("fail_times", &self.fail_times)
            .field("attempted", &self.attempted.len())
            .field("succeeded", &self.succeeded.len())
            .finish_non_exhaustive()
    }
}

/// Creates handlers that block until they are released, to test what a slow member causes.
///
/// Dropping the `BlockingHandler` releases its handlers, so a failing test leaves no thread
/// blocked. The handlers block their threads, so they cannot run in a
/// [`Simulator`](super::Simulator).
///
/// # Examples
///
/// ```
/// use ringlog::testing::BlockingHandler;
/// use ringlog::{Broker, PublishErrorKind, TopicConfig};
/// use std::time::Duration;
///
/// let broker = Broker::new();
/// let numbers = broker.create_topic("numbers", TopicConfig::<u32>::new().capacity(1))?;
/// let blocker = BlockingHandler::new();
/// numbers.subscribe(blocker.handler())?;
///
/// numbers.publish(1)?;
/// assert!(blocker.wait_for(1, Duration::from_secs(60)));
/// let error = numbers.try_publish(2).unwrap_err();
/// assert!(matches!(error.kind, PublishErrorKind::Full { .. }));
/// blocker.release();
/// # Ok::<(), ringlog::Error>(())
/// ```
pub struct BlockingHandler<T> {
    started: RecordingHandler<T>,
    is_released: Arc<(Mutex<bool>, Condvar)>,
}

impl<T> BlockingHandler<T> {
    /// Creates a `BlockingHandler` that has not been released.
    pub fn new() -> Self {
        Self {
            started: RecordingHandler::new(),
            is_released: Arc::default(),
        }
    }

    /// Blocks until at least `count` handler calls have started. Returns `false` on timeout.
    ///
    /// The timeout is in real time, regardless of the broker's clock.
    #[must_use = "the result is false if the wait timed out"]
    pub fn wait_for(&self, count: usize, timeout: Duration) -> bool {
        self.started.wait_for(count, timeout)
    }

    /// Lets the blocked calls return. Later calls do not block.
    pub fn release(&self) {
        let (is_released, changed) = &*self.is_released;
        *is_released.lock().unwrap_or_else(PoisonError::into_inner) = true;
        changed.notify_all();
    }
}

impl<T: Clone> BlockingHandler<T> {
    /// Returns a handler that records its payload, blocks until the release, and then acknowledges
    /// the record.
    pub fn handler(&self) -> impl FnMut(Record<'_, T>) -> Result<(), Failure> + Send + use<T>
    where
        T: Send + Sync + 'static,
    {
        let mut record_start = self.started.handler();
        let is_released = self.is_released.clone();

        move |record| {
            record_start(record)?;

            let (is_released, changed) = &*is_released;
            let guard = is_released.lock().unwrap_or_else(PoisonError::into_inner);
            drop(changed.wait_while(guard, |is_released| !*is_released));
            Ok(())
        }
    }

    /// Returns the payloads of the calls that have started, in the order in which they started.
    pub fn payloads(&self) -> Vec<T> {
        self.started.payloads()
    }
}

impl<T> Default for BlockingHandler<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Drop for BlockingHandler<T> {
    fn drop(&mut self) {
        self.release();
    }
}

impl<T> fmt::Debug for BlockingHandler<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BlockingHandler")
            .field("started", &self.started.len())
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;
    use crate::time::Timestamp;

    const fn at(offset: u64) -> Position {
        Position {
            partition: 0,
            offset,
        }
    }

    #[test]
    fn wait_for_sees_records_from_clones() {
        let recorder = RecordingHandler::new();
        assert!(!recorder.wait_for(1, Duration::ZERO));
        let clone = recorder.clone();
        let thread = thread::spawn(move || {
            clone.push(at(0), "a");
            clone.push(at(1), "b");
        });
        assert!(recorder.wait_for(2, Duration::MAX));
        assert_eq!(recorder.payloads(), ["a", "b"]);
        assert_eq!(recorder.positions(), [at(0), at(1)]);
        thread.join().unwrap();
    }

    #[test]
    fn keys_in_order_filters_by_key() {
        let recorder = RecordingHandler::new();
        for (offset, key) in (0..).zip(["alice", "bob", "alice"]) {
            recorder.push(
                at(offset),
                Message::new("m".into(), "t".into(), offset, Timestamp::ZERO).with_key(key),
            );
        }
        assert_eq!(recorder.keys_in_order("alice"), [0, 2]);
    }

    #[test]
    fn flaky_fails_first_attempts_and_poison_records() {
        let flaky = FlakyHandler::new(2).poison(|&payload| payload == "bad");
        assert_eq!(
            [1, 2, 3].map(|n| flaky.clone().handle(at(0), n, &"good").is_ok()),
            [false, false, true]
        );
        assert_eq!(
            [1, 2, 3, 4].map(|n| flaky.handle(at(1), n, &"bad").is_ok()),
            [false; 4]
        );
        assert_eq!(
            ["good", "bad", "other"].map(|payload| flaky.attempts(&payload)),
            [3, 4, 0]
        );
        assert_eq!(flaky.payloads(), ["good"]);
    }
}
