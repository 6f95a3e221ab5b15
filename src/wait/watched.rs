//! What the broker's watchdog needs from a structure that wakes only some of its waiters.

use super::sleep::Sleep;
use crate::time::Timestamp;

/// A set of waiters in which one that is woken, but never runs, could hold up the others.
pub(crate) trait Watched: Send {
    /// Wakes other waiters if the woken one has not run since the previous inspection.
    ///
    /// Returns how long the watchdog may sleep unless it is woken, or `None` if it can stop
    /// watching.
    fn inspect(&self, now: Timestamp) -> Option<Sleep>;
}
