//! The topic, the group and the worker.

use std::time::Duration;

use ringlog::config::RetentionPolicy;
use ringlog::future::OwnedRecord;
use ringlog::{
    Broker, CancellationToken, DeliveryOrder, Error, Failure, Group, GroupConfig, RetryPolicy,
    Topic, TopicConfig,
};
use serde::{Deserialize, Serialize};
use tokio::task::JoinHandle;

/// The most calls to endpoints at once.
pub const CONCURRENCY: usize = 50;

/// The delay doubles from 2 seconds to an hour. The last attempt comes after about 12 hours.
pub const RETRY: RetryPolicy = RetryPolicy::exponential(23, Duration::from_secs(2))
    .max_delay(Duration::from_secs(3600))
    .jitter(0.1);

/// An event that waits for a retry keeps the later ones on disk, so this must hold the events of those
/// 12 hours. Beyond it, the service refuses new events.
const MAX_DISK_BYTES: u64 = 4 << 30;

/// Something that a customer must be told.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Event {
    /// The events of one customer are delivered in order.
    pub customer: String,
    /// The endpoint, which receives `data` in a `POST` request.
    pub url: String,
    /// The body of that request.
    pub data: serde_json::Value,
}

/// The handles of the service's topic and group.
#[derive(Clone, Debug)]
pub struct Webhooks {
    /// The events that have been accepted.
    pub events: Topic<Event>,
    /// The group that delivers them.
    pub group: Group<Event>,
}

impl Webhooks {
    /// Declares the topic and the group, which resume if the broker's directory has them.
    pub fn open(broker: &Broker) -> Result<Self, Error> {
        let config = TopicConfig::<Event>::new()
            .durable()
            .retention(RetentionPolicy::Unacked)
            .max_disk_bytes(MAX_DISK_BYTES)
            .key(|event| &event.customer)
            .block_when_full(Duration::from_secs(1));
        let events = broker.create_topic("events", config)?;

        // In key order, a customer whose endpoint is down delays no other customer, until
        // `max_waiting` events are waiting.
        let config = GroupConfig::earliest()
            .order(DeliveryOrder::Key)
            .retry(RETRY);
        let group = events.group("webhooks", config)?;

        Ok(Self { events, group })
    }

    /// Spawns the task that passes each event to `deliver`. Once `stop` is cancelled, it finishes its
    /// current calls and ends.
    pub fn spawn_worker<F>(
        &self,
        stop: CancellationToken,
        deliver: impl FnMut(OwnedRecord<Event>) -> F + Send + 'static,
    ) -> Result<JoinHandle<Result<(), Error>>, Error>
    where
        F: Future<Output = Result<(), Failure>> + Send + 'static,
    {
        let consumer = self.group.consumer("worker")?.with_cancellation(stop);

        Ok(tokio::spawn(consumer.run(CONCURRENCY, deliver)))
    }
}
