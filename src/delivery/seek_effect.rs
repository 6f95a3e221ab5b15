//! The records that a seek passes over and repeats. The seek itself and its plan both use this.

use std::ops::Range;

use super::progress::Progress;
#[cfg(feature = "admin")]
use crate::policy::seek_plan::PartitionSeek;

pub(super) struct SeekEffect {
    /// The part of each run of unsettled records that is below the target. It may be empty.
    pub(super) passed: Vec<Range<u64>>,
    /// The number of settled records from the target on.
    pub(super) replayed: u64,
}

impl SeekEffect {
    pub(super) fn count_passed(&self) -> u64 {
        self.passed.iter().map(|run| run.end - run.start).sum()
    }
}

impl Progress {
    /// Returns the effect that [`seek_and_keep`](Self::seek_and_keep) would have now.
    pub(super) fn seek_effect(&self, requested: u64, offset: u64) -> SeekEffect {
        let end = self.accepted_end().max(offset);
        let mut passed = Vec::new();
        let mut ahead = 0;

        for unsettled in self.needed_records(end) {
            let first = unsettled.start;
            if (requested..offset).contains(&first) && self.window.copy_of(first).is_some() {
                continue;
            }

            let split = offset.clamp(unsettled.start, unsettled.end);
            passed.push(unsettled.start..split);
            ahead += unsettled.end - split;
        }

        SeekEffect {
            passed,
            replayed: end - offset - ahead,
        }
    }

    /// Describes what [`seek_and_keep`](Self::seek_and_keep) would do now.
    #[cfg(feature = "admin")]
    pub(crate) fn plan_seek(&self, partition: u32, requested: u64, offset: u64) -> PartitionSeek {
        let effect = self.seek_effect(requested, offset);

        PartitionSeek {
            partition,
            committed: self.window.committed(),
            offset,
            skipped: effect.count_passed(),
            replayed: effect.replayed,
            cancelled_redrives: self.window.unsettled_redrives(),
            keep_from: requested,
        }
    }

    /// Does what [`seek_and_keep`](Self::seek_and_keep) does to the records below `offset` and to
    /// the redriven ones, and returns how many it has skipped. The later records stay as they are.
    #[cfg(feature = "admin")]
    pub(crate) fn skip_below(&mut self, requested: u64, offset: u64) -> u64 {
        self.window.fence_and_cancel_redrives();

        for offsets in self.seek_effect(requested, offset).passed {
            self.window.fence(offsets.clone());
            self.withhold(offsets);
        }

        let skipped = self.intake.skip_below(&mut self.window, requested, offset);
        self.debug_assert_invariants();
        skipped
    }
}
