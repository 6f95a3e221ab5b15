//! The streams and the bucket that hold a topic.

use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use async_nats::Subject;
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{Config, DiscardPolicy, Stream};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use xxhash_rust::xxh3::xxh3_64;

use super::server::{Server, optional_message, request_failed, timestamp};
use super::tasks::unique_id;
use crate::time::Timestamp;
use crate::types::policy::StartAt;
use crate::types::storage::{StorageError, StorageErrorKind as Kind};

/// The metadata of a partition's stream: the topic's number of partitions, and a random id that
/// distinguishes the stream from an earlier one with the same name.
const PARTITIONS: &str = "ringlog.partitions";
const LOG_ID: &str = "ringlog.log_id";

/// The revision of a key that has never been written.
const NO_REVISION: u64 = 0;

/// Returns a stream that has the settings in `config` which matter to ringlog.
async fn open_stream(server: &Server, mut config: Config) -> Result<Stream, StorageError> {
    let is_cluster = server.client.server_info().cluster.is_some();
    let default_replicas = if is_cluster { 3 } else { 1 };
    config.num_replicas = server.config.replicas.unwrap_or(default_replicas);

    let stream = server.retry(|| server.get_or_create(&config)).await?;

    let wanted_settings = required_settings(&config);
    let actual_settings = required_settings(&stream.cached_info().config);
    for ((setting, wanted), (_, actual)) in wanted_settings.into_iter().zip(actual_settings) {
        if wanted == actual {
            continue;
        }

        let kind = if setting == PARTITIONS {
            Kind::PartitionCount
        } else {
            Kind::SettingsMismatch
        };
        let details = format!("`{}` has {setting} = {actual}, not {wanted}", config.name);
        return Err(StorageError::new(kind, details));
    }

    Ok(stream)
}

/// Returns the settings that an existing stream must have. An operator may change the others.
fn required_settings(config: &Config) -> Vec<(&'static str, String)> {
    // Both zero and a negative number mean that there is no limit.
    let limit = |value: i64| {
        if value > 0 {
            value.to_string()
        } else {
            "unlimited".into()
        }
    };

    let max_age = match config.max_age {
        Duration::ZERO => limit(0),
        max_age => format!("{max_age:?}"),
    };
    let is_partition = config.metadata.contains_key(LOG_ID);

    let mut settings = vec![
        ("subjects", format!("{:?}", config.subjects)),
        ("storage", format!("{:?}", config.storage)),
        ("retention", format!("{:?}", config.retention)),
        ("replicas", config.num_replicas.to_string()),
        ("max_age", max_age),
        ("max_bytes", limit(config.max_bytes)),
        ("max_msgs", limit(config.max_messages)),
        ("max_msg_size", limit(config.max_message_size.into())),
        ("no_ack", config.no_ack.to_string()),
        ("deny_delete", config.deny_delete.to_string()),
        ("discard", format!("{:?}", config.discard)),
        (LOG_ID, if is_partition { "an id" } else { "none" }.into()),
        (
            PARTITIONS,
            config.metadata.get(PARTITIONS).cloned().unwrap_or_default(),
        ),
    ];

    // In a bucket, this limit is the length of each key's history.
    if !config.name.starts_with("KV_") {
        settings.push((
            "max_msgs_per_subject",
            limit(config.max_messages_per_subject),
        ));
    }
    settings
}

/// The settings of a topic that the server enforces.
#[derive(Clone, Copy)]
pub(crate) struct StreamLimits {
    pub(crate) partitions: u32,
    pub(crate) max_age: Option<Duration>,
    pub(crate) max_bytes: Option<u64>,
}

/// The stream of one partition. A record's offset is its sequence number minus one.
pub(super) struct PartitionStream {
    pub(super) stream: Stream,
    pub(super) subject: Subject,
}

impl PartitionStream {
    async fn open(
        server: &Server,
        topic: &str,
        partition: u32,
        limits: StreamLimits,
    ) -> Result<Self, StorageError> {
        const NO_LIMIT: i64 = -1;

        let subject = format!("ringlog.{topic}.{partition}");
        let max_bytes = match limits.max_bytes {
            Some(max_bytes) => max_bytes.try_into().unwrap_or(i64::MAX),
            None => NO_LIMIT,
        };

        // A stream that exists already keeps its own id.
        let metadata = [
            (PARTITIONS.to_owned(), limits.partitions.to_string()),
            (LOG_ID.to_owned(), unique_id()),
        ];
        let config = Config {
            name: format!("ringlog_{topic}_{partition}"),
            subjects: vec![subject.clone()],
            max_age: limits.max_age.unwrap_or_default(),
            max_bytes,
            deny_delete: true,
            metadata: metadata.into(),
            ..Config::default()
        };

        Ok(Self {
            stream: open_stream(server, config).await?,
            subject: subject.into(),
        })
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
        let name = self.name();
        let info = match self.stream.get_info().await {
            Ok(info) => info,
            Err(error) => return Err(request_failed(format!("query the stream `{name}`"), &error)),
        };

        // Without a leader, any replica answers, and its state may be old.
        let cluster = info.cluster.as_ref();
        if cluster.is_some_and(|cluster| cluster.leader.is_none()) {
            let details = format!("`{name}` has no leader");
            return Err(StorageError::new(Kind::Unreachable, details));
        }

        let log_id = info.config.metadata.get(LOG_ID);
        if log_id.is_none_or(|id| id != self.log_id()) {
            return Err(self.recreated());
        }

        // The first sequence number is zero if the stream has never had a message.
        let start = info.state.first_sequence.saturating_sub(1);
        Ok(start..info.state.last_sequence)
    }

    /// Returns the first offset from `offset` on that has a record.
    pub(super) async fn next_stored(&self, offset: u64) -> Result<Option<u64>, StorageError> {
        let result = self
            .stream
            .get_first_raw_message_by_subject(&self.subject, offset + 1)
            .await;
        let message = optional_message(&self.stream, result)?;

        Ok(message.map(|message| message.sequence - 1))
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
            let result = self.stream.get_raw_message(middle + 1).await;

            match optional_message(&self.stream, result)? {
                Some(message) if timestamp(message.time) >= time => offsets.end = middle,
                // Retention removes the oldest records, so a missing one counts as too early.
                _ => offsets.start = middle + 1,
            }
        }

        Ok(offsets.start)
    }
}

/// Everything that the server has for one topic.
pub(crate) struct Streams {
    pub(crate) topic: Arc<str>,
    pub(super) server: Server,
    pub(super) partitions: Vec<PartitionStream>,
    pub(super) dead_letters: Stream,
    /// The stream of the key-value bucket. Reading through it reaches the leader, whereas a
    /// key-value client may read an old value from any replica.
    bucket: Stream,
}

impl Streams {
    pub(super) async fn open(
        server: Server,
        topic: &str,
        limits: StreamLimits,
    ) -> Result<Self, StorageError> {
        // A process with other settings fails at the first partition, before it creates anything.
        let open_partition = |partition| PartitionStream::open(&server, topic, partition, limits);
        let mut partitions = vec![open_partition(0).await?];

        let others: Vec<_> = (1..limits.partitions).map(open_partition).collect();
        let others: Vec<_> = stream::iter(others).buffered(8).try_collect().await?;
        partitions.extend(others);

        let dead_letters = Config {
            name: format!("ringlog_{topic}_dead"),
            subjects: vec![format!("ringlog.{topic}.dead.*")],
            ..Config::default()
        };
        let bucket = Config {
            name: format!("KV_ringlog_{topic}"),
            subjects: vec![format!("$KV.ringlog_{topic}.>")],
            max_messages_per_subject: 1,
            discard: DiscardPolicy::New,
            allow_direct: true,
            allow_rollup: true,
            deny_delete: true,
            ..Config::default()
        };

        Ok(Self {
            topic: topic.into(),
            partitions,
            dead_letters: open_stream(&server, dead_letters).await?,
            bucket: open_stream(&server, bucket).await?,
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

    /// Returns the subject of a key in the bucket.
    pub(super) fn key(&self, group: &str, name: impl Display) -> Subject {
        format!("$KV.ringlog_{}.{group}.{name}", self.topic).into()
    }

    /// Returns the revision of a key, and its value unless it has none or has been deleted.
    pub(super) async fn read<T: DeserializeOwned>(
        &self,
        key: &Subject,
    ) -> Result<(u64, Option<T>), StorageError> {
        self.server.check_connected()?;

        let result = self.bucket.get_last_raw_message_by_subject(key).await;
        let Some(message) = optional_message(&self.bucket, result)? else {
            return Ok((NO_REVISION, None));
        };

        // Deleting a key stores a message without a payload.
        if message.payload.is_empty() {
            return Ok((message.sequence, None));
        }

        match serde_json::from_slice(&message.payload) {
            Ok(value) => Ok((message.sequence, Some(value))),
            Err(error) => Err(StorageError::new(
                Kind::Corrupt,
                format!("`{key}`: {error}"),
            )),
        }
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

        self.server.publish(key, message).await
    }
}
