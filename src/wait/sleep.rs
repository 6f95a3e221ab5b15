//! How long a waiter may sleep.

use std::time::Duration;

use crate::time::Timestamp;

/// When a waiter must check its condition again even if nothing wakes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sleep {
    /// A time on the broker's clock, or [`Timestamp::MAX`] if there is none.
    pub until: Timestamp,
    pub(crate) recheck: Recheck,
}

/// Whether a waiter must look for a change that nothing reports. `Soon` compares as less than
/// `Never`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Recheck {
    /// After [`Sleep::RECHECK_INTERVAL`] of real time.
    Soon,
    Never,
}

impl Recheck {
    pub(crate) fn soon_if(is_needed: bool) -> Self {
        if is_needed { Self::Soon } else { Self::Never }
    }
}

impl Sleep {
    /// The interval that [`recheck_after`](Self::recheck_after) returns.
    pub const RECHECK_INTERVAL: Duration = Duration::from_millis(1);

    pub(crate) const UNTIL_WOKEN: Self = Self::until(Timestamp::MAX);

    pub(crate) const fn until(until: Timestamp) -> Self {
        Self {
            until,
            recheck: Recheck::Never,
        }
    }

    /// Returns the longest sleep in real time, if the condition can change without a wake-up. For
    /// example, a publish may be in progress that began too early to notice the waiter.
    pub fn recheck_after(self) -> Option<Duration> {
        match self.recheck {
            Recheck::Soon => Some(Self::RECHECK_INTERVAL),
            Recheck::Never => None,
        }
    }

    pub(crate) fn needs_recheck(self) -> bool {
        self.recheck != Recheck::Never
    }

    /// Returns a sleep that also ends when `recheck` is due.
    pub(crate) fn with_recheck(self, recheck: Recheck) -> Self {
        Self {
            until: self.until,
            recheck: self.recheck.min(recheck),
        }
    }

    /// Returns the sleep that ends as soon as either of the two does.
    pub(crate) fn earlier(self, other: Self) -> Self {
        Self {
            until: self.until.min(other.until),
            recheck: self.recheck.min(other.recheck),
        }
    }
}
