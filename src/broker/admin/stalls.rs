//! Measuring for how long a partition has made no progress.
//!
//! A delivery without a lease does not read the clock, so the group cannot tell how old it is. The
//! admin API instead remembers what it saw in its earlier calls, and when it first saw that. The
//! result is a lower bound, and costs the group nothing.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::group::GroupState;
use crate::sync::Mutex;
use crate::time::Timestamp;
use crate::types::stats::{Diagnosis, GroupPartitionStats, PartitionStatus};

/// The partitions that had unsettled records when they were last seen.
#[derive(Default)]
pub(super) struct Stalls(Mutex<HashMap<PartitionId, Observed>>);

/// The address of a group, and a partition.
type PartitionId = (usize, u32);

struct Observed {
    /// This keeps another group from getting the same address.
    group: Weak<GroupState>,
    /// A backward seek can bring a partition back to the state that was seen.
    replayed: u64,
    /// The cursor, while records wait at it.
    cursor: Option<Seen<u64>>,
    /// The offset and the failed attempts of the oldest record, while it is in flight. If it is a
    /// retry, the cursor has passed it.
    delivery: Option<Seen<(u64, u32)>>,
}

#[derive(Clone, Copy)]
struct Seen<T> {
    value: T,
    since: Timestamp,
}

impl<T: PartialEq> Seen<T> {
    fn update(old: Option<Self>, value: Option<T>, now: Timestamp) -> Option<Self> {
        let value = value?;

        match old {
            Some(old) if old.value == value => Some(old),
            _ => Some(Self { value, since: now }),
        }
    }
}

impl Stalls {
    /// Notes the state of a partition. If it should be making progress, returns for how long it has
    /// not.
    pub(super) fn observe(
        &self,
        group: &Arc<GroupState>,
        partition: u32,
        stats: &GroupPartitionStats,
        diagnosis: &Diagnosis,
        now: Timestamp,
    ) -> Option<Duration> {
        let is_in_flight = diagnosis.status == PartitionStatus::InFlight;
        let delivery = is_in_flight.then_some((diagnosis.offset, diagnosis.failed_attempts));
        let cursor = (stats.cursor < stats.end).then_some(stats.cursor);

        let id = partition_id(group, partition);
        let mut partitions = self.0.lock();
        let old = partitions.remove(&id);
        let old = old.filter(|old| old.replayed == stats.counters.replayed);

        let new = Observed {
            group: Arc::downgrade(group),
            replayed: stats.counters.replayed,
            cursor: Seen::update(old.as_ref().and_then(|old| old.cursor), cursor, now),
            delivery: Seen::update(old.as_ref().and_then(|old| old.delivery), delivery, now),
        };
        let times = [
            new.cursor.map(|seen| seen.since),
            new.delivery.map(|seen| seen.since),
        ];
        let since = times.into_iter().flatten().min()?;

        // Removing the deleted groups only before the table grows takes constant time per call.
        if partitions.len() == partitions.capacity() {
            partitions.retain(|_, observed| observed.group.strong_count() > 0);
        }
        partitions.insert(id, new);

        Some(now.saturating_duration_since(since))
    }

    /// Notes that a partition is not expected to make progress.
    pub(super) fn forget(&self, group: &Arc<GroupState>, partition: u32) {
        self.0.lock().remove(&partition_id(group, partition));
    }
}

fn partition_id(group: &Arc<GroupState>, partition: u32) -> PartitionId {
    (Arc::as_ptr(group).addr(), partition)
}
