//! One group's dead letters in the store. Each is written once, and read only on request.
//!
//! A start must not read them, so their ids are stored too. Each *block* of consecutive ids has a row
//! with those that are present, and a save writes only the blocks that have changed. One more row
//! has the *bounds*: the lowest present id, and the id that the next dead letter will get.
//!
//! # Invariants
//!
//! 1. The dead letters, the blocks and the bounds are saved in one transaction.
//! 2. The row of a block stays until the bounds have passed it, even if it is empty. A salvage can
//!    thus tell a removed dead letter from a present one.

use std::collections::BTreeMap;
use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use rangemap::RangeSet;

use super::catalog::{read_row, read_rows};
use super::format::{GroupField, Key, corrupt, parse};
use super::store::{Change, Store};
use crate::backend::AnyCodec;
use crate::backend::dead_letter::{DeadLetterRow, decode_dead_letter, encode_dead_letter};
use crate::dead_letter::AnyDeadLetter;
use crate::error::StorageError;
use crate::group::dead_letters::index::FailedRecord;
use crate::group::dead_letters::queue::{
    DeadLetterChanges, DeadLetterIds, DeadLetterQueue, DeadLetterStore,
};
use crate::position::Position;
use crate::sync::unwind::ContainedArc;
use crate::time::Timestamp;

/// The first id of a group is random, so that a salvage cannot mistake the rows of a deleted group
/// for those of a later one with its name.
const FIRST_IDS: Range<u64> = 1 << 60..1 << 62;

/// A restored group skips a random number of ids. A crash, or a return to a backup, can lose
/// dead letters whose ids an operator has already seen, and those must not select other ones.
const SKIPPED_IDS: Range<u64> = 1 << 24..1 << 32;

/// Stored ids are below this, which leaves room for new ones.
const MAX_ID: u64 = u64::MAX / 2;

/// The number of ids in a block. Its row has at most about 2 KiB.
const BLOCK_LEN: u64 = 256;

/// Returns the key of the block that has an id.
pub(super) fn block_key(group: &Key, id: u64) -> Key {
    group
        .field(GroupField::DeadLetterIds)
        .number(id / BLOCK_LEN)
}

/// Returns the `present` ids of each block that has one of the `changed` ids.
fn blocks_of(
    present: &RangeSet<u64>,
    changed: impl Iterator<Item = Range<u64>>,
) -> BTreeMap<u64, Vec<Range<u64>>> {
    let mut blocks = BTreeMap::new();

    for block in changed.flat_map(|ids| ids.start / BLOCK_LEN..ids.end.div_ceil(BLOCK_LEN)) {
        let start = block * BLOCK_LEN;
        let end = start.saturating_add(BLOCK_LEN);

        blocks.entry(block).or_insert_with(|| {
            let ranges = present.overlapping(start..end);
            Vec::from_iter(ranges.map(|ids| ids.start.max(start)..ids.end.min(end)))
        });
    }
    blocks
}

/// Returns the rows with these ids, for a new file.
pub(super) fn id_rows(group: &Key, ids: &DeadLetterIds) -> Vec<Change> {
    let mut rows = vec![group.field(GroupField::DeadLetterBounds).put(&ids.bounds())];

    let key = group.field(GroupField::DeadLetterIds);
    for (block, ranges) in blocks_of(&ids.present, ids.present.iter().cloned()) {
        rows.push(key.number(block).put(&ranges));
    }
    rows
}

/// Returns the ids of a group that has never been stored.
pub(super) fn new_ids() -> DeadLetterIds {
    DeadLetterIds {
        next: fastrand::u64(FIRST_IDS),
        present: RangeSet::new(),
    }
}

/// Reads the ids of the group with this key.
pub(super) fn restore_ids(store: &dyn Store, group: &Key) -> Result<DeadLetterIds, StorageError> {
    let blocks: Vec<Vec<Range<u64>>> = read_rows(store, &group.field(GroupField::DeadLetterIds))?;
    let bounds: Option<Range<u64>> = read_row(store, &group.field(GroupField::DeadLetterBounds))?;

    let mut end = bounds.map(|bounds| bounds.end);
    let mut present = RangeSet::new();
    for ids in blocks.into_iter().flatten() {
        if ids.is_empty() {
            return Err(corrupt("a range of dead letters is empty"));
        }

        end = end.max(Some(ids.end));
        present.insert(ids);
    }

    match end {
        None => Ok(new_ids()),
        Some(MAX_ID..) => Err(corrupt("a dead letter has an impossible id")),
        Some(end) => Ok(DeadLetterIds {
            next: end + fastrand::u64(SKIPPED_IDS),
            present,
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

    fn scan(&self, visit: &mut dyn FnMut(u64, FailedRecord)) -> Result<(), StorageError> {
        let keys = self.key.field(GroupField::DeadLetter).prefixed();

        self.store.scan(keys, &mut |row| {
            // One damaged dead letter must not keep the others from being redriven.
            let parsed = row.value.and_then(parse::<DeadLetterRow>).ok();

            if let Some((id, row)) = Key::last_number_in(row.key).zip(parsed) {
                let DeadLetterRow {
                    partition, offset, ..
                } = row;
                let record = FailedRecord {
                    position: Position { partition, offset },
                    timestamp: row.timestamp.map(Timestamp::from_nanos),
                };
                visit(id, record);
            }
            Ok(ControlFlow::Continue(()))
        })
    }

    fn payload_size(&self) -> usize {
        self.codec.payload_size()
    }
}

/// The changes to a group's dead letters up to one time.
pub(super) struct DeadLetterSnapshot {
    bounds: Range<u64>,
    changes: DeadLetterChanges,
    /// The present ids of each block that has changed.
    blocks: BTreeMap<u64, Vec<Range<u64>>>,
}

impl DeadLetterSnapshot {
    /// Returns the state with which a group that has never been stored was created.
    pub(super) fn at_start(queue: &DeadLetterQueue) -> Self {
        let oldest = queue.id_bounds().start;

        Self {
            bounds: oldest..oldest,
            changes: DeadLetterChanges::default(),
            blocks: BTreeMap::new(),
        }
    }
}

/// The dead letters that the store has for a group, or will have after the next commit.
#[derive(Default)]
pub(super) struct DeadLetterWriter {
    /// `None` until the group is first saved.
    bounds: Option<Range<u64>>,
}

impl DeadLetterWriter {
    /// Returns the id below which all dead letters have been saved.
    pub(super) fn end(&self) -> u64 {
        self.bounds.as_ref().map_or(0, |bounds| bounds.end)
    }

    pub(super) fn has_changed(&self, queue: &DeadLetterQueue) -> bool {
        self.bounds.is_none() || queue.has_changes(self.end())
    }

    /// Takes the changes since the last snapshot, which must have been saved.
    pub(super) fn snapshot(&self, queue: &DeadLetterQueue) -> DeadLetterSnapshot {
        queue.take_changes(self.end(), |ids, changes| {
            let added = changes.added.iter().map(|&(id, _)| id..id + 1);
            let changed = added.chain(changes.removed.iter().cloned());

            DeadLetterSnapshot {
                bounds: ids.bounds(),
                blocks: blocks_of(&ids.present, changed),
                changes,
            }
        })
    }

    pub(super) fn save(
        &mut self,
        group: &Key,
        snapshot: &DeadLetterSnapshot,
        codec: &dyn AnyCodec,
        changes: &mut Vec<Change>,
    ) {
        let DeadLetterSnapshot { bounds, blocks, .. } = snapshot;
        let DeadLetterChanges { added, removed } = &snapshot.changes;

        if self.bounds.as_ref() != Some(bounds) {
            changes.push(group.field(GroupField::DeadLetterBounds).put(bounds));
            self.bounds = Some(bounds.clone());
        }

        let key = group.field(GroupField::DeadLetterIds);
        let first_block = bounds.start / BLOCK_LEN;
        for (&block, ranges) in blocks.range(first_block..) {
            changes.push(key.number(block).put(ranges));
        }

        // Invariant 2.
        if !removed.is_empty() {
            changes.push(Change::Remove(key.numbered(0..first_block)));
        }

        let key = group.field(GroupField::DeadLetter);
        for ids in removed.iter() {
            changes.push(Change::Remove(key.numbered(ids.clone())));
        }
        for (id, dead_letter) in added {
            let row = encode_dead_letter(dead_letter, codec);
            changes.push(key.number(*id).put(&row));
        }
    }
}
