//! Events and spans for the `tracing` feature. The operating guide lists them.
//!
//! Without the feature, every function here is empty and every type has no size, so callers need no
//! `cfg`.
//!
//! A subscriber is user code, so callers must hold no lock and no unpublished claim. This module
//! contains the subscriber's panics, keeps it from recursing, and keeps it off the timer thread.
#![cfg_attr(
    not(feature = "tracing"),
    allow(unused, reason = "the function bodies are absent")
)]

mod events;
mod list;
mod origin;
#[cfg(feature = "tracing")]
mod propagator;
mod span;
#[cfg(feature = "tracing")]
mod subscriber;

#[allow(unused_imports, reason = "only durable topics use this")]
pub(crate) use events::rolled_back;
pub(crate) use events::{
    Gaps, closed, closing, dead_letter, halted, lease_expired, offset_lowered, partition_assigned,
    publisher_blocked, retry, storage_failed,
};
pub(crate) use list::List;
pub(crate) use origin::{DELAY_THREAD, Origin, TIMER_THREAD};
#[cfg(feature = "tracing")]
pub use propagator::Propagator;
pub(crate) use span::{Call, Span, Tracer};
