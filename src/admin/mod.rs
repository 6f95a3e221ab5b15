//! Inspecting and repairing a broker without knowing its payload types.
//!
//! [`Admin`] addresses topics and groups by name, and works in the same way for topics in memory,
//! on disk and on a NATS server. All of its results implement `Serialize` and `Deserialize`. The
//! `ringlog-console` crate builds a web page and the `ringlog` command on it.
//!
//! ```
//! use ringlog::admin::{Admin, Health, Payload};
//! use ringlog::{Broker, GroupConfig, TopicConfig};
//!
//! let broker = Broker::new();
//! let config = TopicConfig::<[u32; 2]>::new().format_with(|job| *job);
//! let jobs = broker.create_topic("jobs", config)?;
//! jobs.group("workers", GroupConfig::earliest())?;
//! jobs.publish([7, 8])?;
//!
//! let admin = Admin::new(&broker);
//! let workers = &admin.overview()?.groups[0];
//! assert_eq!(workers.health, Health::Stalled);
//! assert_eq!(workers.reason, "No member reads partition 0.");
//!
//! let page = admin.records("jobs", 0, None, 10)?;
//! assert_eq!(page.records[0].payload, Payload::Json([7, 8].into()));
//! # Ok::<(), ringlog::Error>(())
//! ```
//!
//! # Application data
//!
//! The results of [`overview`](Admin::overview), [`topic`](Admin::topic) and
//! [`group`](Admin::group) have names and counts, but no payloads, keys or error messages of
//! handlers and codecs. The other reads have those. Treat all of them, and the names too, as
//! untrusted text.

// `Admin` validates a call and passes it to a `Target`, which is a running broker or the directory
// of a stopped one.

mod handle;
mod health;
mod page;
mod payload;
mod records;
mod remote;
mod running;
mod seek;
mod stalls;
#[cfg(all(feature = "durable", not(ringlog_loom)))]
mod stopped;
mod survey;
mod target;
mod text;
mod transcode;
mod views;

pub use crate::backend::catalog::{StoredGroupInfo, StoredTopicInfo};
pub use crate::backend_kind::BackendKind;
pub use crate::policy::seek_plan::{PartitionSeek, SeekPlan};
pub use handle::Admin;
pub use payload::Payload;
pub use views::{
    DeadLetterView, DelayedKey, DelayedRecordView, GroupDescription, GroupSummary, Health,
    Overview, PartitionDescription, RecordPage, RecordView, StallCause, StorageProblem,
    TopicDescription, TopicSummary,
};
