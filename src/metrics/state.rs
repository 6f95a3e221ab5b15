//! Turning the stats into updates of series, and what that must remember between two reports.

use std::collections::HashMap;
use std::sync::Arc;

use metrics::{Label, counter, gauge};

use super::definitions::Value::{Counter, Gauge, MaxGauge};
use super::definitions::{
    Ages, GROUP, GROUP_PARTITION, Metric, PARTITION, STORAGE, TOPIC, describe,
};
use super::names::{Names, UNNAMED};
use super::samples::Samples;
use crate::broker::monitor::{GroupSnapshot, Identity, TopicSnapshot};
use crate::stats::StorageStats;
use crate::time::Timestamp;

/// A topic, a partition, a group or a group's partition, either by its name or by its labels.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    topic: Arc<str>,
    group: Option<Arc<str>>,
    partition: Option<usize>,
}

impl Key {
    fn topic(topic: Arc<str>) -> Self {
        Self {
            topic,
            group: None,
            partition: None,
        }
    }

    fn with_group(&self, group: Arc<str>) -> Self {
        Self {
            group: Some(group),
            ..self.clone()
        }
    }

    fn with_partition(&self, index: usize) -> Self {
        Self {
            partition: Some(index),
            ..self.clone()
        }
    }

    fn labels(&self, extra: &[Label]) -> Arc<[Label]> {
        let mut labels = extra.to_vec();
        labels.push(Label::new("topic", self.topic.clone()));
        if let Some(group) = &self.group {
            labels.push(Label::new("group", group.clone()));
        }
        if let Some(index) = self.partition {
            labels.push(Label::new("partition", index.to_string()));
        }

        labels.into()
    }
}

/// Something that has stats, and the series that they are added to.
struct Subject {
    identity: Identity,
    /// The subject's real names.
    key: Key,
    /// The labels of its series, which other subjects may share.
    series: Key,
}

impl Subject {
    fn partition(&self, index: usize) -> Self {
        Self {
            identity: self.identity.clone(),
            key: self.key.with_partition(index),
            series: self.series.with_partition(index),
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

/// What a reporter remembers between two reports.
#[derive(Default)]
pub(super) struct State {
    /// The number of the current report.
    reports: u64,
    /// The subjects that the latest report has included.
    live: HashMap<Key, Entry>,
    names: Names,
    /// The stats of the directory in the last report.
    storage: StorageStats,
    /// The value of each gauge in the current report, by its name and labels. It is `None` if only
    /// the previous report had that gauge.
    gauges: HashMap<(&'static str, Key), Option<f64>>,
}

impl State {
    pub(super) fn begin_report(&mut self, max_deleted_names: usize) {
        self.reports += 1;
        self.names.begin_report(max_deleted_names);

        for value in self.gauges.values_mut() {
            *value = None;
        }
    }

    pub(super) fn report_topic(&mut self, topic: TopicSnapshot, extra: &[Label]) {
        let label = self.names.label((topic.name.clone(), None));
        let subject = Subject {
            identity: topic.identity,
            key: Key::topic(topic.name),
            series: Key::topic(label),
        };

        self.add(&subject, TOPIC, &topic.delayed, extra);
        for (index, log) in topic.partitions.iter().enumerate() {
            let entry = self.add(&subject.partition(index), PARTITION, log, extra);
            entry.samples.push(log.end, topic.time);
        }

        for group in topic.groups {
            self.report_group(&subject, group, topic.time, extra);
        }
    }

    pub(super) fn report_storage(&mut self, stats: StorageStats, extra: &[Label]) {
        describe(STORAGE);

        for &(name, _, _, ref value) in STORAGE {
            let labels = extra.to_vec();

            match value {
                Counter(read) => {
                    let increase = read(&stats).saturating_sub(read(&self.storage));
                    counter!(name, labels).increment(increase);
                }
                Gauge(read) | MaxGauge(read) => gauge!(name, labels).set(read(&stats)),
            }
        }

        self.storage = stats;
    }

    fn report_group(
        &mut self,
        topic: &Subject,
        group: GroupSnapshot,
        time: Timestamp,
        extra: &[Label],
    ) {
        let name = Arc::<str>::from(&*group.stats.name);
        let label = if group.has_generated_name {
            UNNAMED.into()
        } else {
            self.names
                .label((topic.series.topic.clone(), Some(name.clone())))
        };
        let subject = Subject {
            identity: group.identity,
            key: topic.key.with_group(name),
            series: topic.series.with_group(label),
        };

        self.add(&subject, GROUP, &group.stats, extra);
        for (index, stats) in group.stats.partitions.into_iter().enumerate() {
            let log = topic.key.with_partition(index);
            let timestamps = group.timestamps[index];

            let mut age_at = |offset, timestamp| {
                let mut published = None;
                if stats.unacked > 0 && offset < stats.end {
                    published = self.published_by(&log, offset, timestamp);
                }
                time.saturating_duration_since(published.unwrap_or(time))
            };
            let ages = Ages {
                committed: age_at(stats.committed, timestamps.committed),
                window_start: age_at(stats.window_start, timestamps.window_start),
            };

            self.add(
                &subject.partition(index),
                GROUP_PARTITION,
                &(stats, ages),
                extra,
            );
        }
    }

    /// Returns the earliest time by which the record at `offset` is known to have been published.
    fn published_by(
        &mut self,
        log: &Key,
        offset: u64,
        timestamp: Option<Timestamp>,
    ) -> Option<Timestamp> {
        let sampled = match self.live.get_mut(log) {
            Some(entry) => entry.samples.first_seen(offset),
            None => None,
        };

        // If the record has been overwritten, the timestamp is that of a later one, so the sample
        // can be earlier.
        [timestamp, sampled].into_iter().flatten().min()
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

        // A topic or group that was created again under the same name counts from zero.
        let old = self.live.get(key);
        if old.is_some_and(|entry| !entry.identity.ptr_eq(identity)) {
            self.live.remove(key);
        }

        let entry = self.live.entry(key.clone()).or_insert_with(|| Entry {
            identity: identity.clone(),
            report: 0,
            counts: vec![0; metrics.len()],
            samples: Samples::default(),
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
    pub(super) fn finish_report(&mut self, extra: &[Label]) {
        for ((name, series), value) in &self.gauges {
            gauge!(*name, series.labels(extra)).set(value.unwrap_or(0.0));
        }

        self.gauges.retain(|_, value| value.is_some());
        self.live.retain(|_, entry| entry.report == self.reports);
    }
}
