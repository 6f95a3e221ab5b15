//! The model's rules for the records that were waiting or had failed before a restart.
//!
//! Such a record is queued like a new one, but it counts as waiting and keeps its attempts and its
//! due time. A member admits it when it is the next new record and there is room.

use std::collections::BTreeMap;

use super::super::scenario::GroupSpec;
use super::halts::HALTED;
use super::{Entry, Event, Model, Progress, State};

/// The most inherited records that a member admits before it looks for one to deliver.
const MAX_ADMITTED_AT_ONCE: usize = 256;

impl Progress {
    /// Returns the `waiting` stat.
    pub(in super::super) fn waiting_len(&self) -> usize {
        self.retry_queue_len() + self.inherited.len()
    }

    /// Returns the entry of an unsettled record, or the one that it will have once it is admitted.
    pub(super) fn describe(&self, offset: u64) -> Entry {
        let entry = self.window.get(&offset).or(self.inherited.get(&offset));
        let redriven = self.redriven.get(&offset).map(|redriven| &redriven.entry);
        entry.or(redriven).copied().unwrap_or_default()
    }

    /// Returns the records that the group inherits if the broker restarts now.
    pub(super) fn records_to_inherit(&self, spec: GroupSpec) -> BTreeMap<u64, Entry> {
        let mut inherited = self.inherited.clone();

        for (&offset, entry) in &self.window {
            // Outside the retry queue, a postponement is stored only while the record waits.
            let is_stored = entry.is_in_retry_queue || matches!(entry.state, State::Backoff { .. });
            let is_postponed = entry.is_postponed && is_stored;
            if !is_stored && entry.failures == 0 {
                continue;
            }

            // The restart ends a delivery without using an attempt. It also ends a halt.
            let state = match entry.state {
                HALTED => State::Backoff { due: 0 },
                State::Backoff { .. } | State::Exhausted => entry.state,
                _ if entry.failures > 0 || is_postponed => State::Backoff { due: 0 },
                _ => State::Ready,
            };
            let entry = Entry {
                state,
                failures: entry.failures,
                is_postponed,
                is_in_retry_queue: !spec.retries_in_place(),
                has_copy: false,
                is_inherited: true,
                is_lost: false,
            };
            inherited.insert(offset, entry);
        }
        inherited
    }
}

impl Model {
    /// Returns whether the disk may still list a record as postponed although it has been delivered
    /// since. A delivery alone causes no save, and either state makes the record due after a restart.
    pub(in super::super) fn may_have_stale_postponement(&self) -> bool {
        let partitions = self.groups.iter().flat_map(|group| &group.partitions);
        let mut entries = partitions.flat_map(|progress| progress.window.values());

        entries.any(|entry| {
            let is_waiting =
                entry.is_in_retry_queue || matches!(entry.state, State::Backoff { .. });
            entry.is_postponed && !is_waiting
        })
    }

    /// Admits the next new records for as long as they are inherited, or one that is exhausted.
    /// Returns whether it has admitted any.
    pub(super) fn admit_inherited(&mut self, group: usize, partition: usize) -> bool {
        let mut has_admitted = false;

        for _ in 0..MAX_ADMITTED_AT_ONCE {
            let Some((offset, entry)) = self.next_inherited(group, partition) else {
                break;
            };

            if entry.state == State::Exhausted {
                if !has_admitted {
                    self.finish_exhausted(group, partition, offset);
                }
                return true;
            }

            self.groups[group].partitions[partition].admit(offset);
            self.update_positions(group, partition);
            has_admitted = true;
        }
        has_admitted
    }

    /// Settles the next new record, whose last lease had expired before the restart.
    fn finish_exhausted(&mut self, group: usize, partition: usize, offset: u64) {
        if self.is_withheld(group, partition, offset) {
            return self.withhold_from(group, partition, offset);
        }

        self.groups[group].partitions[partition].admit(offset);
        self.dead_letter(group, partition, offset, "LeaseExpired", false);
        self.groups[group].events.insert(Event::InheritedExhausted);
        self.apply_retention();
    }

    /// Returns the next new record, if it is inherited and may be admitted.
    fn next_inherited(&mut self, group: usize, partition: usize) -> Option<(u64, Entry)> {
        let spec = self.groups[group].spec;
        let progress = &self.groups[group].partitions[partition];
        let offset = *progress.queue.front()?;
        let entry = *progress.inherited.get(&offset)?;

        if spec.has_filter() && offset >= progress.checked_end {
            return None;
        }

        let must_wait = if entry.state == State::Exhausted {
            // Its dead letter needs the payload.
            offset >= self.upstream_limit(group, partition)
        } else {
            self.has_key_outside_retry_queue(group, partition, offset)
        };

        (!must_wait && self.room(group, partition) > 0).then_some((offset, entry))
    }

    /// Returns whether an admitted record that is not in the retry queue has this record's key.
    pub(super) fn has_key_outside_retry_queue(
        &self,
        group: usize,
        partition: usize,
        offset: u64,
    ) -> bool {
        let key = self.ordering_key(group, partition, offset);
        let mut admitted = self.groups[group].partitions[partition].window.iter();

        key.is_some()
            && admitted.any(|(&other, entry)| {
                !entry.is_in_retry_queue && self.ordering_key(group, partition, other) == key
            })
    }
}
