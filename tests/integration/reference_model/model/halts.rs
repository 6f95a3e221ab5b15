//! The model's rules for groups that halt at a failure.
//!
//! A halted record is one that waits for a retry which only an operator can make due. In shared
//! order, records above it can still be in flight. They are settled as usual, except that their
//! failures do not move the halt.

use ringlog::DeliveryOrder;

use super::super::scenario::Fault;
use super::{Event, Group, Model, Progress, State};

pub(super) const HALTED: State = State::Backoff { due: u64::MAX };

impl Progress {
    /// Returns the halted record, or else the one before which a tick has failed.
    pub(super) fn halted_offset(&self) -> Option<u64> {
        self.halted_record()
            .or(self.failed_tick.map(|_| self.next_new()))
    }

    fn halted_record(&self) -> Option<u64> {
        let halted = self.window.iter().find(|(_, entry)| entry.state == HALTED);

        halted.map(|(&offset, _)| offset)
    }

    /// Returns the halted record, with its fault and the kind of its error.
    pub(in super::super) fn halt(&self) -> Option<(u64, (Fault, &'static str))> {
        let of_tick = self.failed_tick.map(|fault| match fault {
            Fault::Postpone(_) => (self.next_new(), (fault, "Postponed")),
            _ => (self.next_new(), (fault, "Error")),
        });

        self.halted_record().zip(self.halt_cause).or(of_tick)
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

    /// Returns whether all records before the halt are settled.
    pub(super) fn has_reached_halt(&self) -> bool {
        self.halted_offset() == Some(self.committed())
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
        if let Some(later) = progress.halted_record() {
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

    pub(super) fn is_stopped_by_halt(&self, group: usize, partition: usize) -> bool {
        self.is_halted(group, partition) || self.waits_for_halted_upstream(group, partition)
    }

    fn can_halt_upstream(&self, group: usize) -> bool {
        (0..group).any(|up| self.groups[up].spec.halts && self.runs_after(group, up))
    }

    /// Returns whether the lease of another member can expire and stop a member of this group.
    pub(in super::super) fn can_halt_by_time(&self, group: usize) -> bool {
        (0..=group).any(|other| {
            let spec = self.groups[other].spec;
            let shares_partitions = other == group && spec.order == DeliveryOrder::Shared;

            spec.halts
                && spec.lease.is_some()
                && (shares_partitions || self.runs_after(group, other))
        })
    }

    /// Returns whether a partition could move between members while it is at a halt. In a deleted group,
    /// the model does not know which of them is then told of that halt.
    pub(in super::super) fn may_pass_on_halt(&self) -> bool {
        self.groups.iter().enumerate().any(|(index, group)| {
            let has_owners = group.spec.order == DeliveryOrder::Partition;

            has_owners
                && group.members.len() > 1
                && (group.spec.halts || self.can_halt_upstream(index))
        })
    }

    /// Returns whether a group has reached its own halt or an upstream one, even if it is paused.
    pub(super) fn is_at_halt(&self, group: usize, partition: usize) -> bool {
        let progress = &self.groups[group].partitions[partition];

        progress.has_reached_halt()
            || self.is_at_upstream_halt(group, partition, progress.committed())
    }

    /// Returns whether an upstream group is at a halt, and will pass on no record from `offset` on.
    pub(super) fn is_at_upstream_halt(&self, group: usize, partition: usize, offset: u64) -> bool {
        self.groups[group].spec.upstream().any(|up| {
            self.is_at_halt(up, partition)
                && offset >= self.groups[up].partitions[partition].committed()
        })
    }

    /// Returns whether a stage has delivered every record before an upstream halt.
    pub(super) fn has_delivered_up_to_halt(&self, group: usize, partition: usize) -> bool {
        let progress = &self.groups[group].partitions[partition];

        !progress.has_redelivery()
            && self.is_at_upstream_halt(group, partition, progress.next_new())
    }

    /// Returns whether a halt keeps further records of one of its partitions from a member.
    pub(super) fn has_partition_behind_halt(&self, group: usize, member: usize) -> bool {
        let partitions = self.groups[group].last_partitions_of(member);

        partitions
            .iter()
            .any(|&p| self.is_at_halt(group, p) || self.has_delivered_up_to_halt(group, p))
    }

    pub(in super::super) fn has_partition_at_halt(&self, group: usize, member: usize) -> bool {
        let partitions = self.groups[group].last_partitions_of(member);

        partitions.iter().any(|&p| self.is_at_halt(group, p))
    }

    /// Returns whether a group, or one that it runs after at any depth, has reached a halt and is
    /// not paused.
    pub(super) fn has_halt_ahead(&self, group: usize, partition: usize) -> bool {
        let group = &self.groups[group];
        let is_halted = !group.paused && group.partitions[partition].has_reached_halt();
        let mut upstream = group.spec.upstream();

        is_halted || upstream.any(|up| self.has_halt_ahead(up, partition))
    }

    /// Returns whether a consumer of a group without upstream groups may wait for a halt that its own
    /// partitions would not tell it of.
    pub(in super::super) fn may_watch_for_halts(&self, index: usize) -> bool {
        let group = &self.groups[index];
        let has_halt = (0..self.spec.partitions).any(|p| self.has_halt_ahead(index, p));

        group.spec.halts && (group.paused || has_halt)
    }

    /// Returns whether a consumer has a partition, and halts have stopped all that it could be given.
    /// It does not wait for its own receipts to reach an upstream halt.
    pub(in super::super) fn is_stopped_by_halts(&self, index: usize, member: usize) -> bool {
        let group = &self.groups[index];
        let has_receipts = self.has_records_in_flight(index, member);

        let is_stopped = |partition: usize| {
            self.has_halt_ahead(index, partition)
                && (self.is_at_halt(index, partition)
                    || (has_receipts && self.has_delivered_up_to_halt(index, partition)))
        };

        let is_readable = |&p: &usize| group.readers(p).any(|reader| reader.id == member);
        let mut readable = (0..self.spec.partitions).filter(is_readable);
        !group.partitions_of(member).is_empty() && readable.all(is_stopped)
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
