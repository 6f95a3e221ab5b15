//! The rules that depend on who publishes, and that are the same for local and remote topics.
//!
//! A handler or an [output](crate::Group::output) publishes for a group, and any other caller for the
//! program. Two more rules are shared: [`shutdown_tokens`] returns what ends a wait for capacity, and
//! [`BlockedCaller`] keeps the caller's leases while it waits.
//!
//! Each kind of topic has its own `max_wait`. An output always waits without the topic's time limit,
//! but a handler with a plain handle does so only on a remote topic.
//!
//! [`shutdown_tokens`]: crate::broker::output::graph::shutdown_tokens

use std::sync::Arc;

use crate::broker::output::commit_order::commit_follows_record;
use crate::broker::output::graph::OutputEdge;
use crate::error::refusal::Backpressure;
use crate::executor::Runtime;
use crate::executor::mode::Mode;
use crate::group::current::RunningHandler;
use crate::group::{BlockedCaller, GroupState};

/// The code that is publishing on this thread, and the handle that it uses.
#[derive(Clone, Copy)]
pub(crate) struct PublishCaller<'a> {
    /// The runtime of the topic's broker. A handler of another broker counts as the program.
    pub(crate) runtime: &'a Arc<Runtime>,
    /// Set if the handle is an output.
    pub(crate) output: Option<&'a OutputEdge>,
    /// Whether the program itself waits until its records are stored.
    pub(crate) manual_confirm: bool,
}

impl PublishCaller<'_> {
    /// Returns `true` if the caller is a handler or uses an output. It may then publish during a
    /// close, which waits for the results of its group.
    #[inline]
    pub(crate) fn is_for_a_group(self) -> bool {
        self.output.is_some() || RunningHandler::of_broker(self.runtime).is_some()
    }

    /// Returns `true` if a call that may wait has to do so until its record is stored.
    /// `shares_storage` tells whether a group commits to the record's storage.
    #[inline]
    pub(crate) fn must_confirm(self, mode: Mode, shares_storage: fn(&GroupState) -> bool) -> bool {
        if self.manual_confirm {
            return false;
        }

        let handler = RunningHandler::of_broker(self.runtime);
        !commit_follows_record(mode, self.output, handler.as_deref(), shares_storage)
    }

    /// Suspends the leases of the records that the caller is processing, while it waits for the disk
    /// or the server.
    #[inline]
    pub(crate) fn block_on_storage(self, mode: Mode) -> BlockedCaller {
        let group = self.output.and_then(|edge| edge.group.upgrade());

        BlockedCaller::new(&Backpressure::UNKNOWN_TOPIC, group, mode != Mode::Block)
    }
}
