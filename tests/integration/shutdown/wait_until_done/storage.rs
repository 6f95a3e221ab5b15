//! A failure of local storage ends the wait.

use std::io::ErrorKind;

use ringlog::error::StorageErrorKind::{Decode, DiskFull};
use ringlog::{Consumer, DeliveryOrder, Error, GroupConfig, RetryPolicy, Topic, TopicConfig};

use super::support::{Case, each_form, publish};
use crate::shutdown::support::{CannotDecode, storage_kind};
use crate::support::local_backends::Backend;
use crate::support::{consume, secs};

/// Makes the disk full, and waits until that has made `topic` fail.
fn fill_disk(case: &Case, topic: &Topic<u64>) {
    case.disk.fail_with(ErrorKind::StorageFull);

    // The publish is refused if a write in the background has failed first.
    let _ = topic.publish(0);
    assert_eq!(storage_kind(topic.flush()), DiskFull);
}

/// Creates a topic in memory with one record, which stays unread while the consumer exists.
fn topic_with_backlog(case: &Case) -> Result<(Topic<u64>, Consumer<u64>), Error> {
    let topic = case.broker.create_topic("backlog", TopicConfig::new())?;
    let consumer = topic.consumer(GroupConfig::earliest())?;
    publish(&topic, [0]);

    Ok((topic, consumer))
}

#[test]
fn disk_failure_under_a_topic_without_readers_ends_the_wait_for_it() {
    each_form(Backend::Disk, |case| {
        let journal = case.topic("journal");
        let mut wait = case.wait(&journal);
        assert!(wait.is_waiting());

        fill_disk(case, &journal);
        assert_eq!(storage_kind(wait.result()), DiskFull);
        assert_eq!(storage_kind(case.wait(&journal).result()), DiskFull);
        Ok(())
    });
}

#[test]
fn disk_failure_under_the_awaited_topic_ends_the_wait_before_other_backlogs_are_handled() {
    each_form(Backend::Disk, |case| {
        let _backlog = topic_with_backlog(case)?;
        let journal = case.topic("journal");
        let mut wait = case.wait(&journal);
        assert!(wait.is_waiting());

        fill_disk(case, &journal);
        assert_eq!(storage_kind(wait.result()), DiskFull);
        Ok(())
    });
}

#[test]
fn disk_failure_that_stops_a_group_of_another_topic_ends_the_wait() {
    for has_ended in [false, true] {
        each_form(Backend::Disk, move |case| {
            let (awaited, _unread) = topic_with_backlog(case)?;
            if has_ended {
                awaited.finish();
            }

            // The group has no member that could notice the failure.
            let journal = case.topic("journal");
            journal.group("archive", GroupConfig::earliest())?;

            let mut wait = case.wait(&awaited);
            assert!(wait.is_waiting());

            fill_disk(case, &journal);
            assert_eq!(storage_kind(wait.result()), DiskFull);
            Ok(())
        });
    }
}

#[test]
fn disk_failure_that_stops_neither_a_group_nor_the_topic_does_not_end_the_wait() {
    each_form(Backend::Disk, |case| {
        let (awaited, mut consumer) = topic_with_backlog(case)?;
        let journal = case.topic("journal");
        let mut wait = case.wait(&awaited);

        fill_disk(case, &journal);
        assert!(wait.is_waiting());

        awaited.finish();
        assert_eq!(consume(&mut consumer), [0]);
        wait.result()
    });
}

#[test]
fn disk_failure_ends_a_drain_that_waits_for_another_topic() {
    each_form(Backend::Disk, |case| {
        let _backlog = topic_with_backlog(case)?;
        let journal = case.topic("journal");
        journal.group("archive", GroupConfig::earliest())?;

        let mut drain = case.drain();
        assert!(drain.is_waiting());

        fill_disk(case, &journal);
        assert_eq!(storage_kind(drain.result()), DiskFull);
        Ok(())
    });
}

#[test]
fn record_that_a_group_cannot_read_ends_the_wait() {
    read_undecodable_record(GroupConfig::earliest, None);
}

#[test]
fn record_that_a_filtered_group_cannot_read_ends_the_wait() {
    let config = || GroupConfig::earliest().filter(|value| value % 2 == 0);

    read_undecodable_record(config, None);
}

#[test]
fn unreadable_record_ends_the_wait_while_an_earlier_one_waits_for_its_retry() {
    let config = || {
        GroupConfig::earliest()
            .order(DeliveryOrder::Shared)
            .retry(RetryPolicy::fixed(2, secs(3600)))
    };

    read_undecodable_record(config, Some(0));
}

/// Lets a group reach an undecodable record. Its handler fails for the value `failing`.
fn read_undecodable_record(group_config: fn() -> GroupConfig<u64>, failing: Option<u64>) {
    each_form(Backend::Disk, move |case| {
        // With this capacity, the group must read the record from the disk.
        let config = TopicConfig::new().durable_with(CannotDecode(3)).capacity(1);
        let topic = case.broker.create_topic("events", config)?;
        publish(&topic, 0..9);

        let mut wait = case.wait(&topic);
        assert!(wait.is_waiting());

        let readers = topic.group("readers", group_config())?;
        readers.subscribe("reader", move |record| {
            if Some(*record) == failing {
                return Err("unavailable".into());
            }
            Ok(())
        })?;
        assert_eq!(storage_kind(wait.result()), Decode);
        Ok(())
    });
}
