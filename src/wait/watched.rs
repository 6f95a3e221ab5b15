//! What the broker's watchdog needs from a structure that wakes only some of its waiters.

use super::sleep::Sleep;
use crate::time::Timestamp;

/// A set of waiters, of which one that has been woken could hold up the others by never running.
pub(crate) trait Watched: Send {
    /// Wakes other waiters if that one has not run since the previous inspection.
    ///
    /// Returns how long the watchdog may sleep unless it is woken, or `None` if it can stop
    /// watching.
    fn inspect(&self, now: Timestamp) -> Option<Sleep>;
}
