//! A record that kills the process becomes a dead letter.
//!
//! Most tests cut the power of a simulated disk where a real record would abort the process.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::{Arc, Mutex};

use ringlog::config::MemberConfig;
use ringlog::durable::{Codec, CodecError};
use ringlog::stats::Limit;
use ringlog::store::{MemoryOffsetStore, OffsetKey, OffsetStore, StoreError, StoredOffset};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Consumer, Error, Failure, Group, GroupConfig, Order, Receipt, RetryPolicy, StartAt, Topic,
    TopicConfig,
};

use super::{config, simulator_on, store};
use crate::support::*;

const RECORDS: u64 = 12;
const POISON: u64 = 7;

/// The user code in which the poison record kills the process.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Place {
    Codec,
    KeyFunction,
    Filter,
    Handler,
}

/// One run of a program.
#[derive(Clone)]
struct Process {
    disk: SimulatedDisk,
    place: Place,
    poison: &'static [u64],
    has_crashed: Arc<Mutex<bool>>,
}

impl Process {
    /// Notes that user code sees a value. Returns `false` if the process is no longer running.
    fn survives(&self, place: Place, value: u64) -> bool {
        let mut has_crashed = self.has_crashed.lock().unwrap();

        if place == self.place && self.poison.contains(&value) {
            self.disk.cut_power();
            *has_crashed = true;
        }
        !*has_crashed
    }

    fn has_crashed(&self) -> bool {
        *self.has_crashed.lock().unwrap()
    }

    fn topic(&self, partitions: u32) -> TopicConfig<u64> {
        let process = self.clone();
        let key = move |&value: &u64| {
            process.survives(Place::KeyFunction, value);
            value % 4
        };

        config()
            .durable_with(self.clone())
            .partitions(partitions)
            .key_with(key)
    }
}

impl Codec<u64> for Process {
    fn name(&self) -> &str {
        "little-endian"
    }

    fn encode(&self, value: &u64, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        buffer.extend(value.to_le_bytes());
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
        let value = u64::from_le_bytes(bytes.try_into()?);

        self.survives(Place::Codec, value);
        Ok(value)
    }
}

/// A program that is started again until it has processed its records.
struct Program {
    place: Place,
    poison: &'static [u64],
    partitions: u32,
    group: GroupConfig<u64>,
    member: MemberConfig,
    /// Whether the members belong to a stage that runs after `group`.
    has_stage: bool,
}

struct Outcome {
    crashes: u32,
    /// The value and the attempt of each call of a handler.
    calls: Vec<(u64, u32)>,
    /// The value and the attempts of each dead letter.
    dead_letters: Vec<(u64, u32)>,
}

impl Program {
    fn new(place: Place, order: Order) -> Self {
        let retry = RetryPolicy::fixed(3, secs(3600));

        Self {
            place,
            poison: &[POISON],
            partitions: 1,
            group: GroupConfig::earliest().order(order).retry(retry),
            member: MemberConfig::new("m"),
            has_stage: false,
        }
    }

    fn process(&self, disk: SimulatedDisk, poison: &'static [u64]) -> Process {
        Process {
            disk,
            place: self.place,
            poison,
            has_crashed: Arc::default(),
        }
    }

    fn run(&self, template: &Fixture) -> Result<Outcome, Error> {
        let mut disk = self.publish()?;
        let calls = Arc::<Mutex<Vec<_>>>::default();

        for crashes in 0..30 {
            let process = self.process(disk.clone(), self.poison);
            let fixture = template.with_simulator(simulator_on(&disk));
            let group = self.start(&fixture, &process, &calls)?;
            fixture.run_members();

            if process.has_crashed() {
                disk = disk.restart();
                continue;
            }

            assert_eq!(group.lag()?, 0);
            assert!(group.stats().is_consistent());
            fixture.simulator.broker().close();

            return Ok(Outcome {
                crashes,
                calls: calls.lock().unwrap().clone(),
                dead_letters: self.read_dead_letters(disk.restart(), group.name())?,
            });
        }
        panic!("the program keeps crashing");
    }

    fn publish(&self) -> Result<SimulatedDisk, Error> {
        let disk = SimulatedDisk::new(0);
        let simulator = simulator_on(&disk);
        let config = self.process(disk.clone(), &[]).topic(self.partitions);

        store(&simulator.broker().create_topic("t", config)?, 0..RECORDS);
        simulator.broker().close();
        Ok(disk.restart())
    }

    fn start(
        &self,
        fixture: &Fixture,
        process: &Process,
        calls: &Arc<Mutex<Vec<(u64, u32)>>>,
    ) -> Result<Group<u64>, Error> {
        let broker = fixture.simulator.broker();
        let topic = broker.create_topic("t", process.topic(self.partitions))?;

        let mut config = self.group.clone();
        if self.place == Place::Filter {
            let process = process.clone();
            config = config.filter(move |&value| process.survives(Place::Filter, value));
        }

        let mut group = topic.group("g", config.clone())?;
        if self.has_stage {
            let stage = topic.group("stage", config.after(["g"]))?;
            fixture.join(&group, "upstream");
            group = stage;
        }

        let (process, calls) = (process.clone(), calls.clone());
        fixture.join_with(&group, self.member.clone(), move |record| {
            if !process.has_crashed() {
                calls.lock().unwrap().push((*record, record.attempt()));
            }
            process.survives(Place::Handler, *record);
            Ok(())
        });
        Ok(group)
    }

    fn read_dead_letters(
        &self,
        disk: SimulatedDisk,
        group: &str,
    ) -> Result<Vec<(u64, u32)>, Error> {
        let process = self.process(disk.clone(), self.poison);
        let simulator = simulator_on(&disk);
        let topic = (simulator.broker()).create_topic("t", process.topic(self.partitions))?;
        let group = topic.group(group, self.group.clone())?;

        let mut found = Vec::new();
        for dead_letter in group.dead_letters(None, usize::MAX)? {
            assert_eq!(dead_letter.kind(), "ProcessCrashed");
            assert_eq!(dead_letter.payload(), None);

            let bytes = dead_letter.bytes().expect("it has the stored bytes");
            found.push((
                u64::from_le_bytes(bytes.try_into().unwrap()),
                dead_letter.attempts(),
            ));
        }

        assert!(!process.has_crashed(), "reading has decoded the record");
        found.sort_unstable();
        Ok(found)
    }
}

impl Outcome {
    fn attempts_of(&self, value: u64) -> Vec<u32> {
        let calls = self.calls.iter().filter(|call| call.0 == value);

        calls.map(|&(_, attempt)| attempt).collect()
    }

    #[track_caller]
    fn assert_processed_all_except(&self, poison: &[u64]) {
        let values = BTreeSet::from_iter(self.calls.iter().map(|&(value, _)| value));
        let missing = (0..RECORDS).filter(|value| !values.contains(value));

        for value in missing {
            assert!(poison.contains(&value), "{value} has not been processed");
        }
    }
}

/// Runs a test with a push member.
fn with_push_member(order: Order, test: impl Fn(&Fixture) -> TestResult) {
    each_driver_on(Simulator::new, &[order], &[1], |fixture| {
        if fixture.driver == Driver::Push {
            test(fixture)?;
        }
        Ok(())
    });
}

#[test]
fn record_that_kills_its_handler_is_dead_lettered_after_its_attempts() {
    each_driver_on(Simulator::new, &ORDERS, &[1], |fixture| {
        let outcome = Program::new(Place::Handler, fixture.order).run(fixture)?;

        assert_eq!(outcome.dead_letters, [(POISON, 3)]);
        outcome.assert_processed_all_except(&[]);

        // The crashes before the search count for no record.
        let attempts = outcome.attempts_of(POISON);
        assert!(attempts.ends_with(&[1, 1, 1, 2, 3]), "{attempts:?}");
        assert!(outcome.crashes <= 6, "{}", outcome.crashes);
        Ok(())
    });
}

#[test]
fn record_that_kills_other_user_code_is_dead_lettered() {
    let cases = [
        (Place::Codec, &ORDERS[..]),
        (Place::Filter, &ORDERS[..]),
        (Place::KeyFunction, &[Order::Key]),
    ];

    for (place, orders) in cases {
        each_driver_on(Simulator::new, orders, &[1], |fixture| {
            // These read from the disk in the caller's thread and in the background.
            if !matches!(fixture.driver, Driver::Push | Driver::Run) {
                return Ok(());
            }
            let outcome = Program::new(place, fixture.order).run(fixture)?;

            assert_eq!(outcome.dead_letters, [(POISON, 3)], "{place:?}");
            assert!(outcome.attempts_of(POISON).is_empty());
            outcome.assert_processed_all_except(&[POISON]);
            Ok(())
        });
    }
}

#[test]
fn retry_of_an_earlier_record_does_not_decode_a_dead_poison_record() -> TestResult {
    let program = Program::new(Place::Codec, Order::Shared);
    let start = |disk: &SimulatedDisk| -> Result<_, Error> {
        let process = program.process(disk.clone(), program.poison);
        let simulator = simulator_on(disk);
        let topic = simulator.broker().create_topic("t", process.topic(1))?;

        let group = topic.group("g", program.group.clone())?;
        group.subscribe("m", |record| match *record {
            0 => Err("unavailable".into()),
            _ => Ok(()),
        })?;
        simulator.run_until_idle();
        Ok((process, group, simulator))
    };

    let (mut process, mut group, mut simulator) = start(&program.publish()?)?;
    while process.has_crashed() {
        (process, group, simulator) = start(&process.disk.restart())?;
    }
    assert_eq!(group.stats().dead_letters, 1);

    simulator.advance(secs(3600));
    assert!(!process.has_crashed());
    simulator.broker().close();

    let (process, group, simulator) = start(&process.disk.restart())?;
    group.for_each_unacked(|_| ())?;
    simulator.advance(secs(3600));
    assert!(!process.has_crashed());
    assert_eq!(group.stats().dead_letters, 2);
    Ok(())
}

#[test]
fn number_of_blamed_crashes_is_bounded_under_any_policy() {
    let cases = [
        (RetryPolicy::immediate(1), 2),
        (RetryPolicy::immediate(1000), 10),
    ];

    for (retry, attempts) in cases {
        with_push_member(Order::Shared, |fixture| {
            let mut program = Program::new(Place::Handler, Order::Shared);
            program.group = program.group.retry(retry);

            assert_eq!(program.run(fixture)?.dead_letters, [(POISON, attempts)]);
            Ok(())
        });
    }
}

#[test]
fn several_poison_records_in_several_partitions_blame_no_other() {
    for order in ORDERS {
        with_push_member(order, |fixture| {
            let mut program = Program::new(Place::Handler, order);
            program.group = program.group.retry(RetryPolicy::immediate(1));
            program.poison = &[3, 6, 7];
            program.partitions = 3;

            let outcome = program.run(fixture)?;
            assert_eq!(outcome.dead_letters, [(3, 2), (6, 2), (7, 2)]);
            outcome.assert_processed_all_except(&[]);
            Ok(())
        });
    }
}

#[test]
fn search_works_in_stages_batches_and_conflating_groups() {
    let changes: [fn(Program) -> Program; 3] = [
        |program| Program {
            has_stage: true,
            ..program
        },
        |program| Program {
            member: program.member.clone().batch(4, secs(3600)),
            poison: &[RECORDS - 2],
            ..program
        },
        |program| Program {
            group: program.group.clone().conflate(),
            poison: &[RECORDS - 1],
            ..program
        },
    ];

    for change in changes {
        each_driver_on(Simulator::new, &[Order::Partition], &[1], |fixture| {
            if fixture.driver != Driver::PushBatch {
                return Ok(());
            }
            let program = change(Program::new(Place::Handler, Order::Partition));

            assert_eq!(program.run(fixture)?.dead_letters, [(program.poison[0], 3)]);
            Ok(())
        });
    }
}

#[test]
fn error_type_with_the_name_of_a_crash_keeps_its_payload() -> TestResult {
    #[derive(Debug)]
    struct ProcessCrashed;

    impl fmt::Display for ProcessCrashed {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("the converter has crashed")
        }
    }

    impl std::error::Error for ProcessCrashed {}

    let process = Restarted::after_crashes(0)?;
    process.groups[0].subscribe("m", |_| Err(Failure::reject(ProcessCrashed)))?;
    process.simulator.run_until_idle();
    process.topic.flush()?;

    let process = process.crash()?;
    let dead_letters = process.groups[0].dead_letters(None, usize::MAX)?;
    assert_eq!(dead_letters[0].kind(), "ProcessCrashed");
    assert_eq!(dead_letters[0].payload(), Some(&0));
    Ok(())
}

/// A process with two groups in shared order, whose consumers the test drives.
struct Restarted {
    disk: SimulatedDisk,
    simulator: Simulator,
    topic: Topic<u64>,
    groups: [Group<u64>; 2],
}

impl Restarted {
    /// Returns a process that follows this many crashes, none of which has let it process a record.
    fn after_crashes(count: u32) -> Result<Self, Error> {
        let mut process = Self::open(SimulatedDisk::new(0))?;
        store(&process.topic, 0..RECORDS);

        for _ in 0..count {
            process = process.crash()?;
        }
        Ok(process)
    }

    fn open(disk: SimulatedDisk) -> Result<Self, Error> {
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        let group = |name| topic.group(name, GroupConfig::earliest().order(Order::Shared));

        Ok(Self {
            groups: [group("a")?, group("b")?],
            disk,
            simulator,
            topic,
        })
    }

    fn crash(self) -> Result<Self, Error> {
        Self::open(self.disk.restart())
    }

    fn is_searching(&self) -> bool {
        self.groups[0].diagnose(0).unwrap().limit == Some(Limit::CrashRecovery)
    }

    /// Returns the next batch that needs no time to pass, as its values and its receipt.
    fn receive(&self, consumer: &mut Consumer<u64>) -> Option<(Vec<u64>, Receipt)> {
        // One save clears the last attempt, and one stores the next.
        for _ in 0..3 {
            if let Ok(batch) = consumer.try_recv(100) {
                let values = batch.iter().map(|record| *record).collect();
                return Some((values, batch.detach()));
            }
            self.simulator.run_until_idle();
        }
        None
    }
}

#[test]
fn only_repeated_crashes_without_progress_start_a_search() -> TestResult {
    let process = Restarted::after_crashes(1)?;
    assert!(!process.is_searching());

    // The first records need no further write.
    process.groups[0].consumer("c")?.try_recv(2)?.ack()?;
    process.topic.flush()?;

    let process = process.crash()?;
    assert!(!process.is_searching());

    // A clean stop neither counts as a crash nor forgets the earlier one.
    process.simulator.broker().close();
    let process = process.crash()?;
    assert!(!process.is_searching());

    assert!(process.crash()?.is_searching());
    Ok(())
}

struct UnavailableStore;

impl OffsetStore for UnavailableStore {
    fn load(&self, _: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
        Err("unavailable".into())
    }

    fn save(&self, _: &OffsetKey, _: StoredOffset) -> Result<(), StoreError> {
        Err("unavailable".into())
    }
}

#[test]
fn crash_counts_although_the_first_declaration_after_it_fails() -> TestResult {
    let process = Restarted::after_crashes(1)?;
    let simulator = simulator_on(&process.disk.restart());
    let topic = simulator.broker().create_topic("t", config())?;

    let failing = GroupConfig::earliest().start(StartAt::Committed);
    let failed = topic.group("a", failing.offset_store(UnavailableStore));
    assert!(
        matches!(failed, Err(Error::OffsetStore { .. })),
        "{failed:?}"
    );

    let group = topic.group("a", GroupConfig::earliest())?;
    assert_eq!(group.diagnose(0)?.limit, Some(Limit::CrashRecovery));
    Ok(())
}

/// Starts a process with one group. Returns `true` if that searches, and otherwise runs `work` and
/// crashes after a save.
fn searches_or_crashes_after(
    disk: &mut SimulatedDisk,
    group: GroupConfig<u64>,
    work: impl FnOnce(&mut Consumer<u64>) -> TestResult,
) -> Result<bool, Error> {
    let simulator = simulator_on(disk);
    let topic = simulator
        .broker()
        .create_topic("t", config().key_with(|&value| value))?;
    if topic.stats().partitions[0].end == 0 {
        store(&topic, 0..RECORDS);
    }

    let group = topic.group("g", group)?;
    if group.diagnose(0)?.limit == Some(Limit::CrashRecovery) {
        return Ok(true);
    }

    let mut consumer = group.consumer("c")?;
    work(&mut consumer)?;
    topic.flush()?;

    *disk = disk.restart();
    Ok(false)
}

#[test]
fn due_retry_that_has_not_been_delivered_is_no_progress() {
    each_order(|order| {
        let mut disk = SimulatedDisk::new(0);
        let retry = RetryPolicy::immediate(5);
        let config = || GroupConfig::earliest().order(order).retry(retry);

        searches_or_crashes_after(&mut disk, config(), |consumer| {
            let batch = consumer.try_recv(100)?;
            if order != Order::Partition {
                for offset in 1..RECORDS {
                    batch.settle(offset, Ok(()))?;
                }
            }
            Ok(batch.settle(0, Err("failed".into()))?)
        })?;

        // This is the state in which a codec is slow to kill the process.
        let load_the_retry = |consumer: &mut Consumer<u64>| {
            assert!(Arc::<CountingWaker>::default().poll(consumer).is_ready());
            Ok(())
        };
        assert!(!searches_or_crashes_after(
            &mut disk,
            config(),
            load_the_retry
        )?);
        assert!(searches_or_crashes_after(&mut disk, config(), |_| Ok(()))?);
        Ok(())
    });
}

#[test]
fn progress_that_the_next_start_repeats_does_not_count() -> TestResult {
    let mut disk = SimulatedDisk::new(0);
    let mut searches = Vec::new();

    for _ in 0..3 {
        // The store has no offset, so each run starts at the first record.
        let config = GroupConfig::new(StartAt::Committed).offset_store(MemoryOffsetStore::new());
        let work = |consumer: &mut Consumer<u64>| Ok(consumer.try_recv(5)?.ack()?);

        searches.push(searches_or_crashes_after(&mut disk, config, work)?);
    }

    assert_eq!(searches, [false, false, true]);
    Ok(())
}

#[test]
fn crashes_of_an_idle_process_start_no_search() -> TestResult {
    let mut process = Restarted::open(SimulatedDisk::new(0))?;
    for _ in 0..3 {
        process = process.crash()?;
    }

    store(&process.topic, 0..RECORDS);
    let mut consumer = process.groups[0].consumer("c")?;
    assert_eq!(consumer.try_recv(100)?.len() as u64, RECORDS);
    Ok(())
}

#[test]
fn search_ends_with_the_records_that_existed_at_the_start() -> TestResult {
    let process = Restarted::after_crashes(2)?;
    store(&process.topic, [100, 101]);

    let mut consumer = process.groups[0].consumer("c")?;
    for expected in 0..RECORDS {
        let (values, receipt) = process.receive(&mut consumer).unwrap();
        assert_eq!(values, [expected]);
        receipt.ack()?;
    }

    assert_eq!(process.receive(&mut consumer).unwrap().0, [100, 101]);
    assert!(!process.is_searching());
    Ok(())
}

#[test]
fn records_that_this_process_has_published_are_no_suspects() -> TestResult {
    let mut disk = SimulatedDisk::new(0);

    for run in 0..3 {
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        store(&topic, [run]);

        // The last run searches among the records of the two earlier ones.
        let group = topic.group("g", GroupConfig::earliest())?;
        let mut consumer = group.consumer("c")?;
        if run == 2 {
            for _ in 0..2 {
                consumer.recv_timeout(1, secs(1))?.ack()?;
            }

            store(&topic, [3]);
            assert_eq!(consumer.recv_timeout(100, secs(1))?.len(), 2);
        }
        disk = disk.restart();
    }
    Ok(())
}

#[test]
fn each_attempt_is_stored_first_and_the_dead_letter_ends_the_search() -> TestResult {
    let mut process = Restarted::after_crashes(2)?;

    for attempt in 1..=5 {
        let mut consumer = process.groups[0].consumer("c")?;

        // The writer runs only when the simulator does.
        assert!(consumer.try_recv(100).is_err());
        assert!(consumer.try_recv(100).is_err());
        process.simulator.run_until_idle();

        let batch = consumer.try_recv(100)?;
        assert_eq!(batch.iter().next().unwrap().attempt(), attempt);
        process = process.crash()?;
    }

    let group = &process.groups[0];
    let mut consumer = group.consumer("c")?;
    let (values, _in_flight) = process.receive(&mut consumer).unwrap();
    assert_eq!(values, Vec::from_iter(1..RECORDS));

    // Once the cause has been removed, the record can be processed after all.
    _ = group.redrive(dead_letter_ids(group))?;
    let batch = consumer.try_recv(100)?;
    let record = batch.iter().next().unwrap();
    assert_eq!((*record, record.attempt()), (0, 1));
    Ok(())
}

#[test]
fn redriven_record_does_not_keep_the_attempts_that_have_crashed() -> TestResult {
    let process = Restarted::after_crashes(2)?;
    let mut consumer = process.groups[0].consumer("c")?;
    process
        .receive(&mut consumer)
        .unwrap()
        .1
        .nack("unavailable")?;
    assert!(process.groups[0].retry_now(at(0, 0))?);
    let _in_flight = process.receive(&mut consumer).unwrap();

    let process = process.crash()?;
    let group = &process.groups[0];
    assert!(group.dead_letter_now(at(0, 0))?);
    assert_eq!(group.redrive(dead_letter_ids(group))?.accepted, 1);

    let mut consumer = group.consumer("c")?;
    let batch = consumer.recv_timeout(100, secs(1))?;
    let record = batch.iter().next().unwrap();
    assert_eq!((*record, record.attempt()), (0, 1));
    Ok(())
}

#[test]
fn redrive_does_not_continue_the_stored_attempt_of_a_suspect() -> TestResult {
    let process = Restarted::after_crashes(2)?;
    let mut consumer = process.groups[0].consumer("c")?;
    let _in_flight = process.receive(&mut consumer).unwrap();

    let process = process.crash()?;
    let group = &process.groups[0];
    let mut consumer = group.consumer("c")?;
    let (_, receipt) = process.receive(&mut consumer).unwrap();
    receipt.nack(Failure::reject("invalid"))?;
    assert_eq!(group.redrive(dead_letter_ids(group))?.accepted, 1);

    let batch = consumer.recv_timeout(100, secs(1))?;
    let record = batch.iter().next().unwrap();
    assert_eq!((*record, record.attempt()), (0, 1));
    Ok(())
}

#[test]
fn suspects_of_other_partitions_wait_for_at_most_ten_seconds() -> TestResult {
    let process = Restarted::after_crashes(2)?;
    let mut first = process.groups[0].consumer("c")?;
    let mut second = process.groups[1].consumer("c")?;

    let (_, receipt) = process.receive(&mut first).unwrap();
    assert!(process.receive(&mut second).is_none());

    // The first consumer need not receive again to give up its place.
    receipt.ack()?;
    process.topic.flush()?;
    let _in_flight = process.receive(&mut second).unwrap();

    assert!(process.receive(&mut first).is_none());
    process.simulator.advance(millis(9_999));
    assert!(process.receive(&mut first).is_none());
    process.simulator.advance(millis(1));
    assert_eq!(process.receive(&mut first).unwrap().0, [1]);
    Ok(())
}

#[test]
fn search_ends_after_a_time_that_doubles_with_each_crash() -> TestResult {
    let mut process = Restarted::after_crashes(2)?;

    for seconds in [60, 120] {
        let mut consumer = process.groups[0].consumer("c")?;
        let batch = consumer.recv_timeout(100, secs(1))?;

        // The crash after the first search must not be blamed on its slow suspect.
        assert_eq!(batch.iter().next().unwrap().attempt(), 1);
        let _in_flight = batch.detach();

        process.simulator.advance(secs(seconds - 1));
        assert!(process.receive(&mut consumer).is_none());
        process.simulator.advance(secs(1));
        let (values, _others) = process.receive(&mut consumer).unwrap();
        assert_eq!(values, Vec::from_iter(1..RECORDS));

        process.topic.flush()?;
        process = process.crash()?;
    }
    Ok(())
}

#[cfg(unix)]
#[test]
fn process_that_aborts_on_one_record_finishes_the_others() -> anyhow::Result<()> {
    use std::fs::{self, File};
    use std::io::Write;
    use std::os::unix::process::ExitStatusExt;
    use std::path::PathBuf;

    use ringlog::Broker;

    use super::{child_argument, child_command};

    const COUNT: u64 = 1000;
    // Each suspect needs two syncs, so a later record would only make the test slower.
    const FATAL: u64 = 100;

    let open = |directory: &PathBuf| -> Result<_, Error> {
        let broker = Broker::open(directory.join("data"))?;
        let topic = broker.create_topic("t", config())?;
        let retry = RetryPolicy::immediate(3);
        let group = topic.group("g", GroupConfig::earliest().retry(retry))?;

        Ok((broker, topic, group))
    };

    if let Some(directory) = child_argument::<PathBuf>() {
        let (broker, _topic, group) = open(&directory)?;
        let mut log = File::options().append(true).open(directory.join("log"))?;

        group.subscribe("m", move |record| {
            if *record == FATAL {
                std::process::abort();
            }
            Ok(log.write_all(&record.to_le_bytes())?)
        })?;
        broker.drain(WATCHDOG)?;
        broker.close();
        return Ok(());
    }

    let temporary = tempfile::tempdir()?;
    let directory = temporary.path().to_owned();
    File::create(directory.join("log"))?;

    let (broker, topic, _) = open(&directory)?;
    store(&topic, 0..COUNT);
    broker.close();

    let mut crashes = 0;
    loop {
        let output = child_command(&directory).current_dir(&directory).output()?;
        if output.status.success() {
            break;
        }

        assert_eq!(output.status.signal(), Some(libc::SIGABRT), "{output:?}");
        crashes += 1;
        assert!(crashes <= 10, "the process keeps aborting");
    }

    let log = fs::read(directory.join("log"))?;
    let values = log.chunks(8).map(|bytes| bytes.try_into().unwrap());
    let processed = BTreeSet::from_iter(values.map(u64::from_le_bytes));
    let expected = (0..COUNT).filter(|&value| value != FATAL);
    assert!(processed.into_iter().eq(expected));

    let (_broker, _, group) = open(&directory)?;
    let dead_letters = group.dead_letters(None, usize::MAX)?;
    let positions = Vec::from_iter(dead_letters.iter().map(|found| found.position()));
    assert_eq!(positions, [at(0, FATAL)]);
    Ok(())
}
