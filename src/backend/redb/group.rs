//! One group's offsets and dead letters in the store: restoring them and saving them.

use std::ops::Range;
use std::sync::{Arc, Weak};

use super::catalog::{read_group, read_rows};
use super::dead_letters::{DeadLetterSnapshot, DeadLetterWriter, restore_ids};
use super::format::{GroupField, GroupRow, Key, corrupt};
use super::store::{Change, Store};
use crate::backend::AnyCodec;
use crate::delivery::checkpoint::Checkpoint;
use crate::delivery::withheld::Withheld;
use crate::group::{GroupState, RestoredGroup, TopicLogs};
use crate::ring::GatingSequence;
use crate::types::storage::StorageError;

/// The withheld ranges that a group keeps for a future stage if it has never had one. Otherwise its
/// memory would grow with the number of its dead letters.
const MAX_UNUSED_WITHHELD: usize = 1024;

/// Reads the state of a group, which is empty if the group has never been stored.
pub(super) fn restore(
    store: &dyn Store,
    topic: &TopicLogs,
    name: &Arc<str>,
) -> Result<RestoredGroup, StorageError> {
    let key = Key::group(topic.log_id, name);
    let offsets: Vec<u64> = read_rows(store, &key.field(GroupField::Offset))?;
    let withheld: Vec<Vec<Range<u64>>> = read_rows(store, &key.field(GroupField::Withheld))?;

    // The first save of a group writes both rows of every partition in one transaction.
    let has_all_or_none = offsets.is_empty() || offsets.len() == topic.logs.len();
    if !has_all_or_none || withheld.len() != offsets.len() {
        let details = format!("some offsets of {}/{name} are missing", topic.name);
        return Err(corrupt(details));
    }

    let mut restored = RestoredGroup::default();
    for (offset, ranges) in offsets.into_iter().zip(withheld) {
        let mut withheld = Withheld::new(0);
        for range in ranges {
            withheld.insert(range, 0);
        }

        restored.partitions.push((offset, withheld));
    }

    restored.dead_letters.ids = restore_ids(store, &key)?;
    Ok(restored)
}

/// The state of a group at one time.
pub(super) struct Snapshot {
    partitions: Vec<Checkpoint>,
    dead_letters: DeadLetterSnapshot,
}

impl Snapshot {
    /// Returns the state with which a group that has never been stored was created.
    pub(super) fn at_start(mut self) -> Self {
        for partition in &mut self.partitions {
            partition.committed = partition.start;
            partition.unreported = 0;
        }

        Self {
            partitions: self.partitions,
            dead_letters: self.dead_letters.at_start(),
        }
    }
}

/// The writer's state for one group: what the store has, or will have after the next commit.
pub(super) struct GroupWriter {
    group: Weak<GroupState>,
    key: Key,
    /// Empty until the group is first saved.
    partitions: Vec<Checkpoint>,
    pub(super) dead_letters: DeadLetterWriter,
    pub(super) row: GroupRow,
    saved_row: Option<GroupRow>,
}

impl GroupWriter {
    pub(super) fn new(store: &dyn Store, group: &Arc<GroupState>) -> Self {
        let key = Key::group(group.topic.log_id, &group.name);

        // A failed read must not stop the writer. It is safe to assume that the group has stages,
        // because that only keeps more withheld ranges in memory.
        let has_stages = match read_group(store, &key) {
            Ok(stored) => stored.is_some_and(|stored| stored.has_stages),
            Err(_) => true,
        };
        let origin = group.settings.stored.as_ref();
        let settings = origin.map(|origin| origin.combined()).unwrap_or_default();

        Self {
            group: Arc::downgrade(group),
            key,
            partitions: Vec::new(),
            dead_letters: DeadLetterWriter::default(),
            row: GroupRow {
                settings,
                has_stages,
            },
            saved_row: None,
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

    /// Returns `true` if the group differs from what is stored. `read` returns a committed offset.
    pub(super) fn has_changed(&self, group: &GroupState, read: fn(&GatingSequence) -> u64) -> bool {
        for partition in group.partitions() {
            let committed = read(group.cursor(partition).sequence());

            let saved = self.partitions.get(partition as usize);
            if saved.is_none_or(|saved| saved.committed != committed) {
                return true;
            }

            // Reporting a gap moves the offset to resume at, although it commits nothing.
            if let Some(saved) = saved.filter(|saved| saved.unreported > 0) {
                let current = group.cursor(partition).inspect(|p| p.checkpoint());
                if current.unreported != saved.unreported {
                    return true;
                }
            }
        }

        self.dead_letters.has_changed(&group.dead_letters)
    }

    /// Reads the group's state, and makes it forget the withheld ranges that no stage needs.
    pub(super) fn snapshot(&self, group: &GroupState) -> Snapshot {
        let mut partitions = Vec::new();
        for partition in group.partitions() {
            let checkpoint = group
                .cursor(partition)
                .inspect(|progress| progress.checkpoint());

            self.trim_withheld(group, partition, &checkpoint.withheld);
            partitions.push(checkpoint);
        }

        // A dead letter is queued before its record is committed, so none of them is missed.
        let dead_letters = self.dead_letters.snapshot(&group.dead_letters);

        Snapshot {
            partitions,
            dead_letters,
        }
    }

    /// Makes a partition join the oldest of its `withheld` ranges, if no stage needs them.
    fn trim_withheld(&self, group: &GroupState, partition: u32, withheld: &Withheld) {
        // No stage can read the records that retention has removed.
        let (log_start, _) = group.log(partition).bounds();
        let mut end = log_start.offset;

        if !self.row.has_stages && withheld.len() > MAX_UNUSED_WITHHELD {
            if let Some(last_unused) = withheld.ranges().nth_back(MAX_UNUSED_WITHHELD / 2) {
                end = end.max(last_unused.end);
            }
        }

        // The ranges below `end` become one, which saves memory only if there are at least two.
        let second = withheld.ranges().nth(1);
        if second.is_some_and(|second| second.end <= end) {
            group.update(partition, |progress| progress.withhold_below(end));
        }
    }

    /// Adds the rows in which `snapshot` differs from what is stored. `ends` has the end of each
    /// partition in the same transaction.
    pub(super) fn save(
        &mut self,
        snapshot: &Snapshot,
        ends: &[u64],
        codec: &dyn AnyCodec,
        changes: &mut Vec<Change>,
    ) {
        if self.is_new() {
            // The first save replaces all rows, apart from those of the dead letters.
            let all = self.key.prefixed();
            let kept = self.key.field(GroupField::DeadLetter).prefixed();
            changes.push(Change::Remove(all.start..kept.start));
            changes.push(Change::Remove(kept.end..all.end));
        }

        if self.saved_row != Some(self.row) {
            self.saved_row = Some(self.row);
            changes.push(self.key.field(GroupField::Row).put(&self.saved_row));
        }

        let mut partitions = snapshot.partitions.clone();
        for (partition, new) in partitions.iter_mut().enumerate() {
            // A group that starts at or seeks to the end can be ahead of the stored records.
            new.committed = new.committed.min(ends[partition]);
            self.save_partition(partition, new, changes);
        }

        self.dead_letters
            .save(&self.key, &snapshot.dead_letters, codec, changes);

        self.partitions = partitions;
    }

    /// Adds the rows in which `new` differs from what is stored for a partition.
    fn save_partition(&self, partition: usize, new: &Checkpoint, changes: &mut Vec<Change>) {
        let old = self.partitions.get(partition);
        let key = |field| self.key.field(field).number(partition as u64);

        if old.is_none_or(|old| old.offset() != new.offset()) {
            changes.push(key(GroupField::Offset).put(&new.offset()));
        }

        if old.is_none_or(|old| old.withheld != new.withheld) {
            let ranges = Vec::from_iter(new.withheld.ranges());
            changes.push(key(GroupField::Withheld).put(&ranges));
        }
    }
}
