//! The model's rules for a partition in which every delivery fails.

/// The length of a period, in milliseconds.
const PERIOD: u64 = 1000;

/// What has happened in a partition since its last ack or seek.
#[derive(Clone, Default)]
pub(super) struct Throttle {
    pub(super) failures: usize,
    period_end: u64,
    /// The number of records that have used the budget of the last period.
    used: usize,
}

impl Throttle {
    /// Returns how many records that have never failed may be delivered now.
    pub(super) fn budget(&self, max_in_flight: usize, now: u64) -> usize {
        if self.failures < max_in_flight {
            usize::MAX
        } else if now >= self.period_end {
            max_in_flight
        } else {
            max_in_flight - self.used
        }
    }

    /// Counts a delivery whose first record has never failed. Returns `true` if it begins a period
    /// after the budget of an earlier one was used up.
    pub(super) fn charge(&mut self, len: usize, max_in_flight: usize, now: u64) -> bool {
        if self.failures < max_in_flight {
            return false;
        }
        if now < self.period_end {
            self.used += len;
            return false;
        }

        let was_used_up = self.used == max_in_flight;
        self.period_end = now + PERIOD;
        self.used = len;
        was_used_up
    }

    /// Returns the end of the current period, if its budget is used up.
    pub(super) fn closed_until(&self, max_in_flight: usize, now: u64) -> Option<u64> {
        (self.budget(max_in_flight, now) == 0).then_some(self.period_end)
    }
}
