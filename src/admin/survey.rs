//! Describing the topics and groups of a running broker, for one call of the admin API.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::health::{Assessment, Symptoms, describe_waiting};
use super::records::retained_offsets;
use super::remote::{Elsewhere, ServerAnswers};
use super::stalls::{Pending, Stalls, Unchanged, Wait};
use super::views::{
    GroupDescription, GroupSummary, Health, PartitionDescription, StallCause, TopicDescription,
    TopicSummary,
};
use crate::backend_kind::BackendKind;
use crate::broker::context::Context;
use crate::broker::registry::Registry;
use crate::broker::topic::TopicState;
use crate::broker::topic::state::Entry;
use crate::error::Error;
use crate::error::refusal::Backpressure;
use crate::group::GroupState;
use crate::log::FinishedRecords;
use crate::stats::{Diagnosis, GroupStats, Limit, PartitionStatus};
use crate::time::Timestamp;

pub(super) struct Survey<'a> {
    stalls: &'a Stalls,
    stall_threshold: Duration,
    pub(super) server: ServerAnswers,
    pub(super) now: Timestamp,
    /// The topics of each group's outputs, by the group's address.
    outputs: HashMap<usize, Outputs>,
    /// Whether the topics that have been looked at are full, by log id.
    is_full: HashMap<u64, bool>,
    /// The health in each partition of the groups that have been looked at, by the group's address.
    health: HashMap<usize, Vec<Health>>,
}

/// The topics of a group's outputs, by name.
type Outputs = BTreeMap<String, Arc<TopicState>>;

/// What the partitions of a group have in common.
struct GroupFacts<'a> {
    group: &'a Arc<GroupState>,
    stats: &'a GroupStats,
    /// The groups that it runs after.
    upstream: Vec<String>,
    /// A full topic to which its handlers publish.
    full_topic: Option<Arc<str>>,
    /// Whether one of those handlers is waiting in a publish now.
    is_blocked_in_publish: bool,
    /// For each partition that has members, the records that those have processed in all of theirs.
    processed: HashMap<u32, u64>,
    stall_threshold: Duration,
}

impl GroupFacts<'_> {
    /// Returns what the next record waits for, in a partition that has no record in flight.
    fn wait_of(&self, partition: u32, offset: u64, diagnosis: &Diagnosis) -> Wait {
        let was_tried = diagnosis.failed_attempts > 0 || diagnosis.was_deferred;
        let lacks_room = matches!(
            diagnosis.limit,
            Some(Limit::MaxWaiting(_) | Limit::MaxBytes(_))
        );
        if lacks_room || (was_tried && offset == diagnosis.offset) {
            return Wait::Other;
        }

        let view = self.group.partition(partition);
        let status = view.upstream().pending_status(offset);
        match (status, self.processed.get(&partition)) {
            (PartitionStatus::WaitingForUpstream, _) => Wait::Upstream,
            (PartitionStatus::Pending, Some(&processed)) => Wait::Member { processed },
            _ => Wait::Other,
        }
    }
}

impl<'a> Survey<'a> {
    pub(super) fn new(
        context: &Context,
        registry: &Registry,
        server: ServerAnswers,
        stalls: &'a Stalls,
        stall_threshold: Duration,
    ) -> Self {
        Self {
            stalls,
            stall_threshold,
            server,
            now: context.runtime.clock.now(),
            outputs: outputs_by_group(context, registry),
            is_full: HashMap::new(),
            health: HashMap::new(),
        }
    }

    pub(super) fn topic(&mut self, entry: &Entry) -> TopicDescription {
        let topic = &entry.state;
        let on_server = self.server.retained(&topic.topic.name);
        let partitions = on_server.unwrap_or_else(|| retained_offsets(entry));

        let summary = TopicSummary {
            name: topic.topic.name.to_string(),
            backend: topic.topic.backend,
            partitions: partitions.len() as u32,
            groups: topic.groups().len() as u64,
            published: partitions.iter().map(|offsets| offsets.end).sum(),
            retained: partitions.iter().map(|at| at.end - at.start).sum(),
            delayed: topic.delayed(),
            is_full: self.is_full(topic),
        };
        TopicDescription {
            summary,
            partitions,
            has_keys: entry.presenter.has_keys(),
            replay_refusal: topic.topic.replay_refusal(),
            retains_only_unacked: retains_only_unacked(topic),
        }
    }

    fn is_full(&mut self, topic: &TopicState) -> bool {
        let check = || {
            let mut logs = topic.topic.logs.iter();

            logs.any(|log| log.is_full_without_groups())
                || topic.groups().iter().any(|group| group.is_keeping_full())
        };

        *self.is_full.entry(topic.topic.log_id).or_insert_with(check)
    }

    pub(super) fn group(
        &mut self,
        topic: &TopicState,
        group: &Arc<GroupState>,
    ) -> Result<GroupDescription, Error> {
        // The health of a stage depends on that of its upstream groups.
        for upstream in &group.settings.upstream {
            if !self.health.contains_key(&address(upstream)) {
                self.group(topic, upstream)?;
            }
        }

        let mut stats = group.stats();
        self.server
            .complete_stats(&mut stats, group.settings.window.order);

        // The stats treat a redriven record as settled, but an operator must see that it fails.
        for (progress, view) in stats.partitions.iter_mut().zip(group.views()) {
            progress.waiting += view.retrying_redrives();
        }

        let facts = self.gather_facts(group, &stats);

        let mut partitions = Vec::new();
        let mut unchanged_for = None;
        let mut starts_backpressure = false;

        for (partition, progress) in (0..).zip(&stats.partitions) {
            let diagnosis = topic.backend.diagnose(group, partition)?;

            let (assessment, unchanged) = self.assess(&facts, partition, &diagnosis);
            unchanged_for = unchanged_for.max(unchanged.map(Unchanged::longest));

            // The diagnosis would name a pause or a missing member first.
            let upstream = group
                .partition(partition)
                .upstream()
                .pending_status(progress.window_start);
            let waits_for_upstream = upstream == PartitionStatus::WaitingForUpstream;

            let has_own_cause = matches!(
                assessment.stall_cause,
                Some(
                    StallCause::NoMember
                        | StallCause::FailingRecord(_)
                        | StallCause::SlowHandler(_)
                )
            );
            let waits_for_topic = facts.full_topic.is_some() && !has_own_cause && !stats.paused;

            if !waits_for_upstream && !waits_for_topic {
                starts_backpressure |= group.partition(partition).is_keeping_partition_full();
            }

            partitions.push(PartitionDescription {
                partition,
                owner: self.owner(topic, &stats, partition, &diagnosis),
                health: assessment.health,
                reason: assessment.reason,
                stall_cause: assessment.stall_cause,
                committed: progress.committed,
                end: progress.end,
                unacked: progress.unacked,
                in_flight: progress.in_flight,
                waiting: progress.waiting,
            });
        }

        let health = partitions.iter().map(|partition| partition.health);
        self.health.insert(address(group), health.collect());

        let outputs = self.outputs.get(&address(group));
        let stage = topic.stage_after(group);
        let summary = GroupSummary {
            unchanged_for,
            redrive_refusal: stage.map(|stage| group.explain_no_redrive(&stage)),
            after: facts.upstream,
            outputs: outputs
                .into_iter()
                .flat_map(Outputs::keys)
                .cloned()
                .collect(),
            starts_backpressure,
            ..summarize(&stats, &partitions)
        };

        Ok(GroupDescription {
            time: self.now,
            summary,
            order: group.settings.window.order,
            stores_pause: group.settings.is_on_disk(),
            has_filter: group.settings.window.has_filter,
            members: stats.members,
            partitions,
        })
    }

    /// Returns the name of the process that owns a partition of a remote topic.
    fn owner(
        &self,
        topic: &TopicState,
        stats: &GroupStats,
        partition: u32,
        diagnosis: &Diagnosis,
    ) -> Option<String> {
        let server = topic.backend.inspect()?.server()?;
        let is_owned = diagnosis.status != PartitionStatus::NotOwned;

        match self.server.elsewhere(stats, partition, is_owned) {
            Some(Elsewhere::Known { state, .. }) => state.owner.clone(),
            _ => is_owned.then(|| server.process_name().into()),
        }
    }

    fn gather_facts<'g>(
        &mut self,
        group: &'g Arc<GroupState>,
        stats: &'g GroupStats,
    ) -> GroupFacts<'g> {
        let upstream = group.settings.upstream.iter();

        // A lease is the user's own statement of how long a delivery may take.
        let lease = group.settings.window.lease.unwrap_or_default();

        GroupFacts {
            group,
            stats,
            upstream: upstream.map(|group| group.name.to_string()).collect(),
            full_topic: self.full_topic_of(group),
            is_blocked_in_publish: !group.full_topics.waiting().is_empty(),
            processed: processed_by_members(stats),
            stall_threshold: self.stall_threshold.max(lease),
        }
    }

    /// Returns how a partition is doing and, if it should make progress, for how long it has not.
    fn assess(
        &self,
        facts: &GroupFacts<'_>,
        partition: u32,
        diagnosis: &Diagnosis,
    ) -> (Assessment, Option<Unchanged>) {
        let GroupFacts { group, stats, .. } = *facts;
        let is_owned = diagnosis.status != PartitionStatus::NotOwned;

        if let Some(elsewhere) = self.server.elsewhere(stats, partition, is_owned) {
            let pending = elsewhere.pending(group.settings.window.order, self.now);
            let unchanged = self.watch(group, partition, pending.as_ref());

            let time = unchanged.unwrap_or_default();
            let assessment = elsewhere.assess(partition, time, facts.stall_threshold);
            return (assessment, unchanged);
        }

        let progress = &stats.partitions[partition as usize];
        let pending = self.pending(facts, partition, diagnosis);
        let has_member = facts.processed.contains_key(&partition);

        // The time without progress counts only while a member could make some.
        let can_progress = has_member && is_owned && !stats.paused && !pending.is_empty();
        let unchanged = self.watch(group, partition, can_progress.then_some(&pending));

        let symptoms = Symptoms {
            partition,
            stats: progress,
            diagnosis,
            is_paused: stats.paused,
            has_member,
            has_only_postponements: group.partition(partition).has_only_postponements(),
            pending: &pending,
            unchanged: unchanged.unwrap_or_default(),
            stall_threshold: facts.stall_threshold,
            upstream: &facts.upstream,
            is_upstream_healthy: self.is_upstream_healthy(group, partition),
            full_topic: facts.full_topic.as_deref(),
            is_blocked_in_publish: facts.is_blocked_in_publish,
        };
        (symptoms.assess(), unchanged)
    }

    fn is_upstream_healthy(&self, group: &GroupState, partition: u32) -> bool {
        group.settings.upstream.iter().all(|upstream| {
            let health = self.health[&address(upstream)][partition as usize];
            matches!(health, Health::Postponed | Health::Working | Health::Idle)
        })
    }

    /// Returns for how long a partition has waited for these records. Without any, it forgets those
    /// of earlier calls.
    fn watch(
        &self,
        group: &Arc<GroupState>,
        partition: u32,
        pending: Option<&Pending>,
    ) -> Option<Unchanged> {
        let Some(pending) = pending else {
            self.stalls.forget(group, partition);
            return None;
        };

        Some(self.stalls.observe(group, partition, pending, self.now))
    }

    /// Returns the records on which the progress of a partition depends.
    fn pending(&self, facts: &GroupFacts<'_>, partition: u32, diagnosis: &Diagnosis) -> Pending {
        let view = facts.group.partition(partition);
        let stats = &facts.stats.partitions[partition as usize];

        // The stats read the end first, so a busy group may have reached it and still be behind.
        let end = stats.end.max(view.log().ring().end());

        // In a group without a retry queue, no record is expected to move until a postponed one is due.
        let is_due = |at| at <= self.now;
        let is_postponed = diagnosis.is_postponed && !diagnosis.retry_at.is_some_and(is_due);
        let is_held = is_postponed && diagnosis.offset == stats.window_start;

        // The window's start passes the records of the retry queue, which are pending once they are
        // due.
        let next = if stats.window_start < end && !is_held {
            Some(stats.window_start)
        } else {
            let retry = diagnosis.next_retries.first();
            let due = retry.filter(|retry| retry.retry_at.is_some_and(is_due));

            let due = due.map(|retry| retry.position.offset);
            due.or_else(|| view.first_due_redriven())
        };

        let in_flight = view.oldest_in_flight();
        let wait = match next {
            Some(offset) if in_flight.is_none() => facts.wait_of(partition, offset, diagnosis),
            _ => Wait::Other,
        };

        let counters = &stats.counters;
        Pending {
            in_flight,
            next,
            wait,
            lost: counters.skipped + counters.expired + counters.dropped,
            replayed: counters.replayed,
        }
    }

    /// Returns the name of a full topic to which a group publishes.
    fn full_topic_of(&mut self, group: &Arc<GroupState>) -> Option<Arc<str>> {
        let mut sources = group.full_topics.waiting();
        if let Some((record, source)) = group.full_topics.last_deferral()
            && group.partition(record.partition).committed() <= record.offset
        {
            sources.push(source);
        }

        let mut topics: Vec<_> = sources.iter().filter_map(Backpressure::topic).collect();
        if let Some(outputs) = self.outputs.get(&address(group)) {
            topics.extend(outputs.values().cloned());
        }

        let full = topics.into_iter().find(|topic| self.is_full(topic))?;
        Some(full.topic.name.clone())
    }
}

fn retains_only_unacked(topic: &TopicState) -> bool {
    match topic.topic.backend {
        BackendKind::Memory => topic.topic.logs[0].config().finished == FinishedRecords::Removed,
        _ => topic.backend.retains_only_unacked(),
    }
}

fn address(group: &Arc<GroupState>) -> usize {
    Arc::as_ptr(group).addr()
}

fn processed_by_members(stats: &GroupStats) -> HashMap<u32, u64> {
    let processed_in = |&partition: &u32| {
        let counters = &stats.partitions[partition as usize].counters;
        counters.acked + counters.retried + counters.dead_lettered
    };

    let mut by_partition = HashMap::new();
    for member in &stats.members {
        let processed: u64 = member.partitions.iter().map(processed_in).sum();

        for &partition in &member.partitions {
            *by_partition.entry(partition).or_default() += processed;
        }
    }
    by_partition
}

/// Returns the totals of a group, without its relations to other groups and topics.
fn summarize(stats: &GroupStats, partitions: &[PartitionDescription]) -> GroupSummary {
    // A partition without a cause of its own may only be waiting for a member that hangs in another.
    let worst = partitions.iter().min_by_key(|partition| {
        let lacks_cause = partition.stall_cause == Some(StallCause::Other);
        (partition.health, lacks_cause)
    });
    let worst = worst.expect("a topic has a partition");

    let waiting = partitions.iter().map(|partition| partition.waiting).sum();
    let delayed_keys = stats.partitions.iter().map(|p| p.delayed_keys).sum();

    // A count for one partition would contradict the totals beside it.
    let reason = if worst.health == Health::Retrying && worst.waiting < waiting {
        describe_waiting(waiting, delayed_keys) + "."
    } else {
        worst.reason.clone()
    };

    GroupSummary {
        topic: stats.topic.clone(),
        name: stats.name.clone(),
        health: worst.health,
        reason,
        stall_cause: worst.stall_cause,
        unchanged_for: None,
        lag: stats.lag,
        unacked: stats.unacked,
        in_flight: partitions.iter().map(|partition| partition.in_flight).sum(),
        waiting,
        delayed_keys,
        dead_letters: stats.dead_letters,
        redrive_refusal: None,
        counters: stats.counters,
        members: stats.members.len() as u64,
        paused: stats.paused,
        after: Vec::new(),
        outputs: Vec::new(),
        starts_backpressure: false,
    }
}

fn outputs_by_group(context: &Context, registry: &Registry) -> HashMap<usize, Outputs> {
    let mut outputs = HashMap::<_, Outputs>::new();

    let edges = context.outputs.edges();
    if edges.is_empty() {
        return outputs;
    }

    let topics = registry.by_name.iter();
    let by_id: HashMap<_, _> = topics
        .map(|(_, entry)| (entry.state.topic.log_id, &entry.state))
        .collect();

    for edge in edges {
        // The output's topic may have been deleted.
        if let Some(&state) = by_id.get(&edge.to) {
            let group = edge.group.as_ptr().addr();
            let name = state.topic.name.to_string();
            outputs
                .entry(group)
                .or_default()
                .insert(name, state.clone());
        }
    }
    outputs
}
