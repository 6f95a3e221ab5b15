//! The delivery state of one group in one partition.
//!
//! ```text
//!            +------------- Progress, under the cursor's lock -------------+
//!            |                                                             |
//!   log ---------> Intake ---------------> Window ------------> Withheld --------> stages
//!            |     overflow, filters,      spans, leases,       records    |
//!            |     gaps                    fencing, retries     to skip    |
//!            +-------------------------------------------------------------+
//! ```
//!
//! The [`intake`] decides which new records enter the [`window`], and the window tracks them until
//! they are settled. [`progress`] holds those parts, and [`acquire`] chooses a delivery from them.
//! A work queue tries [`acquire_new`] first. All of that is pure.
//!
//! The [`cursor`] has the lock, and the word that lets a healthy member bypass it. That lock is a
//! [`state_lock`]. An acquire that finds nothing states what will end the wait; see [`wake_on`].
//!
//! The window deals only in offsets. [`source`] finds the records behind them.

pub(crate) mod acquire;
pub(crate) mod acquire_new;
pub(crate) mod checkpoint;
pub(crate) mod config;
pub(crate) mod cursor;
mod gap;
pub(crate) mod intake;
pub(crate) mod progress;
mod seek_effect;
pub(crate) mod source;
mod state_lock;
mod stats;
pub(crate) mod wake_on;
pub(crate) mod window;
pub(crate) mod withheld;

/// Identifies a member within its group. Ids are never reused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct MemberId(pub(crate) u64);
