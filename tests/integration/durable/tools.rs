//! Inspection, backup, verification, salvage and compaction.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use fastrand::Rng;
use ringlog::admin::{Admin, Payload};
use ringlog::codec::RawBytes;
use ringlog::config::BrokerConfig;
use ringlog::durable::{Directory, Progress, SalvageReport, StorageConfig};
use ringlog::error::StorageErrorKind;
use ringlog::testing::Simulator;
use ringlog::time::Timestamp;
use ringlog::{Broker, Error, Failure, GroupConfig, TopicConfig};
use tempfile::TempDir;

use super::{DATA_FILE, find_all, noise, storage_kind, take};
use crate::support::{TestResult, at, consume, dead_letter_ids};

const RECORDS: u64 = 40;
/// The records in each chunk of the sample.
const CHUNK: u64 = 4;
const COMMITTED: u64 = 10;

fn config() -> TopicConfig<Vec<u8>> {
    TopicConfig::new().durable_with(RawBytes)
}

fn value(offset: u64) -> Vec<u8> {
    noise(offset, [40, 300, 3000][(offset / CHUNK) as usize % 3])
}

fn open(directory: impl AsRef<Path>) -> Result<Simulator, Error> {
    Simulator::open(1, StorageConfig::new(directory), BrokerConfig::new())
}

fn new_directory() -> TempDir {
    tempfile::tempdir().unwrap()
}

fn directory_with(data_file: &[u8]) -> TempDir {
    let directory = new_directory();
    fs::write(directory.path().join(DATA_FILE), data_file).unwrap();
    directory
}

fn files(directory: &TempDir) -> BTreeMap<OsString, Vec<u8>> {
    let entries = fs::read_dir(directory).unwrap().map(Result::unwrap);

    entries
        .map(|file| (file.file_name(), fs::read(file.path()).unwrap()))
        .collect()
}

/// Stores the sample. It also has a topic, a group and a dead letter that have been removed.
fn store_sample(broker: &Broker) -> TestResult {
    let deleted = broker.create_topic("deleted", config())?;
    deleted.confirm(deleted.publish(noise(99, 20_000))?)?;

    let topic = broker.create_topic("t", config().schema("noise", 3))?;
    let deleted_group = topic.group("deleted", GroupConfig::earliest())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    for first in (0..RECORDS).step_by(CHUNK as usize) {
        topic.publish_batch(&mut (first..first + CHUNK).map(value).collect())?;
        topic.flush()?;
    }

    let mut consumer = group.consumer("m")?;
    consumer.try_recv(1)?.nack(Failure::reject("taken"))?;
    topic.flush()?;
    group.delete_dead_letters(dead_letter_ids(&group))?;
    for _ in 0..2 {
        consumer.try_recv(1)?.nack(Failure::reject("rejected"))?;
    }
    take(&mut consumer, COMMITTED as usize - 3);

    deleted_group.delete()?;
    broker.delete_topic("deleted")?;
    topic.flush()
}

/// Returns the sample's data file as a close leaves it, and as a crash does.
fn samples() -> Result<[Vec<u8>; 2], Error> {
    let directory = new_directory();
    let read = || fs::read(directory.path().join(DATA_FILE)).unwrap();
    let simulator = open(&directory)?;
    store_sample(simulator.broker())?;

    // Only then is the last transaction with rows known to be complete.
    simulator.advance(Duration::from_secs(2));
    let crashed = read();
    simulator.broker().close_timeout(Duration::ZERO)?;
    Ok([read(), crashed])
}

/// Returns what the admin API shows for a value. That has all bytes of the values in these tests.
fn shown(value: &[u8]) -> Payload {
    assert!(value.len() <= Payload::MAX_LEN / 2);

    Payload::from_stored("raw", value)
}

/// Returns the offsets and the payloads of the first partition, without the lost records.
fn records(admin: &Admin, topic: &str) -> Result<Vec<(u64, Payload)>, Error> {
    let page = admin.records(topic, 0, Some(0), Admin::MAX_PAYLOADS)?;
    assert_eq!(page.next, page.retained.end);

    let records = page.records.into_iter();
    let intact = records.filter(|record| !matches!(record.payload, Payload::Unavailable(_)));
    Ok(Vec::from_iter(
        intact.map(|record| (record.position.offset, record.payload)),
    ))
}

/// Checks that `directory` has exactly the sample.
fn assert_is_sample(directory: impl AsRef<Path>) -> TestResult {
    assert_eq!(Directory::open(&directory)?.verify(|_| {})?, 1);

    let admin = Admin::open(directory)?;
    let [topic] = &admin.stored_topics()?[..] else {
        panic!("there must be one topic");
    };
    assert_eq!((&*topic.name, &*topic.codec), ("t", "raw"));
    assert_eq!(topic.schema, Some(("noise".into(), 3)));
    assert_eq!(topic.partitions[0], 0..RECORDS);

    let [group] = &topic.groups[..] else {
        panic!("there must be one group");
    };
    assert_eq!(
        (&*group.name, &group.committed[..]),
        ("g", &[COMMITTED][..])
    );
    assert_eq!(
        (group.unacked, group.dead_letters),
        (RECORDS - COMMITTED, Some(2))
    );

    let expected = (0..RECORDS).map(|offset| (offset, shown(&value(offset))));
    assert!(records(&admin, "t")?.into_iter().eq(expected));
    assert_eq!(
        admin.records("t", 0, Some(6), 1)?.records[0].position,
        at(0, 6)
    );

    let dead_letters = admin.dead_letters("t", "g", None, 10)?.into_iter();
    let found = dead_letters.map(|dead| (dead.position.offset, dead.error, dead.payload));
    assert!(found.eq([1, 2].map(|offset| (offset, "rejected".into(), shown(&value(offset))))));
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn inspection_lists_everything_and_changes_no_file() -> TestResult {
    for sample in samples()? {
        let directory = directory_with(&sample);
        let before = files(&directory);

        assert_is_sample(&directory)?;
        assert!(files(&directory) == before);
    }
    Ok(())
}

#[test]
fn reader_and_broker_exclude_each_other() -> TestResult {
    let [directory, target] = [(); 2].map(|()| new_directory());
    let locked = StorageErrorKind::Locked;

    let broker = Broker::open(&directory)?;
    assert_eq!(storage_kind(Directory::open(&directory)), locked);
    assert_eq!(storage_kind(Directory::compact(&directory, |_| {})), locked);
    assert_eq!(
        storage_kind(Directory::salvage(&directory, &target, |_| {})),
        locked
    );
    broker.close()?;

    let readers = (Admin::open(&directory)?, Directory::open(&directory)?);
    assert_eq!(storage_kind(Broker::open(&directory)), locked);
    assert!(matches!(
        readers.0.records("t", 0, None, 1).err(),
        Some(Error::TopicNotFound(_))
    ));
    drop(readers);

    Broker::open(&directory).map(drop)
}

#[track_caller]
fn assert_is_complete(reports: &[Progress]) {
    let last = reports.last().unwrap();

    assert!(last.total > 0 && last.done == last.total);
    assert!(reports.is_sorted_by_key(|report| report.done));
}

#[test]
fn backup_has_everything_before_the_call_and_overwrites_nothing() -> TestResult {
    let [directory, target] = [(); 2].map(|()| new_directory());
    let simulator = open(&directory)?;
    let broker = simulator.broker();
    store_sample(broker)?;

    // The callback may use the broker.
    let mut reports = Vec::new();
    broker.backup(&target, |progress| {
        broker.topic::<Vec<u8>>("t").unwrap().flush().unwrap();
        reports.push(progress);
    })?;
    assert_is_complete(&reports);
    assert_is_sample(&target)?;

    broker.topic("t")?.publish(vec![1_u8])?;
    assert_eq!(
        storage_kind(broker.backup(&target, |_| {})),
        StorageErrorKind::AlreadyExists
    );
    assert!(broker.backup(&directory, |_| {}).is_err());
    assert_is_sample(&target)?;

    let later = new_directory();
    broker.backup(&later, |_| {})?;
    assert_eq!(
        Admin::open(&later)?.stored_topics()?[0].partitions[0],
        0..RECORDS + 1
    );
    Ok(())
}

#[test]
fn interrupted_backup_is_not_opened_as_an_empty_directory() {
    let directory = new_directory();
    fs::write(directory.path().join("ringlog.redb.partial"), [1; 5000]).unwrap();

    assert_eq!(
        storage_kind(Broker::open(&directory)),
        StorageErrorKind::Truncated
    );
}

#[test]
fn compaction_frees_the_space_of_a_deleted_topic() -> TestResult {
    let directory = new_directory();
    let file_len = || {
        fs::metadata(directory.path().join(DATA_FILE))
            .unwrap()
            .len()
    };
    let simulator = open(&directory)?;
    let large = simulator.broker().create_topic("large", config())?;
    large.publish_batch(&mut (0..100).map(|seed| noise(seed, 60_000)).collect())?;
    store_sample(simulator.broker())?;
    simulator.broker().delete_topic("large")?;
    simulator.broker().close_timeout(Duration::ZERO)?;

    let before = file_len();
    let mut reports = Vec::new();
    let sizes = Directory::compact(&directory, |progress| reports.push(progress))?;
    assert_eq!((sizes.old_bytes, sizes.new_bytes), (before, file_len()));

    assert_is_complete(&reports);
    assert!(
        reports.len() > 2 && file_len() < before / 4,
        "{before} to {}",
        file_len()
    );
    assert_is_sample(&directory)
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn salvage_of_an_intact_directory_copies_it_without_what_was_removed() -> TestResult {
    for sample in samples()? {
        let damaged = directory_with(&sample);
        let target = new_directory();
        let before = files(&damaged);

        let mut reports = Vec::new();
        let report = Directory::salvage(&damaged, &target, |progress| reports.push(progress))?;

        assert_eq!(report, SalvageReport::default());
        assert_is_complete(&reports);
        assert_is_sample(&target)?;
        assert!(files(&damaged) == before);
    }
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn salvaged_group_resumes_at_its_committed_offset_and_loses_no_waiting_record() -> TestResult {
    let group_config = || GroupConfig::earliest().order(ringlog::DeliveryOrder::Shared);

    let directory = new_directory();
    let simulator = open(&directory)?;
    let topic = simulator.broker().create_topic("t", config())?;
    let mut consumer = topic.group("g", group_config())?.consumer("m")?;
    topic.publish_batch(&mut (0..5).map(value).collect())?;
    topic.flush()?;

    for offset in 0..5 {
        let batch = consumer.try_recv(1)?;
        if offset % 2 == 1 {
            batch.nack(Failure::retry_after(Duration::from_secs(3600), "later"))?;
        } else {
            batch.ack()?;
        }
    }
    simulator.broker().close_timeout(Duration::ZERO)?;

    let backlog = |path: &TempDir| -> Result<u64, Error> {
        Ok(Admin::open(path)?.stored_topics()?[0].groups[0].unacked)
    };
    assert_eq!(backlog(&directory)?, 2);

    let target = new_directory();
    let report = Directory::salvage(&directory, &target, |_| {})?;
    assert_eq!(report, SalvageReport::default());
    assert_eq!(backlog(&target)?, 4);

    let simulator = open(&target)?;
    let topic = simulator.broker().create_topic("t", config())?;
    let mut consumer = topic.group("g", group_config())?.consumer("m")?;

    for offset in 1..5 {
        let batch = consumer.try_recv(1)?;
        let record = batch.iter().next().unwrap();
        assert_eq!((record.offset(), record.attempt()), (offset, 1));
        batch.ack()?;
    }
    Ok(())
}

#[test]
fn group_resumes_from_random_rows() {
    let mut rng = Rng::with_seed(0);

    // Small bytes are valid as lengths, flags and variants, so many inputs can be parsed.
    for _ in 0..20_000 {
        let mut byte = || {
            if rng.u8(..3) == 0 {
                rng.u8(..12)
            } else {
                rng.u8(..2)
            }
        };
        let bytes: [u8; 64] = std::array::from_fn(|_| byte());

        ringlog::durable::decode_for_fuzzing(&bytes);
    }
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn flip_inside_a_chunk_loses_only_that_chunk_which_groups_see_as_a_gap() -> TestResult {
    let [sample, _] = samples()?;

    for first in (0..RECORDS).step_by(CHUNK as usize) {
        // Free pages can have copies of a small chunk, from which a salvage would recover it.
        let mut bytes = sample.clone();
        for start in find_all(&sample, &value(first + 3)[..32]) {
            bytes[start] ^= 1;
        }
        let damaged = directory_with(&bytes);
        let error = Broker::open(&damaged).unwrap_err().to_string();
        assert!(error.contains("salvage the directory"), "{error}");

        let target = new_directory();
        let report = Directory::salvage(&damaged, &target, |_| {})?;
        let [lost] = &report.lost_records[..] else {
            panic!("{report:?}");
        };
        assert_eq!(
            (&*lost.topic, lost.offsets.clone()),
            ("t", first..first + CHUNK)
        );

        let simulator = open(&target)?;
        let topic = simulator.broker().create_topic("t", config())?;
        topic.confirm(topic.publish(value(RECORDS))?)?;
        let expected = Vec::from_iter(
            (0..=RECORDS)
                .filter(|o| !lost.offsets.contains(o))
                .map(value),
        );

        let group = topic.group("new", GroupConfig::earliest())?;
        let stage = topic.group("stage", GroupConfig::earliest().after(["new"]).order_only())?;
        let filtering = topic.group("filtering", GroupConfig::earliest().filter(|_| true))?;
        for group in [group, stage, filtering] {
            let mut consumer = group.consumer("m")?;
            assert!(take(&mut consumer, first as usize) == expected[..first as usize]);

            let batch = consumer.try_recv(1)?;
            assert_eq!(
                batch.iter().next().unwrap().gap(),
                CHUNK,
                "{}",
                group.name()
            );
            batch.ack()?;
            assert!(consume(&mut consumer) == expected[first as usize + 1..]);
            assert_eq!(group.stats().counters.skipped, CHUNK);
        }
    }
    Ok(())
}

#[test]
#[cfg(unix)]
fn salvage_reports_the_partitions_of_a_topic_that_has_lost_its_name() -> TestResult {
    const NAME: &str = "a-name-that-occurs-nowhere-else";

    let directory = new_directory();
    let simulator = open(&directory)?;
    let topic = simulator
        .broker()
        .create_topic(NAME, config().partitions(3))?;
    for partition in 0..2 {
        topic.publish_to(partition, noise(partition.into(), 100))?;
    }
    topic.group("g", GroupConfig::earliest())?;
    simulator.broker().close()?;

    // The topic loses its last partition with records, and then both of them.
    for damaged_partitions in [1..2, 0..2] {
        let mut bytes = fs::read(directory.path().join(DATA_FILE)).unwrap();
        let records = damaged_partitions.clone().map(|seed| noise(seed, 32));
        for pattern in records.chain([NAME.into()]) {
            for start in find_all(&bytes, &pattern) {
                bytes[start] ^= 1;
            }
        }

        let target = new_directory();
        let report = Directory::salvage(directory_with(&bytes), &target, |_| {})?;
        let lost = report
            .lost_records
            .iter()
            .map(|lost| u64::from(lost.partition));

        assert!(lost.eq(damaged_partitions), "{report:?}");
        assert_eq!(report.renamed_topics.len(), 1);
        assert_eq!(
            Admin::open(&target)?.stored_topics()?[0].partitions.len(),
            3
        );
    }
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn salvage_ignores_the_rows_of_a_transaction_that_was_rolled_back() -> TestResult {
    let directory = new_directory();
    let simulator = open(&directory)?;
    let topic = simulator.broker().create_topic("t", config())?;
    topic.confirm(topic.publish(noise(0, 10))?)?;
    topic.publish_batch(&mut (1..5).map(|seed| noise(seed, 40_000)).collect())?;
    topic.flush()?;

    // This stands for a crash before all pages were written. The other three chunks are intact.
    let mut bytes = fs::read(directory.path().join(DATA_FILE)).unwrap();
    let start = find_all(&bytes, &noise(1, 32))[0];
    bytes[start] ^= 1;
    let recovered = directory_with(&bytes);

    // The copy is taken before a close can shorten the file.
    let _simulator = open(&recovered)?;
    let damaged = directory_with(&fs::read(recovered.path().join(DATA_FILE)).unwrap());
    let target = new_directory();

    assert_eq!(
        Directory::salvage(&damaged, &target, |_| {})?,
        SalvageReport::default()
    );
    assert_eq!(
        Admin::open(&target)?.stored_topics()?[0].partitions[0],
        0..1
    );
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn salvage_keeps_no_ack_of_a_transaction_that_may_be_incomplete() -> TestResult {
    let directory = new_directory();
    let simulator = open(&directory)?;
    let topic = simulator.broker().create_topic("t", config())?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.confirm(topic.publish(noise(0, 10))?)?;

    // The record's output would be in the same transaction, and could be missing.
    take(&mut consumer, 1);
    topic.group("new", GroupConfig::latest())?;
    topic.flush()?;

    let crashed = fs::read(directory.path().join(DATA_FILE)).unwrap();
    let mut without_header = crashed.clone();
    without_header[..4096].fill(0);

    for bytes in [crashed, without_header] {
        let target = new_directory();
        let report = Directory::salvage(directory_with(&bytes), &target, |_| {})?;
        assert_eq!(report.reset_groups, ["t/new"]);

        let topics = Admin::open(&target)?.stored_topics()?;
        assert_eq!(topics[0].groups[0].committed, [0]);
    }
    Ok(())
}

#[test]
#[cfg(unix)]
fn salvaged_group_that_has_lost_its_row_keeps_its_history_for_a_stage() -> TestResult {
    // A group without stages remembers only about a thousand separate rejected records.
    const PAIRS: usize = 1_500;
    let stage = || GroupConfig::earliest().after(["first"]).order_only();

    let directory = new_directory();
    let simulator = open(&directory)?;
    let topic = simulator.broker().create_topic("t", config())?;
    topic.group("first", GroupConfig::earliest())?;
    topic.group("stage", stage())?;
    simulator.broker().close()?;

    // This is the end of the key of the row that says whether the group has stages.
    let mut bytes = fs::read(directory.path().join(DATA_FILE)).unwrap();
    for start in find_all(&bytes, b"first\0\0") {
        bytes[start] ^= 1;
    }
    let target = new_directory();
    let _ = Directory::salvage(directory_with(&bytes), &target, |_| {})?;

    let simulator = open(&target)?;
    let topic = simulator.broker().create_topic("t", config())?;
    let first = topic.group("first", GroupConfig::earliest())?;
    topic.publish_batch(&mut vec![vec![0]; 2 * PAIRS])?;
    topic.flush()?;

    let mut consumer = first.consumer("m")?;
    for _ in 0..PAIRS {
        consumer.recv(1)?.ack()?;
        consumer.recv(1)?.nack(Failure::reject("rejected"))?;
    }
    topic.flush()?;

    let stage = topic.group("stage", stage())?;
    assert_eq!(take(&mut stage.consumer("m")?, PAIRS).len(), PAIRS);
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn salvage_does_not_replace_a_dead_letter_with_one_of_an_earlier_run() -> TestResult {
    let directory = new_directory();
    let path = directory.path().join(DATA_FILE);
    let mut bytes = Vec::new();

    for reason in ["the first reason", "the second reason"] {
        let simulator = open(&directory)?;
        let topic = simulator.broker().create_topic("t", config())?;
        let group = topic.group("g", GroupConfig::earliest())?;
        topic.confirm(topic.publish(vec![0])?)?;

        group
            .consumer("m")?
            .try_recv(1)?
            .nack(Failure::reject(reason))?;
        topic.flush()?;
        simulator.advance(Duration::from_secs(2));

        // Appending each version stands for free pages that have not been used again.
        bytes.extend(fs::read(&path).unwrap());
        group.delete_dead_letters(dead_letter_ids(&group))?;
        simulator.broker().close()?;
    }
    for start in find_all(&bytes, b"the second reason") {
        bytes[start] ^= 1;
    }

    let report = Directory::salvage(directory_with(&bytes), new_directory(), |_| {})?;
    assert_eq!(report.lost_dead_letters, [("t/g".to_owned(), 1)]);
    Ok(())
}

#[test]
#[cfg(unix)]
fn compaction_keeps_the_permissions_of_the_data_file() -> TestResult {
    use std::os::unix::fs::PermissionsExt;

    let directory = directory_with(&samples()?[0]);
    let path = directory.path().join(DATA_FILE);
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();

    Directory::compact(&directory, |_| {})?;
    let mode = fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o640);
    Ok(())
}

#[test]
#[cfg(unix)]
fn new_directories_and_files_are_only_for_their_owner() -> TestResult {
    use std::os::unix::fs::PermissionsExt;

    let parent = new_directory();
    let [data, backup, salvaged] = ["data", "backup", "salvaged"].map(|it| parent.path().join(it));

    let broker = Broker::open(&data)?;
    broker.create_topic("t", TopicConfig::<u32>::new().durable())?;
    broker.backup(&backup, |_| {})?;
    broker.close()?;
    let report = Directory::salvage(&data, &salvaged, |_| {})?;
    assert!(report.lost_records.is_empty());
    Directory::compact(&data, |_| {})?;

    let mode = |path: &std::path::Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    for directory in [data, backup, salvaged] {
        assert_eq!(mode(&directory), 0o700, "{directory:?}");
        assert!(directory.join(DATA_FILE).exists());

        for entry in fs::read_dir(&directory).unwrap() {
            let file = entry.unwrap().path();
            assert_eq!(mode(&file), 0o600, "{file:?}");
        }
    }
    Ok(())
}

/// After each flip, the directory either has the right data or names the remedy, and a salvage
/// reports exactly the records that it lacks.
#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn random_bit_flips_are_refused_and_salvaged() -> TestResult {
    let flips = env::var("RINGLOG_FLIPS").map_or(30, |flips| flips.parse().unwrap());
    let [sample, _] = samples()?;
    let used = Vec::from_iter((0..sample.len()).filter(|&index| sample[index] != 0));
    let mut refused = 0;
    let mut with_loss = 0;

    for seed in 0..flips {
        println!("seed {seed}");
        let mut rng = Rng::with_seed(seed);
        let mut bytes = sample.clone();

        // Most of the structure is at the start of a block.
        let mut index = used[rng.usize(..used.len())];
        if rng.bool() {
            index = index - index % 4096 + rng.usize(..320);
        }
        bytes[index] ^= 1 << rng.u8(..8);
        let damaged = directory_with(&bytes);

        let opened = open(&damaged).map(|simulator| simulator.broker().close());
        let Err(error) = opened else {
            assert_is_sample(&damaged)?;
            continue;
        };
        assert!(
            error.to_string().contains("salvage the directory"),
            "{error}"
        );
        refused += 1;

        let target = new_directory();
        let report = Directory::salvage(&damaged, &target, |_| {})?;
        Directory::open(&target)?.verify(|_| {})?;
        let salvaged = Admin::open(&target)?;

        let lost = report.lost_records.iter().filter(|lost| lost.topic == "t");
        let lost = Vec::from_iter(lost.flat_map(|lost| lost.offsets.clone()));
        assert!(lost.len() as u64 <= CHUNK, "{report:?}");
        with_loss += u64::from(!lost.is_empty());

        let expected = (0..RECORDS).filter(|offset| !lost.contains(offset));
        let expected = expected.map(|offset| (offset, shown(&value(offset))));
        assert!(records(&salvaged, "t")?.into_iter().eq(expected));

        let topics = salvaged.stored_topics()?;
        let groups = &topics
            .iter()
            .find(|topic| topic.name == "t")
            .unwrap()
            .groups;
        let group = groups.iter().find(|group| group.name == "g").unwrap();
        let lost_dead_letters: u64 = report
            .lost_dead_letters
            .iter()
            .map(|(_, count)| count)
            .sum();
        assert!(
            group.committed[0] <= COMMITTED && group.dead_letters.unwrap() + lost_dead_letters >= 2
        );
    }

    println!("{refused} of {flips} were refused, and {with_loss} lost records");
    assert!(with_loss > 0 && refused > with_loss);
    Ok(())
}

/// The delayed records in [`delayed_samples`]. Each is due after as many seconds as its index.
const DELAYED: u64 = 12;

fn delayed_value(index: u64) -> Vec<u8> {
    noise(1000 + index, 300)
}

/// Returns a data file in which the first half of the delayed records has been published, as a
/// crash leaves it and as a close does. `retains` is `false` if retention removes those again.
fn delayed_samples(retains: bool) -> Result<[Vec<u8>; 2], Error> {
    let directory = new_directory();
    let read = || fs::read(directory.path().join(DATA_FILE)).unwrap();
    let simulator = open(&directory)?;
    let config = if retains {
        config()
    } else {
        config().max_age(Duration::from_millis(1))
    };
    let topic = simulator.broker().create_topic("t", config)?;

    for index in (1..DELAYED).rev() {
        topic.publish_after(delayed_value(index), Duration::from_secs(index))?;
    }
    simulator.advance(Duration::from_secs(DELAYED / 2 - 1));

    // This one precedes records that have already been published.
    topic.publish_at(delayed_value(0), Timestamp::ZERO)?;
    simulator.advance(Duration::from_millis(2 * u64::from(!retains)));

    let crashed = read();
    simulator.broker().close_timeout(Duration::ZERO)?;
    Ok([crashed, read()])
}

/// Verifies a directory, and returns the indices of its published and of its waiting records.
fn delayed_indices(path: impl AsRef<Path>) -> Result<[Vec<u64>; 2], Error> {
    Directory::open(&path)?.verify(|_| {})?;

    let admin = Admin::open(path)?;
    let topic = admin.stored_topics()?.remove(0);
    let published = records(&admin, &topic.name)?.into_iter();
    let waiting = admin.delayed_records(&topic.name, 0, Admin::MAX_PAYLOADS)?;

    // A page leaves out expired records, so it cannot show that retention has removed them.
    assert!(topic.max_age.is_none() || topic.partitions[0].is_empty());

    let index_of = |payload| {
        (0..DELAYED)
            .find(|&i| shown(&delayed_value(i)) == payload)
            .unwrap()
    };
    Ok([
        Vec::from_iter(published.map(|(_, payload)| index_of(payload))),
        Vec::from_iter(waiting.into_iter().map(|record| index_of(record.payload))),
    ])
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn copies_of_a_directory_have_exactly_its_delayed_records() -> TestResult {
    for retains in [true, false] {
        let published = if retains {
            vec![1, 2, 3, 4, 5, 0]
        } else {
            vec![]
        };
        let expected = [published, Vec::from_iter(DELAYED / 2..DELAYED)];

        for sample in delayed_samples(retains)? {
            let original = directory_with(&sample);
            assert_eq!(delayed_indices(&original)?, expected);

            let salvaged = new_directory();
            let report = Directory::salvage(&original, &salvaged, |_| {})?;
            assert_eq!(report, SalvageReport::default());
            assert_eq!(delayed_indices(&salvaged)?, expected);

            let backup = new_directory();
            open(&original)?.broker().backup(&backup, |_| {})?;
            Directory::compact(&backup, |_| {})?;
            assert_eq!(delayed_indices(&backup)?, expected);

            // A broker continues with the salvaged records.
            let simulator = open(&salvaged)?;
            let topic = simulator.broker().create_topic("t", config())?;
            simulator.broker().drain(Duration::MAX)?;
            assert_eq!(topic.stats().partitions[0].end, DELAYED);
        }
    }
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn salvage_neither_repeats_a_delayed_record_nor_loses_one_silently() -> TestResult {
    let [_, sample] = delayed_samples(true)?;
    let salvage = |bytes: &[u8]| {
        let target = new_directory();
        let report = Directory::salvage(directory_with(bytes), &target, |_| {})?;
        Ok::<_, Error>((delayed_indices(&target)?, report.lost_delayed))
    };
    let published = vec![1, 2, 3, 4, 5, 0];

    // Damage every version of the summary. Its key ends with a `d` and the partition.
    let mut damaged = sample.clone();
    for start in find_all(&sample, b"d\0\0\0\0\0\0\0\0") {
        damaged[start] ^= 1;
    }
    let expected = [published.clone(), vec![6, 7, 8, 9, 10, 11]];
    assert_eq!(salvage(&damaged)?, (expected, vec![]));

    // Damage the chunks instead. Only there is a payload preceded by its length.
    let mut damaged = sample.clone();
    for &index in &published {
        for start in find_all(&sample, &[&[0xac, 2], &delayed_value(index)[..]].concat()) {
            damaged[start] ^= 1;
        }
    }
    let expected = [vec![], vec![6, 7, 8, 9, 10, 11]];
    assert_eq!(salvage(&damaged)?, (expected, vec![]));

    let mut damaged = sample.clone();
    for start in find_all(&sample, &delayed_value(8)) {
        damaged[start] ^= 1;
    }
    let expected = [published, vec![6, 7, 9, 10, 11]];
    assert_eq!(salvage(&damaged)?, (expected, vec![("t/0".into(), 1)]));
    Ok(())
}

#[test]
#[cfg(unix)]
fn salvage_copies_a_directory_that_never_had_a_topic() -> TestResult {
    let directory = new_directory();
    open(&directory)?.broker().close()?;

    let target = new_directory();
    let report = Directory::salvage(&directory, &target, |_| {})?;
    assert_eq!(report, SalvageReport::default());
    assert_eq!(Admin::open(&target)?.stored_topics()?, []);
    Ok(())
}
