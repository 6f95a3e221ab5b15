//! The settings of a member of a group.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use super::checks::{validate_capacity, validate_name};
use crate::error::Error;
use crate::executor::Executor;
use crate::group::GroupState;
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
    /// The strategy also applies to a [`Select`](crate::select::Select) over the consumer. If one
    /// that never parks is set here, an async receive yields to the executor between its checks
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
    /// A prefetch only limits the records that are already there. The member never waits for more.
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
    /// It does the same with an overflow policy or a filter. Otherwise it acquires 8 records while
    /// the member has several partitions, and up to 1,024 while it has one.
    ///
    /// In a group with a lease, a per-record handler acquires one record at a time, so that each
    /// call has the whole lease. It rejects a prefetch above 1.
    pub fn prefetch(self, prefetch: usize) -> Self {
        Self {
            prefetch: Some(prefetch),
            ..self
        }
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
        let log = group.partition(0).log();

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
