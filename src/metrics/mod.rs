//! Reports a broker's [stats](crate::stats) through the `metrics` crate, version 0.25.
//!
//! Install a recorder, such as that of `metrics-exporter-prometheus`, and call
//! [`Reporter::report`] before each scrape or on an interval. Publishing and delivery do no work
//! for a reporter. See also
//! [what to alert on](crate::guides::reference::monitoring#what-to-alert-on).
//!
//! # Metrics
//!
//! Names that end in `_total` are counters, and the others are gauges. The
//! [stats](crate::stats#counts-of-unfinished-records) define lag, backlog and the similar counts.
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
//!
//! | With the labels `topic`, `group` and `partition` | Meaning |
//! |---|---|
//! | `ringlog_acked_total` | Records that were acknowledged |
//! | `ringlog_retried_total` | Retries that were scheduled |
//! | `ringlog_dead_lettered_total` | Records that became dead letters |
//! | `ringlog_dropped_total` | Records that the group lost, with the `reason` [`overflow`], [`skipped`] or [`expired`](crate::stats::Counters::expired) |
//! | `ringlog_excluded_total` | Records that the group's settings exclude, with the `reason` [`filtered`] or [`withheld`] |
//! | `ringlog_lag_records` | Records from the committed offset to the end of the log |
//! | `ringlog_queued_records` | Unacknowledged records that are not in flight |
//! | `ringlog_in_flight_records` | Records that members have received and not settled |
//! | `ringlog_oldest_unacked_age_seconds` | The time since the oldest unacknowledged record was published, or 0 if there is none |
//! | `ringlog_window_age_seconds` | The same, ignoring the retry queue. It grows if the group is stalled, and not if some keys fail. |
//! | `ringlog_waiting_records` | Records in the retry queue |
//! | `ringlog_delayed_keys` | In key order, the keys that those records have |
//!
//! | With the labels `topic` and `group` | Meaning |
//! |---|---|
//! | `ringlog_dead_letters` | Dead letters in the group's queue |
//! | `ringlog_dead_letters_evicted_total` | Dead letters that a full queue discarded |
//! | `ringlog_members` | The group's members |
//!
//! | Without labels, if the broker has a directory | Meaning |
//! |---|---|
//! | `ringlog_storage_syncs_total` | Syncs of the data file |
//! | `ringlog_storage_sync_microseconds_total` | The time that those syncs have taken |
//! | `ringlog_storage_written_bytes_total` | Bytes that were written to the data file |
//! | `ringlog_storage_errors_total` | Operations on the data file that failed |
//! | `ringlog_storage_rollbacks_total` | Transactions that opening has discarded |
//! | `ringlog_storage_file_bytes` | The length of the data file |
//! | `ringlog_storage_unconfirmed_records` | Published records that are not on disk yet |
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
//! On a remote topic, the NATS server sets the timestamps, but the age is measured on this
//! process's [clock](crate::time::Clock::now). The age can therefore be wrong by the difference
//! between the two clocks.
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
//! [`withheld`]: crate::stats::Counters::withheld
//! [`skipped`]: crate::stats::Counters::skipped

mod definitions;
mod names;
mod reporter;
mod samples;
mod state;

pub use reporter::Reporter;
