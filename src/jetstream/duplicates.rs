//! Finding all dead letters of a record, which the server can look up only by their ids.
//!
//! A process reads the group's dead letters at its first redrive, and only the new ones at each later
//! redrive. The index can thus have ids that are already deleted. Ids are never reused, so deleting
//! one of those again changes nothing.

use crate::dead_letter::{AnyDeadLetter, DeadLetterId};
use crate::group::dead_letter_index::{DeadLetterIndex, FailedRecord};

#[derive(Default)]
pub(super) struct Duplicates {
    index: DeadLetterIndex,
    last: Option<DeadLetterId>,
}

impl Duplicates {
    /// Returns the last dead letter that has been added.
    pub(super) fn last(&self) -> Option<DeadLetterId> {
        self.last
    }

    /// Adds the dead letters that follow the [last](Self::last) one.
    pub(super) fn add(&mut self, page: &[AnyDeadLetter]) {
        for dead_letter in page {
            let id = dead_letter.id.expect("a listed dead letter has an id");

            self.index.insert(id.0, FailedRecord::of(dead_letter));
            self.last = Some(id);
        }
    }

    /// Returns the dead letters of a record other than `id`.
    pub(super) fn of(&self, id: DeadLetterId, record: FailedRecord) -> Vec<DeadLetterId> {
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
