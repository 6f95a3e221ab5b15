//! The handles of groups and push members, and the methods of `Topic` that create them.

use std::any::Any;
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use super::config::{GroupConfig, MemberConfig, validate_name};
use super::context::OutputStage;
#[cfg(feature = "jetstream")]
use super::remote_backlog::RemoteBacklog;
use super::topic::Topic;
use super::topic_state::{TopicState, unknown_upstream};
use crate::driver::Fetcher;
use crate::driver::batch::Batch;
use crate::driver::consumer::Consumer;
use crate::driver::push::{self, Handler, PerBatch, PerRecord, PushJob, current_member};
use crate::driver::record::Record;
use crate::driver::redrive::Redrive;
use crate::driver::unacked;
use crate::executor::Task;
use crate::group::deadlock::{Awaited, Blocked, BlockedCall, Hold};
use crate::group::{self, GroupList, Member, MemberKind, ReadOnly};
use crate::types::Position;
use crate::types::dead_letter::{AnyDeadLetter, DeadLetter};
use crate::types::error::Error;
use crate::types::failure::Failure;
use crate::types::policy::{Order, StartAt, WhenFull};
use crate::types::refusal::Backpressure;
use crate::types::stats::{DeliveryState, Diagnosis, GroupStats};
use crate::wait::{Sleep, Wait};

impl<T: Send + Sync + 'static> Topic<T> {
    /// Returns the group with this name, creating it if there is none.
    ///
    /// An existing group keeps its offsets, whatever the start in `config` is, and all other
    /// settings must be the ones that it has. User code cannot be compared, so a group with a
    /// filter, a dead-letter hook, an offset store or a copy function that captures values can be
    /// declared only once. [`find_group`](Self::find_group) returns any existing group.
    ///
    /// On a durable topic, a group that was stored before a restart resumes at its committed
    /// offsets instead of the configured start.
    ///
    /// # Errors
    ///
    /// Returns [`Error::InvalidConfig`] for an empty name, a bad setting, or a setting that differs
    /// from that of the existing group or cannot be compared with it. Returns
    /// [`Error::OffsetOutOfRange`] if a new group would start beyond the end of a partition,
    /// [`Error::Closed`] if the broker is closing or the topic is deleted, [`Error::OffsetStore`]
    /// if the offset store fails, [`Error::Storage`] if the group cannot be restored, and
    /// [`Error::Spawn`] if the timer for a lease cannot start.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// jobs.publish(1)?;
    /// assert_eq!(jobs.group("history", GroupConfig::earliest())?.lag()?, 1);
    /// assert_eq!(jobs.group("live", GroupConfig::latest())?.lag()?, 0);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn group(&self, name: &str, config: GroupConfig<T>) -> Result<Group<T>, Error> {
        validate_name("group name", name)?;
        let settings = self.settings_for(config)?;

        let (inner, is_new) = self.state().find_or_create_group(name, settings.clone())?;
        if !is_new {
            inner.settings.check_redeclaration(&settings)?;
        }
        Ok(self.handle(inner))
    }

    /// Returns an existing group, with the settings that it was created with.
    ///
    /// # Errors
    ///
    /// Returns [`Error::GroupNotFound`] if there is none with this name.
    pub fn find_group(&self, name: &str) -> Result<Group<T>, Error> {
        let inner = self
            .state()
            .find_group(name)
            .ok_or_else(|| Error::GroupNotFound(name.into()))?;
        Ok(self.handle(inner))
    }

    /// Returns the names of the groups, sorted.
    pub fn group_names(&self) -> Vec<String> {
        self.state()
            .groups()
            .iter()
            .map(|group| group.name.to_string())
            .collect()
    }

    /// Calls `handler` for each record that is published from now on, by default on a new thread.
    ///
    /// This is [`subscribe_with_config`](Self::subscribe_with_config) with
    /// [`GroupConfig::latest`]. It needs `Clone` to keep the payloads of dead letters. For another
    /// type, pass [`GroupConfig::without_clone`] to that method.
    ///
    /// # Errors
    ///
    /// See [`group`](Self::group) and [`Group::subscribe`].
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// let (sender, received) = std::sync::mpsc::channel();
    /// jobs.subscribe(move |job| Ok(sender.send(*job)?))?;
    /// jobs.publish(7)?;
    /// assert_eq!(received.recv(), Ok(7));
    /// # Ok::<(), Error>(())
    /// ```
    pub fn subscribe(
        &self,
        handler: impl FnMut(Record<'_, T>) -> Result<(), Failure> + Send + 'static,
    ) -> Result<Subscription, Error>
    where
        T: Clone,
    {
        self.subscribe_with_config(GroupConfig::latest(), handler)
    }

    /// Calls `handler` for each record, as the only member of a new group.
    ///
    /// The group gets a generated name such as `s1`, and is deleted when the subscription ends. See
    /// [`Group::subscribe`] for the handler's contract.
    ///
    /// # Errors
    ///
    /// See [`group`](Self::group) and [`Group::subscribe`].
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::{Broker, GroupConfig, Overflow, TopicConfig};
    ///
    /// let broker = Broker::new();
    /// let prices = broker.create_topic("prices", TopicConfig::<f64>::new())?;
    /// let latest_only = GroupConfig::latest().overflow(Overflow::DropOldest(1));
    /// prices.subscribe_with_config(latest_only, |price| Ok(println!("{}", price.value())))?;
    /// prices.publish(101.5)?;
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn subscribe_with_config(
        &self,
        config: GroupConfig<T>,
        handler: impl FnMut(Record<'_, T>) -> Result<(), Failure> + Send + 'static,
    ) -> Result<Subscription, Error> {
        self.join_new_group(config, |group| group.subscribe(group.name(), handler))
    }

    /// Returns a consumer that is the only member of a new group, like a receiver of a broadcast
    /// channel.
    ///
    /// The group gets a generated name such as `s1`, and is deleted when the consumer is dropped.
    /// Its stats and dead letters are deleted with it.
    ///
    /// # Errors
    ///
    /// See [`group`](Self::group).
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let news = broker.create_topic("news", TopicConfig::<&str>::new())?;
    /// let mut first = news.consumer(GroupConfig::latest())?;
    /// let mut second = news.consumer(GroupConfig::latest())?;
    /// news.publish("both consumers receive this")?;
    /// first.recv(1)?.ack()?;
    /// second.recv(1)?.ack()?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn consumer(&self, config: GroupConfig<T>) -> Result<Consumer<T>, Error> {
        self.join_new_group(config, |group| group.consumer(group.name()))
    }

    /// Creates an ephemeral group with a generated name, and deletes it again if `join` fails.
    fn join_new_group<M>(
        &self,
        config: GroupConfig<T>,
        join: impl FnOnce(&Group<T>) -> Result<M, Error>,
    ) -> Result<M, Error> {
        let state = self.state();
        let mut settings = self.settings_for(config.ephemeral())?;
        settings.has_generated_name = true;

        let mut name = state.context.ids.next_id("s");
        validate_name("subscription name", &name)?;
        let group = loop {
            match state.find_or_create_group(&name, settings.clone())? {
                (inner, true) => break self.handle(inner),
                // The user has given this name to another group.
                (_, false) => name.push('\''),
            }
        };
        join(&group).inspect_err(|_| state.delete_group(&group.inner))
    }

    /// Checks a group's settings against the topic's, and completes them.
    pub(super) fn settings_for(
        &self,
        mut config: GroupConfig<T>,
    ) -> Result<group::GroupSettings, Error> {
        let conflates = config.settings.window.conflates;
        let digest = self.router().key_digest.clone().filter(|_| conflates);
        let reason = "conflation needs a topic with a key function";
        Error::require(digest.is_some() == conflates, "conflate", reason)?;
        let (select, log) = (config.batch_filter(digest), &self.state().topic.logs[0]);
        let is_stored = self.state().stored.is_some() && config.settings.is_stored();
        let window = Arc::make_mut(&mut config.settings.window);
        // A publish that races with a join or a seek can get up to a page further than it should.
        let in_ring = log.ring().capacity() + log.ring().page_len();
        // The storage limits the withheld records of the groups that it stores.
        window.history = if is_stored { u64::MAX } else { in_ring };
        config.validate(log.config())?;
        let upstream = config.after.iter().map(|name| self.find_upstream(name));
        let upstream = upstream.collect::<Result<_, _>>()?;
        let filter = config.combined_filter();
        let mut settings = group::GroupSettings {
            filter,
            select,
            upstream,
            ..config.settings
        };
        if settings.window.order == Order::Key {
            let no_key = || Error::invalid("order", "key order needs a topic with a key function");
            settings.hash_keys = Some(self.router().hash_keys().ok_or_else(no_key)?);
        }
        Ok(settings)
    }

    fn find_upstream(&self, name: &str) -> Result<Arc<group::GroupState>, Error> {
        let group = self
            .state()
            .find_group(name)
            .ok_or_else(|| unknown_upstream(name))?;
        let group::GroupSettings {
            window, ephemeral, ..
        } = &group.settings;
        let reason = match () {
            _ if *ephemeral => "is ephemeral",
            _ if window.conflates => "conflates records",
            _ if window.drops_records() => "has an overflow policy that drops records",
            _ => return Ok(group),
        };
        Err(Error::invalid("after", format!("group `{name}` {reason}")))
    }

    pub(super) fn handle(&self, inner: Arc<group::GroupState>) -> Group<T> {
        Group {
            topic: self.state().clone(),
            inner,
            payload: PhantomData,
        }
    }
}

/// A consumer group: a set of members that share one offset in each partition of a topic.
///
/// By default, every group receives every record, and each partition is assigned to one member,
/// which receives its records in order and at least once; see [`Order`] for the alternatives.
/// Members can join and leave at any time.
///
/// A group lives until it is [deleted](Self::delete), even if it has no members and all handles
/// are dropped. Until then it makes publishers wait when it is a full partition behind, unless the
/// topic is durable and the group has no [`Overflow::Block`](crate::Overflow::Block).
///
/// # Examples
///
/// ```
/// use ringlog::{Broker, GroupConfig, TopicConfig};
///
/// let broker = Broker::new();
/// let orders = broker.create_topic("orders", TopicConfig::<u32>::new().partitions(4))?;
/// let billing = orders.group("billing", GroupConfig::earliest())?;
/// for name in ["first", "second"] {
///     billing.subscribe(name, move |order| Ok(println!("{name} bills {order}")))?;
/// }
/// orders.publish_batch(&mut (0..100).collect())?;
/// broker.close_timeout(std::time::Duration::from_secs(60));
/// assert_eq!(billing.stats().counters.acked, 100);
/// # Ok::<(), ringlog::Error>(())
/// ```
pub struct Group<T> {
    topic: Arc<TopicState>,
    pub(super) inner: Arc<group::GroupState>,
    payload: PhantomData<fn() -> T>,
}

impl<T: Send + Sync + 'static> Group<T> {
    /// Returns the group's name.
    pub fn name(&self) -> &str {
        &self.inner.name
    }

    /// Returns the name of the group's topic.
    pub fn topic_name(&self) -> &str {
        &self.inner.topic.name
    }

    /// Adds a push member that calls `handler` for each record of its partitions, on one thread.
    ///
    /// Returning `Ok` acknowledges the record. An error or a panic nacks it: it is retried as the
    /// group's [`RetryPolicy`](crate::RetryPolicy) says, and then becomes a [`DeadLetter`].
    ///
    /// The error type is [`Failure`], so write `Err(error.into())` or use `?`. If you store the
    /// closure in a variable first, annotate its parameter as `|record: Record<'_, T>|`. Otherwise
    /// the compiler reports that its implementation of `FnMut` is not general enough.
    ///
    /// # Errors
    ///
    /// Returns [`Error::MemberExists`] if the name is taken, [`Error::InvalidConfig`] or
    /// [`Error::PartitionNotFound`] for a bad setting, [`Error::Closed`] if the broker is closing
    /// or the group is deleted, and [`Error::Spawn`] if the thread cannot start.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// let mut total = 0;
    /// workers.subscribe("worker", move |job| {
    ///     total += *job;
    ///     println!("the total is {total}");
    ///     Ok(())
    /// })?;
    /// jobs.publish(7)?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn subscribe(
        &self,
        member: impl Into<MemberConfig>,
        handler: impl FnMut(Record<'_, T>) -> Result<(), Failure> + Send + 'static,
    ) -> Result<Subscription, Error> {
        self.spawn_one(member.into(), PerRecord(handler))
    }

    /// Adds a push member that calls `handler` with whole batches; see
    /// [`subscribe`](Self::subscribe).
    ///
    /// The handler can settle single records with [`Batch::settle`]. Its result then
    /// [acknowledges](Batch::ack) or [nacks](Batch::nack) the others. If several records fail
    /// together, none of them becomes a dead letter unless the failure is a rejection, so each gets
    /// at least one more attempt on its own.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// workers.subscribe_batch("writer", |batch| {
    ///     let rows: Vec<u32> = batch.iter().map(|job| *job).collect();
    ///     println!("inserting {rows:?} in one transaction");
    ///     Ok(())
    /// })?;
    /// jobs.publish_batch(&mut vec![1, 2, 3])?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn subscribe_batch(
        &self,
        member: impl Into<MemberConfig>,
        handler: impl FnMut(&Batch<'_, T>) -> Result<(), Failure> + Send + 'static,
    ) -> Result<Subscription, Error> {
        self.spawn_one(member.into(), PerBatch(handler))
    }

    /// Adds a push member with a handler and a thread for each partition; see
    /// [`subscribe`](Self::subscribe).
    ///
    /// `factory` is called now for every partition that the member could be assigned. The threads
    /// of partitions that are assigned to other members sleep.
    ///
    /// # Panics
    ///
    /// If `factory` panics, the member leaves the group and the panic continues.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// workers.subscribe_with("counter", |partition| {
    ///     let mut count = 0;
    ///     move |_| {
    ///         count += 1;
    ///         Ok(println!("partition {partition} has had {count} jobs"))
    ///     }
    /// })?;
    /// jobs.publish(7)?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn subscribe_with<H>(
        &self,
        member: impl Into<MemberConfig>,
        mut factory: impl FnMut(u32) -> H,
    ) -> Result<Subscription, Error>
    where
        H: FnMut(Record<'_, T>) -> Result<(), Failure> + Send + 'static,
    {
        self.spawn(member.into(), MemberKind::PushPerPartition, |partition| {
            PerRecord(factory(partition.expect("each worker has a partition")))
        })
    }

    /// Adds a pull member.
    ///
    /// # Errors
    ///
    /// See [`subscribe`](Self::subscribe). A [prefetch](MemberConfig::prefetch) or an
    /// [executor](MemberConfig::executor) is a bad setting for a consumer.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// let mut consumer = workers.consumer("worker")?;
    /// jobs.publish(7)?;
    /// consumer.recv(10)?.ack()?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn consumer(&self, member: impl Into<MemberConfig>) -> Result<Consumer<T>, Error> {
        let config = member.into();
        config.validate_for_consumer()?;

        let fetcher = self.join(&config, MemberKind::Pull)?.remove(0);
        if self.topic.context.consumers.is_closing() {
            // The close would refuse the publishes of a consumer that it does not know.
            return Err(Error::Closed);
        }
        self.inner.confirm_join();

        Ok(Consumer::new(fetcher, config.strategy))
    }

    fn join(&self, config: &MemberConfig, kind: MemberKind) -> Result<Vec<Fetcher>, Error> {
        config.validate()?;
        self.topic.context.check_running()?;
        let workers =
            self.inner
                .membership
                .join(config.name.clone(), kind, config.partitions.clone());
        let workers = workers.map_err(|error| self.topic.explain_closed(error))?;
        if self.inner.settings.window.lease.is_some() {
            self.topic.context.consumers.add(&self.inner, &workers);
        }
        // An `unsubscribe` may be waiting for a partition that has now moved to the new member.
        self.inner
            .topic
            .logs
            .iter()
            .for_each(|log| log.wake_commit_waiters());
        Ok(workers
            .into_iter()
            .map(|worker| Fetcher::new(self.inner.clone(), worker))
            .collect())
    }

    fn spawn_one(
        &self,
        config: MemberConfig,
        handler: impl Handler<T>,
    ) -> Result<Subscription, Error> {
        let mut handler = Some(handler);
        self.spawn(config, MemberKind::Push, |_| {
            handler.take().expect("there is one worker")
        })
    }

    /// Joins and starts a task for each worker. If that fails or panics halfway, dropping the other
    /// fetchers stops the member.
    fn spawn<H: Handler<T>>(
        &self,
        config: MemberConfig,
        kind: MemberKind,
        mut new_handler: impl FnMut(Option<u32>) -> H,
    ) -> Result<Subscription, Error> {
        let (group, runtime) = (&self.inner, self.inner.runtime());
        let executor = config.executor.as_ref().unwrap_or(&runtime.executor);
        config.validate_for_push(group, &**executor)?;

        let fetchers = self.join(&config, kind)?;
        let member = fetchers[0].member().clone();
        for fetcher in fetchers {
            let partition = fetcher.worker().partition;
            let suffix = partition.map_or_else(|| config.name.clone(), |p| p.to_string());
            let task = Task {
                name: format!("{}-{}-{suffix}", group.name, group.topic.name),
                payload_size: size_of::<T>(),
                clock: runtime.clock.clone(),
                strategy: config.strategy.unwrap_or(runtime.strategy),
                job: Box::new(PushJob::new(
                    fetcher,
                    new_handler(partition),
                    config.prefetch,
                )),
            };
            executor
                .spawn(task)
                .map_err(|error| Error::Spawn(error.into()))?;
        }

        group.confirm_join();
        Ok(Subscription {
            group: group.clone(),
            member,
            #[cfg(feature = "jetstream")]
            remote_backlog: None,
        })
    }

    /// Declares that this group publishes to `topic`, and returns the handle to do so with.
    ///
    /// That handle is the group's *output*. It and its clones differ from `topic` in two ways:
    ///
    /// - It waits for capacity without the topic's time limit, so backpressure does not use up a
    ///   record's attempts or its [lease](crate::GroupConfig::lease). The wait ends with
    ///   `Closed` if the group is deleted, the calling push member is stopped, or the broker
    ///   finishes closing.
    /// - It keeps working while the broker drains, so a graceful close delivers every record to the
    ///   end of the pipeline.
    ///
    /// A pull consumer keeps its leases, and can publish during a close, through any handle. It
    /// needs an output in these cases:
    ///
    /// - It publishes on another thread or task, or inside an adapter that has wakers of its own,
    ///   such as `buffered`. The stream's own `for_each_concurrent` needs none.
    /// - It collects records until it is closed, and so does a consumer of the topic that it
    ///   publishes to. The output tells a close which of the two must end first.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OutputCycle`] if stages could then wait for each other forever,
    /// [`Error::InvalidConfig`] if `topic` has a single producer or belongs to another broker, and
    /// [`Error::Closed`] if this group is deleted.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::{Broker, GroupConfig, TopicConfig};
    ///
    /// let broker = Broker::new();
    /// let lines = broker.create_topic("lines", TopicConfig::<String>::new())?;
    /// let lengths = broker.create_topic("lengths", TopicConfig::<usize>::new())?;
    /// lengths.subscribe(|length| Ok(println!("{}", length.value())))?;
    ///
    /// let measure = lines.group("measure", GroupConfig::earliest())?;
    /// let output = measure.output(&lengths)?;
    /// measure.subscribe("worker", move |line| {
    ///     output.publish(line.len())?;
    ///     Ok(())
    /// })?;
    /// lines.publish("hello".into())?;
    /// assert!(broker.close_timeout(std::time::Duration::from_secs(60)).is_drained());
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn output<U: Send + Sync + 'static>(&self, topic: &Topic<U>) -> Result<Topic<U>, Error> {
        let (from, to) = (&self.topic, topic.state());
        Error::require(
            Arc::ptr_eq(&from.context, &to.context),
            "output",
            "the topic belongs to another broker",
        )?;
        let reason = format!("topic `{}` has a single producer", topic.name());
        Error::require(!to.single_producer, "output", &reason)?;
        if self.inner.deleted.is_cancelled() {
            return Err(Error::Closed);
        }
        let stage = from.context.stages.add(OutputStage {
            from: from.topic.log_id,
            to: to.topic.log_id,
            blocks: to.topic.logs[0].config().when_full != WhenFull::DropOldest
                && !self.inner.settings.window.drops_records(),
            group: Arc::downgrade(&self.inner),
            group_deleted: self.inner.deleted.clone(),
        });
        let cycle = || Error::OutputCycle {
            from: from.topic.name.to_string(),
            to: topic.name().into(),
        };
        let stage = stage.ok_or_else(cycle)?;

        // An output waits without a time limit, so no failure would show this dependency.
        self.inner.await_topic(&Backpressure::new(to), None);
        Ok(topic.clone().into_output(stage))
    }

    /// Moves the group in one partition, and returns the offset at which it continues.
    ///
    /// Deliveries in flight are [fenced](crate::SettleError::Fenced), though a running handler is
    /// not interrupted. Publishers cannot overwrite the records that are being replayed. A replayed
    /// record that fails again gets a second dead letter. On a durable topic, a seek to a time
    /// blocks while it searches the disk.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PartitionNotFound`], [`Error::InvalidConfig`] if the topic or the group
    /// lacks what `to` needs or the group [cannot seek](crate::Overflow), [`Error::OffsetStore`],
    /// [`Error::Storage`], or [`Error::Closed`] if the group is deleted or a close has stored it.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::{Broker, GroupConfig, StartAt, TopicConfig};
    ///
    /// let broker = Broker::new();
    /// let events = broker.create_topic("events", TopicConfig::<char>::new())?;
    /// events.publish_batch(&mut vec!['a', 'b', 'c'])?;
    /// let audit = events.group("audit", GroupConfig::latest())?;
    /// assert_eq!(audit.seek(0, StartAt::LastN(2))?, 1);
    /// assert_eq!(audit.lag()?, 2);
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn seek(&self, partition: u32, to: StartAt) -> Result<u64, Error> {
        self.inner
            .seek(partition, to)
            .map_err(|error| self.topic.explain_closed(error))
    }

    /// [Seeks](Self::seek) in every partition, one after another.
    ///
    /// # Errors
    ///
    /// Stops at the first error. Earlier partitions stay at their new offsets.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// jobs.publish(7)?;
    /// consumer.recv(1)?.ack()?;
    ///
    /// workers.replay(StartAt::Earliest)?;
    /// assert_eq!(consumer.recv(1)?.offsets(), 0..1);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn replay(&self, from: StartAt) -> Result<(), Error> {
        self.inner
            .partitions()
            .try_for_each(|partition| self.seek(partition, from).map(drop))
    }

    /// Sets a partition's committed offset to `new` if it is `expected`, and returns whether it
    /// was.
    ///
    /// This is a conditional [`seek`](Self::seek), except that the records that it passes count as
    /// acknowledged.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OffsetOutOfRange`] if `new` is not in the log,
    /// [`Error::PartitionNotFound`], [`Error::InvalidConfig`] if the group cannot seek or runs
    /// [after](GroupConfig::after) other groups, [`Error::Storage`] if its storage has failed, or
    /// [`Error::Closed`] if the group is deleted or a close has stored it.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// jobs.publish_batch(&mut vec![1, 2, 3])?;
    /// assert!(workers.commit(0, 0, 2)?);
    /// assert!(!workers.commit(0, 0, 3)?);
    /// assert_eq!(workers.lag()?, 1);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn commit(&self, partition: u32, expected: u64, new: u64) -> Result<bool, Error> {
        let result = self.inner.commit(partition, expected, new);
        result.map_err(|error| self.topic.explain_closed(error))
    }

    /// Stops delivering records. Members can still settle what they have, and a push handler
    /// finishes its current call.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// jobs.publish(7)?;
    /// workers.pause();
    /// assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);
    /// workers.resume();
    /// consumer.try_recv(1)?.ack()?;
    /// # Ok::<(), Error>(())
    /// ```
    pub fn pause(&self) {
        self.inner.set_paused(true);
    }

    /// Resumes delivery after [`pause`](Self::pause).
    pub fn resume(&self) {
        self.inner.set_paused(false);
    }

    /// Calls `visit` for each record that the group has not settled, including those in flight, by
    /// partition and offset. This changes nothing and needs no member, so it shows what a close has
    /// left behind.
    ///
    /// A close keeps an [ephemeral](GroupConfig::ephemeral) group that has such records. For a
    /// [`Topic::subscribe`], pass [`Subscription::name`] to [`Topic::find_group`].
    ///
    /// While the broker runs, records that are published or settled during the call may or may not
    /// be visited. The call runs the group's filter, and on a durable topic it can read from disk.
    /// [`Record::attempt`] is the current or the next attempt, and [`Record::gap`] is zero.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Closed`] if the group is deleted. Returns [`Error::Storage`], after
    /// visiting the records in memory, if others cannot be read from disk. A close releases the
    /// directory, so open it again to read those.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// jobs.publish_batch(&mut vec![1, 2, 3])?;
    /// workers.consumer("worker")?.recv(1)?.ack()?;
    /// broker.close();
    ///
    /// let mut unprocessed = Vec::new();
    /// workers.for_each_unacked(|job| unprocessed.push(*job))?;
    /// assert_eq!(unprocessed, [2, 3]);
    /// # Ok::<(), Error>(())
    /// ```
    #[doc(alias = "peek", alias = "browse")]
    pub fn for_each_unacked(&self, mut visit: impl FnMut(Record<'_, T>)) -> Result<(), Error> {
        let mut result = Ok(());
        for partition in self.inner.partitions() {
            // A deleted group retains no records, so any of them may be missing.
            if self.inner.deleted.is_cancelled() {
                break;
            }
            let visited = unacked::visit_partition(&self.inner, partition, &mut visit);
            result = result.and(visited);
        }

        if self.inner.deleted.is_cancelled() {
            return Err(Error::Closed);
        }
        Ok(result?)
    }

    /// Returns a copy of the dead-letter queue, oldest first.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// jobs.publish(7)?;
    /// consumer.recv(1)?.nack(Failure::reject("unknown job"))?;
    /// assert_eq!(workers.dead_letters()?[0].payload(), Some(&7));
    /// # Ok::<(), Error>(())
    /// ```
    pub fn dead_letters(&self) -> Result<Vec<DeadLetter<T>>, Error> {
        let dead_letters = self.inner.dead_letters.snapshot();
        Ok(dead_letters
            .into_iter()
            .map(AnyDeadLetter::downcast)
            .collect())
    }

    /// Empties the dead-letter queue and returns its contents, oldest first.
    ///
    /// A durable topic also removes them from disk, so a crash can then lose them. It keeps each
    /// one during a [`redrive`](Self::redrive).
    ///
    /// # Errors
    ///
    /// Fails, and removes nothing, if a durable topic stores the group but can no longer store the
    /// removal. The error is [`Error::Storage`] after a failure of storage, and [`Error::Closed`]
    /// after the broker has closed or the group's wildcard subscription has stopped.
    pub fn take_dead_letters(&self) -> Result<Vec<DeadLetter<T>>, Error> {
        let dead_letters = self
            .inner
            .dead_letters
            .take_all()
            .map_err(|ReadOnly| self.read_only_error())?;
        self.inner.notify_storage();

        Ok(dead_letters
            .into_iter()
            .map(AnyDeadLetter::downcast)
            .collect())
    }

    /// Returns the reason why the group's dead letters can no longer be changed.
    fn read_only_error(&self) -> Error {
        self.topic.explain_closed(Error::Closed)
    }

    /// Calls `handler` once for each queued dead letter, on the calling thread, and returns the
    /// number of calls that succeeded. Other groups see nothing.
    ///
    /// A dead letter is removed if the call succeeds. It is queued again, with the new error, if
    /// the call fails or panics, and unchanged if it [cannot publish](Failure). Dead letters
    /// without a payload stay in the queue.
    /// [`Record::attempt`] continues from the attempts that have already failed.
    ///
    /// # Errors
    ///
    /// Fails as [`take_dead_letters`](Self::take_dead_letters) does. If that happens while the
    /// handler is running, its dead letter stays in the queue, whatever the handler returns.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::{Broker, Failure, GroupConfig, TopicConfig};
    ///
    /// let broker = Broker::new();
    /// let orders = broker.create_topic("orders", TopicConfig::<u32>::new())?;
    /// let billing = orders.group("billing", GroupConfig::earliest())?;
    /// orders.publish(7)?;
    /// billing.consumer("worker")?.recv(1)?.nack(Failure::reject("unknown customer"))?;
    ///
    /// assert_eq!(billing.redrive(|order| Ok(println!("billing {order}")))?, 1);
    /// assert!(billing.dead_letters()?.is_empty());
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn redrive(
        &self,
        mut handler: impl FnMut(Record<'_, T>) -> Result<(), Failure>,
    ) -> Result<usize, Error> {
        let read_only = |ReadOnly| self.read_only_error();

        let mut succeeded = 0;
        for _ in 0..self.inner.dead_letters.redrivable().map_err(read_only)? {
            let Some(redrive) = Redrive::begin(&self.inner).map_err(read_only)? else {
                break;
            };
            let Some(record) = redrive.record::<T>() else {
                continue;
            };
            let result = push::call(|| handler(record));
            succeeded += usize::from(redrive.finish(result).map_err(read_only)?);
        }
        Ok(succeeded)
    }

    /// Does what [`redrive`](Self::redrive) does with an async handler, such as the one given to
    /// [`Consumer::run`]. The calls run one after another. This needs the `async` feature.
    ///
    /// # Errors
    ///
    /// See [`redrive`](Self::redrive).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the dead letter of the running call returns to the end of the
    /// queue, unchanged.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> Result<(), Error> {
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// jobs.publish_async(7).await?;
    /// consumer.recv_async(1).await?.nack(Failure::reject("unknown job"))?;
    /// assert_eq!(workers.redrive_async(async |job| Ok(println!("{job}"))).await?, 1);
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "async")]
    pub async fn redrive_async<F, Fut>(&self, mut handler: F) -> Result<usize, Error>
    where
        T: Clone,
        F: FnMut(crate::driver::stream::OwnedRecord<T>) -> Fut,
        Fut: Future<Output = Result<(), Failure>>,
    {
        let read_only = |ReadOnly| self.read_only_error();

        let mut succeeded = 0;
        for _ in 0..self.inner.dead_letters.redrivable().map_err(read_only)? {
            let Some(redrive) = Redrive::begin(&self.inner).map_err(read_only)? else {
                break;
            };
            let Some(record) = redrive.record::<T>() else {
                continue;
            };
            let call = async { handler(record.into()).await };
            let result = crate::driver::redrive::call_async(call).await;
            succeeded += usize::from(redrive.finish(result).map_err(read_only)?);
        }
        Ok(succeeded)
    }

    /// Writes the committed offsets to the group's
    /// [offset store](crate::GroupConfig::offset_store). On a durable topic, it also blocks until
    /// the topic's own storage has them.
    ///
    /// # Errors
    ///
    /// Returns [`Error::OffsetStore`] at the first write that fails, or [`Error::Storage`]. If the
    /// group has no offset store, this returns [`Error::InvalidConfig`] unless its topic stores it,
    /// and [`Error::Closed`] if it is deleted.
    pub fn save_offsets(&self) -> Result<(), Error> {
        let group = &self.inner;
        if group.settings.store.is_none() {
            let is_stored = group.topic.is_durable() && group.settings.is_stored();
            let reason = "the group has none, and no durable topic stores its offsets";
            Error::require(is_stored, "offset_store", reason)?;

            if group.deleted.is_cancelled() {
                return Err(Error::Closed);
            }
        }

        group.save_offsets()?;
        #[cfg(feature = "durable")]
        if group.topic.is_durable() {
            crate::executor::mode::complete(self.topic.flush(crate::executor::mode::Mode::Block))?;
        }
        Ok(())
    }

    /// Returns the state of one record in this group.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PartitionNotFound`], or [`Error::OffsetOutOfRange`] if nothing has been
    /// published at `position`.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// use ringlog::stats::DeliveryState;
    ///
    /// let position = jobs.publish(7)?;
    /// assert_eq!(workers.delivery_state(position)?, DeliveryState::Pending);
    /// consumer.recv(1)?.ack()?;
    /// assert_eq!(workers.delivery_state(position)?, DeliveryState::Acked);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn delivery_state(&self, position: Position) -> Result<DeliveryState, Error> {
        self.inner.delivery_state(position)
    }

    /// Explains what the group is waiting for in one partition.
    ///
    /// # Errors
    ///
    /// Returns [`Error::PartitionNotFound`] if there is no such partition.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::{Broker, GroupConfig, TopicConfig};
    ///
    /// let broker = Broker::new();
    /// let orders = broker.create_topic("orders", TopicConfig::<u32>::new())?;
    /// let billing = orders.group("billing", GroupConfig::earliest())?;
    /// orders.publish_batch(&mut vec![1, 2])?;
    /// let mut consumer = billing.consumer("worker")?;
    /// let batch = consumer.recv(1)?;
    ///
    /// let diagnosis = billing.diagnose(0)?.to_string();
    /// assert_eq!(diagnosis, "offset 0, lag 2, member `worker`: the oldest record is in flight");
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    pub fn diagnose(&self, partition: u32) -> Result<Diagnosis, Error> {
        self.inner.diagnose(partition)
    }

    /// Returns the number of records after the committed offsets, summed over all partitions.
    pub fn lag(&self) -> Result<u64, Error> {
        let lag = |partition| self.inner.partition_stats(partition).lag;
        Ok(self.inner.partitions().map(lag).sum())
    }

    /// Returns the group's counters, members and progress in each partition.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// jobs.publish_batch(&mut vec![1, 2, 3])?;
    /// consumer.recv(2)?.ack()?;
    /// let stats = workers.stats();
    /// assert_eq!((stats.counters.acked, stats.lag), (2, 1));
    /// # Ok::<(), Error>(())
    /// ```
    pub fn stats(&self) -> GroupStats {
        self.inner.stats()
    }

    /// Deletes the group, so that it no longer applies backpressure, and returns its final stats.
    ///
    /// Deliveries in flight are fenced, consumers get
    /// [`RecvError::Closed`](crate::RecvError::Closed), and push members stop after their current
    /// call. This does not wait for them. The stats and the dead letters stay readable through
    /// existing handles. The groups that run [after](GroupConfig::after) this one are deleted too.
    /// On a durable topic, this blocks until their offsets and dead letters are erased from disk.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Storage`] if they cannot be erased, because the broker has closed or its
    /// storage has failed. The group then stops all the same, but resumes after a restart.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// # let mut consumer = workers.consumer("worker")?;
    /// jobs.publish(7)?;
    /// assert_eq!(workers.delete()?.unacked, 1);
    /// assert_eq!(consumer.recv(1).unwrap_err(), RecvError::Closed);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn delete(&self) -> Result<GroupStats, Error> {
        self.topic.erase_group(&self.inner)?;
        Ok(self.stats())
    }
}

impl<T> Clone for Group<T> {
    fn clone(&self) -> Self {
        Self {
            topic: self.topic.clone(),
            inner: self.inner.clone(),
            payload: PhantomData,
        }
    }
}

impl<T> fmt::Debug for Group<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Group")
            .field("topic", &self.inner.topic.name)
            .field("name", &self.inner.name)
            .finish_non_exhaustive()
    }
}

/// A handle to a push member.
///
/// Dropping the handle detaches it, as with a thread's `JoinHandle`: the member runs until its
/// group is deleted or the broker closes.
///
/// # Examples
///
/// ```
/// use std::time::Duration;
/// use ringlog::{Broker, TopicConfig};
///
/// let broker = Broker::new();
/// let events = broker.create_topic("events", TopicConfig::<u32>::new())?;
/// let subscription = events.subscribe(|event| Ok(println!("{event}")))?;
/// events.publish(1)?;
///
/// subscription.unsubscribe(Duration::from_secs(60))?;
/// assert_eq!(subscription.stats().counters.acked, 1);
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone)]
pub struct Subscription {
    group: Arc<group::GroupState>,
    member: Arc<Member>,
    /// Present if the topic is remote.
    #[cfg(feature = "jetstream")]
    remote_backlog: Option<RemoteBacklog>,
}

impl Subscription {
    /// Returns the member's name.
    pub fn name(&self) -> &str {
        &self.member.name
    }

    /// Returns the stats of the member's group.
    pub fn stats(&self) -> GroupStats {
        self.group.stats()
    }

    /// Returns a copy of the group's dead letters, oldest first, also after the member has stopped.
    /// Their payloads can be downcast to the topic's type.
    pub fn dead_letters(&self) -> Vec<DeadLetter<dyn Any + Send + Sync>> {
        self.group.dead_letters.snapshot()
    }

    /// Waits until the records published to the member's partitions so far are settled, and then
    /// [stops](Self::stop) it. It does not wait for a partition that moves to another member. A
    /// later call concerns the same records as the first.
    ///
    /// The last member of an [ephemeral](crate::GroupConfig::ephemeral) group receives no records
    /// that are published during the wait.
    ///
    /// # Errors
    ///
    /// Returns [`Error::TimedOut`] if that takes longer than `timeout`, and [`Error::Storage`] if a
    /// failure of a durable topic's storage prevents it. The member stops anyway, after its current
    /// call.
    ///
    /// Returns [`Error::Incomplete`] if records remain because the group is deleted, the broker has
    /// closed or the member has been stopped. So does a call from the member's own handler, which
    /// cannot wait for its own record; use [`stop`](Self::stop) there.
    ///
    /// Called from another handler, it returns [`Error::WouldDeadlock`] if the member is waiting
    /// for that handler, for example as a later stage.
    ///
    /// On a remote topic, the call first waits until the process has claimed its share of the
    /// partitions, and succeeds only once the server has their offsets. A partition that moves to
    /// another process before its records are settled therefore leads to [`Error::Incomplete`].
    /// The call returns [`Error::Closed`] after a close, and [`Error::WouldDeadlock`] on the thread
    /// of a current-thread runtime.
    pub fn unsubscribe(&self, timeout: Duration) -> Result<(), Error> {
        let wait = self.group.runtime().wait(timeout);

        #[cfg(feature = "jetstream")]
        if let Some(backlog) = self.remote_backlog.as_ref().filter(|_| !self.is_current()) {
            let result = self.unsubscribe_remote(backlog, wait, timeout);

            // A request may have failed before the member was stopped.
            self.group.stop_member(&self.member);
            return result;
        }

        self.settle_and_stop(wait, timeout)
    }

    #[cfg(feature = "jetstream")]
    pub(super) fn with_remote_backlog(self, backlog: RemoteBacklog) -> Self {
        Self {
            remote_backlog: Some(backlog),
            ..self
        }
    }

    #[cfg(feature = "jetstream")]
    fn unsubscribe_remote(
        &self,
        backlog: &RemoteBacklog,
        wait: Wait<'_>,
        timeout: Duration,
    ) -> Result<(), Error> {
        use crate::executor::mode::{Mode, Waits};

        let waits = Waits::new(self.group.runtime(), Mode::Block, timeout);
        if self.group.deleted.is_cancelled() {
            return Err(Error::Closed);
        }

        if self.member.unsubscribe_ends.get().is_none() {
            let ends = backlog.ends(waits, &self.member.stopping)?;
            self.member.unsubscribe_ends.get_or_init(|| ends.into());
        }

        match self.settle_and_stop(wait, timeout) {
            // Only the server knows how many records remain.
            Ok(()) | Err(Error::Incomplete { .. }) => {}
            Err(error) => return Err(error),
        }

        let starts = backlog.starts(waits)?;
        let mut unacked = 0;
        for (partition, (end, start)) in (0..).zip(self.backlog_ends().iter().zip(starts)) {
            if self.is_responsible_for(partition) {
                unacked += end.saturating_sub(start);
            }
        }
        Error::require_settled(unacked)
    }

    /// Waits until the member's backlog is settled in this process, and stops the member.
    fn settle_and_stop(&self, wait: Wait<'_>, timeout: Duration) -> Result<(), Error> {
        let group = &self.group;

        let mut in_time = true;
        let mut failure = None;
        let mut unfinished = Vec::new();
        for (partition, &end) in (0..).zip(self.backlog_ends()) {
            if in_time && !self.is_current() {
                let give_up =
                    || !self.reads(partition) || group.blocking_storage_error(partition).is_some();
                let has_committed = group.has_committed(partition, end, give_up);
                let call = self.blocked_call(partition, Awaited::commit(group, end), timeout);

                match Blocked::wait_for(call, wait, has_committed) {
                    Err(Error::WouldDeadlock) => {
                        group.stop_member(&self.member);
                        return Err(Error::WouldDeadlock);
                    }
                    result => in_time = result.is_ok(),
                }
            }

            if group.committed(partition) < end && self.is_responsible_for(partition) {
                failure = failure.or_else(|| group.blocking_storage_error(partition));
                unfinished.push((partition, end));
            }
        }

        let stopped = self.stop_and_wait(wait, timeout);
        if let Some(error) = failure {
            return Err(error.into());
        }
        if !in_time {
            return Err(Error::TimedOut);
        }

        // Count only now, because the handler's last call may have settled these records.
        let mut unacked = 0;
        for (partition, end) in unfinished {
            let stats = group.partition_stats(partition);
            unacked += stats.unacked.min(end.saturating_sub(stats.committed));
        }
        Error::require_settled(unacked)?;

        stopped
    }

    /// Returns the end of the records that `unsubscribe` waits for in each partition.
    fn backlog_ends(&self) -> &[u64] {
        let group = &self.group;
        let ends: Vec<_> = group
            .topic
            .logs
            .iter()
            .map(|log| log.ring().end())
            .collect();
        group.seal_for_last_member(&self.member, &ends);

        // The group may have accepted later records before it was sealed.
        let ends = group
            .partitions()
            .map(|p| group.partition_stats(p).end)
            .collect();
        self.member.unsubscribe_ends.get_or_init(|| ends)
    }

    fn reads(&self, partition: u32) -> bool {
        let readers = self.group.membership.readers(partition);
        readers
            .iter()
            .any(|reader| reader.member.id == self.member.id)
    }

    /// Returns `true` if the member has a partition, or has lost it only because it was stopped or
    /// its group was deleted.
    fn is_responsible_for(&self, partition: u32) -> bool {
        // The last partitions are set before the member loses them, so they are read second.
        self.reads(partition)
            || self
                .member
                .last_partitions()
                .is_some_and(|last| last.contains(&partition))
    }

    /// Stops the member, and blocks until its current handler call has returned and the handler is
    /// dropped. Called from a handler of the same broker, it does not block.
    ///
    /// Records that the member has not settled stay in the group for other members.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::*;
    /// # let broker = Broker::new();
    /// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
    /// # let workers = jobs.group("workers", GroupConfig::earliest())?;
    /// workers.subscribe("worker", |_| Ok(()))?.stop();
    /// jobs.publish(7)?;
    /// assert_eq!(workers.lag()?, 1);
    /// # Ok::<(), Error>(())
    /// ```
    pub fn stop(&self) {
        // Two handlers that stop each other would wait forever.
        let in_handler = current_member(self.group.runtime()).is_some();
        let timeout = if in_handler {
            Duration::ZERO
        } else {
            Duration::MAX
        };
        let _ = self.stop_and_wait(self.group.runtime().wait(timeout), timeout);
    }

    fn is_current(&self) -> bool {
        current_member(self.group.runtime())
            .is_some_and(|current| Arc::ptr_eq(&current, &self.member))
    }

    fn stop_and_wait(&self, wait: Wait<'_>, timeout: Duration) -> Result<(), Error> {
        self.group.stop_member(&self.member);
        if self.is_current() {
            return Ok(());
        }

        let mut registration = None;
        let call = self.blocked_call(0, Awaited::exit(&self.member), timeout);
        Blocked::wait_for(call, wait, |waker| {
            let is_finished = self.member.finished.check(&mut registration, waker);
            if is_finished {
                Ok(())
            } else {
                Err(Sleep::UNTIL_WOKEN)
            }
        })
    }

    /// Describes a wait of the calling thread, which the member may be waiting for in turn.
    fn blocked_call(&self, partition: u32, awaited: Awaited, time_limit: Duration) -> BlockedCall {
        let holds = Hold::of_thread(push::running_worker());
        let topic = self.group.topic.clone();

        BlockedCall {
            topic,
            partition,
            awaited,
            time_limit,
            holds,
            backpressure: None,
        }
    }
}

impl fmt::Debug for Subscription {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Subscription")
            .field("group", &self.group.name)
            .field("name", &self.member.name)
            .finish_non_exhaustive()
    }
}
