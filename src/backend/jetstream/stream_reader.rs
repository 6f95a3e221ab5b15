//! Filling a partition's buffer from its stream.
//!
//! This uses an ephemeral consumer without acknowledgements, and replaces it at the next offset
//! after any irregularity. The client's own ordered consumer does the same, but it limits neither
//! the bytes that it requests nor, below ten seconds, its wait for a server that has died.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, pull};
use futures_util::StreamExt;
use tokio::time::{sleep, timeout};

use super::buffer::{Buffer, Generation};
use super::dead_letters::DeadLetterStream;
use super::streams::{Streams, request_failed, timestamp};
use super::tasks::{LastError, POLL_INTERVAL};
use crate::group::GroupState;
use crate::types::storage::{StorageError, StorageErrorKind};

/// The reader pauses while the buffer has this many bytes.
const MAX_BUFFER_BYTES: usize = 8 << 20;
/// The most records and bytes to ask for at once. The consumer makes up to two such requests.
const MAX_REQUEST_RECORDS: usize = 8192;
const MAX_REQUEST_BYTES: usize = 2 << 20;
/// The client miscounts records that arrive before it has noted their request. If they are more
/// than half of a request, it sends no further one.
const MIN_REQUEST_RECORDS: usize = 512;
/// The most records to append at once.
const MAX_CHUNK: usize = 256;

pub(super) struct StreamReader {
    pub(super) group: Arc<GroupState>,
    pub(super) partition: u32,
    pub(super) streams: Arc<Streams>,
    pub(super) dead_letters: Arc<DeadLetterStream>,
    pub(super) buffer: Arc<Buffer>,
    pub(super) generation: Generation,
    pub(super) last_error: Arc<LastError>,
    /// The offset of the next record to append.
    pub(super) next: u64,
}

impl StreamReader {
    pub(super) async fn run(mut self) {
        while !self.group.deleted.is_cancelled() {
            if let Err(error) = self.consume().await {
                let _ = self.last_error.update::<()>(Err(error));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Creates a consumer, and appends its records until it must be replaced.
    async fn consume(&mut self) -> Result<(), StorageError> {
        let (streams, log) = (self.streams.clone(), self.group.log(self.partition).clone());
        let stream = &streams.partitions[self.partition as usize];
        let bounds = stream.bounds().await?;
        if bounds.end < self.next {
            let (name, end, next) = (stream.name(), bounds.end, self.next);
            let details =
                format!("`{name}` ends at offset {end}, but the group has reached {next}");
            return Err(StorageError::new(StorageErrorKind::Corrupt, details));
        }
        self.skip_to(bounds.start).await;
        self.buffer.append(&log, self.generation, [], bounds.end);

        let (capacity, request_timeout) =
            (log.config().capacity, streams.server.config.request_timeout);
        let action = format!(
            "read the stream `{}` from offset {}",
            stream.name(),
            self.next
        );
        let config = pull::Config {
            deliver_policy: DeliverPolicy::ByStartSequence {
                start_sequence: self.next + 1,
            },
            ack_policy: AckPolicy::None,
            inactive_threshold: request_timeout * 5,
            num_replicas: 1,
            memory_storage: true,
            ..pull::Config::default()
        };
        let consumer = stream.stream.create_consumer(config).await;
        let consumer = consumer.map_err(|error| request_failed(&action, &error))?;
        let messages = consumer
            .stream()
            .max_messages_per_batch(capacity.clamp(MIN_REQUEST_RECORDS, MAX_REQUEST_RECORDS))
            .max_bytes_per_batch(MAX_REQUEST_BYTES.max(2 * streams.server.client.max_payload()))
            .expires(request_timeout * 4)
            .heartbeat(request_timeout / 2);
        let messages = messages
            .messages()
            .await
            .map_err(|e| request_failed(&action, &e))?;

        let (mut chunks, mut delivered) = (messages.ready_chunks(capacity.min(MAX_CHUNK)), 0);
        // It is normal for a consumer to end, but not before it has sent a record or been idle.
        let (mut records, mut has_worked) = (Vec::new(), false);
        loop {
            self.wait_for_capacity(capacity as u64).await;
            // A close ends that wait, although the buffer is still full.
            if self.group.deleted.is_cancelled() {
                return Ok(());
            }
            let chunk = match timeout(request_timeout, chunks.next()).await {
                Ok(Some(chunk)) => chunk,
                // Only a later record would reveal that the last ones were lost on their way.
                Err(_) if stream.bounds().await?.end <= self.next => Vec::new(),
                Ok(None) | Err(_) if has_worked => return Ok(()),
                Ok(None) | Err(_) => {
                    let details =
                        format_args!("failed to {action}: the server has sent no records");
                    return Err(StorageError::new(StorageErrorKind::Unreachable, details));
                }
            };
            match chunk.first() {
                _ if std::mem::replace(&mut has_worked, true) => {}
                Some(Err(error)) => {
                    let details = format_args!("{action} (the server has sent no records)");
                    return Err(request_failed(details, error));
                }
                // The client drops a foreign message that has a status code.
                Some(Ok(first)) if first.info().is_ok_and(|info| info.consumer_sequence > 1) => {
                    let details = format_args!("failed to {action}: that record has not arrived");
                    return Err(StorageError::new(StorageErrorKind::Unreachable, details));
                }
                _ => self.last_error.update(Ok(()))?,
            }
            let (mut stream_end, mut is_intact) = (0, true);
            for message in chunk {
                delivered += 1;
                let info = message
                    .as_ref()
                    .ok()
                    .and_then(|message| message.info().ok());
                let Some(info) = info.filter(|info| info.consumer_sequence == delivered) else {
                    is_intact = false;
                    break;
                };
                let (offset, time) = (info.stream_sequence - 1, timestamp(info.published));
                stream_end = info.stream_sequence + info.pending;
                if offset > self.next {
                    self.buffer
                        .append(&log, self.generation, records.drain(..), stream_end);
                    // The consumer may be on a replica that lacks records which the leader has.
                    if stream
                        .next_stored(self.next)
                        .await?
                        .is_some_and(|next| next < offset)
                    {
                        return Ok(());
                    }
                    self.skip_to(offset).await;
                }
                if let Some(message) = message.ok().filter(|_| offset == self.next) {
                    records.push((time, Arc::from(&*message.payload)));
                    self.next += 1;
                }
            }
            self.buffer
                .append(&log, self.generation, records.drain(..), stream_end);
            if !is_intact {
                return Ok(());
            }
        }
    }

    /// If the stream has lost the records from the next one up to `start`, lets the group settle
    /// the fetched ones and then skip the gap.
    async fn skip_to(&mut self, start: u64) {
        if start > self.next {
            self.wait_for_commit(self.next).await;
            self.buffer
                .skip_to(self.group.log(self.partition), self.generation, start);
            self.group.trim(self.partition);
            self.next = start;
        }
    }

    /// Waits while the buffer is full, or while too many dead letters are unconfirmed.
    async fn wait_for_capacity(&self, capacity: u64) {
        let trim = || {
            self.buffer
                .trim(self.generation, self.group.committed(self.partition))
        };
        let (offsets, bytes) = trim();
        if offsets.end - offsets.start >= capacity || bytes >= MAX_BUFFER_BYTES {
            self.wait_for_commit((offsets.start + 1).midpoint(offsets.end))
                .await;
            trim();
        }
        while self.dead_letters.unsent() >= capacity {
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn wait_for_commit(&self, end: u64) {
        let mut has_committed = self.group.has_committed(self.partition, end, || false);
        poll_fn(|cx| has_committed(Some(cx.waker())).map_or(Poll::Pending, Poll::Ready)).await;
    }
}
