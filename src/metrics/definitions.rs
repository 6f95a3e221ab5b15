//! The name and the description of each metric, and how its value is read from the stats.

use std::time::Duration;

use metrics::{Unit, describe_counter, describe_gauge};

use crate::stats::{GroupPartitionStats, GroupStats, PartitionStats, StorageStats};

/// A metric's name, its `reason` label if it has one, its description and its value in an `S`.
pub(super) type Metric<S> = (&'static str, Option<&'static str>, &'static str, Value<S>);

/// The kind of a metric, with the function that reads its value from an `S`.
pub(super) enum Value<S> {
    Counter(fn(&S) -> u64),
    /// A gauge whose values are added in a shared series.
    Gauge(fn(&S) -> f64),
    /// A gauge whose highest value is used in a shared series.
    MaxGauge(fn(&S) -> f64),
}

/// The times since the records at a group's committed offset and at its window's start were
/// published.
pub(super) struct Ages {
    pub(super) committed: Duration,
    pub(super) window_start: Duration,
}

use Value::{Counter, Gauge, MaxGauge};

#[rustfmt::skip]
pub(super) const TOPIC: &[Metric<u64>] = &[
    ("ringlog_delayed_records", None,
        "Delayed records that are not in a partition yet.", Gauge(|&delayed| delayed as f64)),
];

#[rustfmt::skip]
pub(super) const PARTITION: &[Metric<PartitionStats>] = &[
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
];

const LOG_DROPPED: &str = "Records that were overwritten unacknowledged, or removed by age.";

#[rustfmt::skip]
pub(super) const GROUP_PARTITION: &[Metric<(GroupPartitionStats, Ages)>] = &[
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
        MaxGauge(|(_, ages)| ages.committed.as_secs_f64())),
    ("ringlog_window_age_seconds", None,
        "The time since the oldest unacknowledged record outside the retry queue was published.",
        MaxGauge(|(_, ages)| ages.window_start.as_secs_f64())),
    ("ringlog_waiting_records", None,
        "Records in the retry queue.", Gauge(|(s, _)| s.waiting as f64)),
    ("ringlog_delayed_keys", None,
        "Keys that have records in the retry queue.", Gauge(|(s, _)| s.delayed_keys as f64)),
];

const EXCLUDED: &str = "Records that the group's settings exclude from delivery.";

const DROPPED: &str = "Records that the group lost.";

#[rustfmt::skip]
pub(super) const GROUP: &[Metric<GroupStats>] = &[
    ("ringlog_dead_letters", None,
        "Dead letters in the group's queue.", Gauge(|s| s.dead_letters as f64)),
    ("ringlog_dead_letters_evicted_total", None,
        "Dead letters that a full queue discarded.", Counter(|s| s.dead_letters_evicted)),
    ("ringlog_members", None, "The group's members.", Gauge(|s| s.members.len() as f64)),
];

#[rustfmt::skip]
pub(super) const STORAGE: &[Metric<StorageStats>] = &[
    ("ringlog_storage_syncs_total", None, "Syncs of the data file.", Counter(|s| s.syncs)),
    ("ringlog_storage_sync_microseconds_total", None,
        "The time that those syncs have taken.", Counter(|s| s.sync_time.as_micros() as u64)),
    ("ringlog_storage_written_bytes_total", None,
        "Bytes that were written to the data file.", Counter(|s| s.bytes_written)),
    ("ringlog_storage_errors_total", None,
        "Operations on the data file that failed.", Counter(|s| s.errors)),
    ("ringlog_storage_rollbacks_total", None,
        "Transactions that opening has discarded.", Counter(|s| s.rolled_back.into())),
    ("ringlog_storage_file_bytes", None,
        "The length of the data file.", Gauge(|s| s.file_bytes as f64)),
    ("ringlog_storage_unconfirmed_records", None,
        "Published records that are not on disk yet.", Gauge(|s| s.unconfirmed as f64)),
];

/// Gives the recorder the descriptions of all metrics.
pub(super) fn describe_all() {
    describe(TOPIC);
    describe(PARTITION);
    describe(GROUP_PARTITION);
    describe(GROUP);
}

pub(super) fn describe<S>(metrics: &[Metric<S>]) {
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
