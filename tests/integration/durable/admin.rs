//! The admin API on durable topics, while their program runs and after it has stopped.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::{Arc, Barrier, Mutex, mpsc};
use std::time::{Duration, SystemTime};

use ringlog::admin::{Admin, BackendKind, Health, Payload};
use ringlog::codec::{Codec, CodecError, Json, MessagePack, Postcard, RawBytes};
use ringlog::config::BrokerConfig;
use ringlog::durable::{Directory, StorageConfig};
use ringlog::error::StorageErrorKind;
use ringlog::message::Message;
use ringlog::stats::BrokerState;
use ringlog::store::MemoryOffsetStore;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::{ManualClock, Timestamp};
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, Position, Record,
    RetryPolicy, StartAt, Topic, TopicConfig,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::failures::{Checked, accept};
use super::{DATA_FILE, config, find_all, noise, simulator_on, storage_kind, store};
use crate::support::*;

const HOUR: Duration = secs(3600);
const GROUPS: [(&str, DeliveryOrder); 3] = [
    ("partition", DeliveryOrder::Partition),
    ("key", DeliveryOrder::Key),
    ("shared", DeliveryOrder::Shared),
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
            self.simulator
                .broker()
                .close_timeout(Duration::ZERO)
                .unwrap();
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
            let stage = GroupConfig::earliest().after([name]).order_only();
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
#[cfg_attr(windows, ignore = "accesses a locked data file")]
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
                }

                // In partition order, the key of a failed record is not stored.
                let mut retries = admin.retries("t", name, position(0, 0), 100)?;
                retries.extend(admin.retries("t", name, position(0, 4), 2)?);
                if group.order == DeliveryOrder::Partition {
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

            // Only the program has the key function.
            let mut topic = admin.topic("t")?;
            let mut page = admin.records("t", 1, Some(2), 7)?;
            topic.has_keys = false;
            page.records.iter_mut().for_each(|record| record.key = None);
            Ok((topic, page, groups))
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
    assert_eq!(overview.problems, []);
    assert_eq!(overview.topics[0].backend, BackendKind::Disk);
    assert_eq!(
        Vec::from_iter(overview.groups.iter().map(|g| (&*g.name, g.health))),
        [("behind", Health::Stopped), ("done", Health::Idle)]
    );
    for group in &overview.groups {
        assert_eq!(group.stall_cause, None);
        assert!(group.reason.contains("program is not running"));
    }

    let reason = "needs a running broker";
    assert_refused(admin.diagnose("t", "done", 0), reason);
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
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn plan_on_a_directory_has_the_counters_of_the_seek_after_a_restart() -> TestResult {
    let stopped = Sample::with_failures()?.stop(Stop::Close)?;

    for to in [StartAt::Earliest, StartAt::Latest, StartAt::LastN(7)] {
        let directory = copy_of(&stopped);
        let admin = Admin::open(&directory)?;
        let running = Sample::open(copy_of(&stopped))?;

        for ((name, _), group) in GROUPS.into_iter().zip(&running.groups) {
            let plan = admin.plan_seek("t", name, None, to)?;
            assert_eq!(admin.apply_seek("t", name, &plan)?, plan);

            group.seek_all(to)?;
            let counters = group.stats().counters;
            assert_eq!(
                (counters.skipped, counters.replayed),
                (plan.skipped, plan.replayed)
            );
        }
    }
    Ok(())
}

#[test]
fn outdated_plan_changes_no_byte_of_a_directory() -> TestResult {
    let directory = Sample::with_failures()?.stop(Stop::Close)?;
    let admin = Admin::open(&directory)?;
    let plan = admin.plan_seek("t", "key", None, StartAt::Latest)?;
    admin.seek("t", "key", Some(1), StartAt::Earliest)?;

    let before = files(&directory);
    let error = admin.apply_seek("t", "key", &plan).unwrap_err();
    assert!(matches!(
        error,
        Error::OutdatedSeekPlan { partition: 1, .. }
    ));

    drop(admin);
    assert!(files(&directory) == before);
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
    TopicConfig::new().durable_with(RawBytes)
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn transaction_that_was_rolled_back_is_a_problem() -> TestResult {
    let program = Program::new()?;
    let topic = program.topic(bytes_config())?;
    topic.confirm(topic.publish(noise(0, 10))?)?;
    topic.confirm(topic.publish(noise(1, 40_000))?)?;

    let directory = copy_of(&program.directory);
    damage(&directory, &noise(1, 32));

    let overview = Admin::open(&directory)?.overview()?;
    assert_eq!(overview.topics[0].published, 1);
    assert!(overview.problems[0].message.contains("last transaction"));
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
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

/// What a group does in the next run of its program.
#[derive(Debug, PartialEq)]
struct Future {
    group: String,
    /// The position, the attempt and the gap of each delivery.
    deliveries: Vec<(Position, u32, u64)>,
    dead_letters: u64,
}

/// Receives and acknowledges every record that a group can deliver.
fn deliveries(
    group: &Group<u64>,
    simulator: &Simulator,
) -> Result<Vec<(Position, u32, u64)>, Error> {
    let (sender, receiver) = mpsc::channel();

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
    let sample = Sample::open(directory)?;
    let simulator = &sample.program.simulator;
    simulator.advance(HOUR * 2);

    let mut futures = Vec::new();
    for group in &sample.groups {
        futures.push(Future {
            group: group.name().into(),
            deliveries: deliveries(group, simulator)?,
            dead_letters: group.stats().dead_letters,
        });
    }
    Ok(futures)
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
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

    let closed = Sample::with_failures()?.stop(Stop::Close)?;
    let crashed = Sample::with_failures()?.stop(Stop::Crash)?;

    for (crashes, original, seeks) in [(0, closed, &seeks[..]), (1, crashed, &seeks[..4])] {
        for &(partition, to) in seeks {
            let seek_all = |admin: Admin| {
                GROUPS.map(|(group, _)| admin.seek("t", group, partition, to).unwrap())
            };

            let running = Sample::open(copy_of(&original))?;
            let expected = seek_all(running.program.admin());
            let reference = running.stop(Stop::Close)?;

            let offline = copy_of(&original);
            assert_eq!(seek_all(Admin::open(&offline)?), expected);

            let actual = futures(offline)?;
            assert_eq!(actual, futures(reference)?, "{crashes} crashes, {to:?}");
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
#[cfg_attr(windows, ignore = "accesses a locked data file")]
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

    let salvaged = tempfile::tempdir().unwrap();
    _ = Directory::salvage(&directory, &salvaged, |_| {})?;
    let result = Admin::open(&salvaged)?.seek("t", "store", None, StartAt::Latest);
    assert_refused(result, "offset store");
    Ok(())
}

#[test]
fn stored_bytes_become_readable_whatever_they_are() {
    let nested = |start: &[u8], levels, end: &[u8]| [&start.repeat(levels), end].concat();
    let wide = rmp(&(1_u128 << 64));

    let as_json: [(&str, &[u8], Value); 12] = [
        (
            "json",
            br#"[-18446744073709551616, 1e30, "\" 18446744073709551616 \\", 18446744073709551615]"#,
            json!([
                "-18446744073709551616",
                1e30,
                "\" 18446744073709551616 \\",
                u64::MAX
            ]),
        ),
        (
            "json",
            b" {\"a\": [1, 0.5, null]} ",
            json!({"a": [1, 0.5, null]}),
        ),
        ("raw", "h\u{e9}".as_bytes(), json!("h\u{e9}")),
        (
            "msgpack",
            &rmp(&(0.1_f32, -7, "a\"", ((), true))),
            json!([0.1, -7, "a\"", [null, true]]),
        ),
        (
            "msgpack",
            &rmp(&[f64::NAN, f64::NEG_INFINITY]),
            json!(["NaN", "-inf"]),
        ),
        (
            "msgpack",
            &rmp(&BTreeMap::from([(1, 2), (3, 4)])),
            json!({"1": 2, "3": 4}),
        ),
        (
            "msgpack",
            &rmp(&BTreeMap::from([((1, "a"), 2)])),
            json!({"[1,\"a\"]": 2}),
        ),
        (
            "msgpack",
            &wide,
            json!("0x00000000000000010000000000000000"),
        ),
        ("msgpack", b"\xc4\x02\x00\xff", json!("0x00ff")),
        ("msgpack", b"\xd5\x05\x00\xff", json!([5, "0x00ff"])),
        ("msgpack", b"\xa1\xff", json!("0xff")),
        ("msgpack", b"\x92\x80\x90", json!([{}, []])),
    ];
    for (codec, bytes, json) in as_json {
        assert_eq!(Payload::from_stored(codec, bytes), Payload::Json(json));
    }

    let as_bytes: [(&str, &[u8]); 12] = [
        ("msgpack", &nested(b"\x91", 100, b"\x90")),
        ("postcard", b"\x01"),
        ("raw", b"\xff"),
        ("json", b"1 2"),
        ("json", &nested(b"[", 100_000, b"")),
        ("msgpack", b""),
        ("msgpack", b"\x01\x02"),
        ("msgpack", b"\x01\xc0"),
        // These claim four billion elements or bytes.
        ("msgpack", b"\xdd\xff\xff\xff\xff\x01"),
        ("msgpack", b"\xc6\xff\xff\xff\xff\x01"),
        ("msgpack", &nested(b"\x91", 100_000, b"\x01")),
        ("msgpack", &nested(b"\x81", 100_000, b"\x01")),
    ];
    for (codec, bytes) in as_bytes {
        let Payload::Bytes { hex, len, .. } = Payload::from_stored(codec, bytes) else {
            panic!("{codec} has accepted {bytes:?}");
        };
        assert_eq!(len, bytes.len() as u64);
        assert_eq!(hex.len(), Payload::MAX_LEN.min(2 * bytes.len()));
    }

    let long = "\u{e9}".repeat(Payload::MAX_LEN);
    let as_text: [(&str, &[u8]); 6] = [
        ("raw", long.as_bytes()),
        ("json", &json!(long).to_string().into_bytes()),
        ("json", br#"{"\u0024serde_json::private::RawValue":"[1]"}"#),
        ("msgpack", &rmp(&vec![0_u8; 100_000])),
        ("msgpack", &rmp(&BTreeMap::from([(&*long, 1)]))),
        // The quotes of a key within a key double at each level.
        ("msgpack", &nested(b"\x81", 90, &[1; 91])),
    ];
    for (codec, bytes) in as_text {
        let Payload::Truncated(text) = Payload::from_stored(codec, bytes) else {
            panic!("{codec} has not truncated {bytes:?}");
        };
        assert!(text.len() <= Payload::MAX_LEN && !text.contains('\u{fffd}'));
    }
}

/// Encodes a value as the default codec does.
fn rmp(value: &impl serde::Serialize) -> Vec<u8> {
    #[derive(serde::Serialize)]
    #[serde(transparent)]
    struct WriteOnly<T>(T);

    impl<'de, T> serde::Deserialize<'de> for WriteOnly<T> {
        fn deserialize<D: serde::Deserializer<'de>>(_: D) -> Result<Self, D::Error> {
            unreachable!("the value is only encoded")
        }
    }

    let mut bytes = Vec::new();
    MessagePack.encode(&WriteOnly(value), &mut bytes).unwrap();
    bytes
}

fn payloads(admin: &Admin) -> Result<Vec<Payload>, Error> {
    let page = admin.records("t", 0, Some(0), 100)?;

    Ok(page.records.into_iter().map(|r| r.payload).collect())
}

/// Returns how a message looks as a record and as a dead letter: before it is stored, afterwards,
/// and once the program has stopped.
fn appearances(config: TopicConfig<Message<Vec<u32>>>) -> Result<(Value, Vec<Payload>), Error> {
    let program = Program::new()?;
    let admin = program.admin();
    let topic = program.topic(config)?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;

    let message = topic
        .message(vec![7, 8])
        .with_key("k")
        .with_header("a", "b");
    let whole = serde_json::to_value(&message).unwrap();
    let dead_letter = |admin: &Admin| {
        let mut page = admin.dead_letters("t", "g", None, 1)?;
        Ok::<_, Error>(page.remove(0).payload)
    };

    // The simulator runs the writer only during a flush.
    topic.publish(message)?;
    let mut all = payloads(&admin)?;
    assert_eq!(admin.overview()?.storage.unwrap().unconfirmed, 1);
    topic.flush()?;
    all.extend(payloads(&admin)?);

    consumer
        .try_recv(1)
        .unwrap()
        .nack(Failure::reject("invalid"))?;
    all.push(dead_letter(&admin)?);
    topic.flush()?;
    all.push(dead_letter(&admin)?);

    let directory = program.stop(Stop::Close);
    let admin = Admin::open(&directory)?;
    all.extend(payloads(&admin)?);
    all.push(dead_letter(&admin)?);
    Ok((whole, all))
}

#[test]
fn value_looks_the_same_wherever_it_is() -> TestResult {
    let config = || TopicConfig::<Message<Vec<u32>>>::new().manual_confirm();

    for config in [config().durable(), config().durable_with(Json)] {
        let (whole, all) = appearances(config)?;
        assert_eq!(all, vec![Payload::Json(whole); 6]);
    }

    let (_, all) = appearances(config().durable_with(Postcard))?;
    assert!(matches!(all[0], Payload::Bytes { .. }));
    assert_eq!(all, vec![all[0].clone(); 6]);

    // A stopped program has no formatter.
    let (whole, all) = appearances(config().durable().format_with(|m| m.payload().len()))?;
    assert_eq!(all[..4], vec![Payload::Json(json!(2)); 4]);
    assert_eq!(all[4..], vec![Payload::Json(whole); 2]);
    Ok(())
}

/// JSON that notes each value that it decodes, and cannot decode 13.
#[derive(Clone, Default)]
struct Watched(Arc<Mutex<Vec<u64>>>);

impl Watched {
    fn take_decoded(&self) -> Vec<u64> {
        std::mem::take(&mut self.0.lock().unwrap())
    }
}

impl Codec<u64> for Watched {
    fn name(&self) -> &str {
        "json"
    }

    fn encode(&self, value: &u64, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        Json.encode(value, buffer)
    }

    // Only the calls of the admin API are watched.
    fn verify(&self, _: &[u8]) -> Result<(), CodecError> {
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
        let value = Json.decode(bytes)?;
        self.0.lock().unwrap().push(value);

        if value == 13 {
            return Err("unlucky".into());
        }
        Ok(value)
    }
}

fn json_values(values: impl IntoIterator<Item = Value>) -> Vec<Payload> {
    values.into_iter().map(Payload::Json).collect()
}

#[test]
fn stored_record_is_decoded_only_for_a_formatter() -> TestResult {
    let codec = Watched::default();
    let config = || config().durable_with(codec.clone());

    let program = Program::new()?;
    store(&program.topic(config())?, [12, 13, 14]);
    let expected = json_values([json!(12), json!(13), json!(14)]);
    assert_eq!(payloads(&program.admin())?, expected);
    assert!(codec.take_decoded().is_empty());

    let program = Program::open(program.stop(Stop::Close))?;
    program.topic(config().format_with(|&value| [value]))?;
    let expected = json_values([json!([12]), json!(13), json!([14])]);
    assert_eq!(payloads(&program.admin())?, expected);
    Ok(())
}

/// Reads a partition in pages. Returns the offsets of the records, and whether each has a value.
fn walk(admin: &Admin, limit: usize) -> Result<Vec<(u64, bool)>, Error> {
    let mut records = Vec::new();
    let mut next = 0;

    loop {
        let page = admin.records("t", 0, Some(next), limit)?;
        assert!(page.records.len() <= limit && page.next > next);

        for record in page.records {
            let has_value = !matches!(record.payload, Payload::Unavailable(_));
            records.push((record.position.offset, has_value));
        }

        next = page.next;
        if next == page.retained.end {
            return Ok(records);
        }
    }
}

fn with_values(offsets: std::ops::Range<u64>) -> Vec<(u64, bool)> {
    offsets.map(|offset| (offset, true)).collect()
}

#[test]
fn pages_span_the_chunks_and_the_ring() -> TestResult {
    for capacity in [1, 2, 3, 64] {
        let program = Program::new()?;
        let topic = program.topic(config().capacity(capacity))?;
        for value in 0..9 {
            topic.publish(value)?;
            if value % 3 == 1 {
                topic.flush()?;
            }
        }

        let check = |admin: &Admin| {
            let expected = json_values((0..9).map(Value::from));
            assert_eq!(payloads(admin)?, expected);
            assert_eq!(
                admin.records("t", 0, None, 2)?.records[0].position.offset,
                7
            );

            for limit in [1, 2, 4] {
                assert_eq!(walk(admin, limit)?, with_values(0..9));
            }
            Ok::<_, Error>(())
        };

        check(&program.admin())?;
        let directory = program.stop(Stop::Close);
        check(&Admin::open(&directory)?)?;
    }
    Ok(())
}

#[test]
fn page_leaves_out_the_expired_records_of_a_chunk() -> TestResult {
    let now = Timestamp::from(SystemTime::now());
    let clock = ManualClock::new();
    clock.advance_to(now.saturating_sub(HOUR * 30));

    let directory = tempfile::tempdir().unwrap();
    let broker_config = BrokerConfig::new().clock(clock.clone());
    let broker = Broker::open_with_config(StorageConfig::new(&directory), broker_config)?;

    let barrier = Arc::new(Barrier::new(2));
    let pause = {
        let barrier = barrier.clone();
        move |_| {
            barrier.wait();
            barrier.wait();
            Ok(())
        }
    };
    let delayed = broker.create_topic("delayed", config().durable_with(Checked(accept, pause)))?;
    let topic = broker.create_topic("t", config().durable_with(Json).max_age(HOUR * 24))?;
    store(&topic, [0]);

    // The writer is busy decoding a due record, so the other two records share a chunk.
    delayed.publish_after(0, Duration::ZERO)?;
    clock.advance(secs(1));
    barrier.wait();
    topic.publish(1)?;
    clock.advance(HOUR * 20);
    topic.publish(2)?;
    barrier.wait();
    broker.close()?;

    let program = Program::open(copy_of(&directory))?;
    let simulator = &program.simulator;
    simulator.advance(now.saturating_duration_since(Timestamp::ZERO));
    program.topic(config().durable_with(Json))?;

    for admin in [program.admin(), Admin::open(&directory)?] {
        assert_eq!(admin.topic("t")?.partitions[0], 1..3);
        assert_eq!(walk(&admin, 1)?, with_values(2..3));
    }
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn pages_continue_after_a_chunk_that_is_damaged_or_lost() -> TestResult {
    let program = Program::new()?;
    let topic = program.topic(bytes_config())?;
    for first in [0, 3, 6] {
        topic.publish_batch(&mut (first..first + 3).map(|seed| noise(seed, 5000)).collect())?;
        topic.flush()?;
    }
    let expected = [with_values(0..3), vec![(3, false)], with_values(6..9)].concat();

    // The cache must not have the chunk.
    let directory = program.stop(Stop::Close);
    let storage = StorageConfig::new(&directory).cache_bytes(0);
    let simulator = Simulator::open(1, storage, BrokerConfig::new())?;
    simulator.broker().create_topic("t", bytes_config())?;

    damage(&directory, &noise(4, 32));
    assert_eq!(walk(&Admin::new(simulator.broker()), 2)?, expected);

    let salvaged = tempfile::tempdir().unwrap();
    _ = Directory::salvage(copy_of(&directory), &salvaged, |_| {})?;
    assert_eq!(walk(&Admin::open(&salvaged)?, 2)?, expected);

    let program = Program::open(salvaged)?;
    program.topic(bytes_config())?;
    assert_eq!(walk(&program.admin(), 100)?, expected);
    Ok(())
}

#[test]
fn ring_can_be_read_after_the_disk_has_failed() -> TestResult {
    let disk = SimulatedDisk::new(0);
    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config().capacity(4))?;
    for value in 0..8 {
        store(&topic, [value]);
    }

    disk.fail_with(ErrorKind::StorageFull);
    topic.publish_batch(&mut vec![8, 9])?;
    assert_eq!(storage_kind(topic.flush()), StorageErrorKind::DiskFull);

    let admin = Admin::new(simulator.broker());
    let expected = [vec![(0, false)], with_values(6..10)].concat();
    assert_eq!(walk(&admin, 3)?, expected);
    Ok(())
}
