//! Delayed records on durable topics. `crashes` and `tools` have further tests of them.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::time::Duration;

use ringlog::PublishErrorKind::{Closed, DelayQueueFull, Storage};
use ringlog::admin::{Admin, Payload};
use ringlog::codec::{Codec, CodecError, RawBytes};
use ringlog::config::BrokerConfig;
use ringlog::durable::{Directory, StorageConfig};
use ringlog::error::StorageErrorKind;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{Broker, Error, GroupConfig, Overflow, Topic, TopicConfig};

use super::identity::{DAY, SteppingClock};
use super::{
    DATA_FILE, config, find_all, noise, open, salvage_with_stale_rows, simulator, simulator_on,
    storage_kind, stored_topics, take,
};
use crate::support::{
    CAPACITIES, CloseResultExt, TestResult, WATCHDOG, consume, invalid_field, secs, wait_until,
};

fn time(seconds: u64) -> Timestamp {
    Timestamp::ZERO.saturating_add(secs(seconds))
}

/// Cuts the power, and opens a new broker at the same time on what has survived.
fn restart(old: Simulator, disk: &mut SimulatedDisk) -> Simulator {
    *disk = disk.restart();

    let new = simulator_on(disk);
    new.advance(old.now().saturating_duration_since(Timestamp::ZERO));
    new
}

/// Returns the stored records of a topic.
fn log_of<T: Clone + Send + Sync + 'static>(topic: &Topic<T>) -> Vec<T> {
    consume(&mut topic.consumer(GroupConfig::earliest()).unwrap())
}

/// A codec that cannot encode 13, and cannot decode 7 while it is broken.
#[derive(Clone, Default)]
struct Fragile {
    is_broken: Arc<AtomicBool>,
}

impl Codec<u64> for Fragile {
    fn name(&self) -> &str {
        "fragile"
    }

    fn encode(&self, value: &u64, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        if *value == 13 {
            return Err("13 has no encoding".into());
        }

        buffer.extend(value.to_le_bytes());
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
        match u64::from_le_bytes(bytes.try_into()?) {
            7 if self.is_broken.load(SeqCst) => Err("7 has no decoding".into()),
            value => Ok(value),
        }
    }
}

#[test]
fn record_is_delivered_once_and_on_time_across_restarts() -> TestResult {
    for closes in [true, false] {
        let mut disk = SimulatedDisk::new(1);
        let mut simulator = simulator_on(&disk);
        let deliveries = Arc::new(Mutex::new(Vec::new()));

        for hour in 0..6 {
            let topic = simulator.broker().create_topic("t", config())?;
            let deliveries = deliveries.clone();
            let group = topic.group("g", GroupConfig::earliest())?;
            group.subscribe("m", move |record| {
                let delivery = (*record, record.timestamp().unwrap());
                deliveries.lock().unwrap().push(delivery);
                Ok(())
            })?;

            if hour == 0 {
                topic.publish_after(2, secs(4 * 3600 + 1))?;
                topic.publish_after(1, secs(2 * 3600 - 1))?;
            }
            assert_eq!(topic.stats().delayed, [2, 2, 1, 1, 1, 0][hour]);
            simulator.advance(secs(3600));

            if closes {
                let report = simulator.broker().close().into_report();
                assert!(report.is_drained(), "{report}");
            }
            simulator = restart(simulator, &mut disk);
        }

        let expected = [(1, time(2 * 3600 - 1)), (2, time(4 * 3600 + 1))];
        assert_eq!(*deliveries.lock().unwrap(), expected);
    }
    Ok(())
}

#[test]
fn flush_and_close_confirm_a_record() -> TestResult {
    type Confirm = fn(&Broker, &Topic<Vec<u8>>);

    let confirmations: [Confirm; 3] = [
        |_, topic| topic.flush().unwrap(),
        |_, topic| futures::executor::block_on(topic.flush_async()).unwrap(),
        |broker, _| assert!(broker.close_timeout(Duration::ZERO).report().is_drained()),
    ];

    for confirm in confirmations {
        let disk = SimulatedDisk::new(1);
        let config = || TopicConfig::new().durable_with(RawBytes).manual_confirm();
        let broker = open(&disk);
        let topic = broker.create_topic("t", config())?;

        // These need several transactions, and all of them wait until the first has been synced.
        topic.flush()?;
        disk.pause_syncs();
        for _ in 0..8 {
            topic.publish_after(vec![0; 300_000], secs(DAY))?;
        }
        disk.resume_syncs();
        confirm(&broker, &topic);

        let copy = open(&disk.restart());
        assert_eq!(copy.create_topic("t", config())?.stats().delayed, 8);
    }
    Ok(())
}

#[test]
fn stored_ack_implies_stored_delayed_output() -> TestResult {
    let large = || TopicConfig::new().durable_with(RawBytes).manual_confirm();
    let simulator = simulator(1);
    let inputs = simulator.broker().create_topic("inputs", config())?;
    let outputs = simulator.broker().create_topic("outputs", large())?;
    let mut consumer = inputs.group("g", GroupConfig::earliest())?.consumer("m")?;
    inputs.publish(1)?;
    simulator.run_until_idle();

    let batch = consumer.try_recv(1)?;
    for _ in 0..5 {
        outputs.publish_after(vec![0; 300_000], secs(DAY))?;
    }
    batch.ack()?;

    // Each step is one transaction. A crash after it would leave these states.
    let mut states = Vec::new();
    while simulator.step() {
        let topics = stored_topics(simulator.broker())?;
        states.push((topics[0].groups[0].committed[0], topics[1].delayed));
    }

    states.dedup();
    assert_eq!(states, [(0, 2), (0, 4), (1, 5)]);
    Ok(())
}

#[test]
fn power_failure_at_any_write_publishes_each_record_once() -> TestResult {
    // The size limit makes a transaction store only some of the records that are in the ring.
    let config = || {
        let config = TopicConfig::new().durable_with(RawBytes).manual_confirm();
        config.capacity(4).max_disk_bytes(1 << 20)
    };
    let values = Vec::from_iter((0..6).map(|index| vec![index; 40_000]));

    for operations in 0.. {
        let mut disk = SimulatedDisk::new(operations);
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        for value in &values {
            topic.publish_at(value.clone(), time(1))?;
        }
        topic.flush()?;

        disk.cut_power_after(operations);
        simulator.advance(secs(1));
        let has_finished = simulator.broker().storage_errors().is_empty();

        let simulator = restart(simulator, &mut disk);
        let topic = simulator.broker().create_topic("t", config())?;
        simulator.run_until_idle();
        assert!(log_of(&topic) == values, "after {operations} operations");
        assert_eq!(topic.stats().delayed, 0);

        if has_finished {
            assert!(operations > 3);
            break;
        }
    }
    Ok(())
}

#[test]
fn earlier_record_does_not_repeat_those_that_are_in_the_ring() -> TestResult {
    // The size limit makes each transaction store two records.
    let simulator = simulator(1);
    let config = TopicConfig::new()
        .durable_with(RawBytes)
        .manual_confirm()
        .max_disk_bytes(1 << 20);
    let topic = simulator.broker().create_topic("t", config)?;
    simulator.advance(secs(1));

    let values = Vec::from_iter((0..9).map(|index| vec![index; 40_000]));
    for value in &values[..8] {
        topic.publish_at(value.clone(), time(1))?;
    }
    while topic.stats().partitions[0].end == 0 {
        assert!(simulator.step());
    }

    topic.publish_at(values[8].clone(), time(0))?;
    simulator.run_until_idle();
    assert!(log_of(&topic) == values);
    Ok(())
}

#[test]
fn records_are_published_in_the_order_of_their_times_and_then_of_their_calls() -> TestResult {
    for capacity in CAPACITIES {
        let config = || config().capacity(capacity as usize);
        let mut disk = SimulatedDisk::new(1);
        let mut simulator = simulator_on(&disk);
        let due = |value: u64| time(10 + value * 7 % 3);

        for values in [0..10, 10..20] {
            let topic = simulator.broker().create_topic("t", config())?;
            for value in values {
                topic.publish_at(value, due(value))?;
            }
            topic.flush()?;
            simulator = restart(simulator, &mut disk);
        }

        // All of them become due while the topic is not declared.
        simulator.advance(secs(60));
        let topic = simulator.broker().create_topic("t", config())?;

        // This one is not a row yet when the writer finds the others due.
        topic.publish_at(20, time(5))?;
        simulator.run_until_idle();

        let mut expected = Vec::from_iter(0..20);
        expected.sort_by_key(|&value| due(value));
        expected.insert(0, 20);
        assert_eq!(log_of(&topic), expected);
    }
    Ok(())
}

#[test]
fn record_is_published_although_new_ones_arrive_before_each_round() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config())?;
    topic.publish_after(1, Duration::ZERO)?;

    for _ in 0..3 {
        topic.publish_after(2, secs(DAY))?;
        simulator.step();
    }
    assert_eq!(log_of(&topic), [1]);
    Ok(())
}

#[test]
fn full_partition_holds_up_nothing_else() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let keyed = config().partitions(2).key(|value| value);
    let topic = simulator.broker().create_topic("t", keyed)?;
    let other = simulator.broker().create_topic("other", config())?;
    let blocking = GroupConfig::earliest().overflow(Overflow::Block(1));
    let group = topic.group("g", blocking)?;

    let of_partition = |partition| {
        let topic = &topic;
        (0..).filter(move |value| topic.partition_for(value) == Some(partition))
    };
    let mut values = Vec::from_iter(of_partition(0).take(3));
    values.extend(of_partition(1).take(1));
    for (seconds, &value) in (1..).zip(&values) {
        topic.publish_after(value, secs(seconds))?;
    }
    simulator.advance(secs(10));

    let ends = Vec::from_iter(topic.stats().partitions.iter().map(|p| p.end));
    assert_eq!((ends, topic.stats().delayed), (vec![1, 1], 2));
    other.confirm(other.publish(1)?)?;

    // The writer sleeps until the group makes room.
    simulator.advance(secs(10));
    let syncs = disk.syncs();
    simulator.advance(secs(DAY));
    assert_eq!(disk.syncs(), syncs);

    let mut received = take(&mut group.consumer("m")?, 4);
    received.retain(|&value| value != values[3]);
    assert_eq!(received, values[..3]);
    Ok(())
}

#[test]
fn refused_publish_returns_its_value() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let config = || config().durable_with(Fragile::default()).delay_capacity(2);
    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config())?;

    let error = topic.publish_after(13, secs(1)).unwrap_err();
    assert_eq!(error.value, 13);
    assert!(
        matches!(error.kind, Storage { error, .. } if error.kind() == StorageErrorKind::Encode)
    );

    topic.publish_after(1, secs(1))?;
    topic.publish_after(2, secs(2))?;
    topic.flush()?;
    assert_eq!(invalid_field(topic.take_delayed()), "topic");

    // The capacity counts the records of an earlier broker too.
    let simulator = restart(simulator, &mut disk);
    let topic = simulator.broker().create_topic("t", config())?;
    let error = topic.publish_after(3, secs(1)).unwrap_err();
    assert_eq!(error.value, 3);
    assert!(matches!(error.kind, DelayQueueFull { capacity: 2, .. }));

    simulator.advance(secs(1));
    topic.publish_after(3, secs(1))?;

    simulator.broker().close()?;
    let error = topic.publish_after(4, secs(1)).unwrap_err();
    assert!(matches!((error.value, error.kind), (4, Closed { .. })));
    Ok(())
}

#[test]
fn records_that_wait_for_the_disk_are_limited_and_reported_if_it_fails() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let config = TopicConfig::new().durable_with(RawBytes).manual_confirm();
    let topic = simulator.broker().create_topic("t", config)?;
    topic.publish_after(vec![1], secs(DAY))?;
    topic.flush()?;

    for _ in 0..64 {
        topic.publish_after(vec![0; 1 << 20], secs(DAY))?;
    }
    let error = topic.publish_after(vec![2], secs(DAY)).unwrap_err();
    assert!(matches!(
        error.kind,
        DelayQueueFull {
            is_byte_limit: true,
            ..
        }
    ));

    simulator.step();
    topic.publish_after(vec![2], secs(DAY))?;

    disk.cut_power();
    assert_eq!(storage_kind(topic.flush()), StorageErrorKind::Io);
    let error = topic.publish_after(vec![3], secs(DAY)).unwrap_err();
    assert!(matches!(error.kind, Storage { .. }));
    assert_eq!(
        simulator.broker().close().report().delayed,
        [("t".into(), 64)]
    );
    Ok(())
}

#[test]
fn undecodable_record_affects_only_itself_and_is_kept() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let open = || Simulator::open(1, StorageConfig::new(&directory), BrokerConfig::new());
    let codec = Fragile::default();
    let config = || config().durable_with(codec.clone());

    let simulator = open()?;
    let broker = simulator.broker();
    let topic = broker.create_topic("t", config())?;
    for value in [6, 7, 8] {
        topic.publish_at(value, time(1))?;
    }
    topic.publish_at(9, time(3))?;
    codec.is_broken.store(true, SeqCst);

    let drained = broker.drain(secs(DAY));
    assert_eq!(storage_kind(drained), StorageErrorKind::Decode);
    assert_eq!((log_of(&topic), simulator.now()), (vec![6, 8, 9], time(3)));
    assert_eq!(topic.stats().delayed, 1);
    let error = broker.storage_errors()[0].to_string();
    assert!(error.contains("t/0: 7 has no decoding"), "{error}");

    // The attempts are at 1, 2, 4 and 8 seconds.
    simulator.advance(secs(10));
    let report = broker.close().into_report();
    assert_eq!((report.store_errors.len(), report.delayed), (1, vec![]));

    Directory::open(&directory)?.verify(|_| {})?;
    let rows = Admin::open(&directory)?.delayed_records("t", 0, 10)?;
    let rows = Vec::from_iter(
        rows.into_iter()
            .map(|row| (row.due, row.failures, row.payload)),
    );
    let payload = Payload::from_stored(codec.name(), &7_u64.to_le_bytes());
    assert_eq!(rows, [(time(1), 4, payload)]);

    // The next broker fails once more, and is then repaired.
    let simulator = open()?;
    let topic = simulator.broker().create_topic("t", config())?;
    simulator.advance(secs(16));
    assert_eq!(simulator.broker().storage_errors().len(), 1);

    codec.is_broken.store(false, SeqCst);
    simulator.advance(secs(16));
    simulator.broker().drain(Duration::ZERO)?;
    assert_eq!(log_of(&topic), [6, 8, 9, 7]);
    Ok(())
}

#[test]
fn admin_lists_the_delayed_records_of_a_stopped_program_in_pages() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let simulator = Simulator::open(1, StorageConfig::new(&directory), BrokerConfig::new())?;
    let topic = simulator
        .broker()
        .create_topic("t", config().partitions(2))?;
    for value in [4, 3, 2, 1] {
        topic.publish_at(value, time(value))?;
    }

    let running = Admin::new(simulator.broker()).delayed_records("t", 0, 10);
    assert_eq!(invalid_field(running), "delayed_records");
    simulator.broker().close()?;

    let admin = Admin::open(&directory)?;
    let page = |skip, limit| {
        let records = admin.delayed_records("t", skip, limit).unwrap();
        Vec::from_iter(records.iter().map(|record| (record.partition, record.due)))
    };
    assert_eq!(page(0, 1), [(0, time(2))]);
    assert_eq!(page(1, 2), [(0, time(4)), (1, time(1))]);
    assert_eq!(page(3, 10), [(1, time(3))]);
    Ok(())
}

#[test]
fn deleted_undecodable_record_stays_deleted_even_after_a_salvage() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let open =
        |path: &std::path::Path| Simulator::open(1, StorageConfig::new(path), BrokerConfig::new());
    let codec = Fragile::default();
    let config = || config().partitions(2).durable_with(codec.clone());

    let simulator = open(directory.path())?;
    let topic = simulator.broker().create_topic("t", config())?;
    for (value, seconds) in [(7, 1), (7, 1), (8, 11), (9, DAY)] {
        topic.publish_at(value, time(seconds))?;
    }
    codec.is_broken.store(true, SeqCst);
    simulator.advance(secs(10));

    let delete = |topic| Directory::delete_undecodable_delayed(&directory, topic);
    assert_eq!(storage_kind(delete("t")), StorageErrorKind::Locked);
    let _ = simulator.broker().close();

    let earlier = std::fs::read(directory.path().join(DATA_FILE)).unwrap();
    assert!(matches!(delete("other"), Err(Error::TopicNotFound(_))));
    assert_eq!([delete("t")?, delete("t")?], [2, 0]);
    Directory::open(&directory)?.verify(|_| {})?;
    let (salvaged, report) = salvage_with_stale_rows(directory.path(), &earlier);
    assert_eq!(report.lost_delayed, []);

    for path in [directory.path(), salvaged.path()] {
        let simulator = open(path)?;
        let topic = simulator.broker().create_topic("t", config())?;
        assert_eq!(topic.stats().delayed, 2);

        simulator.broker().drain(secs(2 * DAY))?;
        let mut values = log_of(&topic);
        values.sort_unstable();
        assert_eq!(values, [8, 9]);
    }
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn row_that_is_damaged_while_open_affects_only_itself() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let storage = StorageConfig::new(&directory).cache_bytes(0);
    let simulator = Simulator::open(1, storage, BrokerConfig::new())?;
    let config = TopicConfig::new().durable_with(RawBytes).manual_confirm();
    let topic = simulator.broker().create_topic("t", config)?;
    for seed in 0..3 {
        topic.publish_after(noise(seed, 5000), secs(1))?;
    }
    topic.flush()?;

    let path = directory.path().join(DATA_FILE);
    let mut bytes = std::fs::read(&path).unwrap();
    for start in find_all(&bytes, &noise(1, 32)) {
        bytes[start] ^= 1;
    }
    std::fs::write(&path, bytes).unwrap();

    let drained = simulator.broker().drain(secs(DAY));
    assert_eq!(storage_kind(drained), StorageErrorKind::Corrupt);
    assert!(log_of(&topic) == [noise(0, 5000), noise(2, 5000)]);
    assert_eq!(topic.stats().delayed, 1);
    Ok(())
}

#[test]
fn failed_read_only_delays_a_record() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = Simulator::open(1, disk.storage().cache_bytes(0), BrokerConfig::new())?;
    let topic = simulator.broker().create_topic("t", config())?;
    topic.publish_after(1, secs(10))?;
    simulator.advance(secs(5));

    disk.fail_reads(u64::MAX);
    simulator.advance(secs(10));
    assert_eq!(topic.stats().delayed, 1);

    disk.fail_reads(0);
    simulator.advance(secs(1));
    assert_eq!(log_of(&topic), [1]);
    Ok(())
}

#[test]
fn drain_waits_for_all_records_and_close_only_for_the_due_ones() -> TestResult {
    for capacity in CAPACITIES {
        let simulator = simulator(capacity);
        let broker = simulator.broker();
        let topic = broker.create_topic("t", config().capacity(capacity as usize))?;
        let group = topic.group("g", GroupConfig::earliest())?;

        // Each record has a successor, and that of the last one is not due.
        let output = topic.clone();
        group.subscribe("m", move |record| {
            match *record {
                0 => {}
                1 => output.publish_after(0, secs(DAY))?,
                value => output.publish_after(value - 1, Duration::ZERO)?,
            }
            Ok(())
        })?;

        topic.publish_after(0, secs(DAY))?;
        assert!(matches!(broker.drain(secs(60)), Err(Error::TimedOut)));
        broker.drain(Duration::MAX)?;
        assert_eq!(simulator.now(), time(DAY));

        for _ in 0..4 {
            topic.publish_after(3, Duration::ZERO)?;
        }
        let report = broker.close().into_report();
        assert!(report.is_drained(), "{report}");
        assert_eq!(simulator.now(), time(DAY));
        assert_eq!(group.stats().counters.acked, 1 + 4 * 3);
        assert_eq!(topic.stats().delayed, 4);
    }
    Ok(())
}

#[test]
fn close_does_not_wait_for_a_partition_that_stays_full() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", config().delay_capacity(1))?;
    topic.group("g", GroupConfig::earliest().overflow(Overflow::Block(1)))?;
    topic.publish(1)?;
    topic.publish_after(2, Duration::ZERO)?;
    simulator.run_until_idle();

    let report = broker.close_timeout(secs(3600)).into_report();
    assert!(simulator.now() < time(60), "{:?}", simulator.now());
    assert_eq!((report.unacked(), report.delayed), (1, vec![]));
    Ok(())
}

#[test]
fn deleted_topic_takes_its_records_with_it() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let simulator = Simulator::open(1, StorageConfig::new(&directory), BrokerConfig::new())?;
    let broker = simulator.broker();
    let config = || TopicConfig::new().durable_with(RawBytes).manual_confirm();
    let fill = || {
        let topic = broker.create_topic("t", config())?;
        assert_eq!(topic.stats().delayed, 0);

        for seed in 0..20 {
            topic.publish_after(noise(seed, 50_000), secs(1))?;
        }
        topic.flush()?;
        broker.delete_topic("t")?;
        simulator.advance(secs(2));

        assert_eq!(topic.stats().partitions[0].end, 0);
        Ok::<_, Error>(broker.stats().storage.unwrap().file_bytes)
    };

    // The file would grow if the rows stayed.
    let first = fill()?;
    let mut last = first;
    for _ in 0..7 {
        last = fill()?;
    }
    assert!(last <= 2 * first, "{first} and {last} bytes");
    Ok(())
}

#[test]
fn settings_of_a_later_broker_apply_to_stored_records() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config())?;
    for value in [4, 5, 1000, 6] {
        topic.publish_after(value, secs(1))?;
    }
    topic.flush()?;

    let simulator = restart(simulator, &mut disk);
    let broker = simulator.broker();
    let refused = broker.create_single_producer("t", config()).map(drop);
    assert_eq!(storage_kind(refused), StorageErrorKind::SettingsMismatch);

    // The ring has become too small for all due records, so they are published in two steps.
    simulator.advance(secs(1));
    let topic = broker.create_topic("t", config().capacity(2))?;
    let mut ends = Vec::new();
    while simulator.step() {
        ends.push(topic.stats().partitions[0].end);
    }

    ends.dedup();
    assert_eq!(ends, [2, 4]);
    assert_eq!(log_of(&topic), [4, 5, 1000, 6]);
    Ok(())
}

#[test]
fn times_follow_the_wall_clock() -> TestResult {
    let clock = SteppingClock::at_day(10);
    clock.set_wall_time(20);
    let settings = BrokerConfig::new().clock(clock.clone());
    let broker = Broker::open_with_config(SimulatedDisk::new(1).storage(), settings)?;
    let topic = broker.create_topic("t", config())?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;

    topic.publish_after(1, secs(2 * DAY))?;
    topic.publish_at(2, time(30 * DAY))?;

    // After a step back, the first record waits for longer than its delay.
    clock.set_wall_time(19);
    clock.advance(secs(2 * DAY));
    topic.publish_after(0, Duration::ZERO)?;
    assert_eq!(take(&mut consumer, 1), [0]);
    topic.flush()?;
    assert_eq!(topic.stats().delayed, 2);

    clock.advance(secs(DAY));
    wait_until(|| topic.stats().delayed == 1);
    assert_eq!(take(&mut consumer, 1), [1]);
    Ok(())
}

#[test]
fn sleeping_writer_notices_a_step_of_the_wall_clock() -> TestResult {
    /// Reports each deadline for which a thread sleeps.
    struct Reporting(SteppingClock, mpsc::Sender<Timestamp>);

    impl Clock for Reporting {
        fn now(&self) -> Timestamp {
            self.0.now()
        }

        fn wall_time(&self) -> Timestamp {
            self.0.wall_time()
        }

        fn wake_at(&self, deadline: Timestamp, waker: &std::task::Waker) -> Option<Duration> {
            let sleep = self.0.wake_at(deadline, waker);
            if deadline < Timestamp::MAX {
                _ = self.1.send(deadline);
            }
            sleep
        }
    }

    let clock = SteppingClock::at_day(0);
    let (sender, deadlines) = mpsc::channel();
    let settings = BrokerConfig::new().clock(Reporting(clock.clone(), sender));
    let broker = Broker::open_with_config(SimulatedDisk::new(1).storage(), settings)?;
    let topic = broker.create_topic("t", config())?;
    topic.publish_at(1, time(30 * DAY))?;
    topic.flush()?;

    // The writer first waits for its empty commit.
    let next_deadline = || deadlines.recv_timeout(WATCHDOG).unwrap();
    while next_deadline() != time(1) {}
    clock.advance(secs(1));
    let deadline = std::iter::repeat_with(next_deadline).find(|&deadline| deadline > time(1));
    assert_eq!(deadline, Some(time(61)));

    clock.set_wall_time(31);
    clock.advance(secs(60));
    wait_until(|| topic.stats().delayed == 0);
    Ok(())
}

#[test]
fn large_value_is_decoded_on_a_thread_that_does_not_wait_for_the_writer() -> TestResult {
    const LEN: usize = 512 * 1024;

    /// Flushes its topic whenever it decodes, and counts the calls that have been refused.
    #[derive(Clone, Default)]
    struct Flushing(Arc<(OnceLock<Topic<u64>>, AtomicU64)>);

    impl Codec<[u8; LEN]> for Flushing {
        fn name(&self) -> &str {
            "flushing"
        }

        fn encode(&self, value: &[u8; LEN], buffer: &mut Vec<u8>) -> Result<(), CodecError> {
            buffer.push(value[0]);
            Ok(())
        }

        fn decode(&self, bytes: &[u8]) -> Result<[u8; LEN], CodecError> {
            let (topic, refusals) = &*self.0;
            if matches!(topic.get().unwrap().flush(), Err(Error::TimedOut)) {
                refusals.fetch_add(1, SeqCst);
            }
            Ok([bytes[0]; LEN])
        }
    }

    let test = || {
        let settings = BrokerConfig::new().clock(ManualClock::new());
        let broker = Broker::open_with_config(SimulatedDisk::new(1).storage(), settings)?;
        let codec = Flushing::default();
        _ = codec.0.0.set(broker.create_topic("small", config())?);

        let large = TopicConfig::new().durable_with(codec.clone()).capacity(1);
        let topic = broker.create_topic("large", large)?;
        topic
            .publish_after([1; LEN], Duration::ZERO)
            .map_err(|error| error.kind)
            .unwrap();

        wait_until(|| topic.stats().delayed == 0);
        assert_eq!(codec.0.1.load(SeqCst), 1);
        Ok(())
    };

    let thread = std::thread::Builder::new().stack_size(128 * LEN);
    thread.spawn(test).unwrap().join().unwrap()
}
