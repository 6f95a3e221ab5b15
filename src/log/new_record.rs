//! A record that a publisher is trying to append.

use std::sync::Weak;

use crate::ring::{AdvanceSequence, GatingRole, GatingSequence};
use crate::time::Timestamp;

/// A publisher's values with the means to write them to one partition, without their type.
pub(crate) trait Pending {
    /// Does what [`Ring::push`](crate::ring::Ring::push) does.
    fn push(&mut self, timestamp: Option<Timestamp>) -> Option<u64>;
}

/// A record that is about to be appended.
pub(crate) struct NewRecord<'a> {
    pending: &'a mut dyn Pending,
    timestamp: Option<Timestamp>,
    /// The limit that has refused the record in the last attempt that found the log full.
    pub(crate) reached_limit: Limit,
    /// Whether the record has been appended after an arming, and the log then stays at
    /// [`Limit::Capacity`] until its commit waiters are woken.
    pub(crate) has_filled_log: bool,
}

/// The limit that keeps a record out of a full log.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Limit {
    /// A limit on the number of records, which a publisher cannot raise.
    Capacity,
    /// The queue of a group that filters, or its copies.
    Queue(QueueId),
}

/// Identifies the queue of a group that filters, by the address of its owner.
///
/// Such a queue can look full only because its newest records have not been filtered yet, so the
/// gating sequences alone do not show which queue has refused a record.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct QueueId(usize);

impl QueueId {
    pub(super) fn of_owner(owner: &Weak<dyn AdvanceSequence>) -> Self {
        Self(owner.as_ptr().addr())
    }

    /// Returns `None` unless `sequence` is that of such a queue.
    pub(super) fn of_sequence(sequence: &GatingSequence) -> Option<Self> {
        let GatingRole::Queue(Some(owner)) = &sequence.role else {
            return None;
        };
        Some(Self::of_owner(owner))
    }
}

impl<'a> NewRecord<'a> {
    pub(crate) fn new(pending: &'a mut dyn Pending, timestamp: Option<Timestamp>) -> Self {
        Self {
            pending,
            timestamp,
            reached_limit: Limit::Capacity,
            has_filled_log: false,
        }
    }

    #[cfg(feature = "async")]
    pub(crate) fn timestamp(&self) -> Option<Timestamp> {
        self.timestamp
    }

    pub(super) fn push(&mut self) -> Option<u64> {
        self.pending.push(self.timestamp)
    }
}
