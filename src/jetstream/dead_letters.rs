//! A group's dead letters on the server.
//!
//! The local group's queue holds each dead letter until the server has confirmed it. The id of
//! a dead letter is its sequence number in the stream.

use std::str::FromStr;
use std::sync::Arc;

use async_nats::Subject;
use async_nats::jetstream::message::PublishMessage;

use super::duplicates::Duplicates;
use super::layout::{DEDUPLICATION_ID, Layout};
use super::server::{request_failed, unreadable};
use super::stored_message::StoredMessage;
use super::streams::Streams;
use super::subject_reader::SubjectReader;
use crate::backend::AnyCodec;
use crate::backend::dead_letter::{DeadLetterRow, decode_dead_letter, encode_dead_letter};
use crate::backend::redrive::prepare;
use crate::dead_letter::{AnyDeadLetter, DeadLetterId};
use crate::error::StorageError;
use crate::group::dead_letters::index::FailedRecord;
use crate::group::{GroupState, PreparedRedrive};
use crate::stats::redrive::RedriveRefusal;
use crate::sync::Mutex;
use crate::sync::unwind::ContainedArc;

const PARTITION: &str = "Ringlog-Partition";
const OFFSET: &str = "Ringlog-Offset";
const TIMESTAMP: &str = "Ringlog-Timestamp";
const ATTEMPTS: &str = "Ringlog-Attempts";
const ERROR_KIND: &str = "Ringlog-Error-Kind";
const ERROR: &str = "Ringlog-Error";
const FAILED_AT: &str = "Ringlog-Failed-At";
const PAYLOAD_OMITTED: &str = "Ringlog-Payload-Omitted";

/// The most characters of an error that are stored.
const MAX_ERROR_CHARS: usize = 1024;
/// An upper bound for the size of the headers without the error and its kind.
const FIXED_HEADER_LEN: usize = 512;

/// A dead letter on the server that can be redriven.
pub(super) struct StoredRedrive {
    pub(super) prepared: PreparedRedrive,
    pub(super) record: FailedRecord,
    /// The epoch of the partition in which the record has failed.
    pub(super) epoch: String,
}

/// What the server has answered to a request for a dead letter.
pub(super) enum Answer {
    Found(StoredMessage),
    Absent,
    /// The server has sent nothing, but the stream's state does not agree (invariant 9).
    Unreadable,
}

pub(crate) struct DeadLetterStream {
    group: Arc<GroupState>,
    streams: Arc<Streams>,
    codec: ContainedArc<dyn AnyCodec>,
    subject: Subject,
    reader: SubjectReader,
    /// For each partition, a string that changes when the group seeks or is created again. It is
    /// part of the message id, so that a replayed record can get a second dead letter, but a
    /// redelivered one cannot.
    epochs: Mutex<Vec<String>>,
    /// Held while the queue is being sent.
    sending: tokio::sync::Mutex<()>,
    /// The partitions share this, so that only one of them reads each dead letter.
    duplicates: Mutex<Duplicates>,
    /// Held while dead letters are being read for `duplicates`.
    indexing: tokio::sync::Mutex<()>,
}

impl DeadLetterStream {
    pub(super) fn new(
        group: Arc<GroupState>,
        streams: Arc<Streams>,
        codec: ContainedArc<dyn AnyCodec>,
    ) -> Self {
        let subject = subject(&streams.topic, &group.name).into();
        let reader = SubjectReader::new(&streams.server, &streams.dead_letters, &subject);
        let epochs = Mutex::new(vec![String::new(); streams.partitions.len()]);

        Self {
            group,
            streams,
            codec,
            subject,
            reader,
            epochs,
            sending: Default::default(),
            duplicates: Default::default(),
            indexing: Default::default(),
        }
    }

    pub(super) fn set_epoch(&self, partition: u32, epoch: String) {
        self.epochs.lock()[partition as usize] = epoch;
    }

    /// Returns the number of dead letters that the server has not confirmed.
    pub(super) fn unsent(&self) -> u64 {
        let (queued, _evicted) = self.group.dead_letters.counts();
        queued
    }

    /// Sends the dead letters that are in the local queue now.
    pub(super) async fn flush(&self) -> Result<(), StorageError> {
        let queue = &self.group.dead_letters;

        // Two concurrent flushes would send the same dead letter, and each remove one.
        let _sending = self.sending.lock().await;

        let unsent = queue.since(0);
        for (id, dead_letter) in unsent {
            let message = self.encode(dead_letter);
            self.streams.server.publish(&self.subject, message).await?;

            queue.mark_sent(id);
        }
        Ok(())
    }

    /// A payload that cannot be encoded or sent is left out, so that it cannot keep the group from
    /// committing. The partition's stream still has it.
    fn encode(&self, dead_letter: AnyDeadLetter) -> PublishMessage {
        let row = encode_dead_letter(&dead_letter, &*self.codec);

        let epoch = self.epochs.lock()[row.partition as usize].clone();
        let id = match dead_letter.details.replaces {
            // The server would take it for a duplicate of the one that it replaces.
            Some(old) => format!("{epoch}-{}-{old}", row.offset),
            None => format!("{epoch}-{}", row.offset),
        };
        let kind = header_value(&row.kind);
        let error = header_value(&row.error);
        let header_len = FIXED_HEADER_LEN + id.len() + kind.len() + error.len();

        // The server's size limit includes the headers.
        let Streams { server, layout, .. } = &*self.streams;
        let max_len = server.client.max_payload().saturating_sub(header_len);
        let message = match row.payload {
            Some(payload) if payload.len() <= max_len && layout.headers_fit(&payload) => {
                layout.to_message(payload.into())
            }
            _ => PublishMessage::build().header(PAYLOAD_OMITTED, "true"),
        };

        let mut message = message
            .message_id(id)
            .header(PARTITION, row.partition.to_string())
            .header(OFFSET, row.offset.to_string())
            .header(ATTEMPTS, row.attempts.to_string())
            .header(ERROR_KIND, kind)
            .header(ERROR, error)
            .header(FAILED_AT, row.failed_at.to_string());
        if let Some(timestamp) = row.timestamp {
            message = message.header(TIMESTAMP, timestamp.to_string());
        }
        message
    }

    fn decode(&self, message: StoredMessage) -> AnyDeadLetter {
        let id = message.sequence;
        let row = to_row(message, self.streams.layout);

        decode_dead_letter(id, row, &*self.codec, &self.streams.topic, &self.group.name)
    }

    /// Returns the group's oldest `limit` dead letters after an id.
    pub(super) async fn page(
        &self,
        after: Option<DeadLetterId>,
        limit: usize,
    ) -> Result<Vec<AnyDeadLetter>, StorageError> {
        let server = &self.streams.server;

        server.retry(|| self.flush()).await?;
        let end = self.last_sequence().await?;

        let mut page = Vec::new();
        let mut next = DeadLetterId::page_start(after).max(1);
        while next <= end && page.len() < limit {
            let Some(message) = server.retry(|| self.first_from(next)).await? else {
                break;
            };

            next = message.sequence.saturating_add(1);
            page.push(self.decode(message));
        }

        Ok(page)
    }

    /// Returns a number that is not below the id of any dead letter on the server.
    async fn last_sequence(&self) -> Result<u64, StorageError> {
        let server = &self.streams.server;
        let stream = &self.streams.dead_letters;

        // The subject's last message cannot serve as the end. After it has been deleted, server
        // 2.10.27 reports that the subject has none, although earlier messages remain.
        let info = server.retry(|| server.stream_info(stream)).await?;
        Ok(info.state.last_sequence)
    }

    /// Returns the group's first message from a sequence number on.
    async fn first_from(&self, sequence: u64) -> Result<Option<StoredMessage>, StorageError> {
        self.require_readable(self.search(sequence).await?)
    }

    /// Asks for the group's first message from a sequence number on.
    async fn search(&self, sequence: u64) -> Result<Answer, StorageError> {
        // The first time, a message may have been stored or deleted between the requests.
        for _ in 0..2 {
            if let Some(message) = self.reader.first_from(sequence).await? {
                return Ok(Answer::Found(message));
            }
            if self.has_none_from(sequence).await? {
                return Ok(Answer::Absent);
            }
        }

        Ok(Answer::Unreadable)
    }

    fn require_readable(&self, answer: Answer) -> Result<Option<StoredMessage>, StorageError> {
        match answer {
            Answer::Found(message) => Ok(Some(message)),
            Answer::Absent => Ok(None),
            Answer::Unreadable => Err(self.unreadable()),
        }
    }

    /// Returns the error for [`Answer::Unreadable`].
    pub(super) fn unreadable(&self) -> StorageError {
        unreadable(&self.streams.dead_letters)
    }

    /// Returns `true` if all of the group's messages are known to be before a sequence number
    /// (invariant 9). The stream's bounds cannot show that, because it has deletions.
    async fn has_none_from(&self, sequence: u64) -> Result<bool, StorageError> {
        let server = &self.streams.server;

        let count = server
            .count(&self.streams.dead_letters, &self.subject)
            .await?;
        if count == 0 {
            return Ok(true);
        }

        // Counting can take a request for each message, so it is the second choice.
        if let Some(last) = self.reader.last_sequence().await? {
            return Ok(last < sequence);
        }

        let earlier = self.reader.sequences_before(sequence).await?;
        if earlier.len() as u64 >= count {
            return Ok(true);
        }

        // Some of the counted messages may have been deleted before they were reached.
        let state = self.reader.state().await?;
        Ok(state.has_none_from(sequence, &earlier))
    }

    /// Returns the message with an id, unless it is gone or belongs to another group.
    async fn find(&self, id: DeadLetterId) -> Result<Option<StoredMessage>, StorageError> {
        self.require_readable(self.look_up(id).await?)
    }

    /// Asks for the group's message with an id.
    pub(super) async fn look_up(&self, id: DeadLetterId) -> Result<Answer, StorageError> {
        Ok(match self.search(id.0).await? {
            Answer::Found(message) if message.sequence != id.0 => Answer::Absent,
            // The message that the server cannot read may be a later one.
            Answer::Unreadable if self.reader.state().await?.is_deleted(id.0) => Answer::Absent,
            answer => answer,
        })
    }

    /// Reads a dead letter, and makes the record for its redrive.
    pub(super) async fn prepare_redrive(
        &self,
        id: DeadLetterId,
    ) -> Result<Result<StoredRedrive, RedriveRefusal>, StorageError> {
        let Some(message) = self.find(id).await? else {
            return Ok(Err(RedriveRefusal::NotFound));
        };

        Ok(self.to_redrive(message))
    }

    /// Makes the record for the redrive of a dead letter.
    pub(super) fn to_redrive(
        &self,
        message: StoredMessage,
    ) -> Result<StoredRedrive, RedriveRefusal> {
        let message_id = message.headers.get(DEDUPLICATION_ID);
        let epoch = message_id.and_then(|id| id.split_once('-'));
        let epoch = epoch.map_or("", |(epoch, _)| epoch).to_owned();

        let dead_letter = self.decode(message);
        let record = FailedRecord::of(&dead_letter);

        Ok(StoredRedrive {
            prepared: prepare(&self.group, Some(&*self.codec), dead_letter)?,
            record,
            epoch,
        })
    }

    /// Returns the indexed dead letters of a record other than `id`.
    pub(super) fn duplicates_of(
        &self,
        id: DeadLetterId,
        record: FailedRecord,
    ) -> Vec<DeadLetterId> {
        self.duplicates.lock().of(id, record)
    }

    /// Adds the new dead letters to the [index](super::duplicates). A call that fails or is
    /// cancelled keeps what it has read.
    pub(super) async fn index_new_dead_letters(&self) -> Result<(), StorageError> {
        let _indexing = self.indexing.lock().await;
        self.flush().await?;

        // Otherwise the index would grow for as long as the process runs.
        if let Answer::Found(oldest) = self.search(1).await? {
            let oldest = DeadLetterId(oldest.sequence);
            self.duplicates.lock().forget_before(oldest);
        }

        // The end is fixed, so that members which keep failing cannot prolong the call.
        let end = self.last_sequence().await?;

        loop {
            let next = self.duplicates.lock().next_sequence();
            if next > end {
                return Ok(());
            }

            let message = match self.search(next).await? {
                Answer::Found(message) => Some(message),
                Answer::Absent => return Ok(()),
                Answer::Unreadable => self.search_past_damage(next, end).await?,
            };

            match message.map(|message| self.decode(message)) {
                Some(dead_letter) => self.duplicates.lock().add(&dead_letter),
                None => self.duplicates.lock().skip_through(end),
            }
        }
    }

    /// Looks for a readable message after a sequence number from which a search has failed.
    ///
    /// A damaged file can hold very many messages, so each attempt doubles the distance. That can
    /// also pass over readable ones.
    async fn search_past_damage(
        &self,
        failed: u64,
        end: u64,
    ) -> Result<Option<StoredMessage>, StorageError> {
        let mut distance = 1;

        while distance <= end - failed {
            if let Some(message) = self.reader.first_from(failed + distance).await? {
                return Ok(Some(message));
            }
            distance = distance.saturating_mul(2);
        }
        Ok(None)
    }

    /// Removes the dead letters with these ids, and returns how many the group had.
    pub(super) async fn delete(&self, ids: &[DeadLetterId]) -> Result<usize, StorageError> {
        let server = &self.streams.server;

        let mut deleted = 0;
        for &id in ids {
            if server.retry(|| self.find(id)).await?.is_some() {
                server.retry(|| self.remove(id)).await?;
                deleted += 1;
            }
        }
        Ok(deleted)
    }

    /// Removes one dead letter, unless another process has already done so.
    pub(super) async fn remove(&self, id: DeadLetterId) -> Result<(), StorageError> {
        if let Err(error) = self.streams.dead_letters.delete_message(id.0).await {
            // Deleting also fails if the message is already gone.
            if self.find(id).await?.is_some() {
                return Err(request_failed("remove a dead letter", &error));
            }
        }

        self.duplicates.lock().forget(id);
        Ok(())
    }
}

/// Returns the subject of a group's dead letters.
pub(super) fn subject(topic: &str, group: &str) -> String {
    format!("ringlog.{topic}.dead.{group}")
}

/// Any NATS client can write to the subject, so a header may be missing or malformed.
pub(super) fn to_row(message: StoredMessage, layout: Layout) -> DeadLetterRow {
    fn header<T: FromStr>(message: &StoredMessage, name: &str) -> Option<T> {
        message.headers.get(name)?.parse().ok()
    }

    let has_payload = !message.headers.contains_key(PAYLOAD_OMITTED);

    DeadLetterRow {
        partition: header(&message, PARTITION).unwrap_or_default(),
        offset: header(&message, OFFSET).unwrap_or_default(),
        timestamp: header(&message, TIMESTAMP),
        attempts: header(&message, ATTEMPTS).unwrap_or(1),
        kind: header(&message, ERROR_KIND).unwrap_or_default(),
        error: header(&message, ERROR).unwrap_or_default(),
        failed_at: header(&message, FAILED_AT).unwrap_or_default(),
        payload: has_payload.then(|| layout.to_payload(message.headers, &message.body).to_vec()),
    }
}

/// Shortens `text`, and replaces the control characters, because a header must be one line.
fn header_value(text: &str) -> String {
    text.chars()
        .take(MAX_ERROR_CHARS)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}
