//! Filling a partition's buffer from its stream.
//!
//! This uses an ephemeral consumer without acknowledgements, and replaces it at the next offset
//! after any irregularity. The client's own ordered consumer does the same, but it limits neither
//! the bytes that it requests nor, below ten seconds, its wait for a server that has died.
//!
//! A message with malformed [headers](super::headers) is such an irregularity, and may also break
//! the connection. The reader therefore requests the next record before it creates a consumer. If
//! that record is malformed, it continues to request each record separately, until it has seen no
//! such record for a while. It does the same for a record that is too large for a consumer's request,
//! which can happen once the server's `max_payload` has been lowered.
//!
//! After a takeover, the unsettled records below the checkpoint's end are also requested separately,
//! because any number of settled ones can lie between them.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use async_nats::jetstream::Message;
use async_nats::jetstream::consumer::{PullConsumer, pull};
use futures_util::StreamExt;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::buffer::{Buffer, FetchedRecord, Generation};
use super::checkpoint::MAX_WAITING;
use super::consumer;
use super::dead_letters::DeadLetterStream;
use super::headers::{Defect, Headers};
use super::server::{request_failed, timestamp};
use super::stored_message::StoredMessage;
use super::streams::{PartitionStream, RecordId, Streams};
use super::tasks::{BackgroundError, POLL_INTERVAL};
use crate::backend::group::{PartitionHandle, PartitionState, Version};
use crate::error::{StorageError, StorageErrorKind};
use crate::group::GroupState;
use crate::log::Log;
use crate::time::Timestamp;
use crate::wait::Sleep;

/// The most records and bytes to ask for at once. The consumer makes up to two such requests.
const MAX_REQUEST_RECORDS: usize = 8192;
const MAX_REQUEST_BYTES: usize = 2 << 20;
/// The client miscounts records that arrive before it has noted their request. If they are more
/// than half of a request, it sends no further one.
const MIN_REQUEST_RECORDS: usize = 512;
/// The most records to request separately at the same time.
const MAX_LOOKUPS: usize = 32;
/// The most inherited records to request between two checks of the stream's history.
const MAX_UNCHECKED: usize = 1024;
/// The most inherited records that may be active in the buffer, unless its capacity is higher.
const MAX_INHERITED: usize = 2 * MAX_WAITING as usize;
/// The most records to append at once.
const MAX_CHUNK: usize = 256;
/// How long the reader uses no consumer after a record that a consumer cannot deliver.
const CONSUMER_PAUSE: Duration = Duration::from_secs(60);

/// The messages that a consumer had ready at one time.
type Chunk = Vec<Result<Message, pull::MessagesError>>;

/// The records that a group needs when it starts: some below an end, and all from there on.
pub(super) struct Needed {
    below_end: VecDeque<Range<u64>>,
    end: u64,
}

impl Needed {
    /// Asks the group and not the entry, because some groups repeat the settled records.
    pub(super) fn of(state: PartitionState<'_>) -> Self {
        let (below_end, end) = state.needed_records();
        let mut below_end = VecDeque::from(below_end);
        below_end.retain(|offsets| !offsets.is_empty());

        Self { below_end, end }
    }

    /// Forgets the records below `offset`, and returns the first of the others.
    pub(super) fn advance_to(&mut self, offset: u64) -> u64 {
        while let Some(first) = self.below_end.front_mut() {
            if first.end > offset {
                first.start = first.start.max(offset);
                return first.start;
            }
            self.below_end.pop_front();
        }

        self.end.max(offset)
    }
}

/// The task that fills a buffer while the process owns its partition.
pub(super) struct StreamReader {
    pub(super) group: Arc<GroupState>,
    pub(super) partition: u32,
    pub(super) streams: Arc<Streams>,
    pub(super) dead_letters: Arc<DeadLetterStream>,
    pub(super) buffer: Arc<Buffer>,
    pub(super) generation: Generation,
    pub(super) last_error: Arc<BackgroundError>,
    /// The offset of the next record to append.
    pub(super) next: u64,
    pub(super) needed: Needed,
    /// The latest record that the group is known to have received.
    pub(super) last_record: Option<RecordId>,
}

impl StreamReader {
    pub(super) async fn run(mut self) {
        while !self.group.deleted.is_cancelled() {
            if let Err(error) = self.consume().await {
                let _ = self.last_error.record::<()>(Err(error));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn stream(&self) -> &PartitionStream {
        &self.streams.partitions[self.partition as usize]
    }

    fn log(&self) -> &Log {
        self.group.partition(self.partition).log()
    }

    /// Creates a consumer, and appends its records until it must be replaced.
    async fn consume(&mut self) -> Result<(), StorageError> {
        self.update_bounds().await?;
        self.read_inherited().await?;

        // A redriven record is delivered only below the high watermark, although it is not fetched.
        self.buffer
            .pass_settled(self.log(), self.generation, self.next);

        let next = self.stream().next_stored(self.next).await?;
        if next.is_some_and(|message| self.needs_lookup(&message)) {
            return self.read_without_consumer().await;
        }

        let capacity = self.log().config().capacity;
        let request_timeout = self.streams.server.config.request_timeout;
        let name = self.stream().name();
        let action = format!("read the stream `{name}` from offset {}", self.next);

        let messages = self.start_consumer(&action).await?;
        let mut chunks = messages.ready_chunks(capacity.min(MAX_CHUNK));
        let mut delivered = 0;

        // It is normal for a consumer to end, but not before it has sent a record or been idle.
        let mut has_worked = false;
        let mut next_check = None;
        loop {
            self.wait_for_capacity().await;

            // A close ends that wait, although the buffer is still full.
            if self.group.deleted.is_cancelled() {
                return Ok(());
            }

            let deadline = next_check.take();
            let deadline = deadline.unwrap_or_else(|| Instant::now() + request_timeout);
            let chunk = match timeout_at(deadline, chunks.next()).await {
                Ok(chunk) => chunk,
                Err(_) => {
                    // Only a later record would reveal that the last ones were lost on their way.
                    let recent = self.stream().recent_end(request_timeout).await;
                    next_check = Some(recent.expires);

                    let is_idle = recent.end? <= self.next;
                    is_idle.then(Vec::new)
                }
            };
            let Some(chunk) = chunk else {
                if has_worked {
                    return Ok(());
                }

                let details = format!("failed to {action}: the server has sent no records");
                return Err(StorageError::new(StorageErrorKind::Unreachable, details));
            };

            if !has_worked {
                check_first_chunk(&chunk, &action)?;
                self.last_error.record(Ok(()))?;
                has_worked = true;
            }

            let is_intact = self.append_chunk(chunk, &mut delivered).await?;
            if !is_intact {
                return Ok(());
            }
        }
    }

    /// Appends the records that the previous owner has left unsettled below its checkpoint's end.
    async fn read_inherited(&mut self) -> Result<(), StorageError> {
        // No new record is delivered before all of these are fetched, and a member that only moves one to the
        // retry queue does not wake the reader. A small capacity would therefore add many pauses.
        let capacity = self.log().config().capacity.max(MAX_INHERITED);

        while self.next < self.needed.end && !self.group.deleted.is_cancelled() {
            self.wait_until_below(capacity).await;
            let messages = self.look_up_inherited().await?;

            // A record that is missing, or is another one, may show that the stream has lost its
            // last records (invariant 6).
            self.check_history().await?;
            self.last_error.record(Ok(()))?;

            for message in messages {
                let Some(message) = message else {
                    self.skip_to(self.needed.end).await;
                    break;
                };

                // The reply has a later record if the requested one is gone.
                let offset = message.offset();
                self.skip_to(offset).await;

                if offset == self.next {
                    self.append_stored(message);
                    self.next = self.needed.advance_to(self.next);
                }
            }
        }

        Ok(())
    }

    /// Requests the next inherited records. Each reply is the first stored record from one of their
    /// offsets on.
    async fn look_up_inherited(&self) -> Result<Vec<Option<StoredMessage>>, StorageError> {
        let offsets = self.needed.below_end.iter().cloned().flatten();
        let mut offsets = offsets.take(MAX_UNCHECKED).peekable();
        let mut messages = Vec::new();
        let mut bytes = 0;

        // The sizes of the records are unknown until some have arrived.
        let mut count = 1;
        let mut largest = 1;

        while offsets.peek().is_some() && bytes < MAX_REQUEST_BYTES {
            let next_offsets = Vec::from_iter(offsets.by_ref().take(count));
            let replies = self.stream().next_stored_each(&next_offsets).await?;

            for message in replies.iter().flatten() {
                bytes += message.body.len();
                largest = largest.max(message.body.len());
            }

            messages.extend(replies);
            count = (MAX_REQUEST_BYTES / largest).clamp(1, MAX_LOOKUPS);
        }

        Ok(messages)
    }

    /// Returns the most bytes that a consumer asks for at once.
    fn max_request_bytes(&self) -> usize {
        MAX_REQUEST_BYTES.max(2 * self.streams.server.client.max_payload())
    }

    /// Returns `true` if a consumer may be unable to deliver the message.
    fn needs_lookup(&self, message: &StoredMessage) -> bool {
        // The other half is for the headers, which count towards the request too.
        message.defect.is_some() || message.body.len() > self.max_request_bytes() / 2
    }

    /// Appends records until none has needed a lookup for [`CONSUMER_PAUSE`].
    async fn read_without_consumer(&mut self) -> Result<(), StorageError> {
        let mut last_needed = Instant::now();

        while last_needed.elapsed() < CONSUMER_PAUSE {
            self.wait_for_capacity().await;
            if self.group.deleted.is_cancelled() {
                break;
            }

            let next = self.stream().next_stored(self.next).await?;
            self.last_error.record(Ok(()))?;

            let Some(message) = next else {
                // Only the bounds show whether the stream has lost records (invariant 6).
                sleep(POLL_INTERVAL).await;
                self.update_bounds().await?;
                continue;
            };

            // No consumer ends if the stream loses records, so each one needs a check (invariant 6).
            self.check_last_record().await?;

            if self.needs_lookup(&message) {
                last_needed = Instant::now();
            }

            self.skip_to(message.offset()).await;
            self.append_stored(message);
        }

        Ok(())
    }

    /// Appends the message at the next offset, and moves past it.
    fn append_stored(&mut self, message: StoredMessage) {
        let StoredMessage {
            timestamp,
            headers,
            defect,
            body,
            ..
        } = message;

        let record = self.accept(timestamp, headers, defect, &body);
        self.buffer
            .append(self.log(), self.generation, [record], self.next);
    }

    /// Converts the message at the next offset, and moves past it.
    fn accept(
        &mut self,
        timestamp: Timestamp,
        headers: Headers,
        defect: Option<Defect>,
        body: &[u8],
    ) -> FetchedRecord {
        let offset = self.next;
        self.last_record = RecordId::later(self.last_record, Some(RecordId { offset, timestamp }));
        self.next += 1;

        FetchedRecord {
            offset,
            timestamp,
            payload: self
                .streams
                .to_payload(self.stream(), offset, timestamp, headers, body),
            defect,
        }
    }

    /// Skips the records before the start of the stream, and makes the log end where that does.
    async fn update_bounds(&mut self) -> Result<(), StorageError> {
        let bounds = self.check_history().await?;

        self.skip_to(bounds.start).await;
        self.buffer
            .append(self.log(), self.generation, [], bounds.end);
        Ok(())
    }

    /// Returns the stream's bounds, unless it has lost the last records that the group has reached.
    async fn check_history(&self) -> Result<Range<u64>, StorageError> {
        let bounds = self.stream().bounds().await?;

        let reached = self.next.max(self.needed.end);
        if bounds.end < reached {
            let name = self.stream().name();
            let details = format!(
                "`{name}` ends at offset {}, but the group has reached {reached}",
                bounds.end
            );
            return Err(StorageError::new(StorageErrorKind::Corrupt, details));
        }

        self.check_last_record().await?;
        Ok(bounds)
    }

    /// Fails if the stream has reused the offset of the last record that the group has received.
    async fn check_last_record(&self) -> Result<(), StorageError> {
        match self.last_record {
            Some(record) => self.stream().check_record(record).await,
            None => Ok(()),
        }
    }

    /// Returns the messages from the next offset on. `action` describes the read in errors.
    async fn start_consumer(&self, action: &str) -> Result<pull::Stream, StorageError> {
        let request_timeout = self.streams.server.config.request_timeout;
        let capacity = self.log().config().capacity;

        let consumer = self.create_consumer(action).await?;
        let wanted = capacity.clamp(MIN_REQUEST_RECORDS, MAX_REQUEST_RECORDS);

        // The heartbeats reveal a lost request, so an idle consumer rarely needs to renew it.
        consumer
            .stream()
            .max_messages_per_batch(consumer::limit_batch(&consumer, wanted))
            .max_bytes_per_batch(self.max_request_bytes())
            .expires(request_timeout * 30)
            .heartbeat(request_timeout / 2)
            .messages()
            .await
            .map_err(|error| request_failed(action, &error))
    }

    /// Creates a consumer that starts at the next offset, and waits while the server refuses that.
    async fn create_consumer(&self, action: &str) -> Result<PullConsumer, StorageError> {
        let config = pull::Config {
            inactive_threshold: self.streams.server.config.request_timeout * 5,
            ..consumer::config(self.next + 1)
        };
        let create = || consumer::create(&self.stream().stream, config.clone(), action);

        // Starting over would repeat the reads of single records. Behind a leaf node those use
        // consumers too, and could take each place that becomes free under the stream's limit.
        let mut has_waited = false;
        let consumer = loop {
            match create().await {
                Err(error) if self.group.deleted.is_cancelled() => return Err(error),
                Err(error) if error.kind() == StorageErrorKind::Rejected => {
                    let _ = self.last_error.record::<()>(Err(error));
                }
                result => break result?,
            }

            has_waited = true;
            sleep(POLL_INTERVAL).await;
        };

        // The stream may have lost records during the wait (invariant 6).
        if has_waited {
            self.check_history().await?;
        }
        Ok(consumer)
    }

    /// Appends the records of a chunk up to the first irregularity, and returns `false` if there is
    /// one. `delivered` counts the consumer's messages.
    async fn append_chunk(
        &mut self,
        chunk: Chunk,
        delivered: &mut u64,
    ) -> Result<bool, StorageError> {
        let mut records = Vec::with_capacity(chunk.len());
        let mut stream_end = 0;
        let mut is_intact = true;

        for message in chunk {
            *delivered += 1;

            // The consumer numbers its messages, so another number means that one has been lost.
            let message = message.ok().filter(|message| message.status.is_none());
            let info = message.as_ref().and_then(|message| message.info().ok());
            let info = info.filter(|info| info.consumer_sequence == *delivered);
            let (Some(message), Some(info)) = (&message, info) else {
                is_intact = false;
                break;
            };

            let offset = info.stream_sequence - 1;
            let time = timestamp(info.published);
            stream_end = info.stream_sequence + info.pending;

            if offset > self.next {
                // The group must receive the records before the gap, so it needs them now.
                self.buffer
                    .append(self.log(), self.generation, records.drain(..), stream_end);

                // The consumer may be on a replica that lacks records which the leader has.
                let next_stored = self.stream().next_stored(self.next).await?;
                if next_stored.is_some_and(|next| next.offset() < offset) {
                    return Ok(false);
                }
                self.skip_to(offset).await;
            }

            if offset == self.next {
                let headers = self
                    .streams
                    .layout
                    .received_headers(message.headers.as_ref());
                records.push(self.accept(time, headers, None, &message.payload));
            }
        }

        self.buffer
            .append(self.log(), self.generation, records, stream_end);
        Ok(is_intact)
    }

    /// If the stream has lost the records from the next one up to `start`, lets the group receive
    /// the fetched ones and then skip the gap. Those that wait for a retry stay in the buffer.
    async fn skip_to(&mut self, start: u64) {
        if start <= self.next {
            return;
        }

        // A window can only skip records that it has reached.
        while !self.group.deleted.is_cancelled() {
            let (admitted, version) = self
                .handle()
                .read(|state| (state.admitted_end(), state.version()));
            if admitted >= self.next {
                break;
            }
            self.wait_for_window(self.next, version).await;
        }

        self.buffer.append(self.log(), self.generation, [], start);
        self.handle()
            .skip_lost(self.next..start, || self.buffer.is_open(self.generation));
        self.next = self.needed.advance_to(start);
    }

    /// Waits while the buffer is full, or while too many dead letters are unconfirmed.
    async fn wait_for_capacity(&self) {
        self.wait_until_below(self.log().config().capacity).await;
    }

    /// Does what [`wait_for_capacity`](Self::wait_for_capacity) does for another number of records.
    async fn wait_until_below(&self, capacity: usize) {
        while self.buffer.middle_if_full(capacity).is_some() && !self.group.deleted.is_cancelled() {
            let version = self.handle().read(|state| state.version());
            self.buffer.trim_active(&self.group);

            if let Some(middle) = self.buffer.middle_if_full(capacity) {
                self.wait_for_window(middle, version).await;
            }
        }

        while self.dead_letters.unsent() >= capacity as u64 {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until the window has changed since `version` and has admitted the records below `end`.
    /// This also returns after a short time, because an ack behind a slow record wakes no one.
    async fn wait_for_window(&self, end: u64, version: Version) {
        let handle = self.handle();

        // In partition order the committed offset is enough, and the lock would slow the member.
        let needs_lock = !self.group.settings.window.is_partition_order();
        let has_admitted =
            |state: PartitionState<'_>| state.admitted_end() >= end && state.version() != version;

        let check = |_| {
            if handle.synchronize() >= end || (needs_lock && handle.read(has_admitted)) {
                Ok(())
            } else {
                Err(Sleep::UNTIL_WOKEN)
            }
        };

        let mut registration = None;
        let changed = poll_fn(|cx| {
            let result = self
                .log()
                .check_commits(&mut registration, Some(cx.waker()), check);
            result.map_or(Poll::Pending, Poll::Ready)
        });
        let _ = timeout(POLL_INTERVAL, changed).await;
    }

    fn handle(&self) -> PartitionHandle<'_> {
        PartitionHandle::new(&self.group, self.partition)
    }
}

/// Fails unless the first chunk of a consumer is empty or starts with its first message.
fn check_first_chunk(chunk: &Chunk, action: &str) -> Result<(), StorageError> {
    let first = match chunk.first() {
        None => return Ok(()),
        Some(Ok(first)) => first,
        Some(Err(error)) => {
            let action = format!("{action} (the server has sent no records)");
            return Err(request_failed(action, error));
        }
    };

    // The client drops a foreign message that has a status code.
    if first.info().is_ok_and(|info| info.consumer_sequence > 1) {
        let details = format!("failed to {action}: that record has not arrived");
        return Err(StorageError::new(StorageErrorKind::Unreachable, details));
    }
    Ok(())
}
