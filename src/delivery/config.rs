//! The settings of a group that decide which records are delivered, and when.

use std::time::Duration;

use crate::policy::{DeliveryOrder, Overflow, RetryPolicy};

/// The settings that the windows and the intakes of a group share.
///
/// The methods that interpret `overflow` are in `intake/overflow.rs`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowConfig {
    pub(crate) order: DeliveryOrder,
    pub(crate) overflow: Option<Overflow>,
    pub(crate) lease: Option<Duration>,
    pub(crate) retry: RetryPolicy,
    /// Whether a failure halts the partition instead of following `retry`.
    pub(crate) halts_on_failure: bool,
    pub(crate) max_in_flight: u64,
    /// The number of records that wait for a time or for their key at which no new one is admitted.
    pub(crate) max_waiting: u64,
    /// Whether the retry queue clones its records. Otherwise they stay in the ring or the storage.
    pub(crate) copies_retries: bool,
    /// Whether the retry queue remembers which records have changed, for a backend that saves those.
    pub(crate) tracks_unsaved: bool,
    /// Whether the group has a filter. A new record then waits until its
    /// [`FilterResult`](super::intake::FilterResult) has been applied.
    pub(crate) has_filter: bool,
    /// How far below the committed offset a record can still be read from the log.
    pub(crate) history: u64,
}

impl WindowConfig {
    pub(crate) fn is_partition_order(&self) -> bool {
        self.order == DeliveryOrder::Partition
    }

    /// Returns `true` if a record that waits for a retry moves to the retry queue. Otherwise it stays
    /// in the window, so that no later record is acquired before it.
    pub(crate) fn uses_retry_queue(&self) -> bool {
        !self.is_partition_order() && !self.halts_on_failure
    }

    /// Returns `true` in partition order without an overflow policy or a filter. The committed
    /// offset alone then determines which records are delivered next.
    pub(crate) fn is_plain(&self) -> bool {
        self.is_partition_order() && self.admits_all()
    }

    /// Returns `true` in shared or key order without an overflow policy or a filter.
    pub(crate) fn is_work_queue(&self) -> bool {
        !self.is_partition_order() && self.admits_all()
    }

    /// Returns `true` without an overflow policy or a filter.
    pub(crate) fn admits_all(&self) -> bool {
        self.overflow.is_none() && !self.has_filter
    }
}
