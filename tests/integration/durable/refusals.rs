//! A durable topic refuses the groups that would silently miss records or results.

use std::time::SystemTime;

use ringlog::config::RetentionPolicy;
use ringlog::table::{Table, TableConfig};
use ringlog::testing::SimulatedDisk;
use ringlog::{Error, Failure, GroupConfig, StartAt, TopicConfig};

use super::{config, open, simulator, store};
use crate::support::{TestResult, consume, dead_letter_ids, secs};

#[track_caller]
fn assert_refused<T>(result: Result<T, Error>, remedy: &str) {
    let Err(error @ Error::InvalidConfig { .. }) = result else {
        panic!("the call was not refused");
    };

    assert!(error.to_string().contains(remedy), "{error}");
}

#[test]
fn stage_must_say_that_it_needs_only_the_order() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", config())?;
    let mut first = topic
        .group("first", GroupConfig::earliest())?
        .consumer("m")?;

    let stage = || GroupConfig::earliest().after(["first"]);
    let table = || TableConfig::new(8, |value: &u64| *value).after(["first"]);
    let remedy = "`order_only`";
    assert_refused(topic.group("second", stage()), remedy);
    assert_refused(topic.consumer(stage()), remedy);
    assert_refused(broker.group_matching("*", "w", stage(), |_| Ok(())), remedy);
    assert_refused(Table::new(&topic, "table", table()), remedy);
    assert_eq!(topic.group_names(), ["first"]);

    Table::new(&topic, "table", table().order_only())?;
    let mut second = topic.group("second", stage().order_only())?.consumer("m")?;
    store(&topic, 0..3);

    assert!(consume(&mut second).is_empty());
    assert_eq!(consume(&mut first), [0, 1, 2]);
    assert_eq!(consume(&mut second), [0, 1, 2]);
    Ok(())
}

#[test]
fn topic_in_memory_accepts_a_stage_that_needs_only_the_order() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;

    topic.group("first", GroupConfig::earliest())?;
    topic.group(
        "second",
        GroupConfig::earliest().after(["first"]).order_only(),
    )?;
    Ok(())
}

#[test]
fn group_without_a_name_is_refused_if_a_restart_would_lose_its_backlog() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config())?;
    let latest = GroupConfig::latest;

    let remedy = "`Topic::group`";
    assert_refused(topic.subscribe(|_| Ok(())), remedy);
    assert_refused(topic.subscribe_with_config(latest(), |_| Ok(())), remedy);
    assert_refused(topic.consumer(latest()), remedy);
    assert!(topic.group_names().is_empty());

    // The first one accepts the loss, and the second one reads the stored records in every run.
    let mut live = topic.consumer(latest().ephemeral())?;
    let mut replay = topic.consumer(GroupConfig::earliest())?;
    store(&topic, 0..3);

    assert_eq!(consume(&mut live), [0, 1, 2]);
    assert_eq!(consume(&mut replay), [0, 1, 2]);
    Ok(())
}

#[test]
fn wildcard_without_a_name_cannot_follow_a_durable_topic() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    let subscribe = |pattern| broker.subscribe_matching::<u64>(pattern, |_| Ok(()));
    let remedy = "`Broker::group_matching`";

    broker.create_topic("old.t", config())?;
    assert_refused(subscribe("old.*"), remedy);

    subscribe("new.*")?;
    assert_refused(broker.create_topic("new.t", config()), remedy);

    let ephemeral = GroupConfig::<u64>::latest().ephemeral();
    broker.group_matching("old.*", "g", ephemeral, |_| Ok(()))?;
    Ok(())
}

#[test]
fn redrive_waits_for_the_declaration_of_a_stored_stage() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let shipping = || GroupConfig::earliest().after(["billing"]).order_only();

    let broker = open(&disk);
    let topic = broker.create_topic("t", config())?;
    let billing = topic.group("billing", GroupConfig::earliest())?;
    topic.group("shipping", shipping())?;
    let audit = topic.group("audit", GroupConfig::earliest())?;
    store(&topic, [7]);

    for group in [billing, audit] {
        group.consumer("m")?.recv(1)?.nack(Failure::reject("no"))?;
    }
    broker.close()?;

    // The directory does not say which of its groups is the stage.
    let broker = open(&disk);
    let topic = broker.create_topic("t", config())?;
    let audit = topic.group("audit", GroupConfig::earliest())?;
    let billing = topic.group("billing", GroupConfig::earliest())?;
    let ids = dead_letter_ids(&billing);

    assert_refused(billing.redrive(ids.clone()), "Declare `shipping` first");
    assert_eq!(audit.redrive(dead_letter_ids(&audit))?.accepted, 1);

    topic.group("shipping", shipping())?.delete()?;
    assert_eq!(billing.redrive(ids)?.accepted, 1);
    Ok(())
}

#[test]
fn payload_of_a_stage_can_be_published_again_in_place_of_a_redrive() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", config())?;
    let billing = topic.group("billing", GroupConfig::stage())?;
    store(&topic, [7]);

    let mut consumer = billing.consumer("m")?;
    consumer.try_recv(1)?.nack(Failure::reject("no"))?;

    assert_eq!(billing.dead_letters(None, 1)?[0].payload(), Some(&7));
    Ok(())
}

#[test]
fn table_is_refused_if_a_restart_would_lose_its_keys() -> TestResult {
    let table = || TableConfig::new(8, |value: &u64| *value);
    let limited = || config().max_disk_bytes(1 << 20);

    for config in [config().retention(RetentionPolicy::Unacked), limited()] {
        let simulator = simulator(1);
        let topic = simulator.broker().create_topic("t", config)?;

        assert_refused(Table::new(&topic, "table", table()), "`TableConfig::start`");
        Table::new(&topic, "table", table().start(StartAt::Earliest))?;
    }

    // These topics allow every group to lose records.
    for config in [config().max_age(secs(60)), limited().overwrite_oldest()] {
        let simulator = simulator(1);
        let topic = simulator.broker().create_topic("t", config)?;

        Table::new(&topic, "table", table())?;
    }
    Ok(())
}

#[test]
fn group_without_a_name_is_refused_if_its_start_or_its_records_can_move_on() -> TestResult {
    let simulator = simulator(1);
    let broker = simulator.broker();
    let log = broker.create_topic("log", config())?;
    let queue = broker.create_topic("queue", config().retention(RetentionPolicy::Unacked))?;

    for (topic, start) in [
        (&log, StartAt::LastN(1)),
        (&log, StartAt::Time(SystemTime::UNIX_EPOCH.into())),
        (&queue, StartAt::Earliest),
        (&queue, StartAt::Offset(0)),
    ] {
        let config = || GroupConfig::new(start);

        assert_refused(topic.consumer(config()), "`GroupConfig::ephemeral`");
        topic.consumer(config().ephemeral())?;
    }
    Ok(())
}
