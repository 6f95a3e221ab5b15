//! Returning the records of dead letters to the group's members.
//!
//! # Protocol
//!
//! 1. Without a lock, the caller makes a record from the dead letter's payload, and runs the filter
//!    and the key function on it.
//! 2. Under the cursor's lock, the record enters the retry queue. The dead letter stays as it is.
//! 3. The critical section that acknowledges the record, or gives it a new dead letter, also removes
//!    the old one. An ack also removes the record's other dead letters, which the caller has
//!    [indexed](super::index) before step 1. A remote group leaves all of that to the
//!    backend, which first waits for the record's outputs.
//!
//! So whatever cancels a redrive has nothing to undo, and a drain that sees no redriven record also
//! sees the dead letters as they are afterwards.

use std::mem;
use std::sync::Arc;
use std::task::Waker;

use super::index::FailedRecord;
use super::queue::SettledRedrive;
use crate::backend_kind::BackendKind;
use crate::dead_letter::{AnyDeadLetter, DeadLetterId};
use crate::delivery::progress::Progress;
use crate::delivery::source::{KeyHashes, Redriven};
use crate::delivery::window::{RecordCopy, RedrivenRecord};
use crate::error::Error;
use crate::group::state::{GroupState, PartitionView};
use crate::position::Position;
use crate::ring::{CopiedRecords, Reader};
use crate::stats::redrive::RedriveRefusal;
use crate::sync::unwind;
use crate::wait::Sleep;

/// The result of step 1.
pub(crate) struct PreparedRedrive {
    partition: u32,
    record: RedrivenRecord,
}

impl PartitionView<'_> {
    /// Returns the number of the partition's redriven records that are not settled again yet.
    pub(crate) fn unsettled_redrives(self) -> u64 {
        self.cursor()
            .inspect(|progress| progress.window.unsettled_redrives())
    }
}

impl GroupState {
    /// Takes step 1, which runs user code. `records` has the payload, if it could be copied.
    pub(crate) fn prepare_redrive(
        &self,
        dead_letter: AnyDeadLetter,
        records: Option<CopiedRecords>,
    ) -> Result<PreparedRedrive, RedriveRefusal> {
        let Position { partition, offset } = dead_letter.position();
        let records = Arc::new(records.ok_or(RedriveRefusal::NoPayload)?);

        // Any client of a server can write a dead letter.
        if self.check_partition(partition).is_err() {
            return Err(RedriveRefusal::NotSettled);
        }

        let view = self.partition(partition);
        let mut reader = Reader::new(view.log().ring().clone());
        reader.set_substitutes(records.clone());
        reader
            .fetch_substitute(offset, &records)
            .ok_or(RedriveRefusal::NoPayload)?;

        // The record may have become a dead letter before the filter had accepted it.
        if view.filter().is_some_and(|filter| !filter.accepts(&reader)) {
            return Err(RedriveRefusal::Filtered);
        }

        let mut key = None;
        if let Some(hash_keys) = &self.settings.hash_keys {
            let mut keys = KeyHashes::default();
            hash_keys(&reader, &mut keys);
            key = Some(*keys.hashes.first().ok_or(RedriveRefusal::Filtered)?);
        }

        let describe_key = self.settings.describe_key.as_ref();
        let record = RedrivenRecord {
            offset,
            key,
            key_name: describe_key.and_then(|describe| describe(&reader, offset)),
            copy: RecordCopy {
                timestamp: records.timestamp(offset),
                payload: Arc::new(Redriven {
                    records,
                    dead_letter,
                }),
            },
        };
        Ok(PreparedRedrive { partition, record })
    }

    /// Copies the payload of a dead letter with the group's copy function.
    pub(crate) fn copy_to_record(&self, dead_letter: &AnyDeadLetter) -> Option<CopiedRecords> {
        let copy = &self.settings.dead_letters.copy_to_record;

        unwind::contain(|| copy(dead_letter)).flatten()
    }

    /// Returns `false` if the group delivers no new records any more.
    pub(crate) fn accepts_redrives(&self) -> bool {
        let accepts = |progress: &Progress| progress.window.accepts_redrives();

        self.views()
            .any(|partition| partition.cursor().inspect(accepts))
    }

    /// Says why the group cannot redrive while `stage` runs after it, and what to do instead.
    pub(crate) fn explain_no_redrive(&self, stage: &str) -> String {
        format!(
            "group `{stage}` runs after `{}`, and would never receive the records. You can publish \
             their payloads again and then delete the dead letters, but every group of the topic \
             receives the new records, even one that has processed the old ones",
            self.name
        )
    }

    /// Takes step 2. Fails if the group delivers no new records any more.
    pub(crate) fn start_redrive(
        &self,
        redrive: &PreparedRedrive,
    ) -> Result<Result<(), RedriveRefusal>, Error> {
        let PreparedRedrive { partition, record } = redrive;
        let view = self.partition(*partition);
        let id = id_of(&record.copy);

        // A record that the group has lost is settled, even if no member has noticed that yet.
        view.trim();

        view.update(|progress| {
            if !progress.window.accepts_redrives() {
                return Err(Error::Closed);
            }

            // An earlier redrive of the dead letter may be running, or may just have finished.
            if progress.window.redriven_copy(record.offset).map(id_of) == Some(id) {
                return Ok(Ok(()));
            }
            if self.owns_dead_letters() && !self.dead_letters.contains(id) {
                return Ok(Err(RedriveRefusal::NotFound));
            }
            if !progress.can_redrive(record.offset) {
                return Ok(Err(RedriveRefusal::NotSettled));
            }

            progress.redrive(record);
            Ok(Ok(()))
        })
    }

    /// Returns `false` if a server has the dead letters, and the queue only those on their way there.
    pub(super) fn owns_dead_letters(&self) -> bool {
        self.topic.backend != BackendKind::JetStream
    }

    /// Returns the number of redriven records that are not settled again yet.
    pub(crate) fn unsettled_redrives(&self) -> u64 {
        self.views().map(PartitionView::unsettled_redrives).sum()
    }

    /// Returns the number of redriven records that have ever been acknowledged.
    pub(crate) fn acked_redrives(&self) -> u64 {
        let count = |progress: &Progress| progress.window.acked_redrives();

        self.views().map(|p| p.cursor().inspect(count)).sum()
    }
}

impl PartitionView<'_> {
    /// Returns `true` if step 2 would accept a record now.
    pub(crate) fn can_redrive(self, offset: u64) -> bool {
        self.cursor()
            .inspect(|progress| progress.window.accepts_redrives() && progress.can_redrive(offset))
    }

    /// Takes step 3 for the redriven records that have just been acknowledged, and returns their
    /// dead letters in memory. Returns `None` if there is no such record.
    #[cold]
    pub(in crate::group) fn remove_acked_dead_letters(
        self,
        progress: &mut Progress,
    ) -> Option<Vec<AnyDeadLetter>> {
        let acked = progress.window.take_acked_redriven();

        let mut removed = Vec::new();
        for copy in &acked {
            if self.group.owns_dead_letters() {
                let record = FailedRecord::of(dead_letter_of(copy));
                removed.extend(self.group.dead_letters.remove_redriven(record));
            } else {
                self.group.partitions[self.index as usize]
                    .settled_redrives
                    .lock()
                    .push(SettledRedrive::Acked(id_of(copy)));
            }
        }
        (!acked.is_empty()).then_some(removed)
    }

    /// Wakes the drains and the storage, because the end of a redrive moves no offset.
    pub(in crate::group) fn after_redrive(self) {
        self.log().fence_and_wake_commit_waiters();
    }

    /// Returns the dead letters on a server whose records have been settled again since the last
    /// call.
    pub(crate) fn take_settled_redrives(self) -> Vec<SettledRedrive> {
        mem::take(
            &mut self.group.partitions[self.index as usize]
                .settled_redrives
                .lock(),
        )
    }

    /// Returns a condition for a wait. It holds when the partition has no redriven record, or the
    /// group is deleted, or `give_up` returns `true`.
    pub(crate) fn redrive_condition(
        self,
        give_up: impl Fn() -> bool,
    ) -> impl FnMut(Option<&Waker>) -> Result<(), Sleep> {
        let mut registration = None;

        move |waker| {
            self.log().check_commits(&mut registration, waker, |_| {
                let has_redriven = self.cursor().has_redriven();

                if !has_redriven || self.group.deleted.is_cancelled() || give_up() {
                    Ok(())
                } else {
                    Err(Sleep::UNTIL_WOKEN)
                }
            })
        }
    }
}

fn dead_letter_of(copy: &RecordCopy) -> &AnyDeadLetter {
    let redriven = Redriven::of(copy).expect("the record is redriven");

    &redriven.dead_letter
}

fn id_of(copy: &RecordCopy) -> DeadLetterId {
    let id = dead_letter_of(copy).id;

    id.expect("a stored dead letter has an id")
}
