//! One group's offsets and dead letters in the store: restoring them and saving them.

use std::ops::{ControlFlow, Range};
use std::sync::{Arc, Weak};

use super::format::{GroupField, Key, corrupt, parse};
use super::store::{Change, Store};
use crate::backend::AnyCodec;
use crate::backend::dead_letter::{decode_dead_letter, encode_dead_letter};
use crate::delivery::checkpoint::Checkpoint;
use crate::delivery::withheld::Withheld;
use crate::group::dead_letters::DeadLetterIds;
use crate::group::{GroupState, RestoredGroup, TopicLogs};
use crate::types::dead_letter::AnyDeadLetter;
use crate::types::storage::StorageError;

/// The withheld ranges that a group keeps for a future stage if it has never had one. Otherwise its
/// memory would grow with the number of its dead letters.
const MAX_UNUSED_WITHHELD: usize = 1024;

/// Returns the values of the rows whose keys start with `prefix`.
pub(super) fn read_rows(store: &dyn Store, prefix: &Key) -> Result<Vec<Vec<u8>>, StorageError> {
    let (Range { start, end }, mut values) = (prefix.prefixed(), Vec::new());
    store.scan(&start[..]..&end[..], &mut |_, value| {
        values.push(value.to_vec());
        ControlFlow::Continue(())
    })?;
    Ok(values)
}

/// Reads the state of a group, which is empty if the group has never been stored.
pub(super) fn restore(
    store: &dyn Store,
    codec: &dyn AnyCodec,
    topic: &TopicLogs,
    name: &Arc<str>,
) -> Result<RestoredGroup, StorageError> {
    let read = |field| read_rows(store, &Key::group(&topic.name, name).field(field));
    let (offsets, withheld) = (read(GroupField::Offset)?, read(GroupField::Withheld)?);
    if offsets.len() != withheld.len() || ![0, topic.logs.len()].contains(&offsets.len()) {
        return Err(corrupt(format_args!(
            "some offsets of {}/{name} are missing",
            topic.name
        )));
    }
    let mut restored = RestoredGroup::default();
    for (offset, ranges) in offsets.iter().zip(&withheld) {
        let mut withheld = Withheld::new(0);
        for range in parse::<Vec<Range<u64>>>(ranges)? {
            withheld.insert(range, 0);
        }
        restored.partitions.push((parse(offset)?, withheld));
    }
    for value in read(GroupField::DeadLetter)? {
        restored
            .dead_letters
            .push(decode_dead_letter(parse(&value)?, codec, &topic.name, name));
    }
    Ok(restored)
}

/// The state of a group at one time.
pub(super) struct Snapshot {
    partitions: Vec<Checkpoint>,
    dead_letter_ids: DeadLetterIds,
    new_dead_letters: Vec<(u64, AnyDeadLetter)>,
}

/// The writer's state for one group: what the store has, or will have after the next commit.
pub(super) struct GroupWriter {
    group: Weak<GroupState>,
    key: Key,
    /// Empty until the group is first saved.
    partitions: Vec<Checkpoint>,
    dead_letter_ids: DeadLetterIds,
    /// Whether a stage has run after the group, possibly before a restart.
    pub(super) has_stages: bool,
    saved_has_stages: bool,
}

impl GroupWriter {
    pub(super) fn new(store: &dyn Store, group: &Arc<GroupState>) -> Result<Self, StorageError> {
        let key = Key::group(&group.topic.name, &group.name);
        Ok(Self {
            group: Arc::downgrade(group),
            has_stages: !read_rows(store, &key.field(GroupField::HasStages))?.is_empty(),
            key,
            partitions: Vec::new(),
            dead_letter_ids: DeadLetterIds::default(),
            saved_has_stages: false,
        })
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

    /// Returns `true` if the group differs from what is stored. This synchronizes with the group's
    /// gating sequences.
    pub(super) fn has_changed(&self, group: &GroupState) -> bool {
        let offsets = group
            .partitions()
            .map(|p| group.cursor(p).sequence().synchronize());
        !offsets.eq(self.partitions.iter().map(|saved| saved.committed))
            || !group.dead_letters.has_ids(&self.dead_letter_ids)
    }

    /// Reads the group's state, and makes it forget the withheld ranges that no stage needs.
    pub(super) fn snapshot(&self, group: &GroupState) -> Snapshot {
        let read = |partition| {
            let checkpoint = group
                .cursor(partition)
                .inspect(|progress| progress.checkpoint());
            let withheld = &checkpoint.withheld;
            // No stage can read the records that retention has removed.
            let mut end = group.log(partition).bounds().0.offset;
            if !self.has_stages && withheld.len() > MAX_UNUSED_WITHHELD {
                let last = withheld.ranges().nth_back(MAX_UNUSED_WITHHELD / 2);
                end = end.max(last.map_or(0, |range| range.end));
            }
            if withheld
                .ranges()
                .nth(1)
                .is_some_and(|first| first.end <= end)
            {
                group.update(partition, |progress| progress.withhold_below(end));
            }
            checkpoint
        };
        let partitions = group.partitions().map(read).collect();
        // A dead letter is queued before its record is committed, so none of them is missed.
        let (dead_letter_ids, new_dead_letters) =
            group.dead_letters.since(self.dead_letter_ids.next);
        Snapshot {
            partitions,
            dead_letter_ids,
            new_dead_letters,
        }
    }

    /// Adds the rows in which `snapshot` differs from what is stored. `ends` has the end of each
    /// partition in the same transaction. With `at_start`, the saved offsets are those at which the
    /// group was created.
    pub(super) fn save(
        &mut self,
        snapshot: &Snapshot,
        at_start: bool,
        ends: &[u64],
        codec: &dyn AnyCodec,
        changes: &mut Vec<Change>,
    ) -> Result<(), StorageError> {
        if self.is_new() {
            // Restored dead letters have new ids, so the old rows are replaced.
            changes.push(Change::Remove(self.key.prefixed()));
        }
        if self.has_stages && !std::mem::replace(&mut self.saved_has_stages, true) {
            changes.push(self.key.field(GroupField::HasStages).put(&()));
        }
        let mut partitions = snapshot.partitions.clone();
        for (partition, new) in partitions.iter_mut().enumerate() {
            if at_start {
                (new.committed, new.unreported) = (new.start, 0);
            }
            // A group that starts at or seeks to the end can be ahead of the stored records.
            new.committed = new.committed.min(ends[partition]);
            let old = self.partitions.get(partition);
            let key = |field| self.key.field(field).number(partition as u64);
            if old.is_none_or(|old| old.offset() != new.offset()) {
                changes.push(key(GroupField::Offset).put(&new.offset()));
            }
            if old.is_none_or(|old| old.withheld != new.withheld) {
                changes.push(key(GroupField::Withheld).put(&Vec::from_iter(new.withheld.ranges())));
            }
        }

        let key = self.key.field(GroupField::DeadLetter);
        let new = &snapshot.dead_letter_ids;
        for stored in self.dead_letter_ids.present.iter() {
            for removed in new.present.gaps(stored) {
                changes.push(Change::Remove(key.numbered(removed)));
            }
        }
        for (id, dead_letter) in &snapshot.new_dead_letters {
            changes.push(
                key.number(*id)
                    .put(&encode_dead_letter(dead_letter, codec)?),
            );
        }
        (self.partitions, self.dead_letter_ids) = (partitions, new.clone());
        Ok(())
    }
}
