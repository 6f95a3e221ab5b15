//! What the tests of durable topics share.

use std::fs;
use std::path::Path;

use ringlog::admin::{Admin, StoredTopicInfo};
use ringlog::config::BrokerConfig;
use ringlog::durable::{Directory, SalvageReport};
use ringlog::error::StorageErrorKind;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{Broker, Consumer, Error, Topic, TopicConfig};
use tempfile::TempDir;

use crate::support::WATCHDOG;

pub(super) const DATA_FILE: &str = "ringlog.redb";

/// Opens a broker with real threads and the real clock.
pub(super) fn open(disk: &SimulatedDisk) -> Broker {
    Broker::open_with_config(disk.storage(), BrokerConfig::new()).unwrap()
}

/// Returns a simulator with an empty disk.
pub(super) fn simulator(seed: u64) -> Simulator {
    simulator_on(&SimulatedDisk::new(seed))
}

pub(super) fn simulator_on(disk: &SimulatedDisk) -> Simulator {
    Simulator::open(1, disk.storage(), BrokerConfig::new()).unwrap()
}

/// Cuts the power under `broker`, and opens a new broker on what has survived.
pub(super) fn crash(broker: Broker, disk: &mut SimulatedDisk) -> Broker {
    *disk = disk.restart();
    let _ = broker.close_timeout(std::time::Duration::ZERO);
    open(disk)
}

pub(super) fn stored_topics(broker: &Broker) -> Result<Vec<StoredTopicInfo>, Error> {
    Admin::new(broker).stored_topics()
}

/// Returns the settings of a topic for a test that decides for itself when records are stored.
pub(super) fn config() -> TopicConfig<u64> {
    TopicConfig::new()
        .durable()
        .manual_confirm()
        .block_when_full(WATCHDOG)
}

/// Publishes the values and waits until they are on disk.
pub(super) fn store(topic: &Topic<u64>, values: impl IntoIterator<Item = u64>) {
    topic
        .publish_batch(&mut values.into_iter().collect())
        .unwrap();
    topic.flush().unwrap();
}

/// Receives and acknowledges exactly `count` records.
pub(super) fn take<T: Clone + Send + Sync + 'static>(
    consumer: &mut Consumer<T>,
    count: usize,
) -> Vec<T> {
    let mut values = Vec::new();
    while values.len() < count {
        let batch = consumer
            .recv_timeout(count - values.len(), WATCHDOG)
            .unwrap();
        values.extend(batch.iter().map(|record| record.value().clone()));
        batch.ack().unwrap();
    }
    values
}

/// Returns bytes that cannot be compressed. A shorter result is a prefix of a longer one.
pub(super) fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len.next_multiple_of(8)];
    fastrand::Rng::with_seed(seed).fill(&mut bytes);
    bytes.truncate(len);
    bytes
}

/// Returns each index at which `bytes` contain `part`. There must be one.
pub(super) fn find_all(bytes: &[u8], part: &[u8]) -> Vec<usize> {
    let starts = 0..bytes.len();
    let found =
        Vec::from_iter(starts.filter(|&i| bytes[i] == part[0] && bytes[i..].starts_with(part)));

    assert!(!found.is_empty(), "the file does not have these bytes");
    found
}

/// Salvages `directory` as if its free pages still had all rows of `earlier`, a former version of its
/// data file. Returns the new directory.
pub(super) fn salvage_with_stale_rows(
    directory: &Path,
    earlier: &[u8],
) -> (TempDir, SalvageReport) {
    let damaged = tempfile::tempdir().unwrap();
    let current = fs::read(directory.join(DATA_FILE)).unwrap();
    fs::write(damaged.path().join(DATA_FILE), [&current, earlier].concat()).unwrap();

    let salvaged = tempfile::tempdir().unwrap();
    let report = Directory::salvage(&damaged, &salvaged, |_| {}).unwrap();
    (salvaged, report)
}

pub(super) fn storage_kind<T: std::fmt::Debug>(result: Result<T, Error>) -> StorageErrorKind {
    match result {
        Err(Error::Storage(error)) => error.kind(),
        other => panic!("expected a storage error, found {other:?}"),
    }
}

/// Returns a command that runs the calling test again, in a process in which [`child_argument`]
/// returns `argument`.
///
/// Tests that run in an emulator must start it again, so `RINGLOG_TEST_RUNNER` names that program.
#[cfg(unix)]
pub(super) fn child_command(argument: impl serde::Serialize) -> std::process::Command {
    use std::process::Command;

    let binary = std::env::current_exe().unwrap();
    let mut command = Command::new(&binary);
    if let Some(runner) = std::env::var_os("RINGLOG_TEST_RUNNER") {
        command = Command::new(runner);
        command.arg(binary);
    }

    let thread = std::thread::current();
    let test = thread.name().expect("a test thread has the test's name");
    command.args([
        test,
        "--exact",
        "--include-ignored",
        "--nocapture",
        "--quiet",
    ]);
    command.env(
        "RINGLOG_TEST_CHILD",
        serde_json::to_string(&argument).unwrap(),
    );
    command
}

#[cfg(unix)]
pub(super) fn child_argument<T: serde::de::DeserializeOwned>() -> Option<T> {
    Some(serde_json::from_str(&std::env::var("RINGLOG_TEST_CHILD").ok()?).unwrap())
}
