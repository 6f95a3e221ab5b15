//! A separate model of one durable partition with `max_disk_bytes`.
//!
//! How much space a record uses depends on the writer's rounds, so the main model cannot predict
//! which publish is refused. This one knows only each stored group's unsettled records, and checks
//! bounds: no such record is removed, the partition stays within its limit, and a publish is refused
//! only for the slowest group, when that group keeps a good part of the limit.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ops::Range;

use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use ringlog::codec::RawBytes;
use ringlog::config::BrokerConfig;
use ringlog::config::RetentionPolicy::{self, Backlog, Recent, Unacked};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    DeliveryOrder, Failure, Group, GroupConfig, PublishErrorKind, RetryPolicy, StartAt, Topic,
    TopicConfig,
};

use super::Runner;
use crate::support::secs;

const LIMIT: u64 = 64 << 10;
const RECORD_LEN: u64 = 2000;

type Bytes = Vec<u8>;
type Name = &'static str;

const GROUPS: [Name; 2] = ["first", "second"];

#[derive(Clone, Copy, Debug)]
enum Outcome {
    Ack,
    Fail,
    Postpone,
}

#[derive(Clone, Copy, Debug)]
enum Operation {
    /// Publishes up to this many records.
    Publish(u64),
    /// Receives up to this many records, and settles each in the same way.
    Receive(Name, u64, Outcome),
    /// Lets all retries become due.
    Wait,
    Declare(Name),
    Delete(Name),
    SeekToStart(Name),
    /// Cuts the power, and declares the topic but no group.
    Restart,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Event {
    RemovedAtLimit,
    RefusedWithoutGroup,
    RefusedForUndeclaredGroup,
    /// The slowest group had settled later records than the one that it kept.
    RefusedForRetry,
    AcceptedAfterRefusal,
}

fn operations() -> impl Strategy<Value = Operation> {
    let name = || select(&GROUPS[..]);
    let receive = |(name, count, outcome)| Operation::Receive(name, count, outcome);
    let failures = select(&[Outcome::Fail, Outcome::Postpone][..]);

    prop_oneof![
        6 => (1..30_u64).prop_map(Operation::Publish),
        6 => (name(), 1..40_u64, Just(Outcome::Ack)).prop_map(receive),
        2 => (name(), 1..3_u64, failures).prop_map(receive),
        1 => Just(Operation::Wait),
        4 => name().prop_map(Operation::Declare),
        1 => name().prop_map(Operation::Delete),
        1 => name().prop_map(Operation::SeekToStart),
        1 => Just(Operation::Restart),
    ]
}

/// Returns the payload of the record at `offset`. It cannot be compressed.
fn payload(offset: u64) -> Bytes {
    let mut bytes = vec![0; RECORD_LEN as usize];
    fastrand::Rng::with_seed(offset).fill(&mut bytes);
    bytes
}

/// A broker, and the groups that it has declared.
struct Process {
    groups: BTreeMap<Name, Group<Bytes>>,
    topic: Topic<Bytes>,
    simulator: Simulator,
}

impl Process {
    fn start(disk: &SimulatedDisk, policy: RetentionPolicy) -> Self {
        let simulator = Simulator::open(1, disk.storage(), BrokerConfig::new()).unwrap();
        let config = TopicConfig::new()
            .durable_with(RawBytes)
            .manual_confirm()
            .capacity(4)
            .retention(policy)
            .max_disk_bytes(LIMIT);

        Self {
            groups: BTreeMap::new(),
            topic: simulator.broker().create_topic("t", config).unwrap(),
            simulator,
        }
    }
}

struct Harness {
    policy: RetentionPolicy,
    disk: SimulatedDisk,
    process: Process,
    /// The records on the disk.
    retained: Range<u64>,
    /// The unsettled records of each stored group.
    unsettled: BTreeMap<Name, BTreeSet<u64>>,
    was_refused: bool,
    events: HashSet<Event>,
}

impl Harness {
    fn new(policy: RetentionPolicy) -> Self {
        let disk = SimulatedDisk::new(1);

        Self {
            policy,
            process: Process::start(&disk, policy),
            disk,
            retained: 0..0,
            unsettled: BTreeMap::new(),
            was_refused: false,
            events: HashSet::new(),
        }
    }

    fn apply(&mut self, operation: Operation) {
        match operation {
            Operation::Publish(count) => (0..count).for_each(|_| self.publish()),
            Operation::Receive(name, count, outcome) => self.receive(name, count, outcome),
            Operation::Wait => self.process.simulator.advance(secs(60)),
            Operation::Declare(name) => self.declare(name),
            Operation::Delete(name) => {
                if let Some(group) = self.process.groups.remove(name) {
                    group.delete().unwrap();
                    self.unsettled.remove(name);
                }
            }
            Operation::SeekToStart(name) => {
                if let Some(group) = self.process.groups.get(name) {
                    group.seek(0, StartAt::Earliest).unwrap();
                    self.unsettled.insert(name, self.retained.clone().collect());
                }
            }
            Operation::Restart => {
                let now = self.process.simulator.now();
                self.disk = self.disk.restart();
                self.process = Process::start(&self.disk, self.policy);

                let simulator = &self.process.simulator;
                simulator.advance(now.saturating_duration_since(simulator.now()));
            }
        }

        self.check_removal();
    }

    fn declare(&mut self, name: Name) {
        let config = GroupConfig::earliest()
            .order(DeliveryOrder::Shared)
            .retry(RetryPolicy::fixed(1, secs(30)).unlimited_attempts());
        let group = self.process.topic.group(name, config).unwrap();
        self.process.groups.insert(name, group);

        let all = || self.retained.clone().collect();
        self.unsettled.entry(name).or_insert_with(all);
    }

    fn publish(&mut self) {
        let offset = self.retained.end;
        let result = self.process.topic.try_publish(payload(offset));

        match result.map_err(|error| error.kind) {
            Ok(_) => {
                let len = self.retained.end - self.retained.start;
                assert!(len * RECORD_LEN <= LIMIT, "the limit is not applied");

                self.retained.end += 1;
                for unsettled in self.unsettled.values_mut() {
                    unsettled.insert(offset);
                }

                if self.was_refused {
                    self.events.insert(Event::AcceptedAfterRefusal);
                }
                self.check_removal();
            }
            Err(PublishErrorKind::Full {
                gating_group,
                is_byte_limit: true,
                ..
            }) => self.check_refusal(gating_group.as_deref()),
            Err(other) => panic!("{other}"),
        }
    }

    fn receive(&mut self, name: Name, count: u64, outcome: Outcome) {
        let Some(group) = self.process.groups.get(name) else {
            return;
        };
        let unsettled = self.unsettled.get_mut(name).unwrap();
        let mut consumer = group.consumer("member").unwrap();

        for _ in 0..count {
            let Ok(batch) = consumer.try_recv(1) else {
                break;
            };

            let record = batch.iter().next().unwrap();
            let offset = record.offset();
            assert!(unsettled.contains(&offset), "{offset} is settled");
            assert_eq!((record.value(), record.gap()), (&payload(offset), 0));

            match outcome {
                Outcome::Ack => {
                    unsettled.remove(&offset);
                    batch.ack().unwrap();
                }
                Outcome::Fail => batch.nack(Failure::from("unavailable")).unwrap(),
                Outcome::Postpone => batch.nack(Failure::postpone(secs(30))).unwrap(),
            }
        }
    }

    fn committed(&self, name: &str) -> u64 {
        let first = self.unsettled[name].first();

        first.copied().unwrap_or(self.retained.end)
    }

    /// Returns the first record that must stay on the disk.
    fn first_needed(&self) -> u64 {
        let lowest = self.unsettled.keys().map(|name| self.committed(name)).min();

        match lowest {
            Some(lowest) => lowest,
            None if self.policy == Recent => self.retained.end,
            None => self.retained.start,
        }
    }

    /// Lets the writer save the groups, and checks what it has removed.
    fn check_removal(&mut self) {
        self.process.topic.flush().unwrap();
        self.process.simulator.run_until_idle();

        let stats = self.process.topic.stats().partitions.remove(0);
        let needed = self.first_needed();
        assert_eq!(stats.end, self.retained.end);
        assert!(
            (self.retained.start..=needed).contains(&stats.start),
            "the log starts at {}, and {needed} is needed",
            stats.start
        );

        if self.policy == Unacked && needed == stats.end {
            assert_eq!(stats.start, stats.end, "finished records are on the disk");
        }
        if self.policy != Unacked && stats.start > self.retained.start {
            let len = stats.end - stats.start;
            assert!(len * RECORD_LEN >= LIMIT / 4, "only {len} records are left");
            self.events.insert(Event::RemovedAtLimit);
        }

        self.retained.start = stats.start;
    }

    fn check_refusal(&mut self, gating_group: Option<&str>) {
        self.was_refused = true;

        let needed = self.first_needed();
        let len = self.retained.end - needed;
        assert!(len * RECORD_LEN >= LIMIT / 4, "{len} records fill the log");

        let Some(name) = gating_group else {
            assert!(self.unsettled.is_empty(), "the error names no group");
            self.events.insert(Event::RefusedWithoutGroup);
            return;
        };
        assert_eq!(self.committed(name), needed, "{name} is not the slowest");

        if !self.process.groups.contains_key(name) {
            self.events.insert(Event::RefusedForUndeclaredGroup);
        }
        if (self.unsettled[name].len() as u64) < len {
            self.events.insert(Event::RefusedForRetry);
        }
    }

    /// Checks that each group can still receive all its records, and that this makes room.
    fn drain(&mut self) {
        for name in GROUPS {
            self.apply(Operation::Declare(name));
            self.apply(Operation::Wait);
            self.apply(Operation::Receive(name, u64::MAX, Outcome::Ack));
            assert_eq!(self.unsettled[name], BTreeSet::new());
        }

        self.process.topic.try_publish(Vec::new()).unwrap();
    }
}

#[test]
fn disk_limit_keeps_every_unsettled_record_across_restarts() {
    let mut runner = Runner::from_environment().runner;
    let cases = runner.config().cases / 10;

    let scenarios = (
        select(&[Recent, Backlog, Unacked][..]),
        vec(operations(), 40),
    );
    let events = RefCell::new(HashSet::new());

    for _ in 0..cases.max(10) {
        let case = scenarios.new_tree(&mut runner).unwrap();
        let result = runner.run_one(case, |(policy, operations)| {
            let mut harness = Harness::new(policy);
            for operation in operations {
                harness.apply(operation);
            }
            harness.drain();

            events.borrow_mut().extend(harness.events);
            Ok(())
        });
        result.unwrap_or_else(|error| panic!("a scenario has failed: {error:?}"));
    }

    assert_eq!(events.borrow().len(), 5, "only {events:?} have occurred");
}
