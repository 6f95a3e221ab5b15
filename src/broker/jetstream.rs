//! The methods of brokers, and the handles of topics and groups, that need the `jetstream` feature.

use std::collections::HashMap;
use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{self, Poll, Waker};
use std::time::Duration;

use super::config::{GroupConfig, MemberConfig, TopicConfig};
use super::confirmed::{ConfirmError, ConfirmFuture, ConfirmedPublisher, Sealed};
use super::context::Context;
use super::group::{Group, Subscription};
use super::publish::{Publisher, Router, is_processing};
use super::remote_backlog::RemoteBacklog;
use super::topic::Topic;
use super::topic_state::TopicState;
use super::{Broker, Entry, Registry};
use crate::backend::codec::AnyCodec;
use crate::backend::jetstream::config::JetStreamConfig;
use crate::backend::jetstream::{
    Buffer, Confirmation, Connection, Coordinator, Outbox, OutgoingRecord, PartitionOwner,
    StreamLimits,
};
use crate::driver::batch::Batch;
use crate::driver::caller;
use crate::driver::consumer::Consumer;
use crate::driver::push::{self, current_member, running_worker};
use crate::driver::record::Record;
use crate::driver::redrive::{call_async, record_of};
use crate::driver::stream::OwnedRecord;
use crate::executor::mode::{Mode, Waits, complete};
use crate::group::TopicLogs;
use crate::log::{Log, LogConfig};
use crate::ring::SlotLayout;
use crate::sync::ArcCell;
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::unwind::{self, ContainedArc};
use crate::types::dead_letter::DeadLetter;
use crate::types::error::Error;
use crate::types::failure::Failure;
use crate::types::policy::{StartAt, WhenFull};
use crate::types::publish_error::{PublishError, PublishErrorKind};
use crate::types::refusal::Backpressure;
use crate::types::stats::{Diagnosis, GroupStats, PartitionStatus};
use crate::types::storage::{StorageError, StorageErrorKind};
use crate::types::{Extent, Position};
use crate::wait::{CancellationToken, Interrupted, Sleep};

/// Checks a name that becomes part of subjects and of the names of streams.
fn validate_remote_name(field: &'static str, name: &str) -> Result<(), Error> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || c == '-' || c == '_';
    let is_valid = (1..=128).contains(&name.len()) && name.chars().all(is_allowed);
    Error::require(
        is_valid,
        field,
        &format!("`{name}` must be 1 to 128 ASCII letters, digits, `-` or `_`"),
    )
}

/// Rejects a setting if it `is_used`.
fn reject_if(is_used: bool, field: &'static str) -> Result<(), Error> {
    Error::require(!is_used, field, "is not supported on a remote topic")
}

/// These methods need the [`jetstream`](crate::jetstream) feature.
impl Broker {
    /// Lets the broker use NATS JetStream through `client`, for its
    /// [remote topics](Self::remote_topic). The [module](crate::jetstream) has an example.
    ///
    /// The broker's background tasks run on the tokio runtime that polls this future. Close the
    /// broker before you shut that runtime down.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if the server is older than 2.10.27, has JetStream disabled, or
    /// does not answer within the [session timeout](JetStreamConfig::session_timeout). Returns
    /// [`Error::InvalidConfig`] for a bad setting, outside a tokio runtime, or if the broker is
    /// already connected, and [`Error::Closed`] if it is closing.
    pub async fn connect(
        &self,
        client: async_nats::Client,
        config: JetStreamConfig,
    ) -> Result<(), Error> {
        let connection = Connection::new(client, config).await?;
        let is_first = self.0.context.connection.set(connection).is_ok();
        Error::require(is_first, "client", "the broker is already connected")?;
        self.0.context.check_running()
    }

    /// Opens a topic on the server, and creates it there if it does not exist.
    ///
    /// `config` needs a codec, from [`durable`](TopicConfig::durable) or
    /// [`durable_with`](TopicConfig::durable_with). All processes must use the same codec, key
    /// function and partitioner, which the server cannot check. It enforces
    /// [`max_age`](TopicConfig::max_age) and [`max_disk_bytes`](TopicConfig::max_disk_bytes) for
    /// each partition. The [`capacity`](TopicConfig::capacity) limits the records that this process
    /// has published without a confirmation, and those that each of its groups fetches ahead from
    /// each partition.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the broker is not [connected](Self::connect), if the
    /// name is not 1 to 128 ASCII letters, digits, `-` and `_`, or if `config` has no
    /// codec, or has priorities, `max_bytes` or a setting that a durable topic excludes. Returns
    /// [`Error::TopicExists`] if this broker already has a topic with the name, and
    /// [`Error::Storage`] if the server has one with other settings, rejects the request or is
    /// unavailable. Returns [`Error::Closed`] if the broker is closing.
    pub async fn remote_topic<T: Send + Sync + 'static>(
        &self,
        name: &str,
        config: TopicConfig<T>,
    ) -> Result<RemoteTopic<T>, Error> {
        let context = &self.0.context;
        let not_connected = || Error::invalid("broker", "a remote topic needs `Broker::connect`");
        let connection = context.connection.get().ok_or_else(not_connected)?;
        validate_remote_name("topic name", name)?;
        let no_codec = || Error::invalid("durable", "a remote topic needs a codec");
        let codec = config.codec.clone().ok_or_else(no_codec)?;
        config.validate()?;
        reject_if(config.priorities.is_some(), "priorities")?;
        reject_if(config.weigher.is_some(), "max_bytes")?;
        context.check_running()?;
        if self
            .0
            .topics
            .read(|registry| registry.by_name.contains_key(name))
        {
            return Err(Error::TopicExists(name.into()));
        }
        let (partitions, max_age) = (config.partition_count(), config.log.max_age);
        let limits = StreamLimits {
            partitions,
            max_age,
            max_bytes: config.max_disk_bytes,
        };
        let streams = connection.open_streams(name, limits).await?;
        Ok(RemoteTopic(Arc::new(TopicInner {
            outbox: connection.add_outbox(&streams, config.log.capacity)?,
            context: context.clone(),
            registry: Arc::downgrade(&self.0.topics),
            log: config.log,
            router: config.router(),
            groups: Default::default(),
            codec,
        })))
    }
}

impl Context {
    pub(super) fn has_remote_topic(&self, name: &str) -> bool {
        self.connection
            .get()
            .is_some_and(|connection| connection.has_topic(name))
    }

    /// Waits until the server has confirmed all publishes, and until the local logs include the
    /// records in `extent`. Returns `false` on timeout.
    pub(super) async fn synchronize_remote(&self, waits: Waits<'_>, extent: Extent) -> bool {
        let Some(connection) = self.connection.get() else {
            return true;
        };
        let (done, ended) = (CancellationToken::new(), CancellationToken::new());
        let _task = connection.synchronize(extent, done.clone(), ended.clone());
        let can_run = waits.mode != Mode::Block || connection.prepare_to_block();
        if can_run && !waits.until_cancelled(&ended).await {
            return false;
        }
        // Even if the task has failed or cannot run, a close must drain the local topics and the
        // records that have been fetched.
        done.is_cancelled() || matches!(extent, Extent::Close)
    }

    /// Returns the failures of the requests that are being retried.
    pub(super) fn remote_errors(&self) -> Vec<StorageError> {
        self.connection
            .get()
            .map(Connection::errors)
            .unwrap_or_default()
    }

    /// Commits, leaves the remote groups, and returns what the server has not stored. If it has
    /// stored everything, this returns the `obstacles` that kept the broker from draining.
    pub(super) async fn close_remote(
        &self,
        waits: Waits<'_>,
        obstacles: Vec<StorageError>,
    ) -> Vec<StorageError> {
        let Some(connection) = self.connection.get() else {
            return Vec::new();
        };
        let done = connection.close();
        if waits.mode != Mode::Block || connection.prepare_to_block() {
            // The task gives up by itself, so this limit matters only if the runtime is blocked.
            waits
                .for_at_least(connection.close_timeout() * 2)
                .until_cancelled(&done)
                .await;
        }
        let unfinished = connection.unfinished();
        if unfinished.is_empty() {
            obstacles
        } else {
            unfinished
        }
    }
}

/// A topic whose partitions are streams on a NATS server. Clones refer to the same topic.
///
/// A publish encodes its value and returns without waiting for the server. The broker then sends
/// the record until the server has confirmed it or the broker has closed, and the server stores it
/// once. Until then, a crash of the process loses the record. To rule that out, await its
/// [`Confirmation`] or [`flush`](Self::flush) the topic.
///
/// The records that one process publishes with the same key are stored in order, because each is
/// sent only after the previous one is confirmed. Records without a key are ordered in the same
/// way within their partition. Throughput therefore grows with the number of distinct keys.
///
/// # Examples
///
/// ```no_run
/// # async fn example(orders: ringlog::jetstream::RemoteTopic<u64>) -> Result<(), ringlog::Error> {
/// let position = orders.publish_async(1).await?.await?;
/// println!("the server has stored the order at {position}");
///
/// for order in 2..1000 {
///     orders.publish_async(order).await?;
/// }
/// orders.flush().await?;
/// # Ok(())
/// # }
/// ```
pub struct RemoteTopic<T>(Arc<TopicInner<T>>);

struct TopicInner<T> {
    context: Arc<Context>,
    registry: Weak<ArcCell<Registry>>,
    outbox: Arc<Outbox>,
    codec: ContainedArc<dyn AnyCodec>,
    log: LogConfig,
    router: Router<T>,
    groups: tokio::sync::Mutex<HashMap<String, RemoteGroup<T>>>,
}

impl<T: Send + Sync + 'static> RemoteTopic<T> {
    /// Returns the topic's name.
    pub fn name(&self) -> &str {
        &self.0.outbox.streams.topic
    }

    /// Returns the number of partitions.
    pub fn partitions(&self) -> u32 {
        self.0.router.partitions
    }

    /// Returns a number that is the same in all processes, and that changes if a stream of the
    /// topic is deleted and created again; see [`Topic::log_id`].
    pub fn log_id(&self) -> u64 {
        self.0.outbox.streams.log_id()
    }

    /// Returns the partition that a publish would choose; see [`Topic::partition_for`].
    pub fn partition_for(&self, value: &T) -> Option<u32> {
        self.0.router.by_key(value)
    }

    /// Publishes a record. In async code, use [`publish_async`](Self::publish_async).
    ///
    /// While the topic's capacity, or 64 MiB, is unconfirmed, this blocks for as long as
    /// [`TopicConfig::block`] allows. A handler of the same broker publishes as through an
    /// [output](Group::output): it waits without that limit, and can publish while the broker
    /// drains. The thread of a current-thread runtime does not wait, because only it can send the
    /// records.
    ///
    /// # Errors
    ///
    /// Returns [`PublishErrorKind::Full`] if the wait ends, [`PublishErrorKind::TooLarge`] if the
    /// encoded value exceeds the server's `max_payload` less 128 bytes,
    /// [`PublishErrorKind::Storage`] if the codec fails, and [`PublishErrorKind::Closed`] if the
    /// broker is closing. Every error contains the value. [`Broker::storage_errors`] explains why
    /// records are not confirmed.
    ///
    /// # Panics
    ///
    /// Panics if the key function or the partitioner panics.
    pub fn publish(&self, value: T) -> Result<Confirmation, PublishError<T>> {
        self.publish_timeout(value, Duration::MAX)
    }

    /// Publishes a record without waiting for capacity; see [`publish`](Self::publish).
    pub fn try_publish(&self, value: T) -> Result<Confirmation, PublishError<T>> {
        self.publish_timeout(value, Duration::ZERO)
    }

    /// Publishes a record, waiting for capacity for at most `timeout`; see
    /// [`publish`](Self::publish).
    pub fn publish_timeout(
        &self,
        value: T,
        timeout: Duration,
    ) -> Result<Confirmation, PublishError<T>> {
        complete(self.send(Mode::Block, self.0.router.route(&value), value, timeout))
    }

    /// Publishes a record to the given partition, whatever its key; see [`publish`](Self::publish).
    ///
    /// # Errors
    ///
    /// Also returns [`PublishErrorKind::PartitionNotFound`] if there is no such partition.
    pub fn publish_to(&self, partition: u32, value: T) -> Result<Confirmation, PublishError<T>> {
        complete(self.send(Mode::Block, partition, value, Duration::MAX))
    }

    /// Publishes a record as [`publish`](Self::publish) does, but suspends the task while it waits
    /// for capacity.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, nothing is published and the value is dropped with it.
    pub async fn publish_async(&self, value: T) -> Result<Confirmation, PublishError<T>> {
        self.send(
            Mode::Suspend,
            self.0.router.route(&value),
            value,
            Duration::MAX,
        )
        .await
    }

    async fn send(
        &self,
        mode: Mode,
        partition: u32,
        value: T,
        timeout: Duration,
    ) -> Result<Confirmation, PublishError<T>> {
        let result = match self.encode(partition, &value) {
            Ok(record) => self.push(mode, &record, timeout).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(confirmation) => {
                unwind::drop_contained(value);
                Ok(confirmation)
            }
            Err(error) => Err(error.with_value(value)),
        }
    }

    fn encode(&self, partition: u32, value: &T) -> Result<OutgoingRecord, PublishErrorKind> {
        let TopicInner {
            outbox,
            codec,
            router,
            ..
        } = &*self.0;
        if partition >= router.partitions {
            return Err(PublishErrorKind::PartitionNotFound { partition });
        }
        // A small value then needs only one allocation.
        let mut payload = Vec::with_capacity(64);
        codec
            .encode(value, &mut payload)
            .map_err(|reason| PublishErrorKind::Storage {
                error: StorageError::new(StorageErrorKind::Encode, reason),
            })?;
        let (weight, max_bytes) = (payload.len() as u64, outbox.max_payload() as u64);
        if weight > max_bytes {
            return Err(PublishErrorKind::TooLarge { weight, max_bytes });
        }
        let key = router.key_digest.as_ref().and_then(|digest| digest(value));
        Ok(OutgoingRecord {
            partition,
            key,
            payload: payload.into(),
        })
    }

    async fn push(
        &self,
        mode: Mode,
        record: &OutgoingRecord,
        timeout: Duration,
    ) -> Result<Confirmation, PublishErrorKind> {
        let TopicInner {
            context,
            outbox,
            log,
            ..
        } = &*self.0;
        // The waker identifies the task of an async consumer.
        let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        let waker = (mode != Mode::Block).then_some(&waker);
        if context.closing.is_cancelled() && !is_processing(context, waker) {
            return Err(caller::refuse_for_shutdown(&context.runtime));
        }
        let mut pushed = outbox.try_push(record, &mut None, None);
        if let Poll::Ready(Some(confirmation)) = pushed {
            return Ok(confirmation);
        }
        let member = current_member(&context.runtime);
        let (timeout, closing) = match log.when_full {
            WhenFull::Block(limit) if !is_processing(context, waker) => {
                (timeout.min(limit), Some(&context.closing))
            }
            _ => (timeout, None),
        };
        let can_wait = || {
            context
                .connection
                .get()
                .is_some_and(Connection::prepare_to_block)
        };
        let timeout = if mode == Mode::Block && !can_wait() {
            Duration::ZERO
        } else {
            timeout
        };
        let _leases = (!timeout.is_zero()).then(|| {
            let topic = Backpressure::UNKNOWN_TOPIC;
            context
                .consumers
                .suspend_leases(running_worker(), waker, None, &topic)
        });
        let tokens = [
            None,
            closing,
            member.as_ref().map(|member| &member.stopping),
        ];
        let (waits, mut registration) = (Waits::new(&context.runtime, mode, timeout), None);
        let waited = waits.cancelled_by(tokens).until(|waker| {
            pushed = outbox.try_push(record, &mut registration, waker);
            if pushed.is_ready() {
                Ok(())
            } else {
                Err(Sleep::UNTIL_WOKEN)
            }
        });
        match (waited.await, pushed) {
            (_, Poll::Ready(Some(confirmation))) => Ok(confirmation),
            (Err(Interrupted::TimedOut), _) => {
                let max_bytes = outbox.exhausted_byte_limit();
                Err(PublishErrorKind::Full {
                    topic: outbox.streams.topic.clone(),
                    partition: record.partition,
                    reason: Some(PartitionStatus::WaitingForStorage),
                    is_byte_limit: max_bytes.is_some(),
                    capacity: max_bytes.unwrap_or(outbox.capacity as u64),
                    timeout,
                    gating_group: None,
                    source: Backpressure::UNKNOWN_TOPIC,
                })
            }
            _ => {
                member.inspect(|member| member.interrupted.store(true, Relaxed));
                Err(caller::refuse_for_shutdown(&context.runtime))
            }
        }
    }

    /// Waits until the server has confirmed every record that this process has published to the
    /// topic so far. It waits without a time limit while the server is unavailable.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the broker closes first.
    pub async fn flush(&self) -> Result<(), Error> {
        self.0.outbox.flush().await.map_err(|_| Error::Closed)
    }

    /// Returns the values that the server had not confirmed when the broker closed, oldest first.
    /// The server may have stored some of them. While the broker is open, the result is empty.
    ///
    /// The values are decoded from the bytes that were to be sent, and a value that the codec
    /// cannot decode is left out.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(broker: ringlog::Broker, orders: ringlog::jetstream::RemoteTopic<u64>) {
    /// broker.close_async().await;
    /// for order in orders.take_unconfirmed() {
    ///     eprintln!("order {order} may not be stored");
    /// }
    /// # }
    /// ```
    pub fn take_unconfirmed(&self) -> Vec<T> {
        let decode = |bytes: &[u8]| self.0.codec.decode(bytes).ok()?.downcast().ok();
        self.0
            .outbox
            .take_unconfirmed(|bytes| Arc::into_inner(decode(bytes)?))
    }

    /// Returns this process's handle to a group, which is created on the server if it is new.
    ///
    /// The server keeps only the group's offsets and dead letters, so the start position applies
    /// only to a new group, and the other settings apply only to this process. If the process has
    /// already opened the group, this returns that one, and compares the settings as
    /// [`Topic::group`] does.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] if the name is not 1 to 128 ASCII letters,
    /// digits, `-` and `_`, or if `config` is ephemeral or has an overflow policy, an offset store,
    /// upstream groups or a dead-letter capacity other than 0. Returns [`Error::Storage`] if the
    /// server is unavailable, and otherwise fails as [`Topic::group`] does.
    pub async fn group(&self, name: &str, config: GroupConfig<T>) -> Result<RemoteGroup<T>, Error> {
        let TopicInner {
            context,
            registry,
            outbox,
            codec,
            groups,
            ..
        } = &*self.0;
        validate_remote_name("group name", name)?;
        reject_if(!config.after.is_empty(), "after")?;
        reject_if(config.settings.window.overflow.is_some(), "overflow")?;
        reject_if(config.settings.store.is_some(), "offset_store")?;
        reject_if(config.settings.ephemeral, "ephemeral")?;

        // The server keeps every dead letter that it receives, and the local queue holds only those
        // that are on their way there. A group can therefore keep all of them or none.
        let keeps_none = config.settings.dead_letters.capacity == 0;
        let reason = "a remote group keeps all of its dead letters, or none with a capacity of 0";
        let is_supported = keeps_none || !config.has_dead_letter_capacity;
        Error::require(is_supported, "dead_letter_capacity", reason)?;
        let local_capacity = if keeps_none { 0 } else { usize::MAX };

        let start = config.settings.start;
        let config = config
            .start(StartAt::Earliest)
            .dead_letter_capacity(local_capacity);

        let mut groups = groups.lock().await;
        if let Some(existing) = groups.get(name) {
            return existing.topic.group(name, config).map(|_| existing.clone());
        }
        let (topic, buffers) = self.new_local_topic()?;
        let local = topic.group(name, config)?;
        Coordinator::create_entries(&outbox.streams, name, start).await?;

        // The key contains NUL and the handle is not a `Topic`, so lookups by name or by type do
        // not find this entry.
        let key: Arc<str> = format!("{}\0{name}", self.name()).into();
        let entry = Entry {
            state: topic.state().clone(),
            handle: Arc::new(()),
            payload_type: "",
        };
        let insert = |old: &Registry| match old.closed {
            true => (old.clone(), Err(Error::Closed)),
            false => {
                let by_name = old.by_name.insert(key.clone(), entry.clone());
                (
                    Registry {
                        by_name,
                        ..old.clone()
                    },
                    Ok(()),
                )
            }
        };
        registry.upgrade().ok_or(Error::Closed)?.update(insert)?;
        let connection = context
            .connection
            .get()
            .expect("a remote topic has a connection");
        let (streams, inner) = (outbox.streams.clone(), local.inner.clone());
        let coordinator = Coordinator::new(connection, streams, inner, buffers, codec.clone());
        connection.add_group(&coordinator)?;
        let group = RemoteGroup {
            topic,
            local,
            coordinator,
        };
        groups.insert(name.into(), group.clone());
        Ok(group)
    }

    /// Returns a group that this process has already [opened](Self::group), with the settings that
    /// it was opened with. This makes no request to the server.
    ///
    /// # Errors
    ///
    /// Returns [`Error::GroupNotFound`] if this process has not opened the group.
    pub async fn find_group(&self, name: &str) -> Result<RemoteGroup<T>, Error> {
        let groups = self.0.groups.lock().await;
        groups
            .get(name)
            .cloned()
            .ok_or_else(|| Error::GroupNotFound(name.into()))
    }

    /// Creates the topic that one group reads. Groups do not share one, because the process owns
    /// different partitions in each.
    fn new_local_topic(&self) -> Result<(Topic<T>, Vec<Arc<Buffer>>), Error> {
        let TopicInner {
            context,
            outbox,
            codec,
            log,
            router,
            ..
        } = &*self.0;
        let (name, mut buffers) = (outbox.streams.topic.clone(), Vec::new());
        // The server removes the old records.
        let log_config = LogConfig {
            max_age: None,
            ..*log
        };
        let new_log = |partition| {
            let (buffer, external) = Buffer::new(codec.clone(), name.clone(), partition);
            buffers.push(buffer);
            let clock = context.runtime.clock.clone();
            Log::new(
                log_config,
                SlotLayout::of::<T>(),
                None,
                clock,
                Some(external),
            )
            .map(Arc::new)
        };
        let logs = (0..router.partitions)
            .map(new_log)
            .collect::<Result<_, _>>()?;
        let (log_id, priority_weights) = (super::random_seed(), Box::default());
        let logs = TopicLogs {
            name,
            log_id,
            logs,
            priority_weights,
            max_age: log.max_age,
            blocked_calls: Default::default(),
        };
        let state = TopicState::new(context.clone(), logs, false, 0, None);
        Ok((
            Topic::new(Publisher::new(state, None), router.clone()),
            buffers,
        ))
    }
}

impl<T> Sealed for RemoteTopic<T> {}

impl<T: Send + Sync + 'static> ConfirmedPublisher<T> for RemoteTopic<T> {
    fn publish_confirmed(&self, value: T) -> Result<Position, ConfirmError<T>> {
        let confirmation = self.publish(value)?;

        block_until_confirmed(&self.0.context, confirmation).map_err(ConfirmError::Unconfirmed)
    }

    fn publish_confirmed_async(&self, value: T) -> ConfirmFuture<'_, T> {
        Box::pin(async move {
            let confirmation = self.publish_async(value).await?;

            confirmation.await.map_err(ConfirmError::Unconfirmed)
        })
    }
}

/// Blocks the thread until the server has confirmed a record.
fn block_until_confirmed(context: &Context, confirmation: Confirmation) -> Result<Position, Error> {
    // The thread of a current-thread runtime would wait for a record that only it can send.
    let connection = context.connection.get();
    let can_block = connection.is_some_and(Connection::prepare_to_block);
    let timeout = if can_block {
        Duration::MAX
    } else {
        Duration::ZERO
    };

    // The caller may be a task, whose cooperative budget is not renewed while it blocks.
    let mut confirmation = pin!(tokio::task::unconstrained(confirmation));
    let mut result = Err(Error::TimedOut);
    let waited = Waits::new(&context.runtime, Mode::Block, timeout).until(|waker| {
        let mut cx = task::Context::from_waker(waker.unwrap_or(Waker::noop()));
        let Poll::Ready(confirmed) = confirmation.as_mut().poll(&mut cx) else {
            return Err(Sleep::UNTIL_WOKEN);
        };

        result = confirmed;
        Ok(())
    });

    complete(waited).map_err(|_| Error::TimedOut)?;
    result
}

impl<T> Clone for RemoteTopic<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T> fmt::Debug for RemoteTopic<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.0.outbox.streams.topic;
        f.debug_struct("RemoteTopic")
            .field("name", name)
            .finish_non_exhaustive()
    }
}

/// One process's handle to a consumer group of a [`RemoteTopic`].
///
/// The process takes part in the group while it has a member. Each partition is owned by one such
/// process, whose members share its records as those of a local [`Group`] do. The owner commits
/// about every 100 ms. When it fails, the next owner receives the records that it had not
/// committed, starting again at the first attempt.
///
/// The async methods concern the whole group. They retry for up to the
/// [session timeout](JetStreamConfig::session_timeout), and then return [`Error::Storage`]. The
/// other methods concern only this process.
///
/// # Examples
///
/// ```no_run
/// # async fn example(orders: ringlog::jetstream::RemoteTopic<u64>) -> Result<(), ringlog::Error> {
/// use ringlog::{GroupConfig, StartAt};
///
/// let billing = orders.group("billing", GroupConfig::earliest()).await?;
/// billing.subscribe("worker", |order| Ok(println!("billing {order}")))?;
///
/// println!("{} orders are waiting", billing.lag().await?);
/// for dead_letter in billing.dead_letters().await? {
///     println!("{dead_letter}");
/// }
/// billing.redrive(|order| Ok(println!("billing {order} again"))).await?;
/// billing.replay(StartAt::LastN(10)).await?;
/// # Ok(())
/// # }
/// ```
pub struct RemoteGroup<T> {
    topic: Topic<T>,
    local: Group<T>,
    coordinator: Arc<Coordinator>,
}

impl<T: Send + Sync + 'static> RemoteGroup<T> {
    /// Returns the group's name.
    pub fn name(&self) -> &str {
        self.local.name()
    }

    fn join<M>(
        &self,
        member: impl Into<MemberConfig>,
        join: impl FnOnce(MemberConfig) -> Result<M, Error>,
    ) -> Result<M, Error> {
        let member = member.into();
        reject_if(member.partitions.is_some(), "partitions")?;
        join(member).inspect(|_| self.coordinator.wake())
    }

    fn join_push(
        &self,
        member: impl Into<MemberConfig>,
        join: impl FnOnce(MemberConfig) -> Result<Subscription, Error>,
    ) -> Result<Subscription, Error> {
        let context = self.topic.state().context.clone();
        let backlog = RemoteBacklog::new(context, self.coordinator.clone());

        Ok(self.join(member, join)?.with_remote_backlog(backlog))
    }

    /// Adds a push member; see [`Group::subscribe`].
    ///
    /// # Errors
    ///
    /// Also returns [`Error::InvalidConfig`] if the member has
    /// [fixed partitions](MemberConfig::partitions).
    pub fn subscribe(
        &self,
        member: impl Into<MemberConfig>,
        handler: impl FnMut(Record<'_, T>) -> Result<(), Failure> + Send + 'static,
    ) -> Result<Subscription, Error> {
        self.join_push(member, |member| self.local.subscribe(member, handler))
    }

    /// Adds a push member that receives batches; see [`Group::subscribe_batch`]. It fails as
    /// [`subscribe`](Self::subscribe) does.
    pub fn subscribe_batch(
        &self,
        member: impl Into<MemberConfig>,
        handler: impl FnMut(&Batch<'_, T>) -> Result<(), Failure> + Send + 'static,
    ) -> Result<Subscription, Error> {
        self.join_push(member, |member| self.local.subscribe_batch(member, handler))
    }

    /// Adds a push member with a handler for each partition; see [`Group::subscribe_with`]. It
    /// fails as [`subscribe`](Self::subscribe) does.
    pub fn subscribe_with<H>(
        &self,
        member: impl Into<MemberConfig>,
        factory: impl FnMut(u32) -> H,
    ) -> Result<Subscription, Error>
    where
        H: FnMut(Record<'_, T>) -> Result<(), Failure> + Send + 'static,
    {
        self.join_push(member, |member| self.local.subscribe_with(member, factory))
    }

    /// Adds a pull member, which can also run async handlers; see [`Group::consumer`]. It fails as
    /// [`subscribe`](Self::subscribe) does.
    pub fn consumer(&self, member: impl Into<MemberConfig>) -> Result<Consumer<T>, Error> {
        self.join(member, |member| self.local.consumer(member))
    }

    /// Returns a handle with which the group publishes to a local topic; see [`Group::output`].
    ///
    /// The group's commits do not wait for that topic to store or deliver the records. Handlers
    /// publish to a remote topic [directly](RemoteTopic::publish).
    pub fn output<U: Send + Sync + 'static>(&self, topic: &Topic<U>) -> Result<Topic<U>, Error> {
        self.local.output(topic)
    }

    /// Stops delivering records in this process, which keeps its partitions; see [`Group::pause`].
    pub fn pause(&self) {
        self.local.pause();
    }

    /// Resumes delivery after [`pause`](Self::pause).
    pub fn resume(&self) {
        self.local.resume();
    }

    /// Returns the stats of this process's members. A partition that it does not own has no lag,
    /// and only the dead letters that the server has not confirmed count as queued.
    pub fn stats(&self) -> GroupStats {
        self.local.stats()
    }

    /// Explains what this process is waiting for in one partition; see [`Group::diagnose`]. In any
    /// process but the owner, the status is [`PartitionStatus::NotOwned`].
    pub fn diagnose(&self, partition: u32) -> Result<Diagnosis, Error> {
        let diagnosis = self.local.diagnose(partition)?;
        match self.coordinator.is_owned(partition) {
            true => Ok(diagnosis),
            false => Ok(Diagnosis {
                status: PartitionStatus::NotOwned,
                ..diagnosis
            }),
        }
    }

    /// Moves the group in one partition, and returns the offset at which it continues.
    ///
    /// The owner can no longer commit earlier deliveries. If it is another process, it notices the
    /// seek within about a second. [`StartAt::Time`] refers to the server's clock.
    ///
    /// # Errors
    ///
    /// Also returns [`Error::PartitionNotFound`], [`Error::InvalidConfig`] for
    /// [`StartAt::Committed`], and [`Error::Closed`] if the broker has closed.
    pub async fn seek(&self, partition: u32, to: StartAt) -> Result<u64, Error> {
        self.local.inner.check_partition(partition)?;
        reject_if(to == StartAt::Committed, "`StartAt::Committed`")?;
        if self.local.inner.deleted.is_cancelled() {
            return Err(Error::Closed);
        }
        Ok(self.coordinator.seek(partition, to).await?)
    }

    /// [Seeks](Self::seek) in every partition, one after another, and stops at the first error.
    pub async fn replay(&self, from: StartAt) -> Result<(), Error> {
        for partition in self.local.inner.partitions() {
            self.seek(partition, from).await?;
        }
        Ok(())
    }

    /// Returns the number of stored records after the committed offsets, summed over all
    /// partitions. This first commits what this process has settled, for which it waits up to the
    /// request timeout.
    pub async fn lag(&self) -> Result<u64, Error> {
        let backlogs = self.coordinator.clone().backlogs().await?;
        Ok(backlogs
            .into_iter()
            .map(|offsets| offsets.end.saturating_sub(offsets.start))
            .sum())
    }

    /// Returns the owner and the committed offset of each partition, in the order of the
    /// partitions.
    pub async fn owners(&self) -> Result<Vec<PartitionOwner>, Error> {
        Ok(self.coordinator.owners().await?)
    }

    /// Returns the dead letters of all processes, oldest first. The server keeps them until they
    /// are removed.
    ///
    /// An error keeps its kind and the first 1,024 characters of its message, but not its type. A
    /// payload that does not fit in one message beside them is omitted. This makes one request for
    /// each dead letter, and keeps all of them in memory.
    pub async fn dead_letters(&self) -> Result<Vec<DeadLetter<T>>, Error> {
        let all = self.coordinator.dead_letters().read_all().await?;
        Ok(all
            .into_iter()
            .map(|(_, dead_letter)| dead_letter.downcast())
            .collect())
    }

    /// Removes the [dead letters](Self::dead_letters) from the server and returns them.
    ///
    /// If this fails or is cancelled, or if the process then crashes, they may be lost. A
    /// [`redrive`](Self::redrive) removes each one only after it has been processed.
    pub async fn take_dead_letters(&self) -> Result<Vec<DeadLetter<T>>, Error> {
        let stream = self.coordinator.dead_letters();
        let all = stream.read_all().await?;
        if let Some(&(last, _)) = all.last() {
            stream.remove_through(last).await?;
        }
        Ok(all
            .into_iter()
            .map(|(_, dead_letter)| dead_letter.downcast())
            .collect())
    }

    /// Calls `handler` once for each dead letter that has a payload, in the calling task, and
    /// returns the number of calls that succeeded.
    ///
    /// A dead letter is removed if the call succeeds, and otherwise stays unchanged. Processes that
    /// redrive at the same time can both receive it. Before each removal, this waits without a time
    /// limit for the confirmation of the process's publishes, which may be the handler's result.
    pub async fn redrive(
        &self,
        mut handler: impl FnMut(Record<'_, T>) -> Result<(), Failure>,
    ) -> Result<usize, Error> {
        let mut succeeded = 0;
        for (sequence, dead_letter) in self.coordinator.dead_letters().read_all().await? {
            let Some(record) = record_of(&dead_letter) else {
                continue;
            };
            succeeded += self
                .finish_redrive(sequence, push::call(|| handler(record)))
                .await?;
        }
        Ok(succeeded)
    }

    /// Does what [`redrive`](Self::redrive) does with an async handler.
    pub async fn redrive_async<F, Fut>(&self, mut handler: F) -> Result<usize, Error>
    where
        T: Clone,
        F: FnMut(OwnedRecord<T>) -> Fut,
        Fut: Future<Output = Result<(), Failure>>,
    {
        let mut succeeded = 0;
        for (sequence, dead_letter) in self.coordinator.dead_letters().read_all().await? {
            let Some(record) = record_of::<T>(&dead_letter) else {
                continue;
            };
            let result = call_async(async { handler(record.into()).await }).await;
            succeeded += self.finish_redrive(sequence, result).await?;
        }
        Ok(succeeded)
    }

    /// Removes a dead letter if its handler has succeeded, and returns the number removed.
    async fn finish_redrive(
        &self,
        sequence: u64,
        result: Result<(), Failure>,
    ) -> Result<usize, Error> {
        if result.map_err(unwind::drop_contained).is_err() {
            return Ok(0);
        }
        self.coordinator.flush_publishes().await?;
        self.coordinator.dead_letters().remove(sequence).await?;
        Ok(1)
    }
}

impl<T> Clone for RemoteGroup<T> {
    fn clone(&self) -> Self {
        let (topic, local) = (self.topic.clone(), self.local.clone());
        Self {
            topic,
            local,
            coordinator: self.coordinator.clone(),
        }
    }
}

impl<T> fmt::Debug for RemoteGroup<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("RemoteGroup").field(&self.local).finish()
    }
}
