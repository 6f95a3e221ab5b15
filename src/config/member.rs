//! The settings of a member of a group.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::checks::{validate_capacity, validate_name};
use crate::delivery::source::BatchLimits;
use crate::executor::Executor;
use crate::group::GroupState;
use crate::types::error::Error;
use crate::types::policy::Order;
use crate::wait::WaitStrategy;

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
    pub(crate) name: String,
    pub(crate) partitions: Option<Vec<u32>>,
    pub(crate) executor: Option<Arc<dyn Executor>>,
    pub(crate) strategy: Option<WaitStrategy>,
    pub(crate) prefetch: Option<usize>,
    pub(crate) batch: Option<BatchLimits>,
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
            batch: None,
        }
    }

    /// Gives the member exactly these partitions. In partition order no other member can have
    /// them, and the group's assignor divides the rest among the members without fixed partitions.
    pub fn partitions(self, partitions: impl IntoIterator<Item = u32>) -> Self {
        // The set sorts the partitions and removes duplicates.
        let partitions: BTreeSet<_> = partitions.into_iter().collect();

        Self {
            partitions: Some(partitions.into_iter().collect()),
            ..self
        }
    }

    /// Sets where a push member runs. The default is the [broker's
    /// executor](super::BrokerConfig::executor), which is normally
    /// [`Threads`](crate::executor::Threads). A consumer runs where it is called, and rejects this
    /// setting.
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
    /// A prefetch only limits the records that are already there, whereas [`batch`](Self::batch)
    /// waits for more to arrive.
    ///
    /// It must be at least 1, and at most the group's
    /// [`max_in_flight`](crate::GroupConfig::max_in_flight) and the topic's capacity. A consumer
    /// passes a limit to each receive instead, and rejects this setting.
    ///
    /// Other members cannot take the records that a member has acquired, so with a large prefetch
    /// one member may handle a whole burst while the others are idle. By default, a batch handler
    /// acquires everything that is available in partition order, and up to 256 records otherwise.
    ///
    /// By default, a per-record handler acquires each record only when its call starts if the group
    /// is in shared or key order, so that a call that hangs holds back only its own record or key.
    /// It does the same with an overflow policy, a filter, or a byte limit that drops records.
    /// Otherwise it acquires 8 records while the member has several partitions, and up to 1,024
    /// while it has one.
    ///
    /// In a group with a lease, a per-record handler acquires one record at a time, so that each
    /// call has the whole lease. It rejects a prefetch above 1.
    pub fn prefetch(self, prefetch: usize) -> Self {
        Self {
            prefetch: Some(prefetch),
            ..self
        }
    }

    /// Delivers batches of `size` records, or fewer once the member has waited for `max_wait`.
    ///
    /// This applies to [`subscribe_batch`](crate::Group::subscribe_batch), to all receives of a
    /// [`Consumer`](crate::Consumer), and to [`Select`](crate::select::Select). It is similar to
    /// Kafka's `fetch.min.bytes` with `fetch.max.wait.ms`.
    ///
    /// Each partition has its own batches. The wait follows the broker's clock, and begins when the
    /// member first finds a record of the batch. A member that is busy with the previous batch finds
    /// none. On a topic with a
    /// [`max_age`](crate::TopicConfig::max_age), the wait begins when the record is published.
    ///
    /// The records stay in the topic meanwhile, so they use its capacity but not their lease.
    /// `try_recv` and `recv_timeout` do not return them early. A receive returns at most `size`
    /// records, and one with a lower `max` waits only for that many.
    ///
    /// The records of a batch that fails are [retried one at a time](crate::Batch::nack), unless the
    /// group has [unlimited attempts](crate::RetryPolicy::unlimited_attempts).
    ///
    /// A shorter batch is delivered without waiting in these cases:
    ///
    /// - The broker is closing, a drain or an `unsubscribe` waits for its records, or a receive of
    ///   this or a later group is cancelled by its [token](crate::Consumer::with_cancellation).
    /// - Its records have failed or were released.
    /// - Other batches leave no room for more under the group's
    ///   [`max_in_flight`](crate::GroupConfig::max_in_flight).
    /// - Its records use half of the topic's [byte limit](crate::TopicConfig::max_bytes), or a
    ///   publisher waits for more than the other half.
    /// - The partition is full, and an upstream group has not committed the rest of the batch.
    ///
    /// A batch is consecutive, so it also ends before a record that the group skips. An async
    /// member's batch also ends before a record that has yet to be read from disk.
    ///
    /// # Errors
    ///
    /// Adding the member fails with [`Error::InvalidConfig`] if its batches could not fill:
    ///
    /// - `size` is 0, or exceeds the group's `max_in_flight`, the limit of its
    ///   [overflow policy](crate::Overflow), or the capacity of a topic that is not durable.
    /// - `size` and the limit of the overflow policy together exceed the topic's capacity.
    /// - `max_wait` is not shorter than the topic's [`max_age`](crate::TopicConfig::max_age).
    /// - The group filters or is in key order, or the topic is remote.
    /// - The member has a [`prefetch`](Self::prefetch), or a handler for single records.
    ///
    /// `Consumer::run` and streams end at once with that error.
    ///
    /// # Examples
    ///
    /// ```
    /// use ringlog::config::MemberConfig;
    /// use ringlog::{Broker, GroupConfig, TopicConfig};
    /// use std::time::Duration;
    ///
    /// let broker = Broker::new();
    /// let lines = broker.create_topic("lines", TopicConfig::<String>::new())?;
    /// let writers = lines.group("writers", GroupConfig::earliest())?;
    /// let (sender, sizes) = std::sync::mpsc::channel();
    ///
    /// let member = MemberConfig::new("writer").batch(500, Duration::from_secs(60));
    /// writers.subscribe_batch(member, move |batch| Ok(sender.send(batch.len())?))?;
    ///
    /// for number in 0..1200 {
    ///     lines.publish(format!("line {number}"))?;
    /// }
    /// broker.close().into_result()?;
    /// assert_eq!(sizes.iter().collect::<Vec<_>>(), [500, 500, 200]);
    /// # Ok::<(), ringlog::Error>(())
    /// ```
    #[doc(alias("linger", "chunks_timeout"))]
    pub fn batch(self, size: usize, max_wait: Duration) -> Self {
        let size = size as u64;

        Self {
            batch: Some(BatchLimits { size, max_wait }),
            ..self
        }
    }

    /// Checks that the member's batches can fill in `group`.
    pub(crate) fn validate_batch(&self, group: &GroupState) -> Result<(), Error> {
        let Some(BatchLimits { size, max_wait }) = self.batch else {
            return Ok(());
        };
        let window = &group.settings.window;
        let log = group.log(0);

        let require = |is_valid, reason: &str| Error::require(is_valid, "batch", reason);
        require(size > 0, "the size must be at least 1")?;
        require(self.prefetch.is_none(), "the size replaces `prefetch`")?;
        require(!log.is_remote(), "a remote topic does not support it")?;

        let reason = "each record that the group filters would end a batch";
        require(!window.has_filter, reason)?;

        let reason = "in key order, each repeated key would end a batch; use partition order";
        require(window.order != Order::Key, reason)?;

        let reason = "records would exceed the topic's `max_age` during the wait";
        require(group.topic.max_age.is_none_or(|age| max_wait < age), reason)?;

        let require_within = |limit: u64, name: &str| {
            let reason = format!("the size of {size} exceeds {name}, which is {limit}");
            require(size <= limit, &reason)
        };
        require_within(window.max_in_flight, "the group's `max_in_flight`")?;

        if let Some(overflow) = window.overflow {
            require_within(overflow.capacity(), "the group's overflow limit")?;
            validate_capacity(Some(overflow), size as usize, log.config())?;
        }

        if let Some(capacity) = log.max_backlog() {
            require_within(capacity, "the topic's capacity")?;
        }

        Ok(())
    }

    pub(crate) fn validate(&self) -> Result<(), Error> {
        validate_name("member name", &self.name)?;

        if let Some(fixed) = &self.partitions {
            Error::require(!fixed.is_empty(), "partitions", "must not be empty")?;
        }

        Error::require(self.prefetch != Some(0), "prefetch", "must be at least 1")
    }

    /// Checks that a consumer can apply the settings.
    pub(crate) fn validate_for_consumer(&self) -> Result<(), Error> {
        let reason = "a consumer passes a limit to each receive instead";
        Error::require(self.prefetch.is_none(), "prefetch", reason)?;

        let reason = "a consumer runs on the thread or the task that calls it";
        Error::require(self.executor.is_none(), "executor", reason)
    }

    /// Checks that a handler for single records can apply the settings in `group`.
    pub(crate) fn validate_for_record_handler(&self, group: &GroupState) -> Result<(), Error> {
        let reason = "the handler receives single records; use `subscribe_batch`";
        Error::require(self.batch.is_none(), "batch", reason)?;

        let acquires_ahead = self.prefetch.is_some_and(|prefetch| prefetch > 1);
        let has_lease = group.settings.window.lease.is_some();
        let reason = "prefetched records would use up their lease during the earlier calls";
        Error::require(!(acquires_ahead && has_lease), "prefetch", reason)
    }

    /// Checks that a push member of `group` can apply the settings when it runs on `executor`.
    pub(crate) fn validate_for_push(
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
                (log.ring().capacity(), "the topic's capacity"),
            ];
            for (limit, name) in limits {
                let reason = format!("{prefetch} exceeds {name}, which is {limit}");
                Error::require(prefetch as u64 <= limit, "prefetch", &reason)?;
            }
        }

        if let Some(strategy) = self.strategy {
            let reason = format!("the member's executor does not support `{strategy:?}`");
            let is_supported = executor.supports_wait_strategy(strategy);
            Error::require(is_supported, "wait_strategy", &reason)?;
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
