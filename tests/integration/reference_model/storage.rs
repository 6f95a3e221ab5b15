//! The model's rules for durable topics.
//!
//! The disk keeps every record, so the capacity and the byte limit decide only which records are
//! also in memory. A group receives a record once it is stored, and does not make publishers wait
//! unless its overflow policy blocks.

use std::ops::RangeInclusive;

use super::super::scenario::Policy;
use super::{Event, Group, Log, Model, Progress};

impl Progress {
    /// Returns the end of the records of which a checkpoint knows whether they are settled. A later
    /// record can be settled only by the filter, conflation or the overflow policy.
    fn checkpoint_end(&self) -> u64 {
        let next_new = self.queue.front().copied().unwrap_or(self.end);
        next_new.max(self.resumed_end)
    }
}

impl Group {
    /// Returns a partition as a restart leaves it. `start` is the value of its `start` stat.
    fn resume(&self, partition: usize, start: u64) -> Progress {
        let old = &self.partitions[partition];
        let checkpoint_end = old.checkpoint_end();
        let unsettled = Vec::from_iter(old.unsettled().filter(|&at| at < checkpoint_end));
        let settled = checkpoint_end - old.committed() - unsettled.len() as u64;

        let mut new = Progress {
            start,
            end: old.end,
            inherited: old.records_to_inherit(self.spec.order),
            ..Progress::default()
        };

        // A group that drops or conflates must see all records again to decide which ones to keep.
        let repeats_from = if settled == 0 || self.spec.drops() || self.spec.conflates {
            let allowed = self.resume_offsets(partition);
            assert!(
                allowed.contains(&start),
                "the group resumes at {start}, not {allowed:?}"
            );
            start
        } else {
            new.start = old.committed() + settled;
            new.resumed_end = checkpoint_end;
            new.checked_end = checkpoint_end;
            if self.spec.filter.is_some() {
                new.to_recheck.extend(&unsettled);
            }
            new.queue.extend(unsettled);
            checkpoint_end
        };

        new.queue.extend(repeats_from..old.end);
        new.withheld.extend(old.withheld.range(..repeats_from));
        new
    }

    /// Returns the offsets at which the group may resume after a restart.
    fn resume_offsets(&self, partition: usize) -> RangeInclusive<u64> {
        let progress = &self.partitions[partition];
        let committed = progress.committed();

        let drops_oldest = self.spec.policy == Some(Policy::DropOldest);
        let first_lost = progress
            .unreported
            .iter()
            .copied()
            .min()
            .unwrap_or(committed);
        if !drops_oldest || first_lost >= committed {
            return committed..=committed;
        }

        // A drop-oldest group resumes before a gap that it has not reported, so that it finds the
        // gap again. The offset is exact only if the gap is directly before the committed offset.
        let is_adjacent = progress
            .unreported
            .iter()
            .copied()
            .eq(first_lost..committed);
        first_lost..=if is_adjacent { first_lost } else { committed }
    }
}

impl Model {
    /// Notes that the disk has a payload's record, and so all earlier ones of its partition.
    pub(in super::super) fn store(&mut self, payload: usize) {
        let (partition, offset) = self.position_of(payload).expect("the payload is published");
        let log = &mut self.logs[partition];
        log.stored_end = log.stored_end.max(offset + 1);

        self.apply_retention();
    }

    pub(super) fn is_full_of_unstored(&self, partition: usize) -> bool {
        let log = &self.logs[partition];
        self.spec.is_durable && log.end() - log.stored_end == self.spec.capacity
    }

    /// Does what [`full_capacities`](Self::full_capacities) does for a durable topic.
    pub(super) fn full_durable_capacities(&self, partition: usize) -> Vec<(Option<usize>, u64)> {
        let mut full = Vec::new();
        if self.is_full_of_unstored(partition) {
            full.push((None, self.spec.capacity));
        }

        for index in self.live_indices() {
            let Group {
                spec, partitions, ..
            } = &self.groups[index];
            let queued = partitions[partition].queue.len();
            if spec.policy == Some(Policy::Block) && queued >= spec.capacity {
                full.push((Some(index), spec.capacity as u64));
            }
        }
        full
    }

    /// Returns the topic as a new broker finds it, before any group is declared.
    pub(in super::super) fn reopened(&self) -> Self {
        let reopen = |log: &Log| Log {
            records: log.records.clone(),
            stored_end: log.end(),
            evicted_end: log.end(),
            ..Log::default()
        };
        Self {
            now: self.now,
            logs: self.logs.iter().map(reopen).collect(),
            ..Self::new(self.spec)
        }
    }

    /// Gives a group that has just been declared the stored state of `old`. `starts` are the values
    /// of its `start` stat.
    pub(in super::super) fn restore(&mut self, index: usize, old: &Group, starts: &[u64]) {
        let group = &mut self.groups[index];
        group.dead_letters = old.dead_letters.clone();
        group.next_dead_letter = old.next_dead_letter;
        for dead_letter in &mut group.dead_letters {
            dead_letter.is_restored = true;
            dead_letter.is_evictable = false;
            group.events.insert(Event::DeadLetterRestored);
        }

        for (partition, &start) in starts.iter().enumerate() {
            let progress = old.resume(partition, start);

            if old.partitions[partition].retry_queue_len() > 0 {
                group.events.insert(Event::RestartedWithRetries);
            }
            if !old.partitions[partition].redriven.is_empty() {
                group.events.insert(Event::RedriveCancelledByRestart);
            }
            if progress.describe(progress.committed()).failures > 0 && progress.resumed_end > 0 {
                group.events.insert(Event::PassedSettled);
            }
            if 0 < progress.committed() && progress.committed() < progress.end {
                group.events.insert(Event::Resumed);
            }
            group.partitions[partition] = progress;
        }

        self.apply_retention();
    }
}
