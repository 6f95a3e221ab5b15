//! One group's offsets and dead letters in the store: restoring them and saving them.

use std::sync::{Arc, Weak};

use super::catalog::{read_group, read_paused, read_row};
use super::dead_letters::{DeadLetterSnapshot, DeadLetterWriter, restore_ids};
use super::format::{GroupField, GroupRow, Key, corrupt};
use super::retries::{self, PartitionSnapshot};
use super::store::{Change, Store};
use super::withheld;
use crate::backend::AnyCodec;
use crate::backend::group::{Checkpoint, PartitionHandle, Resumed, Withheld, take_changes};
use crate::error::StorageError;
use crate::group::{GroupState, RestoredGroup, TopicLogs};
use crate::log::ClockReading;
use crate::ring::GatingSequence;

/// The withheld ranges that a group keeps for a future stage if it has never had one. Otherwise its
/// memory would grow with the number of its dead letters. The loom models need a low limit.
const MAX_UNUSED_WITHHELD: usize = if cfg!(ringlog_loom) { 1 } else { 1024 };

/// Reads the state of a group, which is empty if the group has never been stored.
pub(super) fn restore(
    store: &dyn Store,
    topic: &TopicLogs,
    name: &Arc<str>,
) -> Result<RestoredGroup, StorageError> {
    let key = Key::group(topic.log_id, name);
    let mut restored = RestoredGroup::default();

    // The first save of a group writes the rows of every partition in one transaction.
    let has_rows = |field| store.first(key.field(field).prefixed(), |_| Ok(()));
    let is_stored = has_rows(GroupField::Offset)?.or(has_rows(GroupField::Withheld)?);

    if is_stored.is_some() {
        for (partition, log) in (0..).zip(topic.logs.iter()) {
            let end = log.ring().end();
            let state = restore_partition(store, &key, partition, end, log.read_clock())?;
            restored.partitions.push(state);
        }
    }

    restored.dead_letters.ids = restore_ids(store, &key)?;
    restored.is_paused_by_operator = read_paused(store, &key)?;
    Ok(restored)
}

/// Reads the offset and the other state of a stored group in a partition that ends at `log_end`.
pub(super) fn restore_partition(
    store: &dyn Store,
    group: &Key,
    partition: u32,
    log_end: u64,
    clock: ClockReading,
) -> Result<(u64, Resumed), StorageError> {
    let key = |field| group.field(field).number(partition);
    let offset: Option<u64> = read_row(store, &key(GroupField::Offset))?;
    let withheld = withheld::restore(store, group, partition)?;

    let Some((offset, withheld)) = offset.zip(withheld) else {
        let name = Key::group_name_in(&group.0).unwrap_or_default();
        return Err(corrupt(format!(
            "some offsets of group `{name}` are missing"
        )));
    };

    let resumed = Resumed {
        withheld,
        unsettled: retries::restore(store, group, partition, log_end, clock)?,
    };
    Ok((offset, resumed))
}

/// The state of a group at one time.
pub(super) struct Snapshot {
    partitions: Vec<PartitionSnapshot>,
    dead_letters: DeadLetterSnapshot,
    is_paused: bool,
    /// Whether it has the whole retry queues, and not only their changes.
    is_first: bool,
}

impl Snapshot {
    pub(super) fn committed(&self, partition: usize) -> u64 {
        self.partitions[partition].checkpoint.committed
    }
}

/// The writer's state for one group: what the store has, or will have after the next commit.
pub(super) struct GroupWriter {
    group: Weak<GroupState>,
    key: Key,
    is_restored: bool,
    has_own_offsets: bool,
    /// Empty until the group is first saved.
    partitions: Vec<PartitionSnapshot>,
    /// Whether the retry queues have been saved, so that only their changes need to be.
    has_saved_queues: bool,
    pub(super) dead_letters: DeadLetterWriter,
    pub(super) row: GroupRow,
    saved_row: Option<GroupRow>,
    /// Whether an operator has paused the group, or `None` until it is first saved.
    is_paused: Option<bool>,
}

impl GroupWriter {
    /// Creates the state for `group`. `previous` is that of an earlier group with the same name.
    pub(super) fn new(store: &dyn Store, group: &Arc<GroupState>, previous: Option<&Self>) -> Self {
        let key = Key::group(group.topic.log_id, &group.name);

        // A failed read must not stop the writer. It is safe to assume that the group has stages,
        // because that only keeps more withheld ranges in memory.
        let mut has_stages = match read_group(store, &key) {
            Ok(stored) => stored.is_some_and(|stored| stored.has_stages),
            Err(_) => true,
        };

        // The store does not have the changes of the current round yet.
        has_stages |= previous.is_some_and(|previous| previous.row.has_stages);

        let origin = group.settings.stored.as_ref();
        let settings = origin.map(|origin| origin.declared.or(origin.inherited));
        let settings = settings.unwrap_or_default();

        Self {
            group: Arc::downgrade(group),
            key,
            is_restored: group.is_restored,
            has_own_offsets: group.settings.resumes_from_store(),
            partitions: Vec::new(),
            has_saved_queues: false,
            dead_letters: DeadLetterWriter::default(),
            row: GroupRow {
                settings,
                has_stages,
            },
            saved_row: None,
            is_paused: None,
        }
    }

    pub(super) fn is_for(&self, group: &Arc<GroupState>) -> bool {
        self.group.as_ptr() == Arc::as_ptr(group)
    }

    /// Returns `true` if the group no longer exists in memory.
    pub(super) fn is_obsolete(&self) -> bool {
        self.group.strong_count() == 0
    }

    /// Returns `true` if the group has not been saved since it was created or restored.
    pub(super) fn is_new(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Returns the committed offset that is saved for each partition.
    pub(super) fn saved_offsets(&self) -> Vec<u64> {
        let partitions = self.partitions.iter();

        partitions.map(|saved| saved.checkpoint.committed).collect()
    }

    /// Returns `true` if the group differs from what is stored. `read` returns a committed offset.
    pub(super) fn has_changed(&self, group: &GroupState, read: fn(&GatingSequence) -> u64) -> bool {
        for partition in group.partitions() {
            let Some(saved) = self.partitions.get(partition as usize) else {
                return true;
            };
            if PartitionHandle::new(group, partition).has_changed(&saved.checkpoint, read) {
                return true;
            }
        }

        // The checks above do not notice a new stage that is not stored itself.
        if !self.row.has_stages && PartitionHandle::new(group, 0).has_stages() {
            return true;
        }

        self.is_paused != Some(group.is_paused_by_operator())
            || self.dead_letters.has_changed(&group.dead_letters)
    }

    /// Reads the group's state, and makes it forget the withheld ranges that no stage needs.
    pub(super) fn snapshot(&self, group: &GroupState) -> Snapshot {
        let is_first = !self.has_saved_queues;

        // The clock can be user code, so read it before locking.
        let clock = group.partition(0).log().read_clock();

        // If these were read separately, a dead letter could be stored although its record is
        // stored as unsettled, and a crash would repeat that record (the writer's invariant 6).
        let read_dead_letters = || self.dead_letters.snapshot(&group.dead_letters);
        let (taken, dead_letters) = take_changes(group, is_first, read_dead_letters);

        let mut partitions = Vec::new();
        for (partition, changes) in (0..).zip(taken) {
            self.trim_withheld(group, partition, &changes.checkpoint.withheld);
            partitions.push(PartitionSnapshot::new(changes, clock));
        }

        Snapshot {
            partitions,
            dead_letters,
            is_paused: group.is_paused_by_operator(),
            is_first,
        }
    }

    /// Returns the state with which a group that has never been stored was created.
    pub(super) fn snapshot_at_start(&self, group: &GroupState) -> Snapshot {
        let at_start = |partition| PartitionSnapshot::at_start(group, partition);

        Snapshot {
            partitions: group.partitions().map(at_start).collect(),
            dead_letters: DeadLetterSnapshot::at_start(&group.dead_letters),
            is_paused: group.is_paused_by_operator(),
            is_first: false,
        }
    }

    /// Makes a partition join the oldest of its `withheld` ranges, if no stage needs them.
    fn trim_withheld(&self, group: &GroupState, partition: u32, withheld: &Withheld) {
        let handle = PartitionHandle::new(group, partition);

        if !self.row.has_stages
            && withheld.len() > MAX_UNUSED_WITHHELD
            && let Some(last) = withheld.ranges().nth_back(MAX_UNUSED_WITHHELD / 2)
        {
            handle.forget_withheld_below(last.end);
        }

        // No stage can read the records that retention has removed.
        let (log_start, _) = group.partition(partition).log().bounds();
        let end = log_start.offset;

        // The ranges below `end` become one, which saves memory only if there are at least two.
        let second = withheld.ranges().nth(1);
        if second.is_some_and(|second| second.end <= end) {
            handle.withhold_below(end);
        }
    }

    /// Adds the rows in which `snapshot` differs from what is stored. `ends` has the end of each
    /// partition in the same transaction.
    pub(super) fn save(
        &mut self,
        snapshot: Snapshot,
        ends: &[u64],
        codec: &dyn AnyCodec,
        changes: &mut Vec<Change>,
    ) {
        if self.is_new() {
            // The first save replaces all rows, apart from the dead letters that were restored.
            let all = self.key.prefixed();

            if self.is_restored {
                let kept = self.key.dead_letter_rows();
                changes.push(Change::Remove(all.start..kept.start));
                changes.push(Change::Remove(kept.end..all.end));
            } else {
                changes.push(Change::Remove(all));
            }

            // The removal above includes any row that `save_has_stages` has written.
            self.saved_row = None;

            if self.has_own_offsets {
                changes.push(self.key.field(GroupField::HasOwnOffsets).put(&()));
            }
        }

        // A stage that is not stored never causes `save_has_stages`, but can also return in the
        // next run, which must not forget what that stage needs.
        for partition in &snapshot.partitions {
            self.row.has_stages |= partition.checkpoint.withheld.has_stages();
        }
        self.save_row(changes);

        if self.is_paused != Some(snapshot.is_paused) {
            self.is_paused = Some(snapshot.is_paused);
            changes.push(self.key.field(GroupField::Paused).put(&snapshot.is_paused));
        }

        let mut partitions = snapshot.partitions;
        for ((partition, new), &end) in (0..).zip(&mut partitions).zip(ends) {
            // A group that starts at or seeks to the end can be ahead of the stored records.
            new.checkpoint.committed = new.checkpoint.committed.min(end);
            self.save_partition(partition, new, changes);
        }

        self.dead_letters
            .save(&self.key, &snapshot.dead_letters, codec, changes);

        self.partitions = partitions;
        self.has_saved_queues |= snapshot.is_first;
    }

    /// Stores that the group has a stage, without waiting for the group's next checkpoint.
    pub(super) fn save_has_stages(&mut self, changes: &mut Vec<Change>) {
        self.row.has_stages = true;
        self.save_row(changes);
    }

    fn save_row(&mut self, changes: &mut Vec<Change>) {
        if self.saved_row != Some(self.row) {
            self.saved_row = Some(self.row);
            changes.push(self.key.field(GroupField::Row).put(&self.saved_row));
        }
    }

    /// Tells the group what the store has, now that the last save is on disk.
    pub(super) fn finish_save(&self, group: &GroupState) {
        group.dead_letters.mark_stored(self.dead_letters.end());
    }

    /// Adds the rows in which `new` differs from what is stored for a partition.
    fn save_partition(
        &self,
        partition: u32,
        new: &mut PartitionSnapshot,
        changes: &mut Vec<Change>,
    ) {
        let old = self.partitions.get(partition as usize);
        new.save(old, &self.key, partition, changes);

        let old = old.map(|old| &old.checkpoint);
        save_checkpoint(&self.key, partition, old, &new.checkpoint, changes);
    }
}

/// Adds the offset and the withheld records of `new` where they differ from `old`.
pub(super) fn save_checkpoint(
    group: &Key,
    partition: u32,
    old: Option<&Checkpoint>,
    new: &Checkpoint,
    changes: &mut Vec<Change>,
) {
    let key = |field| group.field(field).number(partition);

    if old.is_none_or(|old| old.offset() != new.offset()) {
        changes.push(key(GroupField::Offset).put(&new.offset()));
    }

    let old = old.map(|old| &old.withheld);
    withheld::save(group, partition, old, &new.withheld, changes);
}
