//! Stored dead letters are removed only by a call that asks for it and that can store the removal.

use std::io::ErrorKind;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use futures::FutureExt;
use ringlog::codec::{Codec, CodecError, Postcard};
use ringlog::config::BrokerConfig;
use ringlog::durable::StorageConfig;
use ringlog::error::StorageErrorKind;
use ringlog::stats::DeliveryState;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    DeliveryOrder, Error, Failure, Group, GroupConfig, RetryPolicy, StartAt, Topic, TopicConfig,
};

use super::{DATA_FILE, config, salvage_with_stale_rows, simulator_on, storage_kind, store, take};
use crate::support::{CloseResultExt, TestResult, WATCHDOG, at, consume, dead_letter_ids, secs};

/// One run of a program that declares the topic and the group.
struct Run {
    topic: Topic<u64>,
    group: Group<u64>,
    simulator: Simulator,
}

impl Run {
    fn start(disk: &SimulatedDisk, capacity: Option<usize>) -> Self {
        Self::on(simulator_on(disk), capacity)
    }

    fn in_directory(path: &Path) -> Self {
        let simulator = Simulator::open(1, StorageConfig::new(path), BrokerConfig::new());

        Self::on(simulator.unwrap(), None)
    }

    fn on(simulator: Simulator, capacity: Option<usize>) -> Self {
        let mut group = GroupConfig::earliest();
        if let Some(capacity) = capacity {
            group = group.dead_letter_capacity(capacity);
        }

        let topic = simulator.broker().create_topic("t", config()).unwrap();
        let group = topic.group("g", group).unwrap();
        Self {
            topic,
            group,
            simulator,
        }
    }

    fn reject(&self, values: Range<u64>) {
        store(&self.topic, values);

        let mut consumer = self.group.consumer("m").unwrap();
        while let Ok(batch) = consumer.try_recv(100) {
            for offset in batch.offsets() {
                batch.settle(offset, Err(Failure::reject("no"))).unwrap();
            }
        }
        self.topic.flush().unwrap();
    }

    fn payloads(&self) -> Vec<u64> {
        self.group
            .dead_letters(None, usize::MAX)
            .unwrap()
            .iter()
            .map(|dead| *dead.payload().unwrap())
            .collect()
    }
}

#[test]
fn declaring_with_default_settings_keeps_all_dead_letters() {
    let disk = SimulatedDisk::new(1);
    Run::start(&disk, Some(5000)).reject(0..1100);

    for capacity in [None, Some(5000)] {
        assert_eq!(Run::start(&disk, capacity).payloads().len(), 1100);
    }
}

#[test]
fn pages_join_the_dead_letters_on_disk_and_in_memory() -> TestResult {
    let disk = SimulatedDisk::new(1);
    Run::start(&disk, None).reject(0..50);

    // The default capacity of a group in memory would evict some of these.
    let run = Run::start(&disk, None);
    run.reject(50..1200);
    let ids = dead_letter_ids(&run.group);
    let deleted = ids.iter().copied().step_by(3);
    assert_eq!(run.group.delete_dead_letters(deleted)?, 400);

    let expected = Vec::from_iter((0..1200).filter(|value| value % 3 != 0));
    for limit in [1, 7, 800, 801] {
        let mut page = run.group.dead_letters(None, limit)?;
        for chunk in expected.chunks(limit) {
            assert!(page.iter().flat_map(|dead| dead.payload()).eq(chunk));
            page = run.group.dead_letters(page[chunk.len() - 1].id(), limit)?;
        }
        assert!(page.is_empty());
    }

    let ids = dead_letter_ids(&run.group);
    run.simulator.broker().close()?;
    let run = Run::start(&disk, None);
    assert_eq!(
        (run.payloads(), dead_letter_ids(&run.group)),
        (expected, ids)
    );
    assert_eq!(run.group.stats().dead_letters, 800);
    Ok(())
}

#[test]
fn id_is_not_used_again_after_a_deletion_or_a_crash() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let mut last = None;

    for value in 0..8 {
        let run = Run::start(&disk, None);
        run.reject(value..value + 1);
        let ids = dead_letter_ids(&run.group);
        assert!(ids.len() == 1 && Some(ids[0]) > last);

        last = Some(ids[0]);
        run.group.delete_dead_letters(ids)?;
        run.topic.flush()?;
    }

    // The crash loses the dead letter, and the record gets another one.
    let mut seen = Vec::new();
    for _ in 0..2 {
        let run = Run::start(&disk, None);
        store(&run.topic, [8]);
        let mut consumer = run.group.consumer("m")?;
        consumer.try_recv(1)?.nack(Failure::reject("no"))?;

        seen.extend(dead_letter_ids(&run.group));
        disk = disk.restart();
    }
    assert!(seen.len() == 2 && seen[0] != seen[1]);
    Ok(())
}

/// A payload that counts its instances.
#[derive(Clone)]
struct Counted(#[expect(dead_code, reason = "only its count matters")] Arc<()>);

#[derive(Clone, Default)]
struct CountingCodec {
    instances: Arc<()>,
    calls: Arc<AtomicUsize>,
}

impl Codec<Counted> for CountingCodec {
    fn name(&self) -> &str {
        "counting"
    }

    fn encode(&self, _: &Counted, out: &mut Vec<u8>) -> Result<(), CodecError> {
        self.calls.fetch_add(1, SeqCst);
        out.extend([0; 100]);
        Ok(())
    }

    fn decode(&self, _: &[u8]) -> Result<Counted, CodecError> {
        self.calls.fetch_add(1, SeqCst);
        Ok(Counted(self.instances.clone()))
    }
}

#[test]
fn stored_dead_letters_leave_memory_and_are_not_read_at_a_start() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let codec = CountingCodec::default();
    let copies = Arc::new(());
    let start = || -> Result<_, Error> {
        let simulator = simulator_on(&disk);
        let config = TopicConfig::new().durable_with(codec.clone());
        let topic = simulator.broker().create_topic("t", config)?;

        let copies = Arc::downgrade(&copies);
        let copy = move |_: &Counted| copies.upgrade().map(Counted);
        let group = topic.group("g", GroupConfig::with_payload_copy(StartAt::Earliest, copy))?;
        Ok((simulator, topic, group))
    };

    let (simulator, topic, group) = start()?;
    group.subscribe("m", |_| Err(Failure::reject("no")))?;
    topic.publish_batch(&mut vec![Counted(Arc::default()); 1500])?;
    simulator.broker().drain(WATCHDOG)?;
    topic.flush()?;
    assert_eq!(Arc::strong_count(&copies) - 1, 1024);
    simulator.broker().close()?;

    codec.calls.store(0, SeqCst);
    let (_simulator, topic, group) = start()?;
    topic.flush()?;
    assert_eq!(
        (group.stats().dead_letters, codec.calls.load(SeqCst)),
        (1500, 0)
    );

    assert_eq!(group.dead_letters(None, 10)?.len(), 10);
    assert_eq!(codec.calls.load(SeqCst), 10);
    Ok(())
}

#[test]
fn wildcard_subscription_reads_stored_dead_letters() -> TestResult {
    let disk = SimulatedDisk::new(1);
    Run::start(&disk, None).reject(0..3);

    let simulator = simulator_on(&disk);
    let broker = simulator.broker();
    broker.create_topic("t", config())?;
    let wildcard = broker.group_matching("*", "g", GroupConfig::<u64>::earliest(), |_| Ok(()))?;
    assert_eq!(wildcard.dead_letters()?.len(), 3);

    wildcard.stop()?;
    assert_eq!(wildcard.dead_letters()?.len(), 3);
    Ok(())
}

#[test]
fn new_dead_letters_evict_only_each_other() {
    for capacity in 0..4 {
        let disk = SimulatedDisk::new(1);
        Run::start(&disk, None).reject(0..5);

        let run = Run::start(&disk, Some(capacity as usize));
        run.reject(5..10);
        run.reject(10..15);
        let expected = Vec::from_iter((0..5).chain(15 - capacity..15));
        assert_eq!(run.payloads(), expected);
        assert_eq!(run.group.stats().dead_letters_evicted, 10 - capacity);
        drop(run);

        assert_eq!(Run::start(&disk, Some(0)).payloads(), expected);
    }
}

#[test]
fn restored_dead_letter_is_not_evicted_after_a_failed_redrive() {
    for capacity in 0..2 {
        let disk = SimulatedDisk::new(1);
        Run::start(&disk, None).reject(0..4);

        let run = Run::start(&disk, Some(capacity as usize));
        run.topic.flush().unwrap();
        _ = run.group.redrive(dead_letter_ids(&run.group)).unwrap();
        let mut consumer = run.group.consumer("m").unwrap();
        for value in 0..4 {
            let batch = consumer.try_recv(1).unwrap();
            match value {
                2 => batch.ack().unwrap(),
                _ => batch.nack(Failure::reject("no")).unwrap(),
            }
        }
        drop(consumer);
        run.reject(4..8);
        drop(run);

        let expected = Vec::from_iter([0, 1, 3].into_iter().chain(8 - capacity..8));
        assert_eq!(Run::start(&disk, None).payloads(), expected);
    }
}

#[test]
fn declaring_with_fewer_fields_keeps_the_stored_payloads() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let service = simulator_on(&disk);
    let topic = service
        .broker()
        .create_topic("t", TopicConfig::<(u8, u8)>::new().durable_with(Postcard))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    topic.confirm(topic.publish((1, 2))?)?;
    group.consumer("m")?.recv(1)?.nack(Failure::reject("no"))?;
    service.broker().close()?;

    let script = simulator_on(&disk);
    let topic = script
        .broker()
        .create_topic("t", TopicConfig::new().durable_with(FirstByte))?;
    assert_eq!(
        topic
            .group("g", GroupConfig::earliest())?
            .dead_letters(None, usize::MAX)
            .unwrap()[0]
            .payload(),
        Some(&1)
    );
    script.broker().close()?;

    let service = simulator_on(&disk);
    let topic = service
        .broker()
        .create_topic("t", TopicConfig::<(u8, u8)>::new().durable_with(Postcard))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    assert_eq!(
        group.dead_letters(None, usize::MAX).unwrap()[0].payload(),
        Some(&(1, 2))
    );
    Ok(())
}

/// Ignores the fields after the first, as a JSON codec ignores those that it does not know.
struct FirstByte;

impl Codec<u8> for FirstByte {
    fn name(&self) -> &str {
        "postcard"
    }

    fn encode(&self, value: &u8, out: &mut Vec<u8>) -> Result<(), CodecError> {
        out.push(*value);
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<u8, CodecError> {
        Ok(bytes[0])
    }
}

/// Returns the errors of all calls that remove dead letters.
fn removal_errors(group: &Group<u64>) -> [Error; 3] {
    [
        group.delete_dead_letters([]).unwrap_err(),
        group.redrive([]).unwrap_err(),
        group
            .delete_dead_letters_async([])
            .now_or_never()
            .unwrap()
            .unwrap_err(),
    ]
}

#[test]
fn removing_dead_letters_fails_after_a_close() {
    let run = Run::start(&SimulatedDisk::new(1), None);
    run.reject(0..2);
    run.simulator.broker().close().unwrap();

    assert!(
        removal_errors(&run.group)
            .iter()
            .all(|error| matches!(error, Error::Closed))
    );
    assert_eq!(run.group.dead_letters(None, usize::MAX).unwrap().len(), 2);
}

#[test]
fn removing_dead_letters_fails_after_a_write_error() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let run = Run::start(&disk, None);
    run.reject(0..2);

    disk.fail_with(ErrorKind::StorageFull);
    run.topic.publish(2)?;
    assert!(run.topic.flush().is_err());

    for error in removal_errors(&run.group) {
        assert_eq!(storage_kind::<()>(Err(error)), StorageErrorKind::DiskFull);
    }
    assert_eq!(run.group.dead_letters(None, usize::MAX).unwrap().len(), 2);
    Ok(())
}

#[test]
fn removing_dead_letters_fails_after_their_wildcard_has_stopped() -> TestResult {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let broker = simulator.broker();
    let topic = broker.create_topic("t", config())?;
    let wildcard = broker.group_matching("*", "g", GroupConfig::<u64>::earliest(), |_| Ok(()))?;
    let group = topic.find_group("g")?;
    store(&topic, 0..2);
    let mut consumer = group.consumer("m")?;
    for _ in 0..2 {
        consumer.try_recv(1)?.nack(Failure::reject("no"))?;
    }
    drop(consumer);
    wildcard.stop()?;

    assert!(
        removal_errors(&group)
            .iter()
            .all(|error| matches!(error, Error::Closed))
    );
    assert_eq!(
        topic
            .group("g", GroupConfig::earliest())?
            .dead_letters(None, usize::MAX)?
            .len(),
        2
    );
    Ok(())
}

#[test]
fn redriven_record_has_the_payload_of_its_dead_letter_and_a_replayed_one_has_not() -> TestResult {
    let simulator = simulator_on(&SimulatedDisk::new(1));
    let topic = simulator.broker().create_topic("t", config().capacity(1))?;
    let config = GroupConfig::with_payload_copy(StartAt::Earliest, |_: &u64| Some(99));
    let group = topic.group("g", config)?;
    let mut consumer = group.consumer("m")?;
    store(&topic, [7]);
    consumer.try_recv(1)?.nack(Failure::reject("no"))?;

    // The record is in the ring in the first round, and only on disk in the second.
    for _ in 0..2 {
        _ = group.redrive(dead_letter_ids(&group).pop())?;
        assert_eq!(take(&mut consumer, 1), [99]);

        store(&topic, 0..200);
        group.seek(0, StartAt::Earliest)?;
        let batch = consumer.try_recv(1)?;
        assert!(batch.iter().map(|record| *record).eq([7]));
        batch.nack(Failure::reject("no"))?;
    }
    Ok(())
}

#[test]
fn redrive_after_a_restart_leaves_the_waiting_records_as_they_are() -> TestResult {
    let start = |disk: &SimulatedDisk| -> Result<_, Error> {
        let simulator = simulator_on(disk);
        let topic = simulator
            .broker()
            .create_topic("t", config().key_with(|value| value % 10))?;
        let config = GroupConfig::earliest().order(DeliveryOrder::Key);
        let group = topic.group("g", config.retry(RetryPolicy::fixed(3, secs(3600))))?;
        Ok((group.consumer("m")?, group, topic, simulator))
    };

    // One dead letter has the key of the waiting record, and the other is above that record.
    let mut disk = SimulatedDisk::new(1);
    let (mut consumer, _, topic, _simulator) = start(&disk)?;
    store(&topic, [1, 11, 2]);
    for failure in [Failure::reject("no"), "down".into(), Failure::reject("no")] {
        consumer.try_recv(1)?.nack(failure)?;
    }
    topic.flush()?;

    // The first redrive is still waiting for its retries at the next restart.
    for succeeds in [false, true] {
        disk = disk.restart();
        let (mut consumer, group, topic, _simulator) = start(&disk)?;

        // Only the saves after the first one look at the records that have changed.
        topic.flush()?;
        assert_eq!(group.redrive(dead_letter_ids(&group))?.accepted, 2);

        for offset in [0, 2] {
            let batch = consumer.try_recv(9)?;
            assert_eq!(batch.offsets(), offset..offset + 1);
            if succeeds {
                batch.ack()?
            } else {
                batch.nack("down")?
            }
        }

        // This ack makes the writer save a checkpoint.
        store(&topic, [3]);
        assert_eq!(take(&mut consumer, 1), [3]);
        topic.flush()?;
    }

    let (mut consumer, group, _topic, simulator) = start(&disk.restart())?;
    assert!(consumer.try_recv(1).is_err());
    simulator.advance(secs(3600));
    assert!(
        consumer
            .try_recv(9)?
            .iter()
            .map(|record| (*record, record.attempt()))
            .eq([(11, 2)])
    );
    assert_eq!((group.stats().unacked, group.stats().dead_letters), (1, 0));
    Ok(())
}

#[test]
fn close_cancels_a_redrive() {
    let disk = SimulatedDisk::new(1);
    let run = Run::start(&disk, None);
    run.reject(0..1);

    _ = run.group.redrive(dead_letter_ids(&run.group)).unwrap();
    let mut consumer = run.group.consumer("m").unwrap();
    let receipt = consumer.try_recv(1).unwrap().detach();
    assert!(run.simulator.broker().close().report().is_drained());

    assert!(receipt.ack().is_err());
    assert_eq!(run.group.dead_letters(None, usize::MAX).unwrap().len(), 1);
    assert_eq!(
        Run::start(&disk, None)
            .group
            .dead_letters(None, usize::MAX)
            .unwrap()
            .len(),
        1
    );
}

#[test]
fn failed_redrive_keeps_the_fields_that_its_payload_type_ignores() -> TestResult {
    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Partial {
        id: u64,
    }

    let disk = SimulatedDisk::new(1);
    let whole = serde_json::json!({ "id": 1, "note": "kept" });
    let config = TopicConfig::<serde_json::Value>::new().durable();

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config.clone())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    group.subscribe("m", |_| Err(Failure::reject("no")))?;
    topic.publish(whole.clone())?;
    simulator.broker().close()?;

    let simulator = simulator_on(&disk);
    let partial = TopicConfig::<Partial>::new().durable();
    let topic = simulator.broker().create_topic("t", partial)?;
    let group = topic.group("g", GroupConfig::earliest())?;
    _ = group.redrive(dead_letter_ids(&group))?;
    group
        .consumer("m")?
        .try_recv(1)?
        .nack(Failure::reject("again"))?;
    simulator.broker().close()?;

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config)?;
    let dead_letter = &topic
        .group("g", GroupConfig::earliest())?
        .dead_letters(None, usize::MAX)?[0];
    assert_eq!(
        (&*dead_letter.error().to_string(), dead_letter.payload()),
        ("again", Some(&whole))
    );
    Ok(())
}

#[test]
fn cost_of_a_save_does_not_grow_with_the_deleted_dead_letters() -> TestResult {
    let count = std::env::var("RINGLOG_DEAD_LETTERS").map_or(10_000, |n| n.parse().unwrap());
    let disk = SimulatedDisk::new(1);
    let run = Run::start(&disk, None);
    run.reject(0..count);
    let ids = dead_letter_ids(&run.group);

    // Returns the bytes that the deletion of one dead letter writes.
    let delete = |run: &Run, index: usize| -> Result<u64, Error> {
        let written = || {
            run.simulator
                .broker()
                .stats()
                .storage
                .unwrap()
                .bytes_written
        };
        run.topic.flush()?;
        let before = written();

        assert_eq!(run.group.delete_dead_letters([ids[index]])?, 1);
        run.topic.flush()?;
        Ok(written() - before)
    };
    let unfragmented = delete(&run, 1001)?;

    let even = ids.iter().copied().step_by(2);
    run.group.delete_dead_letters(even)?;
    let fragmented = delete(&run, 2001)?;
    run.simulator.broker().close()?;

    let run = Run::start(&disk, None);
    let restored = delete(&run, 3001)?;
    let costs = [unfragmented, fragmented, restored];
    assert!(
        fragmented.max(restored) <= unfragmented * 3 / 2,
        "{costs:?}"
    );
    println!("{costs:?} bytes");

    let run = Run::start(&disk.restart(), None);
    let mut expected = Vec::from_iter((1..count).step_by(2));
    expected.retain(|value| ![1001, 2001, 3001].contains(value));
    assert!(run.payloads() == expected);
    assert_eq!(run.group.stats().dead_letters, count / 2 - 3);
    Ok(())
}

#[test]
fn salvage_does_not_return_deleted_dead_letters() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    Run::in_directory(directory.path()).reject(0..1200);
    let earlier = std::fs::read(directory.path().join(DATA_FILE)).unwrap();

    // The ids are stored in blocks, of which some become empty before and between these.
    let kept = [550, 551, 1100];
    let run = Run::in_directory(directory.path());
    let mut deleted = run.group.dead_letters(None, usize::MAX)?;
    deleted.retain(|dead| !kept.contains(&dead.position().offset));
    run.group
        .delete_dead_letters(deleted.iter().flat_map(|dead| dead.id()))?;
    run.simulator.broker().close()?;

    // A start rewrites most rows of the group.
    let run = Run::in_directory(directory.path());
    assert_eq!(run.payloads(), kept);
    run.simulator.broker().close()?;

    let (salvaged, report) = salvage_with_stale_rows(directory.path(), &earlier);
    assert_eq!(report.lost_dead_letters, []);
    assert_eq!(Run::in_directory(salvaged.path()).payloads(), kept);
    Ok(())
}

#[test]
fn dead_letter_that_is_only_on_disk_is_never_reported_as_acked() -> TestResult {
    let disk = SimulatedDisk::new(1);

    // The first run has only the newest dead letters in memory, and the second one none.
    for values in [0..1100, 1100..1100] {
        let run = Run::start(&disk, None);
        run.reject(values);

        for is_closed in [false, true] {
            if is_closed {
                run.simulator.broker().close()?;
                let result = run.group.dead_letters(None, usize::MAX);
                let message = result.as_ref().unwrap_err().to_string();

                assert_eq!(storage_kind(result), StorageErrorKind::Closed);
                assert!(message.contains("read before the close"), "{message}");
            }

            for offset in 0..1100 {
                let state = run.group.delivery_state(at(0, offset))?;
                assert!(matches!(
                    state,
                    DeliveryState::DeadLettered | DeliveryState::Passed
                ));
            }
        }
    }
    Ok(())
}

#[test]
fn late_erase_of_a_group_keeps_the_dead_letters_of_its_successor() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let mut run = Run::start(&disk, None);
    run.reject(0..1);

    // The call is cancelled, so the next one asks the writer to erase the group again.
    let deleted = run.group.clone();
    assert!(deleted.delete_async().now_or_never().is_none());

    // Some of these dead letters leave memory.
    run.group = run.topic.group("g", GroupConfig::earliest())?;
    run.reject(1..1100);
    deleted.delete()?;

    let run = Run::start(&disk.restart(), None);
    assert!(run.payloads() == Vec::from_iter(0..1100));
    Ok(())
}

#[test]
fn further_dead_letter_of_a_group_with_a_stage_costs_as_much_as_an_early_one() -> TestResult {
    const COUNT: u64 = 20_000;

    let directory = tempfile::tempdir().unwrap();
    let open = |path: &Path| -> Result<_, Error> {
        let storage = StorageConfig::new(path);
        let simulator = Simulator::open(1, storage, BrokerConfig::new())?;
        let topic = simulator.broker().create_topic("t", config())?;
        let group = topic.group("g", GroupConfig::earliest())?;
        let stage = topic.group("stage", GroupConfig::earliest().after(["g"]).order_only())?;

        Ok((simulator, topic, group, stage))
    };

    let (simulator, topic, group, _) = open(directory.path())?;
    group.subscribe("m", |record| match *record % 2 {
        0 => Ok(()),
        _ => Err(Failure::reject("odd")),
    })?;
    let bytes_for = |values: Range<u64>| {
        let written = || simulator.broker().stats().storage.unwrap().bytes_written;
        store(&topic, values);
        let before = written();

        simulator.run_until_idle();
        topic.flush().unwrap();
        written() - before
    };

    let early = bytes_for(0..2);
    bytes_for(2..COUNT - 2);
    let late = bytes_for(COUNT - 2..COUNT);
    simulator.broker().close_timeout(secs(0))?;

    // The B-tree has become deeper.
    assert!(late <= early + 10 * 4096, "{early} and {late} bytes");

    let (salvaged, report) = salvage_with_stale_rows(directory.path(), &[]);
    assert!(report.reset_groups.is_empty());

    for path in [directory.path(), salvaged.path()] {
        let (_simulator, _, _, stage) = open(path)?;
        let received = consume(&mut stage.consumer("m")?);
        assert!(received.into_iter().eq((0..COUNT).step_by(2)));
    }
    Ok(())
}
