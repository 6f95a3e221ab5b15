//! The server's consumers through which ringlog reads. They are ephemeral, and take no
//! acknowledgements.

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull};
use async_nats::jetstream::stream::{ConsumerErrorKind, Stream};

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
    config: pull::Config,
    action: &str,
) -> Result<PullConsumer, StorageError> {
    let error = match stream.create_consumer(config).await {
        Ok(consumer) => return Ok(consumer),
        Err(error) => error,
    };

    // The client has the server's error in the kind, and not among the causes.
    let ConsumerErrorKind::JetStream(error) = error.kind() else {
        return Err(request_failed(action, &error));
    };
    if error.error_code() != ErrorCode::MAXIMUM_CONSUMERS_LIMIT {
        return Err(request_failed(action, &error));
    }

    let details = format!(
        "failed to {action}: the stream has reached its limit on consumers, in which an abandoned \
         one counts for five request timeouts; raise `max_consumers` of the account or the stream"
    );
    Err(StorageError::new(StorageErrorKind::Rejected, details))
}

/// Returns how many of `wanted` messages one request may ask for. The server gives each consumer
/// its `max_request_batch`, and refuses a larger request.
pub(super) fn limit_batch(consumer: &PullConsumer, wanted: usize) -> usize {
    match usize::try_from(consumer.cached_info().config.max_batch) {
        Ok(limit @ 1..) => wanted.min(limit),
        _ => wanted,
    }
}
