//! Lost records that a group must report to its members.

use std::mem;

/// Lost records, which need not be consecutive.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Gap {
    pub(super) count: u64,
    /// The offset after the last of them.
    pub(super) end: u64,
}

impl Gap {
    pub(super) fn add(&mut self, other: Self) {
        // An empty gap has no last record, so its end means nothing.
        if other.count == 0 {
            return;
        }

        self.count += other.count;
        self.end = self.end.max(other.end);
    }

    /// Empties the gap and returns what it had, if all of its records are below `offset`.
    pub(super) fn take_before(&mut self, offset: u64) -> Self {
        // The retry of an older record leaves the gap to a delivery that follows it.
        if offset < self.end {
            return Self::default();
        }

        mem::take(self)
    }
}
