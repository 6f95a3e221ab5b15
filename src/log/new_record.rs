//! A record that a publisher is trying to append.

use std::any::Any;
use std::sync::Weak;

use crate::ring::{AdvanceSequence, GatingRole, GatingSequence};
use crate::sync::unwind;
use crate::time::Timestamp;

/// Returns the weight of a value, which must have the topic's payload type.
pub(crate) type Weigher = dyn Fn(&dyn Any) -> u64 + Send + Sync;

/// The weight of a value whose weigher has panicked. It exceeds every limit, so the publish returns
/// the value.
const UNKNOWN_WEIGHT: u64 = u64::MAX;

/// Runs a weigher, and contains its panic.
#[inline]
pub(crate) fn weigh(weigher: &Weigher, value: &dyn Any) -> u64 {
    unwind::contain(|| weigher(value)).unwrap_or(UNKNOWN_WEIGHT)
}

/// A publisher's values with the means to write them to one partition, without their type.
pub(crate) trait Pending {
    /// Does what [`Ring::push`](crate::ring::Ring::push) does.
    fn push(&mut self, timestamp: Option<Timestamp>) -> Option<u64>;
}

/// A record that is about to be appended.
pub(crate) struct NewRecord<'a> {
    pending: &'a mut dyn Pending,
    timestamp: Option<Timestamp>,
    /// Present if the log has a byte limit. A push must then publish only one value.
    pub(crate) weight: Option<u64>,
    /// The limit that has refused the record in the last attempt that found the log full.
    pub(crate) reached_limit: Limit,
}

/// The limit that keeps a record out of a full log.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Limit {
    /// A limit on the number of records, which a publisher cannot raise.
    Capacity,
    /// The queue of a group that filters, or its copies.
    Queue(QueueId),
    /// The limit on the total weight of the records.
    Bytes,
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
    pub(crate) fn new(
        pending: &'a mut dyn Pending,
        timestamp: Option<Timestamp>,
        weight: Option<u64>,
    ) -> Self {
        Self {
            pending,
            timestamp,
            weight,
            reached_limit: Limit::Capacity,
        }
    }

    pub(super) fn push(&mut self) -> Option<u64> {
        self.pending.push(self.timestamp)
    }
}
