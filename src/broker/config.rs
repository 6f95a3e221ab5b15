//! The settings of brokers, topics, groups and members.

use std::any::{Any, TypeId};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use xxhash_rust::xxh3::xxh3_128;

use super::publish::{DigestKey, RouteByKey, Router, Weigher, partition_of};
#[cfg(feature = "durable")]
use crate::backend::codec::{self, AnyCodec, Codec, Postcard};
use crate::broker::partitioner::{KeyHash, Partitioner, RecordKey};
use crate::delivery::window::{FilterResult, WindowConfig};
use crate::executor::{Executor, Threads};
use crate::group::{
    AnyFilter, BatchFilter, CopyPayload, DeadLetterConfig, GroupSettings, GroupState,
};
use crate::log::LogConfig;
use crate::ring::{CopiedRecords, Reader};
use crate::sync::unwind::{self, ContainedArc};
use crate::time::{Clock, SystemClock};
use crate::types::dead_letter::{AnyDeadLetter, DeadLetter};
use crate::types::error::Error;
use crate::types::message::{IdGenerator, Message};
use crate::types::policy::{Assignor, Order, Overflow, RetentionPolicy, StartAt, WhenFull};
use crate::types::retry::RetryPolicy;
use crate::types::store::OffsetStore;
use crate::wait::WaitStrategy;

/// Checks a topic, group or member name. Names become thread names and appear in messages.
pub(super) fn validate_name(field: &'static str, name: &str) -> Result<(), Error> {
    Error::require(!name.is_empty(), field, "must not be empty")?;
    Error::require(
        !name.contains(char::is_control),
        field,
        "must not contain control characters",
    )
}

/// Checks that a topic can hold a group's queue and the records that a member has prefetched.
fn validate_capacity(
    overflow: Option<Overflow>,
    prefetch: usize,
    log: &LogConfig,
) -> Result<(), Error> {
    match overflow.map(Overflow::capacity) {
        Some(0) => Err(Error::invalid(
            "overflow",
            "the capacity must be at least 1",
        )),
        Some(capacity) if capacity.saturating_add(prefetch as u64) > log.capacity as u64 => {
            let reason = format!(
                "the group's limit of {capacity} plus a member's prefetch of {prefetch} exceeds \
                 the topic's capacity of {}",
                log.capacity
            );
            Err(Error::invalid("overflow", reason))
        }
        _ => Ok(()),
    }
}

/// The settings of a [`Broker`](crate::Broker).
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use ringlog::Broker;
/// use ringlog::config::{BrokerConfig, WaitStrategy};
///
/// let config = BrokerConfig::new()
///     .wait_strategy(WaitStrategy::Park)
///     .close_timeout(Duration::from_secs(30));
/// let broker = Broker::with_config(config);
/// ```
#[derive(Clone)]
#[must_use]
pub struct BrokerConfig {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) executor: Arc<dyn Executor>,
    /// Runs the broker's own jobs. A clock that is not real time may need its own.
    pub(crate) system_executor: Arc<dyn Executor>,
    /// The seed for retry jitter and log ids, or `None` for a random one.
    pub(crate) seed: Option<u64>,
    /// `None` gives each broker its own default generator.
    pub(crate) ids: Option<Arc<dyn IdGenerator>>,
    pub(super) strategy: WaitStrategy,
    pub(super) close_timeout: Duration,
    pub(super) auto_create: Option<TopicConfig<()>>,
}

impl BrokerConfig {
    /// Returns the default settings.
    pub fn new() -> Self {
        Self {
            clock: Arc::new(SystemClock::new()),
            executor: Arc::new(Threads),
            system_executor: Arc::new(Threads),
            seed: None,
            ids: None,
            strategy: WaitStrategy::default(),
            close_timeout: Duration::from_secs(2),
            auto_create: None,
        }
    }

    /// Sets the clock for timeouts, leases, backoff and timestamps. The default is [`SystemClock`].
    pub fn clock(self, clock: impl Clock) -> Self {
        Self {
            clock: Arc::new(clock),
            system_executor: Arc::new(Threads),
            ..self
        }
    }

    /// Sets a [clock](Self::clock) that follows a tokio runtime's time, for tests that use
    /// `tokio::time::pause`. This needs the `tokio` feature. Other async code does not need it.
    ///
    /// The broker's timer and delay queues become tasks on that runtime, which must therefore
    /// outlive the broker. A paused runtime skips ahead to the next delayed record, backoff, lease
    /// or timeout of a task, but not while the storage of durable topics has work to do.
    ///
    /// Tokio cannot skip ahead while one of its threads is in a blocking call, such as
    /// [`close`](crate::Broker::close). The broker's clock then runs in real time, so that the call
    /// reaches its timeout.
    ///
    /// # Panics
    ///
    /// Panics if the runtime was built without its time driver.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # use std::time::Duration;
    /// use ringlog::config::BrokerConfig;
    /// use tokio::runtime::Handle;
    ///
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Error> {
    /// tokio::time::pause();
    /// let broker = Broker::with_config(BrokerConfig::new().tokio_clock(Handle::current()));
    /// let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// let mut consumer = jobs.group("workers", GroupConfig::earliest())?.consumer("worker")?;
    /// jobs.publish_async(7).await?;
    ///
    /// let hour = Duration::from_secs(3600);
    /// consumer.recv_async(1).await?.nack(Failure::retry_after(hour, "try later"))?;
    /// consumer.recv_async(1).await?.ack()?; // This takes no real time.
    /// broker.close_async().await;
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "tokio")]
    pub fn tokio_clock(self, runtime: tokio::runtime::Handle) -> Self {
        let clock = crate::executor::tokio::TokioClock::new(runtime);
        Self {
            system_executor: Arc::new(clock.clone()),
            ..self.clock(clock)
        }
    }

    /// Sets the source of message ids and subscription names.
    ///
    /// By default, a message's id is 128 random bits that each broker chooses, followed by a
    /// counter, and subscriptions are called `s1`, `s2` and so on. The presets and the simulator
    /// use [`SequentialIds`](crate::message::SequentialIds) instead.
    pub fn ids(self, ids: impl IdGenerator) -> Self {
        Self {
            ids: Some(Arc::new(ids)),
            ..self
        }
    }

    /// Sets how publishers, drains and members wait. The default is
    /// [`WaitStrategy::Adaptive`], and a member can choose its own.
    pub fn wait_strategy(self, strategy: WaitStrategy) -> Self {
        Self { strategy, ..self }
    }

    /// Makes [`Broker::topic`](crate::Broker::topic) create a missing topic with these settings.
    /// They must suit every payload type, so creating a topic fails if they are durable or have a
    /// key function, priorities or a byte limit.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::config::BrokerConfig;
    /// use ringlog::{Broker, TopicConfig};
    ///
    /// let broker = Broker::with_config(BrokerConfig::new().auto_create(TopicConfig::new()));
    /// broker.topic::<u32>("created on first use")?.publish(1)?;
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn auto_create(self, config: TopicConfig<()>) -> Self {
        Self {
            auto_create: Some(config),
            ..self
        }
    }

    /// Sets how long [`close`](crate::Broker::close) and dropping the broker wait for delivery. The
    /// default is 2 seconds, and [`Duration::MAX`] means no limit.
    pub fn close_timeout(self, close_timeout: Duration) -> Self {
        Self {
            close_timeout,
            ..self
        }
    }

    /// Sets the executor of the push members that [choose none](MemberConfig::executor). The
    /// default is [`Threads`]; see [`Pool`](crate::executor::Pool) for an example.
    ///
    /// The broker's timer, delayed publishing and the saving of offsets during close always have
    /// their own threads, so a handler cannot delay them.
    pub fn executor(self, executor: impl Executor) -> Self {
        Self {
            executor: Arc::new(executor),
            ..self
        }
    }

    /// Replaces the executor of the broker's own jobs, so that a loom model can run them.
    #[cfg(ringlog_loom)]
    pub fn system_executor(self, executor: impl Executor) -> Self {
        Self {
            system_executor: Arc::new(executor),
            ..self
        }
    }
}

impl Default for BrokerConfig {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for BrokerConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BrokerConfig")
            .field("wait_strategy", &self.strategy)
            .field("close_timeout", &self.close_timeout)
            .finish_non_exhaustive()
    }
}

/// The weights of a topic's priority levels, and its level function.
type Priorities<T> = (Box<[u32]>, ContainedArc<RouteByKey<T>>);

/// The settings of a [`Topic`](crate::Topic) whose payload type is `T`.
///
/// The settings are checked when the topic is created. Name the payload type, as the example does,
/// so that the compiler knows the argument of a key function.
///
/// # Examples
///
/// ```
/// use ringlog::{Broker, TopicConfig};
///
/// struct Order {
///     customer: String,
/// }
///
/// let config = TopicConfig::<Order>::new().partitions(4).key(|order| &order.customer);
/// let broker = Broker::new();
/// let orders = broker.create_topic("orders", config)?;
/// # Ok::<(), ringlog::Error>(())
/// ```
#[must_use]
pub struct TopicConfig<T> {
    /// `None` for one partition, or for one per priority level.
    partitions: Option<u32>,
    pub(super) priorities: Option<Priorities<T>>,
    pub(super) log: LogConfig,
    pub(super) key: Option<ContainedArc<RouteByKey<T>>>,
    pub(super) key_digest: Option<ContainedArc<DigestKey<T>>>,
    pub(super) weigher: Option<ContainedArc<Weigher>>,
    /// `None` for the default, which each topic creates for itself.
    pub(super) partitioner: Option<ContainedArc<dyn Partitioner>>,
    pub(super) membarrier: bool,
    pub(super) delay_capacity: usize,
    /// Present if the topic is durable.
    #[cfg(feature = "durable")]
    pub(super) codec: Option<ContainedArc<dyn AnyCodec>>,
    #[cfg(feature = "durable")]
    pub(super) max_disk_bytes: Option<u64>,
}

impl<T> TopicConfig<T> {
    /// Returns the default settings: one partition of 8,192 records, where a publish waits for up
    /// to 30 seconds when it is full.
    pub fn new() -> Self {
        let log = LogConfig {
            capacity: 8192,
            max_bytes: None,
            // This must far exceed the stalls that the other defaults allow: 1.5 seconds of retries
            // for one record, and a session timeout of 10 seconds on a remote topic.
            when_full: WhenFull::Block(Duration::from_secs(30)),
            retention: RetentionPolicy::default(),
            max_age: None,
            timestamps: false,
        };
        Self {
            partitions: None,
            priorities: None,
            log,
            key: None,
            key_digest: None,
            weigher: None,
            partitioner: None,
            membarrier: true,
            delay_capacity: 8192,
            #[cfg(feature = "durable")]
            codec: None,
            #[cfg(feature = "durable")]
            max_disk_bytes: None,
        }
    }

    /// Sets the number of partitions, from 1 to 65,536. Order is kept within a partition, and not
    /// across partitions.
    pub fn partitions(self, partitions: u32) -> Self {
        Self {
            partitions: Some(partitions),
            ..self
        }
    }

    /// Gives the topic a partition for each priority level, and routes each record to the one that
    /// `level` returns for it, counting from 0.
    ///
    /// While several levels have records, a member receives records from them in proportion to
    /// their `weights`, to within one batch of each level, so no level starves. A level that has no
    /// records leaves its share to the others and cannot claim it later. A member finishes its
    /// current batch before it chooses again, and the lowest level wins a tie. Each level has its
    /// own [capacity](Self::capacity).
    ///
    /// Each member applies the weights to the levels that it reads. In [shared](Order::Shared) and
    /// [key order](Order::Key) those are all levels, so the weights hold for the whole group. In
    /// [partition order](Order::Partition) a level has one member and one call at a time, so levels
    /// that have separate members, threads or concurrent calls run in parallel instead of
    /// competing.
    ///
    /// Order holds only within a level. A [key](Self::key) then serves key order and does not
    /// choose the partition, so an urgent record can overtake an earlier one with the same key, or
    /// be processed at the same time. If that is not acceptable, derive the level from the key.
    ///
    /// There must be from 2 to 256 weights, each at least 1. The topic must not have a
    /// [partitioner](Self::partitioner) or another number of [partitions](Self::partitions). If
    /// `level` returns a level that has no weight, the publish returns the value in
    /// [`PartitionNotFound`](crate::PublishErrorKind::PartitionNotFound). If it panics, so does the
    /// publish.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// let config = TopicConfig::<&str>::new().priorities([4, 1], |job| match *job {
    ///     "alert" => 0,
    ///     _ => 1,
    /// });
    /// let jobs = broker.create_topic("jobs", config)?;
    /// let mut consumer = jobs.consumer(GroupConfig::latest())?;
    /// jobs.publish_batch(&mut vec!["report", "report", "alert"])?;
    /// assert_eq!(*consumer.recv(1)?.iter().next().unwrap(), "alert");
    /// # Ok::<(), Error>(())
    /// ```
    pub fn priorities(
        self,
        weights: impl IntoIterator<Item = u32>,
        level: impl Fn(&T) -> u32 + Send + Sync + 'static,
    ) -> Self {
        let route = move |value: &T, _: Option<&dyn Partitioner>, _| Some(level(value));
        let route = ContainedArc::<RouteByKey<T>>::new(Arc::new(route));
        Self {
            priorities: Some((weights.into_iter().collect(), route)),
            ..self
        }
    }

    /// Sets the exact number of records that each partition holds, from 1 to 2<sup>30</sup>.
    ///
    /// Memory is allocated as a partition first fills, or at once for a single-producer topic. If
    /// the allocator fails, creating the topic returns [`Error::InvalidConfig`], and a publish
    /// returns [`PublishErrorKind::OutOfMemory`](crate::PublishErrorKind::OutOfMemory). On Linux,
    /// creating it also fails if what it needs at once exceeds the available memory, or what is
    /// left of the limit of the process's control group. Swap does not count.
    ///
    /// With several producers, only a pointer for each page of up to 256 records is allocated at
    /// once. Creating the topic fails if those exceed 1 GiB over all partitions.
    pub fn capacity(mut self, capacity: usize) -> Self {
        self.log.capacity = capacity;
        self
    }

    /// Limits the total weight of the records that each partition holds, in addition to their
    /// [number](Self::capacity). `limit` is in bytes, from 1 to 2<sup>48</sup>. A publish calls
    /// `weigher` once to get the weight of its record.
    ///
    /// The limit includes acknowledged records that are kept for replay. If a record does not fit,
    /// the publisher drops the oldest records, up to the first one that a blocking group has not
    /// committed. If that frees too little, the partition is full. Waiting publishers are not
    /// served in order, so lighter records can overtake a heavy one.
    ///
    /// A record that leaves the log while a member borrows it no longer counts, but stays in memory
    /// until the borrow ends. This happens if the member's group does not block publishers, if its
    /// delivery is fenced, or if it settles part of a [`Batch`](crate::Batch) and keeps the batch.
    /// Clones, such as those in dead letters, do not count. A
    /// [delayed](crate::Topic::publish_after) record counts from when it enters its partition.
    ///
    /// If a record is heavier than `limit` or `weigher` panics, the publish returns the value in
    /// [`PublishErrorKind::TooLarge`](crate::PublishErrorKind::TooLarge). The topic's groups cannot
    /// keep copies, so they cannot use [`Overflow::DropNewest`], or combine
    /// [`Overflow::DropOldest`] with a filter or conflation. Each publish is several times as
    /// expensive, and batches are published one record at a time.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// let config = TopicConfig::<Vec<u8>>::new().max_bytes(1000, |frame| frame.len() as u64);
    /// let frames = broker.create_topic("frames", config)?;
    /// frames.group("idle", GroupConfig::earliest())?;
    ///
    /// frames.publish(vec![0; 600])?;
    /// let error = frames.try_publish(vec![0; 600]).unwrap_err();
    /// assert!(matches!(error.kind, PublishErrorKind::Full { .. }));
    ///
    /// let error = frames.publish(vec![0; 1001]).unwrap_err();
    /// assert!(matches!(error.kind, PublishErrorKind::TooLarge { .. }));
    /// # Ok::<(), Error>(())
    /// ```
    pub fn max_bytes(
        mut self,
        limit: u64,
        weigher: impl Fn(&T) -> u64 + Send + Sync + 'static,
    ) -> Self
    where
        T: 'static,
    {
        let weigher = move |value: &dyn Any| {
            weigher(
                value
                    .downcast_ref()
                    .expect("the value has the topic's payload type"),
            )
        };
        self.log.max_bytes = Some(limit);
        Self {
            weigher: Some(ContainedArc::new(Arc::new(weigher))),
            ..self
        }
    }

    /// Routes each record by a key that it contains. Equal keys go to the same partition, unless
    /// the topic has [priorities](Self::priorities).
    ///
    /// Records of a topic without a key function, and those whose key is `None`, go where the
    /// partitioner chooses, which by default is each partition in turn. Publishers to a local topic
    /// do not call the function if it has one partition. Groups in [key order](Order::Key) and
    /// groups that [conflate](GroupConfig::conflate) call it again. If it panics in key order, the
    /// record becomes a dead letter at once, because a retry could not keep its place. In
    /// conflation, a panic has the same effect as one in a [filter](GroupConfig::filter).
    pub fn key<K: RecordKey + ?Sized>(
        self,
        key: impl Fn(&T) -> &K + Send + Sync + 'static,
    ) -> Self {
        let key = Arc::new(key);
        let shared = key.clone();
        let digest = move |value: &T| shared(value).with_bytes(|bytes| bytes.map(xxh3_128));
        let route = move |value: &T, partitioner: Option<&dyn Partitioner>, partitions| {
            partition_of(key(value), partitioner, partitions)
        };
        let key_digest = Some(ContainedArc::<DigestKey<T>>::new(Arc::new(digest)));
        Self {
            key: Some(ContainedArc::new(Arc::new(route))),
            key_digest,
            ..self
        }
    }

    /// Routes each record by a key that is computed from it; see [`key`](Self::key). For a key of
    /// several fields, combine them into one integer, byte array or string.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// struct Seat {
    ///     row: u8,
    ///     column: u8,
    /// }
    ///
    /// let config = TopicConfig::<Seat>::new().key_with(|seat| [seat.row, seat.column]);
    /// ```
    pub fn key_with<K: RecordKey>(self, key: impl Fn(&T) -> K + Send + Sync + 'static) -> Self {
        let key = Arc::new(key);
        let shared = key.clone();
        let digest = move |value: &T| shared(value).with_bytes(|bytes| bytes.map(xxh3_128));
        let route = move |value: &T, partitioner: Option<&dyn Partitioner>, partitions| {
            partition_of(&key(value), partitioner, partitions)
        };
        let key_digest = Some(ContainedArc::<DigestKey<T>>::new(Arc::new(digest)));
        Self {
            key: Some(ContainedArc::new(Arc::new(route))),
            key_digest,
            ..self
        }
    }

    /// Sets how keys are mapped to partitions. The default is [`KeyHash`].
    pub fn partitioner(self, partitioner: impl Partitioner) -> Self {
        Self {
            partitioner: Some(ContainedArc::new(Arc::new(partitioner))),
            ..self
        }
    }

    /// Makes a publish to a full partition wait for the slowest group, for at most `max_wait`.
    /// [`Duration::MAX`] means no limit. This replaces [`drop_oldest`](Self::drop_oldest).
    pub fn block(mut self, max_wait: Duration) -> Self {
        self.log.when_full = WhenFull::Block(max_wait);
        self
    }

    /// Makes a publish to a full partition overwrite the oldest record, so that publishers never
    /// wait. A group that had not received that record counts it as skipped.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// let samples = broker.create_topic("samples", TopicConfig::new().capacity(2).drop_oldest())?;
    /// let chart = samples.group("chart", GroupConfig::earliest())?;
    /// samples.publish_batch(&mut vec![1, 2, 3])?;
    /// assert_eq!(chart.stats().counters.skipped, 1);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn drop_oldest(mut self) -> Self {
        self.log.when_full = WhenFull::DropOldest;
        self
    }

    /// Sets which acknowledged records are kept. The default is [`RetentionPolicy::Recent`].
    pub fn retention(mut self, retention: RetentionPolicy) -> Self {
        self.log.retention = retention;
        self
    }

    /// Removes records that are older than `max_age`, even if a group has not received them. The
    /// group counts them as expired. This turns [`timestamps`](Self::timestamps) on.
    ///
    /// No record is older than this when a receive returns it or its handler call starts, even if
    /// the member has prefetched it. A record that expires during its call can still be
    /// acknowledged, and dead letters do not expire.
    ///
    /// Age counts from the start of the publish call, including any time that it waits for
    /// capacity. A publish that waits for longer than `max_age` can therefore succeed with a record
    /// that no group receives.
    ///
    /// The age of a [delayed](crate::Topic::publish_after) record counts from when it
    /// enters its partition, and on a remote topic from when the server stores it, so the clocks
    /// of the server and the broker must agree. A durable topic frees disk space in chunks of up to
    /// 64 KiB, when the newest record of a chunk is too old.
    pub fn max_age(mut self, max_age: Duration) -> Self {
        self.log.max_age = Some(max_age);
        self.timestamps()
    }

    /// Sets how many [delayed](crate::Topic::publish_after) records the topic can hold in addition
    /// to those in its partitions. It must be at least 1, and the default is 8,192. Memory is
    /// allocated for each record as it is added.
    pub fn delay_capacity(self, delay_capacity: usize) -> Self {
        Self {
            delay_capacity,
            ..self
        }
    }

    /// Stores the time of each publish, which costs one clock read per call.
    pub fn timestamps(mut self) -> Self {
        self.log.timestamps = true;
        self
    }

    /// Makes a single-producer topic execute a fence on each publish, instead of using Linux's
    /// `membarrier` system call each time that a consumer goes to sleep.
    ///
    /// Choose this if a sandbox forbids the call, if isolated cores must not be interrupted, or if
    /// consumers sleep often. Other topics never use `membarrier`.
    pub fn without_membarrier(self) -> Self {
        Self {
            membarrier: false,
            ..self
        }
    }

    pub(super) fn partition_count(&self) -> u32 {
        let levels = self
            .priorities
            .as_ref()
            .map(|(weights, _)| weights.len() as u32);
        self.partitions.or(levels).unwrap_or(1)
    }

    pub(super) fn validate(&self) -> Result<(), Error> {
        if let Some((weights, _)) = &self.priorities {
            let has_levels = (2..=256).contains(&weights.len());
            Error::require(has_levels, "priorities", "must have from 2 to 256 weights")?;
            Error::require(
                !weights.contains(&0),
                "priorities",
                "a weight must not be zero",
            )?;
            let agrees = self.partition_count() as usize == weights.len();
            Error::require(
                agrees,
                "partitions",
                "must equal the number of priority levels",
            )?;
            let reason = "a topic with priorities is partitioned by level";
            Error::require(self.partitioner.is_none(), "partitioner", reason)?;
        }
        let partitions = (1..=1 << 16).contains(&self.partition_count());
        Error::require(partitions, "partitions", "must be from 1 to 65,536")?;
        let capacity = (1..=1 << 30).contains(&self.log.capacity);
        Error::require(capacity, "capacity", "must be from 1 to 1,073,741,824")?;
        Error::require(
            self.delay_capacity > 0,
            "delay_capacity",
            "must be at least 1",
        )?;
        if let Some(max_bytes) = self.log.max_bytes {
            let is_in_range = (1..=1 << 48).contains(&max_bytes);
            Error::require(is_in_range, "max_bytes", "must be from 1 to 2^48")?;
        }
        #[cfg(feature = "durable")]
        self.validate_durable()?;
        Error::require(
            self.log.max_age != Some(Duration::ZERO),
            "max_age",
            "must not be zero",
        )
    }

    /// Returns these settings for another payload type.
    pub(super) fn for_auto_create<U>(&self) -> Result<TopicConfig<U>, Error> {
        let reason = "is not supported with `auto_create`";
        Error::require(self.key.is_none(), "key", reason)?;
        Error::require(self.priorities.is_none(), "priorities", reason)?;
        Error::require(self.weigher.is_none(), "max_bytes", reason)?;
        #[cfg(feature = "durable")]
        Error::require(self.codec.is_none(), "durable", reason)?;
        let Self {
            partitions,
            log,
            membarrier,
            delay_capacity,
            ..
        } = *self;
        Ok(TopicConfig {
            partitions,
            log,
            priorities: None,
            key: None,
            key_digest: None,
            weigher: None,
            partitioner: self.partitioner.clone(),
            membarrier,
            delay_capacity,
            #[cfg(feature = "durable")]
            codec: None,
            #[cfg(feature = "durable")]
            max_disk_bytes: self.max_disk_bytes,
        })
    }

    pub(super) fn router(&self) -> Router<T> {
        let level = self.priorities.as_ref().map(|(_, level)| level.clone());
        let default = || ContainedArc::<dyn Partitioner>::new(Arc::new(KeyHash::new()));
        Router {
            partitions: self.partition_count(),
            route: level.or_else(|| self.key.clone()),
            key: self.key.clone(),
            key_digest: self.key_digest.clone(),
            partitioner: self.partitioner.clone().unwrap_or_else(default),
            has_custom_partitioner: self.partitioner.is_some(),
        }
    }
}

/// These methods need the `durable` feature.
#[cfg(feature = "durable")]
impl<T> TopicConfig<T> {
    /// Makes the topic [durable](crate::durable), with the [`Postcard`] codec. The broker must have
    /// been [opened](crate::Broker::open) on a directory, unless this is for
    /// `Broker::remote_topic`, which only takes the codec from it.
    ///
    /// If the directory has a topic of this name, the new topic continues it, and must have the
    /// same number of partitions. [`capacity`](Self::capacity) and [`max_bytes`](Self::max_bytes)
    /// limit only the records in memory, and publishers wait when that many are not on disk yet.
    ///
    /// It keeps every record unless you set [`max_disk_bytes`](Self::max_disk_bytes) or
    /// [`max_age`](Self::max_age). It has [timestamps](Self::timestamps). It cannot
    /// [drop its oldest records](Self::drop_oldest) or use [`RetentionPolicy::Unacked`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let directory = tempfile::tempdir().unwrap();
    /// #[derive(Clone, serde::Serialize, serde::Deserialize)]
    /// struct Order {
    ///     customer: String,
    ///     cents: u64,
    /// }
    ///
    /// let broker = Broker::open(&directory)?;
    /// let config = TopicConfig::<Order>::new().durable().max_disk_bytes(1 << 30);
    /// let orders = broker.create_topic("orders", config)?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn durable(self) -> Self
    where
        T: serde::Serialize + serde::de::DeserializeOwned + Send + Sync + 'static,
    {
        self.durable_with(Postcard)
    }

    /// Makes the topic [durable](Self::durable) with another codec.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::TopicConfig;
    /// use ringlog::durable::RawBytes;
    ///
    /// let config = TopicConfig::<Vec<u8>>::new().durable_with(RawBytes);
    /// ```
    pub fn durable_with(self, codec: impl Codec<T>) -> Self
    where
        T: Send + Sync + 'static,
    {
        Self {
            codec: Some(codec::erase(codec).into()),
            ..self.timestamps()
        }
    }

    /// Limits the disk space of each partition of a durable or remote topic, in bytes. The limit
    /// must be at least 65,536, and by default there is none.
    ///
    /// The oldest records are removed, even if a group has not received them, though groups can
    /// still read those that are in memory. The group counts them as
    /// [skipped](crate::stats::Counters::skipped) and reports a [gap](crate::Record::gap). The
    /// limit includes the database's overhead. Payloads use about two thirds of it, or a third if
    /// each small record is synced separately. The data file also has free space. With limits of 4
    /// MiB or more, it uses at most twice the limits of all partitions together.
    pub fn max_disk_bytes(self, limit: u64) -> Self {
        Self {
            max_disk_bytes: Some(limit),
            ..self
        }
    }

    fn validate_durable(&self) -> Result<(), Error> {
        if self.codec.is_none() {
            let reason = "the topic is not durable";
            return Error::require(self.max_disk_bytes.is_none(), "max_disk_bytes", reason);
        }
        let is_large_enough = self.max_disk_bytes.is_none_or(|limit| limit >= 1 << 16);
        Error::require(is_large_enough, "max_disk_bytes", "must be at least 65,536")?;
        let reason = "a durable topic must store each record; limit it with `max_disk_bytes`";
        Error::require(
            self.log.when_full != WhenFull::DropOldest,
            "drop_oldest",
            reason,
        )?;
        Error::require(
            self.log.retention != RetentionPolicy::Unacked,
            "retention",
            reason,
        )
    }
}

impl<P: 'static> TopicConfig<Message<P>> {
    /// Routes each [`Message`] by its own key.
    pub fn message_key(self) -> Self {
        self.key(Message::key_field)
    }
}

impl<T> Default for TopicConfig<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Clone for TopicConfig<T> {
    fn clone(&self) -> Self {
        Self {
            priorities: self.priorities.clone(),
            key: self.key.clone(),
            key_digest: self.key_digest.clone(),
            weigher: self.weigher.clone(),
            partitioner: self.partitioner.clone(),
            #[cfg(feature = "durable")]
            codec: self.codec.clone(),
            ..*self
        }
    }
}

impl<T> fmt::Debug for TopicConfig<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TopicConfig")
            .field("partitions", &self.partition_count())
            .field("log", &self.log)
            .finish_non_exhaustive()
    }
}

/// The settings of a [`Group`](crate::Group) on a topic whose payload type is `T`.
///
/// The settings are checked when the group is created. The usual constructors need `T: Clone`,
/// because a dead letter keeps a copy of its payload. For other types, use
/// [`without_clone`](Self::without_clone).
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use ringlog::{Broker, GroupConfig, RetryPolicy, TopicConfig};
///
/// let broker = Broker::new();
/// let orders = broker.create_topic("orders", TopicConfig::<String>::new())?;
/// let config = GroupConfig::earliest()
///     .retry(RetryPolicy::exponential(3, Duration::from_millis(10)))
///     .lease(Duration::from_secs(30));
/// let billing = orders.group("billing", config)?;
/// # Ok::<(), ringlog::Error>(())
/// ```
#[must_use]
pub struct GroupConfig<T> {
    pub(super) settings: GroupSettings,
    pub(super) after: Vec<String>,
    filters: Vec<ContainedArc<Filter<T>>>,
    /// Whether the user has chosen the capacity for dead letters, which a remote topic must know.
    pub(super) has_dead_letter_capacity: bool,
}

type Filter<T> = dyn Fn(&T) -> bool + Send + Sync;

impl<T: Clone + Send + Sync + 'static> GroupConfig<T> {
    /// Returns the default settings for a group that starts at `start`.
    pub fn new(start: StartAt) -> Self {
        let mut config = Self::with_payload_copy(start, |value| Some(value.clone()));
        config.settings.copy_records = Some(|reader| CopiedRecords::new(reader.records::<T>()?));
        config
    }

    /// Returns the default settings for a group that starts at the oldest retained record.
    pub fn earliest() -> Self {
        Self::new(StartAt::Earliest)
    }

    /// Returns the default settings for a group that receives only records published later.
    pub fn latest() -> Self {
        Self::new(StartAt::Latest)
    }
}

impl<T: Send + Sync + 'static> GroupConfig<T> {
    /// Returns the default settings for a payload type that is not `Clone`. The group's dead
    /// letters have no payload.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// let files = broker.create_topic("files", TopicConfig::<std::fs::File>::new())?;
    /// files.subscribe_with_config(GroupConfig::without_clone(StartAt::Latest), |file| {
    ///     Ok(file.sync_all()?)
    /// })?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn without_clone(start: StartAt) -> Self {
        Self::with_payload_copy(start, |_| None)
    }

    /// Does what [`without_clone`](Self::without_clone) does, but calls `copy` to make the payload
    /// of a dead letter. `None` omits it.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// let files = broker.create_topic("files", TopicConfig::<std::fs::File>::new())?;
    /// let copy = |file: &std::fs::File| file.try_clone().ok();
    /// files.group("indexer", GroupConfig::with_payload_copy(StartAt::Earliest, copy))?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn with_payload_copy<F>(start: StartAt, copy: F) -> Self
    where
        F: Fn(&T) -> Option<T> + Send + Sync + 'static,
    {
        let copy_type = (size_of::<F>() == 0).then(TypeId::of::<F>);
        let copy_payload = Arc::new(move |reader: &Reader, offset| {
            let (value, _) = reader.records::<T>()?.get(offset)?;
            Some(Arc::new(copy(value)?) as Arc<dyn Any + Send + Sync>)
        });
        let window = WindowConfig {
            order: Order::Partition,
            overflow: None,
            lease: None,
            retry: RetryPolicy::default(),
            max_in_flight: 1024,
            has_filter: false,
            conflates: false,
            history: 0,
        };
        let copy_payload = ContainedArc::<CopyPayload>::new(copy_payload);
        let dead_letters = DeadLetterConfig {
            capacity: 1024,
            copy_payload,
            copy_type,
            hook: None,
        };
        let settings = GroupSettings {
            start,
            window: Arc::new(window),
            assignor: None,
            dead_letters,
            store: None,
            prefetch: None,
            ephemeral: false,
            has_generated_name: false,
            copy_records: None,
            hash_keys: None,
            filter: None,
            select: None,
            upstream: Box::default(),
        };
        Self {
            settings,
            after: Vec::new(),
            filters: Vec::new(),
            has_dead_letter_capacity: false,
        }
    }

    /// Sets where the group starts.
    pub fn start(mut self, start: StartAt) -> Self {
        self.settings.start = start;
        self
    }

    /// Sets how the members share the records. The default is [`Order::Partition`].
    pub fn order(mut self, order: Order) -> Self {
        Arc::make_mut(&mut self.settings.window).order = order;
        self
    }

    /// Gives the group a capacity and an overflow policy of its own. By default the topic's apply.
    pub fn overflow(mut self, overflow: Overflow) -> Self {
        Arc::make_mut(&mut self.settings.window).overflow = Some(overflow);
        self
    }

    /// Makes the group a stage that receives a record only after each of these groups has committed
    /// it. All of them read the same slot, as in the LMAX Disruptor's dependency graphs.
    /// On a durable topic, a stage that falls behind decodes its own copy instead, which lacks
    /// anything that upstream handlers have written to the payload. Each call adds to the upstream
    /// groups.
    ///
    /// A group commits in offset order, so one unsettled upstream record delays the rest of its
    /// partition for the stage, even in shared order. Records that wait for an upstream group count
    /// towards the stage's [`Overflow::Block`] limit.
    ///
    /// The stage skips a record that an upstream group has dead-lettered, or has passed over by a
    /// seek or by its start, and counts it as [`withheld`](crate::stats::Counters::withheld). A
    /// [redrive](crate::Group::redrive) in that group does not change this. The stage does receive
    /// a record that an upstream group has [filtered](Self::filter), or has acknowledged with
    /// [`commit`](crate::Group::commit).
    ///
    /// On a durable topic, a group that has never had a stage remembers only its last 512 to 1,024
    /// separate dead letters in each partition. A stage that is added later also counts all records
    /// before those as withheld.
    ///
    /// | If an upstream group | The stage |
    /// |---|---|
    /// | pauses or has no members | receives what is committed, and then waits |
    /// | seeks back | keeps its own offset, and waits until that group has passed it again |
    /// | is deleted | is deleted too |
    /// | is left behind by a close | ends at that group's offset; the rest stays unacknowledged |
    ///
    /// The upstream groups must exist on the same topic. They must not be
    /// [ephemeral](Self::ephemeral), conflate, or have an overflow policy that drops records. A
    /// stage cannot drop its newest records, or combine [`Overflow::Block`] with a filter. On a
    /// topic that drops its oldest records, it cannot combine any overflow policy with a filter or
    /// conflation.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let orders = broker.create_topic("orders", TopicConfig::<u32>::new())?;
    /// let mut risk = orders.group("risk", GroupConfig::earliest())?.consumer("checker")?;
    /// let config = GroupConfig::earliest().after(["risk"]);
    /// let mut matching = orders.group("matching", config)?.consumer("engine")?;
    ///
    /// orders.publish(7)?;
    /// assert_eq!(matching.try_recv(1).unwrap_err(), RecvError::Empty);
    /// risk.recv(1)?.ack()?;
    /// matching.recv(1)?.ack()?;
    /// # Ok::<(), Error>(())
    /// ```
    #[doc(alias = "depends_on", alias = "then")]
    pub fn after(mut self, groups: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.after.extend(groups.into_iter().map(Into::into));
        self
    }

    /// Delivers only the records for which `filter` returns `true`. The others are counted as
    /// [`filtered`](crate::stats::Counters::filtered), and are not reported as a gap. After several
    /// calls, a record must match every filter.
    ///
    /// Members call the filter when they ask for records, and a record counts as unacknowledged
    /// until then. The filter can be called more than once for a record, so it should be a pure
    /// function. A batch ends at a filtered record.
    ///
    /// If the filter panics, the record fails as if its handler had panicked: it uses an attempt,
    /// and each retry calls the filter again. The same happens if filters that publish cause filter
    /// calls to nest three deep. No handler receives a record that the filter has not accepted.
    ///
    /// A filtered record uses none of the group's [own capacity](Self::overflow) and evicts
    /// nothing, so publishers also call the filter when they reach that limit. A blocking group
    /// that is full makes only the publishers of matching records wait. A [stage](Self::after)
    /// filters a record only after its upstream groups, so it cannot also have
    /// [`Overflow::Block`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// let amounts = broker.create_topic("amounts", TopicConfig::<u32>::new())?;
    /// // Name the payload type, so that the compiler knows the filter's argument.
    /// let config = GroupConfig::<u32>::latest().filter(|amount| *amount >= 1000);
    /// let mut audit = amounts.consumer(config)?;
    /// amounts.publish_batch(&mut vec![5, 2000, 7])?;
    /// assert_eq!(audit.recv(10)?.offsets(), 1..2);
    /// # Ok::<(), Error>(())
    /// ```
    #[doc(alias = "selector")]
    pub fn filter(mut self, filter: impl Fn(&T) -> bool + Send + Sync + 'static) -> Self {
        Arc::make_mut(&mut self.settings.window).has_filter = true;
        self.filters.push(ContainedArc::new(Arc::new(filter)));
        self
    }

    /// Skips a waiting record when a newer one with the same [key](TopicConfig::key) arrives in its
    /// partition, and counts it as [`conflated`](crate::stats::Counters::conflated). A slow member
    /// then gets the latest value of each key. The topic must have a key function. If it has
    /// [priorities](TopicConfig::priorities), the level must depend only on the key, or an older
    /// value can arrive last.
    ///
    /// The group applies its [filter](Self::filter) first, and conflates on the same threads. It
    /// also replaces a record that waits for a retry, but keeps one that is in flight at that
    /// moment. Records whose key is `None` are all delivered, and keys are compared by a 128-bit
    /// hash. A batch contains only consecutive records, so reading the latest value of every key
    /// usually takes several receives.
    ///
    /// The newer record goes to the back of the queue, so a frequently updated key could starve.
    /// The group therefore stops replacing a key's record once it has delivered about one record
    /// for each other waiting key. A member then receives that outdated record, and the latest one
    /// afterwards.
    ///
    /// Publishers still wait if the group's oldest record is a full partition behind. To prevent
    /// that, add [`Overflow::DropOldest`]. Each key can have two waiting records, so a limit of
    /// twice the number of keys drops nothing. A topic with a [byte limit](TopicConfig::max_bytes)
    /// does not allow that, and [`Overflow::DropNewest`] is never allowed.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// let config = TopicConfig::<(&str, u32)>::new().key(|(symbol, _)| *symbol);
    /// let prices = broker.create_topic("prices", config)?;
    /// let mut screen = prices.consumer(GroupConfig::latest().conflate())?;
    /// prices.publish_batch(&mut vec![("ABC", 10), ("ABC", 11), ("XYZ", 50), ("ABC", 12)])?;
    ///
    /// let latest: Vec<_> = screen.recv(10)?.iter().map(|price| *price).collect();
    /// assert_eq!(latest, [("XYZ", 50), ("ABC", 12)]);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn conflate(mut self) -> Self {
        let window = Arc::make_mut(&mut self.settings.window);
        (window.has_filter, window.conflates) = (true, true);
        self
    }

    /// Returns the function that applies all filters, if the group has any.
    pub(super) fn combined_filter(&self) -> Option<Arc<AnyFilter>> {
        if self.filters.is_empty() {
            return None;
        }

        let filters = self.filters.clone();
        Some(Arc::new(move |value: &dyn Any| {
            let value = value
                .downcast_ref()
                .expect("the value has the topic's payload type");
            filters.iter().all(|filter| filter(value))
        }))
    }

    /// Returns the function that applies the filter and conflation, if the group has either.
    /// `digest` is present if it conflates.
    pub(super) fn select(
        &self,
        digest: Option<ContainedArc<DigestKey<T>>>,
    ) -> Option<Arc<BatchFilter>> {
        let filters = self.filters.clone();
        if !self.settings.window.has_filter {
            return None;
        }
        let filter_one = move |value: &T| {
            if !filters.iter().all(|filter| filter(value)) {
                return FilterResult::Filtered;
            }
            let key = digest.as_ref().and_then(|digest| digest(value));
            key.map_or(FilterResult::Accept, FilterResult::Conflate)
        };
        Some(Arc::new(
            move |reader: &Reader, results: &mut Vec<FilterResult>| {
                let records = reader
                    .records::<T>()
                    .expect("the caller has fetched records");
                for (value, _) in records.offsets().filter_map(|offset| records.get(offset)) {
                    let result = unwind::contain_with_message(|| filter_one(value));
                    results.push(
                        result.unwrap_or_else(|message| FilterResult::Failed(message.into())),
                    );
                }
            },
        ))
    }

    /// Makes the group [delete](crate::Group::delete) itself when its last member leaves, unless a
    /// close has left it with [unacknowledged records](crate::Group::for_each_unacked).
    pub fn ephemeral(mut self) -> Self {
        self.settings.ephemeral = true;
        self
    }

    /// Sets how failed records are retried. The default is 5 attempts with an exponential backoff
    /// from 100 ms.
    ///
    /// A record that waits for a retry holds its slot, by default for up to 1.5 seconds. With a
    /// backoff that approaches the topic's [wait](TopicConfig::block), lengthen that wait too.
    pub fn retry(mut self, retry: RetryPolicy) -> Self {
        Arc::make_mut(&mut self.settings.window).retry = retry;
        self
    }

    /// Limits how long a member may hold records. By default there is no limit.
    ///
    /// When a lease expires, the records use an attempt and are redelivered. The member's late ack
    /// fails with [`SettleError::Fenced`](crate::SettleError::Fenced). A handler that always
    /// returns too late therefore turns its records into dead letters, even if it returns `Ok`. A
    /// per-record handler cannot extend its lease, so choose one that is longer than the slowest
    /// call. `Consumer::run` drops a call whose lease has expired.
    ///
    /// A lease cannot expire while the handler waits for capacity in a publish, and is renewed when
    /// that wait ends. For a pull consumer, this applies to publishes on the thread that receives,
    /// and async publishes on the task that does. Any other publish through an
    /// [output](crate::Group::output) could be for any record, so it pauses all of the group's
    /// leases while it waits, and renews none. A lease keeps running if the full topic is itself
    /// waiting for the group.
    ///
    /// In shared and key order each batch has its own deadline. In partition order an expiry also
    /// moves the member's partitions to other members until it asks for records again, and a
    /// partition has one deadline, which each successful receive renews. A consumer that keeps
    /// receiving therefore keeps its older receipts too. Watch
    /// [`oldest_unacked_age`](crate::stats::GroupPartitionStats::oldest_unacked_age) to find a
    /// receipt that is never settled.
    ///
    /// In partition order, the partitions also move if a consumer does not ask for records for this
    /// long, as with Kafka's `max.poll.interval.ms`. A consumer that is waiting for records counts
    /// as asking, and extending or suspending a lease does the same to this limit.
    #[doc(alias = "ack_timeout", alias = "visibility_timeout")]
    pub fn lease(mut self, lease: Duration) -> Self {
        Arc::make_mut(&mut self.settings.window).lease = Some(lease);
        self
    }

    /// Sets how many records of a partition may be in flight, waiting for a retry, or waiting for
    /// their key. The default is 1,024, and the minimum is 1.
    pub fn max_in_flight(mut self, max_in_flight: usize) -> Self {
        Arc::make_mut(&mut self.settings.window).max_in_flight = max_in_flight as u64;
        self
    }

    /// Sets how partitions are divided among the members in partition order. The default is
    /// [`Assignor::RoundRobin`]. The other orders assign no partitions, and reject this setting.
    pub fn assignor(mut self, assignor: Assignor) -> Self {
        self.settings.assignor = Some(assignor);
        self
    }

    /// Sets how many dead letters the group keeps. The default is 1,024. A full queue evicts its
    /// oldest dead letter and counts the eviction. A durable topic also removes it from disk.
    ///
    /// The dead letters that a group restores from a durable topic do not count towards the
    /// capacity. They stay until they are taken or redriven.
    pub fn dead_letter_capacity(mut self, capacity: usize) -> Self {
        self.settings.dead_letters.capacity = capacity;
        self.has_dead_letter_capacity = true;
        self
    }

    /// Calls `hook` with each dead letter, for example to log it or to publish it to another topic.
    ///
    /// The hook runs on the thread that settles the record, before the record is committed, so a
    /// drain waits for it and it can publish while the broker closes. The dead letter is queued
    /// afterwards, even if the hook panics. If tasks settle the group's records, the hook must not
    /// block, so publish from it with [`try_publish`](crate::Topic::try_publish).
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// let failures = broker.create_topic("failures", TopicConfig::<DeadLetter<u32>>::new())?;
    /// let config = GroupConfig::earliest().on_dead_letter(move |dead_letter| {
    ///     if let Err(error) = failures.publish(dead_letter) {
    ///         eprintln!("{error}");
    ///     }
    /// });
    /// jobs.group("workers", config)?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn on_dead_letter(mut self, hook: impl Fn(DeadLetter<T>) + Send + Sync + 'static) -> Self {
        let hook = move |dead_letter: AnyDeadLetter| hook(dead_letter.downcast());
        self.settings.dead_letters.hook = Some(ContainedArc::new(Arc::new(hook)));
        self
    }

    /// Sets the store that [`StartAt::Committed`] reads, and that
    /// [`Group::save_offsets`](crate::Group::save_offsets) and closing the broker write.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// use ringlog::store::MemoryOffsetStore;
    ///
    /// let config = GroupConfig::new(StartAt::Committed).offset_store(MemoryOffsetStore::new());
    /// let workers = jobs.group("workers", config.clone())?;
    /// jobs.publish_batch(&mut vec![1, 2, 3])?;
    /// workers.consumer("worker")?.recv(2)?.ack()?;
    /// workers.save_offsets()?;
    /// workers.delete();
    ///
    /// assert_eq!(jobs.group("workers", config)?.lag(), 1);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn offset_store(mut self, store: impl OffsetStore) -> Self {
        self.settings.store = Some(ContainedArc::new(Arc::new(store)));
        self
    }

    pub(super) fn validate(&self, log: &LogConfig) -> Result<(), Error> {
        let GroupSettings {
            window,
            start,
            copy_records,
            ..
        } = &self.settings;
        validate_capacity(window.overflow, 1, log)?;
        match window.overflow {
            Some(Overflow::Block(_)) => {
                let reason = "a group cannot block a topic that drops its oldest records";
                Error::require(log.when_full != WhenFull::DropOldest, "overflow", reason)?;

                // The filter may read what the upstream handlers write to the payload, so it cannot
                // run in time to keep a record from using the group's capacity.
                let reason = "a group that runs after another group cannot both filter and block";
                Error::require(
                    self.after.is_empty() || self.filters.is_empty(),
                    "overflow",
                    reason,
                )?;
            }
            Some(Overflow::DropNewest(_)) => {
                let reason = "a drop-newest group must start at `StartAt::Latest`";
                Error::require(*start == StartAt::Latest, "start", reason)?;
                let reason = "a drop-newest group cannot conflate or run after another group";
                Error::require(
                    !window.conflates && self.after.is_empty(),
                    "overflow",
                    reason,
                )?;
            }
            _ => {}
        }
        // Publishers would have to wait for the upstream groups before they could make copies.
        let reason = "a stage that filters or conflates cannot have one on a drop-oldest topic";
        let copies_early = window.keeps_copies() && log.when_full == WhenFull::DropOldest;
        Error::require(self.after.is_empty() || !copies_early, "overflow", reason)?;
        let reason = "the policy clones records, so it needs `GroupConfig::new` and `Clone`";
        Error::require(
            copy_records.is_some() || !window.keeps_copies(),
            "overflow",
            reason,
        )?;
        let reason =
            "`max_bytes` excludes `DropNewest`, and `DropOldest` with a filter or conflation";
        Error::require(
            log.max_bytes.is_none() || !window.keeps_copies(),
            "overflow",
            reason,
        )?;

        let reason = "only a group in partition order assigns partitions";
        let has_assignor = self.settings.assignor.is_some();
        Error::require(
            window.is_partition_order() || !has_assignor,
            "assignor",
            reason,
        )?;

        window
            .retry
            .validate()
            .map_err(|(field, reason)| Error::invalid(field, reason))?;
        Error::require(
            window.lease != Some(Duration::ZERO),
            "lease",
            "must not be zero",
        )?;
        Error::require(
            window.max_in_flight > 0,
            "max_in_flight",
            "must be at least 1",
        )
    }
}

impl<T> Clone for GroupConfig<T> {
    fn clone(&self) -> Self {
        let (settings, after) = (self.settings.clone(), self.after.clone());
        Self {
            settings,
            after,
            filters: self.filters.clone(),
            ..*self
        }
    }
}

impl<T> fmt::Debug for GroupConfig<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GroupConfig")
            .field("start", &self.settings.start)
            .field("order", &self.settings.window.order)
            .field("overflow", &self.settings.window.overflow)
            .field("retry", &self.settings.window.retry)
            .field("lease", &self.settings.window.lease)
            .field("after", &self.after)
            .finish_non_exhaustive()
    }
}

/// The settings of one member of a group. A name converts into the default settings.
///
/// # Examples
///
/// ```
/// use ringlog::config::{MemberConfig, WaitStrategy};
/// use ringlog::{Broker, GroupConfig, TopicConfig};
///
/// let broker = Broker::new();
/// let ticks = broker.create_topic("ticks", TopicConfig::<u64>::new().partitions(2))?;
/// let risk = ticks.group("risk", GroupConfig::latest())?;
/// let first = risk.consumer("first")?;
/// let config = MemberConfig::new("second").partitions([0]).wait_strategy(WaitStrategy::Yield);
/// let second = risk.consumer(config)?;
/// assert_eq!(risk.stats().members[0].partitions, [1]);
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone)]
#[must_use]
pub struct MemberConfig {
    pub(super) name: String,
    pub(super) partitions: Option<Vec<u32>>,
    pub(super) executor: Option<Arc<dyn Executor>>,
    pub(super) strategy: Option<WaitStrategy>,
    pub(super) prefetch: Option<usize>,
}

impl MemberConfig {
    /// Returns the default settings. The name must be unique in the group.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            partitions: None,
            executor: None,
            strategy: None,
            prefetch: None,
        }
    }

    /// Gives the member exactly these partitions. In partition order no other member can have
    /// them, and the group's assignor divides the rest among the members without fixed partitions.
    pub fn partitions(self, partitions: impl IntoIterator<Item = u32>) -> Self {
        let partitions: std::collections::BTreeSet<_> = partitions.into_iter().collect();
        Self {
            partitions: Some(partitions.into_iter().collect()),
            ..self
        }
    }

    /// Sets where a push member runs. The default is the [broker's
    /// executor](BrokerConfig::executor), which is normally [`Threads`]. A consumer runs where it
    /// is called, and rejects this setting.
    pub fn executor(self, executor: impl Executor) -> Self {
        Self {
            executor: Some(Arc::new(executor)),
            ..self
        }
    }

    /// Sets how the member waits for records. The default is the broker's strategy.
    ///
    /// A strategy that is set here also applies to a [`Select`](crate::select::Select) over the
    /// consumer. If it never parks, an async receive yields to the executor between its checks
    /// instead of sleeping. A member on a [`Pool`](crate::executor::Pool) has no thread to spin on,
    /// and rejects every strategy but [`WaitStrategy::Park`].
    pub fn wait_strategy(self, strategy: WaitStrategy) -> Self {
        Self {
            strategy: Some(strategy),
            ..self
        }
    }

    /// Sets the most records that a push member acquires at once.
    ///
    /// It must be at least 1, and at most the group's [`max_in_flight`](GroupConfig::max_in_flight)
    /// and the length of the topic's [pages](crate::Consumer::recv). A consumer passes a limit to
    /// each receive instead, and rejects this setting.
    ///
    /// For a per-record handler the default is 1 in a group with a lease, an overflow policy, or
    /// shared or key order, and on a topic that has a byte limit and drops records. Otherwise it is
    /// 8 while the member has several partitions, and a [page](crate::Consumer::recv) while it has
    /// one. For a batch handler it is a page.
    ///
    /// Other members cannot take prefetched records, so with a large prefetch one member may handle
    /// a whole burst while the others are idle.
    pub fn prefetch(self, prefetch: usize) -> Self {
        Self {
            prefetch: Some(prefetch),
            ..self
        }
    }

    pub(super) fn validate(&self) -> Result<(), Error> {
        validate_name("member name", &self.name)?;
        let has_partitions = self
            .partitions
            .as_ref()
            .is_none_or(|fixed| !fixed.is_empty());
        Error::require(has_partitions, "partitions", "must not be empty")?;
        Error::require(self.prefetch != Some(0), "prefetch", "must be at least 1")
    }

    /// Checks that a consumer can apply the settings.
    pub(super) fn validate_for_consumer(&self) -> Result<(), Error> {
        let reason = "a consumer passes a limit to each receive instead";
        Error::require(self.prefetch.is_none(), "prefetch", reason)?;

        let reason = "a consumer runs on the thread or the task that calls it";
        Error::require(self.executor.is_none(), "executor", reason)
    }

    /// Checks that a push member of `group` can apply the settings when it runs on `executor`.
    pub(super) fn validate_for_push(
        &self,
        group: &GroupState,
        executor: &dyn Executor,
    ) -> Result<(), Error> {
        let window = &group.settings.window;
        let log = group.log(0);

        if let Some(prefetch) = self.prefetch.or(group.settings.prefetch) {
            validate_capacity(window.overflow, prefetch, log.config())?;
        }

        if let Some(prefetch) = self.prefetch {
            let limits = [
                (window.max_in_flight, "the group's `max_in_flight`"),
                (log.ring().page_len(), "the length of the topic's pages"),
            ];
            for (limit, name) in limits {
                let reason = format!("{prefetch} exceeds {name}, which is {limit}");
                Error::require(prefetch as u64 <= limit, "prefetch", &reason)?;
            }
        }

        if let Some(strategy) = self.strategy {
            let reason = format!("the member's executor does not support `{strategy:?}`");
            Error::require(
                executor.supports_wait_strategy(strategy),
                "wait_strategy",
                &reason,
            )?;
        }
        Ok(())
    }
}

impl<S: Into<String>> From<S> for MemberConfig {
    fn from(name: S) -> Self {
        Self::new(name)
    }
}

impl fmt::Debug for MemberConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemberConfig")
            .field("name", &self.name)
            .field("partitions", &self.partitions)
            .finish_non_exhaustive()
    }
}
