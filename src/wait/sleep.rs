//! How long a waiter may sleep.

use std::time::{Duration, Instant};

use crate::time::Timestamp;

/// When a waiter must check its condition again even if nothing wakes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sleep {
    /// A time on the broker's clock, or [`Timestamp::MAX`] if there is none.
    pub until: Timestamp,
    /// Whether to check again after [`Sleep::RECHECK_INTERVAL`] of real time. This is set if the
    /// condition can change without a wake-up. For example, a publish may be in progress that began
    /// too early to notice the waiter.
    pub recheck: bool,
}

impl Sleep {
    /// The longest sleep while [`recheck`](Self::recheck) is set.
    pub const RECHECK_INTERVAL: Duration = Duration::from_millis(1);

    pub(crate) const UNTIL_WOKEN: Self = Self::until(Timestamp::MAX);

    pub(crate) const UNTIL_RECHECK: Self = Self {
        recheck: true,
        ..Self::UNTIL_WOKEN
    };

    pub(crate) const fn until(until: Timestamp) -> Self {
        Self {
            until,
            recheck: false,
        }
    }

    /// Returns the real time of a recheck that is requested now.
    pub(crate) fn next_recheck() -> Instant {
        // A model must repeat exactly, so there a recheck is due at once.
        if cfg!(ringlog_loom) {
            return Instant::now();
        }

        Instant::now() + Self::RECHECK_INTERVAL
    }

    /// Returns the sleep that ends as soon as either of the two does.
    pub(crate) fn earlier(self, other: Self) -> Self {
        Self {
            until: self.until.min(other.until),
            recheck: self.recheck || other.recheck,
        }
    }
}
