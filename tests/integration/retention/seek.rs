//! Start positions, seeks, conditional commits and offset stores.

use futures::FutureExt;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::error::SettleError;
use ringlog::executor::Threads;
use ringlog::store::{MemoryOffsetStore, OffsetKey};
use ringlog::testing::{BlockingHandler, RecordingHandler, SimulatedDisk, Simulator};
use ringlog::time::Timestamp;
use ringlog::{DeliveryOrder, Error, Group, GroupConfig, StartAt, TopicConfig};

use crate::support::*;

// C-E1, X1, X33
#[test]
fn start_and_seek_targets_are_clamped_to_the_log() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic(
        "t",
        TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(4)
            .timestamps(),
    )?;
    for value in 0..6 {
        topic.publish(value)?;
        simulator.advance(secs(1));
    }
    let seeking = topic.group("seeking", GroupConfig::latest())?;
    let mut consumer = seeking.consumer("m")?;
    let time = |time| StartAt::Time(Timestamp::ZERO.saturating_add(time));
    for (target, offset) in [
        (StartAt::Earliest, 2),
        (StartAt::Latest, 6),
        (StartAt::Offset(0), 2),
        (StartAt::Offset(3), 3),
        (StartAt::Offset(6), 6),
        (StartAt::LastN(1), 5),
        (StartAt::LastN(u64::MAX), 2),
        (time(secs(0)), 2),
        (time(secs(4)), 4),
        (time(millis(4001)), 5),
        (time(secs(9)), 6),
    ] {
        let new = topic.group(&format!("{target:?}"), GroupConfig::new(target))?;
        assert_eq!(
            consume(&mut new.consumer("m")?),
            Vec::from_iter(offset..6),
            "{target:?}"
        );
        assert_eq!(seeking.seek(0, target)?, offset, "{target:?}");
        assert_eq!(
            consume(&mut consumer),
            Vec::from_iter(offset..6),
            "{target:?}"
        );
    }
    assert_eq!(seeking.seek(0, StartAt::Offset(u64::MAX))?, 6);
    assert!(matches!(
        seeking.seek(1, StartAt::Earliest),
        Err(Error::PartitionNotFound(1))
    ));
    Ok(())
}

// A-T12
#[test]
fn replay_redelivers_every_partition_to_a_running_member() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(
            TopicConfig::new()
                .retention(RetentionPolicy::Recent)
                .partitions(2)
                .key_with(|value| *value),
        );
        let group = f.group(&topic, "g", GroupConfig::earliest())?;
        let member = f.join(&group, "m");
        f.publish(&topic, 0..20);
        f.run();
        group.seek_all(StartAt::Offset(0))?;
        f.run();

        let replayed = member.values().split_off(20);
        for partition in 0..2 {
            let is_here = |value: &u64| topic.partition_for(value) == Some(partition);
            let published: Vec<_> = (0..20).filter(is_here).collect();
            let retained = &published[published.len().saturating_sub(f.capacity as usize)..];
            assert_eq!(
                Vec::from_iter(replayed.iter().copied().filter(is_here)),
                retained
            );
        }
        assert_eq!(group.stats().counters.replayed, replayed.len() as u64);
        Ok(())
    });
}

// A-50, X19
#[test]
fn publishers_cannot_overwrite_records_that_are_being_replayed() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new().retention(RetentionPolicy::Recent));
        let group = f.group(&topic, "g", GroupConfig::earliest())?;
        let member = f.join(&group, "m");
        f.publish(&topic, 0..f.capacity);
        f.run();
        // This publish raises the limit that publishers have cached.
        f.publish(&topic, [f.capacity]);
        f.run();
        assert_eq!(group.seek(0, StartAt::Earliest)?, 1);
        assert!(topic.try_publish(0).is_err());
        f.run();
        assert_eq!(
            member.values(),
            Vec::from_iter((0..=f.capacity).chain(1..=f.capacity))
        );
        Ok(())
    });
}

// X36
#[test]
fn late_ack_does_not_undo_a_seek() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let mut consumer = group.consumer("m")?;
        topic.publish_batch(&mut vec![0, 1, 2])?;

        let batch = consumer.try_recv(2)?;
        group.seek(0, StartAt::Offset(0))?;
        assert_eq!(batch.ack(), Err(SettleError::Fenced));
        let receipt = consumer.try_recv(3)?.detach();
        group.seek(0, StartAt::Offset(1))?;
        assert_eq!(receipt.ack(), Err(SettleError::Fenced));
        assert_eq!(
            (consume(&mut consumer), group.stats().counters.skipped),
            (vec![1, 2], 1)
        );
        Ok(())
    });
}

#[test]
fn handler_that_hangs_through_a_seek_or_a_commit_loses_its_partition_after_a_lease() {
    let moves: [fn(&Group<u64>) -> bool; 2] = [
        |group| group.seek(0, StartAt::Offset(1)).is_ok(),
        |group| group.commit(0, 0, 1).is_ok_and(|has_moved| has_moved),
    ];

    for (move_group, hangs) in moves.into_iter().flat_map(|f| [(f, true), (f, false)]) {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic
            .group("g", GroupConfig::earliest().lease(secs(30)))
            .unwrap();

        let stuck = BlockingHandler::new();
        let first = MemberConfig::new("first").executor(Threads);
        let subscription = group.subscribe(first, stuck.handler()).unwrap();
        let second = RecordingHandler::new();
        group.subscribe("second", second.handler()).unwrap();

        topic.publish_batch(&mut vec![0, 1]).unwrap();
        assert!(stuck.wait_for(1, WATCHDOG));

        // This ends the delivery, and with it the lease that would have expired.
        assert!(move_group(&group));
        if !hangs {
            stuck.release();
            wait_until(|| group.lag().unwrap() == 0);
        }

        simulator.advance(secs(29));
        assert!(second.is_empty());
        simulator.advance(secs(1));
        assert_eq!(group.stats().members[0].stalled, hangs);
        assert_eq!(
            (second.len(), group.lag().unwrap()),
            (usize::from(hangs), 0)
        );

        stuck.release();
        wait_until(|| !group.stats().members[0].stalled);

        // The simulator cannot wait for a real thread.
        _ = subscription.unsubscribe(secs(0));
        wait_until(|| group.stats().members.len() == 1);
    }
}

// A-T18
#[test]
fn commit_is_a_compare_and_set_within_the_log() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic(
            "t",
            TopicConfig::<u64>::new()
                .key_with(|value| *value)
                .capacity(3)
                .retention(RetentionPolicy::Recent),
        )?;
        topic.publish_batch(&mut vec![0, 1, 2, 3, 4])?;
        let group = topic.group("g", GroupConfig::earliest().order(order))?;

        assert!(!group.commit(0, 3, 4)?);
        for outside in [1, 6] {
            let error = group.commit(0, 2, outside).unwrap_err();
            assert!(matches!(error, Error::OffsetOutOfRange { .. }));
            let log = "the log starts at 2 and its next offset is 5";
            assert_eq!(
                error.to_string(),
                format!("offset {outside} is out of range: {log}")
            );
        }
        assert_eq!(group.lag().unwrap(), 3);
        assert!(group.commit(0, 2, 4)?);
        assert_eq!(group.stats().counters.acked, 2);
        assert_eq!(consume(&mut group.consumer("m")?), [4]);
        Ok(())
    });
}

//
#[test]
fn refused_commit_or_seek_fences_nothing() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let mut consumer = group.consumer("m")?;
        topic.publish_batch(&mut vec![0, 1])?;
        let batch = consumer.try_recv(2)?;

        for expected in [1, 1 << 63, u64::MAX] {
            assert!(!group.commit(0, expected, 2)?);
        }
        assert!(matches!(
            group.commit(0, 0, 3),
            Err(Error::OffsetOutOfRange { .. })
        ));
        assert!(matches!(
            group.commit(1, 0, 0),
            Err(Error::PartitionNotFound(1))
        ));

        // The topic has no timestamps.
        let result = group.seek_all(StartAt::Time(Timestamp::ZERO));
        assert!(matches!(result, Err(Error::InvalidConfig { .. })));

        Ok(batch.ack()?)
    });
}

// X1
#[test]
fn group_resumes_from_its_stored_offset() -> TestResult {
    let (simulator, store) = (Simulator::new(0), MemoryOffsetStore::new());
    let (broker, key) = (simulator.broker(), OffsetKey::new("g", "t", 0));
    let config = GroupConfig::new(StartAt::Committed).offset_store(store.clone());
    let topic = broker.create_topic("t", TopicConfig::new().retention(RetentionPolicy::Recent))?;
    topic.publish_batch(&mut vec![0, 1, 2])?;

    let group = topic.group("g", config.clone())?;
    group.consumer("m")?.try_recv(2)?.ack()?;
    assert!(store.snapshot().is_empty());
    group.save_offsets()?;
    assert_eq!(store.offset(&key), 2);
    group.delete().unwrap();
    assert_eq!(
        consume(&mut topic.group("g", config.clone())?.consumer("m")?),
        [2]
    );

    // The stored offset refers to the deleted topic's records, so a new topic ignores it.
    broker.delete_topic("t")?;
    let topic = broker.create_topic("t", TopicConfig::new().retention(RetentionPolicy::Recent))?;
    topic.publish_batch(&mut vec![5, 6, 7, 8])?;
    assert_eq!(
        consume(&mut topic.group("g", config)?.consumer("m")?),
        [5, 6, 7, 8]
    );
    assert!(broker.close().report().store_errors.is_empty());
    assert_eq!(store.offset(&key), 4);
    Ok(())
}

#[test]
fn new_group_counts_the_records_that_are_gone_from_its_start_offset() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new().capacity(4))?;
    (0..10).try_for_each(|value| topic.publish(value).map(drop))?;

    let group = topic.group("g", GroupConfig::new(StartAt::Offset(2)))?;
    let mut consumer = group.consumer("m")?;
    let batch = consumer.try_recv(1)?;

    assert_eq!((batch.offsets(), batch.gap()), (6..7, 4));
    assert_eq!(group.stats().counters.skipped, 4);
    Ok(())
}

#[test]
fn new_group_cannot_start_beyond_the_end_of_a_partition() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new().partitions(2))?;
    topic.publish_to(0, 7)?;

    let config = GroupConfig::new(StartAt::Offset(1));
    let error = topic.group("g", config.clone()).unwrap_err();
    assert!(matches!(error, Error::OffsetOutOfRange { offset: 1, valid } if valid == (0..=0)));
    assert!(matches!(
        topic.consumer(config.clone()),
        Err(Error::OffsetOutOfRange { .. })
    ));
    assert!(topic.group_names().is_empty());

    // A wildcard would otherwise make the creation of every matching topic fail.
    let wildcard = simulator
        .broker()
        .group_matching("new.*", "g", config.clone(), |_| Ok(()));
    assert_eq!(invalid_field(wildcard), "start");

    // The start does not apply to an existing group.
    topic.group("g", GroupConfig::earliest())?;
    assert_eq!(topic.group("g", config)?.lag().unwrap(), 1);
    Ok(())
}

#[test]
fn seek_to_a_time_skips_an_older_waiting_record_behind_one_in_flight() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new().timestamps();
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Shared))?;
    let mut consumer = group.consumer("m")?;

    topic.publish(0)?;
    topic.publish(1)?;
    let _in_flight = consumer.try_recv(1)?.detach();
    consumer.try_recv(1)?.nack("failed")?;

    group.seek(0, StartAt::Time(Timestamp::ZERO.saturating_add(secs(1))))?;

    let stats = group.stats();
    assert_eq!((stats.counters.skipped, stats.unacked), (2, 0));
    Ok(())
}

/// A binary search would miss this record, because the timestamps are not in order.
#[test]
fn seek_to_a_time_finds_a_record_that_has_overtaken_waiting_publishes() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new()
        .retention(RetentionPolicy::Recent)
        .capacity(8)
        .timestamps();
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;

    topic.publish_batch(&mut Vec::from_iter(0..8))?;
    let mut waiting = Vec::from_iter((9..13).map(|value| Box::pin(topic.publish_async(value))));
    for publish in &mut waiting {
        assert!(publish.now_or_never().is_none());
    }

    simulator.advance(secs(10));
    consumer.try_recv(5)?.ack()?;
    assert_eq!(topic.try_publish(8)?.offset, 8);
    for publish in &mut waiting {
        publish.now_or_never().expect("the topic has room")?;
    }

    let time = StartAt::Time(Timestamp::ZERO.saturating_add(secs(5)));
    assert_eq!(group.seek(0, time)?, 8);

    let batch = consumer.try_recv(5)?;
    let times = Vec::from_iter(batch.iter().filter_map(|record| record.timestamp()));
    assert!(times[0] > times[4], "{times:?}");
    batch.ack()?;
    Ok(())
}

/// No offset moves, and the record has not entered the window, so nothing else makes the writer save.
#[test]
fn seek_that_only_discards_an_inherited_retry_is_stored() -> TestResult {
    let mut disk = SimulatedDisk::new(0);
    let mut restart = || {
        disk = disk.restart();
        let simulator = Simulator::open(0, disk.storage(), BrokerConfig::new())?;
        let topic = simulator
            .broker()
            .create_topic("t", TopicConfig::<u64>::new().durable())?;
        let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Shared))?;

        Ok::<_, Error>((simulator, topic, group))
    };

    let (simulator, topic, group) = restart()?;
    topic.publish(7)?;
    topic.flush()?;
    group.consumer("m")?.try_recv(1)?.nack("down")?;
    simulator.broker().close()?;

    let (simulator, topic, group) = restart()?;
    topic.flush()?;
    assert_eq!(group.stats().partitions[0].waiting, 1);
    group.seek(0, StartAt::Earliest)?;
    simulator.broker().close()?;

    let (_simulator, _topic, group) = restart()?;
    assert_eq!(group.stats().partitions[0].waiting, 0);
    Ok(())
}
