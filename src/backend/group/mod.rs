//! All that a backend may do to the delivery state of a group.
//!
//! | Type | Purpose |
//! |---|---|
//! | [`PartitionHandle`] | Reads a running group in one partition, and tells it what storage has lost or cannot hold |
//! | [`PartitionState`] | What that handle sees while the partition is locked |
//! | [`ResumedPartition`] | The state in which a group would resume, for tools that have no broker |
//!
//! A backend names nothing else of [`delivery`](crate::delivery), apart from the plain data that
//! this module exports. To seek, retry or stop a group, it calls the same methods of
//! [`GroupState`](crate::group::GroupState) as the broker does.

mod handle;
#[cfg(all(feature = "durable", any(feature = "admin", feature = "testing")))]
mod resumed;
mod state;

#[allow(unused_imports, reason = "each backend needs only some of these")]
pub(crate) use crate::delivery::{
    checkpoint::{Checkpoint, Resumed, Unsettled},
    config::WindowConfig,
    window::{LastError, Version, WaitingRecord},
    withheld::Withheld,
};
pub(crate) use handle::PartitionHandle;
#[cfg(feature = "durable")]
pub(crate) use handle::{PartitionChanges, take_changes};
#[cfg(all(feature = "durable", any(feature = "admin", feature = "testing")))]
#[allow(unused_imports, reason = "the loom models have no tools")]
pub(crate) use resumed::ResumedPartition;
#[cfg(feature = "jetstream")]
pub(crate) use state::PartitionState;
