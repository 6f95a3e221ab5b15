//! A waiting call, and what a group must do before it can proceed.

use std::ptr;
use std::sync::Arc;
use std::time::Duration;

use super::hold::Hold;
use crate::delivery::progress::Progress;
use crate::group::blocked_calls::address;
use crate::group::membership::Member;
use crate::group::{GroupState, TopicLogs};
use crate::types::refusal::Backpressure;
use crate::wait::CancellationToken;

/// A cycle is not reported if a `max_age` of at most this length will end it. This is as long as a
/// publish waits by default. A longer `max_age` would end the cycle too late to be of use.
const MAX_WAIT_FOR_EXPIRY: Duration = Duration::from_secs(30);

/// What a call waits for in a partition.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Awaited {
    /// Capacity for a record.
    Capacity {
        /// The record's weight, if the topic has a byte limit.
        weight: Option<u64>,
    },
    /// A group, identified by its address, to commit the records below `end`.
    Commit { group: usize, end: u64 },
    /// The handlers of a member, identified by its address, to return.
    Exit { member: usize },
}

impl Awaited {
    pub(crate) fn commit(group: &Arc<GroupState>, end: u64) -> Self {
        Self::Commit {
            group: address(group),
            end,
        }
    }

    pub(crate) fn exit(member: &Arc<Member>) -> Self {
        Self::Exit {
            member: address(member),
        }
    }
}

/// What a group must do before a call can proceed.
#[derive(Clone, Copy, Default)]
pub(super) struct Needed {
    /// The record that it must pass, if any. That is at its gating offset or its committed offset.
    pub(super) commit: Option<u64>,
    /// Whether a member must acquire a record, which makes room in the group's own queue.
    pub(super) acquire: bool,
}

/// A call that waits for a partition.
pub(crate) struct BlockedCall {
    pub(crate) topic: Arc<TopicLogs>,
    pub(crate) partition: u32,
    pub(crate) awaited: Awaited,
    /// How long the call waits at most.
    pub(crate) time_limit: Duration,
    /// What cannot continue until the call returns.
    pub(crate) holds: Vec<Hold>,
    /// The `stopping` token of the member whose stop ends the call, if the call is a publish.
    pub(crate) cancelled_by: Option<CancellationToken>,
    /// Identifies `topic` in the search for a cycle of full topics, if the call is a publish.
    pub(crate) backpressure: Option<Backpressure>,
}

impl BlockedCall {
    fn is_publish(&self) -> bool {
        matches!(self.awaited, Awaited::Capacity { .. })
    }

    /// Returns `true` if the call is about to fail, because it is a publish of a stopping member.
    pub(super) fn is_cancelled(&self) -> bool {
        self.cancelled_by
            .as_ref()
            .is_some_and(CancellationToken::is_cancelled)
    }

    /// Returns `true` if the call is a publish whose capacity a short `max_age` will free.
    pub(super) fn ends_with_expiry(&self) -> bool {
        let log = &self.topic.logs[self.partition as usize];
        let is_short = |max_age| max_age <= MAX_WAIT_FOR_EXPIRY;

        self.is_publish() && log.config().max_age.is_some_and(is_short)
    }

    /// Returns `true` if this publish, which has found its log full, cannot proceed until a member
    /// joins. `groups` are those of its topic.
    pub(crate) fn waits_for_new_member(&self, groups: &[Arc<GroupState>]) -> bool {
        if self.ends_with_expiry() {
            return false;
        }

        // A durable topic frees its ring by storing the records, which needs no group.
        let log = &self.topic.logs[self.partition as usize];
        if log.keeps_backlog_without_groups() && !self.topic.is_durable() {
            return true;
        }

        groups
            .iter()
            .any(|group| group.is_unattended(self.partition) && self.waits_for(group))
    }

    /// Returns `true` if the call cannot proceed until `group` advances.
    fn waits_for(&self, group: &Arc<GroupState>) -> bool {
        // This takes a lock, so it must run before the window is locked.
        let stages = group.stages();

        let cursor = group.cursor(self.partition);
        let needed = cursor.inspect(|progress| self.needs_from(group, progress, &stages));
        needed.commit.is_some() || needed.acquire
    }

    /// Returns what `group` must do before this call can proceed. `stages` are the groups that run
    /// after it.
    ///
    /// The caller has locked the group's `progress`, so the gating sequences agree with it.
    pub(super) fn needs_from(
        &self,
        group: &Arc<GroupState>,
        progress: &Progress,
        stages: &[Arc<GroupState>],
    ) -> Needed {
        match self.awaited {
            Awaited::Capacity { weight } => Needed {
                commit: self.capacity_needs_commit(weight, group, progress, stages),
                acquire: self.capacity_needs_acquire(group, progress),
            },
            Awaited::Commit { group: target, end } => {
                // A stage cannot commit past `group`, so a call that waits for it needs `group`
                // too.
                let mut dependents = stages.iter().chain([group]);
                let target = dependents.find(|dependent| address(dependent) == target);
                let is_behind = target.is_some_and(|target| target.committed(self.partition) < end);
                let committed = progress.window.committed();

                Needed {
                    commit: (is_behind && committed < end).then_some(committed),
                    acquire: false,
                }
            }
            Awaited::Exit { .. } => Needed::default(),
        }
    }

    /// Returns the record that `group` must pass before there is capacity for a record of this
    /// `weight`, if there is one.
    fn capacity_needs_commit(
        &self,
        weight: Option<u64>,
        group: &GroupState,
        progress: &Progress,
        stages: &[Arc<GroupState>],
    ) -> Option<u64> {
        let log = group.log(self.partition);
        let is_full = |group: &GroupState| {
            let sequence = group.cursor(self.partition).sequence();
            log.is_limited_by(sequence) || log.lacks_bytes(sequence, weight)
        };

        if is_full(group) {
            return Some(progress.window.gating_offset());
        }

        // Publishers can pass a record in the retry queue, but the stages wait for it.
        let committed = progress.window.committed();
        let is_held_up = |stage: &GroupState| {
            stage.cursor(self.partition).sequence().offset() == committed && is_full(stage)
        };
        if stages.iter().any(|stage| is_held_up(stage)) {
            return Some(committed);
        }

        // Until this group commits, no stage can acquire a record from `stage_limit` on.
        let stage_limit = stages
            .iter()
            .map(|stage| stage.committed(self.partition))
            .fold(committed, u64::max);

        // A stage's own queue may stay full even after the stage has acquired all that it can.
        let end = log.ring().end();
        let has_full_queue = stages
            .iter()
            .filter_map(|stage| stage.cursor(self.partition).queue_sequence())
            .any(|queue| queue.offset().max(stage_limit) + queue.capacity <= end);

        has_full_queue.then_some(committed)
    }

    /// Returns `true` if there is no capacity until a member of `group` takes a record from the
    /// group's own queue.
    fn capacity_needs_acquire(&self, group: &GroupState, progress: &Progress) -> bool {
        let log = group.log(self.partition);

        let Some(queue) = group.cursor(self.partition).queue_sequence() else {
            return false;
        };
        if !log.is_limited_by(queue) {
            return false;
        }

        // The publisher can filter new records itself, which may make room in the queue.
        if group.settings.window.has_filter {
            let unfiltered = progress.unfiltered(log.ring().end());
            if unfiltered.is_some_and(|offsets| !offsets.is_empty()) {
                return false;
            }
        }

        true
    }
}

/// Returns the topic of each blocked publish that holds up `group`.
pub(crate) fn full_topics_of(group: &GroupState) -> Vec<Backpressure> {
    let mut topics = Vec::new();

    group.topic.blocked_calls.visit(|call: &BlockedCall| {
        if call.holds.iter().any(|hold| ptr::eq(&*hold.group, group)) {
            topics.extend(call.backpressure.clone());
        }
    });

    topics
}
