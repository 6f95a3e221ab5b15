//! Collecting the parts of a [`CloseReport`] from the groups and the topics.

use std::sync::Arc;

use crate::broker::topic::TopicState;
use crate::error::status::WAITS_FOR_RECEIPTS;
use crate::group::{GroupState, PartitionView};
use crate::stats::close_report::{CloseReport, RetiredGroups};

/// Returns a report that has only what is known about these groups.
pub(super) fn report_on(groups: &[Arc<GroupState>]) -> CloseReport {
    let mut report = CloseReport::default();

    for group in groups {
        report.add_group(group.report());
    }
    report
}

/// Reports the failures of a topic that none of its current groups shows.
pub(super) fn add_topic_failures(
    report: &mut CloseReport,
    state: &TopicState,
    retired: RetiredGroups,
) {
    let topic = &state.topic.name;
    report.add_retired_groups(topic, retired);

    if state.has_producer_panicked() {
        report.panicked_producers.push(topic.to_string());
    }

    if let Some(message) = state.topic.first_panic.message() {
        let loss = format!("the destructor of a payload of {topic} has panicked: {message:?}");
        report.losses.push(loss);
    }

    let backlog = state.backlog_without_groups();
    if backlog > 0 {
        let loss = format!("{topic} has no group for its backlog of {backlog}");
        report.losses.push(loss);
    }
}

/// Describes the groups that have not caught up because a consumer waits for its own receipts.
pub(super) fn describe_waits_for_receipts(groups: &[Arc<GroupState>]) -> Vec<String> {
    let mut descriptions = Vec::new();

    for group in groups {
        if group.views().any(PartitionView::waits_for_receipts) {
            let name = format!("{}/{}", group.topic.name, group.name);
            descriptions.push(format!("{name} is stalled, because {WAITS_FOR_RECEIPTS}"));
        }
    }
    descriptions
}

/// Returns the topics that have delayed records only in memory, with the number of those.
pub(super) fn count_delayed(topics: &[Arc<TopicState>]) -> Vec<(String, u64)> {
    count_by_topic(topics, TopicState::unstored_delayed)
}

/// Returns the topics that have dropped records, with the number of those.
pub(super) fn count_dropped(topics: &[Arc<TopicState>]) -> Vec<(String, u64)> {
    count_by_topic(topics, |state| {
        let partitions = state.partition_stats();
        let mut dropped = partitions.iter().map(|stats| stats.dropped).sum();

        // No later run can deliver these records.
        for log in state.topic.logs.iter() {
            dropped += log.backlog_only_in_ring();
        }
        dropped
    })
}

fn count_by_topic(
    topics: &[Arc<TopicState>],
    count: impl Fn(&TopicState) -> u64,
) -> Vec<(String, u64)> {
    let mut counts = Vec::new();
    for state in topics {
        let count = count(state);
        if count > 0 {
            counts.push((state.topic.name.to_string(), count));
        }
    }
    counts
}
