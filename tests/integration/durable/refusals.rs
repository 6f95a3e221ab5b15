//! A durable topic refuses the groups that would silently miss records or results.

use ringlog::table::{Table, TableConfig};
use ringlog::{Error, GroupConfig, TopicConfig};

use super::{config, simulator, store};
use crate::support::{TestResult, consume};

#[track_caller]
fn assert_refused<T>(result: Result<T, Error>, remedy: &str) {
    let Err(error @ Error::InvalidConfig { .. }) = result else {
        panic!("the declaration was not refused");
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
