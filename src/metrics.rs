//! Reports a broker's [stats](crate::stats) through the [`metrics`] crate, version 0.25.
//!
//! Install a recorder, such as that of `metrics-exporter-prometheus`, and call
//! [`Reporter::report`] before each scrape or on an interval. Publishing and delivery do no work
//! for the metrics. `docs/monitoring.md` in the source distribution suggests alerts.
//!
//! # Metrics
//!
//! Names that end in `_total` are counters, and the others are gauges.
//!
//! | With the label `topic` | Meaning |
//! |---|---|
//! | `ringlog_delayed_records` | Delayed records that are not in a partition yet |
//!
//! | With the labels `topic` and `partition` | Meaning |
//! |---|---|
//! | `ringlog_published_total` | Records that were published |
//! | `ringlog_publishes_blocked_total` | Times that a publish waited for capacity |
//! | `ringlog_publishes_rejected_total` | Publishes that failed because the partition was full |
//! | `ringlog_log_dropped_total` | Records that left the log, with the `reason` [`overwritten`] or [`expired`] |
//! | `ringlog_backlog_records` | Retained records that some group has not committed |
//! | `ringlog_capacity_records` | The partition's capacity |
//! | `ringlog_retained_bytes` | The weight of the retained records, or 0 without a byte limit |
//! | `ringlog_capacity_bytes` | The partition's byte limit, or 0 without one |
//!
//! | With the labels `topic`, `group` and `partition` | Meaning |
//! |---|---|
//! | `ringlog_acked_total` | Records that were acknowledged |
//! | `ringlog_retried_total` | Retries that were scheduled |
//! | `ringlog_dead_lettered_total` | Records that became dead letters |
//! | `ringlog_dropped_total` | Records that the group lost, with the `reason` [`overflow`], [`skipped`] or [`expired`](crate::stats::Counters::expired) |
//! | `ringlog_excluded_total` | Records that the group's settings exclude, with the `reason` [`filtered`], [`conflated`] or [`withheld`] |
//! | `ringlog_lag_records` | Records from the committed offset to the end of the log |
//! | `ringlog_queued_records` | Unacknowledged records that are not in flight |
//! | `ringlog_in_flight_records` | Records that members have received and not settled |
//! | `ringlog_oldest_unacked_age_seconds` | The time since the oldest unacknowledged record was published, or 0 if there is none |
//!
//! | With the labels `topic` and `group` | Meaning |
//! |---|---|
//! | `ringlog_dead_letters` | Dead letters in the group's queue |
//! | `ringlog_dead_letters_evicted_total` | Dead letters that a full queue discarded |
//! | `ringlog_members` | The group's members |
//!
//! # The age of the oldest record
//!
//! The age is reported for every group, including one that is paused or has no members. It is exact
//! if the topic has [timestamps](crate::TopicConfig::timestamps) and the record still exists.
//!
//! Otherwise it is a lower bound. Without timestamps, it counts from the first report that saw the
//! record, so it is low by up to one reporting interval. The reporter remembers 64 such times for
//! each partition and keeps fewer of the old ones, so the age of a group that is working through a
//! backlog from many reports ago can be low by a further fraction.
//!
//! # Deleted topics and groups
//!
//! The first report after a topic or a group is deleted, or the broker is dropped, sets its gauges
//! to zero. Its counters keep the values of the last report before that. If the name is used again,
//! the counters continue from those values.
//!
//! The `metrics` crate cannot remove a series, so short-lived names share theirs:
//!
//! - The groups whose names the broker generates, such as that of
//!   [`Topic::subscribe`](crate::Topic::subscribe), have the `group` label `(unnamed)`.
//! - Once more than 100 reported topics and groups no longer exist, each new name is replaced by
//!   `(other)`. [`Reporter::max_deleted_names`] changes that limit.
//!
//! A shared series has the highest lag and age of its groups, and the sum of every other value.
//!
//! [`overwritten`]: crate::stats::PartitionStats::dropped
//! [`expired`]: crate::stats::PartitionStats::expired
//! [`overflow`]: crate::stats::Counters::dropped
//! [`filtered`]: crate::stats::Counters::filtered
//! [`conflated`]: crate::stats::Counters::conflated
//! [`withheld`]: crate::stats::Counters::withheld
//! [`skipped`]: crate::stats::Counters::skipped

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, TryLockError};
use std::time::Duration;

use metrics::{Label, Unit, counter, describe_counter, describe_gauge, gauge};

use crate::broker::Broker;
use crate::broker::monitor::{GroupSnapshot, Identity, Monitor, TopicSnapshot};
use crate::time::Timestamp;
use crate::types::stats::{GroupPartitionStats, GroupStats, PartitionStats};

/// The most samples that the reporter keeps for a partition.
const MAX_SAMPLES: usize = 64;

const DEFAULT_MAX_DELETED_NAMES: usize = 100;
/// The label of the groups whose names are generated.
const UNNAMED: &str = "(unnamed)";
/// The label of the topics and groups that appear after too many others have been deleted.
const OTHER: &str = "(other)";

/// A metric's name, its `reason` label if it has one, its description and its value in an `S`.
type Metric<S> = (&'static str, Option<&'static str>, &'static str, Value<S>);

enum Value<S> {
    Counter(fn(&S) -> u64),
    /// A gauge whose values are added in a shared series.
    Gauge(fn(&S) -> f64),
    /// A gauge whose highest value is used in a shared series.
    MaxGauge(fn(&S) -> f64),
}

use Value::{Counter, Gauge, MaxGauge};

#[rustfmt::skip]
const TOPIC: &[Metric<u64>] = &[
    ("ringlog_delayed_records", None,
        "Delayed records that are not in a partition yet.", Gauge(|&delayed| delayed as f64)),
];

#[rustfmt::skip]
const PARTITION: &[Metric<PartitionStats>] = &[
    ("ringlog_published_total", None, "Records that were published.", Counter(|s| s.end)),
    ("ringlog_publishes_blocked_total", None,
        "Times that a publish waited for capacity.", Counter(|s| s.blocked)),
    ("ringlog_publishes_rejected_total", None,
        "Publishes that failed because the partition was full.", Counter(|s| s.rejected)),
    ("ringlog_log_dropped_total", Some("overwritten"), LOG_DROPPED, Counter(|s| s.dropped)),
    ("ringlog_log_dropped_total", Some("expired"), LOG_DROPPED, Counter(|s| s.expired)),
    ("ringlog_backlog_records", None,
        "Retained records that some group has not committed.", Gauge(|s| s.backlog as f64)),
    ("ringlog_capacity_records", None, "The partition's capacity.", Gauge(|s| s.capacity as f64)),
    ("ringlog_retained_bytes", None,
        "The weight of the retained records.", Gauge(|s| s.bytes as f64)),
    ("ringlog_capacity_bytes", None,
        "The partition's byte limit.", Gauge(|s| s.max_bytes.unwrap_or(0) as f64)),
];
const LOG_DROPPED: &str = "Records that were overwritten unacknowledged, or removed by age.";

#[rustfmt::skip]
const GROUP_PARTITION: &[Metric<(GroupPartitionStats, Duration)>] = &[
    ("ringlog_acked_total", None,
        "Records that were acknowledged.", Counter(|(s, _)| s.counters.acked)),
    ("ringlog_retried_total", None,
        "Retries that were scheduled.", Counter(|(s, _)| s.counters.retried)),
    ("ringlog_dead_lettered_total", None,
        "Records that became dead letters.", Counter(|(s, _)| s.counters.dead_lettered)),
    ("ringlog_dropped_total", Some("overflow"), DROPPED, Counter(|(s, _)| s.counters.dropped)),
    ("ringlog_dropped_total", Some("skipped"), DROPPED, Counter(|(s, _)| s.counters.skipped)),
    ("ringlog_dropped_total", Some("expired"), DROPPED, Counter(|(s, _)| s.counters.expired)),
    ("ringlog_excluded_total", Some("filtered"), EXCLUDED,
        Counter(|(s, _)| s.counters.filtered)),
    ("ringlog_excluded_total", Some("conflated"), EXCLUDED,
        Counter(|(s, _)| s.counters.conflated)),
    ("ringlog_excluded_total", Some("withheld"), EXCLUDED,
        Counter(|(s, _)| s.counters.withheld)),
    ("ringlog_lag_records", None,
        "Records from the committed offset to the end of the log.",
        MaxGauge(|(s, _)| s.lag as f64)),
    ("ringlog_queued_records", None,
        "Unacknowledged records that are not in flight.",
        Gauge(|(s, _)| (s.unacked - s.in_flight) as f64)),
    ("ringlog_in_flight_records", None,
        "Records that members have received and not settled.", Gauge(|(s, _)| s.in_flight as f64)),
    ("ringlog_oldest_unacked_age_seconds", None,
        "The time since the oldest unacknowledged record was published.",
        MaxGauge(|(_, age)| age.as_secs_f64())),
];
const EXCLUDED: &str = "Records that the group's settings exclude from delivery.";
const DROPPED: &str = "Records that the group lost.";

#[rustfmt::skip]
const GROUP: &[Metric<GroupStats>] = &[
    ("ringlog_dead_letters", None,
        "Dead letters in the group's queue.", Gauge(|s| s.dead_letters as f64)),
    ("ringlog_dead_letters_evicted_total", None,
        "Dead letters that a full queue discarded.", Counter(|s| s.dead_letters_evicted)),
    ("ringlog_members", None, "The group's members.", Gauge(|s| s.members.len() as f64)),
];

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
    /// [share theirs](self#deleted-topics-and-groups). The default is 100. Names that already have
    /// series keep them.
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

        describe(TOPIC);
        describe(PARTITION);
        describe(GROUP_PARTITION);
        describe(GROUP);

        state.begin_report(self.max_deleted_names);
        for topic in self.monitor.topics() {
            state.report_topic(topic, &self.labels);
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

fn describe<S>(metrics: &[Metric<S>]) {
    for &(name, _, description, ref value) in metrics {
        match value {
            Counter(_) => describe_counter!(name, description),
            Gauge(_) | MaxGauge(_) if name.ends_with("_seconds") => {
                describe_gauge!(name, Unit::Seconds, description);
            }
            Gauge(_) | MaxGauge(_) => describe_gauge!(name, description),
        }
    }
}

/// A topic, a partition, a group or a group's partition, either by its name or by its labels.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    topic: Arc<str>,
    group: Option<Arc<str>>,
    partition: Option<usize>,
}

impl Key {
    fn labels(&self, extra: &[Label]) -> Arc<[Label]> {
        let topic = Some(Label::new("topic", self.topic.clone()));
        let group = self.group.clone().map(|group| Label::new("group", group));
        let partition = self
            .partition
            .map(|index| Label::new("partition", index.to_string()));
        extra
            .iter()
            .cloned()
            .chain([topic, group, partition].into_iter().flatten())
            .collect()
    }
}

/// Something that has stats, and the series that they are added to.
struct Subject {
    identity: Identity,
    key: Key,
    series: Key,
}

impl Subject {
    fn partition(&self, index: usize) -> Self {
        let partition = Some(index);
        Self {
            identity: self.identity.clone(),
            key: Key {
                partition,
                ..self.key.clone()
            },
            series: Key {
                partition,
                ..self.series.clone()
            },
        }
    }
}

/// What the reporter remembers about one [`Key`].
struct Entry {
    identity: Identity,
    /// The number of the last report that included the key.
    report: u64,
    /// The last reported value of each metric that is a counter.
    counts: Vec<u64>,
    samples: Samples,
}

/// A topic, or a group with its topic.
type Name = (Arc<str>, Option<Arc<str>>);

/// Decides which topics and groups have series of their own.
#[derive(Default)]
struct Names {
    /// The names that have series, and whether the current report has included each.
    labeled: HashMap<Name, bool>,
    /// Whether too many of those have been deleted for the current report to add another.
    is_full: bool,
}

impl Names {
    fn begin_report(&mut self, max_deleted: usize) {
        if max_deleted == usize::MAX {
            // Without a limit, there is no reason to remember deleted names.
            self.labeled.clear();
        }

        let deleted = self
            .labeled
            .values()
            .filter(|is_reported| !**is_reported)
            .count();
        self.is_full = deleted > max_deleted;

        for is_reported in self.labeled.values_mut() {
            *is_reported = false;
        }
    }

    /// Returns the label for the last part of `name`.
    fn label(&mut self, name: Name) -> Arc<str> {
        if self.is_full && !self.labeled.contains_key(&name) {
            return OTHER.into();
        }

        self.labeled.insert(name.clone(), true);
        let (topic, group) = name;
        group.unwrap_or(topic)
    }
}

#[derive(Default)]
struct State {
    reports: u64,
    live: HashMap<Key, Entry>,
    names: Names,
    /// The value of each gauge in the current report, by its name and labels. It is `None` if only
    /// the previous report had that gauge.
    gauges: HashMap<(&'static str, Key), Option<f64>>,
}

impl State {
    fn begin_report(&mut self, max_deleted_names: usize) {
        self.reports += 1;
        self.names.begin_report(max_deleted_names);

        for value in self.gauges.values_mut() {
            *value = None;
        }
    }

    fn report_topic(&mut self, topic: TopicSnapshot, extra: &[Label]) {
        let TopicSnapshot {
            identity,
            name,
            delayed,
            partitions,
            groups,
            time,
        } = topic;
        let key = Key {
            topic: name.clone(),
            group: None,
            partition: None,
        };
        let series = Key {
            topic: self.names.label((name, None)),
            ..key.clone()
        };
        let topic = Subject {
            identity,
            key,
            series,
        };

        self.add(&topic, TOPIC, &delayed, extra);
        for (index, log) in partitions.iter().enumerate() {
            let entry = self.add(&topic.partition(index), PARTITION, log, extra);
            entry.samples.push(log.end, time);
        }

        for group in groups {
            self.report_group(&topic, group, time, extra);
        }
    }

    fn report_group(
        &mut self,
        topic: &Subject,
        group: GroupSnapshot,
        time: Timestamp,
        extra: &[Label],
    ) {
        let GroupSnapshot {
            identity,
            has_generated_name,
            stats,
            timestamps,
        } = group;
        let name = Some(Arc::from(&*stats.name));
        let label = if has_generated_name {
            UNNAMED.into()
        } else {
            self.names.label((topic.series.topic.clone(), name.clone()))
        };
        let key = Key {
            group: name,
            ..topic.key.clone()
        };
        let series = Key {
            group: Some(label),
            ..topic.series.clone()
        };
        let group = Subject {
            identity,
            key,
            series,
        };

        self.add(&group, GROUP, &stats, extra);
        for (index, stats) in stats.partitions.into_iter().enumerate() {
            let mut since = time;
            if stats.unacked > 0 {
                let log = self.live.get_mut(&topic.partition(index).key);
                let sampled = log.and_then(|log| log.samples.first_seen(stats.committed));

                // If the record has been overwritten, the timestamp is that of a later one.
                since = timestamps[index]
                    .into_iter()
                    .chain(sampled)
                    .min()
                    .unwrap_or(time);
            }

            let age = time.saturating_duration_since(since);
            self.add(
                &group.partition(index),
                GROUP_PARTITION,
                &(stats, age),
                extra,
            );
        }
    }

    /// Increments the counters of a subject's series, and collects the values of its gauges.
    fn add<S>(
        &mut self,
        subject: &Subject,
        metrics: &[Metric<S>],
        stats: &S,
        extra: &[Label],
    ) -> &mut Entry {
        let Subject {
            identity,
            key,
            series,
        } = subject;
        if self
            .live
            .get(key)
            .is_some_and(|entry| !entry.identity.ptr_eq(identity))
        {
            self.live.remove(key);
        }

        let entry = self.live.entry(key.clone()).or_insert_with(|| {
            let counts = vec![0; metrics.len()];
            Entry {
                identity: identity.clone(),
                report: 0,
                counts,
                samples: Samples::default(),
            }
        });
        entry.report = self.reports;

        let labels = series.labels(extra);
        for (&(name, reason, _, ref value), last) in metrics.iter().zip(&mut entry.counts) {
            match value {
                Counter(read) => {
                    let reason = reason.map(|reason| Label::new("reason", reason));
                    let labels: Arc<[_]> = labels.iter().cloned().chain(reason).collect();
                    let increase = read(stats).saturating_sub(*last);
                    counter!(name, labels).increment(increase);
                    *last += increase;
                }
                Gauge(read) => {
                    let sum = self.gauges.entry((name, series.clone())).or_default();
                    *sum = Some(sum.unwrap_or(0.0) + read(stats));
                }
                MaxGauge(read) => {
                    let max = self.gauges.entry((name, series.clone())).or_default();
                    *max = Some(max.unwrap_or(0.0).max(read(stats)));
                }
            }
        }

        entry
    }

    /// Sets the gauges. Those of deleted topics and groups are set to zero, and then forgotten.
    fn finish_report(&mut self, extra: &[Label]) {
        for ((name, series), value) in &self.gauges {
            gauge!(*name, series.labels(extra)).set(value.unwrap_or(0.0));
        }

        self.gauges.retain(|_, value| value.is_some());
        self.live.retain(|_, entry| entry.report == self.reports);
    }
}

/// The ends of a partition's log at earlier reports, in order.
#[derive(Default)]
struct Samples(Vec<Sample>);

/// States that the records below `end` were published by `time`.
struct Sample {
    end: u64,
    time: Timestamp,
    /// Whether a group's age has been computed from this sample since the last one was added.
    is_used: bool,
}

impl Samples {
    fn push(&mut self, end: u64, time: Timestamp) {
        if self.0.last().is_some_and(|last| last.end >= end) {
            return;
        }
        self.0.push(Sample {
            end,
            time,
            is_used: false,
        });
        if self.0.len() > MAX_SAMPLES {
            // The records of a removed sample pass to the next one, so ages remain lower bounds.
            // Remove the sample that causes the least relative error. Prefer one that is not in
            // use, so that the age of a stalled group does not decrease.
            let cost = |&index: &usize| {
                let [before, sample, after] = [index - 1, index, index + 1].map(|i| &self.0[i]);
                let since = |time: Timestamp| time.saturating_duration_since(before.time);
                let error = (since(after.time).as_nanos() << 32) / since(time).as_nanos().max(1);
                (sample.is_used, error)
            };
            self.0.remove(
                (1..MAX_SAMPLES)
                    .min_by_key(cost)
                    .expect("the range is not empty"),
            );
        }
        self.0.iter_mut().for_each(|sample| sample.is_used = false);
    }

    /// Returns the earliest time by which a record is known to have been published.
    fn first_seen(&mut self, offset: u64) -> Option<Timestamp> {
        let index = self.0.partition_point(|sample| sample.end <= offset);
        let sample = self.0.get_mut(index)?;
        sample.is_used = true;
        Some(sample.time)
    }
}
