//! Reading single messages of a subject, whatever their size is.
//!
//! The reply to a [request](super::stored_message) is a third larger than its message, so it can
//! exceed `max_payload`. A server sends such a reply to its own clients, but a leaf node closes its
//! link to the hub when one arrives. If a stream may be behind such a link, a consumer therefore
//! first [lists](super::listing) the sizes of the next messages, and the small ones are then
//! requested.
//!
//! Any other message is read with a consumer of its own: a large one, one that is far from the others
//! that the caller wants, and the one after a listed message that has been deleted. Such a consumer
//! finds and sends its message in one step, so it succeeds however fast the oldest ones are removed.
//!
//! A request remains the last resort: for a message with malformed [headers](super::headers), which
//! no consumer can deliver, and while the stream has reached its limit on consumers.

use std::sync::Arc;

use async_nats::Subject;
use async_nats::jetstream::Message;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::Stream;
use futures_util::StreamExt;
use futures_util::future::try_join_all;
use tokio::time::timeout;

use super::consumer;
use super::headers;
use super::listing::{self, Listed, Listing, MAX_LISTED};
use super::server::{Server, request_failed, timestamp, unreadable};
use super::stored_message::{Lookup, StoredMessage};
use super::subject_state::SubjectState;
use crate::error::{StorageError, StorageErrorKind};
use crate::sync::Mutex;

/// The most bytes that a sequence number takes in a JSON list.
const MAX_SEQUENCE_LEN: u64 = 21;

/// Reads the messages of one subject.
///
/// A result of `None` proves nothing: the server may have failed to read a file, a consumer may be
/// on a replica that is behind, or a listed message may have been deleted. The caller must compare
/// it with the stream's state, and ask again if that has such a message.
pub(super) struct SubjectReader {
    server: Server,
    stream: Stream,
    subject: Subject,
    /// Later reads use this listing if it covers them.
    last_listing: Mutex<Arc<Listing>>,
}

impl SubjectReader {
    pub(super) fn new(server: &Server, stream: &Stream, subject: &Subject) -> Self {
        Self {
            server: server.clone(),
            stream: stream.clone(),
            subject: subject.clone(),
            last_listing: Mutex::default(),
        }
    }

    /// Returns the first message from a sequence number on.
    pub(super) async fn first_from(
        &self,
        sequence: u64,
    ) -> Result<Option<StoredMessage>, StorageError> {
        if !self.may_be_behind_link() {
            return self.request_first_from(sequence).await;
        }

        let listing = self.listing_for(sequence, sequence).await?;
        let Some(listed) = listing.first_from(sequence) else {
            return Ok(None);
        };
        if let Some(message) = self.read_listed(listed).await? {
            return Ok(Some(message));
        }

        // The message may have been deleted. So may the first one of a new listing, by the time that
        // it is requested.
        let next = self.consume_first_from(listed.sequence).await?;

        // A replica that is behind can still have the deleted message.
        Ok(next.filter(|next| next.sequence > listed.sequence))
    }

    /// Returns the message with a sequence number.
    pub(super) async fn get(&self, sequence: u64) -> Result<Option<StoredMessage>, StorageError> {
        let listing = self.last_listing.lock().clone();

        self.get_with(&listing, sequence).await
    }

    /// Does what [`get`](Self::get) does for some ascending sequence numbers, all at the same time.
    pub(super) async fn get_each(
        &self,
        sequences: &[u64],
    ) -> Result<Vec<Option<StoredMessage>>, StorageError> {
        let runs = listing::runs(sequences);
        let messages = try_join_all(runs.into_iter().map(|run| self.get_run(run))).await?;

        Ok(messages.into_iter().flatten().collect())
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

    /// Returns the subject's state. The reply can be long, because it lists the stream's deletions,
    /// unless they are too many to pass a link.
    pub(super) async fn state(&self) -> Result<SubjectState, StorageError> {
        let state = self.server.stream_info(&self.stream).await?.state;
        let deleted_count = state.deleted_count.unwrap_or(0);

        // The other half is for the reply's other fields.
        let max_count = self.server.client.max_payload() as u64 / 2 / MAX_SEQUENCE_LEN;
        let with_deleted = deleted_count <= max_count || !self.may_be_behind_link();

        SubjectState::query(&self.stream, &self.subject, with_deleted).await
    }

    /// Returns the sequence numbers of the messages before `end`. A failed read leaves some out.
    pub(super) async fn sequences_before(&self, end: u64) -> Result<Vec<u64>, StorageError> {
        let mut sequences = Vec::new();
        let mut next = 1;

        while next < end {
            let found = self.first_sequences(next).await?;
            let Some(&last) = found.last() else {
                break;
            };

            sequences.extend(found.into_iter().filter(|&sequence| sequence < end));
            next = last.saturating_add(1);
        }
        Ok(sequences)
    }

    /// Makes the next read ask the server for the messages again.
    pub(super) fn forget_listing(&self) {
        *self.last_listing.lock() = Arc::default();
    }

    /// Returns the sequence numbers of some of the first messages from one on.
    async fn first_sequences(&self, from: u64) -> Result<Vec<u64>, StorageError> {
        if self.may_be_behind_link() {
            let messages = self.list(from).await?;
            return Ok(messages.iter().map(|listed| listed.sequence).collect());
        }

        let first = self.request_first_from(from).await?;
        Ok(Vec::from_iter(first.map(|message| message.sequence)))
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

    async fn request_first_from(&self, from: u64) -> Result<Option<StoredMessage>, StorageError> {
        self.request(Lookup::Next(&self.subject, from)).await
    }

    /// Reads the messages of one [run](listing::runs). If they are several, they share a listing.
    async fn get_run(&self, run: &[u64]) -> Result<Vec<Option<StoredMessage>>, StorageError> {
        let listing = match *run {
            [first, .., last] if self.may_be_behind_link() => self.listing_for(first, last).await?,
            _ => self.last_listing.lock().clone(),
        };

        let reads = run
            .iter()
            .map(|&sequence| self.get_with(&listing, sequence));
        try_join_all(reads).await
    }

    /// Returns the message with a sequence number, and uses `listing` if that covers it.
    async fn get_with(
        &self,
        listing: &Listing,
        sequence: u64,
    ) -> Result<Option<StoredMessage>, StorageError> {
        let message = if self.may_be_behind_link() {
            match listing.first_from(sequence) {
                Some(listed) if listed.sequence == sequence => self.read_listed(listed).await?,
                Some(_) => None,
                None => self.consume_first_from(sequence).await?,
            }
        } else {
            self.request_first_from(sequence).await?
        };

        Ok(message.filter(|message| message.sequence == sequence))
    }

    /// Returns the last listing if it covers `first` and `last`, or else a new one from `first` on.
    async fn listing_for(&self, first: u64, last: u64) -> Result<Arc<Listing>, StorageError> {
        let listing = self.last_listing.lock().clone();
        if listing.covers(first) && listing.covers(last) {
            return Ok(listing);
        }

        let listing = Arc::new(Listing {
            from: first,
            messages: self.list(first).await?,
        });
        if listing.covers(first) {
            *self.last_listing.lock() = listing.clone();
        }
        Ok(listing)
    }

    /// Returns some of the first messages from a sequence number on.
    async fn list(&self, from: u64) -> Result<Vec<Listed>, StorageError> {
        let config = pull::Config {
            headers_only: true,
            ..self.consumer_config(from)
        };

        if let Some(messages) = self.consume(config, MAX_LISTED).await? {
            let max_payload = self.server.client.max_payload();
            let listed = messages
                .iter()
                .filter_map(|it| Listed::new(it, max_payload));
            return Ok(listed.collect());
        }

        // The reply itself proves that the message fits.
        let message = self.request_first_from(from).await?;
        Ok(Vec::from_iter(message.map(|message| Listed {
            sequence: message.sequence,
            fits_reply: true,
        })))
    }

    /// Reads a listed message. In place of a large one that is gone, this returns the next one.
    async fn read_listed(&self, listed: Listed) -> Result<Option<StoredMessage>, StorageError> {
        // Only this very message is known to fit. A later one must not take its place in the reply.
        let result = if listed.fits_reply {
            self.request(Lookup::Sequence(listed.sequence)).await
        } else {
            self.consume_first_from(listed.sequence).await
        };

        // The stream may have changed since it was listed.
        if !matches!(result, Ok(Some(_))) {
            self.forget_listing();
        }
        result
    }

    /// Reads the first message from a sequence number on, with a consumer of its own.
    async fn consume_first_from(&self, from: u64) -> Result<Option<StoredMessage>, StorageError> {
        let Some(messages) = self.consume(self.consumer_config(from), 1).await? else {
            return self.request_first_from(from).await;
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
