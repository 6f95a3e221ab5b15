//! The push, pull and async drivers.
//!
//! All take batches from a [`Fetcher`] and settle them through [`Batch`](batch::Batch), so they
//! share every delivery rule. A push task is a pull loop that calls a handler. The async drivers
//! are a consumer that waits with a waker, and they detach a batch of one record for each delivery.

pub(crate) mod batch;
pub(crate) mod caller;
pub(crate) mod consumer;
mod fetch;
mod in_flight;
mod presence;
mod priorities;
pub(crate) mod push;
pub(crate) mod record;
pub(crate) mod redrive;
#[cfg(feature = "async")]
mod run;
#[cfg(feature = "async")]
pub(crate) mod stream;
pub(crate) mod unacked;

pub(crate) use fetch::Fetcher;
