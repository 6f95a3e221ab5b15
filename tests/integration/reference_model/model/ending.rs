//! The model's rules for the end of a topic, and for what a consumer is told when it ends.
//!
//! An end and a close both *seal* the topic. After an end, groups and members can still join, and
//! each member runs until its partitions are finished.

use ringlog::DeliveryOrder;

use super::{Event, Model, Progress, Refusal};

impl Model {
    /// Returns whether the topic accepts no more records.
    pub(in super::super) fn is_sealed(&self) -> bool {
        self.closed || self.finished
    }

    pub(in super::super) fn finish(&mut self) {
        if self.is_sealed() {
            return;
        }
        self.finished = true;

        for group in &mut self.groups {
            let has_backlog = group.partitions.iter().any(|p| p.unacked() > 0);
            let has_redrive = group.partitions.iter().any(|p| !p.redriven.is_empty());
            let events = &mut group.events;
            events.extend(has_backlog.then_some(Event::FinishedWithBacklog));
            events.extend(has_redrive.then_some(Event::FinishedWithRedrive));
        }
    }

    /// Returns whether a member has nothing left to wait for. A consumer of a closed broker does
    /// not wait even otherwise, unless it is a `run` that has calls.
    pub(in super::super) fn is_finished(&self, index: usize, member: usize) -> bool {
        let group = &self.groups[index];
        let is_finished = |&partition: &usize| self.is_partition_finished(index, partition);

        group.deleted || (self.is_sealed() && group.partitions_of(member).iter().all(is_finished))
    }

    pub(super) fn is_partition_finished(&self, group: usize, partition: usize) -> bool {
        self.has_ended(group, partition)
            || (self.is_sealed() && self.is_halted(group, partition))
            || self.is_cut_off_by_upstream(group, partition)
    }

    /// Ends a consumer that has found no records and runs no handler, if nothing more can reach it.
    /// Returns what it is told.
    pub(in super::super) fn end_consumer(
        &mut self,
        group: usize,
        member: usize,
    ) -> Option<Refusal> {
        let is_done = self.closed
            || self.is_finished(group, member)
            || self.waits_only_for_receipts(group, member);
        if is_done {
            self.note_end_of_member(group, member);
        }

        if self.is_stopped_by_halts(group, member) {
            return Some(Refusal::Halted);
        }
        is_done.then(|| self.explain_end(group, member))
    }

    /// Returns the reason for the end of a consumer. It is `Closed` only if all records that remain
    /// are in flight.
    pub(in super::super) fn explain_end(&self, group: usize, member: usize) -> Refusal {
        if self.has_partition_behind_halt(group, member) {
            return Refusal::Halted;
        }

        let group = &self.groups[group];
        let partitions = group.last_partitions_of(member).into_iter();
        let remaining = |progress: &Progress| progress.unacked() - progress.in_flight_len() as u64;

        match partitions.map(|p| remaining(&group.partitions[p])).sum() {
            0 => Refusal::Closed,
            unacked => Refusal::Incomplete(unacked),
        }
    }

    /// Returns whether the topic has ended, all records that remain for a consumer are in flight, and
    /// it has some of them. In a group that retries it would wait for longer than a scenario lasts.
    fn waits_only_for_receipts(&self, index: usize, member: usize) -> bool {
        let group = &self.groups[index];
        let has_delivered_all = |&partition: &usize| self.has_delivered_all(index, partition);

        self.finished
            && group.spec.halts
            && self.has_records_in_flight(index, member)
            && group.partitions_of(member).iter().all(has_delivered_all)
    }

    /// Returns whether a group of a topic that has ended will get no more records of a partition.
    pub(super) fn has_delivered_all(&self, group: usize, partition: usize) -> bool {
        let progress = &self.groups[group].partitions[partition];
        let has_no_more = progress.queue.is_empty()
            || self.is_at_upstream_halt(group, partition, progress.next_new());

        (has_no_more && !progress.has_redelivery()) || self.is_partition_finished(group, partition)
    }

    pub(super) fn has_records_in_flight(&self, group: usize, member: usize) -> bool {
        let partitions = self.groups[group].partitions.iter();
        let mut in_flight = partitions.flat_map(|progress| progress.in_flight());

        in_flight.any(|(_, delivery)| self.deliveries[delivery].member == member)
    }

    /// Notes that a consumer has been told why it has ended.
    pub(in super::super) fn tell(&mut self, group: usize, member: usize, end: Refusal) {
        let state = self.groups[group].member(member);
        let driver = state.spec.driver;
        state.told = Some(end);

        let spec = self.groups[group].spec;
        self.note(match end {
            Refusal::Halted if spec.halts => Event::ToldHalted(driver),
            Refusal::Halted => Event::ToldHaltedUpstream(driver),
            Refusal::Incomplete(_) => Event::ToldIncomplete(driver),
            _ => Event::ToldClosed(driver),
        });

        if end == Refusal::Halted && !self.is_sealed() {
            self.note(Event::HaltedWhileOpen(driver));
        }
        if end != Refusal::Closed && spec.after != 0 && !self.groups[group].deleted {
            self.note(Event::CutOff);
        }
        if end == Refusal::Closed && !self.closed && self.has_records_in_flight(group, member) {
            self.note(Event::EndedWithReceipts);
        }
    }

    /// Notes that a member has learned that it is finished. It may never ask for records again, so
    /// partitions no longer move between the members of its group.
    pub(in super::super) fn note_end_of_member(&mut self, group: usize, member: usize) {
        if !self.finished || self.closed || self.groups[group].deleted {
            return;
        }

        self.groups[group].fix_owners();
        if self.groups[group].spec.order == DeliveryOrder::Partition {
            self.groups[group].member(member).has_finished = true;
        }

        let driver = self.groups[group].member(member).spec.driver;
        self.note(Event::ReachedEnd(driver));

        for partition in self.groups[group].partitions_of(member) {
            if self.is_halted(group, partition) {
                self.note(Event::EndedAtHalt(driver));
            }
            if self.waits_for_halted_upstream(group, partition) {
                self.note(Event::StageEndedAtHalt);
            }
        }
    }

    /// Notes the circumstances of a delivery, if the topic has ended.
    pub(super) fn note_delivery_after_end(&mut self, group: usize, member: usize) {
        if !self.finished || self.closed {
            return;
        }

        let is_late_group = self.groups[group].is_late;
        let member = self.groups[group].member(member).clone();

        self.note(Event::DeliveredAfterEnd(member.spec.driver));
        if member.is_late {
            self.note(Event::DeliveredToLateMember);
        }
        if is_late_group {
            self.note(Event::DeliveredToLateGroup);
        }
    }
}
