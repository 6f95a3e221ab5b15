//! What is restored after a restart.

use std::fs;
use std::path::Path;

use ringlog::codec::RawBytes;
use ringlog::error::StorageErrorKind;
use ringlog::testing::SimulatedDisk;
use ringlog::{Broker, Error, Failure, Group, GroupConfig, StartAt, Topic, TopicConfig};

use super::{
    DATA_FILE, config, crash, find_all, open, salvage_with_stale_rows, simulator_on, storage_kind,
    store, take,
};
use crate::support::{CAPACITIES, CloseResultExt, TestResult, at, consume, dead_letter_ids, secs};

// A-E1, B-E1
#[test]
fn close_and_reopen_keep_records_and_offsets() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(&directory)?;
    let topic = broker.create_topic("t", config())?;
    let mut consumer = topic.group("g", GroupConfig::latest())?.consumer("m")?;
    topic.publish_batch(&mut (0..10).collect())?;
    assert_eq!(take(&mut consumer, 4), [0, 1, 2, 3]);
    drop(consumer);
    assert!(broker.close().report().store_errors.is_empty());

    // The old handles are still alive, and must not keep the directory locked.
    let broker = Broker::open(&directory)?;
    let reopened = broker.create_topic("t", config())?;
    assert_eq!(reopened.epoch(at(0, 0)), topic.epoch(at(0, 0)));
    assert_eq!(reopened.publish(10)?, at(0, 10));
    let mut consumer = reopened.group("g", GroupConfig::latest())?.consumer("m")?;
    assert_eq!(take(&mut consumer, 7), Vec::from_iter(4..=10));
    Ok(())
}

#[test]
fn offsets_continue_for_each_capacity_and_producer() -> TestResult {
    for (capacity, is_single) in CAPACITIES.into_iter().flat_map(|c| [(c, false), (c, true)]) {
        let (mut disk, mut end) = (SimulatedDisk::new(capacity), 0);
        let mut broker = open(&disk);
        for count in [1, 6, 2 * capacity + 3] {
            let (config, mut values) = (config().capacity(capacity as usize), Vec::new());
            values.extend(end..end + count);
            let topic = if is_single {
                let (topic, mut producer) = broker.create_single_producer("t", config)?;
                producer.publish_batch(&mut values)?;
                topic
            } else {
                let topic = broker.create_topic("t", config)?;
                topic.publish_batch(&mut values)?;
                topic
            };
            end += count;
            topic.confirm(at(0, end - 1))?;
            let group = topic.group("g", GroupConfig::earliest())?;
            let mut consumer = group.consumer("m")?;
            for _ in 0..2 {
                group.seek_all(StartAt::Earliest)?;
                assert_eq!(consume(&mut consumer), Vec::from_iter(0..end));
            }

            broker = crash(broker, &mut disk);
        }
    }
    Ok(())
}

#[test]
fn group_at_latest_misses_no_confirmed_record() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let broker = open(&disk);
    let topic = broker.create_topic("t", config())?;
    store(&topic, 0..3);
    topic.group("g", GroupConfig::latest())?;
    topic.confirm(topic.publish(3)?)?;

    let broker = crash(broker, &mut disk);
    let group = broker
        .create_topic("t", config())?
        .group("g", GroupConfig::latest())?;
    assert_eq!(consume(&mut group.consumer("m")?), [3]);
    Ok(())
}

#[test]
fn saved_offset_never_passes_the_stored_end() -> TestResult {
    // With this limit, each of the large records needs a transaction of its own.
    let config = TopicConfig::<Vec<u8>>::new()
        .durable_with(RawBytes)
        .manual_confirm()
        .max_disk_bytes(1 << 20);
    let mut partial = 0;
    for operations in (0..100).step_by(5) {
        let disk = SimulatedDisk::new(operations);
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config.clone())?;
        topic.publish_batch(&mut vec![vec![0; 70_000]; 3])?;
        topic.group("g", GroupConfig::latest())?;
        disk.cut_power_after(operations);
        simulator.run_until_idle();

        let restarted = simulator_on(&disk.restart());
        let topic = restarted.broker().create_topic("t", config.clone())?;
        let offset = topic.publish(vec![7])?.offset;
        topic.flush()?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
        assert_eq!(consume(&mut consumer).last(), Some(&vec![7]));
        partial += u32::from((1..3).contains(&offset));
    }
    assert!(partial > 0);
    Ok(())
}

#[test]
fn records_that_expired_during_the_downtime_are_not_delivered() -> TestResult {
    let (disk, config) = (SimulatedDisk::new(1), config().max_age(secs(10)));
    let simulator = simulator_on(&disk);
    store(&simulator.broker().create_topic("t", config.clone())?, 0..3);

    let restarted = simulator_on(&disk.restart());
    restarted.advance(secs(11));
    let topic = restarted.broker().create_topic("t", config)?;
    assert_eq!(
        consume(&mut topic.consumer(GroupConfig::earliest())?),
        [0; 0]
    );
    Ok(())
}

#[test]
fn failed_declaration_keeps_the_stored_records() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let broker = open(&disk);
    store(&broker.create_topic("t", config())?, 0..3);

    let broker = crash(broker, &mut disk);
    let failing = broker.group_matching("t", "g", GroupConfig::<u64>::latest(), |_| {
        Err(Error::TimedOut)
    })?;
    assert!(matches!(
        broker.create_topic("t", config()),
        Err(Error::TimedOut)
    ));
    failing.stop()?;
    let topic = broker.create_topic("t", config())?;
    assert_eq!(
        consume(&mut topic.consumer(GroupConfig::earliest())?),
        [0, 1, 2]
    );
    Ok(())
}

#[test]
fn ephemeral_wildcard_group_is_not_restored() -> TestResult {
    let disk = SimulatedDisk::new(1);
    for run in 0..2 {
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;
        store(&topic, [0]);
        let subscription = simulator.broker().group_matching(
            "t",
            "g",
            GroupConfig::<u64>::latest().ephemeral(),
            |group| group.subscribe("m", |_| Ok(())).map(drop),
        )?;
        assert_eq!(subscription.stats()[0].partitions[0].start, run + 1);
        simulator.broker().close()?;
    }
    Ok(())
}

#[test]
fn dead_letters_are_restored_until_they_are_taken() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let mut broker = open(&disk);
    let topic = broker.create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    store(&topic, 10..13);
    let mut consumer = group.consumer("m")?;
    for _ in 0..3 {
        consumer
            .recv(1)?
            .nack(Failure::reject("x".parse::<u8>().unwrap_err()))?;
    }
    let describe = |group: &ringlog::Group<u64>| -> Vec<_> {
        let all = group.dead_letters(None, usize::MAX).unwrap().into_iter();
        all.map(|dead| (dead.to_string(), dead.payload().copied(), dead.failed_at()))
            .collect()
    };
    let mut expected = describe(&group);
    group.save_offsets()?;

    for step in 0..3 {
        broker = crash(broker, &mut disk);
        let topic = broker.create_topic("t", config())?;
        let group = topic.group("g", GroupConfig::earliest())?;
        assert_eq!((describe(&group), group.lag().unwrap()), (expected, 0));
        topic.flush()?;
        match step {
            0 => {
                _ = group.redrive(dead_letter_ids(&group))?;
                let mut consumer = group.consumer("m")?;
                consumer.try_recv(1)?.nack(Failure::reject("no"))?;
                consumer.try_recv(1)?.ack()?;
                consumer.try_recv(1)?.nack(Failure::reject("no"))?;
            }
            _ => _ = group.delete_dead_letters(dead_letter_ids(&group))?,
        }
        expected = describe(&group);
        assert_eq!(expected.len(), if step == 0 { 2 } else { 0 });
        topic.flush()?;
    }
    Ok(())
}

#[test]
fn crash_during_redrive_keeps_the_dead_letter() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let broker = open(&disk);
    let topic = broker.create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    store(&topic, [7]);
    group.consumer("m")?.recv(1)?.nack(Failure::reject("no"))?;
    _ = group.redrive(dead_letter_ids(&group))?;
    let _receipt = group.consumer("m")?.try_recv(1)?.detach();
    topic.flush()?;

    let broker = open(&disk.restart());
    let group = broker
        .create_topic("t", config())?
        .group("g", GroupConfig::earliest())?;
    assert_eq!(
        group.dead_letters(None, usize::MAX).unwrap()[0].payload(),
        Some(&7)
    );
    assert!(group.consumer("m")?.try_recv(1).is_err());
    Ok(())
}

#[test]
fn stage_skips_upstream_dead_letters_after_a_restart() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let declare = |broker: &Broker| -> Result<_, Error> {
        let topic = broker.create_topic("t", config().capacity(2))?;
        let risk = topic.group("risk", GroupConfig::earliest())?;
        let stage = topic.group(
            "stage",
            GroupConfig::earliest().after(["risk"]).order_only(),
        )?;
        Ok((topic, risk, stage))
    };
    let broker = open(&disk);
    let (topic, risk, _) = declare(&broker)?;
    store(&topic, 0..20);
    let mut checker = risk.consumer("m")?;
    for value in 0..20 {
        let result = if value % 7 == 1 {
            Err(Failure::reject("no"))
        } else {
            Ok(())
        };
        checker.recv(1)?.settle(value, result)?;
    }
    topic.flush()?;

    let broker = crash(broker, &mut disk);
    let (_, _, stage) = declare(&broker)?;
    assert_eq!(
        consume(&mut stage.consumer("m")?),
        Vec::from_iter((0..20).filter(|v| v % 7 != 1))
    );
    assert_eq!(stage.stats().counters.withheld, 3);
    Ok(())
}

/// Enough records that a group which rejects the odd ones forgets the oldest of its dead letters.
const LONG_HISTORY: u64 = 2100;

fn reject_odd_records(topic: &Topic<u64>, group: &Group<u64>) -> TestResult {
    store(topic, 0..LONG_HISTORY);

    let mut consumer = group.consumer("m")?;
    for value in 0..LONG_HISTORY {
        let batch = consumer.recv(1)?;
        if value % 2 == 0 {
            batch.ack()?;
        } else {
            batch.nack(Failure::reject("odd"))?;
        }
    }

    // The first save makes the group forget, and the second stores the result.
    topic.flush()?;
    store(topic, [LONG_HISTORY]);
    consumer.recv(1)?.ack()?;
    topic.flush()?;
    Ok(())
}

/// Returns the offset at which an error says that a stage can begin.
fn first_known_offset(error: &Error) -> u64 {
    assert!(matches!(error, Error::InvalidConfig { .. }), "{error}");

    let message = error.to_string();
    let (_, offset) = message.rsplit_once(' ').unwrap();
    offset.parse().unwrap()
}

#[test]
fn stage_cannot_start_or_seek_where_its_upstream_group_has_forgotten_the_dead_letters() -> TestResult
{
    for restarts in [false, true] {
        let mut disk = SimulatedDisk::new(1);
        let mut broker = open(&disk);
        let mut topic = broker.create_topic("t", config())?;
        reject_odd_records(&topic, &topic.group("risk", GroupConfig::earliest())?)?;

        if restarts {
            broker = crash(broker, &mut disk);
            topic = broker.create_topic("t", config())?;
            topic.group("risk", GroupConfig::earliest())?;
        }

        let stage = GroupConfig::earliest().after(["risk"]).order_only();
        let first = first_known_offset(&topic.group("stage", stage.clone()).unwrap_err());
        assert!(topic.find_group("stage").is_err());

        let too_early = stage.clone().start(StartAt::Offset(first - 1));
        assert!(topic.group("stage", too_early).is_err());

        let stage = topic.group("stage", stage.start(StartAt::Offset(first)))?;
        let error = stage.seek_all(StartAt::Earliest).unwrap_err();
        assert_eq!(first_known_offset(&error), first);

        let even = (first..=LONG_HISTORY).filter(|value| value % 2 == 0);
        assert_eq!(consume(&mut stage.consumer("m")?), Vec::from_iter(even));
    }
    Ok(())
}

#[test]
fn late_stage_can_start_at_latest_and_seek_back_as_the_error_advises() -> TestResult {
    let broker = open(&SimulatedDisk::new(1));
    let topic = broker.create_topic("t", config())?;
    reject_odd_records(&topic, &topic.group("risk", GroupConfig::earliest())?)?;

    let stage = GroupConfig::earliest().after(["risk"]).order_only();
    let error = topic.group("stage", stage.clone()).unwrap_err();
    assert!(error.to_string().contains("at `Latest`"), "{error}");

    let first = first_known_offset(&error);
    let stage = topic.group("stage", stage.start(StartAt::Latest))?;
    stage.seek(0, StartAt::Offset(first))?;

    let even = (first..=LONG_HISTORY).filter(|value| value % 2 == 0);
    assert_eq!(consume(&mut stage.consumer("m")?), Vec::from_iter(even));
    Ok(())
}

#[test]
fn crash_while_a_failed_declaration_is_undone_leaves_no_stage_without_its_upstream() -> TestResult {
    const CHAIN: [&str; 3] = ["first", "second", "third"];

    for syncs in 0.. {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config())?;

        let failing_disk = disk.clone();
        let add_stages_and_fail = move |_: Group<u64>| {
            topic.group(
                "second",
                GroupConfig::earliest().after(["first"]).order_only(),
            )?;
            topic.group(
                "third",
                GroupConfig::earliest().after(["second"]).order_only(),
            )?;
            store(&topic, [0]);

            failing_disk.fail_sync_after(syncs);
            Err(Error::Closed)
        };
        let broker = simulator.broker();
        let result =
            broker.group_matching("t", "first", GroupConfig::earliest(), add_stages_and_fail);
        assert!(result.is_err());

        // Only a group that is still stored starts before the record.
        let simulator = simulator_on(&disk.restart());
        let topic = simulator.broker().create_topic("t", config())?;
        let mut stored = Vec::new();
        for name in CHAIN {
            let group = topic.group(name, GroupConfig::latest())?;
            if group.stats().partitions[0].committed == 0 {
                stored.push(name);
            }
        }

        assert!(CHAIN.starts_with(&stored), "{stored:?}");
        if stored.is_empty() {
            assert!(syncs > 0, "no crash has interrupted the erasing");
            break;
        }
        assert!(syncs < 100, "the groups are never erased");
    }
    Ok(())
}

#[test]
fn refused_stage_does_not_stop_its_other_upstream_groups_from_forgetting() -> TestResult {
    let broker = open(&SimulatedDisk::new(1));
    let topic = broker.create_topic("t", config())?;
    reject_odd_records(&topic, &topic.group("risk", GroupConfig::earliest())?)?;

    // Only `risk` has forgotten anything.
    let audit = topic.group("audit", GroupConfig::earliest().start(StartAt::Latest))?;
    let stage = GroupConfig::earliest()
        .after(["audit", "risk"])
        .order_only();
    let error = topic.group("stage", stage).unwrap_err();
    assert!(error.to_string().contains("group `risk`"), "{error}");

    reject_odd_records(&topic, &audit)?;

    let stage = GroupConfig::earliest().after(["audit"]).order_only();
    let error = topic.group("stage", stage).unwrap_err();
    assert!(first_known_offset(&error) > LONG_HISTORY);
    Ok(())
}

#[test]
fn group_that_has_had_a_stage_forgets_no_dead_letter() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let stage = GroupConfig::earliest().after(["risk"]).order_only();

    let broker = open(&disk);
    let topic = broker.create_topic("t", config())?;
    topic.group("risk", GroupConfig::earliest())?;
    topic.group("stage", stage.clone())?;
    topic.flush()?;

    // This run declares the stage only after the upstream group has done its work.
    let broker = crash(broker, &mut disk);
    let topic = broker.create_topic("t", config())?;
    reject_odd_records(&topic, &topic.group("risk", GroupConfig::earliest())?)?;

    let received = consume(&mut topic.group("stage", stage)?.consumer("m")?);
    assert_eq!(received, Vec::from_iter((0..=LONG_HISTORY).step_by(2)));
    Ok(())
}

#[test]
fn group_that_has_had_an_ephemeral_stage_forgets_no_dead_letter() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let stage = GroupConfig::earliest()
        .after(["risk"])
        .order_only()
        .ephemeral();

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config())?;
    topic.group("risk", GroupConfig::earliest())?;
    topic.flush()?;
    simulator.run_until_idle();

    // The stage is the only change since the topic became idle.
    let _stage = topic.group("stage", stage.clone())?;
    topic.flush()?;

    let broker = open(&disk.restart());
    let topic = broker.create_topic("t", config())?;
    reject_odd_records(&topic, &topic.group("risk", GroupConfig::earliest())?)?;

    let received = consume(&mut topic.group("stage", stage)?.consumer("m")?);
    assert_eq!(received, Vec::from_iter((0..=LONG_HISTORY).step_by(2)));
    Ok(())
}

#[test]
fn flush_stores_a_replay_that_has_ended_at_the_stored_offset() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config())?;
    let risk = topic.group("risk", GroupConfig::earliest())?;
    store(&topic, 0..3);

    let mut consumer = risk.consumer("m")?;
    consumer.recv(1)?.nack(Failure::reject("rejected"))?;
    assert_eq!(consume(&mut consumer), [1, 2]);
    topic.flush()?;
    simulator.run_until_idle();

    // The writer does not run until the group is back at its offset.
    risk.seek(0, StartAt::Earliest)?;
    assert_eq!(consume(&mut consumer), [0, 1, 2]);
    topic.flush()?;

    let broker = open(&disk.restart());
    let topic = broker.create_topic("t", config())?;
    topic.group("risk", GroupConfig::earliest())?;
    let stage = topic.group(
        "stage",
        GroupConfig::earliest().after(["risk"]).order_only(),
    )?;
    assert_eq!(consume(&mut stage.consumer("m")?), [0, 1, 2]);
    Ok(())
}

#[test]
fn stored_stage_resumes_after_the_seek_that_the_error_advises() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let data_file = directory.path().join(DATA_FILE);
    let stage = GroupConfig::earliest().after(["risk"]).order_only();
    let declare = |path: &Path| -> Result<_, Error> {
        let broker = Broker::open(path)?;
        let topic = broker.create_topic("t", config())?;
        let risk = topic.group("risk", GroupConfig::earliest())?;
        Ok((broker, topic, risk))
    };

    let (broker, ..) = declare(directory.path())?;
    broker.close()?;
    let without_stage = fs::read(&data_file).unwrap();

    let (broker, topic, _) = declare(directory.path())?;
    topic.group("stage", stage.clone())?;
    broker.close()?;

    // This is the end of the key of the row that says that the group has a stage. With that row
    // damaged, the salvage finds its earlier version.
    let mut bytes = fs::read(&data_file).unwrap();
    for start in find_all(&bytes, b"risk\0\0") {
        bytes[start] ^= 1;
    }
    fs::write(&data_file, bytes).unwrap();
    let (salvaged, _) = salvage_with_stale_rows(directory.path(), &without_stage);

    let (_broker, topic, risk) = declare(salvaged.path())?;
    reject_odd_records(&topic, &risk)?;
    let error = topic.group("stage", stage.clone()).unwrap_err().to_string();
    assert!(
        error.contains("seek that group back to offset 0,"),
        "{error}"
    );

    risk.seek(0, StartAt::Offset(0))?;
    let stage = topic.group("stage", stage)?;

    let all = Vec::from_iter(0..=LONG_HISTORY);
    assert_eq!(take(&mut risk.consumer("m")?, all.len()), all);
    assert_eq!(take(&mut stage.consumer("m")?, all.len()), all);
    Ok(())
}

#[test]
fn deleted_and_unnamed_groups_are_not_restored() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let broker = open(&disk);
    let topic = broker.create_topic("t", config())?;
    store(&topic, 0..3);
    let named = topic.group("g", GroupConfig::earliest())?;
    let mut unnamed = topic.consumer(GroupConfig::earliest())?;
    let name = unnamed.name().to_owned();
    assert_eq!(consume(&mut named.consumer("m")?), consume(&mut unnamed));
    topic.flush()?;
    named.delete().unwrap();

    let broker = crash(broker, &mut disk);
    let topic = broker.create_topic("t", config())?;
    assert_eq!(topic.group("g", GroupConfig::earliest())?.lag().unwrap(), 3);
    assert_eq!(
        topic.group(&name, GroupConfig::earliest())?.lag().unwrap(),
        3
    );
    Ok(())
}

#[test]
fn stored_topic_keeps_its_shape_until_it_is_deleted() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let broker = open(&disk);
    for name in ["t", "t2"] {
        store(&broker.create_topic(name, config().partitions(2))?, 0..4);
    }
    assert!(matches!(
        broker.create_topic("t", config()),
        Err(Error::TopicExists(_))
    ));

    let broker = crash(broker, &mut disk);
    assert_eq!(
        storage_kind(broker.create_topic("t", config())),
        StorageErrorKind::PartitionCount
    );
    let in_memory = broker.create_topic("t", TopicConfig::<u64>::new());
    assert!(matches!(
        in_memory,
        Err(Error::InvalidConfig {
            field: "durable",
            ..
        })
    ));
    for _ in 0..2 {
        broker.delete_topic("t")?;
        let topic = broker.create_topic("t", config())?;
        assert_eq!(topic.publish(1)?, at(0, 0));
        topic.flush()?;
    }
    let other = broker.create_topic("t2", config().partitions(2))?;
    assert_eq!(
        consume(&mut other.consumer(GroupConfig::earliest())?).len(),
        4
    );
    Ok(())
}
