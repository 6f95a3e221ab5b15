//! The rows of delayed records.

use serde::{Deserialize, Serialize};

use super::key::Key;
use super::rows::{append, corrupt, take};
use crate::error::StorageError;
use crate::time::Timestamp;

/// The place of a row among the delayed records of its partition.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct DelayKey {
    /// The wall time at which the writer publishes the record, in nanoseconds.
    time: u64,
    /// The number of rows that were added to the partition before this one.
    pub(crate) sequence: u64,
}

impl DelayKey {
    pub(crate) fn new(time: Timestamp, sequence: u64) -> Self {
        Self {
            time: time.as_nanos(),
            sequence,
        }
    }

    /// Returns the lowest key that is not due at `time`. [`Timestamp::MAX`] is never due.
    pub(crate) fn first_after(time: Timestamp) -> Self {
        Self {
            time: time.as_nanos().saturating_add(1),
            sequence: 0,
        }
    }

    /// Reads the end of a row's key.
    pub(crate) fn parse(key: &[u8]) -> Result<Self, StorageError> {
        let without_sequence = &key[..key.len().saturating_sub(size_of::<u64>())];

        match Key::last_number_in(without_sequence).zip(Key::last_number_in(key)) {
            Some((time, sequence)) => Ok(Self { time, sequence }),
            None => Err(corrupt("a key is malformed")),
        }
    }

    pub(crate) fn time(self) -> Timestamp {
        Timestamp::from_nanos(self.time)
    }

    /// Returns the lowest key after this one.
    pub(crate) fn next(self) -> Self {
        Self {
            sequence: self.sequence.saturating_add(1),
            ..self
        }
    }

    /// Returns the key of the row, given the prefix of its partition.
    pub(crate) fn within(self, prefix: &Key) -> Key {
        prefix.number(self.time).number(self.sequence)
    }
}

/// A delayed record. The payload follows the other fields without a length.
pub(crate) struct DelayedRow {
    /// The sequence of the record's first row. Each failure to decode it gives it a new row.
    pub(crate) id: u64,
    /// The wall time that the publisher has asked for.
    pub(crate) due: Timestamp,
    /// How often the record could not be decoded.
    pub(crate) failures: u32,
    pub(crate) payload: Vec<u8>,
}

impl DelayedRow {
    pub(crate) fn parse(mut bytes: &[u8]) -> Result<Self, StorageError> {
        let (id, due, failures) = take(&mut bytes)?;

        Ok(Self {
            id,
            due: Timestamp::from_nanos(due),
            failures,
            payload: bytes.to_vec(),
        })
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        append(&mut bytes, &(self.id, self.due.as_nanos(), self.failures));
        bytes.extend_from_slice(&self.payload);
        bytes
    }
}

/// What is known about the delayed records of a partition without reading them.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct DelaySummary {
    /// The number of rows.
    pub(crate) len: u64,
    /// The number of those whose record could not be decoded.
    pub(crate) undecodable: u64,
    pub(crate) next_sequence: u64,
    /// The trace of the removed rows, for a salvage. No entry covers an earlier one.
    removed: Vec<RemovedRows>,
    /// Another trace: no undecodable row with a lower sequence is left.
    undecodable_start: u64,
}

/// States that no row is left whose sequence and key are both below these ends.
///
/// Rows are removed in key order, so one of these usually covers all removals so far. A second one
/// is needed while a record waits whose time had already passed when it was added.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct RemovedRows {
    pub(crate) sequence_end: u64,
    pub(crate) key_end: DelayKey,
}

impl DelaySummary {
    /// Counts a new row, and returns its key.
    pub(crate) fn add(&mut self, time: Timestamp, row: &DelayedRow) -> DelayKey {
        let key = DelayKey::new(time, self.next_sequence);
        self.next_sequence += 1;
        self.count(row);
        key
    }

    /// Counts a row that already has a key.
    pub(crate) fn count(&mut self, row: &DelayedRow) {
        self.len += 1;
        self.undecodable += u64::from(row.failures > 0);
    }

    /// Takes note of the removal of `row`, after which `removed` holds.
    pub(crate) fn remove(&mut self, row: &DelayedRow, removed: RemovedRows) {
        self.len = self.len.saturating_sub(1);
        self.undecodable = self.undecodable.saturating_sub(u64::from(row.failures > 0));

        // The ends of the sequences never decrease, so the keys decide what is covered.
        self.removed.retain(|old| old.key_end > removed.key_end);
        self.removed.push(removed);
    }

    /// Takes note of the removal of all undecodable rows.
    pub(crate) fn remove_undecodable(&mut self) {
        self.len = self.len.saturating_sub(self.undecodable);
        self.undecodable = 0;
        self.undecodable_start = self.next_sequence;
    }

    pub(crate) fn has_removed(&self, key: DelayKey, row: &DelayedRow) -> bool {
        if row.failures > 0 && key.sequence < self.undecodable_start {
            return true;
        }

        self.removed
            .iter()
            .any(|removed| key.sequence < removed.sequence_end && key < removed.key_end)
    }
}
