//! The push and pull drivers.
//!
//! Both take batches from a [`Fetcher`] and settle them through [`Batch`](batch::Batch), so they
//! share every delivery rule. A push task is a pull loop that calls a handler.

pub(crate) mod batch;
pub(crate) mod consumer;
mod delivery;
mod fetch;
pub(crate) mod push;
pub(crate) mod record;

pub(crate) use fetch::Fetcher;
