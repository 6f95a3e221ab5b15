//! The public handle.

use std::fmt;
use std::sync::{Mutex, TryLockError};

use metrics::Label;

use super::definitions::describe_all;
use super::state::State;
use crate::broker::Broker;
use crate::broker::monitor::Monitor;

const DEFAULT_MAX_DELETED_NAMES: usize = 100;

/// Copies a broker's stats to the current [`metrics`] recorder.
///
/// Install the recorder first, and then create one reporter for each broker and keep it. Each
/// report adds what has been counted since the previous one, so a second reporter would count
/// everything twice. A reporter does not keep the broker open.
///
/// # Examples
///
/// ```
/// use ringlog::metrics::Reporter;
/// use ringlog::{Broker, TopicConfig};
///
/// let broker = Broker::new();
/// let reporter = Reporter::new(&broker);
/// broker.create_topic("orders", TopicConfig::<u32>::new())?.publish(7)?;
///
/// // Sets `ringlog_published_total{topic="orders",partition="0"}` to 1, among others.
/// reporter.report();
/// # Ok::<(), ringlog::Error>(())
/// ```
pub struct Reporter {
    monitor: Monitor,
    labels: Vec<Label>,
    max_deleted_names: usize,
    /// No thread ever waits for this lock, so a recorder that runs under it cannot deadlock.
    state: Mutex<State>,
}

impl Reporter {
    /// Creates a reporter for `broker`.
    pub fn new(broker: &Broker) -> Self {
        Self {
            monitor: Monitor::new(broker),
            labels: Vec::new(),
            max_deleted_names: DEFAULT_MAX_DELETED_NAMES,
            state: Mutex::default(),
        }
    }

    /// Adds a label to every metric. Brokers that report to the same recorder need different
    /// labels if they use the same topic names.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::{Broker, metrics::Reporter};
    /// # let broker = Broker::new();
    /// let reporter = Reporter::new(&broker).label("broker", "payments");
    /// ```
    #[must_use]
    pub fn label(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.labels.push(Label::new(key.into(), value.into()));
        self
    }

    /// Sets how many deleted topics and groups may keep series of their own, before new names
    /// [share theirs](crate::metrics#deleted-topics-and-groups). The default is 100. Names that
    /// already have series keep them.
    ///
    /// `usize::MAX` removes the limit, which suits an exporter that drops idle series.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::{Broker, metrics::Reporter};
    /// # let broker = Broker::new();
    /// let reporter = Reporter::new(&broker).max_deleted_names(1_000);
    /// ```
    #[must_use]
    pub fn max_deleted_names(self, max_deleted_names: usize) -> Self {
        Self {
            max_deleted_names,
            ..self
        }
    }

    /// Reads the stats and updates every metric.
    ///
    /// Like [`Broker::stats`], this locks each group briefly and never waits for a handler, so an
    /// async task can call it. If another call is in progress, this one returns at once.
    ///
    /// # Panics
    ///
    /// Panics if the recorder panics. The reporter remains usable.
    pub fn report(&self) {
        let mut state = match self.state.try_lock() {
            Ok(state) => state,
            Err(TryLockError::Poisoned(error)) => error.into_inner(),
            Err(TryLockError::WouldBlock) => return,
        };

        describe_all();

        state.begin_report(self.max_deleted_names);
        for topic in self.monitor.topics() {
            state.report_topic(topic, &self.labels);
        }
        if let Some(stats) = self.monitor.storage() {
            state.report_storage(stats, &self.labels);
        }
        state.finish_report(&self.labels);
    }
}

impl fmt::Debug for Reporter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reporter")
            .field("labels", &self.labels)
            .finish_non_exhaustive()
    }
}
