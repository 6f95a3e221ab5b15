//! A group's dead letters on the server.
//!
//! The local group's queue holds each dead letter until the server has confirmed it.

use std::str::FromStr;
use std::sync::Arc;

use async_nats::Subject;
use async_nats::jetstream::message::{PublishMessage, StreamMessage};

use super::streams::{Streams, optional_message, request_failed};
use crate::backend::AnyCodec;
use crate::backend::dead_letter::{DeadLetterRow, decode_dead_letter, encode_dead_letter};
use crate::group::GroupState;
use crate::sync::Mutex;
use crate::sync::unwind::ContainedArc;
use crate::types::dead_letter::AnyDeadLetter;
use crate::types::storage::StorageError;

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

pub(crate) struct DeadLetterStream {
    group: Arc<GroupState>,
    streams: Arc<Streams>,
    codec: ContainedArc<dyn AnyCodec>,
    subject: Subject,
    /// For each partition, a string that changes when the group seeks or is created again. It is
    /// part of the message id, so that a replayed record can get a second dead letter, but a
    /// redelivered one cannot.
    epochs: Mutex<Vec<String>>,
    /// Held while the queue is being sent.
    sending: tokio::sync::Mutex<()>,
}

impl DeadLetterStream {
    pub(super) fn new(
        group: Arc<GroupState>,
        streams: Arc<Streams>,
        codec: ContainedArc<dyn AnyCodec>,
    ) -> Self {
        let subject = format!("ringlog.{}.dead.{}", streams.topic, group.name).into();
        let epochs = Mutex::new(vec![String::new(); streams.partitions.len()]);
        Self {
            group,
            streams,
            codec,
            subject,
            epochs,
            sending: Default::default(),
        }
    }

    pub(super) fn set_epoch(&self, partition: u32, epoch: String) {
        self.epochs.lock()[partition as usize] = epoch;
    }

    /// Returns the number of dead letters that the server has not confirmed.
    pub(super) fn unsent(&self) -> u64 {
        self.group.dead_letters.counts().0
    }

    /// Sends the dead letters that are in the local queue now.
    pub(super) async fn flush(&self) -> Result<(), StorageError> {
        let (_sending, queue) = (self.sending.lock().await, &self.group.dead_letters);
        for dead_letter in queue.snapshot() {
            self.streams
                .server
                .publish(&self.subject, self.encode(dead_letter))
                .await?;
            drop(queue.pop_oldest());
        }
        Ok(())
    }

    /// A payload that cannot be encoded or sent is left out, so that it cannot keep the group from
    /// committing. The partition's stream still has it.
    fn encode(&self, dead_letter: AnyDeadLetter) -> PublishMessage {
        let row = encode_dead_letter(&dead_letter, &*self.codec).or_else(|_| {
            encode_dead_letter(
                &AnyDeadLetter {
                    payload: None,
                    ..dead_letter
                },
                &*self.codec,
            )
        });
        let row = row.expect("only a payload can fail to encode");
        let one_line = |text: &str| -> String {
            text.chars()
                .take(MAX_ERROR_CHARS)
                .map(|c| if c.is_control() { ' ' } else { c })
                .collect()
        };
        let (kind, error) = (one_line(&row.kind), one_line(&row.error));
        let epoch = self.epochs.lock()[row.partition as usize].clone();
        let id = format!("{epoch}-{}", row.offset);
        let header_len = FIXED_HEADER_LEN + id.len() + kind.len() + error.len();
        let mut message = PublishMessage::build()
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
        let max_len = self
            .streams
            .server
            .client
            .max_payload()
            .saturating_sub(header_len);
        match row.payload.filter(|payload| payload.len() <= max_len) {
            Some(payload) => message.payload(payload.into()),
            None => message.header(PAYLOAD_OMITTED, "true"),
        }
    }

    fn decode(&self, message: &StreamMessage) -> AnyDeadLetter {
        fn header<T: FromStr>(message: &StreamMessage, name: &str) -> Option<T> {
            message.headers.get(name)?.as_str().parse().ok()
        }

        let row = DeadLetterRow {
            partition: header(message, PARTITION).unwrap_or_default(),
            offset: header(message, OFFSET).unwrap_or_default(),
            timestamp: header(message, TIMESTAMP),
            attempts: header(message, ATTEMPTS).unwrap_or(1),
            kind: header(message, ERROR_KIND).unwrap_or_default(),
            error: header(message, ERROR).unwrap_or_default(),
            failed_at: header(message, FAILED_AT).unwrap_or_default(),
            payload: message
                .headers
                .get(PAYLOAD_OMITTED)
                .is_none()
                .then(|| message.payload.to_vec()),
        };
        decode_dead_letter(row, &*self.codec, &self.streams.topic, &self.group.name)
    }

    /// Returns the group's dead letters with their sequence numbers, oldest first.
    pub(crate) async fn read_all(&self) -> Result<Vec<(u64, AnyDeadLetter)>, StorageError> {
        let Streams {
            server,
            dead_letters: stream,
            ..
        } = &*self.streams;
        server.retry(|| self.flush()).await?;

        let (subject, mut all) = (self.subject.as_str(), Vec::new());
        // The subject's last message cannot serve as the end. After it has been deleted, server
        // 2.10.27 reports that the subject has none, although earlier messages remain.
        let info = || async {
            stream
                .get_info()
                .await
                .map_err(|error| request_failed("read dead letters", &error))
        };
        let end = server.retry(info).await?.state.last_sequence;
        let mut sequence = 0;
        while sequence < end {
            let next = || async {
                optional_message(
                    stream,
                    stream
                        .get_first_raw_message_by_subject(subject, sequence + 1)
                        .await,
                )
            };
            let Some(message) = server.retry(next).await? else {
                break;
            };
            sequence = message.sequence;
            all.push((sequence, self.decode(&message)));
        }
        Ok(all)
    }

    /// Removes one dead letter, unless another process has already done so.
    pub(crate) async fn remove(&self, sequence: u64) -> Result<(), StorageError> {
        let Streams {
            server,
            dead_letters: stream,
            ..
        } = &*self.streams;
        let remove = || async {
            let Err(error) = stream.delete_message(sequence).await else {
                return Ok(());
            };
            let remains = optional_message(stream, stream.get_raw_message(sequence).await)?;
            remains.map_or(Ok(()), |_| {
                Err(request_failed("remove a dead letter", &error))
            })
        };
        server.retry(remove).await
    }

    /// Removes the group's dead letters up to and including `sequence`.
    pub(crate) async fn remove_through(&self, sequence: u64) -> Result<(), StorageError> {
        let Streams {
            server,
            dead_letters: stream,
            ..
        } = &*self.streams;
        let remove = || async {
            let result = stream
                .purge()
                .filter(self.subject.as_str())
                .sequence(sequence + 1)
                .await;
            result
                .map(drop)
                .map_err(|error| request_failed("remove dead letters", &error))
        };
        server.retry(remove).await
    }
}
