//! What a backend can read of a group in one partition.

use std::ops::Range;

use crate::delivery::checkpoint::Checkpoint;
use crate::delivery::progress::Progress;
use crate::delivery::window::{Version, WaitingRecord};

/// A group's state in one partition. It does not change while it is borrowed.
#[derive(Clone, Copy)]
pub(crate) struct PartitionState<'a>(pub(super) &'a Progress);

impl PartitionState<'_> {
    // The partition as a whole.

    pub(crate) fn checkpoint(&self) -> Checkpoint {
        self.0.checkpoint()
    }

    pub(crate) fn version(&self) -> Version {
        self.0.window.version()
    }

    /// Returns the end of the records that the group has admitted for delivery.
    pub(crate) fn admitted_end(&self) -> u64 {
        self.0.window.next()
    }

    /// Returns `true` if no delivery is in flight.
    pub(crate) fn is_idle(&self) -> bool {
        self.0.window.is_idle()
    }

    /// Returns the records that the group may still deliver: those in some ranges, and all from an
    /// end on.
    pub(crate) fn needed_records(&self) -> (Vec<Range<u64>>, u64) {
        let end = self.0.accepted_end();

        (self.0.needed_records(end), end)
    }

    /// Returns the offsets of the retry queue, in order.
    pub(crate) fn retry_queue(&self) -> impl Iterator<Item = u64> {
        self.0.window.retry_queue_offsets(0)
    }

    /// Returns what [`set_full`](super::PartitionHandle::set_full) has last told the group.
    pub(crate) fn is_full(&self) -> bool {
        self.0.window.is_backend_full()
    }

    // One record.

    pub(crate) fn is_settled(&self, offset: u64) -> bool {
        let window = &self.0.window;

        offset < window.committed() || window.is_done(offset)
    }

    pub(crate) fn is_in_progress(&self, offset: u64) -> bool {
        self.0.window.is_in_progress(offset)
    }

    pub(crate) fn is_in_retry_queue(&self, offset: u64) -> bool {
        self.0.window.is_in_retry_queue(offset)
    }

    pub(crate) fn is_redriven(&self, offset: u64) -> bool {
        self.0.window.is_redriven(offset)
    }

    /// Returns zero for a record that is settled.
    pub(crate) fn failed_attempts(&self, offset: u64) -> u32 {
        self.0.window.failed_attempts(offset)
    }

    /// Returns what a checkpoint stores about a record that waits for a retry or for its key.
    pub(crate) fn waiting_record(&self, offset: u64) -> Option<WaitingRecord> {
        self.0.window.waiting_record(offset)
    }
}
