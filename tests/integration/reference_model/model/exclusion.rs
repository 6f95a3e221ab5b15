//! The model's rules for the records that a group excludes: by its filter, or because an upstream
//! group has not processed them.
//!
//! Unlike an overflow policy, these rules are visibly lazy. A record stays in the queue, and counts
//! as unacknowledged, until a member asks for records or a publisher reaches the group's limit.

use ringlog::DeliveryOrder;

use super::super::scenario::{Driver, GroupSpec, Policy};
use super::{Event, Group, Model, Progress};

/// A publisher checks the whole ring at once only if that has at most this many slots.
const PUBLISHER_STEP: u64 = 128;

impl GroupSpec {
    pub(in super::super) fn has_filter(&self) -> bool {
        self.filter.is_some()
    }

    pub(in super::super) fn keeps_copies(&self) -> bool {
        self.policy == Some(Policy::DropNewest) || (self.has_filter() && self.drops())
    }

    pub(in super::super) fn accepts(&self, payload: usize) -> bool {
        self.filter
            .is_none_or(|mask| (mask >> (payload % 8)) & 1 == 1)
    }

    pub(in super::super) fn upstream(self) -> impl Iterator<Item = usize> {
        let bits = (u8::BITS - self.after.leading_zeros()) as usize;
        (0..bits).filter(move |&group| (self.after >> group) & 1 == 1)
    }
}

impl Progress {
    /// Returns the number of queued records below `end`.
    pub(super) fn queued_below(&self, end: u64) -> usize {
        self.queue.partition_point(|&offset| offset < end)
    }

    /// Settles a record without a gap, and returns `true` if it was waiting.
    fn exclude(&mut self, offset: u64) -> bool {
        if self.waiting().find(|&waiting| waiting >= offset) != Some(offset) {
            return false;
        }
        self.settled_early.insert(offset);
        self.remove(offset);
        true
    }
}

impl Model {
    /// Records an event of any group for the tests, which read those of the first group.
    pub(in super::super) fn note(&mut self, event: Event) {
        if let Some(first) = self.groups.first_mut() {
            first.events.insert(event);
        }
    }

    /// Returns whether `group` runs after `upstream`, directly or not.
    pub(in super::super) fn runs_after(&self, group: usize, upstream: usize) -> bool {
        let mut direct = self.groups[group].spec.upstream();

        direct.any(|up| up == upstream || self.runs_after(up, upstream))
    }

    pub(super) fn has_valid_upstream(&self, spec: GroupSpec) -> bool {
        let is_valid = |up: &Group| !(up.deleted || up.spec.drops());
        spec.upstream()
            .all(|up| self.groups.get(up).is_some_and(is_valid))
    }

    /// Returns the first offset that an upstream group has not committed or that the disk does not
    /// have, or `u64::MAX`.
    pub(in super::super) fn upstream_limit(&self, group: usize, partition: usize) -> u64 {
        self.upstream_committed(group, partition)
            .min(self.stored_limit(partition))
    }

    fn upstream_committed(&self, group: usize, partition: usize) -> u64 {
        let committed = |up: usize| self.groups[up].partitions[partition].committed();
        self.groups[group]
            .spec
            .upstream()
            .map(committed)
            .min()
            .unwrap_or(u64::MAX)
    }

    fn stored_limit(&self, partition: usize) -> u64 {
        if self.spec.is_durable {
            self.logs[partition].stored_end
        } else {
            u64::MAX
        }
    }

    /// Returns the end of the records that the group may deliver, or drop by its overflow policy.
    pub(super) fn visible_end(&self, group: usize, partition: usize) -> u64 {
        let Group {
            spec, partitions, ..
        } = &self.groups[group];
        let checked_end = spec
            .has_filter()
            .then_some(partitions[partition].checked_end);
        self.upstream_limit(group, partition)
            .min(checked_end.unwrap_or(u64::MAX))
    }

    /// Returns whether all upstream groups have committed a record, and one has not processed it.
    /// A record that is redriven or has a copy in the retry queue no longer depends on them.
    pub(super) fn is_withheld(&self, group: usize, partition: usize, offset: u64) -> bool {
        let progress = &self.groups[group].partitions[partition];
        let has_copy = progress.has_copy(offset) || progress.is_redriven(offset);

        !has_copy && self.is_withheld_upstream(group, partition, offset)
    }

    fn is_withheld_upstream(&self, group: usize, partition: usize, offset: u64) -> bool {
        let withholds = |up: usize| {
            self.groups[up].partitions[partition]
                .withheld
                .contains(&offset)
        };
        offset < self.upstream_limit(group, partition)
            && self.groups[group].spec.upstream().any(withholds)
    }

    fn withhold(&mut self, group: usize, partition: usize, offset: u64) {
        let progress = &mut self.groups[group].partitions[partition];
        if !progress.has_copy(offset) {
            progress.counters.withheld += u64::from(progress.exclude(offset));
        }
        progress.withheld.insert(offset);
        self.note(Event::Withheld);
    }

    /// Skips the consecutive withheld records from `first` on.
    pub(super) fn withhold_from(&mut self, group: usize, partition: usize, first: u64) {
        let offsets = (first..).take_while(|&at| self.is_withheld_upstream(group, partition, at));
        for offset in Vec::from_iter(offsets) {
            self.withhold(group, partition, offset);
        }
        self.apply_retention();
    }

    /// Returns whether a stage of a sealed topic has caught up with a group that has halted, or
    /// that the close has left without members.
    pub(super) fn is_cut_off_by_upstream(&self, group: usize, partition: usize) -> bool {
        let committed = |group: usize| self.groups[group].partitions[partition].committed();
        self.groups[group].spec.upstream().any(|up| {
            let is_abandoned = self.closed && self.groups[up].readers(partition).next().is_none();
            let has_halted =
                self.is_sealed() && self.groups[up].partitions[partition].has_reached_halt();

            (is_abandoned || has_halted || self.is_cut_off_by_upstream(up, partition))
                && committed(group) >= committed(up)
        })
    }

    /// Returns whether a stage of `group` has finished a partition because of an
    /// [abandoned](Self::is_cut_off_by_upstream) upstream group. If `group` then moves, a member of
    /// that stage notices it only if it still reads another partition, and something there wakes
    /// it.
    pub(in super::super) fn has_ended_a_stage(&self, group: usize, partition: usize) -> bool {
        let has_ended = |stage: usize| {
            self.groups[stage]
                .spec
                .upstream()
                .any(|upstream| upstream == group)
                && self.is_cut_off_by_upstream(stage, partition)
        };

        self.spec.partitions > 1
            && partition < self.spec.partitions
            && (0..self.groups.len()).any(has_ended)
    }

    /// Returns whether a member may take its next record without checking the new ones, as a handler
    /// that reads ahead does. The calls of the filter then show which records it has checked.
    ///
    /// That must change no result, so the group must have room for all of those records.
    pub(super) fn may_put_off_checks(
        &mut self,
        group: usize,
        member: usize,
        partition: usize,
    ) -> bool {
        let group = &mut self.groups[group];
        let driver = group.member(member).spec.driver;
        let (spec, progress) = (group.spec, &group.partitions[partition]);

        let is_per_record = matches!(driver, Driver::PushRecords | Driver::PushPerPartition);
        let reads_ahead = is_per_record && spec.order != DeliveryOrder::Key && spec.after == 0;
        let has_checked_record = progress.queued_below(progress.checked_end) > 0;
        let could_drop = spec.drops() && progress.queue.len() > spec.capacity;

        reads_ahead && !self.spec.is_durable && has_checked_record && !could_drop
    }

    /// Checks the records below `end` that a member must check. Unlike a publisher, it sees
    /// only those that are stored.
    pub(super) fn check_records_as_member(&mut self, group: usize, partition: usize, end: u64) {
        self.check_records_ahead(group, partition, end.min(self.stored_limit(partition)));
    }

    /// Checks the records below `end` that a member or a publisher must check.
    ///
    /// On a durable topic, that ends once the queue has as many records as the ring, and all
    /// inherited ones. The broker may continue to the end of a page, which the calls of the filter
    /// show.
    fn check_records_ahead(&mut self, group: usize, partition: usize, end: u64) {
        if !self.spec.is_durable || !self.groups[group].spec.has_filter() {
            return self.check_records(group, partition, end);
        }

        let progress = &self.groups[group].partitions[partition];
        for offset in progress.checked_end.max(progress.committed())..end.min(progress.end) {
            let progress = &self.groups[group].partitions[partition];
            let is_full = progress.queued_below(progress.checked_end) as u64 >= self.spec.capacity;
            if is_full && progress.inherited.range(offset..).next().is_none() {
                break;
            }
            self.check_records(group, partition, offset + 1);
        }
    }

    /// Applies the group's filter to its new records below `end`.
    pub(in super::super) fn check_records(&mut self, group: usize, partition: usize, end: u64) {
        let Group {
            spec,
            ref partitions,
            deleted,
            ..
        } = self.groups[group];
        if deleted || !spec.has_filter() {
            return;
        }
        let new =
            partitions[partition].checked_end..end.min(self.upstream_committed(group, partition));
        let offsets = partitions[partition]
            .queue
            .iter()
            .copied()
            .filter(|at| new.contains(at));
        let offsets = Vec::from_iter(offsets);
        if offsets.is_empty() {
            return;
        }

        for offset in offsets {
            let payload = self.logs[partition].records[offset as usize].payload;
            self.groups[group].partitions[partition].checked_end = offset + 1;
            if self.is_withheld(group, partition, offset) {
                self.withhold(group, partition, offset);
            } else if !spec.accepts(payload) {
                let progress = &mut self.groups[group].partitions[partition];
                progress.counters.filtered += u64::from(progress.exclude(offset));
                self.groups[group].events.insert(Event::Filtered);
                if spec.after != 0 {
                    self.note(Event::FilteredInStage);
                }
            } else {
                self.apply_overflow(group, partition);
            }
        }
        self.apply_retention();
    }

    /// Returns the groups whose new records the next publisher must check before it can publish.
    fn groups_at_limit(&self, partition: usize) -> Vec<usize> {
        let is_at_limit = |&index: &usize| {
            let Group {
                spec,
                partitions,
                deleted,
                ..
            } = &self.groups[index];
            let progress = &partitions[partition];
            let first = progress.committed().max(self.logs[partition].expired_end);
            let without_copy = progress.end.saturating_sub(first.max(progress.copied_end));
            match spec.policy {
                _ if *deleted || !spec.has_filter() => false,
                Some(Policy::Block) => progress.queue.len() >= spec.capacity,
                // The disk has the records, so the group needs no copies.
                Some(_) if self.spec.is_durable => false,
                // A delayed record that does not fit can make copies without any sign of it. The
                // calls of the filter then show which records a publisher has checked.
                Some(_) if self.spec.delay_capacity.is_some() => false,
                // Those calls also show how far each step of a publisher has gone.
                Some(_) if self.spec.capacity > PUBLISHER_STEP => false,
                Some(_) => without_copy >= self.spec.capacity,
                None => false,
            }
        };
        (0..self.groups.len()).filter(is_at_limit).collect()
    }

    pub(super) fn check_records_as_publisher(&mut self, partition: usize) {
        for group in self.groups_at_limit(partition) {
            self.check_records_ahead(group, partition, u64::MAX);
            let Group {
                partitions, events, ..
            } = &mut self.groups[group];
            partitions[partition].copied_end = partitions[partition].end;
            events.insert(Event::CheckedByPublisher);
        }
    }

    /// Returns whether a publisher has reached both a limit that makes it check records and
    /// another limit that can make it fail. The broker is free to check either limit first.
    pub(in super::super) fn is_publish_ambiguous(&self, partition: usize) -> bool {
        let differs_from_other_limit = |group: usize| {
            let own = (Some(group), self.groups[group].spec.capacity as u64);
            self.full_capacities(partition)
                .iter()
                .any(|&full| full != own)
        };
        partition < self.spec.partitions
            && self
                .groups_at_limit(partition)
                .into_iter()
                .any(differs_from_other_limit)
    }
}
