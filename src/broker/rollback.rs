//! Undoing a step after an error or a panic.

/// Calls a function when it is dropped, unless it has been cancelled.
pub(super) struct Rollback<F: FnOnce()>(pub(super) Option<F>);

impl<F: FnOnce()> Rollback<F> {
    pub(super) fn cancel(mut self) {
        self.0 = None;
    }
}

impl<F: FnOnce()> Drop for Rollback<F> {
    fn drop(&mut self) {
        if let Some(undo) = self.0.take() {
            undo();
        }
    }
}
