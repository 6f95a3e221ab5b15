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

/// A topic's levels, ordered by start time and then by partition. It is empty without priorities.
pub(super) struct FairQueue(Box<[Level]>);

impl FairQueue {
    pub(super) fn new(weights: &[u32]) -> Self {
        let level = |(partition, &weight)| Level {
            partition,
            cost: UNIT / u64::from(weight),
            start: 0,
        };

        Self((0..).zip(weights).map(level).collect())
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the partition to try after `rank` others have had no records.
    pub(super) fn partition(&self, rank: usize) -> u32 {
        self.0[rank].partition
    }

    /// Charges the level at `rank` for a batch of `len` records.
    pub(super) fn charge(&mut self, rank: usize, len: u64) {
        // Advance the current time to the start of this level.
        let now = self.0[rank].start;
        for level in &mut self.0 {
            level.start = level.start.saturating_sub(now);
        }

        // The level's next turn begins when this batch ends.
        let level = &mut self.0[rank];
        level.start = level.cost.saturating_mul(len);

        self.0
            .sort_unstable_by_key(|level| (level.start, level.partition));
    }
}
