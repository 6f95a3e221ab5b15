//! Keeps the upstream groups of a stage from forgetting while the stage is being created.
//!
//! [`withheld`](crate::delivery::withheld) describes the protocol.

use super::state::GroupState;
use crate::delivery::cursor::Cursor;

/// A guard that keeps a stage's upstream groups from forgetting which records they withhold.
pub(crate) struct HistoryGuard<'a> {
    stage: &'a GroupState,
}

impl<'a> HistoryGuard<'a> {
    pub(super) fn new(stage: &'a GroupState) -> Self {
        let history = Self { stage };
        history.for_each_upstream_cursor(Cursor::suspend_forgetting);
        history
    }

    /// Makes the upstream groups keep their history permanently, because the stage is accepted.
    pub(crate) fn keep(&self) {
        self.for_each_upstream_cursor(Cursor::keep_withheld_for_stage);
    }

    fn for_each_upstream_cursor(&self, visit: fn(&Cursor)) {
        for upstream in self.stage.settings.upstream.iter() {
            for partition in self.stage.partitions() {
                visit(upstream.partition(partition).cursor());
            }
        }
    }
}

impl Drop for HistoryGuard<'_> {
    fn drop(&mut self) {
        self.for_each_upstream_cursor(Cursor::resume_forgetting);
    }
}
