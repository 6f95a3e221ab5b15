//! Halting at a failure instead of retrying, which only partition order allows.
//!
//! A Halted record is one that waits for a retry which only an operator can make due. No later
//! record overtakes it, and the committed offset, which gates publishers and stages, cannot pass it.
//! A checkpoint has its attempts and its error but no due time, so a restart delivers it again.
//!
//! # Invariant
//!
//! At most one record is Halted, and the window's error is that of its failure.

use std::sync::Arc;

use super::Window;
use super::failures::LastError;
use super::spans::{Class, State};

impl Window {
    /// Halts at a record that has just failed, and is Pending again.
    pub(super) fn halt_at(&mut self, offset: u64) {
        // A member can still fail records that it had received before the Halted one.
        if let Some(later) = self.halted_offset() {
            debug_assert!(later > offset, "a failure releases the later records");
            self.spans.set_state(Class::Pending, later, State::Pending);
        }

        self.spans.set_state(Class::Pending, offset, State::Halted);
    }

    #[cold]
    pub(crate) fn halted_offset(&self) -> Option<u64> {
        if !self.config.halts_on_failure {
            return None;
        }

        let mut waiting = self.spans.of_class(Class::Pending);
        let halted = waiting.find(|span| span.state == State::Halted)?;

        Some(halted.offsets.start)
    }

    /// Returns the offset and the error of the Halted record, if there is one.
    pub(crate) fn halt(&self) -> Option<(u64, Arc<LastError>)> {
        let offset = self.halted_offset()?;
        let error = self.failures.as_ref()?.error_in_window.clone()?;

        Some((offset, error))
    }
}
