//! Finding the consumers that keep a close waiting because they wait for their own acks.
//!
//! A consumer that collects records settles them only when it has enough, or when it is closed. It
//! gets no more if the next record needs one of those acks, as in key order, at `max_in_flight` or
//! in a full topic. Nor does it continue if its task also waits for a consumer of another topic.
//!
//! A consumer whose records are being processed on other tasks makes exactly the same calls, and
//! must receive its whole backlog. Only time distinguishes the two, so a close compares two
//! snapshots, and stops the consumers that have settled nothing between them. `run` and
//! `until_settled` declare that a consumer collects nothing, so such a consumer is never stopped.

use std::collections::HashSet;
use std::sync::Arc;

use super::context::Context;
use super::topic_state::TopicState;
use crate::group::{Collected, GroupState, Member};

/// The state of every consumer that may collect records, at one time.
pub(super) struct Snapshot(Vec<ConsumerState>);

struct ConsumerState {
    topic: Arc<TopicState>,
    group: Arc<GroupState>,
    member: Arc<Member>,
    /// The number of records that have been published to the topic.
    published: u64,
    /// The records that the consumer has in flight, if it has collected all of them.
    collected: Option<Vec<Collected>>,
}

impl Snapshot {
    pub(super) fn take(topics: &[Arc<TopicState>]) -> Self {
        let mut consumers = Vec::new();

        for topic in topics {
            for group in topic.groups() {
                let members = group.membership.members();
                for member in members.into_iter().filter(|m| m.may_collect()) {
                    consumers.push(ConsumerState {
                        topic: topic.clone(),
                        group: group.clone(),
                        published: topic.published(),
                        collected: group.collected_by(member.id),
                        member,
                    });
                }
            }
        }
        Self(consumers)
    }

    /// Stops the consumers that still hold exactly what they had collected at the snapshot.
    pub(super) fn stop_stalled(&self, context: &Context) {
        let (stalled, others): (Vec<_>, Vec<_>) =
            self.0.iter().partition(|consumer| consumer.is_stalled());
        if stalled.is_empty() {
            return;
        }

        // A stalled task may have merged any idle consumer, except one that receives its output.
        let inputs = HashSet::from_iter(stalled.iter().map(|c| c.group.topic.log_id));
        let outputs = context.stages.downstream_of(&inputs);
        let mut idle = others;
        idle.retain(|c| c.is_idle() && !outputs.contains(&c.group.topic.log_id));

        for ConsumerState { group, member, .. } in stalled.iter().chain(&idle) {
            // Handlers can still publish. If an ephemeral group ended with its consumer, their
            // records would be missing from the report.
            group.membership.outlive_members();
            group.stop_member(member);
        }
    }

    /// Stops the stalled consumers that sealing their topics would not close, because they have yet
    /// to receive some records.
    pub(super) fn stop_stalled_with_backlog(self) {
        for consumer in self.0.iter().filter(|c| c.is_stalled() && c.has_backlog()) {
            consumer.group.membership.outlive_members();
            consumer.group.stop_member(&consumer.member);
        }
    }
}

impl ConsumerState {
    fn is_stalled(&self) -> bool {
        let has_collected = self
            .collected
            .as_ref()
            .is_some_and(|records| !records.is_empty());
        has_collected && self.collected == self.group.collected_by(self.member.id)
    }

    fn has_backlog(&self) -> bool {
        let group = &self.group;

        group.partitions().any(|partition| {
            let undelivered = group
                .cursor(partition)
                .inspect(|progress| progress.window.first_undelivered());
            undelivered < group.log(partition).ring().end()
        })
    }

    /// Returns `true` if the group has committed everything, and its topic has not grown.
    fn is_idle(&self) -> bool {
        let group = &self.group;
        let is_caught_up = |p| group.committed(p) >= group.log(p).ring().end();

        group.partitions().all(is_caught_up) && self.topic.published() == self.published
    }
}
