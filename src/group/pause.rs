//! Pausing a group, for its program or for an operator.
//!
//! A stored group has a flag for each, and delivers nothing while either is set. Any other group
//! uses only the program's flag, which an operator then sets as well.
//!
//! # Protocol
//!
//! 1. An operator's call changes the flag, and the windows follow it.
//! 2. The call flushes the topic. The flag is part of the group's checkpoint, so the flush stores it.
//! 3. A group that is restored gets its stored flag before it can have a member.
//!
//! # Invariants
//!
//! 1. Only an operator changes the operator's flag. A program or a close that pauses or resumes the
//!    group therefore neither stores a pause nor ends a stored one.
//! 2. If an operator's call succeeds, its flag or a later one is on disk.

use super::state::GroupState;
use crate::sync::atomic::Ordering::Relaxed;

impl GroupState {
    pub(crate) fn is_paused(&self) -> bool {
        self.paused.load(Relaxed) || self.is_paused_by_operator()
    }

    /// The writer reads this after it has taken the request of step 2, which orders the two.
    pub(crate) fn is_paused_by_operator(&self) -> bool {
        self.paused_by_operator.load(Relaxed)
    }

    /// Sets the program's flag.
    pub(crate) fn set_paused(&self, paused: bool) {
        self.paused.store(paused, Relaxed);
        self.apply_pause();
    }

    /// Takes step 1 or 3 in a stored group.
    pub(crate) fn set_paused_by_operator(&self, paused: bool) {
        self.paused_by_operator.store(paused, Relaxed);
        self.apply_pause();
    }

    fn apply_pause(&self) {
        for partition in self.views() {
            // Reading the flags under each lock makes concurrent calls agree on the final state.
            partition.update(|progress| progress.window.set_paused(self.is_paused()));
        }

        // Publishers wait for a halted group only while it is paused.
        if self.settings.window.halts_on_failure {
            self.topic.fence_and_wake_commit_waiters();
        }
    }
}
