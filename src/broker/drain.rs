//! Draining a broker, and deciding whether that has succeeded.
//!
//! The wait for a group also ends when the group can no longer advance. A drain therefore checks
//! afterwards what is left.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use super::Broker;
use super::close;
use super::topic_state::TopicState;
use crate::executor::mode::{Mode, Waits};
use crate::group::GroupState;
use crate::types::Extent;
use crate::types::error::Error;

impl Broker {
    pub(super) async fn drain_in(&self, mode: Mode, timeout: Duration) -> Result<(), Error> {
        let context = &self.0.context;
        let runtime = &context.runtime;
        let timeout = if self.is_called_for_a_record() {
            Duration::ZERO
        } else {
            timeout
        };
        let waits = Waits::new(runtime, mode, timeout);
        let is_stuck = |group: &GroupState, partition| self.is_stuck(group, partition);

        let mut seen = Seen::default();
        seen.add(&self.0.topics());
        loop {
            let topics = seen.topics.clone();
            let is_done = close::drain(context, &topics, waits, Extent::All, is_stuck).await;

            // A handler may have created a topic or a group meanwhile, or moved a group back.
            let has_grown = seen.add(&self.0.topics());
            if let Some(error) = close::storage_errors(&seen.groups).into_iter().next() {
                return Err(error.into());
            }
            if !is_done {
                return Err(self.explain_unfinished_wait(waits));
            }

            // A deletion removes a group from its topic before it marks the group as deleted. The
            // wait above ignores such a group, so repeating it for that group would spin.
            let listed: Vec<_> = seen
                .topics
                .iter()
                .flat_map(|topic| topic.groups())
                .collect();
            if !has_grown && !listed.iter().any(|group| self.is_behind(group)) {
                return Error::require_settled(self.count_left_over(&seen, &listed));
            }
            if waits.has_expired() {
                return Err(Error::TimedOut);
            }
        }
    }

    /// Returns `true` if a group can no longer advance in a partition.
    fn is_stuck(&self, group: &GroupState, partition: u32) -> bool {
        group.blocking_storage_error(partition).is_some() || self.is_abandoned(group, partition)
    }

    /// Returns `true` if a deletion or a close has ended delivery in a partition of a group.
    fn is_abandoned(&self, group: &GroupState, partition: u32) -> bool {
        let is_closing = self.0.context.closing.is_cancelled();
        group.deleted.is_cancelled() || (is_closing && group.is_abandoned(partition))
    }

    /// Returns `true` if a group of a local topic has records that it can still settle.
    fn is_behind(&self, group: &GroupState) -> bool {
        group.partitions().any(|partition| {
            let log = group.log(partition);
            let has_records = !log.is_remote() && group.committed(partition) < log.ring().end();
            has_records && !self.is_stuck(group, partition)
        })
    }

    /// Returns the number of records that the drain has stopped waiting for. `listed` has the groups
    /// that still belong to their topics.
    fn count_left_over(&self, seen: &Seen, listed: &[Arc<GroupState>]) -> u64 {
        let listed: HashSet<_> = listed.iter().map(Arc::as_ptr).collect();

        let mut count = 0;
        for topic in seen
            .topics
            .iter()
            .filter(|topic| topic.topic.logs[0].ring().is_sealed())
        {
            count += topic.delayed();
        }
        for group in &seen.groups {
            let is_removed = !listed.contains(&Arc::as_ptr(group));
            for partition in group.partitions() {
                if is_removed || self.is_abandoned(group, partition) {
                    count += group.partition_stats(partition).unacked;
                }
            }
        }
        count
    }

    /// Returns the reason why a wait has failed. Only the wait for a server can end early.
    fn explain_unfinished_wait(&self, waits: Waits<'_>) -> Error {
        if waits.has_expired() {
            return Error::TimedOut;
        }

        #[cfg(feature = "jetstream")]
        if let Some(error) = self.0.context.remote_errors().into_iter().next() {
            return error.into();
        }
        self.0
            .context
            .check_running()
            .err()
            .unwrap_or(Error::TimedOut)
    }
}

/// The topics and groups that a drain has found, including those that have been deleted since.
#[derive(Default)]
struct Seen {
    topics: Vec<Arc<TopicState>>,
    groups: Vec<Arc<GroupState>>,
    /// The addresses of both, which are not reused while the lists keep them alive.
    addresses: HashSet<usize>,
}

impl Seen {
    /// Adds topics and their groups. Returns `true` if any of the topics is new.
    fn add(&mut self, topics: &[Arc<TopicState>]) -> bool {
        let known = self.topics.len();
        for topic in topics {
            if self.addresses.insert(Arc::as_ptr(topic).addr()) {
                self.topics.push(topic.clone());
            }
            for group in topic.groups() {
                if self.addresses.insert(Arc::as_ptr(&group).addr()) {
                    self.groups.push(group);
                }
            }
        }
        self.topics.len() > known
    }
}
