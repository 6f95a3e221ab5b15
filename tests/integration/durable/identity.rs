//! The identity and the age of stored records, across backups, crashes and steps of the clock.

use std::collections::HashSet;
use std::fs;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

use ringlog::codec::RawBytes;
use ringlog::config::BrokerConfig;
use ringlog::durable::{Directory, StorageConfig};
use ringlog::error::StorageErrorKind;
use ringlog::store::{MemoryOffsetStore, OffsetKey};
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{Broker, Error, Failure, GroupConfig, StartAt, Topic, TopicConfig};

use super::{DATA_FILE, config, find_all, noise, simulator_on, storage_kind, store};
use crate::support::{CloseResultExt, TestResult, at, consume, dead_letter_ids, secs};

fn open(directory: &Path) -> Result<(Simulator, Topic<u64>), Error> {
    let simulator = Simulator::open(1, StorageConfig::new(directory), BrokerConfig::new())?;
    let topic = simulator.broker().create_topic("t", config())?;

    Ok((simulator, topic))
}

/// Returns the records that a group receives from the offset in `offsets` on, and saves its offset.
fn resume(topic: &Topic<u64>, offsets: &MemoryOffsetStore) -> Result<Vec<u64>, Error> {
    let config = GroupConfig::new(StartAt::Committed).offset_store(offsets.clone());
    let group = topic.group("g", config)?;
    let values = consume(&mut group.consumer("m")?);

    group.save_offsets()?;
    group.delete()?;
    Ok(values)
}

#[test]
fn records_after_a_restore_have_new_identities_and_reach_an_offset_store() -> TestResult {
    let [original, backup] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let offsets = MemoryOffsetStore::new();
    let identities = |topic: &Topic<u64>, end| {
        HashSet::<_>::from_iter((0..end).map(|offset| (topic.epoch(at(0, offset)), offset)))
    };

    let (simulator, topic) = open(original.path())?;
    store(&topic, 0..100);
    simulator.broker().backup(&backup, |_| {})?;
    store(&topic, 100..200);
    assert_eq!(resume(&topic, &offsets)?.len(), 200);
    let seen = identities(&topic, 200);

    let (_simulator, topic) = open(backup.path())?;
    store(&topic, 1000..1150);
    assert_eq!(resume(&topic, &offsets)?, Vec::from_iter(1000..1150));
    assert_eq!(identities(&topic, 250).difference(&seen).count(), 150);
    Ok(())
}

#[test]
fn offset_from_an_epoch_after_the_backup_is_an_error() -> TestResult {
    let [original, backup] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let offsets = MemoryOffsetStore::new();

    let (simulator, topic) = open(original.path())?;
    store(&topic, 0..10);
    simulator.broker().backup(&backup, |_| {})?;
    simulator.broker().close()?;

    let (_simulator, topic) = open(original.path())?;
    store(&topic, 10..20);
    resume(&topic, &offsets)?;

    let (_simulator, topic) = open(backup.path())?;
    assert_eq!(
        storage_kind(resume(&topic, &offsets)),
        StorageErrorKind::UnknownEpoch
    );
    Ok(())
}

#[test]
fn saved_offset_stays_valid_across_restarts_and_crashes() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let offsets = MemoryOffsetStore::new();

    for run in 0..4 {
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        store(&topic, (run % 2 == 0).then_some(run));
        assert_eq!(
            resume(&topic, &offsets)?,
            Vec::from_iter((run % 2 == 0).then_some(run))
        );

        // This group starts after a record that the crash loses.
        topic.publish(99)?;
        let config = GroupConfig::latest().offset_store(offsets.clone());
        let late = topic.group("g", config.ephemeral())?;
        disk.cut_power();
        // The offset is saved first, and the flush that follows fails.
        let _ = late.save_offsets();
        disk = disk.restart();
    }

    assert_eq!(offsets.offset(&OffsetKey::new("g", "t", 0)), 2);
    Ok(())
}

#[test]
fn offset_store_does_not_pass_a_dead_letter_that_a_crash_loses() -> TestResult {
    for saves_by_closing in [false, true] {
        let disk = SimulatedDisk::new(1);
        let offsets = MemoryOffsetStore::new();
        let settings = GroupConfig::new(StartAt::Committed).offset_store(offsets.clone());

        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        let group = topic.group("g", settings)?;
        store(&topic, [7]);

        let mut consumer = group.consumer("m")?;
        consumer.try_recv(1)?.nack(Failure::reject("invalid"))?;
        disk.cut_power();

        if saves_by_closing {
            assert!(!simulator.broker().close().report().store_errors.is_empty());
        } else {
            assert!(matches!(group.save_offsets(), Err(Error::Storage(_))));
        }

        let simulator = simulator_on(&disk.restart());
        let topic = simulator.broker().create_topic("t", config())?;
        assert_eq!(resume(&topic, &offsets)?, [7], "{saves_by_closing}");
    }
    Ok(())
}

#[test]
fn offset_store_of_an_ephemeral_group_does_not_pass_an_output_that_a_crash_loses() -> TestResult {
    for saves_by_closing in [false, true] {
        let disk = SimulatedDisk::new(1);
        let offsets = MemoryOffsetStore::new();
        let settings = GroupConfig::new(StartAt::Committed).offset_store(offsets.clone());

        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        let outputs = simulator.broker().create_topic("outputs", config())?;
        let group = topic.group("g", settings.ephemeral())?;
        store(&topic, [7]);

        let mut consumer = group.consumer("m")?;
        let batch = consumer.try_recv(1)?;
        outputs.publish(49)?;
        batch.ack()?;
        disk.cut_power();

        if saves_by_closing {
            assert!(!simulator.broker().close().report().store_errors.is_empty());
        } else {
            assert!(matches!(group.save_offsets(), Err(Error::Storage(_))));
        }

        let simulator = simulator_on(&disk.restart());
        let topic = simulator.broker().create_topic("t", config())?;
        assert_eq!(resume(&topic, &offsets)?, [7], "{saves_by_closing}");
    }
    Ok(())
}

/// Confirms two records, lets `idle_time` pass, and returns a copy of the directory as a crash leaves
/// it, with one bit of the second record flipped. Also returns that record's epoch.
fn crash_and_flip(idle_time: Duration) -> Result<(tempfile::TempDir, u64), Error> {
    let [original, copy] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let simulator = Simulator::open(1, StorageConfig::new(&original), BrokerConfig::new())?;
    let config = TopicConfig::new().durable_with(RawBytes);
    let topic = simulator.broker().create_topic("t", config)?;
    for seed in 0..2 {
        topic.confirm(topic.publish(noise(seed, 5000))?)?;
    }
    simulator.advance(idle_time);

    let mut bytes = fs::read(original.path().join(DATA_FILE)).unwrap();
    for start in find_all(&bytes, &noise(1, 32)) {
        bytes[start] ^= 1;
    }
    fs::write(copy.path().join(DATA_FILE), bytes).unwrap();
    Ok((copy, topic.epoch(at(0, 1))))
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn damage_to_the_last_transaction_is_reported_and_reuses_no_identity() -> TestResult {
    let (directory, lost_epoch) = crash_and_flip(Duration::ZERO)?;
    assert!(Directory::open(&directory)?.is_rolled_back());

    let broker = Broker::open(&directory)?;
    assert!(broker.stats().storage.unwrap().rolled_back);

    let topic = broker.create_topic("t", TopicConfig::new().durable_with(RawBytes))?;
    assert_eq!(topic.publish(vec![1])?, at(0, 1));
    assert_eq!(topic.epoch(at(0, 0)), lost_epoch);
    assert_ne!(topic.epoch(at(0, 1)), lost_epoch);
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn compaction_reports_the_transaction_that_it_leaves_out() -> TestResult {
    let (directory, _) = crash_and_flip(Duration::ZERO)?;

    assert!(Directory::compact(&directory, |_| {})?.rolled_back);
    assert!(!Directory::compact(&directory, |_| {})?.rolled_back);
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn damage_after_an_idle_second_is_not_taken_for_an_interrupted_transaction() -> TestResult {
    let (directory, _) = crash_and_flip(secs(1))?;

    assert_eq!(
        storage_kind(Broker::open(&directory)),
        StorageErrorKind::Corrupt
    );
    Ok(())
}

pub(super) const DAY: u64 = 24 * 3600;

/// A clock whose wall time a test can set, as an administrator can set the system time.
#[derive(Clone)]
pub(super) struct SteppingClock {
    monotonic: ManualClock,
    wall: Arc<Mutex<Timestamp>>,
}

impl SteppingClock {
    pub(super) fn at_day(day: u64) -> Self {
        let monotonic = ManualClock::new();
        monotonic.advance(secs(day * DAY));

        let wall = Arc::new(Mutex::new(monotonic.now()));
        Self { monotonic, wall }
    }

    pub(super) fn set_wall_time(&self, day: u64) {
        *self.wall.lock().unwrap() = Timestamp::ZERO.saturating_add(secs(day * DAY));
    }

    pub(super) fn advance(&self, duration: Duration) {
        let mut wall = self.wall.lock().unwrap();
        *wall = wall.saturating_add(duration);
        self.monotonic.advance(duration);
    }
}

impl Clock for SteppingClock {
    fn now(&self) -> Timestamp {
        self.monotonic.now()
    }

    fn wall_time(&self) -> Timestamp {
        *self.wall.lock().unwrap()
    }

    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        self.monotonic.wake_at(deadline, waker)
    }
}

/// Opens a broker whose topic keeps records for one day.
fn open_with(disk: &SimulatedDisk, clock: &SteppingClock) -> Result<(Broker, Topic<u64>), Error> {
    let settings = BrokerConfig::new()
        .clock(clock.clone())
        .close_idle_timeout(Duration::ZERO);
    let broker = Broker::open_with_config(disk.storage(), settings)?;
    let topic = broker.create_topic("t", config().capacity(8).max_age(secs(DAY)))?;

    Ok((broker, topic))
}

fn count_readable(topic: &Topic<u64>) -> Result<usize, Error> {
    topic.flush()?;

    Ok(consume(&mut topic.consumer(GroupConfig::earliest())?).len())
}

#[test]
fn records_do_not_expire_because_the_broker_started_at_a_wrong_time() -> TestResult {
    // Starting two days behind is also what a machine that was suspended for two days sees.
    for first_day in [8, 12] {
        let disk = SimulatedDisk::new(1);
        let clock = SteppingClock::at_day(first_day);
        let (broker, topic) = open_with(&disk, &clock)?;

        clock.set_wall_time(10);
        store(&topic, 0..100);
        assert_eq!(count_readable(&topic)?, 100);
        broker.close()?;

        for (day, expected) in [(10, 100), (12, 0)] {
            let (broker, topic) = open_with(&disk, &SteppingClock::at_day(day))?;
            assert_eq!(count_readable(&topic)?, expected);
            broker.close()?;
        }
    }
    Ok(())
}

#[test]
fn records_do_not_expire_because_the_wall_time_steps_forward() -> TestResult {
    let clock = SteppingClock::at_day(10);
    let (_broker, topic) = open_with(&SimulatedDisk::new(1), &clock)?;
    store(&topic, 0..100);

    clock.set_wall_time(12);
    store(&topic, [100]);
    assert_eq!(count_readable(&topic)?, 101);
    Ok(())
}

#[test]
fn record_does_not_expire_because_the_wall_time_steps_before_it_is_stored() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let clock = SteppingClock::at_day(10);
    let (broker, topic) = open_with(&disk, &clock)?;
    let other = broker.create_topic("other", config())?;
    other.flush()?;

    // The idle topic does not read the clocks meanwhile.
    clock.advance(secs(2 * DAY));
    other.flush()?;

    disk.pause_syncs();
    other.publish(0)?;
    disk.wait_for_paused_sync();
    topic.publish(0)?;
    clock.set_wall_time(14);
    disk.resume_syncs();
    assert_eq!(count_readable(&topic)?, 1);

    clock.advance(secs(DAY + 1));
    assert_eq!(count_readable(&topic)?, 0);
    Ok(())
}

#[test]
fn records_do_not_expire_because_the_wall_time_was_behind_for_a_while() -> TestResult {
    let clock = SteppingClock::at_day(10);
    let (_broker, topic) = open_with(&SimulatedDisk::new(1), &clock)?;

    clock.set_wall_time(8);
    store(&topic, 0..100);
    clock.set_wall_time(10);
    store(&topic, [100]);

    assert_eq!(count_readable(&topic)?, 101);
    Ok(())
}

#[test]
fn records_expire_on_time_after_the_wall_time_has_stepped_forward() -> TestResult {
    let clock = SteppingClock::at_day(10);
    let (_broker, topic) = open_with(&SimulatedDisk::new(1), &clock)?;
    clock.set_wall_time(12);
    store(&topic, 0..100);

    clock.advance(secs(DAY - 1));
    assert_eq!(count_readable(&topic)?, 100);

    clock.advance(secs(2));
    assert_eq!(count_readable(&topic)?, 0);
    assert_eq!(topic.stats().partitions[0].start, 100);
    Ok(())
}

#[test]
fn records_from_the_future_expire_with_those_that_follow_them() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let clock = SteppingClock::at_day(10);
    let (broker, topic) = open_with(&disk, &clock)?;

    for (day, values) in [(10_000, 0..3), (10, 3..6), (11, 6..8)] {
        clock.set_wall_time(day);
        values.for_each(|value| store(&topic, [value]));
    }
    broker.close()?;

    let clock = SteppingClock::at_day(11);
    clock.advance(secs(1));
    let (_broker, topic) = open_with(&disk, &clock)?;
    assert_eq!(topic.stats().partitions[0].start, 6);
    Ok(())
}

#[test]
fn stored_dead_letter_has_the_wall_time_of_its_failure() -> TestResult {
    let clock = SteppingClock::at_day(8);
    let (_broker, topic) = open_with(&SimulatedDisk::new(1), &clock)?;
    let group = topic.group("g", GroupConfig::earliest())?;
    clock.set_wall_time(10);
    store(&topic, [0]);

    let mut consumer = group.consumer("m")?;
    consumer.try_recv(1)?.nack(Failure::reject("no"))?;
    assert_eq!(
        group.dead_letters(None, usize::MAX)?[0].failed_at(),
        clock.wall_time()
    );

    clock.set_wall_time(11);
    _ = group.redrive(dead_letter_ids(&group))?;
    consumer.try_recv(1)?.nack(Failure::reject("no"))?;
    assert_eq!(
        group.dead_letters(None, usize::MAX)?[0].failed_at(),
        clock.wall_time()
    );
    Ok(())
}
