//! Durable topics, and restarts of their broker.
//!
//! The simulator decides when the writer runs among the members. Before each call of a member, the
//! harness therefore asks which records are confirmed, and the model lets groups receive only those.
//! Once all tasks are idle, every record must be confirmed.

use std::collections::HashMap;
use std::mem;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use ringlog::codec::{Codec, CodecError};
use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{Position, Topic};

use super::super::model::{Event, Model};
use super::super::scenario::Script;
use super::{Drops, Harness, Payload, create_topic, ms};

/// What outlives a broker.
pub(super) struct Storage {
    seed: u64,
    disk: SimulatedDisk,
    codec: PayloadCodec,
}

impl Storage {
    pub(super) fn new(seed: u64, drops: &Drops) -> Self {
        let codec = PayloadCodec {
            drops: drops.clone(),
            scripts: Arc::default(),
        };
        Self {
            seed,
            disk: SimulatedDisk::new(seed),
            codec,
        }
    }

    pub(super) fn open(&self) -> Simulator {
        // The interval is short, so that the writer also saves groups without any new record.
        let config = self.disk.storage().save_interval(ms(2));
        Simulator::open(self.seed, config, BrokerConfig::new()).unwrap()
    }

    pub(super) fn codec(&self) -> PayloadCodec {
        self.codec.clone()
    }
}

/// Stores only the id of a payload, and remembers its script.
#[derive(Clone)]
pub(super) struct PayloadCodec {
    drops: Drops,
    scripts: Arc<Mutex<HashMap<usize, Script>>>,
}

impl Codec<Payload> for PayloadCodec {
    fn name(&self) -> &str {
        "test"
    }

    fn encode(&self, value: &Payload, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        self.scripts.lock().unwrap().insert(value.id, value.script);

        buffer.extend(value.id.to_le_bytes());
        Ok(())
    }

    // Decoding would create a payload that the model does not expect.
    fn verify(&self, _: &[u8]) -> Result<(), CodecError> {
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Payload, CodecError> {
        let id = usize::from_le_bytes(bytes.try_into()?);
        let script = self.scripts.lock().unwrap()[&id];

        let mut copy = Payload::new(&self.drops, script);
        copy.id = id;
        Ok(copy)
    }
}

/// Follows the end of the confirmed records in each partition of a durable topic.
pub(super) struct Confirmed {
    topic: Weak<Topic<Payload>>,
    ends: Mutex<Vec<u64>>,
}

impl Confirmed {
    pub(super) fn of(topic: &Arc<Topic<Payload>>) -> Arc<Self> {
        Arc::new(Self {
            topic: Arc::downgrade(topic),
            ends: Mutex::new(vec![0; topic.partitions() as usize]),
        })
    }

    /// Returns the ends, if the writer has raised one since the last call. Unlike reading the stats,
    /// this does not make any group catch up.
    pub(super) fn new_ends(&self) -> Option<Vec<u64>> {
        let topic = self.topic.upgrade()?;
        let is_confirmed = |partition, offset| {
            let position = Position { partition, offset };
            topic.confirm_timeout(position, Duration::ZERO).is_ok()
        };

        let mut ends = self.ends.lock().unwrap();
        let mut has_changed = false;
        for (partition, end) in (0..).zip(ends.iter_mut()) {
            while is_confirmed(partition, *end) {
                *end += 1;
                has_changed = true;
            }
        }

        has_changed.then(|| ends.clone())
    }
}

impl Harness {
    /// Checks that the writer has no records left to store. It must be idle.
    pub(super) fn check_idle_writer(&self) {
        if self.model.spec.is_durable {
            for log in &self.model.logs {
                assert_eq!(
                    log.stored_end,
                    log.end(),
                    "the writer is idle although it has records"
                );
            }
        }
    }

    fn removes_stored_records(&self) -> bool {
        self.model.spec.is_durable && self.model.spec.retention == RetentionPolicy::Unacked
    }

    /// Tells the model which records the writer has removed.
    pub(super) fn follow_removals(&mut self) {
        if self.removes_stored_records() {
            for (partition, stats) in self.topic.stats().partitions.iter().enumerate() {
                self.model.remove_stored(partition, stats.start);
            }
        }
    }

    /// Checks that a flush has emptied each partition that all groups have finished.
    fn check_finished_partitions(&self) {
        for (partition, log) in self.model.logs.iter().enumerate() {
            let is_finished = self.model.min_committed(partition) == Some(log.end());

            if is_finished && self.removes_stored_records() {
                assert_eq!(log.start, log.end(), "finished records are on the disk");
            }
        }
    }

    /// Replaces the broker, and declares the same topic, groups and members again.
    pub(super) fn restart(&mut self, closes: bool) {
        if self.model.finished {
            self.model.note(Event::RestartedAfterEnd);
        }
        let mut old = self.model.clone();

        // The model drops a record at once, and the broker does when it next uses the group.
        for (group, modeled) in self.groups.iter().zip(&old.groups) {
            if modeled.spec.drops() {
                group.stats();
            }
        }

        if closes {
            self.close();
            self.check_waiters();
        } else {
            self.topic.flush().unwrap();
        }

        self.follow_removals();
        self.check_finished_partitions();
        for (old, log) in old.logs.iter_mut().zip(&self.model.logs) {
            old.start = log.start;
        }

        // Cutting the power shows whether the close or the flush has synced everything. It also
        // keeps the destructors below from storing the records that they nack.
        let storage = self
            .storage
            .as_mut()
            .expect("only a durable topic restarts");
        storage.disk = storage.disk.restart();

        self.members.clear();
        self.receipts.clear();
        self.publishers.clear();
        self.groups.clear();
        self.async_calls.clear();
        self.ending.clear();
        self.suspended.lock().unwrap().clear();

        let simulator = Arc::new(storage.open());
        simulator.advance(ms(old.now));
        (self.topic, self.producer) = create_topic(simulator.broker(), old.spec, Some(storage));
        self.simulator = simulator;
        self.calls.confirmed = Some(Confirmed::of(&self.topic));
        if old.spec.delay_capacity.is_some() {
            self.calls.delaying = Arc::downgrade(&self.topic);
        }

        // The model does not follow the old broker after its power has failed.
        self.calls.list.lock().unwrap().clear();
        self.model = old.reopened();

        // No group holds back the delayed records that are due until it is declared, and a
        // declaration can run the writer.
        self.simulator.run_until_idle();
        self.replay_calls();

        self.declare_groups(old);
    }

    fn declare_groups(&mut self, mut old: Model) {
        for (index, group) in old.groups.iter_mut().enumerate() {
            self.create_group(group.spec);
            self.model.groups[index].events = mem::take(&mut group.events);

            // A deleted group must have left nothing on the disk, so it starts as a new one does.
            if !group.deleted {
                self.model.restore(index, group);
            }
            self.check_group(index);
        }

        for (index, group) in old.groups.iter().enumerate() {
            if group.deleted {
                self.groups[index].delete().unwrap();
                self.model.delete_group(index);
                self.last_selected.remove(&index);
            }
        }

        // The members join last, because a delete would run their handlers.
        for (index, group) in old.groups.iter().enumerate() {
            for member in &group.members {
                self.join(index, member.spec);
            }
        }
    }
}
