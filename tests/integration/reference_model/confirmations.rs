//! A separate model of what the result of a publish promises about the disk.
//!
//! In the main model, the scenario decides when the writer runs, so its publishes do not wait. This
//! one mixes waiting publishes with other ones, and with failures of the disk. After each power
//! failure, it checks that the topic has every record whose waiting publish has succeeded, has none
//! that was refused, and has the records of each partition in order and without a hole.

use std::cell::RefCell;
use std::collections::HashSet;
use std::time::Duration;

use futures::FutureExt;
use proptest::collection::vec;
use proptest::prelude::*;
use ringlog::config::BrokerConfig;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{GroupConfig, Position, PublishError, PublishErrorKind, Topic, TopicConfig};

use super::Runner;

const PARTITIONS: usize = 2;

#[derive(Clone, Copy, Debug)]
enum Operation {
    Publish,
    TryPublish,
    PublishWithZeroTimeout,
    PublishBatch(u64),
    /// Polls an async publish, runs this many tasks, polls it again, and then cancels it.
    PublishAsync(u32),
    RunTask,
    /// Makes the sync fail that follows this many successful ones.
    FailSync(u64),
    CutPower,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Event {
    Refused,
    Unconfirmed,
    CancelledBeforeAppend,
    CancelledAfterAppend,
    LostAcceptedRecord,
}

fn operations() -> impl Strategy<Value = Operation> {
    prop_oneof![
        2 => Just(Operation::Publish),
        6 => Just(Operation::TryPublish),
        1 => Just(Operation::PublishWithZeroTimeout),
        2 => (1..8_u64).prop_map(Operation::PublishBatch),
        4 => (0..3_u32).prop_map(Operation::PublishAsync),
        1 => Just(Operation::RunTask),
        1 => (0..3_u64).prop_map(Operation::FailSync),
        2 => Just(Operation::CutPower),
    ]
}

#[derive(Default)]
struct Partition {
    /// The values that the topic has accepted.
    values: Vec<u64>,
    /// How many of those must survive.
    promised: usize,
}

struct Harness {
    disk: SimulatedDisk,
    topic: Topic<u64>,
    simulator: Simulator,
    partitions: [Partition; PARTITIONS],
    next_value: u64,
    events: HashSet<Event>,
}

fn start(disk: &SimulatedDisk) -> (Simulator, Topic<u64>) {
    let simulator = Simulator::open(1, disk.storage(), BrokerConfig::new()).unwrap();
    let config = TopicConfig::<u64>::new()
        .durable()
        .capacity(2)
        .partitions(PARTITIONS as u32)
        .key(|value| value);
    let topic = simulator.broker().create_topic("t", config).unwrap();

    (simulator, topic)
}

impl Harness {
    fn new(seed: u64) -> Self {
        let disk = SimulatedDisk::new(seed);
        let (simulator, topic) = start(&disk);

        Self {
            disk,
            topic,
            simulator,
            partitions: Default::default(),
            next_value: 0,
            events: HashSet::new(),
        }
    }

    fn apply(&mut self, operation: Operation) {
        let value = self.next_value;
        self.next_value += 1;

        match operation {
            Operation::Publish => self.note_result(value, self.topic.publish(value), true),
            Operation::TryPublish => self.note_result(value, self.topic.try_publish(value), false),
            Operation::PublishWithZeroTimeout => {
                let result = self.topic.publish_timeout(value, Duration::ZERO);
                self.note_result(value, result, true);
            }
            Operation::PublishBatch(len) => self.publish_batch(len),
            Operation::PublishAsync(steps) => self.publish_async(value, steps),
            Operation::RunTask => _ = self.simulator.step(),
            Operation::FailSync(syncs) => self.disk.fail_sync_after(syncs),
            Operation::CutPower => self.cut_power(),
        }
    }

    fn accept(&mut self, value: u64, is_promised: bool) {
        let index = self.topic.partition_for(&value).unwrap();
        let partition = &mut self.partitions[index as usize];

        partition.values.push(value);
        if is_promised {
            partition.promised = partition.values.len();
        }
    }

    fn note_result(
        &mut self,
        value: u64,
        result: Result<Position, PublishError<u64>>,
        waits: bool,
    ) {
        let Err(error) = result else {
            return self.accept(value, waits);
        };
        assert_eq!(error.value, value);

        if matches!(error.kind, PublishErrorKind::Unconfirmed { .. }) {
            assert!(waits);
            self.events.insert(Event::Unconfirmed);
            self.accept(value, false);
        } else {
            self.events.insert(Event::Refused);
        }
    }

    fn publish_batch(&mut self, len: u64) {
        let first = self.next_value;
        self.next_value += len;

        let mut values = Vec::from_iter(first..first + len);
        let result = self.topic.publish_batch(&mut values);
        let is_unconfirmed =
            result.is_err_and(|error| matches!(error.kind, PublishErrorKind::Unconfirmed { .. }));

        for value in first..first + len - values.len() as u64 {
            self.accept(value, !is_unconfirmed);
        }
    }

    fn publish_async(&mut self, value: u64, steps: u32) {
        let topic = self.topic.clone();
        let mut publish = topic.publish_async(value);

        let result = (&mut publish).now_or_never().or_else(|| {
            for _ in 0..steps {
                self.simulator.step();
            }
            (&mut publish).now_or_never()
        });

        if let Some(result) = result {
            self.note_result(value, result, true);
        } else if publish.into_value().is_some() {
            self.events.insert(Event::CancelledBeforeAppend);
        } else {
            self.events.insert(Event::CancelledAfterAppend);
            self.accept(value, false);
        }
    }

    fn cut_power(&mut self) {
        self.disk = self.disk.restart();
        (self.simulator, self.topic) = start(&self.disk);

        let mut stored: [Vec<u64>; PARTITIONS] = Default::default();
        let mut consumer = self.topic.consumer(GroupConfig::earliest()).unwrap();
        while let Ok(batch) = consumer.try_recv(usize::MAX) {
            for record in &batch {
                stored[record.partition() as usize].push(*record);
            }
            batch.ack().unwrap();
        }

        for (partition, stored) in self.partitions.iter_mut().zip(stored) {
            assert!(
                stored.len() >= partition.promised,
                "a promised record is lost"
            );
            assert!(
                partition.values.starts_with(&stored),
                "the log has other records"
            );

            if stored.len() < partition.values.len() {
                self.events.insert(Event::LostAcceptedRecord);
            }
            partition.promised = stored.len();
            partition.values = stored;
        }
    }
}

#[test]
fn result_of_a_publish_tells_whether_its_record_survives() {
    let mut runner = Runner::from_environment().runner;
    let cases = runner.config().cases / 10;

    let scenarios = (any::<u64>(), vec(operations(), 40));
    let events = RefCell::new(HashSet::new());

    for _ in 0..cases.max(30) {
        let case = scenarios.new_tree(&mut runner).unwrap();
        let result = runner.run_one(case, |(seed, operations)| {
            let mut harness = Harness::new(seed);
            for operation in operations {
                harness.apply(operation);
            }
            harness.cut_power();

            events.borrow_mut().extend(harness.events);
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("a scenario has failed: {error:?}"));
    }

    assert_eq!(events.borrow().len(), 5, "only {events:?} have occurred");
}
