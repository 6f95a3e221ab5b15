//! Finding all dead letters of a record. A replay or a crash can give it several.

use std::collections::{BTreeMap, BTreeSet};

use crate::dead_letter::AnyDeadLetter;
use crate::position::Position;
use crate::time::Timestamp;

/// The record that a dead letter stands for.
#[derive(Clone, Copy)]
pub(crate) struct FailedRecord {
    pub(crate) position: Position,
    pub(crate) timestamp: Option<Timestamp>,
}

impl FailedRecord {
    pub(crate) fn of(dead_letter: &AnyDeadLetter) -> Self {
        Self {
            position: dead_letter.position(),
            timestamp: dead_letter.details.timestamp,
        }
    }

    /// Storage that has lost its last records uses their offsets again, and their dead letters may
    /// have survived. The timestamps tell such records apart.
    fn is_other_than(self, other: Self) -> bool {
        let times = self.timestamp.zip(other.timestamp);

        times.is_some_and(|(own, other)| own != other)
    }

    fn key(self, id: u64) -> (u32, u64, u64) {
        (self.position.partition, self.position.offset, id)
    }
}

/// The ids of dead letters, by their records.
#[derive(Default)]
pub(crate) struct DeadLetterIndex {
    records: BTreeMap<u64, FailedRecord>,
    /// The partition, the offset and the id of each dead letter.
    by_position: BTreeSet<(u32, u64, u64)>,
}

impl DeadLetterIndex {
    pub(crate) fn insert(&mut self, id: u64, record: FailedRecord) {
        self.records.insert(id, record);
        self.by_position.insert(record.key(id));
    }

    pub(crate) fn remove(&mut self, id: u64) {
        if let Some(record) = self.records.remove(&id) {
            self.by_position.remove(&record.key(id));
        }
    }

    pub(crate) fn remove_below(&mut self, end: u64) {
        while let Some((&id, _)) = self.records.range(..end).next() {
            self.remove(id);
        }
    }

    pub(crate) fn position_of(&self, id: u64) -> Option<Position> {
        self.records.get(&id).map(|record| record.position)
    }

    /// Returns the ids of a record's dead letters, oldest first.
    pub(crate) fn ids_of(&self, record: FailedRecord) -> Vec<u64> {
        let at_position = self.by_position.range(record.key(0)..=record.key(u64::MAX));

        let mut ids = Vec::from_iter(at_position.map(|&(_, _, id)| id));
        ids.retain(|id| !self.records[id].is_other_than(record));
        ids
    }
}
