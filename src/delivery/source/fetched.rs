//! The result of looking for a record outside the ring.

use std::sync::Arc;

use crate::dead_letter::Undecodable;

/// The result of [`Source::fetch`](super::Source::fetch).
pub(crate) enum Fetched {
    /// The reader now has a copy of the record, and perhaps of its neighbors.
    Records,
    /// The high watermark has moved back below the record, so the caller must wait for it again.
    NotYet,
    /// A job is reading from the disk, and will wake the group's members when it has finished.
    Loading,
    /// Retention has removed the record, or the group has no copy of it.
    Gone,
    /// Damage has destroyed the records up to this offset.
    Lost(u64),
    /// The record cannot be decoded, and the group dead-letters such records.
    Undecodable(Arc<Undecodable>),
    /// The record is stored but cannot be read. [`Source::error_at`](super::Source::error_at) has
    /// the reason.
    Failed,
}
