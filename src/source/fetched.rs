//! The result of looking for a record outside the ring.

/// The result of [`Source::fetch`](super::Source::fetch).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fetched {
    /// The reader now has a copy of the record, and perhaps of its neighbors.
    Records,
    /// The high watermark has moved back below the record, so the caller must wait for it again.
    NotYet,
    /// Retention has removed the record, or the group has no copy of it.
    Gone,
    /// The record is stored but cannot be read. [`Source::error_at`](super::Source::error_at) has
    /// the reason.
    Failed,
}
