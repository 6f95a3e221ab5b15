//! Start-time fair queuing, which chooses the priority level that a worker reads next.
//!
//! A record takes `1 / weight` units of virtual time. Each level has a start time, which is when
//! its last batch ends, and the worker reads the level with the earliest start time that has
//! records. Reading a level advances the current time to that level's start time.
//!
//! Start times are stored relative to the current time and never fall behind it. They therefore
//! cannot overflow, and a level gains no credit while it is idle.

/// The virtual time of one record at weight 1. Every weight up to 16 divides it exactly.
const UNIT: u64 = 720_720 << 28;

struct Level {
    partition: u32,
    /// The virtual time of one record.
    cost: u64,
    /// The virtual time until the level's next turn.
    start: u64,
}

pub(super) struct FairQueue {
    /// The topic's levels, ordered by start time and then by partition.
    levels: Box<[Level]>,
    /// The number of levels that the current scan has tried.
    tried: usize,
}

impl FairQueue {
    pub(super) fn new(weights: &[u32]) -> Self {
        let level = |(partition, &weight)| Level {
            partition,
            cost: UNIT / u64::from(weight),
            start: 0,
        };

        Self {
            levels: (0..).zip(weights).map(level).collect(),
            tried: 0,
        }
    }

    /// Makes the level with the earliest start time the next one.
    pub(super) fn begin_scan(&mut self) {
        self.tried = 0;
    }

    /// Returns the partition to try after the earlier ones of this scan have had no records.
    pub(super) fn next_partition(&mut self) -> u32 {
        let partition = self.levels[self.tried].partition;
        self.tried += 1;
        partition
    }

    /// Charges the level that was tried last for a batch of `len` records.
    pub(super) fn charge(&mut self, len: u64) {
        let rank = self.tried - 1;

        // Advance the current time to the start of this level.
        let now = self.levels[rank].start;
        for level in &mut self.levels {
            level.start = level.start.saturating_sub(now);
        }

        // The level's next turn begins when this batch ends.
        let level = &mut self.levels[rank];
        level.start = level.cost.saturating_mul(len);

        self.levels
            .sort_unstable_by_key(|level| (level.start, level.partition));
    }
}
