//! Whether a group's commit is stored after a record that is published for that group.
//!
//! Such a publish need not wait for its storage: if a crash loses the record, it also loses the
//! commit, so the group publishes the record again. The writer of durable topics and the owner of a
//! remote partition each have an invariant for that.

use super::graph::OutputEdge;
use crate::executor::mode::Mode;
use crate::group::GroupState;
use crate::group::current::{HandlerKind, RunningHandler};

/// Returns `true` if the caller publishes for one group only, and that group's commit is stored
/// after the record. `shares_storage` tells whether a group commits to the record's storage.
pub(crate) fn commit_follows_record(
    mode: Mode,
    output: Option<&OutputEdge>,
    handler: Option<&RunningHandler>,
    shares_storage: fn(&GroupState) -> bool,
) -> bool {
    // No commit waits for a hook or for a handler's destructor.
    if handler.is_some_and(|h| h.kind == HandlerKind::DeadLetterHook || h.is_being_dropped()) {
        return false;
    }

    let Some(output) = output else {
        // A blocking handler that drives a runtime also polls tasks which have nothing to do with it.
        let is_caller = |it: &&RunningHandler| mode == Mode::Block || it.kind == HandlerKind::Async;

        return handler
            .filter(is_caller)
            .is_some_and(|handler| shares_storage(&handler.group));
    };
    let Some(group) = output.group.upgrade() else {
        return false;
    };

    if output.group_deleted.is_cancelled() || !shares_storage(&group) {
        return false;
    }

    match handler {
        Some(handler) => handler.belongs_to(&group),
        // A result that comes after the last ack, such as a total, precedes no commit.
        None => has_records_in_progress(&group),
    }
}

fn has_records_in_progress(group: &GroupState) -> bool {
    let mut partitions = group.views();

    partitions.any(|view| view.cursor().inspect(|progress| !progress.window.is_idle()))
}
