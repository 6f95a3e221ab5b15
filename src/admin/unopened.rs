//! The stored groups of a declared topic that this process has not opened.
//!
//! On a server, those are usually the groups of other processes. In a directory, they are the groups
//! that an earlier run has declared, which keep their records on the disk.

use std::sync::Arc;
use std::time::Duration;

use super::health::Assessment;
use super::remote::Elsewhere;
use super::stalls::{Stalls, Unchanged, Watched};
use super::views::{GroupDescription, GroupSummary, Health, PartitionDescription, StallCause};
use crate::backend::inspection::{GroupQuery, StoredProgress, UnopenedGroup};
use crate::backend::operation::{Operation, ready};
use crate::broker::topic_state::TopicState;
use crate::executor::mode::{Mode, complete};
use crate::log::ClockReading;
use crate::types::error::Error;
use crate::types::stats::Counters;

/// Begins to read all of a topic's unopened groups.
pub(super) fn query_all(topic: &TopicState) -> Operation<'_, Vec<UnopenedGroup>> {
    query(topic, None)
}

pub(super) fn find(topic: &TopicState, name: &str) -> Result<UnopenedGroup, Error> {
    let mut groups = complete(query(topic, Some(name.into())))?;

    groups
        .pop()
        .ok_or_else(|| Error::GroupNotFound(name.into()))
}

fn query(topic: &TopicState, only: Option<String>) -> Operation<'_, Vec<UnopenedGroup>> {
    let Some(stored) = topic.backend.inspect() else {
        return ready(Ok(Vec::new()));
    };

    let open = topic.groups();
    let clock = &topic.context.runtime.clock;
    let query = GroupQuery {
        open: open.iter().map(|group| group.name.clone()).collect(),
        only,
        clock: ClockReading {
            now: clock.now(),
            timestamp: clock.wall_time(),
        },
    };
    stored.unopened_groups(query, topic.context.waits(Mode::Block))
}

pub(super) fn describe(
    topic: &Arc<TopicState>,
    group: &UnopenedGroup,
    stalls: &Stalls,
    stall_threshold: Duration,
) -> GroupDescription {
    let watched = Watched::Unopened(topic, &group.name);

    let mut partitions = Vec::new();
    let mut unchanged_for = None;
    for (partition, progress) in (0..).zip(&group.partitions) {
        let assessment = if topic.backend.is_remote() {
            // A reading that is used again must not look like a lack of progress, so this uses the
            // time of the reading.
            let elsewhere = Elsewhere::Known(progress);
            let pending = elsewhere.pending(group.time);
            let unchanged = stalls.observe(watched, partition, pending.as_ref(), group.time);
            unchanged_for = unchanged_for.max(unchanged.map(Unchanged::longest));

            elsewhere.assess(partition, unchanged.unwrap_or_default(), stall_threshold)
        } else {
            assess_undeclared(progress)
        };

        partitions.push(PartitionDescription {
            partition,
            owner: progress.owner.clone(),
            health: assessment.health,
            reason: assessment.reason,
            stall_cause: assessment.stall_cause,
            committed: progress.committed,
            end: progress.end.max(progress.committed),
            unacked: progress.unsettled,
            in_flight: 0,
            waiting: progress.waiting(group.order),
        });
    }

    GroupDescription {
        time: group.time,
        summary: GroupSummary {
            unchanged_for,
            ..summarize(topic, group, &partitions)
        },
        order: group.order,
        members: Vec::new(),
        partitions,
    }
}

fn assess_undeclared(progress: &StoredProgress) -> Assessment {
    if progress.unsettled == 0 {
        let reason = "The program has not declared this group. Every record is settled.";
        return Assessment::new(Health::Idle, reason);
    }

    let reason = "The program has not declared this group, so nothing reads its records.";
    Assessment::stalled(StallCause::NoMember, reason)
}

fn summarize(
    topic: &TopicState,
    group: &UnopenedGroup,
    partitions: &[PartitionDescription],
) -> GroupSummary {
    let worst = partitions.iter().min_by_key(|partition| partition.health);
    let worst = worst.expect("a topic has a partition");

    // The numbers come from storage, and so can be anything.
    let total = |number: fn(&PartitionDescription) -> u64| {
        partitions.iter().map(number).fold(0, u64::saturating_add)
    };

    GroupSummary {
        topic: topic.topic.name.to_string(),
        name: group.name.to_string(),
        is_open: false,
        health: worst.health,
        reason: worst.reason.clone(),
        stall_cause: worst.stall_cause,
        unchanged_for: None,
        lag: total(|partition| partition.end - partition.committed),
        unacked: total(|partition| partition.unacked),
        in_flight: 0,
        waiting: total(|partition| partition.waiting),
        delayed_keys: 0,
        dead_letters: group.dead_letters,
        counters: Counters::default(),
        members: 0,
        paused: false,
        after: Vec::new(),
        outputs: Vec::new(),
        starts_backpressure: false,
    }
}
