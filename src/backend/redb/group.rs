//! One group's offsets and dead letters in the store: restoring them and saving them.

use std::ops::Range;
use std::sync::{Arc, Weak};

use super::catalog::{read_group, read_rows};
use super::format::{GroupField, GroupRow, Key, corrupt};
use super::store::{Change, Store};
use crate::backend::AnyCodec;
use crate::backend::dead_letter::{decode_dead_letter, encode_dead_letter};
use crate::delivery::checkpoint::Checkpoint;
use crate::delivery::withheld::Withheld;
use crate::group::dead_letters::DeadLetterIds;
use crate::group::{GroupState, RestoredGroup, TopicLogs};
use crate::ring::GatingSequence;
use crate::types::dead_letter::AnyDeadLetter;
use crate::types::storage::StorageError;

/// The withheld ranges that a group keeps for a future stage if it has never had one. Otherwise its
/// memory would grow with the number of its dead letters.
const MAX_UNUSED_WITHHELD: usize = 1024;

/// Reads the state of a group, which is empty if the group has never been stored.
pub(super) fn restore(
    store: &dyn Store,
    codec: &dyn AnyCodec,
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

    for row in read_rows(store, &key.field(GroupField::DeadLetter))? {
        let dead_letter = decode_dead_letter(row, codec, &topic.name, name);
        restored.dead_letters.push(dead_letter);
    }

    Ok(restored)
}

/// The state of a group at one time.
pub(super) struct Snapshot {
    partitions: Vec<Checkpoint>,
    dead_letter_ids: DeadLetterIds,
    new_dead_letters: Vec<(u64, AnyDeadLetter)>,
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
            dead_letter_ids: DeadLetterIds::default(),
            new_dead_letters: Vec::new(),
        }
    }
}

/// The writer's state for one group: what the store has, or will have after the next commit.
pub(super) struct GroupWriter {
    group: Weak<GroupState>,
    key: Key,
    /// Empty until the group is first saved.
    partitions: Vec<Checkpoint>,
    dead_letter_ids: DeadLetterIds,
    /// What is added to the id of a dead letter in the store. It is random, so that a salvage cannot
    /// mistake a row of an earlier run for one of this run.
    id_base: u64,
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
            dead_letter_ids: DeadLetterIds::default(),
            // All of these have the same encoded length, and leave room for the ids.
            id_base: fastrand::u64(1 << 60..1 << 62),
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
        }

        !group.dead_letters.has_ids(&self.dead_letter_ids)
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
        let (dead_letter_ids, new_dead_letters) =
            group.dead_letters.since(self.dead_letter_ids.next);

        Snapshot {
            partitions,
            dead_letter_ids,
            new_dead_letters,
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
            // Restored dead letters have new ids, so the old rows are replaced.
            changes.push(Change::Remove(self.key.prefixed()));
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

        self.save_dead_letters(snapshot, codec, changes);

        self.partitions = partitions;
        self.dead_letter_ids = snapshot.dead_letter_ids.clone();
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

    /// Removes the stored dead letters that `snapshot` no longer has, and adds its new ones.
    fn save_dead_letters(
        &self,
        snapshot: &Snapshot,
        codec: &dyn AnyCodec,
        changes: &mut Vec<Change>,
    ) {
        let in_store = |ids: &Range<u64>| self.id_base + ids.start..self.id_base + ids.end;

        let present = &snapshot.dead_letter_ids.present;
        if self.is_new() || *present != self.dead_letter_ids.present {
            let ranges = Vec::from_iter(present.iter().map(in_store));
            changes.push(self.key.field(GroupField::DeadLetterIds).put(&ranges));
        }

        let key = self.key.field(GroupField::DeadLetter);
        for stored in self.dead_letter_ids.present.iter() {
            for removed in present.gaps(stored) {
                changes.push(Change::Remove(key.numbered(in_store(&removed))));
            }
        }

        for (id, dead_letter) in &snapshot.new_dead_letters {
            let row = encode_dead_letter(dead_letter, codec);
            changes.push(key.number(self.id_base + id).put(&row));
        }
    }
}
