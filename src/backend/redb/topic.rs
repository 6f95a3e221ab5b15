//! One topic's part in a round of the writer. The steps and invariants are those in `writer.rs`.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use super::format::TopicRow;
use super::group::{GroupWriter, Snapshot};
use super::partition::PartitionWriter;
use super::store::{Change, Store};
use crate::backend::{AnyCodec, TopicHost};
use crate::group::GroupState;
use crate::sync::unwind::ContainedArc;
use crate::time::Timestamp;
use crate::types::storage::{StorageError, StorageErrorKind};

pub(super) struct GroupSnapshot {
    group: Arc<GroupState>,
    snapshot: Snapshot,
    /// Whether it was taken in step 4.
    is_late: bool,
}

/// The writer's state for one topic.
pub(super) struct TopicWriter {
    pub(super) row: TopicRow,
    pub(super) codec: ContainedArc<dyn AnyCodec>,
    pub(super) host: Arc<dyn TopicHost>,
    pub(super) partitions: Vec<PartitionWriter>,
    pub(super) groups: BTreeMap<Arc<str>, GroupWriter>,
}

impl TopicWriter {
    /// Returns `true` if some group differs from what is stored.
    pub(super) fn has_changed_group(&self) -> bool {
        for group in self.host.groups() {
            if !group.settings.is_stored() {
                continue;
            }

            let has_changed = match self.writer_of(&group) {
                Some(writer) => writer.has_changed(&group),
                None => true,
            };
            if has_changed {
                return true;
            }
        }
        false
    }

    /// Returns the state for this group, but not that for an earlier one with its name.
    fn writer_of(&self, group: &Arc<GroupState>) -> Option<&GroupWriter> {
        self.groups
            .get(&group.name)
            .filter(|writer| writer.is_for(group))
    }

    /// Reads the state of all groups, or only of those that the writer has not seen before.
    pub(super) fn snapshots(
        &mut self,
        store: &dyn Store,
        only_new: bool,
    ) -> Result<Vec<GroupSnapshot>, StorageError> {
        // A wildcard subscription deletes its groups without erasing them.
        self.groups.retain(|_, writer| !writer.is_obsolete());

        let all = self.host.groups();
        let mut selected = Vec::new();
        for group in all.iter().filter(|group| group.settings.is_stored()) {
            let is_new = self.writer_of(group).is_none();
            if is_new {
                self.groups
                    .insert(group.name.clone(), GroupWriter::new(store, group)?);
            }
            if is_new || !only_new {
                selected.push(group);
            }
        }

        for upstream in all.iter().flat_map(|group| &group.settings.upstream) {
            if let Some(writer) = self.groups.get_mut(&upstream.name) {
                writer.has_stages = true;
            }
        }

        // Read a stage before its upstream groups (invariant 4).
        selected.sort_by_key(|group| Reverse(group.cursor(0).depth()));

        let mut snapshots = Vec::new();
        for group in selected {
            snapshots.push(GroupSnapshot {
                snapshot: self.groups[&group.name].snapshot(group),
                group: group.clone(),
                is_late: only_new,
            });
        }
        Ok(snapshots)
    }

    /// Adds the changes for the next records below `ends`, and for retention.
    ///
    /// A failure to encode is kept in `encoded`, so that the records before it are still stored.
    pub(super) fn append(
        &mut self,
        ends: &[u64],
        now: Timestamp,
        encoded: &mut Result<(), StorageError>,
        changes: &mut Vec<Change>,
    ) -> Result<(), StorageError> {
        for ((index, partition), &end) in (0..).zip(&mut self.partitions).zip(ends) {
            let appended = partition.append(end, changes);
            if encoded.is_ok() {
                *encoded = appended;
            }

            if partition.apply_retention(now, changes)? {
                for group in self.host.groups() {
                    group.trim(index);
                }
            }
            partition.save_row(changes);
        }
        Ok(())
    }

    /// Returns the end of each partition, including the records that are not stored.
    pub(super) fn log_ends(&self) -> Vec<u64> {
        self.partitions
            .iter()
            .map(|partition| partition.log.ring().end())
            .collect()
    }

    /// Returns the end of the stored or prepared records of each partition.
    pub(super) fn prepared_ends(&self) -> Vec<u64> {
        self.partitions.iter().map(PartitionWriter::end).collect()
    }

    /// Adds the changes to groups. Only the last transaction of a round saves acknowledgements
    /// (invariant 1). Earlier ones save the starts of new groups (invariant 2).
    pub(super) fn save_groups(
        &mut self,
        snapshots: &[GroupSnapshot],
        is_last: bool,
        changes: &mut Vec<Change>,
    ) -> Result<(), StorageError> {
        let ends = self.prepared_ends();

        for GroupSnapshot {
            group,
            snapshot,
            is_late,
        } in snapshots
        {
            let Some(writer) = self.groups.get_mut(&group.name) else {
                continue;
            };

            if writer.is_for(group) && (is_last || writer.is_new()) {
                let at_start = *is_late || !is_last;
                writer.save(snapshot, at_start, &ends, &*self.codec, changes)?;
            }
        }
        Ok(())
    }

    /// Makes the stored groups refuse acks, seeks and the removal of dead letters.
    pub(super) fn make_read_only(&self) {
        for group in self.host.groups() {
            if group.settings.is_stored() {
                group.make_read_only();
            }
        }
    }

    /// Seals the topic, because the writer will store nothing more of it.
    pub(super) fn fail(&self, error: &StorageError) {
        for partition in &self.partitions {
            partition.fail(error);
        }
        self.host.seal();

        // A close or a deletion has already stopped the groups.
        if error.kind() == StorageErrorKind::Closed {
            return;
        }

        // The members are closed only now, when they can find the failure that is the reason.
        for group in self.host.groups() {
            if group.settings.is_stored() {
                group.end_delivery();
            }
        }
    }
}
