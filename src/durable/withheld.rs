//! The rows that have the records which a group withholds from its stages in one partition.
//!
//! A group with a stage has a range for each of its dead letters. So that a save writes only what has
//! changed, the ranges are divided into blocks by their first offset. The partition's own row has the
//! last block, and every earlier block that is not empty has a row.
//!
//! # Invariant
//!
//! The own row has a checksum of the earlier blocks. A stage would receive the records of a block
//! that is missing or outdated, so a salvage must notice that.

use std::collections::BTreeMap;
use std::hash::Hasher;
use std::ops::Range;

use xxhash_rust::xxh3::Xxh3;

use super::catalog::{read_row, read_rows};
use super::format::{GroupField, Key, WithheldRow};
use super::store::{Change, Store};
use crate::backend::group::Withheld;
use crate::error::StorageError;

/// The number of offsets in a block. Its row has at most half as many ranges.
const BLOCK_LEN: u64 = 1024;

type Blocks = BTreeMap<u64, Vec<Range<u64>>>;

/// Reads the withheld records. Returns `None` if some of their rows are missing.
pub(super) fn restore(
    store: &dyn Store,
    group: &Key,
    partition: u32,
) -> Result<Option<Withheld>, StorageError> {
    let Some(row) = read_row(store, &group.field(GroupField::Withheld).number(partition))? else {
        return Ok(None);
    };
    let blocks = read_rows(store, &block_prefix(group, partition))?;

    Ok(join(row, blocks))
}

/// Combines the own row with the earlier blocks, unless they do not match it.
pub(super) fn join(row: WithheldRow, blocks: Vec<Vec<Range<u64>>>) -> Option<Withheld> {
    if checksum(blocks.iter()) != row.checksum {
        return None;
    }

    let mut ranges = vec![row.first];
    ranges.extend(blocks.into_iter().flatten());
    ranges.extend(row.last_block);
    Some(Withheld::from_ranges(ranges))
}

/// Adds the rows in which `new` differs from `old`, or replaces all rows if that is unknown.
pub(super) fn save(
    group: &Key,
    partition: u32,
    old: Option<&Withheld>,
    new: &Withheld,
    changes: &mut Vec<Change>,
) {
    if old == Some(new) {
        return;
    }

    let prefix = block_prefix(group, partition);
    let mut old_blocks = match old {
        Some(old) => split(old).1,
        None => {
            changes.push(Change::Remove(prefix.prefixed()));
            Blocks::new()
        }
    };

    let (row, blocks) = split(new);
    for (number, ranges) in blocks {
        if old_blocks.remove(&number).as_ref() != Some(&ranges) {
            changes.push(prefix.number(number).put(&ranges));
        }
    }
    for number in old_blocks.into_keys() {
        changes.push(Change::Remove(prefix.number(number).prefixed()));
    }

    changes.push(
        group
            .field(GroupField::Withheld)
            .number(partition)
            .put(&row),
    );
}

pub(super) fn block_prefix(group: &Key, partition: u32) -> Key {
    group.field(GroupField::WithheldBlock).number(partition)
}

/// Returns the own row and the earlier blocks.
fn split(withheld: &Withheld) -> (WithheldRow, Blocks) {
    let mut ranges = withheld.ranges();
    let first = ranges.next().expect("the first range always exists");

    let mut blocks = Blocks::new();
    for range in ranges {
        blocks
            .entry(range.start / BLOCK_LEN)
            .or_default()
            .push(range);
    }

    let (last_number, last_block) = blocks.pop_last().unwrap_or_default();
    let first_number = blocks.keys().next().copied().unwrap_or(last_number);

    let row = WithheldRow {
        first,
        blocks: first_number..last_number,
        checksum: checksum(blocks.values()),
        last_block,
    };
    (row, blocks)
}

fn checksum<'a>(blocks: impl Iterator<Item = &'a Vec<Range<u64>>>) -> u64 {
    let mut hasher = Xxh3::new();
    for range in blocks.flatten() {
        hasher.write(&range.start.to_le_bytes());
        hasher.write(&range.end.to_le_bytes());
    }

    hasher.digest()
}
