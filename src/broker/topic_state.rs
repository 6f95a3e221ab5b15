//! A topic's logs and groups, without its payload type.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::mem;
use std::sync::{Arc, OnceLock, Weak};

use super::context::Context;
use super::delay::DelayQueue;
use super::publish::ErrorCode;
#[cfg(feature = "durable")]
pub(super) use crate::backend::redb::StoredTopic;
use crate::group::{GroupList, GroupSettings, GroupState, RestoredGroup, TopicLogs};
use crate::sync::Mutex;
use crate::types::error::Error;
use crate::types::refusal::Backpressure;
use crate::types::stats::{PartitionStats, TopicStats};

/// Without the `durable` feature, no topic is stored.
#[cfg(not(feature = "durable"))]
pub(super) type StoredTopic = std::convert::Infallible;

pub(super) struct TopicState {
    pub(super) context: Arc<Context>,
    pub(super) topic: Arc<TopicLogs>,
    pub(super) single_producer: bool,
    pub(super) delay_capacity: usize,
    pub(super) stored: Option<StoredTopic>,
    /// Set before a deletion seals the topic. Publishers read it, so it needs no lock.
    pub(super) deletion: OnceLock<()>,
    /// It is set under the lock on `groups`, so that `seal` cannot miss it.
    delay_queue: OnceLock<Arc<DelayQueue>>,
    groups: Mutex<Groups>,
}

#[derive(Default)]
struct Groups {
    by_name: BTreeMap<Arc<str>, Arc<GroupState>>,
    /// The groups that have upstream groups.
    stages: Vec<Arc<GroupState>>,
    /// The removed groups whose deletion has not finished, each before its upstream groups.
    deleting: Vec<Arc<GroupState>>,
    /// The deleted groups whose state may still be on disk. A new group must not resume from it.
    #[cfg(feature = "durable")]
    erasing: Vec<Arc<GroupState>>,
    /// The deleted groups whose state stays on disk, until a later group resumes from it.
    saved: BTreeMap<Arc<str>, Weak<GroupState>>,
    sealed: bool,
}

impl Groups {
    fn contains(&self, group: &Arc<GroupState>) -> bool {
        self.by_name
            .get(&group.name)
            .is_some_and(|found| Arc::ptr_eq(found, group))
    }

    /// Adds a group and returns it, or returns the group that already has its name.
    fn insert(&mut self, new: &Arc<GroupState>) -> Result<Arc<GroupState>, Error> {
        if self.sealed {
            return Err(Error::Closed);
        }
        if let Some(existing) = self.by_name.get(&new.name) {
            return Ok(existing.clone());
        }
        if let Some(deleted) = new
            .settings
            .upstream
            .iter()
            .find(|group| !self.contains(group))
        {
            return Err(unknown_upstream(&deleted.name));
        }
        self.stages
            .extend((!new.settings.upstream.is_empty()).then(|| new.clone()));
        self.by_name.insert(new.name.clone(), new.clone());

        if new.settings.is_stored() {
            self.saved.remove(&new.name);
        }
        Ok(new.clone())
    }

    /// Remembers removed groups whose state stays on disk, so that their handles can still erase
    /// it.
    fn remember_saved(&mut self, removed: &[Arc<GroupState>]) {
        self.saved.retain(|_, group| group.strong_count() > 0);

        for group in removed.iter().filter(|group| group.settings.is_stored()) {
            self.saved.insert(group.name.clone(), Arc::downgrade(group));
        }
    }

    /// Removes a group and everything downstream of it, and returns them. The caller must pass them
    /// to [`TopicState::finish_deletions`].
    fn remove(&mut self, group: &Arc<GroupState>) -> Vec<Arc<GroupState>> {
        if !self.contains(group) {
            return Vec::new();
        }
        let mut removed = Vec::from_iter(self.by_name.remove(&group.name));
        // A stage is added after its upstream groups, so one pass finds all of them.
        for stage in mem::take(&mut self.stages) {
            if self.contains(&stage) && stage.settings.upstream.iter().all(|up| self.contains(up)) {
                self.stages.push(stage);
            } else {
                removed.extend(self.by_name.remove(&stage.name));
            }
        }

        self.deleting.extend(removed.iter().rev().cloned());
        removed
    }

    /// Returns those of `group` and the groups downstream of it that must still be erased.
    #[cfg(feature = "durable")]
    fn erasing_from(&self, group: &Arc<GroupState>) -> Vec<Arc<GroupState>> {
        let mut found = Vec::new();
        // A stage is added after its upstream groups, so one pass finds all of them.
        for other in &self.erasing {
            let is_downstream = other
                .settings
                .upstream
                .iter()
                .any(|up| includes(&found, up));
            if is_downstream || Arc::ptr_eq(other, group) {
                found.push(other.clone());
            }
        }
        found
    }
}

fn includes(groups: &[Arc<GroupState>], group: &Arc<GroupState>) -> bool {
    groups.iter().any(|other| Arc::ptr_eq(other, group))
}

pub(super) fn unknown_upstream(name: &str) -> Error {
    Error::invalid("after", format!("the topic has no group `{name}`"))
}

impl TopicState {
    pub(super) fn new(
        context: Arc<Context>,
        topic: TopicLogs,
        single_producer: bool,
        delay_capacity: usize,
        stored: Option<StoredTopic>,
    ) -> Arc<Self> {
        let (topic, (delay_queue, groups)) = (Arc::new(topic), Default::default());
        let new = Arc::new(Self {
            context,
            topic,
            single_producer,
            delay_capacity,
            stored,
            deletion: OnceLock::new(),
            delay_queue,
            groups,
        });
        let logs = (0..).zip(new.topic.logs.iter());
        for (partition, log) in logs.filter(|(_, log)| log.config().max_age.is_some()) {
            let state = Arc::downgrade(&new);
            log.set_trim_groups(move || {
                for group in state
                    .upgrade()
                    .map_or_else(Vec::new, |state| state.groups())
                {
                    group.trim(partition);
                }
            });
        }
        new
    }

    pub(super) fn delay_queue(&self) -> Option<&DelayQueue> {
        self.delay_queue.get().map(|queue| &**queue)
    }

    /// Returns the delay queue, and creates it if there is none.
    pub(super) fn start_delay_queue(&self, payload_size: usize) -> Result<&DelayQueue, ErrorCode> {
        if self.delay_queue.get().is_none() {
            let groups = self.groups.lock();
            if !groups.sealed && self.delay_queue.get().is_none() {
                let (logs, runtime) = (self.topic.logs.clone(), &self.context.runtime);
                let _ = self
                    .delay_queue
                    .set(DelayQueue::start(logs, runtime, payload_size)?);
            }
        }
        self.delay_queue().ok_or(ErrorCode::Closed)
    }

    /// Returns the number of delayed records.
    pub(super) fn delayed(&self) -> u64 {
        self.delay_queue().map_or(0, DelayQueue::len)
    }

    pub(super) fn find_group(&self, name: &str) -> Option<Arc<GroupState>> {
        self.groups.lock().by_name.get(name).cloned()
    }

    /// Returns the groups in name order.
    pub(super) fn groups(&self) -> Vec<Arc<GroupState>> {
        self.groups.lock().by_name.values().cloned().collect()
    }

    /// Returns the group with this name, and `true` if this call created it.
    pub(super) fn find_or_create_group(
        self: &Arc<Self>,
        name: &str,
        settings: GroupSettings,
    ) -> Result<(Arc<GroupState>, bool), Error> {
        self.context.check_running()?;

        if let Some(existing) = self.find_group(name) {
            if !existing.has_ended() {
                return Ok((existing, false));
            }

            // No member could join it, and its last handler may never return.
            self.delete_group(&existing);
        }

        // Creating a group calls the offset store and may drop payloads, so it holds no lock.
        let (runtime, list) = (self.context.runtime.clone(), Arc::downgrade(self));
        let (name, topic) = (Arc::from(name), self.topic.clone());
        let restored = RestoredGroup::default();
        #[cfg(feature = "durable")]
        let restored = match &self.stored {
            Some(stored) if settings.is_stored() && !self.is_erasing(&name) => {
                stored.restore_group(&topic, &name)?
            }
            _ => restored,
        };
        let new = GroupState::new(name, topic, settings, runtime, list, restored)?;
        let winner = self.groups.lock().insert(&new);
        let created = winner
            .as_ref()
            .is_ok_and(|winner| Arc::ptr_eq(winner, &new));
        if !created {
            new.delete();
        }
        new.notify_storage();
        Ok((winner.map_err(|error| self.explain_closed(error))?, created))
    }

    #[cfg(feature = "durable")]
    fn is_erasing(&self, name: &Arc<str>) -> bool {
        self.groups
            .lock()
            .erasing
            .iter()
            .any(|group| group.name == *name)
    }

    /// Deletes a group and everything downstream of it. On a durable topic, this blocks until they
    /// are erased from disk.
    pub(super) fn erase_group(&self, group: &Arc<GroupState>) -> Result<(), Error> {
        let mut groups = self.groups.lock();
        let removed = groups.remove(group);
        // If another call has removed the group, this one must wait for the disk all the same.
        #[cfg(feature = "durable")]
        let erasing = {
            groups.erasing.extend(removed.iter().cloned());

            if groups
                .saved
                .get(&group.name)
                .is_some_and(|g| g.as_ptr() == Arc::as_ptr(group))
            {
                groups.saved.remove(&group.name);
                groups.erasing.push(group.clone());
            }
            groups.erasing_from(group)
        };
        drop(groups);

        self.finish_deletions(&removed);

        #[cfg(feature = "durable")]
        {
            let erased = self.erase_stored_groups(&erasing);
            // After a failure the groups stay in the list, so that a later call fails too.
            if !matches!(erased, Err(Error::Storage(_))) {
                self.groups
                    .lock()
                    .erasing
                    .retain(|group| !includes(&erasing, group));
            }
            erased?;
        }
        Ok(())
    }

    /// Deletes the groups that the caller has `removed`, and those that other calls are deleting.
    /// None of them delivers records or applies backpressure afterwards.
    fn finish_deletions(&self, removed: &[Arc<GroupState>]) {
        removed.iter().rev().for_each(|group| group.delete());

        let deleting = self.groups.lock().deleting.clone();
        deleting.iter().for_each(|group| group.finish_delete());
        self.groups
            .lock()
            .deleting
            .retain(|group| !includes(&deleting, group));
    }

    /// Deletes a group and everything downstream of it. On a durable topic, this first blocks until
    /// their state is on disk, from which later groups with their names resume.
    pub(super) fn save_and_delete_group(&self, group: &Arc<GroupState>) -> Result<(), Error> {
        // A later group would restore a dead letter that is removed after the save.
        if self.stored.is_some() && !group.deleted.is_cancelled() {
            let downstream = self.downstream_of(group);
            for saved in downstream
                .iter()
                .chain([group])
                .filter(|g| g.settings.is_stored())
            {
                saved.dead_letters.make_read_only();
            }
        }

        #[cfg(feature = "durable")]
        let saved = self.save_group(group);
        #[cfg(not(feature = "durable"))]
        let saved = Ok(());

        let mut groups = self.groups.lock();
        let removed = groups.remove(group);
        if self.stored.is_some() {
            groups.remember_saved(&removed);
        }
        drop(groups);

        self.finish_deletions(&removed);
        saved
    }

    /// Replaces [`Error::Closed`] if a failure of storage has sealed the topic.
    pub(super) fn explain_closed(&self, error: Error) -> Error {
        match (error, self.topic.logs[0].storage_failure()) {
            (Error::Closed, Some(failure)) => failure.clone().into(),
            (error, _) => error,
        }
    }

    /// Makes all later publishes fail, and refuses new groups and members.
    pub(super) fn seal(&self) {
        self.groups.lock().sealed = true;
        self.delay_queue().inspect(|queue| queue.seal());
        let ends: Vec<_> = self.topic.logs.iter().map(|log| log.seal()).collect();
        self.groups().iter().for_each(|group| group.seal(&ends));
    }

    /// Seals the topic and deletes its groups.
    pub(super) fn delete(&self) {
        self.deletion.get_or_init(|| ());
        self.seal();
        self.groups()
            .iter()
            .for_each(|group| self.delete_group(group));

        // The list above omits the groups that other calls have begun to delete.
        self.finish_deletions(&[]);
    }

    /// Returns `true` if the topic is sealed although the broker is not closing.
    pub(super) fn is_deleted(&self) -> bool {
        self.groups.lock().sealed && !self.context.closing.is_cancelled()
    }

    /// Returns the number of records that this process has published to the logs.
    pub(super) fn published(&self) -> u64 {
        self.topic
            .logs
            .iter()
            .filter(|log| !log.is_remote())
            .map(|log| log.ring().end())
            .sum()
    }

    /// Returns the stats of the logs. A remote topic has none, because the server has its logs.
    pub(super) fn partition_stats(&self) -> Vec<PartitionStats> {
        self.topic
            .logs
            .iter()
            .filter(|log| !log.is_remote())
            .map(|log| log.stats())
            .collect()
    }

    pub(super) fn stats(&self) -> TopicStats {
        TopicStats {
            name: self.topic.name.to_string(),
            delayed: self.delayed(),
            partitions: self.partition_stats(),
            groups: self.groups().iter().map(|group| group.stats()).collect(),
        }
    }

    pub(super) fn describe(&self, partition: u32) -> Result<String, Error> {
        let log = self
            .topic
            .logs
            .get(partition as usize)
            .ok_or(Error::PartitionNotFound(partition))?;
        let PartitionStats {
            start,
            end,
            backlog,
            capacity,
            ..
        } = log.stats();
        let mut line = match start == end {
            true => format!("p{partition}: log empty, next offset {end}"),
            false => format!("p{partition}: log {start}..{}", end - 1),
        };
        let _ = write!(line, ", backlog {backlog}/{capacity}");
        for group in self.groups() {
            let stats = group.partition_stats(partition);
            let _ = write!(
                line,
                ", {} committed {} next {}",
                group.name, stats.committed, stats.next
            );
        }
        Ok(line)
    }
}

impl GroupList for TopicState {
    fn groups_of(&self, topic: &Backpressure) -> Vec<Arc<GroupState>> {
        topic
            .topic::<Self>()
            .map_or_else(Vec::new, |state| state.groups())
    }

    fn downstream_of(&self, group: &GroupState) -> Vec<Arc<GroupState>> {
        let mut stages = self.groups.lock().stages.clone();
        let mut names = BTreeSet::from([group.name.clone()]);
        // A stage is added after its upstream groups, so one pass finds all of them.
        stages.retain(|stage| {
            stage
                .settings
                .upstream
                .iter()
                .any(|upstream| names.contains(&upstream.name))
                && names.insert(stage.name.clone())
        });
        stages
    }

    fn delete_group(&self, group: &Arc<GroupState>) {
        let removed = self.groups.lock().remove(group);
        self.finish_deletions(&removed);
    }
}
