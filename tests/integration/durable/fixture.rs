//! A directory that is committed to the repository, so that a change of the format is deliberate.
//!
//! After a change, raise the format's version, give the fixture a new name, and write it with
//! `cargo test --test integration -- --ignored write_fixture`. The fixture of a released format stays.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ringlog::admin::Admin;
use ringlog::codec::Json;
use ringlog::config::BrokerConfig;
use ringlog::durable::{Directory, StorageConfig};
use ringlog::testing::Simulator;
use ringlog::{
    DeliveryOrder, Error, Failure, GroupConfig, Overflow, RetryPolicy, Topic, TopicConfig,
};
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use super::{DATA_FILE, stored_topics, take};
use crate::support::{TestResult, at, consume, dead_letter_ids, secs};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Payment {
    customer: String,
    cents: u64,
}

fn payment(cents: u64) -> Payment {
    let customer = format!("customer {}", cents % 3);

    Payment { customer, cents }
}

/// The fixtures that [`write_fixture`] has written. The last one has the current format.
const FIXTURES: [&str; 2] = ["format-5", "format-6"];

fn fixture() -> PathBuf {
    data_file(FIXTURES[FIXTURES.len() - 1])
}

fn data_file(name: &str) -> PathBuf {
    let fixtures = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures");

    fixtures.join(name).join(DATA_FILE)
}

fn copy_of(name: &str) -> TempDir {
    let directory = tempfile::tempdir().unwrap();

    fs::copy(data_file(name), directory.path().join(DATA_FILE)).unwrap();
    directory
}

fn open(
    directory: &Path,
    config: TopicConfig<Payment>,
) -> Result<(Simulator, Topic<Payment>), Error> {
    let simulator = Simulator::open(1, StorageConfig::new(directory), BrokerConfig::new())?;
    let config = config.durable().key(|payment| &payment.customer);
    let topic = simulator.broker().create_topic("payments", config)?;

    Ok((simulator, topic))
}

#[test]
#[ignore = "writes the fixture"]
fn write_fixture() -> TestResult {
    assert!(!fixture().exists(), "this format already has a fixture");

    let directory = tempfile::tempdir().unwrap();
    let config = TopicConfig::new()
        .schema("payment", 4)
        .max_age(secs(3600))
        .max_disk_bytes(1 << 20);

    // The first epoch has a compressed chunk, and the second one a plain chunk.
    let (simulator, topic) = open(directory.path(), config.clone())?;
    topic.publish_batch(&mut (0..100).map(payment).collect())?;
    let _ = simulator.broker().close();

    let (simulator, topic) = open(directory.path(), config)?;
    topic.confirm(topic.publish(payment(100))?)?;

    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Key)
        .overflow(Overflow::Block(500))
        .retry(RetryPolicy::immediate(1))
        .lease(secs(30));
    let mut consumer = topic.group("billing", config)?.consumer("m")?;
    consumer.try_recv(1)?.nack(Failure::from("declined"))?;
    take(&mut consumer, 9);

    // These groups have a retry queue with acks above it, and a failed record in partition order.
    for (name, order) in [
        ("receipts", DeliveryOrder::Key),
        ("ledger", DeliveryOrder::Partition),
    ] {
        let config = GroupConfig::earliest().order(order);
        let group = topic.group(name, config.retry(RetryPolicy::fixed(3, secs(60))))?;

        group.subscribe("m", |payment| match payment.cents {
            94 => Err("unavailable".into()),
            _ => Ok(()),
        })?;
    }
    topic.group("refunds", GroupConfig::earliest())?;
    Admin::new(simulator.broker()).pause("payments", "refunds")?;

    topic.publish_after(payment(101), secs(120))?;
    simulator.run_until_idle();
    let _ = simulator.broker().close_timeout(Duration::ZERO);

    Directory::compact(&directory, |_| {})?;
    fs::create_dir_all(fixture().parent().unwrap()).unwrap();
    fs::copy(directory.path().join(DATA_FILE), fixture()).unwrap();
    Ok(())
}

#[test]
fn retries_and_delayed_records_of_the_fixture_are_readable() -> TestResult {
    FIXTURES.map(copy_of).iter().try_for_each(check_retries)
}

fn check_retries(directory: &TempDir) -> TestResult {
    let (simulator, topic) = open(directory.path(), TopicConfig::new().must_exist())?;

    let mut consumers = Vec::new();
    for (name, step) in [("receipts", 3), ("ledger", 1)] {
        let group = topic.group(name, GroupConfig::latest())?;
        let retry = group.retries(0, 0, 1)?.remove(0);
        assert_eq!((retry.position, retry.failed_attempts), (at(0, 94), 1));
        assert_eq!(
            retry.retry_at,
            Some(simulator.now().saturating_add(secs(60)))
        );
        assert_eq!(retry.error.as_deref(), Some("unavailable"));

        consumers.push((group.consumer("m")?, step));
    }

    simulator.advance(secs(119));
    for (consumer, step) in &mut consumers {
        let expected = (94..=100).step_by(*step).map(payment);
        assert_eq!(consume(consumer), Vec::from_iter(expected));
    }

    simulator.advance(secs(1));
    assert_eq!(consume(&mut consumers[0].0), [payment(101)]);
    Ok(())
}

#[test]
fn pause_of_the_fixture_is_readable() -> TestResult {
    let directory = copy_of("format-6");
    let (_simulator, topic) = open(directory.path(), TopicConfig::new().must_exist())?;

    assert!(
        topic
            .group("refunds", GroupConfig::latest())?
            .stats()
            .paused
    );
    Ok(())
}

#[test]
fn format_5_is_whole_after_a_pause_has_upgraded_it() -> TestResult {
    let [first, second] = ["format-5"; 2].map(copy_of);

    for directory in [&first, &second] {
        let admin = Admin::open(directory)?;
        assert!(!admin.group("payments", "billing")?.summary.paused);

        admin.pause("payments", "billing")?;
        assert!(admin.group("payments", "billing")?.summary.paused);
        admin.resume("payments", "billing")?;
    }

    check_retries(&first)?;
    check_records(&second)
}

#[test]
fn fixture_is_readable() -> TestResult {
    FIXTURES.map(copy_of).iter().try_for_each(check_records)
}

fn check_records(directory: &TempDir) -> TestResult {
    let (simulator, topic) = open(directory.path(), TopicConfig::new().must_exist())?;

    let info = stored_topics(simulator.broker())?.remove(0);
    assert_eq!(info.schema, Some(("payment".into(), 4)));
    assert_eq!(
        (info.max_age, info.max_disk_bytes),
        (Some(secs(3600)), Some(1 << 20))
    );
    assert_eq!(info.groups[0].order, Some(DeliveryOrder::Key));
    assert_eq!(info.groups[0].overflow, Some(Overflow::Block(500)));

    let epochs = [0, 99, 100, 101].map(|offset| topic.epoch(at(0, offset)));
    assert!(epochs[0] == epochs[1] && epochs[1] != epochs[2] && epochs[2] != epochs[3]);

    let billing = topic.group("billing", GroupConfig::latest())?;
    assert_eq!(
        consume(&mut billing.consumer("m")?),
        Vec::from_iter((10..=100).map(payment))
    );

    let dead_letter = billing.dead_letters(None, usize::MAX)?.remove(0);
    assert_eq!(dead_letter.payload(), Some(&payment(0)));
    assert_eq!(dead_letter.error().to_string(), "declined");

    // The dead letter is withheld from a stage.
    let mut stage = topic.consumer(GroupConfig::earliest().after(["billing"]).order_only())?;
    assert_eq!(consume(&mut stage), Vec::from_iter((1..=100).map(payment)));
    Ok(())
}

/// Version 0.6 stored a record without its payload if the storage thread could not encode it. It wrote
/// this directory with the values from 0 to 5, and a codec that failed there for 3.
#[test]
fn record_without_a_payload_reads_as_undecodable() -> TestResult {
    let directory = copy_of("format-5-no-payload");
    let simulator = Simulator::open(1, StorageConfig::new(&directory), BrokerConfig::new())?;
    let config = TopicConfig::<u64>::new().durable_with(Json).must_exist();
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::earliest().dead_letter_undecodable())?;

    assert_eq!(consume(&mut group.consumer("m")?), [0, 1, 2, 4, 5]);

    let dead_letter = group.dead_letters(None, 1)?.remove(0);
    assert_eq!(dead_letter.position(), at(0, 3));
    assert_eq!(dead_letter.bytes(), None);
    Ok(())
}

/// Version 0.6 wrote this directory. Its group has rejected the values from 0 to 2, and has done so
/// again after each of two seeks. The value 3 waits for a retry.
#[test]
fn several_dead_letters_of_one_record_are_readable_and_are_redriven_once() -> TestResult {
    let directory = copy_of("format-5-duplicates");
    let simulator = Simulator::open(1, StorageConfig::new(&directory), BrokerConfig::new())?;
    let config = TopicConfig::<u64>::new().durable().must_exist();
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;

    let ids = dead_letter_ids(&group);
    assert_eq!(ids.len(), 9);
    assert_eq!(group.retries(0, 0, 10)?[0].position, at(0, 3));

    assert_eq!(group.redrive([ids[4]])?.accepted, 1);
    assert_eq!(consume(&mut consumer), [1]);
    assert_eq!(group.redrive(dead_letter_ids(&group))?.accepted, 6);

    let mut rest = consume(&mut consumer);
    rest.sort();
    assert_eq!(rest, [0, 2]);

    topic.flush()?;
    let stored = stored_topics(simulator.broker())?.remove(0);
    assert_eq!(stored.groups[0].dead_letters, Some(0));
    Ok(())
}
