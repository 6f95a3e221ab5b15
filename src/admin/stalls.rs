//! Measuring for how long a partition has made no progress.
//!
//! A delivery without a lease does not read the clock, so the group cannot tell how old it is. The
//! admin API instead remembers what it saw in its earlier calls, and when it first saw that. The
//! result is a lower bound, and costs the group nothing.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::group::{GroupState, InFlightRecord};
use crate::sync::Mutex;
use crate::time::Timestamp;

/// The records on which a partition's progress depends.
#[derive(Clone)]
pub(super) struct Pending {
    /// The oldest record that a member has.
    pub(super) in_flight: Option<InFlightRecord>,
    /// The offset of the record that must be settled or delivered next.
    pub(super) next: Option<u64>,
    /// What that record waits for. Its time starts again when this changes.
    pub(super) wait: Wait,
    /// The group's count of records that were removed before it processed them.
    pub(super) lost: u64,
    /// The group's count of replayed records. A seek can bring back the records that were seen.
    pub(super) replayed: u64,
}

/// What the next record of a partition waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    /// A member must ask for it. The partition's members have processed this many records in all
    /// of their partitions, so the number rises while they are only busy.
    Member { processed: u64 },
    /// An upstream group must commit it.
    Upstream,
    /// Anything else, such as a handler, a retry or the storage.
    Other,
}

impl Pending {
    /// Returns `true` if the next record has kept waiting since `old` was seen.
    fn has_same_wait(&self, old: &Self) -> bool {
        if self.next.is_none() || self.wait != old.wait {
            return false;
        }

        // If the members have processed nothing, a record that follows a lost one is no progress.
        let follows_loss = matches!(self.wait, Wait::Member { .. }) && self.lost > old.lost;
        self.next == old.next || follows_loss
    }

    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_none() && self.next.is_none()
    }
}

/// For how long each of those records has been the same. A time is zero if there is no record.
#[derive(Clone, Copy, Default)]
pub(super) struct Unchanged {
    pub(super) in_flight: Duration,
    pub(super) next: Duration,
}

impl Unchanged {
    pub(super) fn longest(self) -> Duration {
        self.in_flight.max(self.next)
    }
}

/// The partitions that had pending records when they were last seen.
#[derive(Default)]
pub(super) struct Stalls(Mutex<HashMap<PartitionId, Observed>>);

/// The address of a group, and a partition.
type PartitionId = (usize, u32);

struct Observed {
    /// This keeps another group from getting the same address.
    group: Weak<GroupState>,
    pending: Pending,
    in_flight_since: Timestamp,
    next_since: Timestamp,
}

impl Stalls {
    /// Compares a partition's pending records with those of the previous call.
    pub(super) fn observe(
        &self,
        group: &Arc<GroupState>,
        partition: u32,
        pending: &Pending,
        now: Timestamp,
    ) -> Unchanged {
        let id = partition_id(group, partition);
        let mut partitions = self.0.lock();
        let old = partitions.remove(&id);

        let mut new = Observed {
            group: Arc::downgrade(group),
            pending: pending.clone(),
            in_flight_since: now,
            next_since: now,
        };

        // After a seek, an equal offset is no sign of a stall.
        if let Some(old) = old.filter(|old| old.pending.replayed == pending.replayed) {
            if pending.in_flight.is_some() && pending.in_flight == old.pending.in_flight {
                new.in_flight_since = old.in_flight_since;
            }
            if pending.has_same_wait(&old.pending) {
                new.next_since = old.next_since;
            }
        }

        let unchanged = Unchanged {
            in_flight: now.saturating_duration_since(new.in_flight_since),
            next: now.saturating_duration_since(new.next_since),
        };

        // Deleted groups are removed only when the table is full, which amortizes the scan.
        if partitions.len() == partitions.capacity() {
            partitions.retain(|_, observed| observed.group.strong_count() > 0);

            let len = partitions.len();
            partitions.reserve(len);
        }
        partitions.insert(id, new);

        unchanged
    }

    /// Notes that a partition is not expected to make progress.
    pub(super) fn forget(&self, group: &Arc<GroupState>, partition: u32) {
        self.0.lock().remove(&partition_id(group, partition));
    }
}

fn partition_id(group: &Arc<GroupState>, partition: u32) -> PartitionId {
    (Arc::as_ptr(group).addr(), partition)
}
