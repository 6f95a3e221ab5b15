//! An operator's calls: redriving and deleting dead letters, and ending the wait of one record.
//!
//! The scheduler decides the order of dead letters across partitions, and so their ids. The harness
//! therefore finds the id of each of the model's dead letters by its place in its partition.

use ringlog::{DeadLetterId, DeliveryOrder, Position};

use super::super::model::{Event, Refusal};
use super::super::scenario::{Control, Selection};
use super::{Call, Harness, refusal};

/// The most records that `Consumer::run` acquires at once.
const MAX_RUN_PREFETCH: usize = 128;

/// A dead letter that a call names. It need not exist any more.
#[derive(Clone, Copy)]
pub(super) struct Selected {
    id: DeadLetterId,
    /// Its number in the model.
    number: u64,
    position: Position,
    has_payload: bool,
}

impl Harness {
    /// Returns a group, which has dead letters if any group has, and some of those.
    fn select_dead_letters(&mut self, selection: Selection) -> Option<(usize, Vec<Selected>)> {
        let mut groups = Vec::from_iter(0..self.groups.len());
        let has_dead_letters = |&group: &usize| !self.model.groups[group].dead_letters.is_empty();
        if groups.iter().any(has_dead_letters) {
            groups.retain(has_dead_letters);
        }
        let group = groups[selection.group.checked_rem(groups.len())?];

        let mut all = Vec::new();
        for (actual, expected) in self.dead_letters(group) {
            all.push(Selected {
                id: actual.id().expect("the dead letter is stored"),
                number: expected.number,
                position: actual.position(),
                has_payload: actual.payload().is_some(),
            });
        }

        let first = selection.first.checked_rem(all.len()).unwrap_or(0);
        let mut selected = Vec::from_iter(all.into_iter().skip(first).take(selection.len));

        // This one may be redriven already, or be gone.
        let earlier = self.last_selected.get(&group).copied();
        if let Some(&first) = selected.first() {
            self.last_selected.insert(group, first);
        }
        selected.extend(earlier.filter(|_| selection.repeats));

        Some((group, selected))
    }

    /// Returns whether records that no handler has seen could make a redriven record wait for room.
    /// In partition order, `run` acquires records ahead and releases them when a call fails. Those
    /// still count towards `max_in_flight`, and the model does not know how many there are.
    fn may_fill_window_unseen(&self, group: usize) -> bool {
        let spec = self.model.groups[group].spec;

        self.is_async
            && spec.order == DeliveryOrder::Partition
            && (2..=MAX_RUN_PREFETCH).contains(&spec.max_in_flight)
    }

    pub(super) fn redrive(&mut self, selection: Selection) -> Option<()> {
        let (group, selected) = self.select_dead_letters(selection)?;
        if self.may_fill_window_unseen(group) {
            return None;
        }

        self.replay_calls();
        let actual = self.groups[group].redrive(selected.iter().map(|selected| selected.id));

        // The filter has seen the payloads of the dead letters, which checks no record of the log.
        let mut calls = self.calls.list.lock().unwrap();
        calls.retain(|call| !matches!(call, Call::Filter { .. }));
        drop(calls);

        let checked = self.model.check_last_stage(group);
        let checked = checked.and_then(|()| self.model.check_open(group));
        let expected = checked.map(|()| {
            let mut refused = Vec::new();
            let mut accepted = Vec::new();

            // The records are redriven in the order of the log, and reported in that of the call.
            let mut in_log_order = Vec::from_iter(selected.iter().enumerate());
            in_log_order.sort_by_key(|(_, selected)| selected.position);

            for (index, selected) in in_log_order {
                if accepted.contains(&selected.number) {
                    self.model.groups[group]
                        .events
                        .insert(Event::RedriveRepeated);
                    continue;
                }

                let result = self
                    .model
                    .redrive(group, selected.number, selected.has_payload);
                if result.is_ok() {
                    accepted.extend(self.model.dead_letters_of_record(group, selected.number));
                }
                refused.extend(result.err().map(|refusal| (index, (selected.id, refusal))));
            }

            refused.sort_by_key(|&(index, _)| index);
            let refused = Vec::from_iter(refused.into_iter().map(|(_, refused)| refused));
            (selected.len() - refused.len(), refused)
        });
        if expected == Err(Refusal::Closed) && !selected.is_empty() {
            self.model.groups[group].events.insert(Event::RedriveClosed);
            if self.model.finished && !self.model.closed && !self.model.groups[group].deleted {
                self.model.note(Event::RedriveAfterEnd);
            }
        }

        let actual = actual.map(|report| (report.accepted, report.refused));
        assert_eq!(actual.map_err(refusal), expected);
        Some(())
    }

    pub(super) fn delete_dead_letters(&mut self, selection: Selection) -> Option<()> {
        let (group, selected) = self.select_dead_letters(selection)?;

        // A deletion has erased such a group from the disk, with some of its dead letters.
        if self.model.spec.is_durable && self.model.groups[group].deleted {
            return None;
        }

        let actual = self.groups[group].delete_dead_letters(selected.iter().map(|s| s.id));
        let numbers = Vec::from_iter(selected.iter().map(|selected| selected.number));
        assert_eq!(
            actual.unwrap(),
            self.model.delete_dead_letters(group, &numbers)
        );
        Some(())
    }

    /// Applies a call to one of the records that may be waiting, or to a position that has none.
    pub(super) fn control(&mut self, choice: usize, call: Control) -> Option<()> {
        let mut records = Vec::new();
        for (index, group) in self.model.groups.iter().enumerate() {
            for (partition, progress) in group.partitions.iter().enumerate() {
                let offsets = progress.likely_retries().into_iter();
                records.extend(offsets.map(|offset| (index, partition, offset)));
            }
        }

        let other = (
            choice.checked_rem(self.groups.len())?,
            choice % (self.model.spec.partitions + 1),
            choice as u64 % 7,
        );
        records.push(other);

        let (group, partition, offset) = records[choice % records.len()];
        let position = Position {
            partition: partition as u32,
            offset,
        };
        let (actual, expected) = match call {
            Control::RetryNow => (
                self.groups[group].retry_now(position),
                self.model.retry_now(group, partition, offset),
            ),
            Control::DeadLetterNow => (
                self.groups[group].dead_letter_now(position),
                self.model.dead_letter_now(group, partition, offset),
            ),
        };
        assert_eq!(actual.map_err(refusal), expected, "{call:?} {position:?}");
        Some(())
    }
}
