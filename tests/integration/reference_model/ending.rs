//! The model's rules for the end of a topic.
//!
//! An end and a close both *seal* the topic. After an end, groups and members can still join, and
//! each member runs until its partitions are finished.

use ringlog::DeliveryOrder;

use super::{Event, Model};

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
        let is_finished = |&partition: &usize| {
            self.has_ended(index, partition)
                || self.is_halted(index, partition)
                || self.is_cut_off_by_upstream(index, partition)
        };

        group.deleted || (self.is_sealed() && group.partitions_of(member).iter().all(is_finished))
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
