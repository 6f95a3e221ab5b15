//! What has happened in a round, as its publishers and handlers have seen it.

use std::collections::BTreeSet;

use ringlog::{Error, Position};

use super::plan::Id;
use crate::support::CloseResult;

#[derive(Clone, Debug, Default)]
pub(super) struct Ledger {
    /// The records whose publish has succeeded.
    pub(super) accepted: BTreeSet<Id>,
    pub(super) groups: Vec<GroupLedger>,

    /// Set before the topic ends.
    pub(super) is_ending: bool,
    /// Set before the close begins.
    pub(super) is_closing: bool,
    /// Set only if the topic has certainly ended before the close began.
    pub(super) has_ended_before_close: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct GroupLedger {
    /// The calls that have succeeded, in order. Each is entered before its ack.
    pub(super) handled: Vec<(Id, Position)>,
    pub(super) rejected: Option<Id>,
    /// The records that were delivered before every upstream group had handled them.
    pub(super) premature: Vec<Id>,

    pub(super) has_halted: bool,
    pub(super) is_repaired: bool,

    /// The number of members that have tried to join.
    pub(super) joins: usize,
    /// Set if a member has left when it may have been too late for a replacement.
    pub(super) may_lack_member: bool,
    pub(super) outcomes: Vec<Outcome>,
}

/// How a `for_each`, a `run` or a stream has ended, if it was not cancelled.
#[derive(Clone, Debug)]
pub(super) struct Outcome {
    pub(super) result: Result<(), Error>,
    /// The length of `handled` at that time.
    pub(super) handled: usize,
    pub(super) was_only_member: bool,
    pub(super) was_closing: bool,
}

/// The result of the close, and the ledger just after it has returned.
pub(super) struct Close {
    pub(super) result: CloseResult,
    pub(super) ledger: Ledger,
}

impl Ledger {
    pub(super) fn has_halted(&self) -> bool {
        self.groups.iter().any(|group| group.has_halted)
    }
}

impl GroupLedger {
    pub(super) fn has_handled(&self, id: Id) -> bool {
        self.handled.iter().any(|&(handled, _)| handled == id)
    }
}
