//! What the broker asks of a backend that stores delayed records.

use std::any::Any;

use super::Extent;
use super::operation::BoxFuture;
use crate::error::StorageError;
use crate::executor::mode::Waits;
use crate::time::Timestamp;

/// The delayed records of one topic. The backend appends each to its log when it is due.
pub(crate) trait DelayStore: Send + Sync {
    /// Accepts a value for the wall time `due`, unless the topic has `capacity` delayed records.
    /// This runs the codec, and does not wait. A [flush](super::TopicBackend::flush) confirms it.
    fn insert(
        &self,
        partition: u32,
        due: Timestamp,
        value: &dyn Any,
        capacity: usize,
    ) -> Result<(), DelayRefusal>;

    fn status(&self) -> DelayStatus;

    /// Refuses later records. The backend still stores the earlier ones.
    fn seal(&self);

    /// Waits until the records of this extent are in their logs, or have failed, or the topic is
    /// sealed. Returns `false` on timeout.
    fn until_published<'a>(&'a self, extent: Extent, _: Waits<'a>) -> BoxFuture<'a, bool>;
}

/// The reason why a [`DelayStore`] has not accepted a value.
pub(crate) enum DelayRefusal {
    Unencodable(StorageError),
    Full,
    /// The records that are not stored yet have reached this limit.
    UnstoredBytes(u64),
    Sealed,
}

pub(crate) struct DelayStatus {
    /// The number of records that are not in a stored log.
    pub(crate) len: u64,
    /// The number of those that a crash would lose.
    pub(crate) unstored: u64,
    /// Whether a due record waits for its partition.
    pub(crate) has_full_partition: bool,
    /// Why some due record cannot be published.
    pub(crate) error: Option<StorageError>,
}
