//! When the ticks of one partition are due.

use std::time::Duration;

use crate::time::Timestamp;

#[derive(Clone)]
pub(in crate::driver) struct Ticks {
    period: Duration,
    /// When the next tick is due.
    pub(in crate::driver) due: Timestamp,
    /// Whether the last batch was a tick. Records then go first, so that a tick which takes longer than
    /// its period cannot starve them.
    pub(in crate::driver) was_last: bool,
}

impl Ticks {
    pub(super) fn new(period: Duration, now: Timestamp) -> Self {
        Self {
            period,
            due: now.saturating_add(period),
            was_last: false,
        }
    }

    /// Moves on from the tick that is due. The rate is fixed, so a late tick does not delay the next
    /// one. A member that has missed a whole period starts again from `now`.
    pub(in crate::driver) fn advance(&mut self, now: Timestamp) {
        self.due = self.due.saturating_add(self.period);

        if self.due <= now {
            self.due = now.saturating_add(self.period);
        }
    }
}
