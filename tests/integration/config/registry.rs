//! Creating, finding and deleting topics and groups, and invalid settings.

use std::time::Duration;

use ringlog::PublishErrorKind::Closed;
use ringlog::config::presets::{handbook, lease};
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::error::SettleError;
use ringlog::message::IdGenerator;
use ringlog::stats::BrokerState;
use ringlog::testing::Simulator;
use ringlog::time::Timestamp;
use ringlog::{Broker, Error, GroupConfig, PublishError, RetryPolicy, StartAt, TopicConfig};

use crate::support::fixtures::with_watchdog;
use crate::support::*;

// A-T6, A-T7, A-T9, B-19, X12, X24
#[test]
fn lookups_find_what_exists_and_name_what_does_not() -> TestResult {
    let broker = Broker::new();
    let create = || broker.create_topic("orders", TopicConfig::<u64>::new());
    let created = create()?;
    assert_eq!(
        create().unwrap_err().to_string(),
        "topic `orders` already exists"
    );
    // Publishing and subscribing both need the handle that this lookup returns.
    assert_eq!(
        broker.topic::<u64>("other").unwrap_err().to_string(),
        "unknown topic `other`"
    );
    assert!(matches!(
        broker.topic::<u32>("orders"),
        Err(Error::WrongType { actual: "u64", .. })
    ));

    let found = broker.topic::<u64>("orders")?;
    assert_eq!(
        (found.name(), found.epoch(at(0, 0))),
        ("orders", created.epoch(at(0, 0)))
    );
    created.group("email", GroupConfig::earliest())?;
    created.group("billing", GroupConfig::earliest())?;
    assert_eq!(found.group_names(), ["billing", "email"]);
    assert_eq!(found.find_group("email")?.name(), "email");
    assert_eq!(
        found.find_group("audit").unwrap_err().to_string(),
        "unknown group `audit`"
    );
    Ok(())
}

// A-65, B-20, X1
#[test]
fn existing_group_keeps_its_offsets_in_every_partition() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", lease::topic(2, 8))?;
    topic.group("g", lease::group())?;
    topic.publish_batch(&mut vec![0, 1])?;
    assert_eq!(
        consume(&mut topic.group("g", lease::group())?.consumer("m")?),
        [0, 1]
    );
    Ok(())
}

// A-T8, B-19
#[test]
fn invalid_settings_name_their_field() -> TestResult {
    let broker = Broker::new();
    let valid = broker.create_topic("valid", TopicConfig::<u64>::new())?;
    let members = valid.group("members", GroupConfig::earliest())?;
    let topic = |name, config: TopicConfig<u64>| broker.create_topic(name, config).err();
    let group = |name, config| valid.group(name, config).err();
    let retry = |retry| group("g", GroupConfig::earliest().retry(retry));
    let member = |config: MemberConfig| members.consumer(config).err();
    for (expected, error) in [
        ("topic name", topic("", TopicConfig::new())),
        ("partitions", topic("t", lease::topic(0, 1))),
        ("capacity", topic("t", lease::topic(1, 0))),
        (
            "capacity",
            topic("t", handbook::topic().capacity(usize::MAX)),
        ),
        (
            "max_age",
            topic("t", TopicConfig::new().max_age(Duration::ZERO)),
        ),
        ("group name", group("", GroupConfig::earliest())),
        (
            "lease",
            group("g", GroupConfig::earliest().lease(Duration::ZERO)),
        ),
        (
            "max_in_flight",
            group("g", GroupConfig::earliest().max_in_flight(0)),
        ),
        (
            "start",
            group("g", GroupConfig::new(StartAt::Time(Timestamp::ZERO))),
        ),
        ("start", group("g", GroupConfig::new(StartAt::Committed))),
        ("max_attempts", retry(RetryPolicy::immediate(0))),
        (
            "multiplier",
            retry(RetryPolicy::default().multiplier(f64::NAN)),
        ),
        ("jitter", retry(RetryPolicy::default().jitter(1.5))),
        ("member name", member(MemberConfig::new("a\0b"))),
        ("partitions", member(MemberConfig::new("m").partitions([]))),
        ("prefetch", member(MemberConfig::new("m").prefetch(0))),
    ] {
        let is_expected =
            matches!(error, Some(Error::InvalidConfig { field, .. }) if field == expected);
        assert!(is_expected, "{expected}: {error:?}");
    }
    assert_eq!(
        (broker.stats().topics.len(), valid.group_names().len()),
        (1, 1)
    );
    Ok(())
}

// X29
#[test]
fn deleting_a_group_frees_its_capacity_and_stops_its_members() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", GroupConfig::earliest())?;
        let member = f.join(&group, "m");
        f.publish(&topic, 0..f.capacity);
        assert!(topic.try_publish(0).is_err());
        assert_eq!(group.delete().unwrap().unacked, f.capacity);
        topic.try_publish(0)?;
        f.run();
        assert!(member.values().is_empty() && topic.group_names().is_empty());
        assert!(matches!(group.consumer("new"), Err(Error::Closed)));
        Ok(())
    });
}

#[test]
fn deleting_a_topic_closes_its_handles_and_frees_its_name() {
    each_driver(|f| {
        let (broker, old) = (f.simulator.broker(), f.topic(TopicConfig::new()));
        let member = f.join(&old.group("g", GroupConfig::earliest())?, "m");
        old.publish(0)?;
        broker.delete_topic("events")?;
        assert!(matches!(
            broker.delete_topic("events"),
            Err(Error::TopicNotFound(_))
        ));
        assert!(matches!(
            old.publish(1),
            Err(PublishError {
                value: 1,
                kind: Closed { .. }
            })
        ));
        assert_eq!(f.topic(TopicConfig::new()).publish(2)?, at(0, 0));
        f.run();
        assert!(member.values().is_empty());
        Ok(())
    });
}

#[test]
fn deleting_a_topic_fails_a_blocked_publisher_and_refuses_groups_and_members() {
    with_watchdog(WATCHDOG, || {
        let broker = Broker::new();
        let topic = broker.create_topic(
            "t",
            TopicConfig::new()
                .capacity(1)
                .block_when_full(Duration::MAX),
        )?;
        let group = topic.group("g", GroupConfig::earliest())?;
        topic.publish(0)?;

        let own = topic.clone();
        let publisher = std::thread::spawn(move || own.publish(1));
        wait_until(|| topic.stats().partitions[0].blocked == 1);
        broker.delete_topic("t")?;

        // Deleting the group frees capacity, which the publisher must not use.
        assert!(matches!(
            publisher.join().unwrap(),
            Err(PublishError {
                value: 1,
                kind: Closed { .. }
            })
        ));
        assert!(matches!(
            topic.group("h", GroupConfig::earliest()),
            Err(Error::Closed)
        ));
        assert!(matches!(group.consumer("m"), Err(Error::Closed)));
        Ok(())
    });
}

// A-16, C-21, X15
#[test]
fn injected_generator_names_messages_and_subscriptions() -> TestResult {
    struct Fixed;

    impl IdGenerator for Fixed {
        fn next_id(&self, prefix: &str) -> String {
            format!("{prefix}-fixed")
        }
    }

    let simulator = Simulator::with_config(0, BrokerConfig::new().ids(Fixed));
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    assert_eq!(topic.message(()).id(), "m-fixed");
    assert_eq!(topic.subscribe(|_| Ok(()))?.name(), "s-fixed");
    Ok(())
}

// No other test in this binary may use the global broker.
#[test]
fn global_broker_is_shared_until_it_is_reset() -> TestResult {
    let first = Broker::global();
    first.create_topic("t", TopicConfig::<u64>::new())?;
    Broker::global().topic::<u64>("t")?;
    assert!(Broker::new().topic::<u64>("t").is_err());
    assert!(Broker::reset_global().is_some());
    assert_eq!(first.state(), BrokerState::Stopped);
    assert!(Broker::reset_global().is_none());
    assert!(Broker::global().topic::<u64>("t").is_err());
    Ok(())
}

// X36
#[test]
fn handles_of_a_deleted_group_do_not_affect_its_successor() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic(
        "t",
        TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(2),
    )?;
    let old = topic.group(
        "g",
        GroupConfig::earliest().retry(RetryPolicy::immediate(1)),
    )?;
    let mut old_consumer = old.consumer("m")?;
    topic.publish_batch(&mut vec![0, 1])?;
    let receipt = old_consumer.try_recv(1)?.detach();
    let batch = old_consumer.try_recv(1)?;
    old.delete().unwrap();

    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    let in_flight = consumer.try_recv(2)?;
    assert_eq!(receipt.ack(), Err(SettleError::Fenced));
    drop(batch);
    old.pause();
    assert!(matches!(old.seek(0, StartAt::Latest), Err(Error::Closed)));
    assert_eq!(
        (
            old.delete().unwrap().unacked,
            old.dead_letters(None, usize::MAX).unwrap().len()
        ),
        (2, 0)
    );
    drop(old_consumer);

    assert!(
        topic.try_publish(2).is_err(),
        "the new group still applies backpressure"
    );
    in_flight.ack()?;
    topic.try_publish(2)?;
    assert_eq!(consume(&mut consumer), [2]);
    Ok(())
}
