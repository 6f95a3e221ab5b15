//! Random damage to the data file, as a user of the broker sees it.

use std::path::Path;
use std::time::Duration;
use std::{env, fs};

use fastrand::Rng;
use ringlog::config::BrokerConfig;
use ringlog::durable::StorageConfig;
use ringlog::error::StorageErrorKind;
use ringlog::{Broker, Error, Failure, GroupConfig, RecvError, Topic, TopicConfig};

use super::{DATA_FILE, take};
use crate::support::{CloseResultExt, TestResult, WATCHDOG};

const RECORDS: u64 = 60;
const DEAD_LETTERS: u64 = 3;
const COMMITTED: u64 = 20;

/// Returns random text, so that the records still fill most of the file after compression.
fn value(offset: u64) -> String {
    let mut rng = fastrand::Rng::with_seed(offset);
    let len = [3, 90, 2700][offset as usize % 3];

    (0..len).map(|_| rng.alphanumeric()).collect()
}

/// Opens a broker without a cache, so that it reads everything from the file.
fn open(directory: &Path) -> Result<Broker, Error> {
    Broker::open_with_config(
        StorageConfig::new(directory).cache_bytes(0),
        BrokerConfig::new(),
    )
}

fn declare(broker: &Broker) -> Result<Topic<String>, Error> {
    broker.create_topic("t", TopicConfig::new().durable())
}

/// Returns a closed data file with records, an offset and dead letters.
fn sample() -> Result<Vec<u8>, Error> {
    let directory = tempfile::tempdir().unwrap();
    let broker = open(directory.path())?;
    let topic = declare(&broker)?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    for offset in 0..RECORDS {
        topic.confirm(topic.publish(value(offset))?)?;
    }
    for _ in 0..DEAD_LETTERS {
        consumer.recv(1)?.nack(Failure::reject("rejected"))?;
    }
    take(&mut consumer, (COMMITTED - DEAD_LETTERS) as usize);
    assert!(
        broker
            .close_timeout(Duration::ZERO)
            .report()
            .store_errors
            .is_empty()
    );
    Ok(fs::read(directory.path().join(DATA_FILE)).unwrap())
}

/// Reads everything, and panics if any of it differs from the sample.
fn verify(broker: &Broker) -> TestResult {
    let topic = declare(broker)?;
    assert_eq!(topic.stats().partitions[0].end, RECORDS);
    let group = topic.group("g", GroupConfig::latest())?;
    let dead_letters = group.dead_letters(None, usize::MAX)?;
    let found = dead_letters
        .iter()
        .map(|dead| (dead.position().offset, dead.payload().cloned()));
    assert!(found.eq((0..DEAD_LETTERS).map(|offset| (offset, Some(value(offset))))));

    let consumers = [
        (group.consumer("m")?, COMMITTED),
        (topic.consumer(GroupConfig::earliest())?, 0),
    ];
    for (mut consumer, start) in consumers {
        for offset in start..RECORDS {
            let batch = consumer.recv_timeout(1, WATCHDOG)?;
            let record = batch.iter().next().unwrap();
            assert_eq!((record.offset(), record.value()), (offset, &value(offset)));
            batch.ack()?;
        }
    }
    topic.flush()
}

/// Truncates the file or flips some of its bytes, without replacing it.
fn damage(path: &Path, rng: &mut Rng) {
    let mut bytes = fs::read(path).unwrap();
    if rng.u32(..4) == 0 {
        bytes.truncate(rng.usize(..bytes.len()));
    } else {
        for _ in 0..rng.u32(1..4) {
            // Much of the file is unused, so this prefers bytes that are not zero.
            let mut indexes = std::iter::repeat_with(|| rng.usize(..bytes.len()));
            let index = indexes
                .by_ref()
                .take(20)
                .find(|&i| bytes[i] != 0)
                .or(indexes.next());
            bytes[index.unwrap()] ^= rng.u8(1..);
        }
    }
    fs::write(path, bytes).unwrap();
}

/// Calls `open_and_damage` with copies of the sample, and verifies the brokers that it returns.
fn check(open_and_damage: impl Fn(&Path, &mut Rng) -> Result<Broker, Error>) -> TestResult {
    use StorageErrorKind::{Corrupt, Truncated, UnknownVersion};
    let seeds = env::var("RINGLOG_CORRUPTIONS").map_or(20, |seeds| seeds.parse().unwrap());
    let (sample, mut errors) = (sample()?, 0);
    let verify_copy = |open: &dyn Fn(&Path) -> Result<Broker, Error>| {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join(DATA_FILE), &sample).unwrap();
        let broker = open(directory.path())?;
        let result = verify(&broker);
        // A failed write closes the storage, and then only the close report has the cause.
        broker
            .close_timeout(Duration::ZERO)
            .into_report()
            .store_errors
            .pop()
            .map_or(result, Err)
    };
    verify_copy(&open)?;
    for seed in 0..seeds {
        let kind = match verify_copy(&|path| open_and_damage(path, &mut Rng::with_seed(seed))) {
            Ok(()) => continue,
            Err(Error::Storage(error)) => error.kind(),
            Err(Error::Recv(RecvError::Storage(kind))) => kind,
            Err(error) => panic!("seed {seed}: {error}"),
        };
        assert!(
            matches!(kind, Corrupt | Truncated | UnknownVersion),
            "seed {seed}: {kind}"
        );
        errors += 1;
    }
    println!("{errors} of {seeds} damaged files gave an error");
    assert!(errors > 0);
    Ok(())
}

#[test]
fn damage_to_a_closed_file_gives_the_right_data_or_an_error() -> TestResult {
    check(|directory, rng| {
        damage(&directory.join(DATA_FILE), rng);
        open(directory)
    })
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn damage_to_an_open_file_gives_the_right_data_or_an_error() -> TestResult {
    check(|directory, rng| {
        let broker = open(directory).unwrap();
        damage(&directory.join(DATA_FILE), rng);
        Ok(broker)
    })
}
