//! One bad value, record, read or busy topic affects only itself.

use std::fs;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use futures::FutureExt;
use futures::executor::block_on;
use ringlog::codec::{Codec, CodecError, MessagePack, RawBytes};
use ringlog::config::BrokerConfig;
use ringlog::durable::StorageConfig;
use ringlog::error::StorageErrorKind;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::ManualClock;
use ringlog::{
    Broker, CancellationToken, DeliveryOrder, Error, Failure, GroupConfig, Overflow,
    PublishErrorKind, RecvError, RetryPolicy, StartAt, Topic, TopicConfig,
};

use super::failures::{Checked, accept, panic_at_3, refuse_3};
use super::{DATA_FILE, config, noise, simulator, simulator_on, store, stored_topics, take};
use crate::support::fixtures::with_watchdog;
use crate::support::{
    CloseResultExt, ORDERS, TestResult, WATCHDOG, at, consume, dead_letter_ids, each_driver_on,
    invalid_field, publish_slot, secs, wait_until,
};

#[track_caller]
fn assert_unencodable(kind: &PublishErrorKind) {
    let PublishErrorKind::Storage { error, .. } = kind else {
        panic!("{kind:?}");
    };
    assert_eq!(error.kind(), StorageErrorKind::Encode);
}

#[test]
fn value_that_cannot_be_encoded_fails_only_its_own_publish() -> TestResult {
    for encode in [refuse_3, panic_at_3] {
        let simulator = simulator(1);
        let config = config().durable_with(Checked(encode, accept));
        let topic = simulator.broker().create_topic("t", config.clone())?;
        let (_, mut producer) = simulator
            .broker()
            .create_single_producer("single", config.factory(|| 0))?;

        for error in [
            topic.publish(3).unwrap_err(),
            topic.publish_async(3).now_or_never().unwrap().unwrap_err(),
            producer.publish(3).unwrap_err(),
        ] {
            assert_unencodable(&error.kind);
            assert_eq!(error.value, 3);
        }
        assert_unencodable(&publish_slot(producer.reserve()?, 3).unwrap_err().kind);

        // A batch stops at the value.
        let mut values = vec![1, 2, 3, 4];
        assert_unencodable(&topic.publish_batch(&mut values).unwrap_err().kind);
        assert_eq!(values, [3, 4]);

        let mut values = vec![5, 3, 6];
        let published = topic
            .publish_batch_async(&mut values)
            .now_or_never()
            .unwrap();
        assert_unencodable(&published.unwrap_err().kind);
        assert_eq!(values, [3, 6]);

        topic.flush()?;
        assert_eq!(
            consume(&mut topic.consumer(GroupConfig::earliest())?),
            [1, 2, 5]
        );
        assert_eq!(simulator.broker().storage_errors(), []);
    }
    Ok(())
}

#[test]
#[cfg(unix)]
fn input_whose_output_cannot_be_encoded_becomes_a_dead_letter() -> TestResult {
    use std::ffi::OsString;
    use std::os::unix::ffi::OsStringExt;
    use std::path::PathBuf;

    let simulator = simulator(1);
    let broker = simulator.broker();
    let names = broker.create_topic("names", TopicConfig::<u8>::new().durable())?;
    let paths = broker.create_topic("paths", TopicConfig::<PathBuf>::new().durable())?;
    let group = names.group(
        "g",
        GroupConfig::earliest().retry(RetryPolicy::immediate(2)),
    )?;
    let output = group.output(&paths)?;
    group.subscribe("m", move |name| {
        output.publish(OsString::from_vec(vec![*name]).into())?;
        Ok(())
    })?;

    names.publish_batch(&mut vec![b'a', 0xff, b'b'])?;
    broker.drain(secs(1))?;
    paths.flush()?;

    let stored = consume(&mut paths.consumer(GroupConfig::earliest())?);
    assert_eq!(stored, ["a", "b"].map(PathBuf::from));
    assert_eq!(
        group.dead_letters(None, usize::MAX)?[0].payload(),
        Some(&0xff)
    );
    Ok(())
}

#[test]
fn dead_letter_whose_payload_cannot_be_encoded_is_stored_without_it() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let config = config().durable_with(Checked(refuse_3, accept));

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config.clone())?;
    let group = topic.group(
        "g",
        GroupConfig::with_payload_copy(StartAt::Earliest, |_| Some(3)),
    )?;
    group.subscribe("m", |_| Err(ringlog::Failure::reject("no")))?;
    topic.publish(1)?;
    assert!(simulator.broker().close().report().is_drained());

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config)?;
    let dead_letter = &topic
        .group("g", GroupConfig::earliest())?
        .dead_letters(None, usize::MAX)?[0];
    assert_eq!(dead_letter.payload(), None);
    assert_eq!(
        dead_letter.error().to_string(),
        "no (the payload cannot be encoded: unknown field)"
    );
    Ok(())
}

#[test]
fn undecodable_record_becomes_a_dead_letter_with_its_bytes() {
    for has_filter in [false, true] {
        each_driver_on(simulator, &ORDERS, &[1], |fixture| {
            let topic = fixture.durable_topic(config().durable_with(Checked(accept, refuse_3)));
            fixture.publish(&topic, 0..9);

            let mut config = GroupConfig::earliest().dead_letter_undecodable();
            if has_filter {
                config = config.filter(|_| true);
            }
            let group = fixture.group(&topic, "g", config)?;
            let member = fixture.join(&group, "m");
            let stage = fixture.group(
                &topic,
                "stage",
                GroupConfig::earliest().after(["g"]).order_only(),
            )?;
            let stage_member = fixture.join(&stage, "m");
            fixture.run();

            for member in [member, stage_member] {
                let mut values = member.values();
                values.sort_unstable();
                assert_eq!(values, [0, 1, 2, 4, 5, 6, 7, 8]);
            }

            let [dead_letter] = &group.dead_letters(None, usize::MAX)?[..] else {
                panic!("there must be one dead letter");
            };
            assert_eq!(
                (dead_letter.position(), dead_letter.kind()),
                (at(0, 3), "Undecodable")
            );
            assert_eq!(
                (dead_letter.payload(), dead_letter.bytes()),
                (None, Some(&[3][..]))
            );
            assert_eq!(fixture.simulator.broker().storage_errors(), []);
            Ok(())
        });
    }
}

#[test]
fn dead_letter_of_an_undecodable_record_can_be_redriven_by_a_later_version() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let old_config = config().capacity(1).durable_with(Checked(accept, refuse_3));
    let topic = simulator.broker().create_topic("t", old_config)?;
    store(&topic, 0..9);
    let group = topic.group("g", GroupConfig::earliest().dead_letter_undecodable())?;
    consume(&mut group.consumer("m")?);
    simulator.broker().close()?;

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config())?;
    let group = topic.group("g", GroupConfig::earliest())?;
    assert_eq!(group.dead_letters(None, usize::MAX)?[0].payload(), Some(&3));
    _ = group.redrive(dead_letter_ids(&group))?;
    assert_eq!(consume(&mut group.consumer("m")?), [3]);
    Ok(())
}

#[test]
fn topic_in_memory_rejects_the_settings_of_stored_ones() -> TestResult {
    let broker = Broker::new();
    let create = |config| broker.create_topic::<u64>("t", config);
    assert_eq!(
        invalid_field(create(TopicConfig::new().schema("s", 1))),
        "schema"
    );
    assert_eq!(
        invalid_field(create(TopicConfig::new().must_exist())),
        "must_exist"
    );

    let topic = create(TopicConfig::new())?;
    for (config, field) in [
        (
            GroupConfig::earliest().dead_letter_undecodable(),
            "dead_letter_undecodable",
        ),
        (
            GroupConfig::earliest().replace_stored_settings(),
            "replace_stored_settings",
        ),
    ] {
        assert_eq!(invalid_field(topic.group("g", config)), field);
    }
    Ok(())
}

fn simulator_without_cache(disk: &SimulatedDisk) -> Simulator {
    Simulator::open(1, disk.storage().cache_bytes(0), BrokerConfig::new()).unwrap()
}

#[test]
fn failed_reads_are_repeated() -> TestResult {
    // The third failure in a row reaches the database, which must then be opened again.
    for failures in 1..=4 {
        for fails_in_commit in [false, true] {
            let disk = SimulatedDisk::new(1);
            let simulator = simulator_without_cache(&disk);
            let topic = simulator.broker().create_topic("t", config().capacity(1))?;
            store(&topic, 0..20);
            let mut consumer = topic.consumer(GroupConfig::earliest())?;

            disk.fail_reads(failures);
            if fails_in_commit {
                store(&topic, [20]);
            }
            assert_eq!(take(&mut consumer, 20), Vec::from_iter(0..20));
            store(&topic, [21]);

            assert_eq!(simulator.broker().stats().storage.unwrap().errors, failures);
            assert_eq!(simulator.broker().storage_errors(), []);
        }
    }
    Ok(())
}

#[test]
fn reads_that_keep_failing_stop_only_their_partition_until_a_seek() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_without_cache(&disk);
    let topic = simulator.broker().create_topic("t", config().capacity(1))?;
    let other = simulator.broker().create_topic("other", config())?;
    store(&topic, 0..20);
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;

    disk.fail_reads(u64::MAX);
    assert_eq!(
        consumer.try_recv(1).unwrap_err(),
        RecvError::Storage(StorageErrorKind::Io)
    );
    disk.fail_reads(0);

    store(&other, [1]);
    group.seek(0, StartAt::Earliest)?;
    assert_eq!(take(&mut consumer, 20), Vec::from_iter(0..20));
    Ok(())
}

#[test]
fn two_unreadable_records_are_not_read_again() -> TestResult {
    // The filter stops at record 15,000. Record 0 passes the filter, but fails when it is read again.
    let failures = Arc::<AtomicUsize>::default();
    let reads_of_first = AtomicUsize::new(0);
    let counter = failures.clone();
    let decode = move |value| {
        if value == 15_000 || (value == 0 && reads_of_first.fetch_add(1, SeqCst) > 0) {
            counter.fetch_add(1, SeqCst);
            return Err("unreadable".into());
        }
        Ok(())
    };

    let simulator = simulator(1);
    let config = config().capacity(512).durable_with(Checked(accept, decode));
    let topic = simulator.broker().create_topic("t", config)?;
    store(&topic, 0..16_000);
    let group = topic.group("g", GroupConfig::earliest().filter(|&value| value == 0))?;
    let mut consumer = group.consumer("m")?;

    let error = RecvError::Storage(StorageErrorKind::Decode);
    assert_eq!(consumer.try_recv(1).unwrap_err(), error);
    let before = failures.load(SeqCst);

    assert_eq!(consumer.try_recv(1).unwrap_err(), error);
    assert_eq!(failures.load(SeqCst), before);
    Ok(())
}

#[test]
#[cfg_attr(windows, ignore = "accesses a locked data file")]
fn chunk_that_is_damaged_while_open_stops_only_its_readers() -> TestResult {
    let directory = tempfile::tempdir().unwrap();
    let storage = StorageConfig::new(&directory).cache_bytes(0);
    let simulator = Simulator::open(1, storage, BrokerConfig::new())?;
    let config = TopicConfig::new()
        .durable_with(RawBytes)
        .manual_confirm()
        .capacity(1)
        .max_age(secs(10));
    let topic = simulator.broker().create_topic("t", config)?;
    for seed in 0..9 {
        topic.confirm(topic.publish(noise(seed, 5000))?)?;
    }

    // This byte is in the first block of its page, which also has the structure of the B-tree.
    let path = directory.path().join(DATA_FILE);
    let mut bytes = fs::read(&path).unwrap();
    for start in super::find_all(&bytes, &noise(3, 32)) {
        bytes[start] ^= 1;
    }
    fs::write(&path, bytes).unwrap();

    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;
    assert_eq!(consume(&mut consumer).len(), 3);
    let error = group.diagnose(0)?.storage_error.unwrap();
    assert_eq!(error.kind(), StorageErrorKind::Corrupt);
    assert!(error.to_string().contains("t/0@3"), "{error}");

    group.seek(0, StartAt::Offset(4))?;
    assert_eq!(consume(&mut consumer).len(), 5);

    // Retention removes the damaged chunk like any other.
    simulator.advance(secs(11));
    topic.confirm(topic.publish(noise(9, 10))?)?;
    assert_eq!(topic.stats().partitions[0].start, 9);
    Ok(())
}

#[test]
fn async_member_does_not_read_the_disk_in_a_poll() -> TestResult {
    for config in [
        GroupConfig::earliest(),
        GroupConfig::earliest().filter(|_| true),
    ] {
        let disk = SimulatedDisk::new(1);
        let (_broker, topic) = with_backlog_on_disk(&disk)?;
        let mut consumer = topic.consumer(config)?;

        with_watchdog(WATCHDOG, move || {
            let mut receive = Box::pin(async move {
                let mut values = Vec::new();
                while values.len() < 2000 {
                    let batch = consumer.recv_async(100).await.unwrap();
                    values.extend(batch.iter().map(|record| *record));
                    batch.ack().unwrap();
                }
                values
            });

            // A poll that read the disk would not return.
            disk.pause_reads();
            assert!((&mut receive).now_or_never().is_none());
            disk.wait_for_paused_read();
            disk.resume_reads();
            assert_eq!(block_on(receive), Vec::from_iter(0..2000));
            Ok(())
        });
    }
    Ok(())
}

/// Returns a broker with real threads whose topic has 2,000 records, most of them only on disk.
fn with_backlog_on_disk(disk: &SimulatedDisk) -> Result<(Broker, Topic<u64>), Error> {
    // The writer stays asleep while the clock stands still, so only the member reads.
    let settings = BrokerConfig::new()
        .clock(ManualClock::new())
        .close_idle_timeout(Duration::ZERO);
    let broker = Broker::open_with_config(disk.storage().cache_bytes(0), settings)?;
    let topic = broker.create_topic("t", config().capacity(8).key_with(|_| 0_u64))?;

    store(&topic, 0..2000);
    Ok((broker, topic))
}

#[test]
fn async_nack_does_not_read_the_disk() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let (_broker, topic) = with_backlog_on_disk(&disk)?;
    let group = topic.group("g", GroupConfig::latest())?;
    let mut consumer = group.consumer("m")?;

    with_watchdog(WATCHDOG, move || {
        store(&topic, [2000]);
        let receipt = block_on(consumer.recv_async(1))?.detach();

        // The dead letter needs the payload, which is now only on disk.
        store(&topic, 2001..2100);
        disk.pause_reads();
        receipt.nack(Failure::reject("no"))?;
        disk.wait_for_paused_read();
        disk.resume_reads();

        // The record is committed together with its dead letter.
        wait_until(|| group.stats().dead_letters == 1);
        assert_eq!(group.lag()?, 99);
        assert_eq!(
            group.dead_letters(None, usize::MAX)?[0].payload(),
            Some(&2000)
        );
        Ok(())
    });
    Ok(())
}

#[test]
fn publisher_does_not_read_the_disk_to_filter_for_a_full_group() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let (_broker, topic) = with_backlog_on_disk(&disk)?;
    let config = GroupConfig::earliest().filter(|&value| value >= 2000);
    topic.group("g", config.overflow(Overflow::Block(4)))?;
    topic.flush()?;

    with_watchdog(WATCHDOG, move || {
        disk.pause_reads();
        let mut publish = topic.publish_async(2000);
        assert!((&mut publish).now_or_never().is_none());
        disk.wait_for_paused_read();
        disk.resume_reads();

        // The group has no members, so only the publisher can find that its backlog is empty.
        assert_eq!(block_on(publish)?, at(0, 2000));
        Ok(())
    });
    Ok(())
}

#[test]
fn async_member_filters_the_whole_backlog_on_disk_before_it_drops() -> TestResult {
    let (_broker, topic) = with_backlog_on_disk(&SimulatedDisk::new(1))?;
    let config = GroupConfig::earliest().filter(|_| true);
    let mut consumer = topic.consumer(config.overflow(Overflow::DropOldest(1)))?;

    with_watchdog(WATCHDOG, move || {
        let batch = block_on(consumer.recv_async(100))?;
        assert_eq!(Vec::from_iter(batch.iter().map(|record| *record)), [1999]);
        Ok(())
    });
    Ok(())
}

#[test]
fn cancelled_async_receive_returns_the_records_on_disk() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let (_broker, topic) = with_backlog_on_disk(&disk)?;
    let token = CancellationToken::new();
    token.cancel();

    let consumer = topic.consumer(GroupConfig::earliest())?;
    let mut consumer = consumer.with_cancellation(token);

    with_watchdog(WATCHDOG, move || {
        let mut receive = Box::pin(async move {
            let batch = consumer.recv_async(1).await?;
            Ok::<_, RecvError>(batch.iter().map(|record| *record).collect::<Vec<_>>())
        });

        disk.pause_reads();
        let first_poll = (&mut receive).now_or_never();
        disk.resume_reads();

        assert_eq!(first_poll, None);
        assert_eq!(block_on(receive)?, [0]);
        Ok(())
    });
    Ok(())
}

#[test]
fn quiet_topic_is_confirmed_before_the_backlog_of_a_busy_one() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    let config = TopicConfig::new().durable_with(RawBytes).manual_confirm();
    let busy = broker.create_topic("busy", config.clone().partitions(2))?;
    let quiet = broker.create_topic("quiet", config)?;

    for seed in 0..64 {
        busy.publish_to(0, noise(seed, 64 << 10))?;
    }
    let other_partition = busy.publish_to(1, vec![1])?;
    quiet.confirm(quiet.publish(vec![1])?)?;
    assert_eq!(broker.stats().storage.unwrap().unconfirmed, 57);

    // The partitions of a topic take turns too. Beside the quiet topic, the share is only two records.
    busy.confirm(other_partition)?;
    assert_eq!(broker.stats().storage.unwrap().unconfirmed, 54);
    Ok(())
}

#[test]
fn backlog_under_a_small_size_limit_does_not_reduce_the_share_of_another() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    let config = TopicConfig::new().durable_with(RawBytes).manual_confirm();
    let limited = broker.create_topic("limited", config.clone().max_disk_bytes(1 << 20))?;
    let unlimited = broker.create_topic("unlimited", config)?;

    for seed in 0..20 {
        limited.publish(noise(seed, 64 << 10))?;
        unlimited.publish(noise(seed, 64 << 10))?;
    }

    // Each of two rounds stores one record of the first topic, and eight of the second.
    unlimited.confirm(at(0, 8))?;
    assert_eq!(broker.stats().storage.unwrap().unconfirmed, 40 - 2 * 9);
    Ok(())
}

#[test]
fn ack_is_not_stored_before_its_output_in_a_saturated_topic() -> TestResult {
    let config = TopicConfig::<Vec<u8>>::new()
        .durable_with(RawBytes)
        .manual_confirm();
    let mut outcomes = Vec::new();

    for stored_outputs in (0..40).step_by(8) {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_on(&disk);
        let input = simulator.broker().create_topic("input", super::config())?;
        let output = simulator.broker().create_topic("output", config.clone())?;
        let mut stage = input
            .group("stage", GroupConfig::earliest())?
            .consumer("m")?;
        store(&input, [0]);

        let batch = stage.try_recv(1)?;
        for seed in 0..40 {
            output.publish(noise(seed, 64 << 10))?;
        }
        batch.ack()?;
        output.confirm(at(0, stored_outputs))?;

        let simulator = simulator_on(&disk.restart());
        let [input, output] = &stored_topics(simulator.broker())?[..] else {
            panic!("there must be two topics");
        };
        outcomes.push((input.groups[0].committed[0], output.partitions[0].end));
    }

    assert_eq!(outcomes, [(0, 8), (0, 16), (0, 24), (0, 32), (1, 40)]);
    Ok(())
}

#[test]
fn removal_of_a_restored_dead_letter_is_not_stored_before_earlier_output() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let input = simulator.broker().create_topic("input", config())?;
    let group = input.group("g", GroupConfig::earliest())?;
    store(&input, [0]);
    group
        .consumer("m")?
        .try_recv(1)?
        .nack(Failure::reject("no"))?;
    input.flush()?;

    let disk = disk.restart();
    let simulator = simulator_on(&disk);
    let input = simulator.broker().create_topic("input", config())?;
    let large = TopicConfig::<Vec<u8>>::new()
        .durable_with(RawBytes)
        .manual_confirm();
    let output = simulator.broker().create_topic("output", large)?;

    let group = input.group("g", GroupConfig::earliest())?;
    for seed in 0..40 {
        output.publish(noise(seed, 64 << 10))?;
    }
    assert_eq!(group.delete_dead_letters(dead_letter_ids(&group))?, 1);
    output.confirm(at(0, 0))?;

    let stored = stored_topics(simulator_on(&disk.restart()).broker())?;
    assert_eq!(stored[1].partitions[0].end, 8);
    assert_eq!(stored[0].groups[0].dead_letters, Some(1));
    Ok(())
}

#[test]
fn failed_reads_of_retention_and_deletion_do_not_stop_the_writer() -> TestResult {
    let large = TopicConfig::<Vec<u8>>::new()
        .durable_with(RawBytes)
        .manual_confirm();

    // Each read is attempted three times. With more failures, the next commit would fail too.
    for failures in 1..=8 {
        let disk = SimulatedDisk::new(1);
        let simulator = simulator_without_cache(&disk);
        let broker = simulator.broker();
        let expiring = broker.create_topic("expiring", large.clone().max_age(secs(10)))?;
        let deleted = broker.create_topic("deleted", large.clone())?;
        for seed in 0..20 {
            expiring.publish(noise(seed, 60_000))?;
            deleted.publish(noise(seed, 60_000))?;
        }
        deleted.flush()?;
        broker.delete_topic("deleted")?;

        disk.fail_reads(failures);
        simulator.run_until_idle();
        simulator.advance(secs(9));
        disk.fail_reads(failures);
        simulator.advance(secs(5));

        disk.fail_reads(0);
        simulator.advance(secs(5));
        assert_eq!(broker.storage_errors(), [], "{failures} failures");
        assert_eq!(stored_topics(broker)?[0].partitions[0], 20..20);
    }
    Ok(())
}

#[test]
fn large_topic_is_deleted_in_small_transactions_also_across_a_restart() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let simulator = simulator_on(&disk);
    let config = TopicConfig::<Vec<u8>>::new()
        .durable_with(RawBytes)
        .manual_confirm();
    let topic = simulator.broker().create_topic("t", config.clone())?;
    for seed in 0..64 {
        topic.publish(noise(seed, 60_000))?;
    }
    topic.flush()?;

    // The name is free at once.
    simulator.broker().delete_topic("t")?;
    let topic = simulator.broker().create_topic("t", config.clone())?;
    assert_eq!(topic.publish(vec![1])?, at(0, 0));
    topic.flush()?;

    let disk = disk.restart();
    let simulator = simulator_on(&disk);
    let before = disk.syncs();
    simulator.run_until_idle();
    assert!(
        disk.syncs() - before >= 5,
        "{} syncs",
        disk.syncs() - before
    );

    let topic = simulator.broker().create_topic("t", config)?;
    assert_eq!(
        consume(&mut topic.consumer(GroupConfig::earliest())?),
        [[1]]
    );
    Ok(())
}

#[test]
fn flush_does_not_wait_for_the_retention_of_another_topic() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let large = TopicConfig::<Vec<u8>>::new()
        .durable_with(RawBytes)
        .manual_confirm();
    let large = large.max_age(secs(10));
    let start_of = |topic: &Topic<Vec<u8>>| topic.stats().partitions[0].start;

    let simulator = simulator_on(&disk);
    let expiring = simulator.broker().create_topic("expiring", large.clone())?;
    let other = simulator.broker().create_topic("other", config())?;
    expiring.publish_batch(&mut (0..200).map(|seed| noise(seed, 60_000)).collect())?;
    expiring.flush()?;

    // This wait ends when the records expire, before the writer has run.
    let until_expiry = secs(10) + Duration::from_nanos(1);
    let mut consumer = other.consumer(GroupConfig::latest().ephemeral())?;
    assert!(consumer.recv_timeout(1, until_expiry).is_err());

    store(&other, [0]);
    assert!((1..100).contains(&start_of(&expiring)));

    // Only the declaration of the topic itself waits for its retention.
    let simulator = simulator_on(&disk.restart());
    simulator.advance(until_expiry);
    let expiring = simulator.broker().create_topic("expiring", large)?;
    assert_eq!(start_of(&expiring), 200);
    Ok(())
}

/// Counts the calls of `encode`.
struct Counting(Arc<AtomicUsize>);

impl Codec<u64> for Counting {
    fn name(&self) -> &str {
        "msgpack"
    }

    fn encode(&self, value: &u64, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        self.0.fetch_add(1, SeqCst);
        MessagePack.encode(value, buffer)
    }

    fn decode(&self, bytes: &[u8]) -> Result<u64, CodecError> {
        MessagePack.decode(bytes)
    }
}

#[test]
fn async_publish_that_waits_checks_its_value_once() -> Result<(), Error> {
    let calls = Arc::<AtomicUsize>::default();
    let simulator = simulator(1);
    let config = config().capacity(1).durable_with(Counting(calls.clone()));
    let topic = simulator.broker().create_topic("t", config)?;
    topic.publish(0)?;

    let mut publish = topic.publish_async(1);
    for _ in 0..3 {
        assert!((&mut publish).now_or_never().is_none());
    }
    assert_eq!(calls.load(SeqCst), 2);

    simulator.advance(Duration::ZERO);
    topic.confirm_timeout(block_on(publish)?, WATCHDOG)
}

#[test]
fn unreadable_record_is_reported_while_an_earlier_one_waits_for_a_retry() -> TestResult {
    let simulator = simulator(1);
    let config = config().capacity(1).durable_with(Checked(accept, refuse_3));
    let topic = simulator.broker().create_topic("t", config)?;
    store(&topic, 0..9);

    let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
    let group = topic.group("g", config.retry(RetryPolicy::fixed(9, secs(3600))))?;
    let mut consumer = group.consumer("m")?;
    consumer.try_recv(1)?.nack("unavailable")?;
    assert_eq!(consume(&mut consumer), [1, 2]);

    let errors = simulator.broker().storage_errors();
    assert_eq!(
        Vec::from_iter(errors.iter().map(|error| error.kind())),
        [StorageErrorKind::Decode]
    );
    assert_eq!(group.diagnose(0)?.storage_error.as_ref(), errors.first());

    // The failure does not stop the earlier record.
    simulator.advance(secs(3600));
    assert_eq!(consume(&mut consumer), [0]);
    Ok(())
}
