//! Delayed publishing.
//!
//! The simulator decides when the topic's job runs among the members. Each report of a member
//! or a filter therefore includes the ends of the logs, and the model checks that it allows the
//! appends that lead to them. Once all tasks are idle, the model must allow no further append.

use ringlog::time::Timestamp;

use super::super::model::{Event, Refusal, Stored};
use super::super::scenario::Script;
use super::{Harness, Payload, ms, refusal};

/// A record that is not in a log yet.
#[derive(Debug)]
pub(super) struct Delayed {
    partition: usize,
    pub(super) due: u64,
    payload: usize,
    key: Option<u8>,
    /// Whether the record has been due while its partition was full.
    has_waited: bool,
}

impl Harness {
    /// Publishes a record for `delay` from now. A negative delay is a time in the past.
    pub(super) fn publish_delayed(&mut self, delay: i64, script: Script) {
        let value = Payload::new(&self.drops, script);
        let partition = self.topic.partition_for(&value).unwrap() as usize;
        let due = self.model.now.saturating_add_signed(delay);
        let expected = if let Err(refusal) = self.model.check_accepts_records() {
            Err(refusal)
        } else if Some(self.delayed.len()) == self.model.spec.delay_capacity {
            Err(Refusal::Full)
        } else {
            let index = self.delayed.iter().filter(|other| other.due <= due).count();
            let (payload, key) = (value.id, script.key);
            self.delayed.insert(
                index,
                Delayed {
                    partition,
                    due,
                    payload,
                    key,
                    has_waited: false,
                },
            );
            Ok(())
        };
        let actual = match u64::try_from(delay) {
            Ok(delay) => self.topic.publish_after(value, ms(delay)),
            Err(_) => self
                .topic
                .publish_at(value, Timestamp::ZERO.saturating_add(ms(due))),
        };
        assert_eq!(actual.map_err(refusal), expected);
    }

    pub(super) fn take_delayed(&mut self) {
        if self.model.spec.is_durable {
            assert!(self.topic.take_delayed().is_err());
            return;
        }

        let describe =
            |(due, value): (Timestamp, Payload)| (due.as_nanos() / 1_000_000, value.id());
        let actual = Vec::from_iter(self.topic.take_delayed().unwrap().into_iter().map(describe));
        assert_eq!(
            actual,
            Vec::from_iter(self.delayed.drain(..).map(|d| (d.due, d.payload)))
        );
    }

    /// Returns the index of the partition's next delayed record, if that is due.
    fn next_due(&self, partition: usize) -> Option<usize> {
        self.delayed
            .iter()
            .position(|d| d.partition == partition && d.due <= self.model.now)
    }

    /// Repeats the job's work in the model until its logs have the ends that the broker's had.
    pub(super) fn replay_job(&mut self, ends: &[u64]) {
        for (partition, &end) in ends.iter().enumerate() {
            while self.model.logs[partition].end() < end {
                self.replay_append(partition);
            }
        }
    }

    fn replay_append(&mut self, partition: usize) {
        // A stage can have freed its capacity in a receive that returned nothing.
        let log = &self.model.logs[partition];
        let offsets = log.start..log.end();
        for (group, capacity) in self.model.full_capacities(partition) {
            let is_stage = |&group: &usize| self.model.groups[group].spec.after != 0;
            let Some(stage) = group.filter(is_stage) else {
                continue;
            };
            for offset in offsets.clone() {
                if !self
                    .model
                    .full_capacities(partition)
                    .contains(&(group, capacity))
                {
                    break;
                }
                self.repeat_empty_receives(stage, partition, offset + 1);
            }
        }

        let index = self
            .next_due(partition)
            .expect("a record was published early");
        let Delayed {
            payload,
            key,
            has_waited,
            ..
        } = self.delayed.remove(index);
        let record = Stored {
            payload,
            time: self.model.now,
            key,
        };
        self.model
            .append(partition, record)
            .expect("the log must refuse the record");

        // The writer stores the record in the same step.
        if self.model.spec.is_durable {
            let end = self.model.logs[partition].end();
            self.model.store(partition, end);
        }
        self.model.note(if has_waited {
            Event::DueWhileFull
        } else {
            Event::Due
        });
    }

    /// Checks that each due record waits for capacity, unless the topic has ended. The job must be
    /// idle.
    pub(super) fn check_idle_delays(&mut self) {
        if self.model.closed {
            return;
        }

        for partition in 0..self.model.spec.partitions {
            let Some(index) = self.next_due(partition) else {
                continue;
            };
            if self.model.finished {
                self.model.note(Event::DueAfterEnd);
                continue;
            }

            let delayed = &mut self.delayed[index];
            let record = Stored {
                payload: delayed.payload,
                time: self.model.now,
                key: delayed.key,
            };

            let has_room = self.model.has_room(partition, record);
            assert!(
                !has_room,
                "{delayed:?} is due and fits, but was not published"
            );
            delayed.has_waited = true;
        }
    }
}
