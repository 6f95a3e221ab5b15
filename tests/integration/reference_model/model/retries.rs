//! The model's rules for the retry queue.
//!
//! The model has no separate structure for it. A record of the retry queue stays in the table of
//! admitted records with a mark, and the rules here decide what the mark changes: the room in the
//! window, the offset that gates publishers, and what a seek keeps.

use std::collections::{BTreeMap, BTreeSet};

use ringlog::{DeliveryOrder, StartAt};

use super::{Entry, Event, Group, Model, Progress, Settlement, State};

/// The default of `GroupConfig::max_waiting` on a durable topic.
const DURABLE_MAX_WAITING: usize = 65_536;

/// The records that a member prefers.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Turn {
    /// Only those outside the retry queue.
    Others,
    /// The due one that follows the last retry.
    Retry,
    Lowest,
}

impl Entry {
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.state, State::Ready | State::Backoff { .. })
    }

    /// Returns whether the record waits for nothing of its own.
    pub(super) fn is_due(&self, now: u64) -> bool {
        match self.state {
            State::Backoff { due } => due <= now,
            state => state == State::Ready,
        }
    }

    /// Returns whether the record is in the window, to which each retry returns for its delivery.
    fn is_in_window(&self) -> bool {
        !self.is_in_retry_queue || !self.is_waiting()
    }

    /// Ends the record's delivery without using an attempt.
    pub(super) fn release(&mut self) {
        self.state = if self.is_in_retry_queue && (self.failures > 0 || self.is_postponed) {
            State::Backoff { due: 0 }
        } else {
            State::Ready
        };
    }
}

impl Progress {
    pub(super) fn retry_queue(&self) -> impl Iterator<Item = (u64, Entry)> {
        let entries = self.window.iter().map(|(&offset, &entry)| (offset, entry));
        entries.filter(|(_, entry)| entry.is_in_retry_queue)
    }

    pub(super) fn retry_queue_len(&self) -> usize {
        self.retry_queue().count()
    }

    pub(super) fn has_copy(&self, offset: u64) -> bool {
        self.window.get(&offset).is_some_and(|entry| entry.has_copy)
    }

    pub(super) fn window_len(&self) -> usize {
        self.entries().filter(|(_, e)| e.is_in_window()).count()
    }

    /// Returns what a member tries, in order.
    pub(super) fn turns(&self) -> &'static [Turn] {
        if self.was_retry_last {
            &[Turn::Others, Turn::Retry, Turn::Lowest]
        } else {
            &[Turn::Retry, Turn::Lowest]
        }
    }

    /// Moves the window's start over the records that are settled or wait in the retry queue.
    pub(super) fn advance_window_start(&mut self) {
        let stops_window = |offset: &u64| {
            let entry = self.window.get(offset);
            *offset >= self.window_start && entry.is_none_or(Entry::is_in_window)
        };

        let first = self.unsettled().find(stops_window);
        self.window_start = first.unwrap_or(self.end);
    }

    /// Returns the first record that the log must keep for the group.
    pub(in super::super) fn gating_offset(&self) -> u64 {
        let needs_log = |offset: &u64| {
            let entry = self.window.get(offset);
            *offset >= self.passed && entry.is_none_or(|e| !e.has_copy || e.is_in_window())
        };

        self.unsettled().find(needs_log).unwrap_or(self.end)
    }
}

impl Model {
    /// Returns whether a group's members clone the records of its retry queue.
    fn clones_retries(&self, group: usize) -> bool {
        self.groups[group].spec.clones_retries(&self.spec)
    }

    /// Returns the key that orders a record in a group, if there is one.
    pub(super) fn ordering_key(&self, group: usize, partition: usize, offset: u64) -> Option<u8> {
        let key = self.logs[partition].records[offset as usize].key;
        key.filter(|_| self.groups[group].spec.order == DeliveryOrder::Key)
    }

    /// Moves a record that has failed to the retry queue, with the records that wait for its key.
    pub(super) fn move_to_retry_queue(&mut self, group: usize, partition: usize, failed: u64) {
        if self.groups[group].spec.retries_in_place() {
            return;
        }

        let key = self.ordering_key(group, partition, failed);
        let admitted = &self.groups[group].partitions[partition].window;
        for offset in Vec::from_iter(admitted.keys().copied()) {
            let has_key = key.is_some() && self.ordering_key(group, partition, offset) == key;
            if offset == failed || has_key {
                let progress = &mut self.groups[group].partitions[partition];
                progress.entry(offset).is_in_retry_queue = true;
            }
        }
    }

    /// Admits a new record whose key is busy. It follows the key's records to the retry queue.
    pub(super) fn admit_behind_key(&mut self, group: usize, partition: usize, offset: u64) {
        let key = self.ordering_key(group, partition, offset);
        let progress = &self.groups[group].partitions[partition];
        let follows_redrive = progress.is_held_by_redrive(key);
        let follows = follows_redrive
            || (progress.retry_queue())
                .any(|(other, _)| self.ordering_key(group, partition, other) == key);

        let Group {
            partitions, events, ..
        } = &mut self.groups[group];
        partitions[partition].admit(offset);
        partitions[partition].entry(offset).is_in_retry_queue = follows;
        events.extend(follows.then_some(Event::FollowedKey));
        events.extend(follows_redrive.then_some(Event::FollowedRedrive));

        self.update_positions(group, partition);
    }

    /// Updates what depends on how far a group has admitted and settled its records.
    pub(super) fn update_positions(&mut self, group: usize, partition: usize) {
        self.groups[group].partitions[partition].advance_window_start();
        self.update_turns(group, partition);
    }

    /// Clones the records of the retry queue that have no copy. Returns whether there were any.
    pub(super) fn clone_retries(&mut self, group: usize, partition: usize) -> bool {
        if !self.clones_retries(group) || self.groups[group].deleted {
            return false;
        }

        let mut has_cloned = false;
        for entry in self.groups[group].partitions[partition].window.values_mut() {
            if !entry.is_in_window() && !entry.has_copy {
                entry.has_copy = true;
                has_cloned = true;
            }
        }

        if has_cloned {
            self.apply_retention();
        }
        has_cloned
    }

    /// Clones the pending records if a member has reported a failure, even one that is refused.
    pub(super) fn clone_after_failure(&mut self, delivery: usize, settlement: Settlement) {
        if matches!(settlement, Settlement::Fail(..)) {
            let delivery = &self.deliveries[delivery];
            self.clone_retries(delivery.group, delivery.partition);
        }
    }

    /// Returns the admitted records that are behind another admitted record of their key.
    fn behind_their_keys(&self, group: usize, partition: usize) -> Vec<u64> {
        let mut keys = BTreeSet::new();
        let admitted = self.groups[group].partitions[partition].window.keys();
        let is_behind = |&offset: &u64| {
            let key = self.ordering_key(group, partition, offset);
            key.is_some_and(|key| !keys.insert(key))
        };

        admitted.copied().filter(is_behind).collect()
    }

    /// Returns the number of records that wait for their key outside the retry queue.
    fn blocked_len(&self, group: usize, partition: usize) -> usize {
        let window = &self.groups[group].partitions[partition].window;
        let behind = self.behind_their_keys(group, partition).into_iter();

        behind.filter(|at| !window[at].is_in_retry_queue).count()
    }

    /// Returns how many more records `max_in_flight` allows.
    pub(super) fn room_in_flight(&self, group: usize, partition: usize) -> usize {
        let Group {
            spec, partitions, ..
        } = &self.groups[group];
        let used = partitions[partition].window_len() - self.blocked_len(group, partition);

        spec.max_in_flight.saturating_sub(used)
    }

    /// Returns the lowest record of the retry queue from `first` on that may be delivered.
    fn due_from(&mut self, group: usize, partition: usize, first: u64) -> Option<u64> {
        let redriven = self.next_redriven(group, partition, first);
        let behind = self.behind_their_keys(group, partition);
        let progress = &self.groups[group].partitions[partition];

        let unsettled = progress.retry_queue().find(|(offset, entry)| {
            let key = self.ordering_key(group, partition, *offset);
            let is_key_busy = behind.contains(offset) || progress.is_held_by_redrive(key);

            *offset >= first && entry.is_due(self.now) && !is_key_busy
        });

        let unsettled = unsettled.map(|(offset, _)| offset);
        unsettled.into_iter().chain(redriven).min()
    }

    /// Returns the due record of the retry queue whose turn it is.
    pub(super) fn next_retry(&mut self, group: usize, partition: usize) -> Option<u64> {
        let first = self.groups[group].partitions[partition].next_retry;

        self.due_from(group, partition, first)
            .or_else(|| self.due_from(group, partition, 0))
    }

    /// Notes which records a delivery passes that is about to start at `first`.
    pub(super) fn note_limits_and_turns(&mut self, group: usize, partition: usize, first: u64) {
        let lowest_due = self.due_from(group, partition, 0);
        let Group {
            spec,
            partitions,
            events,
            ..
        } = &mut self.groups[group];
        let progress = &partitions[partition];

        if progress.describe(first).is_in_retry_queue {
            events.extend((lowest_due != Some(first)).then_some(Event::RetriesRotated));
            return;
        }

        let passes_key =
            first == progress.next_new() && progress.window_len() >= spec.max_in_flight;
        events.extend(passes_key.then_some(Event::PassedSlowKey));

        let has_given_way = lowest_due.is_some() && progress.was_retry_last;
        events.extend(has_given_way.then_some(Event::RetryGaveWay));
    }

    /// Returns how many new records may be admitted.
    pub(super) fn room(&mut self, group: usize, partition: usize) -> usize {
        if self.groups[group].partitions[partition]
            .failed_tick
            .is_some()
        {
            return 0;
        }

        let blocked = self.blocked_len(group, partition);
        let default_max_waiting = if self.spec.is_durable {
            DURABLE_MAX_WAITING
        } else {
            self.spec.capacity as usize
        };

        let Group {
            spec,
            partitions,
            events,
            ..
        } = &mut self.groups[group];
        let progress = &partitions[partition];

        if progress.retry_queue_len() + blocked >= spec.max_waiting.unwrap_or(default_max_waiting) {
            let event = match blocked {
                0 => Event::RetryQueueFull,
                _ => Event::SlowKeyAtLimit,
            };
            events.extend((!progress.queue.is_empty()).then_some(event));

            let next = progress.queue.front();
            let is_inherited = next.is_some_and(|next| progress.inherited.contains_key(next));
            events.extend(is_inherited.then_some(Event::InheritedWhileFull));
            return 0;
        }

        self.room_in_flight(group, partition)
    }

    /// Removes and returns the records that a seek keeps, because only their copies remain.
    /// `resolved` is the offset at which the group continues in the log.
    pub(super) fn take_kept_retries(
        &mut self,
        group: usize,
        partition: usize,
        to: StartAt,
        resolved: u64,
    ) -> BTreeMap<u64, Entry> {
        let log = &self.logs[partition];
        let progress = &mut self.groups[group].partitions[partition];

        let requested = match to {
            StartAt::Earliest => 0,
            StartAt::Offset(offset) => offset,
            StartAt::LastN(count) => log.end().saturating_sub(count),
            StartAt::Time(time) => {
                let copies = progress.retry_queue().filter(|(_, entry)| entry.has_copy);
                let mut offsets = copies.map(|(offset, _)| offset);
                let nanos = |offset: u64| log.records[offset as usize].time * 1_000_000;
                let first = offsets.find(|&offset| nanos(offset) >= time.as_nanos());
                first.unwrap_or(resolved)
            }
            _ => resolved,
        };

        let mut kept = BTreeMap::new();
        for (offset, mut entry) in Vec::from_iter(progress.retry_queue()) {
            if !entry.has_copy || !(requested..resolved).contains(&offset) {
                continue;
            }

            // The seek also fences the dead letter, so the record repeats its last attempt.
            if entry.state == State::Exhausted {
                entry.failures -= 1;
            }
            if !entry.is_waiting() {
                entry.release();
            }
            progress.remove(offset);
            kept.insert(offset, entry);
        }
        kept
    }
}
