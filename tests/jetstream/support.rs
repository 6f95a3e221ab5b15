//! Records, waits and a plain NATS client that the test modules share.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use async_nats::jetstream::{self, stream};
use async_nats::{Client, ConnectOptions};
use ringlog::TopicConfig;
use ringlog::codec::{Codec, CodecError};
use ringlog::config::BrokerConfig;
use ringlog::error::StorageErrorKind;
use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::stats::RedriveReport;
use ringlog::{
    Broker, CloseError, CloseReport, Consumer, DeadLetter, DeliveryOrder, Error, Group,
    GroupConfig, Position, Receipt, RetryPolicy,
};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::nats::{self, Server};

pub(crate) type TestResult<T = ()> = anyhow::Result<T>;

/// The time after which a test is considered to hang.
pub(crate) const WATCHDOG: Duration = Duration::from_secs(60);

/// The session timeout of a process that a test disconnects.
pub(crate) const SHORT_SESSION: Duration = Duration::from_secs(2);

pub(crate) const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) const fn at(partition: u32, offset: u64) -> Position {
    Position { partition, offset }
}

/// A record whose `id` rises in the order of publishing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Event {
    pub(crate) id: u64,
    pub(crate) key: u64,
}

pub(crate) const fn event(id: u64) -> Event {
    Event { id, key: id % 16 }
}

pub(crate) fn events(ids: impl IntoIterator<Item = u64>) -> Vec<Event> {
    ids.into_iter().map(event).collect()
}

/// Asserts that `received` has the events `0..count`, each once, and each key's events in order.
#[track_caller]
pub(crate) fn assert_once_in_key_order(received: &[Event], count: u64) {
    let by_key = |events: &[Event]| {
        let mut ids = BTreeMap::<u64, Vec<u64>>::new();
        events
            .iter()
            .for_each(|event| ids.entry(event.key).or_default().push(event.id));
        ids
    };
    assert_eq!(by_key(received), by_key(&events(0..count)));
}

pub(crate) struct Json;

impl Codec<Event> for Json {
    fn name(&self) -> &str {
        "json"
    }

    fn encode(&self, value: &Event, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        Ok(serde_json::to_writer(buffer, value)?)
    }

    fn decode(&self, bytes: &[u8]) -> Result<Event, CodecError> {
        Ok(serde_json::from_slice(bytes)?)
    }
}

/// Returns the settings of a keyed topic, without a codec. Its publishes do not wait for the server,
/// so that a test can make them during an outage.
pub(crate) fn keyed(partitions: u32) -> TopicConfig<Event> {
    keyed_and_waiting(partitions).manual_confirm()
}

/// Returns the settings of a keyed topic whose publishes wait for the server, without a codec.
pub(crate) fn keyed_and_waiting(partitions: u32) -> TopicConfig<Event> {
    TopicConfig::<Event>::new()
        .partitions(partitions)
        .key(|event| &event.key)
        .block_when_full(WATCHDOG)
}

/// Returns the settings of a group that retries a failed record after an hour.
pub(crate) fn hourly(order: DeliveryOrder) -> GroupConfig<Event> {
    GroupConfig::earliest()
        .order(order)
        .retry(RetryPolicy::fixed(5, Duration::from_hours(1)))
}

/// Polls `condition` until it is true.
pub(crate) async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    let start = Instant::now();
    while !condition().await {
        assert!(
            start.elapsed() < WATCHDOG,
            "timed out waiting until {description}"
        );
        tokio::time::sleep(millis(5)).await;
    }
}

/// Runs a test, and fails it if it hangs.
///
/// The test's body has a thread of its own, so it can block without stopping the runtime.
pub(crate) fn run(test: impl Future<Output = TestResult>) {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(2).enable_all().build().unwrap();
    let result = runtime.block_on(async { tokio::time::timeout(2 * WATCHDOG, test).await });
    result.expect("the test timed out").unwrap();
}

/// Returns the options of a client that reconnects quickly.
pub(crate) fn connect_options() -> ConnectOptions {
    ConnectOptions::new()
        .connection_timeout(WATCHDOG)
        .reconnect_delay_callback(|_| millis(10))
}

pub(crate) fn broker_config() -> BrokerConfig {
    BrokerConfig::new().close_idle_timeout(WATCHDOG)
}

/// Returns settings whose session outlasts the test, however slow the machine is.
pub(crate) fn settings(name: &str) -> JetStreamConfig {
    let config = JetStreamConfig::new()
        .connect_options(connect_options())
        .process_name(name);
    config
        .session_timeout(5 * WATCHDOG)
        .request_timeout(Duration::from_secs(10))
}

/// Returns the settings of a process whose requests a test causes to be lost.
pub(crate) fn short_timeouts(name: &str) -> JetStreamConfig {
    JetStreamConfig::new()
        .connect_options(connect_options())
        .process_name(name)
        .session_timeout(SHORT_SESSION)
}

/// Returns the usual server, and the newest one if it is installed. Only the newest one closes a
/// leaf's link after a message that exceeds `max_payload`.
pub(crate) fn binaries() -> Vec<PathBuf> {
    let newest = nats::install_dir().join("new/nats-server");
    if !newest.exists() {
        eprintln!("skipped the newest server; `scripts/install-nats --new` provides it on Debian");
        return vec![nats::binary()];
    }

    vec![nats::binary(), newest]
}

pub(crate) fn on_hub(config: JetStreamConfig) -> JetStreamConfig {
    config.domain("hub").replicas(1)
}

/// Repeats a step of a test's setup while it times out, as it can on a loaded machine if the test
/// needs a short request timeout.
pub(crate) async fn retry_timeouts<T>(
    mut step: impl AsyncFnMut() -> Result<T, Error>,
) -> Result<T, Error> {
    let start = Instant::now();
    loop {
        let attempt = Instant::now();
        let result = step().await;

        let is_unreachable = match &result {
            Err(Error::Storage(error)) => error.kind() == StorageErrorKind::Unreachable,
            _ => false,
        };

        // An error that comes sooner than any request timeout of the tests is a real one.
        let timed_out = is_unreachable && attempt.elapsed() >= millis(500);
        if !timed_out || start.elapsed() > WATCHDOG {
            return result;
        }
    }
}

pub(crate) async fn connect(url: &str, config: JetStreamConfig) -> TestResult<Broker> {
    let broker = Broker::with_config(broker_config());
    retry_timeouts(async || broker.connect_async(url, config.clone()).await).await?;
    Ok(broker)
}

/// Opens the topic `t` with the JSON codec.
pub(crate) async fn open(
    broker: &Broker,
    config: TopicConfig<Event>,
) -> Result<RemoteTopic<Event>, Error> {
    let config = config.durable_with(Json);
    retry_timeouts(async || broker.remote_topic_async("t", config.clone()).await).await
}

/// Declares the group `g`, which starts at the earliest record.
pub(crate) async fn declare_group(topic: &RemoteTopic<Event>) -> Result<Group<Event>, Error> {
    retry_timeouts(async || topic.group_async("g", GroupConfig::earliest()).await).await
}

/// Publishes consecutive events in order, and waits until they are confirmed.
///
/// A record that waits for an earlier one with its key can be overtaken by records with other keys,
/// so this flushes before a key repeats.
pub(crate) async fn publish(
    topic: &RemoteTopic<Event>,
    ids: impl IntoIterator<Item = u64>,
) -> TestResult {
    for id in ids {
        if event(id).key == 0 {
            topic.flush_async().await?;
        }
        drop(topic.publish_async(event(id)).await?);
    }
    Ok(topic.flush_async().await?)
}

/// Receives one record without settling it.
pub(crate) async fn receive(consumer: &mut Consumer<Event>) -> TestResult<(u64, Receipt)> {
    let batch = consumer.recv_async(1).await?;
    let id = batch.iter().next().unwrap().id;
    Ok((id, batch.detach()))
}

/// Receives and acknowledges `count` records, and returns their ids.
pub(crate) async fn consume(consumer: &mut Consumer<Event>, count: usize) -> TestResult<Vec<u64>> {
    let mut ids = Vec::new();
    while ids.len() < count {
        let batch = consumer.recv_async(count - ids.len()).await?;
        ids.extend(batch.iter().map(|event| event.id));
        batch.ack()?;
    }
    Ok(ids)
}

pub(crate) type CloseResult = Result<CloseReport, CloseError>;

/// Access to the report of a close, whether or not that was clean.
pub(crate) trait CloseResultExt {
    fn report(&self) -> &CloseReport;

    fn into_report(self) -> CloseReport;
}

impl CloseResultExt for CloseResult {
    fn report(&self) -> &CloseReport {
        self.as_ref().unwrap_or_else(CloseError::report)
    }

    fn into_report(self) -> CloseReport {
        self.unwrap_or_else(CloseError::into_report)
    }
}

#[track_caller]
pub(crate) fn assert_clean(result: CloseResult) {
    let report = result.report();
    assert!(
        report.is_drained() && report.store_errors.is_empty(),
        "{report}"
    );
}

#[track_caller]
pub(crate) fn storage_kind<T: Debug>(result: Result<T, Error>) -> StorageErrorKind {
    match result {
        Err(Error::Storage(error)) => error.kind(),
        other => panic!("expected a storage error, got {other:?}"),
    }
}

#[track_caller]
pub(crate) fn assert_invalid<T: Debug>(result: Result<T, Error>, expected: &str) {
    let is_invalid =
        matches!(&result, Err(Error::InvalidConfig { field, .. }) if *field == expected);
    assert!(
        is_invalid,
        "expected {expected} to be invalid, got {result:?}"
    );
}

/// A plain client that reads and changes the server's state by the documented layout.
pub(crate) struct Admin {
    pub(crate) client: Client,
    pub(crate) context: jetstream::Context,
}

impl Admin {
    pub(crate) async fn connect(server: &Server) -> TestResult<Self> {
        let client = connect_options().connect(server.url()).await?;
        let mut context = jetstream::new(client.clone());
        context.set_timeout(WATCHDOG);
        Ok(Self { client, context })
    }

    pub(crate) async fn state(&self, stream: &str) -> TestResult<stream::State> {
        Ok(self
            .context
            .get_stream(stream)
            .await?
            .cached_info()
            .state
            .clone())
    }

    /// Returns the JSON bodies of a stream's messages.
    pub(crate) async fn events(&self, stream: &str) -> TestResult<Vec<Event>> {
        let stream = self.context.get_stream(stream).await?;
        let mut events = Vec::new();
        for sequence in 1..=stream.cached_info().state.last_sequence {
            events.push(serde_json::from_slice(
                &stream.get_raw_message(sequence).await?.payload,
            )?);
        }
        Ok(events)
    }

    /// Publishes events without waiting for each one, and then waits until the stream has them.
    pub(crate) async fn fill(&self, subject: &'static str, ids: Range<u64>) -> TestResult {
        for chunk in events(ids).chunks(1000) {
            let mut replies = Vec::new();
            for event in chunk {
                let body = serde_json::to_vec(event)?;
                replies.push(self.context.publish(subject, body.into()).await?);
            }
            for reply in replies {
                reply.await?;
            }
        }
        Ok(())
    }

    /// Changes the settings of a stream, and returns the previous ones.
    pub(crate) async fn update(
        &self,
        stream: &str,
        change: impl FnOnce(&mut stream::Config),
    ) -> TestResult<stream::Config> {
        let previous = self
            .context
            .get_stream(stream)
            .await?
            .cached_info()
            .config
            .clone();
        let mut config = previous.clone();
        change(&mut config);
        self.context.update_stream(config).await?;
        Ok(previous)
    }

    /// Replaces a stream with an empty one that has the same settings and metadata.
    pub(crate) async fn recreate(&self, stream: &str) -> TestResult {
        let config = self
            .context
            .get_stream(stream)
            .await?
            .cached_info()
            .config
            .clone();
        self.context.delete_stream(stream).await?;
        self.context.create_stream(config).await?;
        Ok(())
    }

    /// Makes publishes to a stream fail until the returned settings are restored.
    pub(crate) async fn disable(&self, stream: &str) -> TestResult<stream::Config> {
        self.update(stream, |config| config.subjects = vec!["disabled".into()])
            .await
    }

    /// Returns the offset that a group has committed in the first partition of the topic `t`.
    pub(crate) async fn committed(&self, group: &str) -> TestResult<u64> {
        Ok(self.entry(&format!("{group}.0")).await?["committed"]
            .as_u64()
            .unwrap())
    }

    /// Returns an entry of the bucket of the topic `t`.
    pub(crate) async fn entry(&self, key: &str) -> TestResult<Value> {
        let stream = self.context.get_stream("KV_ringlog_t").await?;
        let subject = format!("$KV.ringlog_t.{key}");
        let message = stream.get_last_raw_message_by_subject(&subject).await?;
        Ok(serde_json::from_slice(&message.payload)?)
    }

    /// Replaces such an entry, whatever its revision is.
    pub(crate) async fn write_entry(&self, key: &str, entry: &Value) -> TestResult {
        let subject = format!("$KV.ringlog_t.{key}");
        let json = serde_json::to_vec(entry)?;

        self.context.publish(subject, json.into()).await?.await?;
        Ok(())
    }
}

/// Deletes all of a group's dead letters, and returns them.
pub(crate) async fn take_dead_letters(group: &Group<Event>) -> TestResult<Vec<DeadLetter<Event>>> {
    let all = group.dead_letters_async(None, usize::MAX).await?;
    let ids = all.iter().flat_map(DeadLetter::id);

    assert_eq!(group.delete_dead_letters_async(ids).await?, all.len());
    Ok(all)
}

/// Redrives all of a group's dead letters.
pub(crate) async fn redrive_all<T>(group: &Group<T>) -> TestResult<RedriveReport>
where
    T: Send + Sync + 'static,
{
    let all = group.dead_letters_async(None, usize::MAX).await?;

    Ok(group
        .redrive_async(all.iter().flat_map(DeadLetter::id))
        .await?)
}
