//! The implementation of the [admin API](crate::admin).
//!
//! [`Admin`](handle::Admin) validates a call and passes it to a [`Target`](target::Target), which
//! is a running broker or the directory of a stopped one.

pub(super) mod formatter;
pub(crate) mod handle;
mod health;
mod page;
pub(crate) mod payload;
mod records;
mod remote;
mod running;
mod stalls;
#[cfg(all(feature = "durable", not(ringlog_loom)))]
mod stopped;
mod survey;
mod target;
mod text;
mod transcode;
pub(crate) mod views;
