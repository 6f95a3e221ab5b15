//! Requests to the server, and the translation of their errors.

use std::collections::HashMap;
use std::error::Error as StdError;
use std::fmt::Display;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use async_nats::connection::State;
use async_nats::jetstream::context::{
    AccountErrorKind, ContextBuilder, CreateStreamError, CreateStreamErrorKind, GetStreamErrorKind,
    PublishAckFuture,
};
use async_nats::jetstream::message::PublishMessage;
use async_nats::jetstream::stream::{Config, Info, Stream};
use async_nats::jetstream::{self, Context, ErrorCode};
use async_nats::{Client, ConnectError, ConnectErrorKind, Subject};
use futures_util::TryStreamExt;
use tokio::time::sleep;

use super::config::JetStreamConfig;
use super::failover::Failover;
use super::tasks::POLL_INTERVAL;
use crate::error::storage::StorageErrorKind as Kind;
use crate::error::{Error, StorageError};
use crate::time::Timestamp;

/// On a cluster of older servers, two compare-and-sets of one revision can both succeed.
const MIN_VERSION: [u64; 3] = [2, 10, 27];

/// Converts the error of an attempt to connect.
pub(super) fn connect_failed(error: ConnectError) -> Error {
    use ConnectErrorKind::{Authentication, AuthorizationViolation, Configuration, ServerParse};

    let kind = match error.kind() {
        Configuration | ServerParse => {
            return Error::invalid("connect_options", error.to_string());
        }
        Authentication | AuthorizationViolation => Kind::Unauthorized,
        _ => Kind::Unreachable,
    };
    StorageError::new(kind, error).into()
}

/// Converts the error of a request. `action` completes the sentence "failed to ...".
pub(super) fn request_failed(
    action: impl Display,
    error: &(dyn StdError + 'static),
) -> StorageError {
    let kind = match api_error(error).map(jetstream::Error::error_code) {
        None => Kind::Unreachable,
        Some(ErrorCode::JETSTREAM_NOT_ENABLED | ErrorCode::JETSTREAM_NOT_ENABLED_FOR_ACCOUNT) => {
            Kind::JetStreamDisabled
        }
        // A cluster reports these while it elects a leader or creates a stream.
        Some(
            ErrorCode::CLUSTER_NOT_AVAILABLE
            | ErrorCode::STREAM_NOT_FOUND
            | ErrorCode::STREAM_NAME_EXIST
            | ErrorCode::STREAM_OFFLINE,
        ) => Kind::Unreachable,
        Some(_) => Kind::Rejected,
    };

    StorageError::new(kind, format_args!("failed to {action}: {error}"))
}

/// Returns the error for a message that the server counts but does not send (invariant 9).
pub(super) fn unreadable(stream: &Stream) -> StorageError {
    let name = &stream.cached_info().config.name;
    let details = format!("the server cannot read a message that `{name}` has; see its log");

    StorageError::new(Kind::Unreachable, details)
}

/// Fails if a stream has no leader. Any replica then answers a query, and its state may be old.
pub(super) fn check_leader(info: &Info) -> Result<(), StorageError> {
    let cluster = info.cluster.as_ref();
    if cluster.is_none_or(|cluster| cluster.leader.is_some()) {
        return Ok(());
    }

    let details = format!("`{}` has no leader", info.config.name);
    Err(StorageError::new(Kind::Unreachable, details))
}

/// Returns the server's own error, if it is among the causes.
fn api_error<'a>(error: &'a (dyn StdError + 'static)) -> Option<&'a jetstream::Error> {
    std::iter::successors(Some(error), |&error| error.source()).find_map(|e| e.downcast_ref())
}

/// Returns the sequence number in the reply to a message, or `None` after a conflict.
async fn read_ack(subject: &Subject, reply: PublishAckFuture) -> Result<Option<u64>, StorageError> {
    let ack = match reply.await {
        Ok(ack) => ack,
        Err(error) if is_conflict(&error) => return Ok(None),
        Err(error) => return Err(request_failed(format!("publish to `{subject}`"), &error)),
    };

    // A cluster can report a duplicate before it has stored the original.
    if ack.sequence == 0 {
        let details = "an earlier attempt is not stored yet";
        return Err(StorageError::new(Kind::Unreachable, details));
    }

    Ok(Some(ack.sequence))
}

/// Returns `true` if a compare-and-set has failed because the revision has changed.
fn is_conflict(error: &(dyn StdError + 'static)) -> bool {
    const CONFLICTS: [ErrorCode; 2] = [
        ErrorCode::STREAM_WRONG_LAST_SEQUENCE,
        ErrorCode::STREAM_WRONG_LAST_SEQUENCE_CONSTANT,
    ];

    api_error(error).is_some_and(|error| CONFLICTS.contains(&error.error_code()))
}

pub(super) fn timestamp(time: impl Into<SystemTime>) -> Timestamp {
    Timestamp::from(time.into())
}

#[derive(Clone)]
pub(super) struct Server {
    pub(super) client: Client,
    pub(super) context: Context,
    pub(super) config: JetStreamConfig,
    failover: Arc<Failover>,
}

impl Server {
    /// Checks that the server is recent enough, and that the client can use JetStream.
    pub(super) async fn connect(
        client: Client,
        config: JetStreamConfig,
    ) -> Result<Self, StorageError> {
        let prefix = match &config.domain {
            Some(domain) => format!("$JS.{domain}.API"),
            None => "$JS.API".into(),
        };

        // Each outbox limits its own publishes. A common limit would delay the heartbeats.
        let context = ContextBuilder::new()
            .api_prefix(prefix)
            .max_ack_inflight(1 << 24)
            .timeout(config.request_timeout)
            .ack_timeout(config.request_timeout)
            .build(client.clone());

        // The task ends with the connection's runtime.
        let failover = Arc::new(Failover::new(client.clone(), &config));
        tokio::spawn(failover.clone().run());

        let server = Self {
            client,
            context,
            config,
            failover,
        };
        server.retry(|| server.check_account()).await?;
        Ok(server)
    }

    async fn check_account(&self) -> Result<(), StorageError> {
        self.check_connected()?;
        self.check_version()?;

        let Err(error) = self.context.query_account().await else {
            return Ok(());
        };

        match (error.kind(), &self.config.domain) {
            (AccountErrorKind::JetStream(error), _) => {
                Err(request_failed("query the account", &error))
            }
            // A leaf node needs no JetStream of its own, and its link may be down for a while.
            (AccountErrorKind::JetStreamUnavailable, Some(domain)) => {
                let details = format!(
                    "no server answers for the domain `{domain}`; check its name and the leaf \
                     node's link"
                );
                Err(StorageError::new(Kind::Unreachable, details))
            }
            (AccountErrorKind::JetStreamUnavailable, None)
                if !self.client.server_info().jetstream =>
            {
                let details = "start the server with `--jetstream`";
                Err(StorageError::new(Kind::JetStreamDisabled, details))
            }
            _ => {
                let action = "query the account (the user needs permission for `$JS.API.INFO`)";
                Err(request_failed(action, &error))
            }
        }
    }

    /// Checks the server that the client is connected to now.
    pub(super) fn check_version(&self) -> Result<(), StorageError> {
        // A version can have a suffix, as in `2.11.0-RC.1`.
        let version = self.client.server_info().version;
        let numbers = version
            .split(['.', '-'])
            .map_while(|number| number.parse::<u64>().ok());
        if numbers.ge(MIN_VERSION) {
            return Ok(());
        }

        let [major, minor, patch] = MIN_VERSION;
        let details = format!("it has version {version}; {major}.{minor}.{patch} is needed");
        Err(StorageError::new(Kind::ServerTooOld, details))
    }

    /// Fails while the client is disconnected, because it would queue a request until it connects.
    pub(super) fn check_connected(&self) -> Result<(), StorageError> {
        if self.client.connection_state() == State::Connected {
            return Ok(());
        }

        let details = "the client is disconnected (the server is down, or rejects its credentials)";
        Err(StorageError::new(Kind::Unreachable, details))
    }

    /// Counts a failed request towards a move to another server, if that could help.
    pub(super) fn note_failure(&self, error: &StorageError) {
        // A client that is disconnected is already looking for a server.
        if error.kind() == Kind::Unreachable && self.check_connected().is_ok() {
            self.failover.note_failure();
        }
    }

    /// Repeats an operation while the server is unavailable, for up to the session timeout.
    pub(super) async fn retry<T, F>(&self, operation: impl Fn() -> F) -> Result<T, StorageError>
    where
        F: Future<Output = Result<T, StorageError>>,
    {
        let deadline = Instant::now() + self.config.session_timeout;

        loop {
            let error = match operation().await {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            self.note_failure(&error);

            if error.kind() != Kind::Unreachable || Instant::now() >= deadline {
                return Err(error);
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
        let reply = self.send(subject, message).await?;
        self.confirm(subject, reply).await
    }

    /// Waits for the reply to a message. This is the second half of [`publish`](Self::publish).
    pub(super) async fn confirm(
        &self,
        subject: &Subject,
        reply: PublishAckFuture,
    ) -> Result<Option<u64>, StorageError> {
        let result = read_ack(subject, reply).await;

        match &result {
            Ok(Some(_)) => self.failover.note_confirmed_write(),
            Ok(None) => {}
            Err(error) => self.note_failure(error),
        }
        result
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

    pub(super) async fn stream_names(&self) -> Result<Vec<String>, StorageError> {
        self.check_connected()?;

        let names = self.context.stream_names().try_collect().await;
        names.map_err(|error| request_failed("list the streams", &error))
    }

    /// Returns the number of a stream's messages for each subject that matches `pattern` and has any.
    pub(super) async fn subjects(
        &self,
        stream: &Stream,
        pattern: &str,
    ) -> Result<HashMap<String, usize>, StorageError> {
        self.check_connected()?;
        let failed = |error| request_failed(format_args!("list `{pattern}`"), &error);

        let counts = stream.info_with_subjects(pattern).await.map_err(failed)?;
        check_leader(&counts.info)?;
        counts.try_collect().await.map_err(failed)
    }

    /// Returns the number of a stream's messages that have a subject.
    pub(super) async fn count(&self, stream: &Stream, subject: &str) -> Result<u64, StorageError> {
        let counts = self.subjects(stream, subject).await?;

        Ok(counts.get(subject).map_or(0, |&count| count as u64))
    }

    /// Returns what the leader of a stream knows about it.
    pub(super) async fn stream_info(&self, stream: &Stream) -> Result<Info, StorageError> {
        let name = &stream.cached_info().config.name;
        let failed = |error| request_failed(format_args!("query the stream `{name}`"), &error);

        let info = stream.get_info().await.map_err(failed)?;
        check_leader(&info)?;
        Ok(info)
    }

    pub(super) async fn find_stream(&self, name: &str) -> Result<Option<Stream>, StorageError> {
        self.check_connected()?;

        let error = match self.context.get_stream(name).await {
            Ok(stream) => return Ok(Some(stream)),
            Err(error) => error,
        };

        let action = format_args!("open the stream `{name}`");
        match error.kind() {
            GetStreamErrorKind::JetStream(error) if is_not_found(&error) => Ok(None),
            GetStreamErrorKind::JetStream(error) => Err(request_failed(action, &error)),
            _ => Err(request_failed(action, &error)),
        }
    }

    /// Returns the stream, which is created with `config` if it does not exist. If the account
    /// requires a limit on the size of each stream, a new one gets `required_bytes`.
    pub(super) async fn get_or_create(
        &self,
        config: &Config,
        required_bytes: Option<i64>,
    ) -> Result<Stream, StorageError> {
        if let Some(stream) = self.find_stream(&config.name).await? {
            return Ok(stream);
        }

        let mut created = self.context.create_stream(config.clone()).await;
        let lacks_limit = created.as_ref().is_err_and(needs_limit);
        if let Some(max_bytes) = required_bytes.filter(|_| lacks_limit) {
            let limited = Config {
                max_bytes,
                ..config.clone()
            };
            created = self.context.create_stream(limited).await;
        }

        created.map_err(|error| change_failed("create", &config.name, &error))
    }

    pub(super) async fn update_stream(&self, config: &Config) -> Result<(), StorageError> {
        self.check_connected()?;

        let updated = self.context.update_stream(config).await;
        updated
            .map(drop)
            .map_err(|error| change_failed("change", &config.name, &error))
    }

    /// Deletes a stream, unless it is already gone.
    pub(super) async fn delete_stream(&self, name: &str) -> Result<(), StorageError> {
        self.check_connected()?;

        let Err(error) = self.context.delete_stream(name).await else {
            return Ok(());
        };

        let action = format_args!("delete the stream `{name}`");
        match error.kind() {
            GetStreamErrorKind::JetStream(error) if is_not_found(&error) => Ok(()),
            GetStreamErrorKind::JetStream(error) => Err(request_failed(action, &error)),
            _ => Err(request_failed(action, &error)),
        }
    }
}

fn is_not_found(error: &jetstream::Error) -> bool {
    error.error_code() == ErrorCode::STREAM_NOT_FOUND
}

fn needs_limit(error: &CreateStreamError) -> bool {
    let CreateStreamErrorKind::JetStream(error) = error.kind() else {
        return false;
    };

    error.error_code() == ErrorCode::STREAM_MAX_BYTES_REQUIRED
}

/// Converts the error of a request to create or to change a stream.
fn change_failed(verb: &str, name: &str, error: &CreateStreamError) -> StorageError {
    let action = format_args!("{verb} the stream `{name}`");

    match error.kind() {
        CreateStreamErrorKind::JetStream(error) => request_failed(action, &error),
        _ => request_failed(action, error),
    }
}
