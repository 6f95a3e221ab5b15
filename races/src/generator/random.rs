//! Random choices with weights.

use std::ops::RangeInclusive;

use fastrand::Rng;

pub(super) struct Random(Rng);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(Rng::with_seed(seed))
    }

    pub(super) fn bits(&mut self) -> u64 {
        self.0.u64(..)
    }

    pub(super) fn among(&mut self, numbers: RangeInclusive<usize>) -> usize {
        // The result must not depend on the width of `usize`.
        self.0.u32(*numbers.start() as u32..=*numbers.end() as u32) as usize
    }

    /// Returns `true` in `chance` of 100 calls.
    pub(super) fn percent(&mut self, chance: u32) -> bool {
        self.0.u32(..100) < chance
    }

    /// Returns one of the choices, with a probability in proportion to its weight.
    pub(super) fn pick<T: Copy>(&mut self, choices: &[(u32, T)]) -> T {
        let total: u32 = choices.iter().map(|&(weight, _)| weight).sum();
        let mut left = self.0.u32(..total);

        for &(weight, choice) in choices {
            if left < weight {
                return choice;
            }
            left -= weight;
        }
        unreachable!("the number is below the total")
    }
}

/// Returns the weight of a choice that exists only under a condition.
pub(super) fn when(condition: bool, weight: u32) -> u32 {
    if condition { weight } else { 0 }
}
