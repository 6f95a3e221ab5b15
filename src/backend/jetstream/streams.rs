//! The requests to the server, and the streams and the bucket that hold a topic.

use std::error::Error as StdError;
use std::fmt::Display;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use async_nats::connection::State;
use async_nats::jetstream::context::{
    AccountErrorKind, ContextBuilder, CreateStreamErrorKind, GetStreamErrorKind, PublishAckFuture,
};
use async_nats::jetstream::message::{PublishMessage, StreamMessage};
use async_nats::jetstream::stream::{
    Config, DiscardPolicy, RawMessageError, RawMessageErrorKind, Stream,
};
use async_nats::jetstream::{self, Context, ErrorCode};
use async_nats::{Client, ConnectError, ConnectErrorKind, Subject};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::sleep;
use xxhash_rust::xxh3::xxh3_64;

use super::config::JetStreamConfig;
use super::tasks::{POLL_INTERVAL, unique_id};
use crate::time::Timestamp;
use crate::types::error::Error;
use crate::types::policy::StartAt;
use crate::types::storage::{StorageError, StorageErrorKind as Kind};

/// On a cluster of older servers, two compare-and-sets of one revision can both succeed.
const MIN_VERSION: [u64; 3] = [2, 10, 27];

/// The metadata of a partition's stream: the topic's number of partitions, and a random id that
/// distinguishes the stream from an earlier one with the same name.
const PARTITIONS: &str = "ringlog.partitions";
const LOG_ID: &str = "ringlog.log_id";

impl From<ConnectError> for Error {
    fn from(error: ConnectError) -> Self {
        use ConnectErrorKind::{
            Authentication, AuthorizationViolation, Configuration, ServerParse,
        };
        let kind = match error.kind() {
            Configuration | ServerParse => return Self::invalid("client", error.to_string()),
            Authentication | AuthorizationViolation => Kind::Unauthorized,
            _ => Kind::Unreachable,
        };
        StorageError::new(kind, error).into()
    }
}

/// Converts the error of a request. `action` completes the sentence "failed to ...".
pub(super) fn request_failed(
    action: impl Display,
    error: &(dyn StdError + 'static),
) -> StorageError {
    let kind = match api_error(error).map(|error| (error.error_code(), error.code())) {
        Some((ErrorCode::JETSTREAM_NOT_ENABLED, _)) => Kind::JetStreamDisabled,
        Some((ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT, _)) => Kind::JetStreamDisabled,
        // A cluster reports these while it elects a leader or creates a stream.
        Some((ErrorCode::CLUSTER_NOT_AVAILABLE | ErrorCode::STREAM_NOT_FOUND, _)) => {
            Kind::Unreachable
        }
        Some((ErrorCode::STREAM_NAME_EXIST | ErrorCode::STREAM_OFFLINE, _)) | None => {
            Kind::Unreachable
        }
        Some(_) => Kind::Rejected,
    };
    StorageError::new(kind, format_args!("failed to {action}: {error}"))
}

/// Returns the server's own error, if it is among the causes.
fn api_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a jetstream::Error> {
    std::iter::successors(Some(error), |&error| error.source()).find_map(|e| e.downcast_ref())
}

/// Returns `None` if the stream has no such message.
pub(super) fn optional_message(
    stream: &Stream,
    result: Result<StreamMessage, RawMessageError>,
) -> Result<Option<StreamMessage>, StorageError> {
    let action = format_args!("read from `{}`", stream.cached_info().config.name);
    result.map(Some).or_else(|error| match error.kind() {
        RawMessageErrorKind::NoMessageFound => Ok(None),
        RawMessageErrorKind::JetStream(error) => Err(request_failed(action, &error)),
        _ => Err(request_failed(action, &error)),
    })
}

/// Waits for the reply to a message. This is the second half of [`Server::publish`].
pub(super) async fn confirm(
    subject: &Subject,
    reply: PublishAckFuture,
) -> Result<Option<u64>, StorageError> {
    const CONFLICTS: [ErrorCode; 2] = [
        ErrorCode::STREAM_WRONG_LAST_SEQUENCE,
        ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT,
    ];
    match reply.await {
        // A cluster can report a duplicate before it has stored the original.
        Ok(ack) if ack.sequence == 0 => Err(StorageError::new(
            Kind::Unreachable,
            "an earlier attempt is not stored yet",
        )),
        Ok(ack) => Ok(Some(ack.sequence)),
        Err(e) if api_error(&e).is_some_and(|e| CONFLICTS.contains(&e.error_code())) => Ok(None),
        Err(error) => Err(request_failed(
            format_args!("publish to `{subject}`"),
            &error,
        )),
    }
}

pub(super) fn timestamp(time: impl Into<SystemTime>) -> Timestamp {
    let since_epoch = time.into().duration_since(SystemTime::UNIX_EPOCH);
    Timestamp::ZERO.saturating_add(since_epoch.unwrap_or_default())
}

#[derive(Clone)]
pub(super) struct Server {
    pub(super) client: Client,
    context: Context,
    pub(super) config: JetStreamConfig,
}

impl Server {
    /// Checks that the server is recent enough, and that the client can use JetStream.
    pub(super) async fn connect(
        client: Client,
        config: JetStreamConfig,
    ) -> Result<Self, StorageError> {
        // Each outbox limits its own publishes. A common limit would delay the heartbeats.
        let builder = ContextBuilder::new().max_ack_inflight(1 << 24);
        let timeout = config.request_timeout;
        let context = builder
            .timeout(timeout)
            .ack_timeout(timeout)
            .build(client.clone());
        let server = Self {
            client,
            context,
            config,
        };
        server.retry(|| server.check_account()).await?;
        Ok(server)
    }

    async fn check_account(&self) -> Result<(), StorageError> {
        self.check_connected()?;
        self.check_version()?;
        let action = "query the account (the user needs permission for `$JS.API.>`)";
        self.context
            .query_account()
            .await
            .map(drop)
            .map_err(|error| match error.kind() {
                AccountErrorKind::JetStream(error) => request_failed("query the account", &error),
                AccountErrorKind::JetStreamUnavailable if !self.client.server_info().jetstream => {
                    StorageError::new(
                        Kind::JetStreamDisabled,
                        "start the server with `--jetstream`",
                    )
                }
                _ => request_failed(action, &error),
            })
    }

    /// Checks the server that the client is connected to now.
    pub(super) fn check_version(&self) -> Result<(), StorageError> {
        let version = self.client.server_info().version;
        let numbers = version
            .split(['.', '-'])
            .map_while(|number| number.parse::<u64>().ok());
        let [major, minor, patch] = MIN_VERSION;
        let details = format_args!("it has version {version}; {major}.{minor}.{patch} is needed");
        if numbers.ge(MIN_VERSION) {
            return Ok(());
        }
        Err(StorageError::new(Kind::ServerTooOld, details))
    }

    /// Fails while the client is disconnected, because it would queue a request until it connects.
    fn check_connected(&self) -> Result<(), StorageError> {
        let details = "the client is disconnected (the server is down, or rejects its credentials)";
        match self.client.connection_state() {
            State::Connected => Ok(()),
            _ => Err(StorageError::new(Kind::Unreachable, details)),
        }
    }

    /// Repeats an operation while the server is unavailable, for up to the session timeout.
    pub(super) async fn retry<T, F>(&self, operation: impl Fn() -> F) -> Result<T, StorageError>
    where
        F: Future<Output = Result<T, StorageError>>,
    {
        let deadline = Instant::now() + self.config.session_timeout;
        loop {
            match operation().await {
                Err(error) if error.kind() == Kind::Unreachable && Instant::now() < deadline => {}
                result => return result,
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Publishes a message once, and returns its sequence number. The result is `None` if a
    /// compare-and-set fails because the revision has changed.
    pub(super) async fn publish(
        &self,
        subject: &Subject,
        message: PublishMessage,
    ) -> Result<Option<u64>, StorageError> {
        confirm(subject, self.send(subject, message).await?).await
    }

    /// Passes a message to the client. This is the first half of [`publish`](Self::publish).
    pub(super) async fn send(
        &self,
        subject: &Subject,
        message: PublishMessage,
    ) -> Result<PublishAckFuture, StorageError> {
        self.check_connected()?;
        let result = self.context.send_publish(subject.clone(), message).await;
        result.map_err(|error| request_failed(format_args!("publish to `{subject}`"), &error))
    }

    /// Returns the stream, which is created with `config` if it does not exist.
    async fn get_or_create(&self, config: &Config) -> Result<Stream, StorageError> {
        self.check_connected()?;
        let (name, result) = (&config.name, self.context.get_stream(&config.name).await);
        let failed = |error: &(dyn StdError + 'static)| {
            request_failed(format_args!("open the stream `{name}`"), error)
        };
        match result.map_err(|error| (error.kind(), error)) {
            Ok(stream) => return Ok(stream),
            Err((GetStreamErrorKind::JetStream(error), _)) => {
                if error.error_code() != ErrorCode::STREAM_NOT_FOUND {
                    return Err(failed(&error));
                }
            }
            Err((_, error)) => return Err(failed(&error)),
        }
        self.context
            .create_stream(config.clone())
            .await
            .map_err(|error| match error.kind() {
                CreateStreamErrorKind::JetStream(error) => failed(&error),
                _ => failed(&error),
            })
    }

    /// Returns a stream that has the settings in `config` which matter to ringlog.
    async fn open_stream(&self, mut config: Config) -> Result<Stream, StorageError> {
        let default_replicas = if self.client.server_info().cluster.is_some() {
            3
        } else {
            1
        };
        config.num_replicas = self.config.replicas.unwrap_or(default_replicas);
        let stream = self.retry(|| self.get_or_create(&config)).await?;
        for ((setting, wanted), (_, actual)) in required_settings(&config)
            .into_iter()
            .zip(required_settings(&stream.cached_info().config))
        {
            if wanted != actual {
                let kind = if setting == PARTITIONS {
                    Kind::PartitionCount
                } else {
                    Kind::SettingsMismatch
                };
                let details = format!("`{}` has {setting} = {actual}, not {wanted}", config.name);
                return Err(StorageError::new(kind, details));
            }
        }
        Ok(stream)
    }
}

/// Returns the settings that an existing stream must have. An operator may change the others.
fn required_settings(config: &Config) -> Vec<(&'static str, String)> {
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
        let info = self.stream.get_info().await;
        let info =
            info.map_err(|e| request_failed(format_args!("query the stream `{name}`"), &e))?;
        // Without a leader, any replica answers, and its state may be old.
        if info
            .cluster
            .as_ref()
            .is_some_and(|cluster| cluster.leader.is_none())
        {
            return Err(StorageError::new(
                Kind::Unreachable,
                format_args!("`{name}` has no leader"),
            ));
        }
        if info
            .config
            .metadata
            .get(LOG_ID)
            .is_none_or(|id| id != self.log_id())
        {
            return Err(self.recreated());
        }
        Ok(info.state.first_sequence.saturating_sub(1)..info.state.last_sequence)
    }

    /// Returns the first offset from `offset` on that has a record.
    pub(super) async fn next_stored(&self, offset: u64) -> Result<Option<u64>, StorageError> {
        let next = self
            .stream
            .get_first_raw_message_by_subject(&self.subject, offset + 1)
            .await;
        Ok(optional_message(&self.stream, next)?.map(|message| message.sequence - 1))
    }

    /// Returns the offset of a start or seek target.
    pub(super) async fn resolve(&self, target: StartAt) -> Result<u64, StorageError> {
        let Range { mut start, mut end } = self.bounds().await?;
        let time = match target {
            StartAt::Earliest | StartAt::Committed => return Ok(start),
            StartAt::Latest => return Ok(end),
            StartAt::Offset(offset) => return Ok(offset.min(end).max(start)),
            StartAt::LastN(count) => return Ok(end.saturating_sub(count).max(start)),
            StartAt::Time(time) => time,
        };
        while start < end {
            let middle = start.midpoint(end);
            match optional_message(&self.stream, self.stream.get_raw_message(middle + 1).await)? {
                Some(message) if timestamp(message.time) >= time => end = middle,
                _ => start = middle + 1,
            }
        }
        Ok(start)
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
        let config = |name, subject| Config {
            name,
            subjects: vec![subject],
            ..Config::default()
        };
        let open_partition = async |partition: u32| {
            let subject = format!("ringlog.{topic}.{partition}");
            let metadata = [
                (PARTITIONS, limits.partitions.to_string()),
                (LOG_ID, unique_id()),
            ];
            let config = Config {
                max_age: limits.max_age.unwrap_or_default(),
                max_bytes: limits
                    .max_bytes
                    .map_or(-1, |max| max.try_into().unwrap_or(i64::MAX)),
                deny_delete: true,
                metadata: metadata.map(|(key, value)| (key.to_owned(), value)).into(),
                ..config(format!("ringlog_{topic}_{partition}"), subject.clone())
            };
            let stream = server.open_stream(config).await?;
            Ok::<_, StorageError>(PartitionStream {
                stream,
                subject: subject.into(),
            })
        };
        // A process with other settings fails at the first partition, before it creates anything.
        let mut partitions = vec![open_partition(0).await?];
        let others: Vec<_> = (1..limits.partitions).map(&open_partition).collect();
        partitions.extend(
            stream::iter(others)
                .buffered(8)
                .try_collect::<Vec<_>>()
                .await?,
        );
        let dead_letters = config(
            format!("ringlog_{topic}_dead"),
            format!("ringlog.{topic}.dead.*"),
        );
        let bucket = Config {
            max_messages_per_subject: 1,
            discard: DiscardPolicy::New,
            allow_direct: true,
            allow_rollup: true,
            deny_delete: true,
            ..config(
                format!("KV_ringlog_{topic}"),
                format!("$KV.ringlog_{topic}.>"),
            )
        };
        Ok(Self {
            topic: topic.into(),
            partitions,
            dead_letters: server.open_stream(dead_letters).await?,
            bucket: server.open_stream(bucket).await?,
            server,
        })
    }

    /// Returns a hash of the ids of the partitions' streams.
    pub(crate) fn log_id(&self) -> u64 {
        xxh3_64(String::from_iter(self.partitions.iter().map(PartitionStream::log_id)).as_bytes())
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
        let message = optional_message(
            &self.bucket,
            self.bucket.get_last_raw_message_by_subject(key).await,
        )?;
        let Some(StreamMessage {
            sequence, payload, ..
        }) = message
        else {
            return Ok((0, None));
        };
        let value = (!payload.is_empty())
            .then(|| serde_json::from_slice(&payload))
            .transpose();
        let corrupt = |error| StorageError::new(Kind::Corrupt, format_args!("`{key}`: {error}"));
        Ok((sequence, value.map_err(corrupt)?))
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
        let message = PublishMessage::build().payload(json.into());
        self.server
            .publish(key, message.expected_last_subject_sequence(revision))
            .await
    }
}
