//! One group's dead letters in the store. Each is written once, and read only on request.

use std::ops::Range;
use std::sync::Arc;

use rangemap::RangeSet;

use super::catalog::read_row;
use super::format::{GroupField, Key, corrupt};
use super::store::{Change, Store};
use crate::backend::AnyCodec;
use crate::backend::dead_letter::{decode_dead_letter, encode_dead_letter};
use crate::group::dead_letters::{DeadLetterIds, DeadLetterQueue, DeadLetterStore};
use crate::sync::unwind::ContainedArc;
use crate::types::dead_letter::AnyDeadLetter;
use crate::types::storage::StorageError;

/// The first id of a group is random, so that a salvage cannot mistake the rows of a deleted group
/// for those of a later one with its name.
const FIRST_IDS: Range<u64> = 1 << 60..1 << 62;

/// A restored group skips a random number of ids. A crash, or a return to a backup, can lose
/// dead letters whose ids an operator has already seen, and those must not select other ones.
const SKIPPED_IDS: Range<u64> = 1 << 24..1 << 32;

/// Stored ids are below this, which leaves room for new ones.
const MAX_ID: u64 = u64::MAX / 2;

/// Returns the ids of a group that has never been stored.
pub(super) fn new_ids() -> DeadLetterIds {
    DeadLetterIds {
        next: fastrand::u64(FIRST_IDS),
        present: Arc::default(),
    }
}

/// Reads the ids of the group with this key.
pub(super) fn restore_ids(store: &dyn Store, group: &Key) -> Result<DeadLetterIds, StorageError> {
    let ranges: Option<Vec<Range<u64>>> = read_row(store, &group.field(GroupField::DeadLetterIds))?;
    let mut end: Option<u64> = read_row(store, &group.field(GroupField::DeadLetterEnd))?;

    let mut present = RangeSet::new();
    for ids in ranges.unwrap_or_default() {
        if ids.is_empty() {
            return Err(corrupt("a range of dead letters is empty"));
        }

        // After a salvage, the end can be missing or older than the ids.
        end = end.max(Some(ids.end));
        present.insert(ids);
    }

    match end {
        None => Ok(new_ids()),
        Some(MAX_ID..) => Err(corrupt("a dead letter has an impossible id")),
        Some(end) => Ok(DeadLetterIds {
            next: end + fastrand::u64(SKIPPED_IDS),
            present: Arc::new(present),
        }),
    }
}

pub(super) struct DeadLetterReader {
    pub(super) store: Arc<dyn Store>,
    pub(super) codec: ContainedArc<dyn AnyCodec>,
    /// The prefix of the group's rows.
    pub(super) key: Key,
    pub(super) topic: Arc<str>,
    pub(super) group: Arc<str>,
}

impl DeadLetterStore for DeadLetterReader {
    fn read(&self, id: u64) -> Result<Option<AnyDeadLetter>, StorageError> {
        let key = self.key.field(GroupField::DeadLetter).number(id);
        let row = read_row(&*self.store, &key)?;

        Ok(row.map(|row| decode_dead_letter(id, row, &*self.codec, &self.topic, &self.group)))
    }

    fn payload_size(&self) -> usize {
        self.codec.payload_size()
    }
}

/// A group's dead letters at one time.
pub(super) struct DeadLetterSnapshot {
    ids: DeadLetterIds,
    /// The dead letters that are not stored.
    new: Vec<(u64, AnyDeadLetter)>,
}

impl DeadLetterSnapshot {
    /// Returns the state with which a group that has never been stored was created.
    pub(super) fn at_start(self) -> Self {
        let oldest = self.ids.present.first().map(|ids| ids.start);
        let ids = DeadLetterIds {
            next: oldest.unwrap_or(self.ids.next),
            present: Arc::default(),
        };

        Self {
            ids,
            new: Vec::new(),
        }
    }
}

/// The dead letters that the store has for a group, or will have after the next commit.
#[derive(Default)]
pub(super) struct DeadLetterWriter {
    /// `None` until the group is first saved.
    saved: Option<DeadLetterIds>,
}

impl DeadLetterWriter {
    /// Returns the id below which all dead letters have been saved.
    pub(super) fn end(&self) -> u64 {
        self.saved.as_ref().map_or(0, |saved| saved.next)
    }

    pub(super) fn has_changed(&self, queue: &DeadLetterQueue) -> bool {
        self.saved.as_ref().is_none_or(|ids| !queue.has_ids(ids))
    }

    pub(super) fn snapshot(&self, queue: &DeadLetterQueue) -> DeadLetterSnapshot {
        let (ids, new) = queue.since(self.end());

        DeadLetterSnapshot { ids, new }
    }

    /// Removes the stored dead letters that `snapshot` no longer has, and adds its new ones.
    pub(super) fn save(
        &mut self,
        group: &Key,
        snapshot: &DeadLetterSnapshot,
        codec: &dyn AnyCodec,
        changes: &mut Vec<Change>,
    ) {
        let DeadLetterSnapshot { ids, new } = snapshot;
        let saved = self.saved.replace(ids.clone());
        if saved.as_ref() == Some(ids) {
            return;
        }

        let ranges = Vec::from_iter(ids.present.iter());
        changes.push(group.field(GroupField::DeadLetterIds).put(&ranges));
        changes.push(group.field(GroupField::DeadLetterEnd).put(&ids.next));

        // At first the store can have any id, because an earlier group may have had this name.
        let stored = match saved {
            Some(saved) => saved.present,
            None => Arc::new(RangeSet::from_iter(std::iter::once(0..u64::MAX))),
        };
        let key = group.field(GroupField::DeadLetter);
        for range in stored.iter() {
            for removed in ids.present.gaps(range) {
                changes.push(Change::Remove(key.numbered(removed)));
            }
        }

        for (id, dead_letter) in new {
            let row = encode_dead_letter(dead_letter, codec);
            changes.push(key.number(*id).put(&row));
        }
    }
}
