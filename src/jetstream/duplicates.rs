//! Finding all dead letters of a record, which the server can look up only by their ids.
//!
//! A process reads the group's dead letters at its first redrive, and only the new ones at each later
//! redrive. The index can thus have ids that are already deleted. Ids are never reused, so deleting
//! one of those again changes nothing.

use super::dead_letters::DeadLetterStream;
use crate::dead_letter::DeadLetterId;
use crate::error::StorageError;
use crate::group::dead_letter_index::{DeadLetterIndex, FailedRecord};

/// The most dead letters that are in memory at once.
const PAGE_LEN: usize = 100;

#[derive(Default)]
pub(super) struct Duplicates {
    index: DeadLetterIndex,
    /// The last dead letter that has been read.
    last: Option<DeadLetterId>,
}

impl Duplicates {
    /// Reads the dead letters that are new. A call that is cancelled keeps what it has read.
    pub(super) async fn update(&mut self, stream: &DeadLetterStream) -> Result<(), StorageError> {
        // Otherwise the index would grow for as long as the process runs.
        let oldest = stream.page(None, 1).await?.first().and_then(|it| it.id);
        self.index.remove_below(oldest.map_or(0, |id| id.0));

        // The end is fixed, so that members which keep failing cannot prolong the call.
        let end = stream.last_sequence().await?;

        while self.last.is_none_or(|last| last.0 < end) {
            let page = stream.page(self.last, PAGE_LEN).await?;

            for dead_letter in &page {
                let id = dead_letter.id.expect("a listed dead letter has an id");

                self.index.insert(id.0, FailedRecord::of(dead_letter));
                self.last = Some(id);
            }
            if page.len() < PAGE_LEN {
                break;
            }
        }
        Ok(())
    }

    /// Returns the dead letters of a record other than `id`.
    pub(super) fn of(&self, id: DeadLetterId, record: FailedRecord) -> Vec<DeadLetterId> {
        let all = self.index.ids_of(record).into_iter().map(DeadLetterId);

        all.filter(|&other| other != id).collect()
    }

    pub(super) fn forget(&mut self, id: DeadLetterId) {
        self.index.remove(id.0);
    }
}
