//! Finding the groups whose result a publish may be.
//!
//! The commits of a remote group wait for the publishes that may be the results of its records. A
//! publish in a handler is normally the result of that handler's group alone. These cases differ:
//!
//! - A dead-letter hook works for its group, wherever it is called.
//! - The code that calls `Batch::process` can hold the records of other groups too.
//! - A handler can receive or settle the records of another group, as in a join. That group then
//!   [shares its results](GroupState::shares_results).

use std::ptr;
use std::sync::Weak;

use super::current::running_handlers;
use crate::group::GroupState;
use crate::group::deadlock::{RunningHandler, groups_in_hook};

type Groups = Vec<Weak<GroupState>>;

/// The groups on whose behalf a thread publishes.
pub(crate) struct Publishers {
    /// The groups whose handlers or hooks are running, or whose output is used.
    pub(crate) groups: Groups,
    /// Whether the thread may also hold the records of any other group.
    pub(crate) may_hold_others: bool,
}

impl Publishers {
    /// `output` is the group whose output the caller is using.
    pub(crate) fn of_caller(output: Option<&Weak<GroupState>>) -> Self {
        let handlers = running_handlers();
        let is_consumer_code = handlers.last().is_none_or(RunningHandler::processes_batch);

        let mut groups = groups_in_hook();
        groups.extend(handlers.into_iter().map(|handler| handler.owner.group));
        groups.extend(output.cloned());

        Self {
            groups,
            may_hold_others: is_consumer_code && output.is_none(),
        }
    }
}

/// Notes that this thread is about to receive or settle records of `group`.
#[inline]
pub(super) fn note_use(group: &GroupState) {
    if group.is_remote() && is_in_handler_of_other_group(group) {
        group.share_results();
    }
}

/// Returns `true` if a publish would now count for another remote group, and not for `group`.
#[inline(never)]
fn is_in_handler_of_other_group(group: &GroupState) -> bool {
    let handlers = running_handlers();
    let mut groups = handlers.iter().map(|handler| &handler.owner.group);

    if groups.clone().any(|other| ptr::eq(other.as_ptr(), group)) {
        return false;
    }
    groups.any(|other| other.upgrade().is_some_and(|other| other.is_remote()))
}
