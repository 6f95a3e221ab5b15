//! Saving and restoring a group's progress, for backends that keep it outside the process.

use super::progress::Progress;
use super::withheld::Withheld;

/// The state from which a group can resume after a restart.
#[derive(Clone)]
pub(crate) struct Checkpoint {
    /// The offset at which the group was created.
    pub(crate) start: u64,
    pub(crate) committed: u64,
    /// The number of lost records just before `committed` that no delivery has reported.
    pub(crate) unreported: u64,
    pub(crate) withheld: Withheld,
}

impl Checkpoint {
    /// Returns the offset to resume at. A group that resumes before a gap finds it again.
    pub(crate) fn offset(&self) -> u64 {
        self.committed.saturating_sub(self.unreported)
    }
}

impl Progress {
    pub(crate) fn checkpoint(&self) -> Checkpoint {
        let committed = self.window.committed();

        Checkpoint {
            start: self.start,
            committed,
            unreported: self.intake.gap_to_find_again(committed),
            withheld: self.withheld.clone(),
        }
    }

    /// Sets which records before the start are withheld, because the group resumes from a stored
    /// offset.
    pub(crate) fn resume_withheld(&mut self, mut withheld: Withheld) {
        withheld.truncate(self.start);
        self.withheld = withheld;
    }

    /// Withholds every committed record below `end`, which frees the memory of the ranges among
    /// them.
    pub(crate) fn withhold_below(&mut self, end: u64) {
        self.withheld.insert_below(end.min(self.window.committed()));
    }

    /// Moves to `offset` as [`seek`](Self::seek) does, when another process has settled or will
    /// settle the records in between.
    ///
    /// Those records are not this process's work, so this adjusts `start` instead of the counters.
    /// Only a move back by more than `start` counts as replayed.
    pub(crate) fn relocate(&mut self, offset: u64) {
        let before = self.window.counters;
        self.seek(offset, true);

        let passed = self.window.counters.acked - before.acked;
        let replayed = self.window.counters.replayed - before.replayed;
        let start = self.start + passed;

        self.start = start.saturating_sub(replayed);
        self.window.counters = before;
        self.window.counters.replayed += replayed.saturating_sub(start);
    }
}
