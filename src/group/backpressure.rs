//! What happens to the records of a group whose handlers cannot publish.
//!
//! A record that meets backpressure is *deferred*: it is delivered again after a delay, and uses no
//! attempt. That could last forever if the full topic is waiting for the record's own group. Each
//! group therefore lists the topics that it waits for, and a group that finds itself by following
//! those lists treats the backpressure as an ordinary failure. A group extends its list before it
//! searches, so the last one to join a cycle finds it. The search also follows the publishes that
//! are [blocked](super::deadlock). One of those may join last, and the next deferral then finds it.
//!
//! While a handler waits in a publish, its leases are suspended, unless the full topic is waiting
//! for its group in the same way.

use std::sync::Arc;
use std::time::Duration;

use super::{Action, GroupState, Member, Worker};
use crate::delivery::window::{DeliveryId, Outcome, Resume, Suspension, Window};
use crate::types::failure::{Disposition, Failure};
use crate::types::refusal::{Backpressure, Closed, Refusal};
use crate::types::{MemberId, Position};

/// The delay of a deferred record whose failure has none.
const DEFAULT_DELAY: Duration = Duration::from_millis(100);

/// The shortest delay of a deferred record. Without one, its member would spin.
const MIN_DELAY: Duration = Duration::from_millis(1);

/// A topic that can keep a group from committing.
pub(super) struct AwaitedTopic {
    topic: Backpressure,
    /// The group waits until it has committed this record. It is `None` for an output.
    record: Option<Position>,
}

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
                self.await_topic(topic, Some(last));
                if !self.is_awaited_by(topic, Self::listed_and_blocking_topics) {
                    return (
                        Outcome::Defer(delay.unwrap_or(DEFAULT_DELAY).max(MIN_DELAY)),
                        None,
                    );
                }
            }
            Some(Refusal::Closed(closed)) if closed.is_shutdown_of(self.runtime()) => {
                // No later record could be published either, so the member must not continue.
                if let Some(member) = self.holder_in_shutdown(last.partition, id) {
                    return (Outcome::Release, Some(member));
                }
            }
            // A deleted topic, or one of another broker, says nothing about the other records.
            Some(Refusal::Closed(_)) | None => {}
        }

        (Outcome::Nack(delay), None)
    }

    /// Decides what happens to a delivery that starts at `first`, and is dropped on a thread on
    /// which a close has refused a publish.
    ///
    /// That publish may have been another task's. The member therefore stops only if the same
    /// happens to the record again.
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

    /// Returns the member of a delivery, if that member is stopping or its broker is closing.
    fn holder_in_shutdown(&self, partition: u32, id: DeliveryId) -> Option<Arc<Member>> {
        let holder = self
            .cursor(partition)
            .inspect(|window| window.holder_of(id))?;
        let member = self
            .membership
            .members()
            .into_iter()
            .find(|member| member.id == holder)?;

        let is_shutdown = self.runtime().closing.is_cancelled() || member.stopping.is_cancelled();
        is_shutdown.then_some(member)
    }

    /// Notes that the group cannot commit `record` until `topic` has capacity. Without a record,
    /// that applies to all records.
    pub(crate) fn await_topic(&self, topic: &Backpressure, record: Option<Position>) {
        let mut awaited = self.awaited_topics.lock();
        awaited.retain(|entry| self.is_still_awaited(entry));

        // One entry for each topic and partition is enough, because a group commits in order.
        let partition = record.map(|record| record.partition);
        for entry in awaited.iter_mut() {
            if entry.topic.is_same_topic(topic) && entry.record.map(|r| r.partition) == partition {
                entry.record = entry.record.max(record);
                return;
            }
        }
        awaited.push(AwaitedTopic {
            topic: topic.clone(),
            record,
        });
    }

    fn is_still_awaited(&self, entry: &AwaitedTopic) -> bool {
        if entry.topic.is_topic_dropped() {
            return false;
        }

        entry
            .record
            .is_none_or(|record| self.committed(record.partition) <= record.offset)
    }

    /// Returns the topics on the group's list that it still waits for.
    fn listed_topics(&self) -> Vec<Backpressure> {
        let awaited = self.awaited_topics.lock();
        let current = awaited.iter().filter(|entry| self.is_still_awaited(entry));

        current.map(|entry| entry.topic.clone()).collect()
    }

    /// Returns the listed topics, and those in which the group's handlers or hooks are blocked.
    fn listed_and_blocking_topics(&self) -> Vec<Backpressure> {
        let mut topics = self.listed_topics();
        topics.extend(self.topic.blocked_calls.full_topics_of(self));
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
                if std::ptr::eq(&*group, self) {
                    return true;
                }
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
        let may_fill_log = |p| self.log(p).may_wait_for(self.cursor(p).sequence());
        if self.partitions().any(may_fill_log) || self.has_full_queue() {
            return true;
        }

        // A stage cannot empty its queue until this group commits.
        let stages = self.list.upgrade().map(|list| list.downstream_of(self));
        stages.iter().flatten().any(|stage| stage.has_full_queue())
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
    Of(&'a Worker),
    All,
}

impl WaitingDeliveries<'_> {
    fn resume(self) -> Resume {
        match self {
            Self::One(..) | Self::Of(_) => Resume::Renew,
            // These include the deliveries of a hung member, which renewals would keep forever.
            Self::All => Resume::Continue,
        }
    }

    /// Returns those in flight in a partition of `group`, as [`Window::deliveries`] does.
    fn find(self, group: &GroupState, partition: u32) -> Vec<(DeliveryId, MemberId, u64)> {
        let is_covered = match self {
            Self::One(own, _) => own == partition,
            Self::Of(worker) => worker.covers(partition),
            Self::All => true,
        };
        if !is_covered {
            return Vec::new();
        }

        let is_included = |id, member| match self {
            Self::One(_, own) => id == own,
            Self::Of(worker) => member == worker.member.id,
            Self::All => true,
        };
        group.cursor(partition).inspect(|window: &Window| {
            window
                .deliveries()
                .filter(|&(id, member, _)| is_included(id, member))
                .collect()
        })
    }
}

/// Leases that cannot expire. Dropping this resumes them.
#[derive(Default)]
pub(crate) struct SuspendedLeases(Vec<SuspendedPartition>);

struct SuspendedPartition {
    group: Arc<GroupState>,
    partition: u32,
    suspensions: Vec<Suspension>,
    /// The holders of the deliveries, whose poll deadlines are suspended too.
    consumers: Vec<Arc<Worker>>,
}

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
            let Some(&(_, _, offset)) = found.last() else {
                continue;
            };

            // In a cycle, an expiry may be the only way to free the capacity. A cycle of blocked
            // publishes needs none, because one of them fails.
            group.await_topic(topic, Some(Position { partition, offset }));
            if group.is_awaited_by(topic, GroupState::listed_topics) {
                return;
            }

            let mut ids = Vec::from_iter(found.into_iter().map(|(id, _, _)| id));
            ids.sort_unstable();
            let moment = group.membership.moment(partition);
            let suspensions = group.update(partition, |window| {
                window.suspend_leases(&ids, deliveries.resume(), moment)
            });

            let holders = Vec::from_iter(suspensions.iter().map(|suspension| suspension.member));
            self.0.push(SuspendedPartition {
                group: group.clone(),
                partition,
                suspensions,
                consumers: group.membership.suspend_poll_deadlines(&holders),
            });
        }
    }
}

impl Drop for SuspendedLeases {
    fn drop(&mut self) {
        for SuspendedPartition {
            group,
            partition,
            suspensions,
            consumers,
        } in &self.0
        {
            let now = group.runtime().clock.now();
            group.update(*partition, |window| window.resume_leases(suspensions, now));
            group.membership.resume_poll_deadlines(consumers, now);
        }
    }
}
