//! Crashes at random moments: `kill -9` of a child process, and simulated power failures.
//!
//! Both tests run one workload, which reports what it does as [`Event`]s, and crash it repeatedly
//! on the same data. After each crash, the [`Checker`] compares the events with a copy of the data.
//! The original stays as the crash left it, so the next run has to recover it and can crash while
//! it does so.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context, ensure};
use fastrand::Rng;
use ringlog::PublishErrorKind::Storage;
use ringlog::config::BrokerConfig;
use ringlog::durable::{Directory, StorageConfig};
use ringlog::testing::SimulatedDisk;
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, Group, GroupConfig, PublishError, Record, RecvError,
    Topic, TopicConfig,
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::{stored_topics, take};
use crate::support::{CloseResultExt, WATCHDOG};

const PARTITIONS: usize = 3;
const PUBLISHERS: u32 = 3;
/// The number of crashes after which a test starts again without data.
const RUNS: u32 = 8;

/// Identifies an input. `sequence` counts the records of one publisher in one run and partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
struct Id {
    run: u32,
    publisher: u32,
    partition: usize,
    sequence: u32,
}

type Value = (Id, String);

/// The run of a delayed publish, and its number in that run.
type Serial = (u32, u32);

/// A delayed record, with the input for which the stage has published it, if any.
type Delayed = (Serial, Option<Id>);

impl Id {
    /// Returns the record. Its size is up to more than a chunk.
    fn value(self) -> Value {
        let Self {
            run,
            publisher,
            partition,
            sequence,
        } = self;
        let text = format!("{run} {publisher} {partition} {sequence} ");
        let mut rng = Rng::with_seed(crc32fast::hash(text.as_bytes()).into());
        let repeats = match rng.usize(..200) {
            0 => 9000,
            1..10 => 600,
            other => other % 10,
        };

        // Only a record that does not compress takes several pages, which a crash can tear apart.
        if rng.bool() {
            return (self, text.repeat(repeats));
        }
        let random = (0..text.len() * repeats).map(|_| rng.alphanumeric());
        (self, random.collect())
    }

    /// Returns `true` if the groups `Ordered` and `Shared` dead-letter the record.
    fn is_rejected(self) -> bool {
        self.sequence % 5 == 1
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum GroupId {
    Ordered,
    Shared,
    /// Runs after `Ordered`, and publishes each input to the second topic.
    Stage,
    /// Starts at the latest record, while the publishers run.
    Late,
}

impl GroupId {
    fn declare(self, inputs: &Topic<Value>) -> Result<Group<Value>, Error> {
        let config = match self {
            Self::Ordered => GroupConfig::earliest(),
            Self::Shared => GroupConfig::earliest().order(DeliveryOrder::Shared),
            Self::Stage => GroupConfig::earliest().after(["Ordered"]).order_only(),
            Self::Late => GroupConfig::latest(),
        };
        inputs.group(&format!("{self:?}"), config.dead_letter_capacity(1 << 20))
    }
}

/// Something that has happened in a run. Each `u64` is an offset.
#[derive(Debug, Serialize, Deserialize)]
enum Event {
    Opening,
    Opened,
    Published(Id, u64),
    Confirmed(Id, u64),
    /// A group has received the record, and acknowledges or rejects it next.
    Received(GroupId, Id, u64),
    /// The group `Late` was declared before the records from these offsets on were published.
    LateDeclared(Vec<u64>),
    /// The delayed records with these numbers have been flushed.
    DelaysConfirmed(Vec<Serial>),
}

type Report = Arc<dyn Fn(Event) + Send + Sync>;

/// Declares the topics of the inputs and of the outputs.
fn declare_topics(broker: &Broker, capacity: usize) -> Result<[Topic<Value>; 2], Error> {
    let config = TopicConfig::new()
        .durable()
        .manual_confirm()
        .partitions(PARTITIONS as u32);
    let config = config.capacity(capacity).block_when_full(WATCHDOG);
    Ok([
        broker.create_topic("inputs", config.clone())?,
        broker.create_topic("outputs", config)?,
    ])
}

/// Publishes to the topic of the delayed records. No two calls have the same number.
struct Delayer {
    topic: Topic<Delayed>,
    run: u32,
    next: AtomicU32,
}

impl Delayer {
    fn declare(broker: &Broker, capacity: usize, run: u32) -> Result<Self, Error> {
        let config = TopicConfig::new().durable().manual_confirm().partitions(2);

        Ok(Self {
            topic: broker.create_topic("delayed", config.capacity(capacity))?,
            run,
            next: AtomicU32::new(0),
        })
    }

    fn publish(&self, input: Option<Id>) -> Result<Serial, PublishError<Delayed>> {
        let serial = (self.run, self.next.fetch_add(1, Relaxed));
        let delay = Duration::from_micros(u64::from(serial.1 % 4) * 500);

        self.topic.publish_after((serial, input), delay)?;
        Ok(serial)
    }

    /// Publishes and confirms bursts of records until the storage fails.
    fn run(&self, mut rng: Rng, report: &Report) -> Result<(), Error> {
        loop {
            let burst: Result<_, _> = (0..rng.u32(1..6)).map(|_| self.publish(None)).collect();
            self.topic.flush()?;
            report(Event::DelaysConfirmed(burst?));
        }
    }
}

/// Runs until the storage fails, and returns that error.
fn run_workload(storage: StorageConfig, run: u32, seed: u64, report: Report) -> Error {
    report(Event::Opening);
    let broker = match Broker::open_with_config(storage, BrokerConfig::new()) {
        Ok(broker) => broker,
        Err(error) => return error,
    };
    report(Event::Opened);
    let error = publish_and_consume(&broker, run, Rng::with_seed(seed), &report).unwrap_err();
    assert!(matches!(error, Error::Storage(_)), "{error}");
    // The last error is the failure that has closed the storage.
    broker
        .close_timeout(Duration::ZERO)
        .into_report()
        .store_errors
        .pop()
        .unwrap()
}

fn publish_and_consume(
    broker: &Broker,
    run: u32,
    mut rng: Rng,
    report: &Report,
) -> Result<(), Error> {
    let [inputs, outputs] = declare_topics(broker, [1, 3, 16, 64][rng.usize(..4)])?;
    let delayer = Arc::new(Delayer::declare(broker, [1, 3, 64][rng.usize(..3)], run)?);
    for id in [GroupId::Ordered, GroupId::Shared] {
        let group = id.declare(&inputs)?;
        for member in ["a", "b"] {
            let report = report.clone();
            group.subscribe(member, move |record| {
                report(Event::Received(id, record.0, record.offset()));
                if record.0.is_rejected() {
                    Err(Failure::reject("rejected"))
                } else {
                    Ok(())
                }
            })?;
        }
    }
    // Idle groups lengthen the time for which the writer reads offsets, so that the stage often
    // publishes and acknowledges during it.
    for index in 0..[0, 100][rng.usize(..2)] {
        inputs.group(&format!("Idle{index}"), GroupConfig::latest())?;
    }
    let stage = GroupId::Stage.declare(&inputs)?;
    let (output, stage_report) = (stage.output(&outputs)?, report.clone());

    // Large outputs need several transactions, and their acknowledgements must wait for the last.
    let output_len = [0, 0, 0, 300_000][rng.usize(..4)];
    let stage_delayer = delayer.clone();
    stage.subscribe("a", move |record| {
        stage_report(Event::Received(GroupId::Stage, record.0, record.offset()));
        output.publish((record.0, "x".repeat(output_len)))?;
        stage_delayer.publish(Some(record.0))?;
        Ok(())
    })?;

    thread::scope(|scope| {
        for publisher in 1..PUBLISHERS {
            let (inputs, rng) = (&inputs, rng.fork());
            scope.spawn(move || {
                let result = publish(inputs, run, publisher, usize::MAX, rng, report);
                assert!(matches!(result, Err(Error::Storage(_))), "{result:?}");
            });
        }
        let (delayer, delayer_rng) = (&delayer, rng.fork());
        scope.spawn(move || {
            let result = delayer.run(delayer_rng, report);
            assert!(matches!(result, Err(Error::Storage(_))), "{result:?}");
        });
        publish(&inputs, run, 0, rng.usize(..3), rng, report)?;
        let mut late = GroupId::Late.declare(&inputs)?.consumer("a")?;
        report(Event::LateDeclared(
            inputs.stats().partitions.iter().map(|p| p.end).collect(),
        ));
        loop {
            let batch = match late.recv_timeout(5, WATCHDOG) {
                Err(RecvError::Storage(_)) => return inputs.flush(),
                result => result?,
            };
            for record in batch.iter() {
                report(Event::Received(GroupId::Late, record.0, record.offset()));
            }
            if let Err(fenced) = batch.ack() {
                // Only a failure of storage may fence the batch.
                inputs.flush()?;
                return Err(fenced.into());
            }
        }
    })
}

/// Publishes bursts of records, and confirms the last record of each burst.
fn publish(
    inputs: &Topic<Value>,
    run: u32,
    publisher: u32,
    bursts: usize,
    mut rng: Rng,
    report: &Report,
) -> Result<(), Error> {
    let mut sequences = [0; PARTITIONS];
    for _ in 0..bursts {
        for remaining in (0..rng.u32(1..6)).rev() {
            let partition = rng.usize(..PARTITIONS);
            let id = Id {
                run,
                publisher,
                partition,
                sequence: sequences[partition],
            };
            sequences[partition] += 1;
            let position = match inputs.publish_to(partition as u32, id.value()) {
                Err(PublishError {
                    kind: Storage { .. },
                    ..
                }) => return inputs.flush(),
                result => result?,
            };
            report(Event::Published(id, position.offset));
            if remaining == 0 {
                inputs.confirm_timeout(position, WATCHDOG)?;
                report(Event::Confirmed(id, position.offset));
            }
        }
    }
    Ok(())
}

/// How often each situation has occurred. A test continues until it has seen all of them.
type Coverage = BTreeMap<&'static str, usize>;

/// What is known about one directory or disk from the runs so far.
#[derive(Default)]
struct Checker {
    was_opened: bool,
    inputs: [Vec<Id>; PARTITIONS],
    outputs: [Vec<Id>; PARTITIONS],
    received: HashSet<(GroupId, Id)>,
    committed: HashMap<(GroupId, usize), usize>,
    /// The offsets from which `Late` must receive every record.
    late_start: Option<Vec<u64>>,
    /// The delayed records that have been confirmed, or have survived a crash.
    delayed: HashSet<Serial>,
}

const LOST_CONFIRMED: &str = "a confirmed record is lost";

impl Checker {
    /// Checks a copy of the data against the events of the run that has just crashed.
    fn check(
        &mut self,
        copy: StorageConfig,
        events: &[Event],
        coverage: &mut Coverage,
    ) -> anyhow::Result<()> {
        let mut count = |name, count| *coverage.entry(name).or_default() += count;
        let broker = Broker::open_with_config(copy, BrokerConfig::new())?;
        let [inputs, outputs] = declare_topics(&broker, 1)?;
        self.check_logs(&inputs, &outputs)?;

        let (mut is_open, mut confirmed, mut lost, mut redelivered) = (false, 0, 0, 0);
        for event in events {
            let stored = |id: Id, offset| self.inputs[id.partition].get(offset as usize).copied();
            match *event {
                Event::Opening => {}
                Event::Opened => is_open = true,
                Event::Published(id, offset) => match stored(id, offset) {
                    Some(found) => ensure!(found == id, "{found:?} has replaced {event:?}"),
                    None => lost += 1,
                },
                Event::Confirmed(id, offset) => {
                    ensure!(
                        stored(id, offset) == Some(id),
                        "{LOST_CONFIRMED}: {event:?}"
                    );
                    confirmed += 1;
                }
                Event::Received(group, id, offset) => {
                    ensure!(
                        stored(id, offset) == Some(id),
                        "a received record is lost: {event:?}"
                    );
                    let is_withheld = group == GroupId::Stage && id.is_rejected();
                    ensure!(
                        !is_withheld,
                        "the stage has received a dead letter: {event:?}"
                    );
                    redelivered += usize::from(!self.received.insert((group, id)));
                }
                Event::LateDeclared(ref ends) => _ = self.late_start.get_or_insert(ends.clone()),
                Event::DelaysConfirmed(ref serials) => self.delayed.extend(serials),
            }
        }
        count(
            "crashes during creation",
            usize::from(!is_open && !self.was_opened),
        );
        count(
            "crashes during recovery",
            usize::from(!is_open && self.was_opened),
        );
        count(
            "crashes that lost unconfirmed records",
            usize::from(lost > 0),
        );
        count("confirmations", confirmed);
        count("redeliveries", redelivered);
        self.was_opened |= is_open;

        let delayed_outputs = self.check_delayed(&broker, &mut count)?;
        self.check_groups(&inputs, &delayed_outputs, count)?;
        let _ = broker.close_timeout(Duration::ZERO);
        Ok(())
    }

    /// Reads both topics, and checks the order and the contents of their records.
    fn check_logs(&mut self, inputs: &Topic<Value>, outputs: &Topic<Value>) -> anyhow::Result<()> {
        let mut sequences = HashMap::new();
        read_again(inputs, &mut self.inputs, |record| {
            let id @ Id {
                run,
                publisher,
                partition,
                sequence,
            } = record.0;
            ensure!(
                partition == record.partition() as usize,
                "{id:?} is in another partition"
            );
            ensure!(*record == id.value(), "{id:?} has the wrong payload");
            let next = sequences.entry((run, publisher, partition)).or_insert(0);
            ensure!(sequence == *next, "found {id:?} instead of sequence {next}");
            *next += 1;
            Ok(())
        })?;
        let inputs: HashSet<_> = self.inputs.iter().flatten().collect();
        read_again(outputs, &mut self.outputs, |record| {
            ensure!(
                inputs.contains(&record.0),
                "{:?} has an output, but is lost",
                record.0
            );
            Ok(())
        })
    }

    /// Checks that each delayed record enters the log exactly once. Returns the inputs for which the
    /// stage has published one.
    fn check_delayed(
        &mut self,
        broker: &Broker,
        mut count: impl FnMut(&'static str, usize),
    ) -> anyhow::Result<HashSet<Id>> {
        let stored = stored_topics(broker)?;
        let stored = stored.iter().find(|topic| topic.name == "delayed");
        let waiting = stored.map_or(0, |topic| topic.delayed);
        let published = stored.map_or(0, |topic| topic.partitions.iter().map(|p| p.end).sum());
        count("delayed records that were waiting", waiting as usize);
        count("delayed records that were published", published as usize);

        let topic = Delayer::declare(broker, 64, 0)?.topic;
        broker.drain(WATCHDOG)?;
        let len: u64 = topic.stats().partitions.iter().map(|p| p.end).sum();
        ensure!(len == waiting + published, "a count is wrong");
        let records = take(&mut topic.consumer(GroupConfig::earliest())?, len as usize);

        let mut serials = HashSet::new();
        for &(serial, _) in &records {
            ensure!(serials.insert(serial), "{serial:?} is published twice");
        }
        if let Some(lost) = self.delayed.difference(&serials).next() {
            anyhow::bail!("the delayed record {lost:?} is lost");
        }

        self.delayed = serials;
        Ok(records.iter().filter_map(|&(_, input)| input).collect())
    }

    /// Checks that each group has handled every record below the offset at which it resumes.
    fn check_groups(
        &mut self,
        inputs: &Topic<Value>,
        delayed_outputs: &HashSet<Id>,
        mut count: impl FnMut(&'static str, usize),
    ) -> anyhow::Result<()> {
        // `Late` is certain to be stored only if a record that followed its creation is.
        let ends = self.inputs.each_ref().map(|ids| ids.len() as u64);
        self.late_start = (self.late_start.take())
            .filter(|starts| starts.iter().zip(ends).any(|(&start, end)| start < end))
            .map(|starts| {
                starts
                    .iter()
                    .zip(ends)
                    .map(|(&start, end)| start.min(end))
                    .collect()
            });

        let outputs: HashSet<_> = self.outputs.iter().flatten().collect();
        for (group_id, name) in [
            (GroupId::Ordered, "committed records in partition order"),
            (GroupId::Shared, "committed records in shared order"),
            (GroupId::Stage, "committed records of the stage"),
            (GroupId::Late, "committed records of the late group"),
        ] {
            let starts = match (group_id, &self.late_start) {
                (GroupId::Late, Some(starts)) => starts.clone(),
                (GroupId::Late, None) => {
                    count(name, 0);
                    continue;
                }
                _ => vec![0; PARTITIONS],
            };
            let (group, mut dead) = (group_id.declare(inputs)?, HashSet::new());
            for dead_letter in group.dead_letters(None, usize::MAX).unwrap() {
                let position = dead_letter.position();
                let id = self.inputs[position.partition as usize].get(position.offset as usize);
                let id =
                    id.filter(|id| id.is_rejected() && dead_letter.payload() == Some(&id.value()));
                dead.insert(*id.with_context(|| format!("wrong dead letter: {dead_letter}"))?);
            }
            count("restored dead letters", dead.len());

            for (partition, stats) in group.stats().partitions.iter().enumerate() {
                let (ids, committed) = (&self.inputs[partition], stats.committed as usize);
                let before = self
                    .committed
                    .insert((group_id, partition), committed)
                    .unwrap_or(0);
                let valid = before..=ids.len();
                ensure!(
                    valid.contains(&committed),
                    "{group_id:?} is at {committed}, not {valid:?}"
                );
                let start = starts[partition] as usize;
                count(name, committed.saturating_sub(before.max(start)));
                for &id in ids[..committed].iter().skip(start) {
                    let is_done = match (group_id, id.is_rejected()) {
                        (GroupId::Ordered | GroupId::Shared, true) => dead.contains(&id),
                        (GroupId::Stage, true) => true,
                        (GroupId::Stage, false) => {
                            outputs.contains(&id) && delayed_outputs.contains(&id)
                        }
                        _ => self.received.contains(&(group_id, id)),
                    };
                    ensure!(is_done, "{group_id:?} has skipped {id:?}");
                }
            }
        }
        Ok(())
    }
}

/// Passes every record of `topic` to `check`. The offsets must have no gaps, and the records in
/// `known` must still be there. The new ones are added to it.
fn read_again(
    topic: &Topic<Value>,
    known: &mut [Vec<Id>; PARTITIONS],
    mut check: impl FnMut(Record<'_, Value>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    let (stats, mut found) = (topic.stats(), <[Vec<Id>; PARTITIONS]>::default());
    while found
        .iter()
        .zip(&stats.partitions)
        .any(|(ids, stats)| ids.len() < stats.end as usize)
    {
        let batch = consumer.recv_timeout(usize::MAX, WATCHDOG)?;
        for record in batch.iter() {
            let ids = &mut found[record.partition() as usize];
            ensure!(
                record.offset() == ids.len() as u64,
                "a gap before {}",
                record.position()
            );
            ids.push(record.0);
            check(record)?;
        }
        batch.ack()?;
    }
    let is_extension = found
        .iter()
        .zip(&*known)
        .all(|(found, known)| found.starts_with(known));
    ensure!(
        is_extension,
        "a record of {} that survived an earlier crash is lost",
        topic.name()
    );
    *known = found;
    Ok(())
}

/// Calls `scenario`, which causes `RUNS` crashes, with one seed after another. It stops when there
/// have been as many crashes as `variable` specifies and every situation has occurred.
fn repeat(
    variable: &str,
    default: u32,
    scenario: impl Fn(u64, &mut Coverage) -> anyhow::Result<()>,
) {
    const MAX_EXTRA_CRASHES: u32 = 2000;
    let wanted = env::var(variable).map_or(default, |count| count.parse().unwrap());
    let (mut coverage, mut crashes) = (Coverage::new(), 0);
    while crashes < wanted || coverage.values().any(|&count| count == 0) {
        assert!(
            crashes < wanted + MAX_EXTRA_CRASHES,
            "a situation never occurs: {coverage:#?}"
        );
        let seed = u64::from(crashes / RUNS);
        scenario(seed, &mut coverage).unwrap_or_else(|error| panic!("seed {seed}: {error:#}"));
        crashes += RUNS;
    }
    println!("{crashes} crashes: {coverage:#?}");
}

/// Runs the workload until a sync fails, without restarting the machine afterwards.
fn run_until_failed_sync(
    disk: &SimulatedDisk,
    run: u32,
    rng: &mut Rng,
    sender: mpsc::Sender<Event>,
) -> anyhow::Result<()> {
    // The next run can reuse the offsets that are not confirmed, before the checker sees them.
    let report = Arc::new(move |event| {
        if matches!(
            event,
            Event::Confirmed(..) | Event::Received(..) | Event::DelaysConfirmed(..)
        ) {
            _ = sender.send(event);
        }
    });

    disk.fail_sync_after(rng.u64(..20));
    let error = run_workload(disk.storage(), run, rng.u64(..), report);
    ensure!(
        error.to_string().contains("failed a sync"),
        "run {run} has failed: {error}"
    );
    Ok(())
}

/// Cuts the power `RUNS` times, sometimes after a failed sync.
fn cut_power(seed: u64, coverage: &mut Coverage) -> anyhow::Result<()> {
    let (mut rng, mut checker) = (Rng::with_seed(seed), Checker::default());
    let mut disk = SimulatedDisk::new(seed);
    for run in 0..RUNS {
        let (sender, events) = mpsc::channel();
        let has_failed_sync = rng.u32(..4) == 0;
        if has_failed_sync {
            run_until_failed_sync(&disk, RUNS + run, &mut rng, sender.clone())?;
        }
        *coverage.entry("failed syncs").or_default() += usize::from(has_failed_sync);

        let max_operations = [4, 30, 200, 200][rng.usize(..4)];
        disk.cut_power_after(rng.u64(..max_operations));
        let report = Arc::new(move |event| _ = sender.send(event));
        let error = run_workload(disk.storage(), run, rng.u64(..), report);
        ensure!(
            error.to_string().contains("has no power"),
            "run {run} has failed: {error}"
        );
        // Every restart of a disk has the same contents.
        let (copy, events) = (disk.restart().storage(), Vec::from_iter(events.try_iter()));
        checker
            .check(copy, &events, coverage)
            .with_context(|| format!("run {run}"))?;
        disk = disk.restart();
    }
    Ok(())
}

// A-E1, B-E1
#[test]
fn power_failures_lose_nothing_confirmed() {
    repeat("RINGLOG_POWER_FAILURES", 40, cut_power);
}

/// Takes `count` backups while the workload runs. Returns each with the events that preceded it,
/// and also returns the later events.
fn back_up_during_a_run(seed: u64, count: usize) -> (Vec<(TempDir, Vec<Event>)>, Vec<Event>) {
    let disk = SimulatedDisk::new(seed);
    let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new()).unwrap();
    let (sender, events) = mpsc::channel();
    let report: Report = Arc::new(move |event| _ = sender.send(event));

    let backups = thread::scope(|scope| {
        scope.spawn(|| publish_and_consume(&broker, 0, Rng::with_seed(seed), &report));

        let take_backup = |_| {
            let mut earlier = Vec::from_iter(events.try_iter());
            earlier.extend((0..50).map(|_| events.recv_timeout(WATCHDOG).unwrap()));

            let directory = tempfile::tempdir()?;
            broker.backup(&directory, |_| {})?;
            Ok((directory, earlier))
        };
        let backups: anyhow::Result<_> = (0..count).map(take_backup).collect();

        disk.cut_power();
        backups
    });

    let _ = broker.close_timeout(Duration::ZERO);
    (backups.unwrap(), events.try_iter().collect())
}

#[test]
fn backups_of_a_running_broker_are_consistent() -> anyhow::Result<()> {
    const BACKUPS_PER_RUN: usize = 2;
    let count: usize = env::var("RINGLOG_BACKUPS").map_or(4, |count| count.parse().unwrap());

    for seed in 0..count.div_ceil(BACKUPS_PER_RUN) as u64 {
        let (backups, later) = back_up_during_a_run(seed, BACKUPS_PER_RUN);

        // A backup can have the acknowledgement of a record that was received during the call.
        let mut checker = Checker::default();
        for event in backups.iter().flat_map(|(_, events)| events).chain(&later) {
            if let Event::Received(group, id, _) = *event {
                checker.received.insert((group, id));
            }
        }

        for (directory, events) in &backups {
            Directory::open(directory)?.verify(|_| {})?;
            let checked =
                checker.check(StorageConfig::new(directory), events, &mut Coverage::new());
            checked.with_context(|| format!("seed {seed}"))?;
        }
    }
    Ok(())
}

/// Confirms records on a disk that ignores its syncs, cuts the power, and runs the checker.
fn confirm_without_syncs(seed: u64) -> anyhow::Result<()> {
    let disk = SimulatedDisk::new(seed);
    let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new())?;
    let [inputs, _outputs] = declare_topics(&broker, 16)?;
    inputs.flush()?;

    disk.ignore_syncs();
    let (sender, events) = mpsc::channel();
    let report: Report = Arc::new(move |event| _ = sender.send(event));
    publish(&inputs, 0, 0, 1, Rng::with_seed(seed), &report)?;

    let copy = disk.restart().storage();
    let _ = broker.close_timeout(Duration::ZERO);

    let events = Vec::from_iter(events.try_iter());
    Checker::default().check(copy, &events, &mut Coverage::new())
}

#[test]
fn checker_detects_a_disk_that_ignores_syncs() {
    // The seed alone decides how much of the unsynced data survives. One seed in five keeps
    // nothing. The others can keep everything, or leave a file that is too damaged to open.
    let mut errors = (0..50).filter_map(|seed| confirm_without_syncs(seed).err());
    assert!(errors.any(|error| format!("{error:#}").contains(LOST_CONFIRMED)));
}

#[cfg(unix)]
mod kill {
    use std::io::{BufRead, BufReader, Write};
    use std::os::unix::process::ExitStatusExt;
    use std::path::{Path, PathBuf};
    use std::process::{self, Stdio};
    use std::time::Instant;
    use std::{fs, io, panic};

    use super::super::{child_argument, child_command};
    use super::*;

    const SIGKILL: i32 = 9;
    /// Separates the events from the output of the test harness.
    const PREFIX: &str = "event: ";

    // A-E1, B-E1, R6
    #[test]
    fn kills_lose_nothing_confirmed() {
        if let Some(argument) = child_argument() {
            run_child(argument);
        }
        repeat("RINGLOG_KILLS", 16, |seed, coverage| {
            let (mut rng, mut checker) = (Rng::with_seed(seed), Checker::default());
            let parent = tempfile::tempdir()?;
            let directory = parent.path().join("data");
            let mut open_time = Duration::from_millis(5);
            for run in 0..RUNS {
                let events = run_and_kill(&directory, run, &mut rng, &mut open_time)?;
                let copy = tempfile::tempdir()?;
                // The child may have been killed before it created the directory.
                for entry in fs::read_dir(&directory).into_iter().flatten() {
                    let entry = entry?;
                    fs::copy(entry.path(), copy.path().join(entry.file_name()))?;
                }
                let result = checker.check(StorageConfig::new(&copy), &events, coverage);
                result.with_context(|| format!("run {run}"))?;
            }
            Ok(())
        });
    }

    fn run_child((directory, run, seed): (PathBuf, u32, u64)) -> ! {
        // A panic on any thread ends the child. This includes a write after the parent has exited.
        panic::set_hook(Box::new(|info| {
            _ = writeln!(io::stderr(), "{info}");
            process::exit(1);
        }));
        let report = |event| {
            // One short write to a pipe is atomic, so the kill cannot leave half of a line.
            let line = format!("{PREFIX}{}\n", serde_json::to_string(&event).unwrap());
            io::stdout().write_all(line.as_bytes()).unwrap();
        };
        panic!(
            "{}",
            run_workload(StorageConfig::new(directory), run, seed, Arc::new(report))
        );
    }

    /// Kills a child a random time after a random event, and returns all of its events. `open_time`
    /// is how long the last complete open took.
    fn run_and_kill(
        directory: &Path,
        run: u32,
        rng: &mut Rng,
        open_time: &mut Duration,
    ) -> anyhow::Result<Vec<Event>> {
        let mut command = child_command((directory, run, rng.u64(..)));
        let mut child = command.stdout(Stdio::piped()).spawn()?;
        let lines = BufReader::new(child.stdout.take().unwrap())
            .lines()
            .map(Result::unwrap);
        let mut pipe = lines
            .filter_map(|line| Some(serde_json::from_str(line.split_once(PREFIX)?.1).unwrap()));

        let mut events = Vec::from_iter(pipe.next());
        let opening = Instant::now();
        let max_delay = if rng.u32(..3) == 0 {
            *open_time
        } else {
            events.extend(pipe.next());
            *open_time = opening.elapsed();
            events.extend(pipe.by_ref().take(rng.usize(..500)));
            Duration::from_millis(2)
        };
        // The delay only varies the moment of the kill. The checks hold for every moment.
        thread::sleep(max_delay.mul_f64(rng.f64()));
        child.kill()?;
        let status = child.wait()?;
        ensure!(
            status.signal() == Some(SIGKILL),
            "the child of run {run} has ended: {status}"
        );
        events.extend(pipe);
        Ok(events)
    }
}
