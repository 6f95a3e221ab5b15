//! A backend's access to a running group.

use std::ops::Range;

use super::state::PartitionState;
use crate::delivery::checkpoint::Checkpoint;
use crate::delivery::cursor::{Cursor, Effects};
use crate::delivery::intake::SkipReason;
use crate::delivery::progress::Progress;
use crate::delivery::window::WaitingRecord;
use crate::group::{GroupState, PartitionView};
use crate::ring::GatingSequence;

/// A running group in one partition.
///
/// The closures that its methods take run under the partition's lock, so they must not run user
/// code. The methods that change the group can drop payloads, so their caller must hold no lock.
#[derive(Clone, Copy)]
pub(crate) struct PartitionHandle<'a> {
    view: PartitionView<'a>,
}

impl<'a> PartitionHandle<'a> {
    pub(crate) fn new(group: &'a GroupState, index: u32) -> Self {
        let view = group.partition(index);
        Self { view }
    }

    fn cursor(self) -> &'a Cursor {
        self.view.cursor()
    }

    /// Reads the group's state, without forcing a member off the fast path.
    pub(crate) fn read<R>(self, read: impl FnOnce(PartitionState<'_>) -> R) -> R {
        self.cursor()
            .inspect(|progress| read(PartitionState(progress)))
    }

    pub(crate) fn checkpoint(self) -> Checkpoint {
        self.cursor().inspect(Progress::checkpoint)
    }

    /// Returns the latest committed offset, as [`GatingSequence::synchronize`] does.
    pub(crate) fn synchronize(self) -> u64 {
        self.cursor().synchronize()
    }

    /// Returns `true` if the record is below the high watermark.
    pub(crate) fn is_available(self, offset: u64) -> bool {
        !self.view.upstream().is_unstored(offset)
    }

    /// Returns the length of the longest chain of groups that this one runs after.
    pub(crate) fn depth(self) -> usize {
        self.cursor().depth()
    }

    /// Returns `true` if a stage has run after the group in this process.
    pub(crate) fn has_stages(self) -> bool {
        self.cursor().has_stages()
    }

    /// Returns `true` if a new checkpoint would differ from `saved`. `read` returns the offset of a
    /// gating sequence, with the ordering that the caller needs.
    pub(crate) fn has_changed(self, saved: &Checkpoint, read: fn(&GatingSequence) -> u64) -> bool {
        let cursor = self.cursor();

        // Stored records have no copies, so the sequence is never ahead of the committed offset.
        if read(cursor.sequence()) != saved.committed {
            return true;
        }

        let has_new_version = match cursor.version() {
            Some(current) => current != saved.version,
            // The cursor is on the fast path, but may have replayed up to the stored offset since
            // the last save.
            None => self.checkpoint().version.changes() != saved.version.changes(),
        };
        if has_new_version {
            return true;
        }

        // A gap can pass to a later record, which moves the offset to resume at and commits nothing.
        saved.unreported > 0 && self.checkpoint().unreported != saved.unreported
    }

    /// Makes the group skip records that storage has lost, unless `is_current` returns `false`. The
    /// group must have admitted all earlier records.
    pub(crate) fn skip_lost(self, offsets: Range<u64>, is_current: impl FnOnce() -> bool) {
        self.view.update(|progress| {
            if is_current() {
                progress.skip(offsets, SkipReason::RemovedByServer);
            }
        });
    }

    /// Tells the group whether the backend has no room for the payloads of more waiting records.
    pub(crate) fn set_full(self, is_full: impl FnOnce() -> bool) {
        self.view.update(|progress| {
            progress.window.set_backend_full(is_full());
        });

        // A close may now have nothing left to wait for.
        self.view.log().fence_and_wake_commit_waiters();
    }

    /// Makes the group withhold all records below `end` from its stages, as one range.
    pub(crate) fn withhold_below(self, end: u64) {
        self.view.update(|progress| progress.withhold_below(end));
    }

    /// Makes the group forget which records below `end` it withholds from its stages.
    pub(crate) fn forget_withheld_below(self, end: u64) {
        self.view
            .update(|progress| progress.forget_withheld_below(end));
    }

    /// Runs no user code. The caller must apply the effects without holding a lock.
    fn take_changes(self, is_first: bool) -> (PartitionChanges, Effects) {
        // An update would force a healthy member off the fast path.
        let unchanged = self.cursor().inspect(|progress| {
            let has_unsaved = progress.window.has_unsaved();

            (!has_unsaved).then(|| PartitionChanges::read(progress, Vec::new(), is_first))
        });

        match unchanged {
            Some(changes) => (changes, Effects::default()),
            None => self.cursor().update(|progress| {
                let unsaved = progress.window.take_unsaved();
                PartitionChanges::read(progress, unsaved, is_first)
            }),
        }
    }
}

/// A group's checkpoint in one partition, and the changes of its retry queue since the last one.
pub(crate) struct PartitionChanges {
    pub(crate) checkpoint: Checkpoint,
    pub(crate) queue_len: u64,
    /// The records that have changed. `None` stands for one that has left the queue.
    pub(crate) unsaved: Vec<(u64, Option<WaitingRecord>)>,
}

impl PartitionChanges {
    fn read(progress: &Progress, mut offsets: Vec<u64>, is_first: bool) -> Self {
        let window = &progress.window;
        if is_first {
            offsets = window.retry_queue_offsets(0).collect();
        }

        let describe = |offset| {
            let record = window.waiting_record(offset);
            (offset, record.filter(|_| window.is_in_retry_queue(offset)))
        };
        Self {
            checkpoint: progress.checkpoint(),
            queue_len: window.waiting(),
            unsaved: offsets.into_iter().map(describe).collect(),
        }
    }
}

/// Reads each partition of a group, and then calls `read_dead_letters`. The group adds no
/// dead letter in between, so none is read whose record has been read as unsettled.
///
/// The first result has the whole retry queues. A later one has only their changes, so the caller
/// must have saved the previous one. The caller must hold no lock.
pub(crate) fn take_changes<D>(
    group: &GroupState,
    is_first: bool,
    read_dead_letters: impl FnOnce() -> D,
) -> (Vec<PartitionChanges>, D) {
    let guard = group.checkpoint_lock.lock();
    let mut taken = Vec::new();
    for partition in group.partitions() {
        taken.push(PartitionHandle::new(group, partition).take_changes(is_first));
    }
    let dead_letters = read_dead_letters();
    drop(guard);

    let mut partitions = Vec::new();
    for (partition, (changes, effects)) in (0..).zip(taken) {
        group.partition(partition).apply(effects);
        partitions.push(changes);
    }

    (partitions, dead_letters)
}
