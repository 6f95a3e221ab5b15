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
