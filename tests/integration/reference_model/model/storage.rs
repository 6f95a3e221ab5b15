//! The model's rules for durable topics.
//!
//! The disk keeps every record that a group needs, so the capacity decides only which records are
//! also in memory. A group receives a record once it is stored, and does not make publishers wait
//! unless its overflow policy blocks.

use super::super::scenario::Policy;
use super::{Event, Group, Log, Model, Progress};

impl Group {
    /// Returns how far before `end` a restarted group must begin in order to find a gap again that
    /// ends there, and that no ack has ended. A drop-newest group does not do that.
    fn gap_before(&self, partition: usize, end: u64) -> u64 {
        let progress = &self.partitions[partition];
        let next_new = progress.next_new();
        if self.spec.policy == Some(Policy::DropNewest) {
            return 0;
        }

        let mut unreported = progress.unreported.clone();
        unreported.retain(|&at| at < next_new);

        let reported = progress.reported.iter().map(|gap| &gap.lost);
        let ends_there = |lost: &&Vec<u64>| lost.iter().max().is_some_and(|&last| last + 1 == end);
        let gaps = reported.chain([&unreported]).filter(ends_there);

        gaps.map(|lost| lost.len() as u64).sum()
    }

    /// Returns the end of the records of which a checkpoint knows whether they are settled. A later
    /// record can be settled only by the filter or the overflow policy.
    fn checkpoint_end(&self, partition: usize) -> u64 {
        let progress = &self.partitions[partition];
        let mut end = progress.next_new();

        if let Some(last_admitted) = progress.window.keys().next_back() {
            end = (end - self.gap_before(partition, end)).max(last_admitted + 1);
        }
        end.max(progress.resumed_end)
    }

    /// Returns a partition as a restart leaves it, if the log then ends at `end`.
    fn resume(&self, partition: usize, end: u64) -> Progress {
        let old = &self.partitions[partition];
        let committed = old.committed();
        let first = committed - self.gap_before(partition, committed);
        let checkpoint_end = self.checkpoint_end(partition);

        let unsettled = old.unsettled().filter(|&at| at < checkpoint_end);
        let unsettled = Vec::from_iter((first..committed).chain(unsettled));
        let settled = checkpoint_end - first - unsettled.len() as u64;

        let mut new = Progress {
            start: first,
            end,
            inherited: old.records_to_inherit(self.spec),
            ..Progress::default()
        };

        let could_drop_retries = self.spec.drops() && !new.inherited.is_empty();
        let mut repeats_from = first;
        if settled > 0 || could_drop_retries {
            new.start += settled;
            new.resumed_end = checkpoint_end;
            new.exempt_end = checkpoint_end;
            new.checked_end = checkpoint_end;
            if self.spec.has_filter() {
                new.to_recheck.extend(&unsettled);
            }
            new.queue.extend(unsettled);
            repeats_from = checkpoint_end;
        }

        new.queue.extend(repeats_from..end);
        new.withheld.extend(old.withheld.range(..repeats_from));
        new
    }
}

impl Model {
    /// Notes that the disk has the records of a partition up to `end`.
    pub(in super::super) fn store(&mut self, partition: usize, end: u64) {
        let log = &mut self.logs[partition];
        assert!(end <= log.end(), "a stored record was not published");
        log.stored_end = log.stored_end.max(end);

        self.apply_retention();
    }

    /// Notes that `Unacked` retention has removed the records below `start` from the disk. The model
    /// does not know the chunks, so it checks only that no group needs one of those records.
    pub(in super::super) fn remove_stored(&mut self, partition: usize, start: u64) {
        let log = &self.logs[partition];
        if start == log.start {
            return;
        }

        let needed = self.min_committed(partition).unwrap_or(log.stored_end);
        assert!(
            (log.start..=needed).contains(&start),
            "partition {partition} starts at {start}, and a group needs {needed}"
        );

        self.logs[partition].start = start;
        self.note(Event::RemovedFromDisk);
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
            start: log.start,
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

    /// Gives a group that has just been declared the stored state of `old`.
    pub(in super::super) fn restore(&mut self, index: usize, old: &Group) {
        let group = &mut self.groups[index];
        group.dead_letters = old.dead_letters.clone();
        group.next_dead_letter = old.next_dead_letter;
        for dead_letter in &mut group.dead_letters {
            dead_letter.is_restored = true;
            dead_letter.is_evictable = false;
            group.events.insert(Event::DeadLetterRestored);
        }

        for partition in 0..self.spec.partitions {
            let progress = old.resume(partition, self.logs[partition].end());

            if old.partitions[partition].retry_queue_len() > 0 {
                group.events.insert(Event::RestartedWithRetries);
            }
            if old.partitions[partition].halted_offset().is_some() {
                group.events.insert(Event::RestartedDuringHalt);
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
