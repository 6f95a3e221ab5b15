//! The settings that a directory stores, and listing what it has.

use ringlog::codec::Json;
use ringlog::config::BrokerConfig;
use ringlog::durable::{Directory, StorageConfig};
use ringlog::error::StorageErrorKind;
use ringlog::testing::SimulatedDisk;
use ringlog::{
    Broker, DeliveryOrder, Error, Failure, GroupConfig, Overflow, RetryPolicy, Topic, TopicConfig,
};

use super::{config, simulator_on, storage_kind, store, stored_topics};
use crate::support::{CloseResultExt, TestResult, consume, invalid_field, secs};

/// Runs `test` with the topic `t` of a new broker on `disk`, and closes that broker.
fn with_topic<R>(
    disk: &SimulatedDisk,
    config: TopicConfig<u64>,
    test: impl FnOnce(&Broker, &Topic<u64>) -> Result<R, Error>,
) -> Result<R, Error> {
    let simulator = simulator_on(disk);
    let topic = simulator
        .broker()
        .create_topic("t", config.key_with(|value| *value))?;
    let result = test(simulator.broker(), &topic);

    simulator.broker().close_timeout(secs(0))?;
    result
}

#[test]
fn topic_refuses_a_declaration_that_would_remove_or_misread_records() -> TestResult {
    let stored = config().schema("payment", 2).max_age(secs(60));

    for declared in [
        config().durable_with(Json),
        config().schema("refund", 2),
        config().schema("payment", 1),
        config().max_age(secs(59)),
        config().max_disk_bytes(1 << 30),
    ] {
        let disk = SimulatedDisk::new(1);
        with_topic(&disk, stored.clone(), |_, _| Ok(()))?;

        let refused = with_topic(&disk, declared.clone(), |_, _| Ok(()));
        assert_eq!(storage_kind(refused), StorageErrorKind::SettingsMismatch);

        with_topic(&disk, declared.clone().replace_stored_settings(), |_, _| {
            Ok(())
        })?;
        with_topic(&disk, declared, |_, _| Ok(()))?;
    }
    Ok(())
}

#[test]
fn error_for_an_older_schema_names_both_versions() -> TestResult {
    let disk = SimulatedDisk::new(1);
    with_topic(&disk, config().schema("payment", 2), |_, _| Ok(()))?;

    let refused = with_topic(&disk, config().schema("payment", 1), |_, _| Ok(()));
    let message = refused.unwrap_err().to_string();

    let versions = "version 2 of the schema `payment`, but this program declares version 1";
    assert!(message.contains(versions), "{message}");
    Ok(())
}

#[test]
fn topic_keeps_the_stored_settings_that_its_declaration_does_not_set() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let settings_after = |config| {
        with_topic(&disk, config, |broker, topic| {
            topic.flush()?;
            let info = stored_topics(broker)?.remove(0);
            Ok((
                info.schema.map(|(_, version)| version),
                info.max_age,
                info.max_disk_bytes,
            ))
        })
    };

    let first = config()
        .schema("payment", 1)
        .max_age(secs(60))
        .max_disk_bytes(1 << 20);
    assert_eq!(
        settings_after(first)?,
        (Some(1), Some(secs(60)), Some(1 << 20))
    );

    let raised = config().schema("payment", 2).max_age(secs(90));
    assert_eq!(
        settings_after(raised)?,
        (Some(2), Some(secs(90)), Some(1 << 20))
    );

    let simulator = simulator_on(&disk);
    let topic = simulator.broker().create_topic("t", config())?;
    store(&topic, [1]);
    simulator.advance(secs(91));
    assert_eq!(
        consume(&mut topic.consumer(GroupConfig::earliest())?),
        [0; 0]
    );
    simulator.broker().close()?;

    assert_eq!(
        settings_after(config().replace_stored_settings())?,
        (None, None, None)
    );
    Ok(())
}

#[test]
fn group_keeps_the_stored_settings_that_its_declaration_does_not_set() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let first = GroupConfig::earliest()
        .retry(RetryPolicy::immediate(1))
        .order(DeliveryOrder::Shared);
    with_topic(&disk, config(), |_, topic| {
        topic.group("g", first).map(drop)
    })?;

    // This declaration adds a setting, and must not make the group forget the others.
    let second = GroupConfig::earliest().dead_letter_capacity(2);
    with_topic(&disk, config(), |_, topic| {
        topic.group("g", second).map(drop)
    })?;

    with_topic(&disk, config(), |broker, topic| {
        let group = topic.group("g", GroupConfig::earliest())?;
        topic.group("g", GroupConfig::earliest())?;
        let different = topic.group("g", GroupConfig::earliest().dead_letter_capacity(3));
        assert_eq!(invalid_field(different), "dead_letter_capacity");

        group.subscribe("m", |_| Err(Failure::from("no")))?;
        store(topic, 0..3);
        broker.drain(secs(1))?;

        let attempts = group
            .dead_letters(None, usize::MAX)?
            .into_iter()
            .map(|dead| dead.attempts());
        assert_eq!(Vec::from_iter(attempts), [1, 1]);
        assert_eq!(
            stored_topics(broker)?[0].groups[0].order,
            Some(DeliveryOrder::Shared)
        );
        Ok(())
    })
}

#[test]
fn group_with_a_backlog_refuses_another_order_or_overflow_policy() -> TestResult {
    for changed in [
        GroupConfig::earliest().order(DeliveryOrder::Key),
        GroupConfig::earliest().overflow(Overflow::DropOldest(1)),
    ] {
        for backlog in [0, 3] {
            let disk = SimulatedDisk::new(1);
            with_topic(&disk, config(), |_, topic| {
                topic.group("g", GroupConfig::earliest())?;
                store(topic, 0..backlog);
                Ok(())
            })?;

            with_topic(&disk, config(), |_, topic| {
                if backlog == 0 {
                    return topic.group("g", changed.clone()).map(drop);
                }

                let refused = topic.group("g", changed.clone());
                assert_eq!(storage_kind(refused), StorageErrorKind::SettingsMismatch);
                topic
                    .group("g", changed.clone().replace_stored_settings())
                    .map(drop)
            })?;
        }
    }
    Ok(())
}

#[test]
fn group_of_a_wildcard_is_checked_against_its_stored_settings() -> TestResult {
    let disk = SimulatedDisk::new(1);
    let declare = |broker: &Broker, config: GroupConfig<u64>| {
        broker.group_matching("t", "g", config, |_| Ok(()))
    };

    with_topic(&disk, config(), |broker, topic| {
        let _wildcard = declare(broker, GroupConfig::earliest().order(DeliveryOrder::Key))?;
        store(topic, 0..3);
        assert_eq!(
            stored_topics(broker)?[0].groups[0].order,
            Some(DeliveryOrder::Key)
        );
        Ok(())
    })?;

    with_topic(&disk, config(), |broker, _| {
        let lossy = GroupConfig::earliest().overflow(Overflow::DropOldest(1));
        let refused = declare(broker, lossy).map(drop);
        assert_eq!(storage_kind(refused), StorageErrorKind::SettingsMismatch);
        Ok(())
    })
}

#[test]
fn failed_declaration_leaves_the_stored_settings() -> TestResult {
    let mut disk = SimulatedDisk::new(1);
    with_topic(&disk, config().schema("payment", 1), |_, _| Ok(()))?;

    let simulator = simulator_on(&disk);
    let broker = simulator.broker();
    let refuse = |_| Err(Error::Closed);
    let wildcard = broker.group_matching::<u64>("t", "g", GroupConfig::earliest(), refuse)?;
    let newer = config().schema("payment", 2);
    assert!(broker.create_topic("t", newer).is_err());
    wildcard.stop()?;

    // The old version is accepted after a crash, and by the same broker.
    let stored = &stored_topics(broker)?[0];
    assert_eq!(stored.schema, Some(("payment".into(), 1)));
    broker.create_topic("t", config().schema("payment", 1))?;

    disk = disk.restart();
    with_topic(&disk, config().schema("payment", 1), |_, _| Ok(()))
}

#[test]
fn undeclared_groups_are_listed_and_reported_by_a_close() -> TestResult {
    let disk = SimulatedDisk::new(1);
    with_topic(&disk, config().partitions(2), |_, topic| {
        for name in ["done", "waiting", "deleted"] {
            topic.group(name, GroupConfig::earliest())?;
        }
        store(topic, 0..100);
        consume(&mut topic.find_group("done")?.consumer("m")?);
        topic.find_group("deleted")?.delete()
    })?;

    let simulator = simulator_on(&disk);
    let [topic] = &stored_topics(simulator.broker())?[..] else {
        panic!("there must be one topic");
    };
    let groups = Vec::from_iter(topic.groups.iter().map(|g| (&*g.name, g.unacked)));
    assert_eq!(
        (&*topic.name, &*topic.codec, topic.partitions.len()),
        ("t", "msgpack", 2)
    );
    assert_eq!(groups, [("done", 0), ("waiting", 100)]);

    let report = simulator.broker().close().into_report();
    assert_eq!(report.undeclared, [("t/waiting".into(), 100)]);
    assert_eq!((report.unacked(), report.is_drained()), (100, false));
    Ok(())
}

#[test]
fn opening_can_be_told_from_creating() -> TestResult {
    let parent = tempfile::tempdir().unwrap();
    let path = parent.path().join("mistyped");
    let open =
        || Broker::open_with_config(StorageConfig::new(&path).must_exist(), BrokerConfig::new());

    assert_eq!(storage_kind(open()), StorageErrorKind::NotFound);
    assert_eq!(
        storage_kind(Directory::open(&path)),
        StorageErrorKind::NotFound
    );
    assert_eq!(
        storage_kind(Directory::compact(&path, |_| {})),
        StorageErrorKind::NotFound
    );
    assert!(!path.exists());

    Broker::open(&path)?.create_topic("t", config())?;
    let broker = open()?;
    broker.create_topic("t", config().must_exist())?;
    let missing = broker.create_topic("u", config().must_exist());
    assert!(matches!(missing, Err(Error::TopicNotFound(_))));
    Ok(())
}

#[test]
fn storage_stats_count_syncs_bytes_and_unconfirmed_records() -> TestResult {
    assert_eq!(Broker::new().stats().storage, None);

    let disk = SimulatedDisk::new(1);
    with_topic(&disk, config(), |broker, topic| {
        store(topic, [0]);
        topic.publish_batch(&mut vec![1, 2])?;
        let before = broker.stats().storage.unwrap();
        let syncs_before = disk.syncs();
        topic.flush()?;
        let after = broker.stats().storage.unwrap();

        assert_eq!((before.unconfirmed, after.unconfirmed), (2, 0));
        assert_eq!(after.syncs - before.syncs, disk.syncs() - syncs_before);
        assert!(after.syncs > before.syncs && after.bytes_written > before.bytes_written);
        assert!(after.file_bytes > 0 && after.errors == 0 && !after.rolled_back);
        Ok(())
    })
}
