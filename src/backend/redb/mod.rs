//! The backend of durable topics: a directory with one redb database, and the job that writes it.
//!
//! [`crate::durable`] states the guarantees, and [`writer`] has the protocol that provides them.

mod backend;
mod config;
#[cfg(not(ringlog_loom))]
pub(crate) mod database;
mod format;
mod group;
#[cfg(any(ringlog_loom, miri))]
mod memory;
mod partition;
mod storage;
pub(crate) mod store;
mod topic;
mod writer;

pub use config::StorageConfig;
#[cfg(any(ringlog_loom, miri))]
pub use memory::MemoryStore;
pub(crate) use writer::open;
