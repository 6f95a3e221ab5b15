//! Repeating the work of a scenario, first to warm up and then to measure it.

use anyhow::Result;

use crate::callgrind::measured;

/// Calls the part of a round that counts.
pub(crate) type Measure = fn(&mut dyn FnMut());

/// The default capacity of a partition.
const CAPACITY: u64 = 8192;

/// How often a scenario repeats its work.
pub(crate) struct Rounds {
    records_per_round: u64,
    warm_up: u64,
    measured: u64,
}

impl Rounds {
    /// Returns rounds that wrap around the ring several times. The warm-up allocates all pages.
    pub(crate) fn long(records_per_round: u64) -> Self {
        Self {
            records_per_round,
            warm_up: 8 * CAPACITY / records_per_round,
            measured: 4 * CAPACITY / records_per_round,
        }
    }

    /// Returns rounds that go around the ring once to warm up, and once more to measure.
    pub(crate) fn one_lap(records_per_round: u64) -> Self {
        Self {
            records_per_round,
            warm_up: CAPACITY / records_per_round,
            measured: CAPACITY / records_per_round,
        }
    }

    /// Returns few rounds, for work that takes too long under callgrind to repeat it more often.
    pub(crate) fn short(records_per_round: u64) -> Self {
        Self {
            records_per_round,
            warm_up: 16,
            measured: 64,
        }
    }

    /// Calls `round` for each round, and returns the number of records in the measured ones.
    pub(crate) fn run(self, mut round: impl FnMut(Measure) -> Result<()>) -> Result<u64> {
        for _ in 0..self.warm_up {
            round(|work| work())?;
        }

        for _ in 0..self.measured {
            round(measured)?;
        }

        Ok(self.measured * self.records_per_round)
    }
}
