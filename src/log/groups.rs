//! Adding, moving and removing the gating sequences of groups.
//!
//! # Removing records during a join or a seek
//!
//! A removal for `Unacked` retention must not pass the target of a concurrent join or seek:
//!
//! 1. The remover raises `removing_end`, executes a fence, and scans the gating sequences again.
//! 2. The join or seek adds a gating sequence, executes a fence, and loads `removing_end`.
//!
//! Either the remover sees the sequence and keeps the record, or the join or seek sees
//! `removing_end` and starts after the record.
//!
//! A remover that keeps the record does not lower `removing_end` again, so that counter can be too
//! high. After its fence, a join or a seek therefore also reads the offsets of the groups, and
//! ignores `removing_end` for the records that one of them still retains. This is safe: a remover
//! whose first scan sees a later offset executes its fence later, and so sees the target.

use std::sync::Arc;

use super::state::Log;
use crate::ring::{GatingRole, GatingSequence};
use crate::stats::PartitionStatus;
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};
use crate::sync::atomic::fence;

impl Log {
    /// Keeps publishers within `capacity` records of an offset while `f` runs, so that `f` can add
    /// a gating sequence of `group` at that offset or move one back to it.
    ///
    /// `target` computes the offset from the start and the end of the log. It is called twice, and
    /// its result must not decrease as they grow. `f` receives the offset, the start and the end.
    pub(crate) fn with_retained<R>(
        &self,
        group: &Arc<str>,
        capacity: u64,
        target: impl Fn(u64, u64) -> u64,
        f: impl FnOnce(u64, (u64, u64)) -> R,
    ) -> R {
        // Protecting older records too would make the log appear full to publishers.
        let (start, end) = self.bounds();
        let offset = target(start.offset, end);
        let sequence = GatingSequence::new(GatingRole::Target, group.clone(), offset, capacity);
        sequence.set_status(PartitionStatus::Pending);
        let key = self.gating.insert(&sequence);
        self.note_target(offset);

        // Publishers may have advanced before they saw the sequence, so read the bounds again.
        let mut end = self.ring.invalidate_limit();
        let mut start = self.start(end);

        // A record that is removed from the ring stays in the external log, if there is one.
        if self.config.removes_early() && self.external().is_none() {
            // Pairs with the second fence in `reclaim_committed`; see the module's documentation.
            fence(SeqCst);

            let removing_end = self.counters.removing_end.load(Relaxed);
            if removing_end > start {
                start = start.max(removing_end.min(self.first_unremovable()));
                end = end.max(start);
            }
        }

        self.count_dropped(start);
        let result = f(target(start, end), (start, end));

        // The temporary sequence may have kept records, and made publishers wait.
        self.gating.remove(key);
        self.reclaim();
        self.wake_commit_waiters();

        result
    }

    /// Returns the oldest offset that a group still needs, or `u64::MAX` if there is no group.
    fn first_unremovable(&self) -> u64 {
        let offset_of =
            |sequence: &GatingSequence| sequence.role.is_reader().then(|| sequence.offset());
        let first = self.gating.min(offset_of);

        first.unwrap_or(u64::MAX)
    }

    /// Adds one of a group's gating sequences and returns its key. Call it inside
    /// [`with_retained`](Self::with_retained).
    pub(crate) fn add_sequence(&self, sequence: &Arc<GatingSequence>) -> usize {
        let key = self.gating.insert(sequence);

        if matches!(sequence.role, GatingRole::Copies(_)) {
            // The target sequence of a group that keeps copies is unlimited, so the cached claim
            // limit does not account for this sequence yet.
            self.ring.invalidate_limit();
        }
        key
    }

    /// Removes the gating sequences of a group. This runs no user code, so the caller must then
    /// call [`reclaim`](Self::reclaim) and wake the commit waiters.
    pub(crate) fn remove_group(&self, keys: impl Iterator<Item = usize>) {
        // Both of these need the group's offset.
        self.count_dropped(self.start(self.ring.end()));
        let consumed = self.min_committed(self.counters.consumed_end.load(Relaxed));
        let consumed = consumed.unwrap_or(0);
        self.counters.consumed_end.fetch_max(consumed, Relaxed);

        for key in keys {
            self.gating.remove(key);
        }

        if self.keeps_backlog_without_groups() {
            // The group may have allowed more claims than the backlog does.
            self.ring.invalidate_limit();
        }
    }

    /// Returns the lowest committed offset of any group, or the high watermark if that is lower. If
    /// some of those are at or below `floor`, it returns any one of them instead.
    pub(super) fn min_committed(&self, floor: u64) -> Option<u64> {
        self.gating
            .min_or_floor(floor, &self.commit_scan, |sequence| {
                sequence.role.is_reader().then(|| sequence.offset())
            })
    }

    pub(super) fn has_groups(&self) -> bool {
        // With the highest floor, the scan stops at the first group.
        self.min_committed(u64::MAX).is_some()
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::log::LogConfig;
    use crate::policy::{RetentionPolicy, WhenFull};
    use crate::ring::{SlotLayout, UNLIMITED};
    use crate::time::ManualClock;

    /// Returns a log with one record and a group at that record. A remover has raised
    /// `removing_end` past the record, and has not removed it.
    fn log_during_removal(group_capacity: u64) -> (Log, Arc<GatingSequence>) {
        let config = LogConfig {
            capacity: 4,
            when_full: WhenFull::Block(Duration::ZERO),
            retention: RetentionPolicy::Unacked,
            max_age: None,
            timestamps: false,
        };
        let clock = Arc::new(ManualClock::new());
        let log = Log::new(config, config.ring(SlotLayout::of::<u64>()), clock, None).unwrap();

        let role = GatingRole::Committed {
            depth: 0,
            settled: None,
        };
        let group = GatingSequence::new(role, Arc::from("g"), 0, group_capacity);
        log.add_sequence(&group);
        log.refresh_limit();

        let offset = log.ring().push::<u64>(&mut Some(7_u64), 1, None);
        assert_eq!(offset, Some(0));
        log.counters.removing_end.store(1, Relaxed);
        (log, group)
    }

    fn earliest(log: &Log) -> u64 {
        log.with_retained(&Arc::from("new"), 4, |start, _| start, |offset, _| offset)
    }

    #[test]
    fn earliest_target_includes_a_record_whose_removal_was_abandoned() {
        for group_capacity in [4, UNLIMITED] {
            let (log, group) = log_during_removal(group_capacity);
            assert_eq!(earliest(&log), 0, "{group_capacity}");

            // Without the group's protection, the removal may still be in progress.
            group.set(1);
            assert_eq!(earliest(&log), 1, "{group_capacity}");
        }
    }
}
