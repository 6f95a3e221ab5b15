//! The members and groups that refuse a timer.

use std::time::Duration;

use futures::StreamExt;
use futures::executor::block_on;
use ringlog::config::MemberConfig;
use ringlog::{Broker, GroupConfig, TopicConfig};

use crate::support::{TestResult, invalid_field, millis};

#[test]
fn members_that_pass_on_single_records_refuse_both_timers() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    let group = topic.group("g", GroupConfig::stage())?;

    for (field, member) in [
        ("linger", MemberConfig::new("m").linger(millis(1))),
        ("tick", MemberConfig::new("m").tick(millis(1))),
    ] {
        let consumer = || group.consumer(member.clone()).unwrap();

        let subscribed = group.subscribe(member.clone(), |_| Ok(()));
        assert_eq!(invalid_field(subscribed), field);
        let per_partition = group.subscribe_per_partition(member.clone(), |_| |_| Ok(()));
        assert_eq!(invalid_field(per_partition), field);

        assert_eq!(invalid_field(consumer().for_each(|_| Ok(()))), field);
        let run = consumer().run(1, async |_| Ok(()));
        assert_eq!(invalid_field(block_on(run)), field);

        let mut stream = consumer().into_stream();
        assert_eq!(invalid_field(block_on(stream.next()).unwrap()), field);
        assert!(block_on(stream.next()).is_none());

        assert_eq!(group.stats().members, []);
    }
    Ok(())
}

#[test]
fn tick_needs_a_period_and_a_group_that_halts() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
    let ticking = |period| MemberConfig::new("m").tick(period);

    let stage = topic.group("stage", GroupConfig::stage())?;
    let retrying = topic.group("retrying", GroupConfig::earliest())?;

    assert_eq!(
        invalid_field(stage.consumer(ticking(Duration::ZERO))),
        "tick"
    );
    assert_eq!(invalid_field(retrying.consumer(ticking(millis(1)))), "tick");
    stage.consumer(ticking(Duration::MAX))?;
    Ok(())
}

#[test]
fn linger_must_end_before_its_records_expire() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new().max_age(millis(10)))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let lingering = |limit| MemberConfig::new("m").linger(limit);

    assert_eq!(
        invalid_field(group.consumer(lingering(millis(10)))),
        "linger"
    );
    group.consumer(lingering(millis(9)))?;
    Ok(())
}
