//! Deciding which of the delayed records that a salvage has found are still waiting.
//!
//! A row is obsolete if the partition's summary has a trace of its removal. That summary can be an
//! earlier version, so a row is also obsolete if any chunk has its record.

use std::collections::BTreeMap;

use crate::durable::database::{CarvedRows, NewFile};
use crate::durable::format::{Chunk, DelayKey, DelaySummary, DelayedRow, Key, TopicField, parse};
use crate::durable::store::Change;
use crate::error::StorageError;

/// The delayed records of one partition.
pub(super) struct FoundDelayed<'a> {
    rows: &'a CarvedRows,
    summary_key: Key,
    /// The key of one row for each id. An undecodable record can have several.
    waiting: BTreeMap<u64, &'a [u8]>,
    /// A number above every sequence and id so far.
    next_sequence: u64,
    /// The number of records that the summary counts, and that have no row.
    lost: u64,
}

impl<'a> FoundDelayed<'a> {
    pub(super) fn search(rows: &'a CarvedRows, log_id: u64, partition: u32) -> Self {
        let summary_key = Key::of_topic(log_id, TopicField::DelaySummary).number(partition);
        let summary = rows.value(&summary_key.0);
        let summary = summary.and_then(|value| parse::<DelaySummary>(&value).ok());
        let summary = summary.unwrap_or_default();

        let mut found = Self {
            rows,
            summary_key,
            waiting: BTreeMap::new(),
            next_sequence: summary.next_sequence,
            lost: summary.len,
        };

        for key in rows.keys(Key::delayed(log_id).number(partition).prefixed()) {
            let Ok(place) = DelayKey::parse(key) else {
                continue;
            };
            let Some(row) = found.row(key) else {
                continue;
            };
            if summary.has_removed(place, &row) {
                continue;
            }

            let is_first = found.waiting.insert(row.id, key).is_none();
            if is_first && row.id < summary.next_sequence {
                found.lost = found.lost.saturating_sub(1);
            }
            found.reserve(place.sequence);
        }
        found
    }

    fn row(&self, key: &[u8]) -> Option<DelayedRow> {
        DelayedRow::parse(&self.rows.value(key)?).ok()
    }

    /// Keeps the new directory from using a sequence or an id again.
    fn reserve(&mut self, sequence: u64) {
        self.next_sequence = self.next_sequence.max(sequence.saturating_add(1));
    }

    /// Leaves out the records that `chunk` shows to have been published.
    pub(super) fn remove_published(&mut self, chunk: &Chunk<'_>) {
        let Ok(contents) = chunk.records() else {
            return;
        };

        let records = contents.parse().unwrap_or_default();
        for id in records.iter().filter_map(|record| record.delayed_id) {
            self.waiting.remove(&id);
            self.reserve(id);
        }
    }

    /// Copies the remaining rows with a new summary. Returns the number of records that are lost.
    pub(super) fn copy_to(self, target: &mut NewFile) -> Result<u64, StorageError> {
        if self.next_sequence == 0 {
            return Ok(0);
        }

        let mut summary = DelaySummary::default();
        summary.next_sequence = self.next_sequence;
        let mut lost = self.lost;

        for key in self.waiting.values() {
            // The disk may fail to read the row a second time.
            let Some(row) = self.row(key) else {
                lost += 1;
                continue;
            };

            summary.count(&row);
            target.apply(Change::Put(key.to_vec(), row.encode()))?;
        }

        target.apply(self.summary_key.put(&summary))?;
        Ok(lost)
    }
}
