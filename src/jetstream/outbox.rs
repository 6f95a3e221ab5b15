//! The records that a process has accepted for a topic and that the server has not confirmed.
//!
//! A task sends each record until the server confirms it. Every attempt has the same message id, so
//! the server stores the record once. A record is sent only after the previous one with its key is
//! confirmed, because a change of leader can lose a publish and store the one that follows it.
//!
//! A record fails instead if its stream [can never store it](super::admission). One critical
//! section both counts the failure and ends the waits for the record. So if the number of failures
//! is the same after a wait as before it, the server has confirmed all of the awaited records.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::fmt::Write;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use async_nats::Subject;
use async_nats::jetstream::context::PublishAckFuture;
use bytes::Bytes;
use futures_util::future::{join, join_all};
use futures_util::stream::{FuturesUnordered, StreamExt};
use rustc_hash::FxHashMap;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::sleep;

use super::admission::{Admission, HEADER_LEN};
use super::dependents::{Dependents, FailureCounts, Publishes};
use super::streams::Streams;
use super::tasks::{AbortOnDrop, POLL_INTERVAL, unfinished, unique_id};
use crate::error::{Error, StorageError, StorageErrorKind};
use crate::position::Position;
use crate::sync::{Mutex, unwind};
use crate::trace;
use crate::wait::{Registration, WaitList};

/// An outbox accepts no record while it has this many bytes.
const MAX_BYTES: usize = 64 << 20;
const MAX_IN_FLIGHT: usize = 4096;
/// The link must carry this within the request timeout. Otherwise the confirmations arrive too
/// late, and the retries fill the link permanently.
const MAX_IN_FLIGHT_BYTES: usize = 2 << 20;

/// The server's confirmation of a published record: a future that returns the record's position.
///
/// It is already complete if the publish has waited for the server, as it does by default.
///
/// Dropping it has no effect on the record. The future returns [`Error::Closed`] if the broker
/// closes first, in which case the server may or may not have stored the record. It returns
/// [`Error::Storage`] if the record's stream
/// [can never store it](crate::jetstream::RemoteTopic#failed-records).
///
/// Code that is not async gets the position from
/// [`publish_confirmed`](crate::AnyTopic::publish_confirmed).
#[derive(Debug)]
pub struct Confirmation(oneshot::Receiver<Result<Position, StorageError>>);

impl Confirmation {
    /// Returns the confirmation of a record that the server has already stored.
    pub(super) fn complete(position: Position) -> Self {
        let (sender, receiver) = oneshot::channel();
        sender.send(Ok(position)).expect("the receiver exists");

        Self(receiver)
    }
}

impl Future for Confirmation {
    type Output = Result<Position, Error>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0).poll(cx).map(|result| match result {
            Ok(result) => Ok(result?),
            // A close drops the sender.
            Err(_) => Err(Error::Closed),
        })
    }
}

#[derive(Clone)]
pub(crate) struct OutgoingRecord {
    pub(crate) partition: u32,
    /// The hash of the record's key. The records of a partition that have no key are ordered as if
    /// they had the same one.
    pub(crate) key: Option<u64>,
    pub(crate) payload: Bytes,
}

/// Why the outbox has not accepted a record.
pub(crate) enum NotAccepted {
    /// The broker is closing.
    Sealed,
    /// The stream cannot store the record, or failed records use all of the capacity.
    Refused(StorageError),
}

struct Unconfirmed {
    record: OutgoingRecord,
    dependents: Dependents,
    confirmation: Option<oneshot::Sender<Result<Position, StorageError>>>,
    last_error: Option<StorageError>,
}

#[derive(Default)]
struct State {
    /// The keys are ids, which count the accepted records.
    records: BTreeMap<u64, Unconfirmed>,
    /// The records that are no longer sent. They occupy capacity until the user takes them.
    failed: BTreeMap<u64, OutgoingRecord>,
    failure_counts: FailureCounts,
    last_failure: Option<StorageError>,
    next_id: u64,
    bytes: usize,
    is_sealed: bool,
    /// The oldest record that was unconfirmed when the task was stopped.
    stopped_at: Option<u64>,
    task: Option<AbortOnDrop>,
    /// Set while the task has seen all records.
    waker: Option<Waker>,
}

impl State {
    /// Returns the number of records that occupy capacity.
    fn len(&self) -> usize {
        self.records.len() + self.failed.len()
    }

    /// Returns the last failure, unless the user has taken the failed records.
    fn untaken_failure(&self) -> Option<StorageError> {
        if self.failed.is_empty() {
            return None;
        }
        self.last_failure.clone()
    }
}

/// The records that the task has seen and that are not in flight, each with its id.
#[derive(Default)]
struct SendQueue {
    /// The records that may be sent now. No two of them have the same partition and key.
    ready: VecDeque<(u64, OutgoingRecord)>,
    /// For each key that has a record in `ready` or in flight, the records after that one.
    waiting: FxHashMap<PartitionAndKey, VecDeque<(u64, OutgoingRecord)>>,
    /// The id of the first record that the task has not seen.
    next_id: u64,
}

type PartitionAndKey = (u32, Option<u64>);

impl SendQueue {
    /// Adds a new record behind the unconfirmed ones with its key.
    fn push(&mut self, id: u64, record: OutgoingRecord) {
        match self.waiting.entry((record.partition, record.key)) {
            Entry::Occupied(mut entry) => entry.get_mut().push_back((id, record)),
            Entry::Vacant(entry) => {
                entry.insert(VecDeque::new());
                self.ready.push_back((id, record));
            }
        }
    }

    /// Adds a record again after a failed attempt. It is still the first one with its key.
    fn retry(&mut self, id: u64, record: OutgoingRecord) {
        self.ready.push_back((id, record));
    }

    /// Makes the next record with the key of a confirmed or failed one ready.
    fn release_key(&mut self, finished: &OutgoingRecord) {
        let key = (finished.partition, finished.key);

        if let Some(next) = self.waiting.get_mut(&key).and_then(VecDeque::pop_front) {
            self.ready.push_back(next);
        } else {
            self.waiting.remove(&key);
        }
    }
}

/// The result of sending a record once.
struct Attempt {
    id: u64,
    record: OutgoingRecord,
    /// `None` if the server has not confirmed the record.
    offset: Option<u64>,
}

pub(crate) struct Outbox {
    pub(crate) streams: Arc<Streams>,
    pub(crate) capacity: usize,
    /// The prefix of the message ids.
    id: String,
    admission: Admission,
    state: Mutex<State>,
    /// The publishers and flushes that wait for a confirmation.
    waiters: Arc<WaitList>,
}

impl Outbox {
    pub(super) fn start(streams: Arc<Streams>, capacity: usize, runtime: &Handle) -> Arc<Self> {
        let outbox = Arc::new(Self {
            streams,
            capacity,
            id: unique_id(),
            admission: Admission::default(),
            state: Mutex::default(),
            waiters: Arc::default(),
        });

        let this = outbox.clone();
        let task = runtime.spawn(async move {
            // With tokio's cooperative budget, this would poll most publishes without any effect.
            let send = tokio::task::unconstrained(this.run());
            join(send, this.admission.run(&this.streams)).await;
        });
        outbox.state.lock().task = Some(AbortOnDrop(task));

        outbox
    }

    /// Returns the size of the largest payload that the server accepts and keeps.
    pub(crate) fn max_payload(&self) -> usize {
        self.streams.max_record_len().saturating_sub(HEADER_LEN)
    }

    /// Accepts a record. If the outbox is full, `waker` is woken when it may have capacity.
    pub(crate) fn try_push(
        &self,
        record: &OutgoingRecord,
        dependents: Dependents,
        registration: &mut Option<Registration>,
        waker: Option<&Waker>,
    ) -> Poll<Result<Confirmation, NotAccepted>> {
        let admission = self.check_admission(record);

        let mut state = self.state.lock();
        if state.is_sealed {
            return Poll::Ready(Err(NotAccepted::Sealed));
        }
        admission.map_err(NotAccepted::Refused)?;

        let is_full = state.len() >= self.capacity || state.bytes >= MAX_BYTES;
        if is_full && state.records.is_empty() {
            // No confirmation would end the wait.
            let topic = &self.streams.topic;
            let details = format!("`{topic}` is full of failed records; call `take_unconfirmed`");
            let error = StorageError::new(StorageErrorKind::Rejected, details);
            return Poll::Ready(Err(NotAccepted::Refused(error)));
        }
        if is_full {
            drop(state);
            let Some(waker) = waker else {
                return Poll::Pending;
            };

            // A confirmation may have freed capacity before the waker was registered.
            self.waiters.arm_and_fence(registration, waker);
            return self.try_push(record, dependents, registration, None);
        }

        let (sender, receiver) = oneshot::channel();
        let unconfirmed = Unconfirmed {
            record: record.clone(),
            dependents,
            confirmation: Some(sender),
            last_error: None,
        };

        let id = state.next_id;
        state.records.insert(id, unconfirmed);
        state.next_id += 1;
        state.bytes += record.payload.len();

        let task = state.waker.take();
        drop(state);

        if let Some(task) = task {
            task.wake();
        }
        Poll::Ready(Ok(Confirmation(receiver)))
    }

    fn check_admission(&self, record: &OutgoingRecord) -> Result<(), StorageError> {
        self.admission
            .check(&self.streams, record.partition, record.payload.len())
    }

    /// Returns the byte limit if that is why the outbox is full.
    pub(crate) fn exhausted_byte_limit(&self) -> Option<u64> {
        (self.state.lock().bytes >= MAX_BYTES).then_some(MAX_BYTES as u64)
    }

    pub(super) fn accepted(&self) -> u64 {
        self.state.lock().next_id
    }

    /// Waits for the confirmation of the records that were accepted before this call. Fails if a
    /// record fails meanwhile, or if the user has not taken one that has failed before.
    pub(crate) fn flush(
        self: &Arc<Self>,
    ) -> impl Future<Output = Result<(), StorageError>> + use<> {
        let this = self.clone();

        let state = self.state.lock();
        let failures = state.failure_counts.among(Publishes::All);
        let had_failed = !state.failed.is_empty();
        drop(state);

        let finished = self.finished(Publishes::All);
        async move {
            finished.await?;

            let state = this.state.lock();
            let has_failed = had_failed || state.failure_counts.among(Publishes::All) > failures;
            match &state.last_failure {
                Some(error) if has_failed => Err(error.clone()),
                _ => Ok(()),
            }
        }
    }

    /// Waits until each of `publishes` that was accepted before this call is confirmed or has failed.
    pub(super) fn finished(
        self: &Arc<Self>,
        publishes: Publishes,
    ) -> impl Future<Output = Result<(), StorageError>> + use<> {
        let this = self.clone();
        let mut remaining = 0..self.accepted();
        let mut registration = None;

        poll_fn(move |cx| {
            this.waiters.arm_and_fence(&mut registration, cx.waker());

            // `take_unconfirmed` removes records too, so their absence alone proves nothing.
            let state = this.state.lock();
            if state.stopped_at.is_some_and(|id| id < remaining.end) {
                let details = format!("records of `{}` are unconfirmed", this.streams.topic);
                return Poll::Ready(Err(StorageError::new(StorageErrorKind::Closed, details)));
            }

            let mut records = state.records.range(remaining.clone());
            let awaited = records.find(|(_, record)| publishes.include(record.dependents));
            let Some((&id, _)) = awaited else {
                return Poll::Ready(Ok(()));
            };

            // The next poll need not search the backlog of other groups again.
            remaining.start = id;
            Poll::Pending
        })
    }

    async fn run(&self) {
        let has_capacity = |count, bytes| count < MAX_IN_FLIGHT && bytes < MAX_IN_FLIGHT_BYTES;

        let mut queue = SendQueue::default();
        let mut in_flight = FuturesUnordered::new();
        let mut bytes_in_flight = 0;

        // These buffers are reused, to save allocations.
        let mut confirmed = Vec::new();
        let mut message_id = String::new();

        loop {
            // Handle new records and replies until a record can be sent.
            poll_fn(|cx| {
                self.queue_new_records(&mut queue, cx.waker());

                while let Poll::Ready(Some(attempt)) = in_flight.poll_next_unpin(cx) {
                    let Attempt { id, record, offset } = attempt;
                    bytes_in_flight -= record.payload.len();

                    let Some(offset) = offset else {
                        queue.retry(id, record);
                        continue;
                    };

                    let partition = record.partition;
                    confirmed.push((id, Position { partition, offset }));
                    queue.release_key(&record);
                }
                self.confirm(&mut confirmed);

                if !queue.ready.is_empty() && has_capacity(in_flight.len(), bytes_in_flight) {
                    Poll::Ready(())
                } else {
                    Poll::Pending
                }
            })
            .await;

            while has_capacity(in_flight.len(), bytes_in_flight) {
                let Some((id, record)) = queue.ready.pop_front() else {
                    break;
                };

                if let Err(error) = self.check_admission(&record) {
                    self.fail(id, error);
                    queue.release_key(&record);
                    continue;
                }

                message_id.clear();
                let _ = write!(message_id, "{}-{id}", self.id);

                match self.send(&record, &message_id).await {
                    Ok(reply) => {
                        bytes_in_flight += record.payload.len();
                        in_flight.push(self.finish_attempt(id, record, reply));
                    }
                    Err(error) => {
                        self.set_error(id, error);
                        queue.retry(id, record);

                        // The client is disconnected or its queue is full, so the others would
                        // fail too.
                        sleep(POLL_INTERVAL).await;
                        break;
                    }
                }
            }

            // The task has no cooperative budget, so it must let the runtime's other tasks run.
            tokio::task::yield_now().await;
        }
    }

    /// Adds the records that `queue` has not seen, and arranges for the next one to wake `waker`.
    fn queue_new_records(&self, queue: &mut SendQueue, waker: &Waker) {
        let mut state = self.state.lock();
        for (&id, unconfirmed) in state.records.range(queue.next_id..) {
            queue.push(id, unconfirmed.record.clone());
        }

        queue.next_id = state.next_id;
        state.waker = Some(waker.clone());
    }

    /// Passes a record to the client, without waiting for the server's reply.
    async fn send(
        &self,
        record: &OutgoingRecord,
        message_id: &str,
    ) -> Result<PublishAckFuture, StorageError> {
        let message = self
            .streams
            .layout
            .to_message(record.payload.clone())
            .message_id(message_id);

        self.streams
            .server
            .send(self.subject(record), message)
            .await
    }

    fn subject(&self, record: &OutgoingRecord) -> &Subject {
        &self.streams.partitions[record.partition as usize].subject
    }

    /// Returns the record with its offset if the server confirms it. After a failure, this waits
    /// until the record should be sent again.
    async fn finish_attempt(
        &self,
        id: u64,
        record: OutgoingRecord,
        reply: PublishAckFuture,
    ) -> Attempt {
        let server = &self.streams.server;
        let offset = match server.confirm(self.subject(&record), reply).await {
            Ok(sequence) => sequence.map(|sequence| sequence - 1),
            Err(error) => {
                self.set_error(id, error);
                self.admission.note_failed_attempt(record.partition);
                None
            }
        };

        if offset.is_none() {
            sleep(POLL_INTERVAL).await;
        }
        Attempt { id, record, offset }
    }

    /// Stores the failure of an attempt, and reports it if it is the first of the oldest record.
    fn set_error(&self, id: u64, error: StorageError) {
        let mut state = self.state.lock();
        let is_oldest = state.records.keys().next() == Some(&id);
        let Some(unconfirmed) = state.records.get_mut(&id) else {
            return;
        };

        let previous = unconfirmed.last_error.replace(error.clone());
        drop(state);

        if is_oldest && previous.is_none() {
            trace::storage_failed(&error);
        }
    }

    /// Stops waiting for a record, and keeps it for `take_unconfirmed`.
    fn fail(&self, id: u64, error: StorageError) {
        let mut state = self.state.lock();
        let Some(unconfirmed) = state.records.remove(&id) else {
            return;
        };

        let is_first = state.failed.is_empty();
        state.failed.insert(id, unconfirmed.record);
        state.failure_counts.add(unconfirmed.dependents);
        state.last_failure = Some(error.clone());
        drop(state);

        if is_first {
            trace::storage_failed(&error);
        }

        // Sending calls the waker of the confirmation, which is user code.
        if let Some(sender) = unconfirmed.confirmation {
            unwind::contain(|| sender.send(Err(error)));
        }
        self.waiters.fence_and_wake();
    }

    /// Removes the confirmed records, and empties `confirmed`.
    fn confirm(&self, confirmed: &mut Vec<(u64, Position)>) {
        if confirmed.is_empty() {
            return;
        }

        let mut senders = Vec::new();
        let mut state = self.state.lock();
        for (id, position) in confirmed.drain(..) {
            // The task can still be running after `take_unconfirmed` has stopped it.
            let Some(unconfirmed) = state.records.remove(&id) else {
                continue;
            };

            state.bytes -= unconfirmed.record.payload.len();
            if let Some(sender) = unconfirmed.confirmation {
                senders.push((sender, position));
            }
        }
        drop(state);

        // Sending calls the waker of the confirmation, which is user code.
        for (sender, position) in senders {
            unwind::contain(|| sender.send(Ok(position)));
        }
        self.waiters.fence_and_wake();
    }

    /// Returns the reason for the failed records. If there are none, returns the error of the
    /// oldest unconfirmed record that has one.
    pub(super) fn error(&self) -> Option<StorageError> {
        let state = self.state.lock();
        let mut records = state.records.values();

        state
            .untaken_failure()
            .or_else(|| records.find_map(|record| record.last_error.clone()))
    }

    /// Makes the outbox accept no more records.
    pub(super) fn seal(&self) {
        self.state.lock().is_sealed = true;
        self.waiters.fence_and_wake();
    }

    /// Stops sending the records of a sealed outbox, and fails their confirmations.
    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        if state.stopped_at.is_none() {
            state.stopped_at = state.records.keys().next().copied();
        }

        let mut senders = Vec::new();
        for unconfirmed in state.records.values_mut() {
            senders.extend(unconfirmed.confirmation.take());
        }

        let task = state.task.take();
        drop(state);
        drop(task);

        // Dropping a sender calls the waker of its confirmation, which is user code.
        for sender in senders {
            unwind::drop_contained(sender);
        }
        self.waiters.fence_and_wake();
    }

    pub(super) fn unfinished(&self) -> Option<StorageError> {
        let count = self.state.lock().len();
        if count == 0 {
            return None;
        }

        let what = format!("unconfirmed records of `{}`: {count}", self.streams.topic);
        Some(unfinished(what, self.error()))
    }

    /// Removes the failed records, or all records if the outbox is sealed, and converts them, oldest
    /// first.
    pub(crate) fn take_unconfirmed<T>(&self, convert: impl Fn(&[u8]) -> Option<T>) -> Vec<T> {
        let is_sealed = self.state.lock().is_sealed;
        if is_sealed {
            self.stop();
        }

        let mut state = self.state.lock();
        let mut taken = std::mem::take(&mut state.failed);
        if is_sealed {
            for (id, unconfirmed) in std::mem::take(&mut state.records) {
                taken.insert(id, unconfirmed.record);
            }
        }
        for record in taken.values() {
            state.bytes -= record.payload.len();
        }
        drop(state);

        self.waiters.fence_and_wake();
        taken
            .values()
            .filter_map(|record| convert(&record.payload))
            .collect()
    }
}

/// The outboxes of all remote topics of a broker.
#[derive(Default)]
pub(super) struct Outboxes(Mutex<Vec<Arc<Outbox>>>);

impl Outboxes {
    pub(super) fn all(&self) -> Vec<Arc<Outbox>> {
        self.0.lock().clone()
    }

    pub(super) fn add(&self, outbox: Arc<Outbox>) {
        self.0.lock().push(outbox);
    }

    /// Removes an outbox that has never been used, and stops its task.
    pub(super) fn remove(&self, outbox: &Arc<Outbox>) {
        self.0.lock().retain(|other| !Arc::ptr_eq(other, outbox));

        outbox.seal();
        outbox.stop();
    }

    /// Waits until each of `publishes` that was accepted before this call is confirmed or has failed.
    pub(super) fn finished(
        &self,
        publishes: Publishes,
    ) -> impl Future<Output = Result<(), StorageError>> + use<> {
        let wait = |outbox: &Arc<Outbox>| outbox.finished(publishes);
        let waits = join_all(self.all().iter().map(wait));

        async { waits.await.into_iter().collect() }
    }

    /// Returns how many of `publishes` have ever failed.
    pub(super) fn failures(&self, publishes: Publishes) -> u64 {
        let count = |outbox: &Arc<Outbox>| outbox.state.lock().failure_counts.among(publishes);
        self.all().iter().map(count).sum()
    }
}
