//! Declaring a group that already exists.

use ringlog::config::Assignor;
use ringlog::config::presets::lease;
use ringlog::store::MemoryOffsetStore;
use ringlog::testing::Simulator;
use ringlog::{DeliveryOrder, GroupConfig, Overflow, RetryPolicy, StartAt};

use crate::support::*;

fn plain() -> GroupConfig<u64> {
    GroupConfig::latest()
}

/// Returns a configuration for each setting that can be compared, with the name of that setting.
fn comparable_settings() -> Vec<(&'static str, GroupConfig<u64>)> {
    vec![
        ("order", plain().order(DeliveryOrder::Shared)),
        ("overflow", plain().overflow(Overflow::DropOldest(1))),
        ("lease", plain().lease(secs(1))),
        ("retry", plain().retry(RetryPolicy::default().jitter(0.5))),
        ("max_in_flight", plain().max_in_flight(7)),
        ("assignor", plain().assignor(Assignor::Range)),
        ("dead_letter_capacity", plain().dead_letter_capacity(7)),
        ("ephemeral", plain().ephemeral()),
        ("after", plain().after(["upstream"])),
        (
            "with_payload_copy",
            GroupConfig::without_clone(StartAt::Latest),
        ),
    ]
}

/// Returns a configuration for each setting that is user code, with the name of that setting.
fn user_code_settings() -> Vec<(&'static str, GroupConfig<u64>)> {
    let limit = 10;
    let copy_small = move |value: &u64| (*value < limit).then_some(*value);

    vec![
        ("filter", plain().filter(|value| *value == 1)),
        ("on_dead_letter", plain().on_dead_letter(drop)),
        (
            "offset_store",
            plain().offset_store(MemoryOffsetStore::new()),
        ),
        (
            "with_payload_copy",
            GroupConfig::with_payload_copy(StartAt::Latest, copy_small),
        ),
    ]
}

#[test]
fn adding_or_omitting_a_setting_is_an_error_that_names_it() -> TestResult {
    for (field, config) in comparable_settings()
        .into_iter()
        .chain(user_code_settings())
    {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        topic.group("upstream", plain())?;
        topic.group("with", config.clone())?;
        topic.group("without", plain())?;

        assert_eq!(invalid_field(topic.group("with", plain())), field);
        assert_eq!(invalid_field(topic.group("without", config)), field);
    }
    Ok(())
}

// B-20
#[test]
fn same_settings_return_the_group_whatever_the_start() -> TestResult {
    let configs = comparable_settings().into_iter().map(|(_, config)| config);

    for config in configs.chain([plain(), lease::group()]) {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        topic.group("upstream", plain())?;
        topic.publish(0)?;
        topic.group("g", config.clone())?;
        topic.publish(1)?;

        assert_eq!(
            topic
                .group("g", config.start(StartAt::Earliest))?
                .lag()
                .unwrap(),
            1
        );
    }
    Ok(())
}

#[test]
fn upstream_groups_are_compared_as_a_set() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    topic.group("a", plain())?;
    topic.group("b", plain())?;
    topic.group("g", plain().after(["a", "b"]))?;

    topic.group("g", plain().after(["b", "a", "b"]))?;
    assert_eq!(
        invalid_field(topic.group("g", plain().after(["a"]))),
        "after"
    );
    Ok(())
}

#[test]
fn group_with_user_code_is_found_but_not_declared_again() -> TestResult {
    for (field, config) in user_code_settings() {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        topic.group("g", config.clone())?;
        topic.publish(1)?;

        assert_eq!(invalid_field(topic.group("g", config)), field);
        assert_eq!(consume(&mut topic.find_group("g")?.consumer("m")?), [1]);
    }
    Ok(())
}

#[test]
fn group_of_a_wildcard_is_not_declared_with_other_settings() -> TestResult {
    let simulator = Simulator::new(0);
    simulator
        .broker()
        .group_matching("*", "g", plain().lease(secs(1)), |_| Ok(()))?;
    let topic = keyed_topic(simulator.broker());

    assert_eq!(invalid_field(topic.group("g", plain())), "lease");
    Ok(())
}
