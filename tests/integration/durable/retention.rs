//! Finished records leave the disk, and unfinished ones stay.

use std::ops::Range;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::thread;

use ringlog::codec::RawBytes;
use ringlog::config::RetentionPolicy::{Backlog, Recent, Unacked};
use ringlog::stats::PartitionStatus;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, PublishErrorKind,
    RetryPolicy, StartAt, Topic, TopicConfig,
};

use super::{config, noise, open, simulator, simulator_on, store, take};
use crate::support::{CloseResultExt, TestResult, WATCHDOG, consume, publish_slot, secs};

const LIMIT: u64 = 256 << 10;
const RECORD_LEN: usize = 1000;

type Bytes = Vec<u8>;

fn limited() -> TopicConfig<Bytes> {
    let config = TopicConfig::new()
        .durable_with(RawBytes)
        .manual_confirm()
        .capacity(16);

    config.max_disk_bytes(LIMIT)
}

fn retained<T: Send + Sync + 'static>(topic: &Topic<T>) -> Range<u64> {
    let stats = &topic.stats().partitions[0];

    stats.start..stats.end
}

/// Publishes records until one is refused, or until they have several times the size of the limit.
fn fill(simulator: &Simulator, topic: &Topic<Bytes>) -> Option<PublishErrorKind> {
    for index in 0..3 * LIMIT / RECORD_LEN as u64 {
        if let Err(error) = topic.try_publish(noise(index, RECORD_LEN)) {
            return Some(error.kind);
        }
        if index % 8 == 0 {
            simulator.run_until_idle();
        }
    }
    None
}

/// Returns the group and the reason of a publish that the disk limit has refused.
fn cause(refusal: Option<PublishErrorKind>) -> (Option<String>, Option<PartitionStatus>) {
    let Some(PublishErrorKind::Full {
        gating_group,
        reason,
        capacity: LIMIT,
        is_byte_limit: true,
        ..
    }) = refusal
    else {
        panic!("the partition is not at its limit: {refusal:?}");
    };

    (gating_group.as_deref().map(String::from), reason)
}

fn named(group: &str, reason: PartitionStatus) -> (Option<String>, Option<PartitionStatus>) {
    (Some(group.into()), Some(reason))
}

#[test]
fn unacked_removes_a_record_when_every_group_has_finished_it() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let topic = simulator
        .broker()
        .create_topic("t", config().retention(Unacked))?;

    // The first group must be able to read everything.
    store(&topic, 0..3);
    store(&topic, 3..6);
    assert_eq!(retained(&topic), 0..6);

    let mut fast = topic
        .group("fast", GroupConfig::earliest())?
        .consumer("m")?;
    let mut slow = topic
        .group("slow", GroupConfig::earliest())?
        .consumer("m")?;
    take(&mut fast, 6);
    take(&mut slow, 4);
    topic.flush()?;
    assert_eq!(retained(&topic), 3..6);

    // A group that is not declared keeps its records too.
    disk = disk.restart();
    let simulator = simulator_on(&disk);
    let topic = simulator
        .broker()
        .create_topic("t", config().retention(Unacked))?;
    let mut fast = topic
        .group("fast", GroupConfig::earliest())?
        .consumer("m")?;
    store(&topic, 6..9);
    take(&mut fast, 3);
    topic.flush()?;
    assert_eq!(retained(&topic), 3..9);

    // So does one that is not stored.
    let mut ephemeral = topic.consumer(GroupConfig::earliest().ephemeral())?;
    let mut slow = topic
        .group("slow", GroupConfig::earliest())?
        .consumer("m")?;
    assert_eq!(consume(&mut slow), [4, 5, 6, 7, 8]);
    topic.flush()?;
    assert_eq!(retained(&topic), 3..9);

    consume(&mut ephemeral);
    simulator.run_until_idle();
    assert_eq!(retained(&topic), 9..9);
    assert_eq!(simulator.broker().close().report().dropped, []);
    Ok(())
}

#[test]
fn records_that_wait_for_a_retry_fill_the_topic_and_are_not_removed() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    let group_config = GroupConfig::<Bytes>::earliest()
        .order(DeliveryOrder::Shared)
        .retry(RetryPolicy::fixed(2, secs(60)));

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", limited())?;
    let group = topic.group("workers", group_config.clone())?;
    group.subscribe("m", |record| match record.offset() {
        0..10 => Err("unavailable".into()),
        _ => Ok(()),
    })?;

    let (blamed, _) = cause(fill(&simulator, &topic));
    assert_eq!(blamed.as_deref(), Some("workers"));
    topic.flush()?;
    let full = retained(&topic);
    assert_eq!(full.start, 0);

    // The topic is full as soon as it is declared, although its group is not.
    disk = disk.restart();
    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", limited())?;
    let refusal = fill(&simulator, &topic);
    assert_eq!(cause(refusal), named("workers", PartitionStatus::NoMember));
    assert_eq!(retained(&topic), full);

    let retried = Arc::new(Mutex::new(Vec::new()));
    let seen = retried.clone();
    let group = topic.group("workers", group_config)?;
    group.subscribe("m", move |record| {
        seen.lock().unwrap().push(record.offset());
        Ok(())
    })?;
    simulator.advance(secs(60));

    retried.lock().unwrap().sort();
    assert_eq!(*retried.lock().unwrap(), Vec::from_iter(0..10));
    assert_eq!(fill(&simulator, &topic), None);
    assert_eq!(group.stats().counters.skipped, 0);
    Ok(())
}

#[test]
fn writer_stores_a_whole_ring_beyond_the_limit_and_saves_its_acks() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator
        .broker()
        .create_topic("t", limited().capacity(1000))?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;

    topic.publish_batch(&mut (0..1000).map(|index| noise(index, RECORD_LEN)).collect())?;
    topic.flush()?;
    assert_eq!(retained(&topic), 0..1000);
    assert_eq!(cause(fill(&simulator, &topic)).0.as_deref(), Some("g"));

    // The publisher does not wait for the save interval.
    take(&mut consumer, 1000);
    let now = simulator.now();
    topic.publish(Vec::new())?;
    assert_eq!(simulator.now(), now);

    // `Recent` keeps as many finished records as fit.
    let bytes = (1000 - retained(&topic).start) * RECORD_LEN as u64;
    assert!((LIMIT / 4..LIMIT).contains(&bytes), "{bytes}");
    Ok(())
}

#[test]
fn without_a_stored_group_only_recent_removes_records() -> TestResult {
    for policy in [Recent, Backlog, Unacked] {
        let simulator = simulator(1);
        let topic = simulator
            .broker()
            .create_topic("t", limited().retention(policy))?;
        let refusal = fill(&simulator, &topic);

        if policy == Recent {
            assert!(refusal.is_none() && retained(&topic).start > 0);
        } else {
            assert_eq!((cause(refusal), retained(&topic).start), ((None, None), 0));
        }
    }
    Ok(())
}

#[test]
fn due_record_waits_at_the_limit_until_the_group_is_deleted() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", limited())?;
    let group = topic.group("idle", GroupConfig::earliest())?;
    topic.publish_after(Vec::new(), secs(1))?;
    cause(fill(&simulator, &topic));

    let end = retained(&topic).end;
    simulator.advance(secs(2));
    assert_eq!((topic.stats().delayed, retained(&topic)), (1, 0..end));

    group.delete()?;
    simulator.run_until_idle();
    assert_eq!((topic.stats().delayed, retained(&topic).end), (0, end + 1));
    Ok(())
}

#[test]
fn group_that_drops_records_does_not_fill_the_topic() -> TestResult {
    let mut disk = SimulatedDisk::new(1);

    // In the second run, the group is not declared.
    for declares in [true, false] {
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", limited())?;
        if declares {
            topic.group("g", GroupConfig::latest().overflow(Overflow::DropNewest(4)))?;
        }

        assert_eq!(fill(&simulator, &topic), None);
        disk = disk.restart();
    }
    Ok(())
}

#[test]
fn halted_group_fills_the_topic_and_is_named_instead_of_its_stage() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", limited())?;
    let group = topic.group("ledger", GroupConfig::earliest().halt_on_failure())?;
    topic.group(
        "audit",
        GroupConfig::earliest().after(["ledger"]).order_only(),
    )?;
    group.subscribe("m", |_| Err("broken".into()))?;

    let refusal = fill(&simulator, &topic);
    assert_eq!(cause(refusal), named("ledger", PartitionStatus::Halted));
    assert_eq!(retained(&topic).start, 0);
    Ok(())
}

#[test]
fn close_does_not_wait_for_room_that_an_undeclared_group_keeps() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let output = simulator.broker().create_topic("output", limited())?;
    output.group("absent", GroupConfig::earliest())?;
    cause(fill(&simulator, &output));
    output.flush()?;

    let simulator = simulator_on(&disk.restart());
    let output = simulator.broker().create_topic("output", limited())?;
    let input = simulator.broker().create_topic("input", config())?;
    let group = input.group("g", GroupConfig::earliest())?;
    group.subscribe("m", move |_| {
        Ok(output.try_publish(Vec::new()).map(drop)?)
    })?;
    store(&input, [0]);

    simulator.broker().close_timeout(secs(3600))?;
    assert!(simulator.now().as_nanos() < secs(60).as_nanos() as u64);
    assert_eq!(group.stats().lag, 1);
    Ok(())
}

#[test]
fn outputs_between_limited_topics_cannot_form_a_cycle() -> TestResult {
    let simulator = simulator(1);
    let first = simulator.broker().create_topic("first", limited())?;
    let second = simulator.broker().create_topic("second", limited())?;

    let _output = first.group("g", GroupConfig::earliest())?.output(&second)?;
    let back = second.group("g", GroupConfig::earliest())?.output(&first);
    assert!(matches!(back, Err(Error::OutputCycle { .. })));
    Ok(())
}

#[test]
fn unacked_durable_topic_can_have_a_factory() -> TestResult {
    let simulator = simulator(1);
    let config = config().capacity(4).retention(Unacked).factory(|| 0);
    let (topic, mut producer) = simulator.broker().create_single_producer("t", config)?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;

    for value in 0..20 {
        publish_slot(producer.reserve()?, value)?;
    }
    assert_eq!(take(&mut consumer, 20), Vec::from_iter(0..20));

    topic.flush()?;
    assert_eq!(retained(&topic), 20..20);
    Ok(())
}

/// Runs the first round of a checkpoint that needs several more.
fn begin_long_checkpoint(simulator: &Simulator) -> TestResult {
    let other = simulator.broker().create_topic("other", limited())?;
    other.publish_batch(&mut vec![vec![0; 20_000]; 5])?;

    while simulator.broker().stats().storage.unwrap().unconfirmed == 5 {
        assert!(simulator.step());
    }
    Ok(())
}

#[test]
fn seek_during_a_checkpoint_keeps_the_records_that_the_checkpoint_has_passed() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator
        .broker()
        .create_topic("t", config().retention(Unacked))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;
    store(&topic, 0..3);
    take(&mut consumer, 3);

    begin_long_checkpoint(&simulator)?;
    group.seek_all(StartAt::Earliest)?;
    simulator.run_until_idle();
    assert_eq!(consume(&mut consumer), [0, 1, 2]);
    Ok(())
}

#[test]
fn checkpoint_of_a_seek_keeps_its_records_although_the_group_has_passed_them() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let topic = simulator
        .broker()
        .create_topic("t", config().retention(Unacked))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;
    let ephemeral = topic.consumer(GroupConfig::earliest().ephemeral())?;
    store(&topic, 0..3);
    take(&mut consumer, 3);
    topic.flush()?;

    group.seek_all(StartAt::Earliest)?;
    begin_long_checkpoint(&simulator)?;
    take(&mut consumer, 3);
    drop(ephemeral);

    // The power fails once the checkpoint is saved, and before the later acks are.
    while simulator.broker().stats().storage.unwrap().unconfirmed > 0 {
        assert!(simulator.step());
    }
    let restarted = simulator_on(&disk.restart());
    let topic = restarted.broker().create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    assert_eq!(consume(&mut group.consumer("m")?), [0, 1, 2]);
    Ok(())
}

#[test]
fn joins_and_seeks_that_race_with_removals_miss_no_record() -> TestResult {
    let broker = open(&SimulatedDisk::new(1));
    let topic = broker.create_topic("t", config().capacity(4).retention(Unacked))?;
    let worker = topic.group("worker", GroupConfig::earliest())?;
    worker.subscribe("m", |_| Ok(()))?;

    let read_from_start = |round: u64| -> TestResult {
        let group = topic.group(&format!("g{round}"), GroupConfig::earliest())?;
        let mut consumer = group.consumer("m")?;

        for _ in 0..3 {
            consumer.recv_timeout(4, WATCHDOG)?.ack()?;
            group.seek_all(StartAt::Earliest)?;
        }
        assert_eq!(group.stats().counters.skipped, 0);

        drop(consumer);
        group.delete().map(drop)?;
        Ok(())
    };

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !is_done.load(Relaxed) {
                store(&topic, [0]);
            }
        });

        let rounds = scope.spawn(|| (0..40).try_for_each(read_from_start)).join();
        is_done.store(true, Relaxed);
        rounds.unwrap()
    })?;

    assert!(retained(&topic).start > 0);
    Ok(())
}

/// A group that forwards each record to a second topic, and a stage after it.
struct Pipeline {
    input: Topic<u64>,
    output: Topic<Bytes>,
    forward: Group<u64>,
    stage: Group<u64>,
}

impl Pipeline {
    fn declare(broker: &Broker) -> Result<Self, Error> {
        let input = broker.create_topic("input", config().retention(Unacked))?;

        // Each output needs a round of its own, so a checkpoint takes several.
        let output = broker.create_topic("output", limited().retention(Backlog))?;

        Ok(Self {
            forward: input.group("forward", GroupConfig::earliest())?,
            stage: input.group(
                "stage",
                GroupConfig::earliest().after(["forward"]).order_only(),
            )?,
            input,
            output,
        })
    }
}

#[test]
fn power_failure_at_any_write_removes_no_record_that_a_group_or_a_stage_needs() -> TestResult {
    const COUNT: u64 = 6;
    let mut starts = Vec::new();

    for operations in (0..).step_by(2) {
        let disk = SimulatedDisk::new(operations);
        let simulator = simulator_on(&disk);
        let pipeline = Pipeline::declare(simulator.broker())?;
        for value in 0..COUNT {
            store(&pipeline.input, [value]);
        }

        // The stage is one record behind, except at the end.
        disk.cut_power_after(operations);
        let mut forward = pipeline.forward.consumer("m")?;
        let mut stage = pipeline.stage.consumer("m")?;
        let mut run = || -> anyhow::Result<()> {
            for staged in [1, 2, 3] {
                for _ in 0..2 {
                    let batch = forward.try_recv(1)?;
                    pipeline.output.publish(vec![0; 20_000])?;
                    batch.ack()?;
                }
                stage.try_recv(staged)?.ack()?;
                pipeline.input.flush()?;
            }
            Ok(())
        };
        let has_finished = run().is_ok();

        let restarted = simulator_on(&disk.restart());
        let pipeline = Pipeline::declare(restarted.broker())?;
        let start = retained(&pipeline.input).start;
        assert!(start <= retained(&pipeline.output).end, "an output is lost");

        for group in [&pipeline.forward, &pipeline.stage] {
            assert_eq!(
                group.stats().counters.skipped,
                0,
                "after {operations} operations"
            );

            let first = COUNT - group.lag()?;
            assert_eq!(
                consume(&mut group.consumer("m")?),
                Vec::from_iter(first..COUNT)
            );
        }

        starts.push(start);
        if has_finished {
            break;
        }
    }

    starts.dedup();
    assert_eq!(starts, [0, 1, 3, 6]);
    Ok(())
}

#[test]
fn full_disk_can_be_opened_and_drained() -> TestResult {
    let config = TopicConfig::<Bytes>::new()
        .durable_with(RawBytes)
        .manual_confirm()
        .retention(Unacked);

    for seed in 0..3 {
        let mut disk = SimulatedDisk::new(seed);
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config.clone())?;
        topic.group("g", GroupConfig::earliest())?;
        disk.set_free_space((3 << 20) + seed * 100_000);

        let value = noise(seed, 30_000);
        let mut confirmed = 0;
        while topic.confirm(topic.publish(value.clone())?).is_ok() {
            confirmed += 1;
        }

        // A program that keeps restarting and publishing does not use up the reserve.
        for _ in 0..3 {
            disk = disk.restart();
            let simulator = simulator_on(&disk);
            let topic = simulator.broker().create_topic("t", config.clone())?;

            let error = topic.try_publish(value.clone()).unwrap_err();
            assert!(error.to_string().ends_with("the disk is full"), "{error}");
            simulator.advance(secs(2));
        }

        disk = disk.restart();
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config.clone())?;
        let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
        for _ in 0..confirmed {
            take(&mut consumer, 1);
            topic.flush()?;
        }
        assert_eq!(retained(&topic), confirmed..confirmed);

        // Publishers continue without a restart.
        disk.set_free_space(6 << 20);
        topic.confirm(topic.publish(value)?)?;
        assert_eq!(simulator.broker().storage_errors(), []);
    }
    Ok(())
}

#[test]
fn directory_reserves_space_for_a_full_disk() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    Broker::open(&directory)?.close()?;

    let reserve = std::fs::metadata(directory.path().join("ringlog.reserve")).unwrap();
    assert_eq!(reserve.len(), 4 << 20);
    Ok(())
}

#[test]
fn stored_retention_policy_applies_unless_it_is_replaced() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let retained_after_a_run = |config| -> Result<_, Error> {
        let simulator = simulator_on(&disk);
        let topic = simulator.broker().create_topic("t", config)?;
        let group = topic.group("g", GroupConfig::earliest())?;

        store(&topic, 0..3);
        take(&mut group.consumer("m")?, 3);
        topic.flush()?;

        simulator.broker().close()?;
        Ok(retained(&topic))
    };
    let unacked = config().retention(Unacked);

    assert_eq!(retained_after_a_run(config())?, 0..3);
    assert!(retained_after_a_run(unacked.clone()).is_err());
    assert_eq!(retained_after_a_run(config())?, 0..6);

    let confirmed = unacked.replace_stored_settings();
    assert_eq!(retained_after_a_run(confirmed)?, 9..9);
    assert_eq!(retained_after_a_run(config())?, 12..12);

    assert!(retained_after_a_run(config().retention(Recent)).is_err());
    let reset = config().replace_stored_settings();
    assert_eq!(retained_after_a_run(reset)?, 12..15);
    Ok(())
}

#[test]
fn adding_overwrite_oldest_to_a_stored_topic_must_be_confirmed() {
    let disk = SimulatedDisk::new(1);
    let is_accepted = |config| {
        let simulator = simulator_on(&disk);
        let result = simulator.broker().create_topic("t", config);

        simulator.broker().close().unwrap();
        result.is_ok()
    };
    let overwriting = limited().overwrite_oldest();

    assert!(is_accepted(limited()));
    assert!(!is_accepted(overwriting.clone()));
    assert!(is_accepted(overwriting.clone().replace_stored_settings()));

    // A tool that omits the setting does not keep the program from starting again.
    assert!(is_accepted(limited()));
    assert!(is_accepted(overwriting));
}

#[test]
fn dead_letter_without_a_clone_can_be_redriven_after_its_record_is_removed() -> TestResult {
    let start = |disk: &SimulatedDisk| -> Result<_, Error> {
        let simulator = simulator_on(disk);
        let config = config().retention(Unacked);
        let topic = simulator.broker().create_topic("t", config)?;
        let group = topic.group("g", GroupConfig::without_clone(StartAt::Earliest))?;

        Ok((simulator, topic, group))
    };

    let disk = SimulatedDisk::new(1);
    let (_simulator, topic, group) = start(&disk)?;
    store(&topic, [7]);
    let rejection = Failure::reject("no");
    group.consumer("m")?.try_recv(1)?.nack(rejection)?;
    topic.flush()?;
    assert_eq!(retained(&topic), 1..1);

    let (_simulator, _topic, restarted) = start(&disk.restart())?;
    _ = restarted.redrive(restarted.dead_letters(None, 1)?[0].id())?;
    assert_eq!(consume(&mut restarted.consumer("m")?), [7]);
    Ok(())
}
