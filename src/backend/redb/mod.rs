//! The backend of durable topics: a directory with one redb database, and the job that writes it.
//!
//! [`crate::durable`] states the guarantees, and [`writer`] has the protocol that provides them.
//!
//! | Layer | Modules |
//! |---|---|
//! | An ordered map of bytes | `store`, `database`, `memory` |
//! | What the rows mean | `format`, `catalog`, `chunks` |
//! | The writer | `writer`, `topic`, `partition`, `group`, `activity`, `share`, `deletion`, `delayed` |
//! | The broker's side | `backend`, `storage`, `stored_topic`, `config` |
//! | Inspection and repair | `inspection`, `tools` |

mod activity;
mod backend;
mod catalog;
mod chunks;
mod config;
#[cfg(not(ringlog_loom))]
pub(crate) mod database;
mod dead_letters;
mod delayed;
mod deletion;
mod format;
mod group;
#[cfg(feature = "admin")]
mod inspection;
#[cfg(any(ringlog_loom, miri))]
mod memory;
mod partition;
mod retries;
mod share;
mod storage;
pub(crate) mod store;
mod stored_topic;
#[cfg(not(ringlog_loom))]
pub(crate) mod tools;
mod topic;
mod writer;

pub use catalog::{GroupInfo, TopicInfo};
pub use config::StorageConfig;
#[cfg(any(ringlog_loom, miri))]
pub use memory::MemoryStore;
pub(crate) use storage::Storage;
pub(crate) use writer::open;
