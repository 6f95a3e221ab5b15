//! The model's rules for groups that halt at a failure.
//!
//! A halted record is one that waits for a retry which only an operator can make due. In shared
//! order, records above it can still be in flight. They are settled as usual, except that their
//! failures do not move the halt.

use super::super::scenario::Fault;
use super::{Event, Group, Model, Progress, State};

pub(super) const HALTED: State = State::Backoff { due: u64::MAX };

impl Progress {
    pub(super) fn halted_offset(&self) -> Option<u64> {
        let halted = self.window.iter().find(|(_, entry)| entry.state == HALTED);

        halted.map(|(&offset, _)| offset)
    }

    /// Returns the halted record, with its fault and the kind of its error.
    pub(in super::super) fn halt(&self) -> Option<(u64, (Fault, &'static str))> {
        self.halted_offset().zip(self.halt_cause)
    }

    pub(in super::super) fn is_above_halt(&self, offset: u64) -> bool {
        self.halted_offset().is_some_and(|halted| halted < offset)
    }

    /// Returns whether a seek to `target` would skip an unsettled record below a halted one.
    pub(super) fn would_skip_record_before_halt(&self, target: u64) -> bool {
        let Some(halted) = self.halted_offset() else {
            return false;
        };

        self.unsettled().any(|offset| offset < halted.min(target))
    }

    /// Returns whether the oldest unsettled record has halted.
    pub(super) fn has_reached_halt(&self) -> bool {
        self.describe(self.committed()).state == HALTED
    }
}

impl Group {
    /// Halts at a record that has just failed, unless an earlier one has halted. That replaces a
    /// halt at a later record.
    pub(super) fn halt_at(&mut self, partition: usize, offset: u64, cause: (Fault, &'static str)) {
        let progress = &mut self.partitions[partition];

        if progress.is_above_halt(offset) {
            progress.has_other_error |= progress.halt_cause != Some(cause);
            self.events.insert(Event::FailedAboveHalt);
            return;
        }
        if let Some(later) = progress.halted_offset() {
            progress.entry(later).state = State::Ready;
            self.events.insert(Event::FailedBelowHalt);
        }

        progress.entry(offset).state = HALTED;
        progress.halt_cause = Some(cause);
        progress.has_other_error = false;
        self.events.insert(Event::Halted);
    }

    /// Notes that the group's halts have been compared with the broker's.
    pub(in super::super) fn note_compared_halts(&mut self) {
        for progress in &self.partitions {
            if progress.has_other_error && progress.halted_offset().is_some() {
                self.events.insert(Event::HaltKeptItsError);
            }
        }
    }
}

impl Model {
    /// Returns whether a group has reached a halt, and is not paused for its repair.
    pub(in super::super) fn is_halted(&self, group: usize, partition: usize) -> bool {
        let group = &self.groups[group];

        !group.deleted && !group.paused && group.partitions[partition].has_reached_halt()
    }

    /// Returns whether a stage has caught up with a halted group, or with a stage that has.
    pub(super) fn waits_for_halted_upstream(&self, group: usize, partition: usize) -> bool {
        let committed = |group: usize| self.groups[group].partitions[partition].committed();

        self.groups[group]
            .spec
            .upstream()
            .any(|up| self.is_stopped_by_halt(up, partition) && committed(group) >= committed(up))
    }

    fn is_stopped_by_halt(&self, group: usize, partition: usize) -> bool {
        self.is_halted(group, partition) || self.waits_for_halted_upstream(group, partition)
    }

    /// Returns whether a publisher that finds a partition full must fail instead of waiting.
    ///
    /// Returns `None` if it may do either. A group that can advance then keeps the partition full
    /// too, and the broker is free to wait for that one first.
    pub(in super::super) fn is_behind_halt(&self, partition: usize) -> Option<bool> {
        let full = self.full_capacities(partition);
        let has_full_queue = full.iter().any(|full| full.1 < self.spec.capacity);

        let mut groups = Vec::from_iter(full.into_iter().map(|(group, _)| group));
        if groups.is_empty() {
            groups = self.retainers(partition);
        }

        let is_halted = |group: &Option<usize>| group.is_some_and(|g| self.is_halted(g, partition));
        let is_stopped =
            |group: &Option<usize>| group.is_some_and(|g| self.is_stopped_by_halt(g, partition));

        if !groups.iter().any(is_stopped) {
            Some(false)
        } else if groups.iter().all(is_stopped) {
            Some(true)
        } else if !has_full_queue && groups.iter().any(is_halted) {
            // All of these groups are at the same offset, and then a halt takes precedence.
            Some(true)
        } else {
            None
        }
    }
}
