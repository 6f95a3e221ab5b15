//! Sends records through ringlog or a peer, and measures the run.
//!
//! The `latency` and `comparison` benchmarks both compile this module, so it must not import
//! anything from either of them. It is not part of this package's library, because a crate boundary
//! would change which calls in the measured loops can be inlined.

pub(crate) mod chain;
mod delays;
pub(crate) mod handlers;
pub(crate) mod harness;
pub(crate) mod message;
pub(crate) mod queues;
mod round_trip;
pub(crate) mod slow_journal;
