//! The server's consumers through which ringlog reads. They are ephemeral, and take no
//! acknowledgements.

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull};
use async_nats::jetstream::stream::{ConsumerError, ConsumerErrorKind, Stream};

use super::server::request_failed;
use crate::error::{StorageError, StorageErrorKind};

/// Returns the settings of a consumer that starts at a sequence number.
pub(super) fn config(start_sequence: u64) -> pull::Config {
    pull::Config {
        deliver_policy: DeliverPolicy::ByStartSequence { start_sequence },
        ack_policy: AckPolicy::None,
        num_replicas: 1,
        memory_storage: true,
        ..pull::Config::default()
    }
}

/// Creates a consumer. `action` describes the read in errors.
pub(super) async fn create(
    stream: &Stream,
    mut config: pull::Config,
    action: &str,
) -> Result<PullConsumer, StorageError> {
    let mut created = stream.create_consumer(config.clone()).await;

    // An account can have a tier of limits for each number of replicas, and the server refuses a
    // consumer whose own number has none. The stream's number must have one.
    if created.as_ref().is_err_and(lacks_tier) {
        config.num_replicas = stream.cached_info().config.num_replicas;
        created = stream.create_consumer(config).await;
    }

    created.map_err(|error| creation_failed(action, &error))
}

fn lacks_tier(error: &ConsumerError) -> bool {
    let ConsumerErrorKind::JetStream(error) = error.kind() else {
        return false;
    };

    error.error_code() == ErrorCode::NO_LIMITS
}

fn creation_failed(action: &str, error: &ConsumerError) -> StorageError {
    // The client has the server's error in the kind, and not among the causes.
    let ConsumerErrorKind::JetStream(error) = error.kind() else {
        return request_failed(action, error);
    };
    if error.error_code() != ErrorCode::MAXIMUM_CONSUMERS_LIMIT {
        return request_failed(action, &error);
    }

    let details = format!(
        "failed to {action}: the stream has reached its limit on consumers, in which an abandoned \
         one counts for five request timeouts; raise `max_consumers` of the account or the stream"
    );
    StorageError::new(StorageErrorKind::Rejected, details)
}

/// Returns how many of `wanted` messages one request may ask for. The server gives each consumer
/// its `max_request_batch`, and refuses a larger request.
pub(super) fn limit_batch(consumer: &PullConsumer, wanted: usize) -> usize {
    match usize::try_from(consumer.cached_info().config.max_batch) {
        Ok(limit @ 1..) => wanted.min(limit),
        _ => wanted,
    }
}
