//! Lending the spinning part of a wait to a loop that polls more cheaply than the wait's check does.

use super::spin::{Spin, WaitHistory};
use super::strategy::WaitStrategy;
use crate::time::{Clock, Timestamp};

/// The most pauses between two checks of the wait, which take some tens of microseconds.
const PAUSES_PER_CHECK: u32 = if cfg!(ringlog_loom) { 1 } else { 1024 };

/// Lets a caller spin in a loop of its own, between two checks of its wait. It never yields or parks.
pub(crate) struct Spinner<'a> {
    spin: &'a mut Spin,
    history: &'a mut WaitHistory,
    clock: &'a dyn Clock,
    /// When the wait must check again.
    until: Timestamp,
    remaining_pauses: u32,
    is_used: bool,
}

impl<'a> Spinner<'a> {
    #[inline]
    pub(super) fn new(
        spin: &'a mut Spin,
        history: &'a mut WaitHistory,
        clock: &'a dyn Clock,
        until: Timestamp,
    ) -> Self {
        Self {
            spin,
            history,
            clock,
            until,
            remaining_pauses: PAUSES_PER_CHECK,
            is_used: false,
        }
    }

    /// Waits between two polls. Returns `false` instead if the caller must return to the wait.
    // A call would lengthen the time between two polls.
    #[inline(always)]
    pub(crate) fn pause(&mut self) -> bool {
        let is_due = self.until != Timestamp::MAX && self.clock.now() >= self.until;
        if is_due || self.remaining_pauses == 0 || !self.spin.is_spinning(self.history) {
            return false;
        }

        self.remaining_pauses -= 1;
        self.is_used = true;
        self.spin.spin_once();
        true
    }

    #[inline]
    pub(crate) fn strategy(&self) -> WaitStrategy {
        self.spin.strategy
    }

    /// Restarts the spin, because the caller has found what it was waiting for and has dealt with it.
    #[inline]
    pub(crate) fn begin_next_wait(&mut self) {
        self.spin.begin_next(self.history);
        self.remaining_pauses = PAUSES_PER_CHECK;
        self.is_used = true;
    }

    /// Returns `true` if the caller has paused or has found something.
    #[inline]
    pub(super) fn is_used(&self) -> bool {
        self.is_used
    }
}
