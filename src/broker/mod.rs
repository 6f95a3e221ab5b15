//! The broker, its registry of topics, and the public handles.

mod close;
#[cfg(feature = "async")]
mod close_async;
mod collectors;
pub(crate) mod config;
pub(crate) mod confirmed;
mod context;
mod delay;
mod drain;
#[cfg(feature = "durable")]
mod durable;
pub(crate) mod group;
#[cfg(feature = "jetstream")]
pub(crate) mod jetstream;
#[cfg(feature = "metrics")]
pub(crate) mod monitor;
pub(crate) mod partitioner;
pub(crate) mod presets;
mod publish;
#[cfg(feature = "async")]
pub(crate) mod publish_async;
#[cfg(feature = "jetstream")]
mod remote_backlog;
#[cfg(all(test, not(ringlog_loom)))]
mod tests;
pub(crate) mod topic;
mod topic_state;
pub(crate) mod wildcard;

use std::any::{Any, type_name};
use std::fmt;
use std::sync::{Arc, OnceLock, PoisonError};
use std::time::Duration;

use rpds::RedBlackTreeMapSync;

use crate::driver::push::current_member;
use crate::executor::Runtime;
use crate::executor::mode::{Mode, Waits, complete};
use crate::group::deadlock;
use crate::group::{GroupState, TopicLogs};
use crate::log::{Log, LogConfig, check_memory};
use crate::ring::SlotLayout;
use crate::sync::{ArcCell, AsymmetricBarrier, Mutex};
use crate::time::Timestamp;
use crate::trace;
use crate::types::error::Error;
use crate::types::message::DefaultIds;
use crate::types::stats::{BrokerState, BrokerStats, CloseReport};
use crate::wait::CancellationToken;
use config::{BrokerConfig, TopicConfig, validate_name};
use context::{Context, OutputGraph};
use publish::Publisher;
use topic::{Producer, Topic};
use topic_state::{StoredTopic, TopicState};
use wildcard::{Rollback, Wildcard};

static GLOBAL: std::sync::Mutex<Option<Broker>> = std::sync::Mutex::new(None);

/// A set of named topics that close together.
///
/// Clones refer to the same broker. Dropping the last clone closes the broker as
/// [`close`](Self::close) does, except that it does not wait for pull consumers. Topic and group
/// handles do not keep the broker open.
///
/// A broker does not survive `fork`: the child process must not use or drop an inherited one.
///
/// # Examples
///
/// ```
/// use ringlog::{Broker, TopicConfig};
///
/// let broker = Broker::new();
/// broker.create_topic("greetings", TopicConfig::<String>::new())?;
///
/// let greetings = broker.topic::<String>("greetings")?;
/// greetings.subscribe(|greeting| Ok(println!("{}", greeting.value())))?;
/// greetings.publish("hello".into())?;
/// broker.close();
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone)]
pub struct Broker(Arc<Inner>);

struct Inner {
    context: Arc<Context>,
    /// A metrics reporter refers to this instead of the broker, so that it never closes the broker.
    topics: Arc<ArcCell<Registry>>,
    log_ids: Mutex<fastrand::Rng>,
    close_timeout: Duration,
    auto_create: Option<TopicConfig<()>>,
    report: OnceLock<CloseReport>,
    /// Cancelled when `report` is set.
    stopped: CancellationToken,
}

#[derive(Clone, Default)]
struct Registry {
    by_name: RedBlackTreeMapSync<Arc<str>, Entry>,
    /// The wildcard subscriptions, in the order of their ids.
    wildcards: Vec<Wildcard>,
    /// The id of the last wildcard that was added.
    last_wildcard: u64,
    /// Set by the first call to close. No topic or wildcard is added afterwards.
    closed: bool,
}

#[derive(Clone)]
struct Entry {
    state: Arc<TopicState>,
    /// A `Topic<T>`, or `()` in the entry of a remote group.
    handle: Arc<dyn Any + Send + Sync>,
    payload_type: &'static str,
}

impl Broker {
    /// Creates a broker with the default settings. It starts no thread.
    pub fn new() -> Self {
        Self::with_config(BrokerConfig::new())
    }

    /// Creates a broker with the given settings.
    pub fn with_config(config: BrokerConfig) -> Self {
        let BrokerConfig {
            clock,
            executor,
            system_executor,
            seed,
            ids,
            strategy,
            close_timeout,
            auto_create,
        } = config;
        let mut rng = fastrand::Rng::with_seed(seed.unwrap_or_else(random_seed));
        let runtime = Arc::new(Runtime::new(
            clock,
            executor,
            system_executor,
            strategy,
            rng.u64(..),
        ));
        let ids = ids.unwrap_or_else(|| Arc::new(DefaultIds::new([random_seed(), random_seed()])));
        let closing = runtime.closing.clone();
        let stages = OutputGraph::default();
        Self(Arc::new(Inner {
            context: Arc::new(Context {
                runtime,
                ids,
                closing,
                stages,
                consumers: Default::default(),
                #[cfg(feature = "durable")]
                storage: OnceLock::new(),
                #[cfg(feature = "jetstream")]
                connection: OnceLock::new(),
            }),
            topics: Arc::default(),
            log_ids: Mutex::new(rng),
            close_timeout,
            auto_create,
            report: OnceLock::new(),
            stopped: CancellationToken::new(),
        }))
    }

    /// Returns the process-wide broker, creating it with the default settings on first use.
    ///
    /// It is never dropped, so call [`close`](Self::close) before the process exits.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// Broker::global().create_topic("events", TopicConfig::<u32>::new())?;
    /// Broker::global().topic::<u32>("events")?.publish(1)?;
    /// Broker::global().close();
    /// # Ok::<(), Error>(())
    /// ```
    pub fn global() -> Self {
        GLOBAL
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get_or_insert_with(Self::new)
            .clone()
    }

    /// Closes the process-wide broker, if there is one, and returns its report. The next call to
    /// [`global`](Self::global) creates a new one.
    pub fn reset_global() -> Option<CloseReport> {
        let broker = GLOBAL.lock().unwrap_or_else(PoisonError::into_inner).take();
        broker.map(|broker| broker.close())
    }

    /// Creates a topic to which any number of threads can publish.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TopicExists`] if the name is taken, [`Error::InvalidConfig`] for an empty
    /// name, a bad setting or a capacity for which there is not enough memory, and
    /// [`Error::Closed`] if the broker is closing. It also fails if a
    /// [wildcard subscription](Self::group_matching) cannot add its group to the topic. A durable
    /// topic returns [`Error::Storage`] if it is stored with another number of partitions, or if
    /// the storage has failed.
    ///
    /// # Panics
    ///
    /// Panics if the callback of a matching [wildcard subscription](Self::group_matching) panics.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// let broker = Broker::new();
    /// let config = TopicConfig::<u32>::new().partitions(4).capacity(1024);
    /// assert_eq!(broker.create_topic("jobs", config)?.partitions(), 4);
    /// # Ok::<(), Error>(())
    /// ```
    ///
    /// # Payload types
    ///
    /// Any thread may drop a payload, so its type must be `Send`:
    ///
    /// ```compile_fail,E0277
    /// # use ringlog::{Broker, TopicConfig};
    /// Broker::new().create_topic("guards", TopicConfig::<std::sync::MutexGuard<u8>>::new());
    /// ```
    ///
    /// Several groups may borrow a payload at once, so its type must be `Sync`:
    ///
    /// ```compile_fail,E0277
    /// # use ringlog::{Broker, TopicConfig};
    /// Broker::new().create_topic("cells", TopicConfig::<std::cell::Cell<u8>>::new());
    /// ```
    pub fn create_topic<T: Send + Sync + 'static>(
        &self,
        name: &str,
        config: TopicConfig<T>,
    ) -> Result<Topic<T>, Error> {
        self.create(name, config, None)
    }

    /// Creates a topic to which only the returned [`Producer`] can publish.
    ///
    /// This allocates the topic's memory and registers for `membarrier` (see
    /// [`TopicConfig::without_membarrier`]), so that the first publish does neither. If a seccomp
    /// filter denies `membarrier` after that, creating a group, seeking, closing and waiting for
    /// records panic.
    ///
    /// # Errors
    ///
    /// See [`create_topic`](Self::create_topic).
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// let (ticks, mut producer) = broker.create_single_producer("ticks", TopicConfig::new())?;
    /// producer.publish(1)?;
    /// let error = ticks.publish(2).unwrap_err();
    /// assert!(matches!(error.kind, PublishErrorKind::SingleProducer));
    /// # Ok::<(), Error>(())
    /// ```
    pub fn create_single_producer<T: Send + Sync + 'static>(
        &self,
        name: &str,
        config: TopicConfig<T>,
    ) -> Result<(Topic<T>, Producer<T>), Error> {
        let barrier = AsymmetricBarrier::new(config.membarrier);
        let topic = self.create(name, config, Some(barrier))?;
        Ok((topic.clone(), Producer::new(topic)))
    }

    fn create<T: Send + Sync + 'static>(
        &self,
        name: &str,
        config: TopicConfig<T>,
        single_producer: Option<AsymmetricBarrier>,
    ) -> Result<Topic<T>, Error> {
        validate_name("topic name", name)?;
        config.validate()?;
        #[cfg(feature = "jetstream")]
        if self.0.context.has_remote_topic(name) {
            return Err(Error::TopicExists(name.into()));
        }
        let log_id = self.0.log_ids.lock().u64(..);
        #[cfg(feature = "durable")]
        if let Some(stored) = self.open_stored(name, &config, log_id)? {
            let rollback = Rollback(Some(|| {
                _ = self.0.context.wait_for_storage(stored.abandon())
            }));
            let topic = self.build(
                name,
                config,
                single_producer,
                stored.log_id(),
                Some(&stored),
            )?;
            rollback.cancel();
            return Ok(topic);
        }
        self.build(name, config, single_producer, log_id, None)
    }

    /// Creates a topic from valid settings, and registers it.
    fn build<T: Send + Sync + 'static>(
        &self,
        name: &str,
        config: TopicConfig<T>,
        single_producer: Option<AsymmetricBarrier>,
        log_id: u64,
        stored: Option<&StoredTopic>,
    ) -> Result<Topic<T>, Error> {
        let context = &self.0.context;
        // The storage removes the old records of a durable topic.
        let max_age = config.log.max_age.filter(|_| stored.is_none());
        let (log, layout) = (
            LogConfig {
                max_age,
                ..config.log
            },
            SlotLayout::of::<T>(),
        );
        let partitions = config.partition_count();
        check_memory(&log, &layout, single_producer.is_some(), partitions)?;

        let new_log = |_partition| {
            let external = match stored {
                #[cfg(feature = "durable")]
                Some(stored) => Some(stored.external_log(_partition, log.capacity)?),
                _ => None,
            };
            let clock = context.runtime.clock.clone();
            Log::new(log, layout, single_producer, clock, external).map(Arc::new)
        };
        let logs = (0..partitions).map(new_log).collect::<Result<_, _>>()?;
        let weights = config
            .priorities
            .as_ref()
            .map(|(weights, _)| weights.clone());
        let logs = TopicLogs {
            name: name.into(),
            log_id,
            logs,
            priority_weights: weights.unwrap_or_default(),
            max_age: config.log.max_age,
            blocked_calls: Default::default(),
        };
        let is_single = single_producer.is_some();
        let state = TopicState::new(
            context.clone(),
            logs,
            is_single,
            config.delay_capacity,
            stored.cloned(),
        );
        #[cfg(feature = "durable")]
        self.start_stored(&state, config.log.max_age.is_some())?;
        let router = config.router();
        let topic = Topic::new(Publisher::new(state.clone(), config.weigher), router);
        let handle = Arc::new(topic.clone());
        self.0.register(Entry {
            state,
            handle,
            payload_type: type_name::<T>(),
        })?;
        Ok(topic)
    }

    /// Returns a local topic. Finding one takes no lock, and also works after the broker has
    /// closed.
    ///
    /// With [`BrokerConfig::auto_create`], this creates a missing topic.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TopicNotFound`], [`Error::WrongType`] if the topic's payload type is not
    /// `T`, [`Error::InvalidConfig`] if the topic is remote, or an error of
    /// [`create_topic`](Self::create_topic).
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// broker.topic::<u32>("jobs")?.publish(1)?;
    /// assert!(matches!(broker.topic::<String>("jobs"), Err(Error::WrongType { .. })));
    /// # Ok::<(), Error>(())
    /// ```
    pub fn topic<T: Send + Sync + 'static>(&self, name: &str) -> Result<Topic<T>, Error> {
        loop {
            let result = match (self.find_topic(name), &self.0.auto_create) {
                #[cfg(feature = "jetstream")]
                (Err(Error::TopicNotFound(_)), _) if self.0.context.has_remote_topic(name) => {
                    let reason =
                        format!("`{name}` is a remote topic; keep its `RemoteTopic` handle");
                    Err(Error::invalid("topic", reason))
                }
                (Err(Error::TopicNotFound(_)), Some(config)) => {
                    self.create_topic(name, config.for_auto_create()?)
                }
                (found, _) => found,
            };
            // Another thread may have created the topic in the meantime. An error about another
            // topic comes from a wildcard's callback, and would occur again.
            if !matches!(&result, Err(Error::TopicExists(taken)) if taken == name) {
                return result;
            }
        }
    }

    fn find_topic<T: Send + Sync + 'static>(&self, name: &str) -> Result<Topic<T>, Error> {
        self.0.topics.read(|registry| {
            let entry = registry
                .by_name
                .get(name)
                .ok_or_else(|| Error::TopicNotFound(name.into()))?;
            entry
                .handle
                .downcast_ref()
                .cloned()
                .ok_or_else(|| Error::WrongType {
                    topic: name.into(),
                    actual: entry.payload_type,
                    requested: type_name::<T>(),
                })
        })
    }

    /// Deletes a local topic and [its groups](crate::Group::delete) without waiting for delivery.
    /// Later publishes through existing handles fail with `Closed`. Delayed records are never
    /// published, and [`Topic::take_delayed`] still returns them.
    ///
    /// If the broker's directory has a topic with this name, even one that has not been declared
    /// again, this blocks until its records and groups are erased.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TopicNotFound`] if there is no such topic, and [`Error::Storage`] if
    /// erasing it fails.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// broker.delete_topic("jobs")?;
    /// let error = jobs.publish(1).unwrap_err();
    /// assert!(matches!(error.kind, PublishErrorKind::Closed { .. }));
    /// # Ok::<(), Error>(())
    /// ```
    pub fn delete_topic(&self, name: &str) -> Result<(), Error> {
        let removed = self.0.topics.update(|registry| {
            let new = Registry {
                by_name: registry.by_name.remove(name),
                ..registry.clone()
            };
            (
                new,
                registry.by_name.get(name).map(|entry| entry.state.clone()),
            )
        });
        let is_stored = removed
            .inspect(|state| state.delete())
            .map(|state| state.stored.is_some());
        #[cfg(feature = "durable")]
        // The name of an in-memory topic is free by now, and a new durable topic may have it.
        if is_stored != Some(false) && self.erase_stored(name, is_stored.is_some())? {
            return Ok(());
        }
        is_stored
            .map(drop)
            .ok_or_else(|| Error::TopicNotFound(name.into()))
    }

    /// Blocks until every group has settled every record, including those that stages publish in
    /// the meantime and [delayed](Topic::publish_after) ones.
    ///
    /// Publishers are not stopped. A group that has records and is paused or has no members keeps
    /// this waiting. Called from a handler or a dead-letter hook of this broker, it does not block,
    /// because it would wait for the caller's own record.
    ///
    /// The `jetstream` module describes how this call and a close treat remote topics.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TimedOut`] if `timeout` passes first, and [`Error::Storage`] if a failure
    /// of storage has stopped a group. Returns [`Error::Incomplete`] if records can no longer be
    /// settled, because their group or topic is deleted during the call or the broker has closed.
    /// Returns [`Error::Closed`] if the broker has closed before it could check its remote topics.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # use std::time::Duration;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// let subscription = jobs.subscribe(|_| Ok(()))?;
    /// jobs.publish(1)?;
    /// broker.drain(Duration::from_secs(60))?;
    /// assert_eq!(subscription.stats().counters.acked, 1);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn drain(&self, timeout: Duration) -> Result<(), Error> {
        complete(self.drain_in(Mode::Block, timeout))
    }

    /// Closes the broker, blocking for up to the [configured timeout](BrokerConfig::close_timeout)
    /// (2 seconds by default); see [`close_timeout`](Self::close_timeout).
    pub fn close(&self) -> CloseReport {
        self.close_timeout(self.0.close_timeout)
    }

    /// Stops accepting records, delivers those already accepted, and stops all push members.
    ///
    /// 1. Publishes fail with `Closed`, except from a push handler, a handler of `Consumer::run` or
    ///    a dead-letter hook, or through an [output](crate::Group::output). A pull consumer can
    ///    publish while it has records in flight: on the thread that receives them, or with an
    ///    async call on the task that does. [`Group::output`](crate::Group::output) lists the cases
    ///    that this excludes.
    /// 2. The call waits until the members have settled all records of their partitions, for at
    ///    most `timeout` on the broker's clock.
    /// 3. All publishes fail, push members stop, and offsets are saved. Offset stores get at least
    ///    100 ms, and the storage of durable topics at least 30 seconds, even if the timeout has
    ///    passed.
    ///
    /// Pull consumers can still read their backlog afterwards, and then get
    /// [`RecvError::Closed`](crate::RecvError::Closed). A paused group stays paused, so resume it
    /// first. A group that a durable topic stores delivers nothing more, and its deliveries in
    /// flight are [fenced](crate::SettleError::Fenced). It receives its backlog after a restart.
    ///
    /// A consumer that asks for more records, but neither receives nor settles any for half of the
    /// timeout, may be waiting for its own acks. It is closed so that it can settle what it has. If
    /// the timeout is at least a second, that happens after three quarters of it. The idle
    /// consumers are then closed too, because its task may have merged them with it. With a shorter
    /// timeout, or if the consumer stalls later, it happens when the timeout ends. None of this
    /// applies to a timeout of zero or [`Duration::MAX`], to `Consumer::run`, or after
    /// [`Consumer::until_settled`](crate::Consumer::until_settled).
    ///
    /// The call does not wait for a group that has no members, and the report counts that group's
    /// records as unacknowledged. It publishes the [delayed](Topic::publish_after) records that are
    /// due, and reports the others without waiting for them.
    ///
    /// A later call waits up to `timeout` for the first one and returns its report. If the first
    /// call has not finished by then, the report is [in progress](CloseReport::in_progress).
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # use std::time::Duration;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// jobs.subscribe(|job| Ok(println!("{job}")))?;
    /// jobs.publish(1)?;
    /// let report = broker.close_timeout(Duration::from_secs(60));
    /// assert!(report.is_drained(), "{report}");
    /// # Ok::<(), Error>(())
    /// ```
    pub fn close_timeout(&self, timeout: Duration) -> CloseReport {
        match self.0.begin_close() {
            true => complete(self.0.finish_close(Mode::Block, timeout, true)),
            false => complete(self.wait_for_report(Mode::Block, timeout)),
        }
    }

    /// Returns `true` if this thread is running a handler or a dead-letter hook of this broker.
    fn is_called_for_a_record(&self) -> bool {
        let is_in_hook = |group: Arc<GroupState>| !deadlock::partitions_in_hook(&group).is_empty();

        current_member(&self.0.context.runtime).is_some()
            || self
                .0
                .topics()
                .iter()
                .flat_map(|topic| topic.groups())
                .any(is_in_hook)
    }

    /// Waits for the call that has begun to close the broker, and returns its report.
    async fn wait_for_report(&self, mode: Mode, timeout: Duration) -> CloseReport {
        let runtime = &self.0.context.runtime;
        // The first call may be waiting for the handler, hook or offset store that makes this one.
        if !self.is_called_for_a_record() && !close::is_saving_offsets() {
            Waits::new(runtime, mode, timeout)
                .until_cancelled(&self.0.stopped)
                .await;
        }
        self.0.report.get().cloned().unwrap_or_else(|| {
            let groups = self
                .stats()
                .topics
                .into_iter()
                .flat_map(|topic| topic.groups);
            let delayed = close::count_delayed(&self.0.topics());
            CloseReport {
                groups: groups.collect(),
                delayed,
                in_progress: true,
                ..CloseReport::default()
            }
        })
    }

    /// Returns the time on the broker's clock, for example as a base for [`Topic::publish_at`].
    pub fn now(&self) -> Timestamp {
        self.0.context.runtime.clock.now()
    }

    /// Returns the broker's lifecycle state.
    pub fn state(&self) -> BrokerState {
        match (
            self.0.stopped.is_cancelled(),
            self.0.context.closing.is_cancelled(),
        ) {
            (true, _) => BrokerState::Stopped,
            (false, true) => BrokerState::Draining,
            (false, false) => BrokerState::Running,
        }
    }

    /// Returns the stats of all topics and groups. A remote topic is included once this process has
    /// opened one of its groups, and has no stats for its partitions.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// for group in broker.stats().topics.iter().flat_map(|topic| &topic.groups) {
    ///     println!("{}/{} has a lag of {}", group.topic, group.name, group.lag);
    /// }
    /// # Ok::<(), Error>(())
    /// ```
    pub fn stats(&self) -> BrokerStats {
        let mut topics: Vec<_> = self.0.topics().iter().map(|topic| topic.stats()).collect();
        // The registry has an entry for each group of a remote topic.
        topics.dedup_by(|next, first| {
            let is_same = next.name == first.name;
            if is_same {
                first.groups.append(&mut next.groups);
            }
            is_same
        });
        BrokerStats {
            state: self.state(),
            topics,
        }
    }
}

impl Inner {
    fn topics(&self) -> Vec<Arc<TopicState>> {
        self.topics
            .read(|registry| registry.by_name.values().map(|e| e.state.clone()).collect())
    }

    /// Attaches the matching wildcards to a new topic, and then makes the topic visible.
    fn register(&self, entry: Entry) -> Result<(), Error> {
        let (name, mut attached) = (&entry.state.topic.name, 0);
        let rollback = Rollback(Some(|| entry.state.delete()));
        loop {
            let missing = self.topics.update(|old| {
                let mut new = old.clone();
                if old.closed {
                    return (new, Err(Error::Closed));
                } else if old.by_name.contains_key(name) {
                    return (new, Err(Error::TopicExists(name.to_string())));
                }
                let is_missing = |w: &&Wildcard| w.id > attached && w.applies_to(&entry);
                let missing: Vec<_> = old.wildcards.iter().filter(is_missing).cloned().collect();
                if missing.is_empty() {
                    new.by_name.insert_mut(name.clone(), entry.clone());
                }
                (new, Ok(missing))
            })?;
            let Some(last) = missing.last() else { break };
            attached = last.id;
            wildcard::attach(missing.iter().map(|wildcard| (wildcard, &entry)))?;
        }
        rollback.cancel();
        Ok(())
    }

    /// Stops accepting records. Returns `true` for the first call, whose caller must then call
    /// [`finish_close`](Self::finish_close).
    fn begin_close(&self) -> bool {
        let is_first = !self.topics.update(|old| {
            (
                Registry {
                    closed: true,
                    ..old.clone()
                },
                old.closed,
            )
        });
        // This precedes the cancellation, so that no publish of a consumer is refused in between.
        if !self.context.closing.is_cancelled() {
            let groups = self.topics().into_iter().flat_map(|topic| topic.groups());
            self.context.consumers.begin_close(groups);
        }
        self.context.closing.cancel();
        if is_first {
            trace::closing();
        }
        is_first
    }

    async fn finish_close(
        &self,
        mode: Mode,
        timeout: Duration,
        wait_for_consumers: bool,
    ) -> CloseReport {
        let waits = Waits::new(&self.context.runtime, mode, timeout);
        let report = close::close(&self.context, &self.topics(), waits, wait_for_consumers).await;
        self.context.consumers.clear();
        self.report.get_or_init(|| report.clone());
        self.stopped.cancel();
        trace::closed(&report);
        // A wildcard's callback may own a channel's sender, or a handle to this broker.
        self.topics.update(|old| {
            (
                Registry {
                    wildcards: Vec::new(),
                    ..old.clone()
                },
                (),
            )
        });
        report
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        if self.begin_close() {
            complete(self.finish_close(Mode::Block, self.close_timeout, false));
        }
    }
}

/// Returns a number that differs between processes, from the seed that `HashMap` gets from the
/// operating system.
fn random_seed() -> u64 {
    use std::hash::BuildHasher;
    std::hash::RandomState::new().hash_one(())
}

impl Default for Broker {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker")
            .field("state", &self.state())
            .finish_non_exhaustive()
    }
}
