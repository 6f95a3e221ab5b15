//! Reading single messages of a subject, whatever their size is.
//!
//! The reply to a [request](super::stored_message) is a third larger than its message, so it can
//! exceed `max_payload`. A server sends such a reply to its own clients, but a leaf node closes its
//! link to the hub when one arrives. If a stream may be behind such a link, a consumer therefore
//! first lists the sizes of the next messages. The small ones are then requested, and each large
//! one is read with a consumer of its own.
//!
//! A request remains the last resort: for a message with malformed [headers](super::headers), which
//! no consumer can deliver, and while the stream has reached its limit on consumers.

use async_nats::Subject;
use async_nats::jetstream::Message;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::Stream;
use futures_util::StreamExt;
use tokio::time::timeout;

use super::consumer;
use super::headers;
use super::server::{Server, request_failed, timestamp, unreadable};
use super::stored_message::{Lookup, StoredMessage};
use crate::error::{StorageError, StorageErrorKind};

/// The most messages that one consumer lists.
const MAX_LISTED: usize = 256;

/// The most bytes that a sequence number takes in a JSON list.
const MAX_SEQUENCE_LEN: u64 = 21;

/// In a message that a consumer delivers without its body, the length of that body.
const BODY_LEN: &str = "Nats-Msg-Size";

#[derive(Clone, Copy)]
struct Listed {
    sequence: u64,
    fits_reply: bool,
}

/// The subject's first messages from a sequence number on, as they were at some time.
#[derive(Default)]
struct Listing {
    from: u64,
    messages: Vec<Listed>,
}

impl Listing {
    /// Returns the first message from a sequence number on, if this listing covers that.
    fn first_from(&self, sequence: u64) -> Option<Listed> {
        if sequence < self.from {
            return None;
        }

        let mut messages = self.messages.iter().copied();
        messages.find(|listed| listed.sequence >= sequence)
    }
}

/// Reads the messages of one subject.
///
/// A result of `None` proves nothing: the server may have failed to read a file, a consumer may be
/// on a replica that is behind, or a listed message may have been deleted. The caller must compare
/// it with the stream's state, and ask again if that has such a message.
pub(super) struct SubjectReader {
    server: Server,
    stream: Stream,
    subject: Subject,
    /// This lock is held while the listing is replaced, so that concurrent reads share a consumer.
    listing: tokio::sync::Mutex<Listing>,
}

impl SubjectReader {
    pub(super) fn new(server: &Server, stream: &Stream, subject: &Subject) -> Self {
        Self {
            server: server.clone(),
            stream: stream.clone(),
            subject: subject.clone(),
            listing: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the first message from a sequence number on.
    pub(super) async fn first_from(
        &self,
        sequence: u64,
    ) -> Result<Option<StoredMessage>, StorageError> {
        if !self.may_be_behind_link() {
            return self.request(Lookup::Next(&self.subject, sequence)).await;
        }

        let Some(listed) = self.first_listed(sequence).await? else {
            return Ok(None);
        };

        // Only this very message is known to fit. A later one must not take its place in the reply.
        let result = if listed.fits_reply {
            self.request(Lookup::Sequence(listed.sequence)).await
        } else {
            self.read_large(listed.sequence).await
        };

        // The stream may have changed since it was listed.
        if !matches!(result, Ok(Some(_))) {
            self.forget_listing().await;
        }
        result
    }

    /// Returns the sequence number of the last message. Behind a link the result is always `None`,
    /// because only a request reaches the leader, and the message may be too large for its reply.
    pub(super) async fn last_sequence(&self) -> Result<Option<u64>, StorageError> {
        if self.may_be_behind_link() {
            return Ok(None);
        }

        let last = self.request(Lookup::Last(&self.subject)).await?;
        Ok(last.map(|message| message.sequence))
    }

    /// Returns `true` if the stream's state shows that a message has been deleted. The reply can be
    /// long, because it lists all deletions.
    pub(super) async fn is_deleted(&self, sequence: u64) -> Result<bool, StorageError> {
        let state = self.server.stream_info(&self.stream).await?.state;
        if sequence < state.first_sequence {
            return Ok(true);
        }

        // The other half is for the reply's other fields.
        let max_count = self.server.client.max_payload() as u64 / 2 / MAX_SEQUENCE_LEN;
        let count = state.deleted_count.unwrap_or(0);
        if count == 0 || (count > max_count && self.may_be_behind_link()) {
            return Ok(false);
        }

        let deleted = self.server.deleted_sequences(&self.stream).await?;
        Ok(deleted.contains(&sequence))
    }

    /// Counts the messages before a sequence number. A failed read makes the count too low.
    pub(super) async fn count_before(&self, end: u64) -> Result<u64, StorageError> {
        // An old listing may have messages that have been deleted.
        self.forget_listing().await;

        let mut count = 0;
        let mut next = 1;
        while let Some(sequence) = self.first_sequence(next).await?.filter(|&it| it < end) {
            count += 1;
            next = sequence + 1;
        }
        Ok(count)
    }

    /// Makes the next read ask the server for the messages again.
    pub(super) async fn forget_listing(&self) {
        *self.listing.lock().await = Listing::default();
    }

    async fn first_sequence(&self, from: u64) -> Result<Option<u64>, StorageError> {
        if self.may_be_behind_link() {
            return Ok(self.first_listed(from).await?.map(|it| it.sequence));
        }

        Ok(self.first_from(from).await?.map(|it| it.sequence))
    }

    /// Returns `true` unless the stream is on the client's own server or in its cluster.
    fn may_be_behind_link(&self) -> bool {
        let own = self.server.client.server_info();

        let domain = &self.server.config.domain;
        let has_other_domain = domain.is_some() && *domain != own.domain;

        // A leaf node can also extend the domain of its hub.
        let cluster = self.stream.cached_info().cluster.as_ref();
        let cluster = cluster.and_then(|cluster| cluster.name.as_ref());
        let has_other_cluster = cluster.is_some() && cluster != own.cluster.as_ref();

        !own.jetstream || has_other_domain || has_other_cluster
    }

    async fn request(&self, lookup: Lookup<'_>) -> Result<Option<StoredMessage>, StorageError> {
        StoredMessage::get(&self.server, &self.stream, lookup).await
    }

    async fn first_listed(&self, from: u64) -> Result<Option<Listed>, StorageError> {
        let mut listing = self.listing.lock().await;
        if let Some(listed) = listing.first_from(from) {
            return Ok(Some(listed));
        }

        let messages = self.list(from).await?;
        let first = messages.first().copied();
        if first.is_some() {
            *listing = Listing { from, messages };
        }
        Ok(first)
    }

    /// Returns some of the first messages from a sequence number on.
    async fn list(&self, from: u64) -> Result<Vec<Listed>, StorageError> {
        let config = pull::Config {
            headers_only: true,
            ..self.consumer_config(from)
        };

        if let Some(messages) = self.consume(config, MAX_LISTED).await? {
            return Ok(messages
                .iter()
                .filter_map(|it| self.to_listed(it))
                .collect());
        }

        // The reply itself proves that the message fits.
        let message = self.request(Lookup::Next(&self.subject, from)).await?;
        Ok(Vec::from_iter(message.map(|message| Listed {
            sequence: message.sequence,
            fits_reply: true,
        })))
    }

    fn to_listed(&self, message: &Message) -> Option<Listed> {
        // The server adds its header after those of the publisher.
        let headers = message.headers.as_ref();
        let body_len = headers.and_then(|headers| headers.get_last(BODY_LEN));
        let body_len = body_len.and_then(|len| len.as_str().parse::<usize>().ok());

        // The other half is for the encoding and for the reply's other fields.
        let max_len = self.server.client.max_payload() / 2;
        let fits_reply = body_len.is_some_and(|len| len.saturating_add(message.length) <= max_len);

        Some(Listed {
            sequence: message.info().ok()?.stream_sequence,
            fits_reply,
        })
    }

    async fn read_large(&self, sequence: u64) -> Result<Option<StoredMessage>, StorageError> {
        let Some(messages) = self.consume(self.consumer_config(sequence), 1).await? else {
            return self.request(Lookup::Sequence(sequence)).await;
        };
        let Some(message) = messages.first() else {
            return Ok(None);
        };

        let info = message.info().map_err(|_| unreadable(&self.stream))?;
        Ok(Some(StoredMessage {
            sequence: info.stream_sequence,
            timestamp: timestamp(info.published),
            headers: headers::from_client(message.headers.as_ref()),
            defect: None,
            body: message.payload.to_vec(),
        }))
    }

    fn consumer_config(&self, from: u64) -> pull::Config {
        pull::Config {
            filter_subject: self.subject.to_string(),
            // The consumer serves one request, and the user need not have permission to delete it.
            inactive_threshold: self.server.config.request_timeout,
            ..consumer::config(from)
        }
    }

    /// Returns up to `limit` of the first messages of a new consumer. The result is `None` if the
    /// server refuses the consumer, or if that has a first message which does not arrive.
    async fn consume(
        &self,
        config: pull::Config,
        limit: usize,
    ) -> Result<Option<Vec<Message>>, StorageError> {
        let action = format!("read from `{}`", self.stream.cached_info().config.name);

        let consumer = match consumer::create(&self.stream, config, &action).await {
            Ok(consumer) => consumer,
            Err(error) if error.kind() == StorageErrorKind::Rejected => return Ok(None),
            Err(error) => return Err(error),
        };

        let pending = consumer.cached_info().num_pending;
        let count = pending.min(consumer::limit_batch(&consumer, limit) as u64);
        if count == 0 {
            return Ok(Some(Vec::new()));
        }

        let batch = consumer.fetch().max_messages(count as usize).messages();
        let mut batch = batch.await.map_err(|e| request_failed(&action, &e))?;

        let request_timeout = self.server.config.request_timeout;
        let mut messages = Vec::new();
        while let Ok(Some(Ok(message))) = timeout(request_timeout, batch.next()).await {
            // The consumer numbers its messages, so another number means that one has been lost.
            let number = messages.len() as u64 + 1;
            let is_next = message
                .info()
                .is_ok_and(|it| it.consumer_sequence == number);
            if !is_next || message.status.is_some() {
                break;
            }
            messages.push(message);
        }

        Ok(Some(messages).filter(|messages| !messages.is_empty()))
    }
}
