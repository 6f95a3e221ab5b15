//! Replay in memory needs `Recent` retention, and a topic without it says so.

use std::fmt::Debug;

use ringlog::config::RetentionPolicy;
use ringlog::store::MemoryOffsetStore;
use ringlog::table::{Table, TableConfig};
use ringlog::testing::Simulator;
use ringlog::time::Timestamp;
use ringlog::{
    Consumer, DeliveryOrder, Error, Group, GroupConfig, RetryPolicy, StartAt, Topic, TopicConfig,
};

use crate::support::*;

const IN_THE_PAST: [StartAt; 4] = [
    StartAt::Earliest,
    StartAt::Offset(1),
    StartAt::LastN(1),
    StartAt::Time(Timestamp::ZERO),
];

/// A topic with two records, which the group `g` has acknowledged.
struct Consumed<T: 'static> {
    topic: Topic<T>,
    group: Group<T>,
    consumer: Consumer<T>,
    simulator: Simulator,
}

impl<T: Clone + Default + Send + Sync + 'static> Consumed<T> {
    /// If it `has_idle_group`, the topic still has the records.
    fn new(config: TopicConfig<T>, has_idle_group: bool) -> Result<Self, Error> {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", config.timestamps())?;
        let group = topic.group("g", GroupConfig::earliest())?;
        let mut consumer = group.consumer("m")?;

        // The topic has no records yet, so this start is not in the past.
        if has_idle_group {
            topic.group("idle", GroupConfig::earliest())?;
        }

        topic.publish_batch(&mut vec![T::default(); 2])?;
        assert_eq!(consume(&mut consumer).len(), 2);
        simulator.advance(secs(1));

        Ok(Self {
            topic,
            group,
            consumer,
            simulator,
        })
    }
}

#[track_caller]
fn assert_refused(result: Result<impl Debug, Error>) {
    let message = result.unwrap_err().to_string();

    assert!(
        message.contains("`retention(RetentionPolicy::Recent)`"),
        "{message}"
    );
}

fn check_refusals<T: Clone + Debug + Default + Send + Sync + 'static>() -> TestResult {
    let configs = [
        TopicConfig::<T>::new(),
        TopicConfig::new().max_age(secs(60)),
        TopicConfig::new().overwrite_oldest(),
    ];

    for config in configs {
        for has_idle_group in [false, true] {
            let consumed = Consumed::new(config.clone(), has_idle_group)?;
            let Consumed { topic, group, .. } = &consumed;

            for start in IN_THE_PAST {
                assert_refused(topic.group("late", GroupConfig::new(start)));
                assert_refused(group.seek(0, start));
                assert_refused(group.seek_all(start));
            }
            assert_refused(group.commit(0, 2, 1));

            let resuming = GroupConfig::new(StartAt::Committed);
            assert_refused(topic.group("late", resuming.offset_store(MemoryOffsetStore::new())));
            assert_refused(topic.group("late", GroupConfig::earliest().after(["g"]).order_only()));
            assert_refused(Table::new(topic, "late", TableConfig::new(1, |_: &T| 0)).map(drop));

            assert!(topic.find_group("late").is_err());
            assert_eq!(group.lag()?, 0);
        }
    }
    Ok(())
}

#[test]
fn past_is_refused_whatever_the_payload_and_whether_or_not_the_records_remain() -> TestResult {
    check_refusals::<u64>()?;
    check_refusals::<String>()
}

#[test]
fn start_or_seek_that_needs_no_earlier_record_is_accepted() -> TestResult {
    let consumed = Consumed::new(TopicConfig::<String>::new(), true)?;
    let Consumed { topic, group, .. } = &consumed;
    let now = StartAt::Time(consumed.simulator.now());

    for start in [StartAt::Latest, StartAt::Offset(2), StartAt::LastN(0), now] {
        drop(topic.consumer(GroupConfig::new(start))?);
        assert_eq!(group.seek(0, start)?, 2);
    }

    let idle = topic.find_group("idle")?;
    assert_eq!(idle.seek(0, StartAt::Earliest)?, 0);
    assert_eq!(idle.seek(0, StartAt::Offset(1))?, 1);
    assert_eq!(consume(&mut idle.consumer("m")?).len(), 1);
    Ok(())
}

#[test]
fn recent_retention_and_a_factory_keep_records_for_replay() -> TestResult {
    let configs = [
        TopicConfig::new().retention(RetentionPolicy::Recent),
        TopicConfig::new().retention(RetentionPolicy::Backlog),
        TopicConfig::new().factory(String::new),
    ];

    for config in configs {
        let mut consumed = Consumed::new(config, false)?;

        assert_eq!(consumed.group.seek(0, StartAt::Earliest)?, 0);
        assert_eq!(consume(&mut consumed.consumer).len(), 2);

        let mut late = consumed.topic.consumer(GroupConfig::earliest())?;
        assert_eq!(consume(&mut late).len(), 2);
    }
    Ok(())
}

#[test]
fn unacked_retention_starts_at_what_remains() -> TestResult {
    for (has_idle_group, start) in [(false, 2), (true, 0)] {
        let config = TopicConfig::<u64>::new().retention(RetentionPolicy::Unacked);
        let consumed = Consumed::new(config, has_idle_group)?;

        assert_eq!(consumed.group.seek(0, StartAt::Earliest)?, start);
    }
    Ok(())
}

#[test]
fn seek_to_a_waiting_retry_is_refused_if_later_records_are_finished() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let config = GroupConfig::earliest().retry(RetryPolicy::fixed(2, secs(1)));
    let group = topic.group("g", config.order(DeliveryOrder::Shared))?;
    let mut consumer = group.consumer("m")?;

    topic.publish_batch(&mut vec![0, 1])?;
    consumer.try_recv(1)?.nack("unavailable")?;
    assert_eq!(consume(&mut consumer), [1]);

    assert_refused(group.seek(0, StartAt::Offset(0)));
    simulator.advance(secs(1));
    assert_eq!(consume(&mut consumer), [0]);
    Ok(())
}
