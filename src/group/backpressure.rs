//! What happens to the records of a group whose handlers cannot publish.
//!
//! A record whose handler meets backpressure is *deferred*: it is delivered again after a delay,
//! and uses no attempt. While a handler waits in a publish, its leases are suspended.
//!
//! # Cycles
//!
//! Either could last forever if the full topic is waiting for the record's own group. Each group
//! therefore [lists](super::awaited_topics) the topics that it waits for. If a group finds itself
//! by following those lists, it treats the backpressure as an ordinary failure, and lets its leases
//! run. A group extends its list before it searches, so the last one to join a cycle finds it.
//!
//! The search for a deferral also follows the publishes that are [blocked](super::deadlock). If one
//! of those is the last to join a cycle, the next deferral finds that cycle.

use std::ptr;
use std::sync::Arc;
use std::time::Duration;

use super::deadlock;
use super::membership::{Member, Worker};
use super::settling::{Action, DEFAULT_DELAY};
use super::state::GroupState;
use crate::delivery::window::{DeliveryId, Outcome, Resume, Suspension};
use crate::types::Position;
use crate::types::failure::{Disposition, Failure};
use crate::types::refusal::{Backpressure, Closed, Refusal};

/// The shortest delay of a deferred record. Without one, its member would spin.
const MIN_DELAY: Duration = Duration::from_millis(1);

/// The outcome of a failed publish.
impl GroupState {
    /// Decides what a failure does to a delivery whose last record is at `last`. Also returns the
    /// delivery's member if that must stop.
    pub(super) fn outcome_of(
        &self,
        failure: &Failure,
        id: DeliveryId,
        last: Position,
    ) -> (Outcome, Option<Arc<Member>>) {
        let delay = match failure.disposition() {
            Disposition::Retry => None,
            Disposition::RetryAfter(delay) => Some(delay),
            Disposition::Reject => return (Outcome::Reject, None),
        };

        match failure.refusal() {
            Some(Refusal::Backpressure(topic)) => {
                // A close does not wait for a group without members, so it must not wait for a
                // record behind one. This ends as if the publish had waited and got `Closed`.
                if self.needs_new_member(topic) {
                    if let Some(member) = self.holder_in_shutdown(last.partition, id) {
                        return (Outcome::Release, Some(member));
                    }
                }

                self.await_topic(topic, Some(last));

                // In a cycle, the topic would stay full for as long as the record is deferred.
                if !self.is_awaited_by(topic, Self::listed_and_blocking_topics) {
                    let delay = delay.unwrap_or(DEFAULT_DELAY).max(MIN_DELAY);
                    return (Outcome::Defer(delay), None);
                }
            }
            Some(Refusal::KeyInProgress(key)) => {
                if key.try_defer(self.runtime().clock.now()) {
                    return (Outcome::Defer(DEFAULT_DELAY), None);
                }
            }
            Some(refusal) if self.is_own_shutdown(refusal) => {
                // No later record could be published either, so the member must not continue.
                if let Some(member) = self.holder_in_shutdown(last.partition, id) {
                    return (Outcome::Release, Some(member));
                }
            }
            // A deleted topic, or one of another broker, says nothing about the other records.
            Some(Refusal::Closed(_) | Refusal::Ended) | None => {}
        }

        (Outcome::Nack(delay), None)
    }

    /// Decides what happens to a delivery that is dropped after a close has refused a publish of
    /// the same thread. `first` is its first record.
    ///
    /// The refused publish may have been that of another task on the thread. The records are
    /// therefore only released, and the member stops if the same record is dropped like this again.
    pub(crate) fn action_after_refusal(&self, first: Position) -> Action {
        let is_first_time = self.dropped_after_refusal.lock().insert(first);

        if is_first_time {
            Action::Release
        } else {
            Action::Fail(self.shutdown_failure())
        }
    }

    /// Returns the failure of a handler whose publish has been refused because of a shutdown.
    pub(crate) fn shutdown_failure(&self) -> Failure {
        Failure::from(Closed::by_shutdown(self.runtime()))
    }

    /// Returns `true` if the cause of a refusal is a shutdown in this group's broker.
    fn is_own_shutdown(&self, refusal: &Refusal) -> bool {
        match refusal {
            Refusal::Closed(closed) => closed.is_shutdown_of(self.runtime()),
            // `Ended` names no broker. Our close can be its cause only if it has sealed the topics,
            // because it closes the backends after that.
            Refusal::Ended => self.runtime().sealed.is_cancelled(),
            Refusal::Backpressure(_) | Refusal::KeyInProgress(_) => false,
        }
    }

    /// Returns `true` if `topic` has refused a record during a close, and stays full until a member
    /// joins.
    fn needs_new_member(&self, topic: &Backpressure) -> bool {
        let list = self.list.upgrade();
        list.is_some_and(|list| list.needs_new_member(topic))
    }

    /// Returns the member of a delivery, if that member is stopping or its broker is closing.
    fn holder_in_shutdown(&self, partition: u32, id: DeliveryId) -> Option<Arc<Member>> {
        let cursor = self.cursor(partition);
        let holder = cursor.inspect(|progress| progress.window.holder_of(id))?;
        let member = self.membership.find_member(holder)?;

        let is_shutdown = self.runtime().closing.is_cancelled() || member.is_stopping();
        is_shutdown.then_some(member)
    }
}

/// The search for a cycle of full topics.
impl GroupState {
    /// Notes that the group cannot commit `record` until `topic` has capacity. Without a record,
    /// that applies to all records.
    pub(crate) fn await_topic(&self, topic: &Backpressure, record: Option<Position>) {
        let committed = |partition| self.committed(partition);
        self.awaited_topics.insert(topic, record, committed);
    }

    /// Returns the topics on the group's list that it still waits for.
    fn listed_topics(&self) -> Vec<Backpressure> {
        let committed = |partition| self.committed(partition);
        self.awaited_topics.current(committed)
    }

    /// Returns the listed topics, and those in which the group's handlers or hooks are blocked.
    pub(crate) fn listed_and_blocking_topics(&self) -> Vec<Backpressure> {
        let mut topics = self.listed_topics();
        topics.extend(deadlock::full_topics_of(self));

        topics
    }

    /// Returns `true` if `topic` may stay full until this group commits. `topics_of` returns the
    /// topics that a group waits for.
    fn is_awaited_by(
        &self,
        topic: &Backpressure,
        topics_of: fn(&Self) -> Vec<Backpressure>,
    ) -> bool {
        if !self.may_block_publishers() {
            return false;
        }
        let Some(list) = self.list.upgrade() else {
            return false;
        };

        let mut visited: Vec<Backpressure> = Vec::new();
        let mut frontier = vec![topic.clone()];

        while let Some(topic) = frontier.pop() {
            if visited.iter().any(|other| other.is_same_topic(&topic)) {
                continue;
            }

            for group in list.groups_of(&topic) {
                if ptr::eq(&*group, self) {
                    return true;
                }

                // What another group waits for matters only if that group keeps its topic full.
                if group.may_block_publishers() {
                    frontier.extend(topics_of(&group));
                }
            }

            visited.push(topic);
        }

        false
    }

    /// Returns `false` if the group is certainly not what keeps its topic full.
    fn may_block_publishers(&self) -> bool {
        if self.may_fill_log() || self.has_full_queue() {
            return true;
        }

        // A stage cannot free its capacity until this group commits, even if publishers can pass
        // this group's waiting records.
        let has_passed = self.partitions().any(|partition| {
            self.committed(partition) < self.cursor(partition).sequence().offset()
        });

        self.stages()
            .iter()
            .any(|stage| stage.has_full_queue() || (has_passed && stage.may_fill_log()))
    }

    fn may_fill_log(&self) -> bool {
        self.partitions().any(|partition| {
            let sequence = self.cursor(partition).sequence();
            self.log(partition).may_wait_for(sequence)
        })
    }

    /// Returns `true` if the group has reached the limit of a blocking overflow policy.
    fn has_full_queue(&self) -> bool {
        self.partitions().any(|partition| {
            let queue = self.cursor(partition).queue_sequence();
            queue.is_some_and(|queue| self.log(partition).is_limited_by(queue))
        })
    }
}

/// The deliveries of a group that are waiting for a publish.
#[derive(Clone, Copy)]
pub(crate) enum WaitingDeliveries<'a> {
    /// One delivery of a partition.
    One(u32, DeliveryId),
    /// All deliveries of a worker.
    Of(&'a Worker),
    /// All deliveries of the group, because it is not known which one waits.
    All,
}

impl WaitingDeliveries<'_> {
    /// Returns what happens to the leases when the wait ends.
    fn resume(self) -> Resume {
        match self {
            Self::One(..) | Self::Of(_) => Resume::Renew,
            // These may include the deliveries of a hung member. Renewing those after each wait
            // could keep them from ever expiring.
            Self::All => Resume::Continue,
        }
    }

    /// Returns the id and the last offset of each span of these deliveries that is in flight in a
    /// partition, in offset order.
    fn find(self, group: &GroupState, partition: u32) -> Vec<(DeliveryId, u64)> {
        let is_covered = match self {
            Self::One(own, _) => own == partition,
            Self::Of(worker) => worker.covers(partition),
            Self::All => true,
        };
        if !is_covered {
            return Vec::new();
        }

        group.cursor(partition).inspect(|progress| {
            let window = &progress.window;

            let worker = match self {
                Self::One(_, id) => {
                    return window.records_of(id).map(|run| (id, run.end - 1)).collect();
                }
                Self::Of(worker) => Some(worker),
                Self::All => None,
            };

            window
                .deliveries()
                .filter(|&(_, member, _)| worker.is_none_or(|worker| worker.member.id == member))
                .map(|(id, _, last_offset)| (id, last_offset))
                .collect()
        })
    }
}

/// Leases that cannot expire. Dropping this resumes them.
#[derive(Default)]
pub(crate) struct SuspendedLeases(Vec<SuspendedPartition>);

impl SuspendedLeases {
    /// Suspends the leases of deliveries that wait for capacity in `topic`.
    pub(crate) fn add(
        &mut self,
        group: &Arc<GroupState>,
        deliveries: WaitingDeliveries<'_>,
        topic: &Backpressure,
    ) {
        if group.settings.window.lease.is_none() {
            return;
        }

        for partition in group.partitions() {
            let found = deliveries.find(group, partition);
            let Some(&(_, offset)) = found.last() else {
                continue;
            };

            // In a cycle, the expiry of a lease may be the only way to free the capacity. This
            // search ignores blocked publishes, because deadlock detection ends a cycle of those.
            group.await_topic(topic, Some(Position { partition, offset }));
            if group.is_awaited_by(topic, GroupState::listed_topics) {
                return;
            }

            let ids = found.into_iter().map(|(id, _)| id).collect();
            let suspended = SuspendedPartition::new(group, partition, ids, deliveries.resume());
            self.0.push(suspended);
        }
    }
}

impl Drop for SuspendedLeases {
    fn drop(&mut self) {
        for suspended in &self.0 {
            suspended.resume();
        }
    }
}

/// The suspended leases of one partition.
struct SuspendedPartition {
    group: Arc<GroupState>,
    partition: u32,
    suspensions: Vec<Suspension>,
    /// The consumers that have the deliveries. Their poll deadlines are suspended too.
    consumers: Vec<Arc<Worker>>,
}

impl SuspendedPartition {
    fn new(group: &Arc<GroupState>, partition: u32, mut ids: Vec<DeliveryId>, how: Resume) -> Self {
        // A delivery can have several spans.
        ids.sort_unstable();
        ids.dedup();

        let moment = group.membership.moment(partition);
        let suspensions = group.update(partition, |progress| {
            progress.window.suspend_leases(&ids, how, moment)
        });

        // A consumer cannot ask for records while it waits for the publish.
        let holders: Vec<_> = suspensions.iter().map(|lease| lease.member).collect();
        let consumers = group.membership.suspend_poll_deadlines(&holders);

        Self {
            group: group.clone(),
            partition,
            suspensions,
            consumers,
        }
    }

    fn resume(&self) {
        let group = &self.group;
        let now = group.runtime().clock.now();

        group.update(self.partition, |progress| {
            progress.window.resume_leases(&self.suspensions, now);
        });
        group.membership.resume_poll_deadlines(&self.consumers, now);
    }
}
