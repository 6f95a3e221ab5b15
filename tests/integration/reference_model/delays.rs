//! Delayed publishing.
//!
//! The simulator decides when the topic's job runs among the members. Each report of a member
//! therefore includes the ends of the logs, and the model checks that it allows the appends up to
//! them. Once all tasks are idle, the model must allow no further append.

use ringlog::time::Timestamp;

use super::super::model::{Event, Refusal, Stored};
use super::super::scenario::Script;
use super::{Harness, Payload, ms, refusal};

/// A record that is not in a log yet.
#[derive(Debug)]
pub(super) struct Delayed {
    partition: usize,
    due: u64,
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
        let expected = if self.model.closed {
            Err(Refusal::Closed)
        } else if Some(self.delayed.len()) == self.model.spec.delay_capacity {
            Err(Refusal::Full)
        } else {
            let index = self.delayed.iter().filter(|other| other.due <= due).count();
            let (payload, key) = (value.id, script.key);
            self.delayed.insert(index, Delayed { partition, due, payload, key, has_waited: false });
            Ok(())
        };
        let actual = match u64::try_from(delay) {
            Ok(delay) => self.topic.publish_after(value, ms(delay)),
            Err(_) => self.topic.publish_at(value, Timestamp::ZERO.saturating_add(ms(due))),
        };
        assert_eq!(actual.map_err(refusal), expected);
    }

    pub(super) fn take_delayed(&mut self) {
        let describe =
            |(due, value): (Timestamp, Payload)| (due.as_nanos() / 1_000_000, value.id());
        let actual = Vec::from_iter(self.topic.take_delayed().into_iter().map(describe));
        assert_eq!(actual, Vec::from_iter(self.delayed.drain(..).map(|d| (d.due, d.payload))));
    }

    /// Returns the index of the partition's next delayed record, if that is due.
    fn next_due(&self, partition: usize) -> Option<usize> {
        self.delayed.iter().position(|d| d.partition == partition && d.due <= self.model.now)
    }

    /// Appends delayed records in the model until its logs end where the broker's did.
    pub(super) fn replay_appends(&mut self, ends: &[u64]) {
        for (partition, &end) in ends.iter().enumerate() {
            while self.model.logs[partition].end() < end {
                let index = self.next_due(partition).expect("a record was published early");
                let Delayed { payload, key, has_waited, .. } = self.delayed.remove(index);
                let record = Stored { payload, time: self.model.now, key };
                self.model.publish(partition, record).expect("the log must refuse the record");
                for group in &mut self.model.groups {
                    group.events.insert(if has_waited { Event::DueWhileFull } else { Event::Due });
                }
            }
        }
    }

    /// Checks that each due record waits for capacity. The job must be idle.
    pub(super) fn check_idle_delays(&mut self) {
        for partition in (0..self.model.spec.partitions).filter(|_| !self.model.closed) {
            let Some(index) = self.next_due(partition) else { continue };
            let record = &mut self.delayed[index];
            let is_full = !self.model.full_capacities(partition).is_empty();
            assert!(is_full, "{record:?} is due and fits, but was not published");
            record.has_waited = true;
        }
    }
}
