//! The streams and the bucket that hold a topic.

use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_nats::Subject;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{Config, State, Stream};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_64;

use super::headers::Headers;
use super::layout::Layout;
use super::server::{Server, unreadable};
use super::stored_message::{Lookup, StoredMessage};
use super::stream_config::{self, LOG_ID};
use super::subject_reader::SubjectReader;
use crate::backend::Declaration;
use crate::backend::topic_settings::TopicSettings;
use crate::error::storage::StorageErrorKind as Kind;
use crate::error::{Error, StorageError};
use crate::policy::StartAt;
use crate::time::Timestamp;

/// The revision of a key that has never been written.
const NO_REVISION: u64 = 0;

/// The size of a bucket in an account that requires one. An entry has about 200 bytes, apart from
/// its checkpoint and its requests.
const BUCKET_BYTES: u64 = 16 << 20;

/// An upper bound for what a stream counts for a message besides its headers and its body. That
/// includes the subject.
const STORED_OVERHEAD: u64 = 256;

/// How often a record is requested before it counts as unreadable. One attempt can fail because the
/// record is stored only after the request, and another because a replica is behind.
const READ_ATTEMPTS: usize = 3;

/// Returns a stream that has the settings in `config` which matter to ringlog. `required_bytes` is
/// the limit of a new stream if the account requires one.
async fn open_stream(
    server: &Server,
    mut config: Config,
    required_bytes: Option<u64>,
) -> Result<Stream, StorageError> {
    let is_cluster = server.client.server_info().cluster.is_some();
    let default_replicas = if is_cluster { 3 } else { 1 };
    config.num_replicas = server.config.replicas.unwrap_or(default_replicas);

    let required_bytes = required_bytes.map(stream_config::byte_limit);
    let open = || server.get_or_create(&config, required_bytes);
    let stream = server.retry(open).await?;

    stream_config::check(&stream.cached_info().config, &config)?;
    Ok(stream)
}

/// Raises the limit on the size of a stream to `max_bytes`, if it has a lower one.
async fn raise_limit(
    server: &Server,
    stream: &Stream,
    max_bytes: Option<u64>,
) -> Result<(), StorageError> {
    let Some(max_bytes) = max_bytes.map(stream_config::byte_limit) else {
        return Ok(());
    };

    let config = &stream.cached_info().config;
    if !(1..max_bytes).contains(&config.max_bytes) {
        return Ok(());
    }

    let raised = Config {
        max_bytes,
        ..config.clone()
    };
    server.retry(|| server.update_stream(&raised)).await
}

/// Returns the settings of a topic, or `None` if the server does not have it.
async fn find_topic(server: &Server, topic: &str) -> Result<Option<TopicSettings>, StorageError> {
    let name = stream_config::partition_name(topic, 0);
    let first = server.retry(|| server.find_stream(&name)).await?;

    first
        .map(|stream| stream_config::read_settings(&stream.cached_info().config))
        .transpose()
}

/// Deletes the streams of a topic. Returns `false` if the server does not have it.
pub(super) async fn delete_topic(server: &Server, topic: &str) -> Result<bool, StorageError> {
    let Some(settings) = find_topic(server, topic).await? else {
        return Ok(false);
    };

    let mut names = vec![
        stream_config::bucket(topic).name,
        stream_config::dead_letters(topic).name,
    ];

    // The first partition comes last, so that an interrupted deletion can be repeated.
    for partition in (0..settings.partitions).rev() {
        names.push(stream_config::partition_name(topic, partition));
    }

    for name in names {
        server.retry(|| server.delete_stream(&name)).await?;
    }
    Ok(true)
}

/// Identifies a record. If a stream loses its last records, others get their offsets but not their
/// timestamps.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct RecordId {
    pub(super) offset: u64,
    /// Zero if retention had already removed the record. Any record that is later found at its
    /// offset then differs from it.
    pub(super) timestamp: Timestamp,
}

impl RecordId {
    /// Returns the record with the higher offset.
    pub(super) fn later(a: Option<Self>, b: Option<Self>) -> Option<Self> {
        a.into_iter().chain(b).max_by_key(|record| record.offset)
    }

    /// Returns `true` if this record has a timestamp. Another process may have identified it, and
    /// one on Windows sees times only in units of 100 ns.
    fn has_timestamp(self, timestamp: Timestamp) -> bool {
        self.timestamp.as_nanos() / 100 == timestamp.as_nanos() / 100
    }
}

/// The result of a query for the end of a stream, which idle readers share until it expires.
#[derive(Clone)]
pub(super) struct RecentEnd {
    pub(super) end: Result<u64, StorageError>,
    pub(super) expires: Instant,
}

/// The stream of one partition. A record's offset is its sequence number minus one.
pub(super) struct PartitionStream {
    pub(super) stream: Stream,
    pub(super) subject: Subject,
    server: Server,
    reader: SubjectReader,
    /// This lock is held during the query, so that other readers wait for its result.
    recent_end: tokio::sync::Mutex<Option<RecentEnd>>,
}

impl PartitionStream {
    /// Creates or updates the stream. Also returns the settings that it has from now on.
    async fn open(
        server: &Server,
        topic: &str,
        partition: u32,
        declared: &TopicSettings,
        replaces: bool,
    ) -> Result<(Self, TopicSettings), StorageError> {
        // A stream that exists already keeps its own id.
        let config = stream_config::partition(topic, partition, declared);
        let stream = open_stream(server, config, None).await?;

        let mut config = stream.cached_info().config.clone();
        let stored = stream_config::read_settings(&config)?;
        let settings = stored.combine(topic, declared.clone(), replaces)?;

        if settings != stored {
            stream_config::write_settings(&mut config, &settings);
            server.retry(|| server.update_stream(&config)).await?;
        }

        Ok((Self::new(server, topic, partition, stream), settings))
    }

    /// Returns the stream if it exists and ringlog has created it.
    pub(super) async fn find(
        server: &Server,
        topic: &str,
        partition: u32,
    ) -> Result<Option<Self>, StorageError> {
        let name = stream_config::partition_name(topic, partition);
        let stream = server.find_stream(&name).await?;
        let has_id = |stream: &Stream| stream.cached_info().config.metadata.contains_key(LOG_ID);

        Ok(stream
            .filter(has_id)
            .map(|stream| Self::new(server, topic, partition, stream)))
    }

    fn new(server: &Server, topic: &str, partition: u32, stream: Stream) -> Self {
        let subject = stream_config::partition_subject(topic, partition).into();

        Self {
            reader: SubjectReader::new(server, &stream, &subject),
            stream,
            subject,
            server: server.clone(),
            recent_end: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn name(&self) -> &str {
        &self.stream.cached_info().config.name
    }

    pub(super) fn log_id(&self) -> &str {
        &self.stream.cached_info().config.metadata[LOG_ID]
    }

    pub(super) fn recreated(&self) -> StorageError {
        let reason = "has been deleted and created again; open the topic with a new broker";
        StorageError::new(
            Kind::SettingsMismatch,
            format_args!("`{}` {reason}", self.name()),
        )
    }

    /// Returns the offsets of the stored records.
    pub(super) async fn bounds(&self) -> Result<Range<u64>, StorageError> {
        Ok(stored_offsets(&self.state().await?))
    }

    async fn state(&self) -> Result<State, StorageError> {
        let info = self.server.stream_info(&self.stream).await?;

        let log_id = info.config.metadata.get(LOG_ID);
        if log_id.is_none_or(|id| id != self.log_id()) {
            return Err(self.recreated());
        }
        Ok(info.state)
    }

    /// Returns the end of the stream. All groups share the result of one query for `lifetime`.
    pub(super) async fn recent_end(&self, lifetime: Duration) -> RecentEnd {
        let mut recent = self.recent_end.lock().await;
        if let Some(recent) = recent.as_ref().filter(|r| Instant::now() < r.expires) {
            return recent.clone();
        }

        let end = self.bounds().await.map(|bounds| bounds.end);
        let expires = Instant::now() + lifetime;
        recent.insert(RecentEnd { end, expires }).clone()
    }

    /// Returns the timestamp of a record, or `None` if the stream does not have it.
    async fn timestamp(&self, offset: u64) -> Result<Option<Timestamp>, StorageError> {
        let message = self.get(offset).await?;

        Ok(message.map(|message| message.timestamp))
    }

    /// Identifies the record before the offset at which a group starts, unless that is zero.
    pub(super) async fn record_before(&self, start: u64) -> Result<Option<RecordId>, StorageError> {
        let Some(offset) = start.checked_sub(1) else {
            return Ok(None);
        };

        let timestamp = self.timestamp(offset).await?.unwrap_or(Timestamp::ZERO);
        Ok(Some(RecordId { offset, timestamp }))
    }

    /// Fails if the stream has another record at the offset of one that it had before.
    pub(super) async fn check_record(&self, record: RecordId) -> Result<(), StorageError> {
        let timestamp = self.timestamp(record.offset).await?;

        // Retention may have removed the record.
        if timestamp.is_none_or(|timestamp| record.has_timestamp(timestamp)) {
            return Ok(());
        }

        let details = format!(
            "`{}` has lost records up to offset {} and has reused their offsets; to receive the \
             new ones, seek to the time {} ns",
            self.name(),
            record.offset,
            record.timestamp.as_nanos(),
        );
        Err(StorageError::new(Kind::Corrupt, details))
    }

    /// Returns `None` if the stream does not have the record.
    async fn get(&self, offset: u64) -> Result<Option<StoredMessage>, StorageError> {
        if let Some(message) = self.reader.get(offset.saturating_add(1)).await? {
            return Ok(Some(message));
        }
        if !self.bounds().await?.contains(&offset) {
            return Ok(None);
        }

        let next = self.next_stored(offset).await?;
        Ok(next.filter(|message| message.offset() == offset))
    }

    /// Returns the first record from `offset` on. Fails if the server passes over a record that is
    /// within the stream's bounds (invariant 9).
    pub(super) async fn next_stored(
        &self,
        offset: u64,
    ) -> Result<Option<StoredMessage>, StorageError> {
        for _ in 0..READ_ATTEMPTS {
            let message = self.reader.first_from(offset.saturating_add(1)).await?;
            let found = message.as_ref().map(StoredMessage::offset);
            if found == Some(offset) {
                return Ok(message);
            }

            let state = self.state().await?;
            let Range { start, end } = stored_offsets(&state);
            let first = offset.max(start);

            // Although the stream denies deletes, a server discards the records of a damaged file.
            let has_holes = state.messages < end.saturating_sub(start);
            if first >= end || found.is_some_and(|found| found <= first || has_holes) {
                return Ok(message);
            }

            // The answer may have come from a replica that lacks the record.
            self.reader.forget_listing();
        }

        Err(unreadable(&self.stream))
    }

    /// Does what [`next_stored`](Self::next_stored) does for some ascending offsets, whose records
    /// are requested at the same time. Offsets that lead to the same result share one element.
    pub(super) async fn next_stored_each(
        &self,
        offsets: &[u64],
    ) -> Result<Vec<Option<StoredMessage>>, StorageError> {
        let sequences = Vec::from_iter(offsets.iter().map(|offset| offset.saturating_add(1)));
        let replies = self.reader.get_each(&sequences).await?;

        let mut results: Vec<Option<StoredMessage>> = Vec::new();
        for (&offset, reply) in offsets.iter().zip(replies) {
            match (results.last(), reply) {
                (Some(None), _) => break,
                (Some(Some(previous)), _) if previous.offset() >= offset => {}
                (_, Some(message)) => results.push(Some(message)),
                (_, None) => results.push(self.next_stored(offset).await?),
            }
        }
        Ok(results)
    }

    /// Returns the offset of a start or seek target.
    pub(super) async fn resolve(&self, target: StartAt) -> Result<u64, StorageError> {
        let Range { start, end } = self.bounds().await?;

        match target {
            StartAt::Earliest | StartAt::Committed => Ok(start),
            StartAt::Latest => Ok(end),
            StartAt::Offset(offset) => Ok(offset.min(end).max(start)),
            StartAt::LastN(count) => Ok(end.saturating_sub(count).max(start)),
            StartAt::Time(time) => self.find_time(time, start..end).await,
        }
    }

    /// Returns the first of `offsets` whose timestamp is at least `time`, or else their end.
    async fn find_time(
        &self,
        time: Timestamp,
        mut offsets: Range<u64>,
    ) -> Result<u64, StorageError> {
        while !offsets.is_empty() {
            let middle = offsets.start.midpoint(offsets.end);

            match self.timestamp(middle).await? {
                Some(timestamp) if timestamp >= time => offsets.end = middle,
                // Retention removes the oldest records, so a missing one counts as too early.
                _ => offsets.start = middle + 1,
            }
        }

        Ok(offsets.start)
    }
}

fn stored_offsets(state: &State) -> Range<u64> {
    // The first sequence number is zero if the stream has never had a message.
    state.first_sequence.saturating_sub(1)..state.last_sequence
}

/// Everything that the server has for one topic.
pub(crate) struct Streams {
    pub(crate) topic: Arc<str>,
    /// The settings at the time when the topic was opened.
    pub(super) settings: TopicSettings,
    pub(crate) layout: Layout,
    pub(super) server: Server,
    pub(super) partitions: Vec<PartitionStream>,
    pub(super) dead_letters: Stream,
    /// The stream of the key-value bucket. Reading through it reaches the leader, whereas a
    /// key-value client may read an old value from any replica.
    pub(super) bucket: Stream,
}

impl Streams {
    pub(super) async fn open(
        server: Server,
        topic: &str,
        declared: TopicSettings,
        declaration: Declaration,
        layout: Layout,
    ) -> Result<Self, Error> {
        if declaration.must_exist && find_topic(&server, topic).await?.is_none() {
            return Err(Error::TopicNotFound(topic.into()));
        }

        // A process with other settings fails at the first partition, before it creates anything.
        let replaces = declaration.replaces_settings;
        let (first, settings) =
            PartitionStream::open(&server, topic, 0, &declared, replaces).await?;

        // The others follow the first, which also completes a change that was interrupted. They are
        // checked too, because another process may have raised a limit since.
        let open_other = |index| PartitionStream::open(&server, topic, index, &settings, replaces);
        let others: Vec<_> = (1..settings.partitions).map(open_other).collect();
        let others: Vec<_> = stream::iter(others).buffered(8).try_collect().await?;

        let mut partitions = vec![first];
        partitions.extend(others.into_iter().map(|(stream, _)| stream));

        let dead_letters = stream_config::dead_letters(topic);
        let dead_letters = open_stream(&server, dead_letters, settings.max_bytes).await?;
        raise_limit(&server, &dead_letters, settings.max_bytes).await?;

        let bucket = stream_config::bucket(topic);

        Ok(Self {
            topic: topic.into(),
            partitions,
            dead_letters,
            bucket: open_stream(&server, bucket, Some(BUCKET_BYTES)).await?,
            settings,
            layout,
            server,
        })
    }

    /// Returns a hash of the ids of the partitions' streams.
    pub(crate) fn log_id(&self) -> u64 {
        let ids: String = self
            .partitions
            .iter()
            .map(PartitionStream::log_id)
            .collect();
        xxh3_64(ids.as_bytes())
    }

    /// Returns the encoded payload of the message that `stream` has stored at an offset and a time.
    pub(super) fn to_payload(
        &self,
        stream: &PartitionStream,
        offset: u64,
        timestamp: Timestamp,
        mut headers: Headers,
        body: &[u8],
    ) -> Arc<[u8]> {
        // Any client can change the stream's id to text that is invalid in a header, so it is
        // hashed.
        let record_id = || {
            let stream_id = xxh3_64(stream.log_id().as_bytes());
            format!("{stream_id:016x}-{offset}")
        };

        let layout = self.layout;
        layout.add_missing_fields(&mut headers, &self.topic, timestamp, record_id);
        layout.to_payload(headers, body)
    }

    /// Returns the subject of a key in the bucket.
    pub(super) fn key(&self, group: &str, name: impl Display) -> Subject {
        stream_config::key(&self.topic, group, name)
    }

    /// Returns the most bytes that the headers and the body of a record may have together.
    pub(super) fn max_record_len(&self) -> usize {
        let max_payload = self.server.client.max_payload();
        let Some(max_bytes) = self.settings.max_bytes else {
            return max_payload;
        };

        // A stream confirms a larger record, and then removes it together with all earlier ones.
        let storable = max_bytes.saturating_sub(STORED_OVERHEAD);
        storable.min(max_payload as u64) as usize
    }

    /// Calls [`read_key`] for the topic's bucket.
    pub(super) async fn read<T: DeserializeOwned>(
        &self,
        key: &Subject,
    ) -> Result<(u64, Option<T>), StorageError> {
        read_key(&self.server, &self.bucket, key).await
    }

    /// Replaces the value of a key if it has this revision, and then returns the new one. After an
    /// error, the write may or may not have happened.
    pub(super) async fn write(
        &self,
        key: &Subject,
        revision: u64,
        value: &impl Serialize,
    ) -> Result<Option<u64>, StorageError> {
        let json = serde_json::to_vec(value).expect("an entry has only strings as keys");
        let message = PublishMessage::build()
            .payload(json.into())
            .expected_last_subject_sequence(revision);

        // Servers pass the subjects of a bucket to another domain only with that domain's prefix.
        match &self.server.config.domain {
            Some(domain) => {
                let subject = format!("$JS.{domain}.API.{key}").into();
                self.server.publish(&subject, message).await
            }
            None => self.server.publish(key, message).await,
        }
    }
}

/// Returns the revision of a key, and its value unless it has none or has been deleted.
pub(super) async fn read_key<T: DeserializeOwned>(
    server: &Server,
    bucket: &Stream,
    key: &Subject,
) -> Result<(u64, Option<T>), StorageError> {
    server.check_connected()?;

    let Some(message) = last_message(server, bucket, key).await? else {
        return Ok((NO_REVISION, None));
    };

    // Deleting a key stores a message without a payload.
    if message.body.is_empty() {
        return Ok((message.sequence, None));
    }

    match serde_json::from_slice(&message.body) {
        Ok(value) => Ok((message.sequence, Some(value))),
        Err(error) => Err(StorageError::new(
            Kind::Corrupt,
            format!("`{key}`: {error}"),
        )),
    }
}

/// Returns the last message of a key, or `None` if the bucket counts none (invariant 9).
async fn last_message(
    server: &Server,
    bucket: &Stream,
    key: &Subject,
) -> Result<Option<StoredMessage>, StorageError> {
    // The first time, the key may have been written only after the request.
    for _ in 0..2 {
        let message = StoredMessage::get(server, bucket, Lookup::Last(key)).await?;

        if message.is_some() || server.count(bucket, key).await? == 0 {
            return Ok(message);
        }
    }

    Err(unreadable(bucket))
}
