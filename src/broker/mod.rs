//! The broker, its registry of topics, and the public handles.

#[cfg(feature = "admin")]
pub(crate) mod admin;
pub(crate) mod any_topic;
mod catch_up;
mod close;
#[cfg(feature = "async")]
mod close_async;
pub(crate) mod config;
mod context;
mod declare;
mod delay;
mod drain;
#[cfg(feature = "durable")]
mod durable;
pub(crate) mod group;
#[cfg(feature = "async")]
mod group_async;
mod group_set;
mod handle;
#[cfg(feature = "jetstream")]
pub(crate) mod jetstream;
#[cfg(feature = "metrics")]
pub(crate) mod monitor;
pub(crate) mod output_target;
mod outputs;
pub(crate) mod partitioner;
pub(crate) mod presets;
pub(crate) mod producer;
pub(crate) mod publish;
mod registry;
mod retries;
mod rollback;
mod save_offsets;
pub(crate) mod subscription;
#[cfg(all(test, not(ringlog_loom)))]
mod tests;
pub(crate) mod topic;
mod topic_state;
mod topics;
pub(crate) mod wildcard;

pub use handle::Broker;
