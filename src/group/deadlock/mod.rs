//! Finding handlers that wait for each other.
//!
//! A handler that waits for a partition keeps its own group from advancing. That group may be the
//! one that the partition waits for, directly or through other waiting handlers. Only a call that
//! has already failed to proceed gets here, so a publish that finds capacity is not affected.
//!
//! A [`BlockedCall`] describes what a call waits for, and its [`Hold`]s describe what it *holds
//! up*. [`blockers`] works out which calls wait for which others, and [`Blocked`] runs the
//! protocol.
//!
//! # Protocol
//!
//! 1. After each failed attempt, a call is registered with the topics of the groups that it holds
//!    up. It unregisters *before* any attempt that could succeed.
//! 2. It collects the calls that are registered with the topic that it waits for, then those of the
//!    topics that they wait for, and so on. It stops here unless it finds itself.
//! 3. It removes each call that could proceed even if all remaining ones stayed blocked, until no
//!    more can be removed. It is deadlocked if it is on a cycle among the remaining calls.
//! 4. Under a global lock, it checks that those calls are still registered, and unregisters.
//!
//! # Invariants
//!
//! 1. **No false report.** A registration is never reused, so the calls that pass step 4 were
//!    blocked throughout step 3. Their records stayed unsettled, and what step 3 read still holds.
//! 2. **No missed cycle.** Both registering and collecting lock the topic's list, so the last call
//!    of a cycle to register finds all the others.
//! 3. **One report for a cycle.** The second call to reach step 4 finds the first one gone.
//!
//! # What counts as blocked
//!
//! Only what the library runs is known to be blocked: push handlers, the handlers of
//! `Consumer::run` and `Batch::process`, and dead-letter hooks. Any other batch or receipt can be
//! settled by any thread, so it never counts. But a consumer cannot receive while its batch is
//! being processed, or while a hook runs in one of its receives or in a call on its batch. A call
//! in `Batch::process` or `Consumer::run` also holds up every handler that encloses it, except
//! that a suspended call holds up only those that are suspended with it. A future in another
//! task holds up no handler or hook; see [`task_scope`].
//!
//! A call with a shorter time limit does not count either, because it ends the cycle by itself. Nor
//! does a record whose lease is running, if another member could take it over. A publish does not
//! count if a short `max_age` will free the capacity that it waits for.

mod blocked;
mod blockers;
mod call;
mod hold;
mod task_scope;

pub(crate) use blocked::{Blocked, Deadlock, until_next_check};
pub(crate) use call::{Awaited, BlockedCall, full_topics_of};
#[cfg(feature = "async")]
pub(crate) use hold::CallScope;
pub(crate) use hold::{
    BLOCKING, HeldRecord, Hold, RunningHandler, groups_in_hook, is_building_dead_letter,
    partitions_in_hook, while_building, while_handling,
};
pub(crate) use task_scope::{TaskScope, is_in_other_task};
