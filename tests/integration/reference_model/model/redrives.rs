//! The model's rules for redriven records, and for an operator's other changes to single records.
//!
//! A redriven record is settled as far as the offsets and the counters are concerned, so it is in a
//! table of its own. The rules here decide when it may be delivered, and how it shares its key.

use ringlog::stats::RedriveRefusal;

use super::halts::HALTED;
use super::{DeadLetter, Entry, Event, Group, Model, Progress, Refusal, State};

#[derive(Clone, Copy)]
pub(super) struct Redriven {
    pub(super) entry: Entry,
    /// The number of the dead letter that it stands for.
    dead_letter: u64,
    /// Its key, in key order.
    key: Option<u8>,
}

impl Progress {
    pub(in super::super) fn is_redriven(&self, offset: u64) -> bool {
        self.redriven.contains_key(&offset)
    }

    /// Returns the offsets for which `retry_now` and `dead_letter_now` are worth a try.
    pub(in super::super) fn likely_retries(&self) -> Vec<u64> {
        let known = self.window.keys().chain(self.inherited.keys());
        let records = known.chain(self.redriven.keys()).copied();

        Vec::from_iter(records.chain(self.failed_tick.map(|_| self.next_new())))
    }

    /// Returns the redriven records that take turns with their keys, and those keys. A record begins
    /// to do so once all earlier ones have been admitted.
    fn redriven_keys(&self) -> impl Iterator<Item = (u64, u8)> {
        let admitted = self.redriven.range(..self.next_new());

        admitted.filter_map(|(&offset, redriven)| Some((offset, redriven.key?)))
    }

    /// Returns whether it is the turn of a redriven record among the waiting records of a key.
    pub(super) fn is_held_by_redrive(&self, key: Option<u8>) -> bool {
        let turn = key.and_then(|key| self.key_turns.get(&key));

        turn.is_some_and(|&offset| self.is_redriven(offset))
    }
}

impl Group {
    /// Adds a dead letter, which evicts the oldest one or replaces the one with the number `old`.
    pub(super) fn add_dead_letter(&mut self, mut new: DeadLetter, old: Option<u64>) {
        let replaced = old.and_then(|old| self.remove_dead_letter(old));
        new.is_evictable = replaced.is_none_or(|old| old.is_evictable);
        self.dead_letters.push_back(new);
        self.next_dead_letter += 1;

        let evictable = Vec::from_iter(self.dead_letters.iter().filter(|d| d.is_evictable));
        if evictable.len() > self.spec.dead_letter_capacity {
            self.remove_dead_letter(evictable[0].number);
            self.evicted += 1;
        }
    }

    fn remove_dead_letter(&mut self, number: u64) -> Option<DeadLetter> {
        let index = self.dead_letters.iter().position(|d| d.number == number)?;

        self.dead_letters.remove(index)
    }

    /// Removes a record from the redriven ones, and returns the number of its dead letter.
    pub(super) fn end_redrive(&mut self, partition: usize, offset: u64) -> Option<u64> {
        let number = self.partitions[partition]
            .redriven
            .remove(&offset)?
            .dead_letter;

        if self.dead_letters.iter().all(|d| d.number != number) {
            self.events.insert(Event::RedriveOutlivedDeadLetter);
        }
        Some(number)
    }

    pub(super) fn ack_redriven(&mut self, partition: usize, offset: u64) {
        let number = self.end_redrive(partition, offset);
        assert!(number.is_some(), "the record is redriven");

        self.dead_letters
            .retain(|d| (d.partition, d.offset) != (partition, offset));
        self.events.insert(Event::RedriveAcked);
    }
}

/// The operator's calls.
impl Model {
    /// Redrives the dead letter with a number. The model does not always know whether that has a
    /// payload.
    pub(in super::super) fn redrive(
        &mut self,
        group: usize,
        number: u64,
        has_payload: bool,
    ) -> Result<(), RedriveRefusal> {
        let mut dead_letters = self.groups[group].dead_letters.iter();
        let Some(&DeadLetter {
            partition, offset, ..
        }) = dead_letters.find(|d| d.number == number)
        else {
            self.groups[group].events.insert(Event::RedriveNotFound);
            return Err(RedriveRefusal::NotFound);
        };

        let key = self.ordering_key(group, partition, offset);
        let turn = self.turn_of_key(group, partition, key);
        let Group {
            partitions, events, ..
        } = &mut self.groups[group];
        let progress = &mut partitions[partition];

        if !has_payload {
            return Err(RedriveRefusal::NoPayload);
        }

        let running = progress.redriven.get(&offset);
        if running.is_some_and(|running| running.dead_letter == number) {
            events.insert(Event::RedriveRepeated);
            return Ok(());
        }
        if running.is_some() || progress.unsettled().any(|other| other == offset) {
            events.insert(Event::RedriveNotSettled);
            return Err(RedriveRefusal::NotSettled);
        }

        let entry = Entry {
            is_in_retry_queue: true,
            ..Entry::default()
        };
        let redriven = Redriven {
            entry,
            dead_letter: number,
            key,
        };
        progress.redriven.insert(offset, redriven);
        progress.was_retry_last = false;

        // Although the record may be older, it does not take the turn of another.
        progress.key_turns.extend(key.zip(turn));
        self.update_turns(group, partition);
        Ok(())
    }

    /// Returns the numbers of all dead letters whose record is that of one of them.
    pub(in super::super) fn dead_letters_of_record(&self, group: usize, number: u64) -> Vec<u64> {
        let all = &self.groups[group].dead_letters;
        let position = |d: &DeadLetter| (d.partition, d.offset);
        let record = all.iter().find(|d| d.number == number).map(position);

        let of_record = all.iter().filter(|d| Some(position(d)) == record);
        of_record.map(|d| d.number).collect()
    }

    pub(in super::super) fn check_open(&self, group: usize) -> Result<(), Refusal> {
        if self.is_sealed() || self.groups[group].deleted {
            return Err(Refusal::Closed);
        }
        Ok(())
    }

    /// Refuses a redrive whose records a later stage would never receive.
    pub(in super::super) fn check_last_stage(&mut self, group: usize) -> Result<(), Refusal> {
        let is_after = |other: &Group| other.spec.upstream().any(|upstream| upstream == group);
        let has_stage = self
            .groups
            .iter()
            .any(|other| !other.deleted && is_after(other));

        if has_stage {
            self.groups[group].events.insert(Event::RedriveBeforeStage);
            return Err(Refusal::Invalid);
        }
        Ok(())
    }

    /// Deletes the dead letters with these numbers, and returns how many there were.
    pub(in super::super) fn delete_dead_letters(&mut self, group: usize, numbers: &[u64]) -> usize {
        let group = &mut self.groups[group];
        let before = group.dead_letters.len();
        group.dead_letters.retain(|d| !numbers.contains(&d.number));

        let deleted = before - group.dead_letters.len();
        let event = (deleted > 0).then_some(Event::DeadLetterDeleted);
        group.events.extend(event);
        deleted
    }

    fn check_changeable(&self, group: usize, partition: usize) -> Result<(), Refusal> {
        if partition >= self.spec.partitions {
            return Err(Refusal::NoPartition);
        }
        if self.groups[group].deleted {
            return Err(Refusal::Closed);
        }
        Ok(())
    }

    pub(in super::super) fn retry_now(
        &mut self,
        group: usize,
        partition: usize,
        offset: u64,
    ) -> Result<bool, Refusal> {
        self.check_changeable(group, partition)?;
        if self.repair_tick(group, partition, offset) {
            return Ok(true);
        }
        if !self.waits_for_retry(group, partition, offset) {
            return Ok(false);
        }

        let Group {
            partitions, events, ..
        } = &mut self.groups[group];
        let progress = &mut partitions[partition];
        let entry = match progress.inherited.get_mut(&offset) {
            Some(entry) => entry,
            None => progress.entry(offset),
        };

        let is_early = matches!(entry.state, State::Backoff { due } if due > self.now);
        events.extend(is_early.then_some(Event::RetriedNow));
        events.extend((entry.state == HALTED).then_some(Event::HaltEndedByRetry));
        entry.state = State::Backoff { due: 0 };
        Ok(true)
    }

    pub(in super::super) fn dead_letter_now(
        &mut self,
        group: usize,
        partition: usize,
        offset: u64,
    ) -> Result<bool, Refusal> {
        self.check_changeable(group, partition)?;

        // An inherited record must first pass the filter.
        let progress = &self.groups[group].partitions[partition];
        if progress.inherited.contains_key(&offset) {
            self.check_records(group, partition, offset + 1);
        }
        if !self.may_give_up(group, partition, offset) {
            return Ok(false);
        }

        let Group {
            partitions, events, ..
        } = &mut self.groups[group];
        let progress = &mut partitions[partition];
        progress.note_settled(offset);
        events.extend(
            progress
                .is_redriven(offset)
                .then_some(Event::RedriveEndedNow),
        );

        if progress.halted_offset() == Some(offset) {
            events.insert(Event::HaltEndedByDeadLetter);
        }
        if progress.inherited.contains_key(&offset) {
            progress.resumed_end = progress.resumed_end.max(offset + 1);
            events.insert(Event::InheritedDeadLetteredNow);
        }

        self.dead_letter(group, partition, offset, "Requested", false);
        self.groups[group].events.insert(Event::DeadLetteredNow);
        self.apply_retention();
        Ok(true)
    }

    /// Returns whether a record waits for a retry, or behind another record of the retry queue.
    fn may_give_up(&self, group: usize, partition: usize, offset: u64) -> bool {
        let Group {
            spec, partitions, ..
        } = &self.groups[group];
        let progress = &partitions[partition];
        let entry = progress.describe(offset);
        let has_failed = matches!(entry.state, State::Backoff { .. });

        if let Some(Redriven { key, .. }) = progress.redriven.get(&offset) {
            let is_behind_other = |key| progress.key_turns[&key] != offset;
            return offset < progress.window_start
                && (has_failed || key.is_some_and(is_behind_other));
        }

        let is_unchecked = spec.has_filter() && offset >= progress.checked_end;
        if is_unchecked && progress.inherited.contains_key(&offset) {
            return false;
        }
        has_failed || (entry.is_in_retry_queue && entry.is_waiting())
    }

    /// Returns whether a record has failed, and waits for nothing but its due time and a member.
    pub(in super::super) fn waits_for_retry(
        &self,
        group: usize,
        partition: usize,
        offset: u64,
    ) -> bool {
        let progress = &self.groups[group].partitions[partition];
        if !matches!(progress.describe(offset).state, State::Backoff { .. }) {
            return false;
        }

        let key = self.ordering_key(group, partition, offset);
        let turn = self.turn_of_key(group, partition, key);
        progress.inherited.contains_key(&offset) || turn.is_none_or(|turn| turn == offset)
    }
}

/// Delivering.
impl Model {
    /// Returns the record whose turn it is among those of a key that are redriven or in the retry
    /// queue. It keeps the turn until it is settled, and the lowest one then gets it.
    fn turn_of_key(&self, group: usize, partition: usize, key: Option<u8>) -> Option<u64> {
        let progress = &self.groups[group].partitions[partition];

        let queued = progress.retry_queue().map(|(offset, _)| offset);
        let queued = queued.filter(|&offset| self.ordering_key(group, partition, offset) == key);
        let redriven = progress
            .redriven_keys()
            .filter_map(|(offset, other)| (Some(other) == key).then_some(offset));

        let turn = progress.key_turns.get(&key?).copied();
        let records = Vec::from_iter(queued.chain(redriven));
        turn.filter(|turn| records.contains(turn))
            .or(records.into_iter().min())
    }

    /// Returns whether a record of the retry queue is behind a redriven one that has failed.
    pub(super) fn waits_for_redriven_retry(
        &self,
        group: usize,
        partition: usize,
        offset: u64,
    ) -> bool {
        let progress = &self.groups[group].partitions[partition];
        if !progress.retry_queue().any(|(queued, _)| queued == offset) {
            return false;
        }

        let key = self.ordering_key(group, partition, offset);
        let turn = self.turn_of_key(group, partition, key);
        let redriven = turn.and_then(|turn| progress.redriven.get(&turn));
        redriven.is_some_and(|redriven| matches!(redriven.entry.state, State::Backoff { .. }))
    }

    /// Notes whose turn it is for each key that has a redriven record.
    pub(super) fn update_turns(&mut self, group: usize, partition: usize) {
        let progress = &self.groups[group].partitions[partition];
        if progress.redriven.is_empty() && progress.key_turns.is_empty() {
            return;
        }

        let turns = progress
            .redriven_keys()
            .filter_map(|(_, key)| Some((key, self.turn_of_key(group, partition, Some(key))?)))
            .collect();

        self.groups[group].partitions[partition].key_turns = turns;
    }

    /// Returns the lowest redriven record from `first` on that may be delivered, if the window has
    /// room for it.
    pub(super) fn next_redriven(
        &mut self,
        group: usize,
        partition: usize,
        first: u64,
    ) -> Option<u64> {
        let progress = &self.groups[group].partitions[partition];
        let redriven = Vec::from_iter(progress.redriven.range(first..).map(|(&at, &r)| (at, r)));

        for (offset, Redriven { entry, key, .. }) in redriven {
            let progress = &self.groups[group].partitions[partition];
            if !entry.is_due(self.now) {
                continue;
            }

            let wait = if offset >= progress.window_start {
                Event::RedriveWaitedForEarlier
            } else if key.is_some_and(|key| progress.key_turns[&key] != offset)
                || self.has_key_outside_retry_queue(group, partition, offset)
            {
                Event::RedriveWaitedForKey
            } else {
                return Some(offset);
            };
            self.groups[group].events.insert(wait);
        }
        None
    }

    /// Notes the circumstances in which a redriven record is delivered.
    pub(super) fn note_redriven(&mut self, group: usize, partition: usize, offset: u64) {
        let Group {
            spec,
            partitions,
            dead_letters,
            events,
            ..
        } = &mut self.groups[group];
        let (progress, log) = (&partitions[partition], &self.logs[partition]);
        let Redriven {
            entry, dead_letter, ..
        } = progress.redriven[&offset];

        let is_restored = |d: &DeadLetter| d.number == dead_letter && d.is_restored;
        let is_full = spec
            .max_waiting
            .is_some_and(|max| progress.retry_queue_len() >= max);
        let is_stopped = spec.retries_in_place()
            && (progress.window.values()).any(|e| e.is_waiting() && !e.is_due(self.now));
        let is_at_end = self.finished && !self.closed && progress.unacked() == 0;

        let circumstances = [
            (Event::OnlyRedrivenAfterEnd, is_at_end),
            (Event::RedriveRetried, entry.failures > 0),
            (Event::RedrivenWithoutLog, offset < log.memory_start()),
            (
                Event::RedrivenAfterRestart,
                dead_letters.iter().any(is_restored),
            ),
            (Event::RedrivenAtLimit, is_full),
            (Event::RedrivenDuringBackoff, is_stopped),
            (Event::RedrivenPastFilter, spec.filter.is_some()),
        ];
        for (event, applies) in circumstances {
            events.extend(applies.then_some(event));
        }

        if spec.after != 0 {
            self.note(Event::RedrivenToStage);
        }
    }
}
