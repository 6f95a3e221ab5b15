//! A record that a publisher is trying to append.

use std::any::Any;
use std::sync::Weak;

use crate::ring::{AdvanceSequence, GatingRole, GatingSequence, Permit};
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::types::refusal::QueueId;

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
    /// Returns the value that the next push publishes first, unless it is already in its slot.
    fn value(&mut self) -> Option<&dyn Any>;

    /// Does what [`Ring::push`](crate::ring::Ring::push) does.
    fn push(&mut self, timestamp: Option<Timestamp>, permit: Option<&Permit>) -> Option<u64>;
}

/// A record with what the attempts to append it have found out.
pub(crate) struct NewRecord<'a> {
    pending: &'a mut dyn Pending,
    timestamp: Option<Timestamp>,
    /// Present if the log has a byte limit. A push must then publish only one value.
    pub(crate) weight: Option<u64>,
    /// The owners of the gating sequences that are known not to limit this record.
    exemptions: Vec<Weak<dyn AdvanceSequence>>,
    /// The queue whose owner has last refused an exemption, so that the record waits for it.
    pub(crate) needed_queue: Option<QueueId>,
    /// The limit that has refused the record in the last attempt that found the log full.
    pub(crate) reached_limit: Limit,
}

/// The limit that keeps a record out of a full log. A record may pass the queue of a group that
/// filters, so the log alone cannot tell.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Limit {
    /// A limit on the number of records that applies to every record.
    Capacity,
    /// The queue of a group that filters or conflates, or its copies.
    Queue(QueueId),
    /// The limit on the total weight of the records.
    Bytes,
}

impl Limit {
    pub(crate) fn queue(self) -> Option<QueueId> {
        match self {
            Self::Queue(queue) => Some(queue),
            Self::Capacity | Self::Bytes => None,
        }
    }
}

impl QueueId {
    /// Returns `None` unless `sequence` is that of such a queue.
    pub(crate) fn of_sequence(sequence: &GatingSequence) -> Option<Self> {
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
            exemptions: Vec::new(),
            needed_queue: None,
            reached_limit: Limit::Capacity,
        }
    }

    pub(super) fn push(&mut self, permit: Option<&Permit>) -> Option<u64> {
        self.pending.push(self.timestamp, permit)
    }

    /// Asks the owner of a gating sequence whether the record may pass that sequence, and remembers
    /// it if so. This runs the filter of the owner's group.
    pub(super) fn request_exemption(&mut self, owner: &Weak<dyn AdvanceSequence>) -> bool {
        let Some(sequence_owner) = owner.upgrade().filter(|owner| owner.has_exemptions()) else {
            return false;
        };

        let Some(value) = self.pending.value() else {
            return false;
        };
        if !sequence_owner.exempts(value) {
            return false;
        }

        self.exemptions.push(owner.clone());
        true
    }

    pub(super) fn has_exemptions(&self) -> bool {
        !self.exemptions.is_empty()
    }

    /// Returns `true` if the record has been granted an exemption from `sequence`.
    pub(super) fn is_exempt_from(&self, sequence: &GatingSequence) -> bool {
        let GatingRole::Queue(Some(owner)) = &sequence.role else {
            return false;
        };

        self.exemptions
            .iter()
            .any(|exemption| exemption.ptr_eq(owner))
    }
}
