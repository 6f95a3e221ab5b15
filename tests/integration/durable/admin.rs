//! The admin API on durable topics, while their program runs and after it has stopped.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use ringlog::admin::{Admin, BackendKind, Health, Payload};
use ringlog::config::BrokerConfig;
use ringlog::durable::{Directory, StorageConfig};
use ringlog::stats::{BrokerState, Limit};
use ringlog::store::MemoryOffsetStore;
use ringlog::testing::Simulator;
use ringlog::time::Timestamp;
use ringlog::{
    Error, Failure, Group, GroupConfig, Order, Overflow, Position, Record, RetryPolicy, StartAt,
    StorageErrorKind, Topic, TopicConfig,
};
use serde_json::json;
use tempfile::TempDir;

use super::{DATA_FILE, config, find_all, noise, storage_kind, store};
use crate::support::*;

const HOUR: Duration = secs(3600);
const GROUPS: [(&str, Order); 3] = [
    ("partition", Order::Partition),
    ("key", Order::Key),
    ("shared", Order::Shared),
];

/// A broker on a directory of its own.
struct Program {
    simulator: Simulator,
    directory: TempDir,
}

#[derive(Clone, Copy, Debug)]
enum Stop {
    Close,
    Crash,
}

impl Program {
    fn new() -> Result<Self, Error> {
        Self::open(tempfile::tempdir().unwrap())
    }

    fn open(directory: TempDir) -> Result<Self, Error> {
        let storage = StorageConfig::new(&directory);

        Ok(Self {
            simulator: Simulator::open(1, storage, BrokerConfig::new())?,
            directory,
        })
    }

    fn topic<T: Send + Sync + 'static>(&self, config: TopicConfig<T>) -> Result<Topic<T>, Error> {
        self.simulator.broker().create_topic("t", config)
    }

    fn admin(&self) -> Admin {
        Admin::new(self.simulator.broker())
    }

    /// Returns what the program leaves behind.
    fn stop(self, stop: Stop) -> TempDir {
        self.simulator.run_until_idle();

        if let Stop::Close = stop {
            self.simulator.broker().close_timeout(Duration::ZERO);
        }
        copy_of(&self.directory)
    }
}

fn copy_of(directory: &TempDir) -> TempDir {
    let copy = tempfile::tempdir().unwrap();

    fs::copy(
        directory.path().join(DATA_FILE),
        copy.path().join(DATA_FILE),
    )
    .unwrap();
    copy
}

fn files(directory: impl AsRef<Path>) -> BTreeMap<OsString, Vec<u8>> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);

    entries
        .map(|entry| (entry.file_name(), fs::read(entry.path()).unwrap()))
        .collect()
}

fn position(partition: u32, offset: u64) -> Position {
    Position { partition, offset }
}

#[track_caller]
fn assert_refused<T: std::fmt::Debug>(result: Result<T, Error>, reason: &str) {
    let error = result.unwrap_err();

    assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");
    assert!(error.to_string().contains(reason), "{error}");
}

/// A topic with two partitions. It has a group in each order, with a stage, and one other group.
struct Sample {
    program: Program,
    topic: Topic<u64>,
    groups: Vec<Group<u64>>,
}

impl Sample {
    fn declare(program: Program) -> Result<Self, Error> {
        let config = config().capacity(4).partitions(2);
        let topic = program.topic(config.key_with(|value| value % 4))?;

        let mut groups = Vec::new();
        for (name, order) in GROUPS {
            let retry = RetryPolicy::fixed(5, HOUR);
            groups.push(topic.group(name, GroupConfig::earliest().order(order).retry(retry))?);
        }
        for (name, _) in GROUPS {
            let stage = GroupConfig::earliest().after([name]);
            groups.push(topic.group(&format!("after-{name}"), stage)?);
        }
        groups.push(topic.group("other", GroupConfig::earliest())?);

        Ok(Self {
            program,
            topic,
            groups,
        })
    }

    fn open(directory: TempDir) -> Result<Self, Error> {
        Self::declare(Program::open(directory)?)
    }

    /// In each partition, offsets 1 and 8 are rejected, and offsets 3 and 6 wait for a retry.
    fn with_failures() -> Result<Self, Error> {
        let sample = Self::declare(Program::new()?)?;
        let simulator = &sample.program.simulator;

        for value in 0..12 {
            simulator.advance(secs(1));
            sample.topic.publish_to(0, value)?;
            sample.topic.publish_to(1, value + 100)?;
        }
        sample.topic.flush()?;

        for group in &sample.groups[..GROUPS.len()] {
            group.subscribe("m", |record: Record<'_, u64>| match *record % 100 {
                1 | 8 => Err(Failure::reject("invalid")),
                3 | 6 => Err("unavailable".into()),
                _ => Ok(()),
            })?;
        }
        simulator.run_until_idle();
        Ok(sample)
    }

    fn stop(self, stop: Stop) -> Result<TempDir, Error> {
        self.topic.flush()?;

        Ok(self.program.stop(stop))
    }
}

#[test]
fn stopped_directory_shows_what_the_running_broker_showed() -> TestResult {
    for stop in [Stop::Close, Stop::Crash] {
        let sample = Sample::with_failures()?;
        let live = sample.program.admin();

        let read_all = |admin: &Admin| -> Result<_, Error> {
            let mut groups = Vec::new();
            for (name, _) in GROUPS {
                let group = admin.group("t", name)?;
                let totals = &group.summary;
                let partitions = group.partitions.iter();

                let mut dead_letters = admin.dead_letters("t", name, None, 10)?;
                for dead_letter in &mut dead_letters {
                    dead_letter.key = None;
                    dead_letter.payload = Payload::Json(json!(0));
                }

                // In partition order, the key of a failed record is not stored.
                let mut retries = admin.retries("t", name, position(0, 0), 100)?;
                retries.extend(admin.retries("t", name, position(0, 4), 2)?);
                if group.order == Order::Partition {
                    retries.iter_mut().for_each(|retry| retry.key = None);
                }

                groups.push((
                    (group.order, totals.lag, totals.unacked, totals.waiting),
                    (totals.delayed_keys, totals.dead_letters),
                    Vec::from_iter(partitions.map(|p| (p.committed, p.end, p.unacked))),
                    retries,
                    admin.delayed_keys("t", name, 3)?,
                    dead_letters,
                ));
            }
            Ok((admin.topic("t")?, groups))
        };

        let expected = read_all(&live)?;
        let directory = sample.stop(stop)?;
        let before = files(&directory);

        let admin = Admin::open(&directory)?;
        assert_eq!(read_all(&admin)?, expected, "{stop:?}");

        let retries = admin.retries("t", "key", position(0, 0), 1)?;
        let due = Timestamp::ZERO.saturating_add(secs(12) + HOUR);
        assert_eq!(retries[0].position, position(0, 3));
        assert_eq!(retries[0].key.as_deref(), Some("3"));
        assert_eq!(retries[0].error.as_deref(), Some("unavailable"));
        assert_eq!(retries[0].retry_at, Some(due));
        assert_eq!(admin.delayed_keys("t", "key", 1)?[0].waiting, 3);

        admin.overview()?;
        admin.records("t", 0, None, 100)?;
        drop(admin);
        assert!(files(&directory) == before, "{stop:?}");
    }
    Ok(())
}

#[test]
fn stopped_directory_says_that_the_program_is_not_running() -> TestResult {
    let program = Program::new()?;
    let topic = program.topic(config())?;
    store(&topic, 0..3);
    topic.group("done", GroupConfig::latest())?;
    topic.group("behind", GroupConfig::earliest())?;

    let directory = program.stop(Stop::Close);
    let admin = Admin::open(&directory)?;
    let overview = admin.overview()?;

    assert_eq!(overview.state, BrokerState::Stopped);
    assert_eq!(overview.problems, [""; 0]);
    assert_eq!(overview.topics[0].backend, BackendKind::Disk);
    assert_eq!(
        Vec::from_iter(overview.groups.iter().map(|g| (&*g.name, g.health))),
        [("behind", Health::Stalled), ("done", Health::Idle)]
    );
    for group in &overview.groups {
        assert!(group.reason.contains("program is not running"));
    }

    let reason = "needs a running broker";
    assert_refused(admin.diagnose("t", "done", 0), reason);
    assert_refused(admin.pause("t", "done"), reason);
    assert_refused(admin.retry_now("t", "done", position(0, 0)), reason);
    assert_refused(admin.dead_letter_now("t", "done", position(0, 0)), reason);
    assert_refused(admin.redrive("t", "done", &[]), reason);
    assert_refused(admin.delete_dead_letters("t", "done", &[]), reason);

    assert!(matches!(admin.topic("x"), Err(Error::TopicNotFound(_))));
    for name in ["x", "done\0"] {
        let result = admin.dead_letters("t", name, None, 1);
        assert!(matches!(result, Err(Error::GroupNotFound(_))));
    }
    let result = admin.retries("t", "done", position(1, 0), 1);
    assert!(matches!(result, Err(Error::PartitionNotFound(1))));
    Ok(())
}

#[test]
fn open_creates_nothing_and_refuses_a_directory_in_use() -> TestResult {
    let empty = tempfile::tempdir().unwrap();
    for path in [empty.path(), &empty.path().join("missing")] {
        assert_eq!(storage_kind(Admin::open(path)), StorageErrorKind::NotFound);
    }
    assert!(files(&empty).is_empty());

    let program = Program::new()?;
    let result = Admin::open(&program.directory);
    assert_eq!(storage_kind(result), StorageErrorKind::Locked);
    Ok(())
}

fn damage(directory: &TempDir, part: &[u8]) {
    let path = directory.path().join(DATA_FILE);
    let mut bytes = fs::read(&path).unwrap();

    for start in find_all(&bytes, part) {
        bytes[start] ^= 1;
    }
    fs::write(path, bytes).unwrap();
}

fn bytes_config() -> TopicConfig<Vec<u8>> {
    TopicConfig::new().durable_with(ringlog::durable::RawBytes)
}

#[test]
fn transaction_that_was_rolled_back_is_a_problem() -> TestResult {
    let program = Program::new()?;
    let topic = program.topic(bytes_config())?;
    topic.confirm(topic.publish(noise(0, 10))?)?;
    topic.confirm(topic.publish(noise(1, 40_000))?)?;

    let directory = copy_of(&program.directory);
    damage(&directory, &noise(1, 32));

    let overview = Admin::open(&directory)?.overview()?;
    assert_eq!(overview.topics[0].published, 1);
    assert!(overview.problems[0].contains("last transaction"));
    Ok(())
}

#[test]
fn stopped_directory_pages_through_dead_letters_and_makes_a_backup() -> TestResult {
    let directory = Sample::with_failures()?.stop(Stop::Crash)?;
    let target = tempfile::tempdir().unwrap();
    Admin::open(&directory)?.backup(&target, |_| {})?;

    let admin = Admin::open(&target)?;
    let all = admin.dead_letters("t", "shared", None, 10)?;
    assert_eq!(all.len(), 4);
    assert_eq!(admin.dead_letters("t", "shared", None, 1)?, all[..1]);
    assert_eq!(
        admin.dead_letters("t", "shared", Some(all[0].id), 2)?,
        all[1..3]
    );
    assert_eq!(admin.dead_letters("t", "shared", Some(all[3].id), 2)?, []);

    for dead_letter in all {
        let Position { partition, offset } = dead_letter.position;
        let value = u64::from(partition) * 100 + offset;
        assert_eq!(dead_letter.payload, Payload::Json(json!(value)));
    }
    Ok(())
}

/// What a group does in the next runs of its program.
#[derive(Debug, PartialEq)]
struct Future {
    group: String,
    /// The partitions that look for a poison record after one more crash.
    searches: Vec<u32>,
    /// The position, the attempt and the gap of each delivery.
    deliveries: Vec<(Position, u32, u64)>,
    dead_letters: u64,
}

/// Receives and acknowledges every record that a group can deliver.
fn deliveries(
    group: &Group<u64>,
    simulator: &Simulator,
) -> Result<Vec<(Position, u32, u64)>, Error> {
    let (sender, receiver) = std::sync::mpsc::channel();

    group.subscribe("m", move |record: Record<'_, u64>| {
        _ = sender.send((record.position(), record.attempt(), record.gap()));
        Ok::<_, Failure>(())
    })?;
    simulator.run_until_idle();

    let mut deliveries = Vec::from_iter(receiver.try_iter());
    deliveries.sort();
    Ok(deliveries)
}

fn futures(directory: TempDir) -> Result<Vec<Future>, Error> {
    let sample = Sample::open(Sample::open(directory)?.stop(Stop::Crash)?)?;
    let simulator = &sample.program.simulator;
    simulator.advance(HOUR * 2);

    let mut futures = Vec::new();
    for group in &sample.groups {
        let is_searching =
            |&p: &u32| group.diagnose(p).unwrap().limit == Some(Limit::CrashRecovery);

        futures.push(Future {
            group: group.name().into(),
            searches: (0..2).filter(is_searching).collect(),
            deliveries: deliveries(group, simulator)?,
            dead_letters: group.stats().dead_letters,
        });
    }
    Ok(futures)
}

#[test]
fn offline_seek_leaves_what_a_running_seek_and_a_close_leave() -> TestResult {
    let time = Timestamp::ZERO.saturating_add(secs(6));
    let seeks = [
        (None, StartAt::Earliest),
        (None, StartAt::Latest),
        (None, StartAt::Time(time)),
        (Some(0), StartAt::LastN(4)),
        (Some(1), StartAt::Offset(2)),
        (Some(1), StartAt::Offset(99)),
    ];

    for stop in [Stop::Close, Stop::Crash] {
        let original = Sample::with_failures()?.stop(stop)?;

        for (partition, to) in seeks {
            let seek_all = |admin: Admin| {
                GROUPS.map(|(group, _)| admin.seek("t", group, partition, to).unwrap())
            };

            let running = Sample::open(copy_of(&original))?;
            let expected = seek_all(running.program.admin());
            let reference = running.stop(Stop::Close)?;

            let offline = copy_of(&original);
            assert_eq!(seek_all(Admin::open(&offline)?), expected);

            let actual = futures(offline)?;
            assert_eq!(actual, futures(reference)?, "{stop:?}, {to:?}");

            // The first crash is still counted for a group that the seek has not moved.
            let other = actual.last().unwrap();
            assert_eq!(other.searches.is_empty(), matches!(stop, Stop::Close));
        }
    }
    Ok(())
}

#[test]
fn offline_seek_passes_the_records_that_have_expired() -> TestResult {
    let now = Timestamp::from(SystemTime::now());
    let start = |directory, time: Timestamp| -> Result<_, Error> {
        let program = Program::open(directory)?;
        let simulator = &program.simulator;
        simulator.advance(time.saturating_duration_since(simulator.now()));

        let topic = program.topic(config().max_age(HOUR * 24))?;
        let group = topic.group("g", GroupConfig::earliest())?;
        Ok((program, topic, group))
    };

    let earlier = now.saturating_sub(HOUR * 30);
    let (program, topic, _) = start(tempfile::tempdir().unwrap(), earlier)?;
    store(&topic, 0..3);
    program.simulator.advance(HOUR * 20);
    store(&topic, 3..5);
    let original = program.stop(Stop::Close);

    let offline = copy_of(&original);
    let (program, ..) = start(original, now)?;

    for admin in [program.admin(), Admin::open(&offline)?] {
        assert_eq!(admin.topic("t")?.partitions[0], 3..5);
        assert_eq!(admin.group("t", "g")?.summary.lag, 2);

        let positions = admin.seek("t", "g", None, StartAt::Offset(1))?;
        assert_eq!(positions, [position(0, 3)]);
    }

    let mut results = Vec::new();
    for directory in [program.stop(Stop::Close), offline] {
        let (program, _, group) = start(directory, now)?;
        results.push(deliveries(&group, &program.simulator)?);
    }
    assert_eq!(results[0].len(), 2);
    assert_eq!(results[1], results[0]);
    Ok(())
}

#[test]
fn refused_offline_seek_changes_no_byte() -> TestResult {
    let program = Program::new()?;
    let topic = program.topic(config())?;
    let with_store = GroupConfig::new(StartAt::Committed).offset_store(MemoryOffsetStore::new());
    let with_overflow = |overflow| GroupConfig::latest().overflow(overflow);

    topic.group("plain", GroupConfig::earliest())?;
    topic.group("store", with_store)?;
    topic.group("oldest", with_overflow(Overflow::DropOldest(4)))?;
    topic.group("newest", with_overflow(Overflow::DropNewest(4)))?;
    store(&topic, 0..3);

    let directory = program.stop(Stop::Crash);
    let before = files(&directory);
    let admin = Admin::open(&directory)?;
    let seek = |group, to| admin.seek("t", group, None, to);

    assert_refused(seek("plain", StartAt::Committed), "offset store");
    assert_refused(seek("store", StartAt::Latest), "offset store");
    assert_refused(seek("oldest", StartAt::Latest), "running broker");
    assert_refused(seek("newest", StartAt::Latest), "cannot seek");

    let result = admin.seek("t", "plain", Some(1), StartAt::Latest);
    assert!(matches!(result, Err(Error::PartitionNotFound(1))));
    assert!(files(&directory) == before);

    let reader = Directory::open(&directory)?;
    let result = seek("plain", StartAt::Latest);
    assert_eq!(storage_kind(result), StorageErrorKind::Locked);

    drop(reader);
    assert_eq!(seek("plain", StartAt::Latest)?, [position(0, 3)]);
    assert_eq!(admin.group("t", "plain")?.summary.lag, 0);
    Ok(())
}
