//! Finding all dead letters of a record, which the server can look up only by their ids.
//!
//! A process reads the group's dead letters at its first redrive, and only the new ones at each later
//! redrive. The index can thus have ids that are already deleted. Ids are never reused, so deleting
//! one of those again changes nothing.
//!
//! The index leaves out the dead letters that the server cannot read, so that they hold up no redrive.
//! The ack of their record then does not delete them.
//!
//! Any NATS client can write to the subject, and a message without headers is read as a dead letter of
//! the first record. Every remote record has a timestamp, so a dead letter without one has no duplicates.

use crate::dead_letter::{AnyDeadLetter, DeadLetterId};
use crate::group::dead_letters::index::{DeadLetterIndex, FailedRecord};

#[derive(Default)]
pub(super) struct Duplicates {
    index: DeadLetterIndex,
    /// The last sequence number that has been added or skipped, or zero.
    last: u64,
}

impl Duplicates {
    /// Returns the sequence number from which dead letters have yet to be read.
    pub(super) fn next_sequence(&self) -> u64 {
        self.last.saturating_add(1)
    }

    /// Adds the next dead letter.
    pub(super) fn add(&mut self, dead_letter: &AnyDeadLetter) {
        let id = dead_letter.id.expect("a stored dead letter has an id");

        self.insert(id, FailedRecord::of(dead_letter));
    }

    /// Leaves out the remaining dead letters up to and including a sequence number.
    pub(super) fn skip_through(&mut self, sequence: u64) {
        self.last = sequence;
    }

    fn insert(&mut self, id: DeadLetterId, record: FailedRecord) {
        if record.timestamp.is_some() {
            self.index.insert(id.0, record);
        }
        self.last = id.0;
    }

    /// Returns the dead letters of a record other than `id`.
    pub(super) fn of(&self, id: DeadLetterId, record: FailedRecord) -> Vec<DeadLetterId> {
        if record.timestamp.is_none() {
            return Vec::new();
        }
        let all = self.index.ids_of(record).into_iter().map(DeadLetterId);

        all.filter(|&other| other != id).collect()
    }

    pub(super) fn forget(&mut self, id: DeadLetterId) {
        self.index.remove(id.0);
    }

    pub(super) fn forget_before(&mut self, id: DeadLetterId) {
        self.index.remove_below(id.0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::position::Position;
    use crate::time::Timestamp;

    #[test]
    fn message_without_headers_is_no_duplicate_of_the_first_record() {
        let record = |timestamp| FailedRecord {
            position: Position {
                partition: 0,
                offset: 0,
            },
            timestamp,
        };
        let real = record(Some(Timestamp::ZERO));
        let foreign = record(None);

        let mut duplicates = Duplicates::default();
        for (id, record) in [(1, real), (2, foreign), (3, real)] {
            duplicates.insert(DeadLetterId(id), record);
        }

        assert_eq!(duplicates.of(DeadLetterId(1), real), [DeadLetterId(3)]);
        assert_eq!(duplicates.of(DeadLetterId(2), foreign), []);
    }
}
