//! Listing the waiting records, ending their wait, and the diagnosis of what they delay.

use std::sync::{Arc, Mutex};
use std::{fmt, io};

use ringlog::config::RetentionPolicy;
use ringlog::stats::{Limit, PartitionStatus, RetryBlocking};
use ringlog::testing::Simulator;
use ringlog::time::Timestamp;
use ringlog::{DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, Record, RetryPolicy};
use ringlog::{StartAt, Topic, TopicConfig};

use crate::support::*;

fn hourly(config: GroupConfig<u64>) -> GroupConfig<u64> {
    config.retry(RetryPolicy::fixed(5, secs(3600)))
}

/// Fails the values from 100 on that end in 0 or 1.
fn two_keys_fail(record: Record<'_, u64>) -> Result<(), Failure> {
    if *record >= 100 && *record % 10 < 2 {
        return Err(format!("no answer\nfor {}", *record).into());
    }
    Ok(())
}

/// Returns a topic in which the key of a value is its last digit, and a group with one member.
fn failing_group(
    simulator: &Simulator,
    config: GroupConfig<u64>,
) -> Result<(Topic<u64>, Group<u64>), Error> {
    let keyed = TopicConfig::new().key_with(|value| value % 10);
    let topic = simulator.broker().create_topic("t", keyed)?;

    let group = topic.group("g", hourly(config))?;
    group.subscribe("m", two_keys_fail)?;
    Ok((topic, group))
}

#[test]
fn pages_have_the_keys_attempts_due_times_and_errors() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, group) = failing_group(
        &simulator,
        GroupConfig::earliest().order(DeliveryOrder::Key),
    )?;
    topic.publish_batch(&mut vec![100, 2, 101, 10, 3, 20])?;
    simulator.advance(secs(3600));

    let before = group.stats();
    let mut retries = group.retries(0, 0, 3)?;
    assert_eq!(retries.len(), 3);
    retries.extend(group.retries(0, retries[2].position.offset + 1, 3)?);
    assert_eq!(group.stats(), before);

    let due = Some(Timestamp::ZERO.saturating_add(secs(7200)));
    let rows = retries.iter().map(|retry| {
        let key = retry.key.as_deref().unwrap();
        (
            retry.position.offset,
            key,
            retry.failed_attempts,
            retry.retry_at,
        )
    });
    let expected = [
        (0, "0", 2, due),
        (2, "1", 2, due),
        (3, "0", 0, None),
        (5, "0", 0, None),
    ];
    assert_eq!(Vec::from_iter(rows), expected);

    assert_eq!(retries[1].error.as_deref(), Some("no answer\nfor 101"));
    assert_eq!(retries[2].error, None);
    assert!(matches!(
        group.retries(1, 0, 1),
        Err(Error::PartitionNotFound(1))
    ));
    Ok(())
}

#[test]
fn retry_now_ends_the_backoff_of_one_record() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", hourly(GroupConfig::earliest()))?;
        let member = f.join_with(&group, "m", two_keys_fail);
        f.publish(&topic, [2, 100]);
        f.run();

        assert!(!group.retry_now(at(0, 0))? && !group.retry_now(at(0, 2))?);
        assert!(group.retry_now(at(0, 1))?);
        f.run();
        assert_eq!(member.calls(), [(2, 1), (100, 1), (100, 2)]);

        let retries = group.retries(0, 0, 9)?;
        assert_eq!((retries.len(), retries[0].failed_attempts), (1, 2));
        assert_eq!(retries[0].error.as_deref(), Some("no answer\nfor 100"));
        Ok(())
    });
}

#[test]
fn dead_letter_now_frees_the_records_behind_it() {
    each_driver_with(&ORDERS, &[2, 3, 1000], |f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", hourly(GroupConfig::earliest()))?;
        f.join_with(&group, "m", two_keys_fail);
        f.publish(&topic, [100]);
        f.run();
        f.publish(&topic, [10]);
        f.run();

        assert!(group.dead_letter_now(at(0, 0))?);
        assert!(!group.dead_letter_now(at(0, 0))?);
        f.run();

        let dead_letter = group.dead_letters(None, usize::MAX)?.remove(0);
        assert_eq!(
            (dead_letter.payload(), dead_letter.attempts()),
            (Some(&100), 1)
        );
        assert_eq!(dead_letter.kind(), "Requested");
        assert!(dead_letter.error().to_string().contains("no answer"));
        assert_eq!((group.lag()?, group.stats().counters.acked), (0, 1));
        Ok(())
    });
}

#[test]
fn dead_letter_now_wakes_a_member_before_the_hook_returns() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let waker = Arc::new(CountingWaker::default());
    let was_woken = Arc::new(Mutex::new(None));

    let config = hourly(GroupConfig::earliest()).on_dead_letter({
        let waker = waker.clone();
        let was_woken = was_woken.clone();
        move |_| *was_woken.lock().unwrap() = Some(waker.take())
    });
    let group = topic.group("g", config.order(DeliveryOrder::Partition))?;
    let mut consumer = group.consumer("m")?;

    topic.publish_batch(&mut vec![1, 2])?;
    consumer.try_recv(1)?.nack("unavailable")?;
    assert!(waker.poll(&mut consumer).is_pending());
    assert!(!waker.take());

    // A hook can be slow, and the next record does not wait for it.
    assert!(group.dead_letter_now(at(0, 0))?);
    assert_eq!(*was_woken.lock().unwrap(), Some(true));
    assert_eq!(consume(&mut consumer), [2]);
    Ok(())
}

#[test]
fn dead_letter_now_takes_a_record_from_the_middle_of_its_key() -> TestResult {
    let simulator = Simulator::new(0);
    let keyed = TopicConfig::new().capacity(1).key_with(|value| value % 10);
    let topic = simulator.broker().create_topic("t", keyed)?;
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Key)
        .max_in_flight(1);
    let group = topic.group("g", hourly(config).max_waiting(4))?;
    let mut consumer = group.consumer("m")?;

    topic.publish(0_u64)?;
    consumer.try_recv(1)?.nack("unavailable")?;
    for value in [10, 20] {
        topic.try_publish(value)?;
        assert!(consume(&mut consumer).is_empty());
    }

    // The window is full, and the group is paused.
    topic.try_publish(1)?;
    let receipt = consumer.try_recv(1)?.detach();
    group.pause();
    assert!(group.dead_letter_now(at(0, 1))?);
    assert!(!group.dead_letter_now(at(0, 3))?);
    assert_eq!(
        group.dead_letters(None, usize::MAX)?[0].payload(),
        Some(&10)
    );

    group.resume();
    receipt.ack()?;
    assert!(consume(&mut consumer).is_empty());
    assert!(group.retry_now(at(0, 0))?);
    assert_eq!(consume(&mut consumer), [0, 20]);

    group.delete()?;
    assert!(matches!(group.retry_now(at(0, 0)), Err(Error::Closed)));
    Ok(())
}

#[test]
fn diagnosis_names_the_limit_the_keys_and_their_errors() -> TestResult {
    use Limit::MaxWaiting;

    let keyed = || GroupConfig::earliest().order(DeliveryOrder::Key);
    let no_clone = GroupConfig::without_clone(StartAt::Earliest).order(DeliveryOrder::Key);
    let dropping = keyed().overflow(Overflow::DropOldest(100));
    let cases = [
        (keyed(), None, None),
        (keyed().max_waiting(3), Some(MaxWaiting(3)), None),
        (
            no_clone.max_in_flight(3),
            None,
            Some(RetryBlocking::NoClone),
        ),
        (dropping.clone().max_in_flight(3), None, None),
        (dropping.max_waiting(3), Some(MaxWaiting(3)), None),
    ];

    for (config, limit, blocking) in cases {
        let simulator = Simulator::new(0);
        let (topic, group) = failing_group(&simulator, config)?;
        topic.publish_batch(&mut vec![100, 101, 110, 2])?;
        simulator.run_until_idle();

        let diagnosis = group.diagnose(0)?;
        assert_eq!(diagnosis.status, PartitionStatus::RetryScheduled);
        assert_eq!(
            (diagnosis.limit, diagnosis.retry_blocking),
            (limit, blocking)
        );
        assert_eq!((diagnosis.waiting, diagnosis.delayed_keys), (3, 2));

        let text = diagnosis.to_string();
        let first = r#"0@0, key "0", 1 failed attempt: "no answer\nfor 100""#;
        let second = r#"0@1, key "1", 1 failed attempt: "no answer\nfor 101""#;
        assert!(text.ends_with(&format!("{first}; {second}")), "{text}");
        assert_eq!(text.contains("(3) is reached"), limit.is_some(), "{text}");
    }
    Ok(())
}

#[test]
fn diagnosis_names_partition_order_and_an_upstream_retry() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, ordered) = failing_group(&simulator, GroupConfig::earliest())?;
    let stage = topic.group("stage", GroupConfig::earliest().after(["g"]))?;
    stage.subscribe("m", |_| Ok(()))?;

    topic.publish_batch(&mut vec![100; 9])?;
    simulator.run_until_idle();

    let diagnosis = ordered.diagnose(0)?;
    assert_eq!(
        diagnosis.retry_blocking,
        Some(RetryBlocking::PartitionOrder)
    );
    assert_eq!(diagnosis.next_retries.len(), 1);
    assert_eq!(ordered.retries(0, 0, 9)?[0].key.as_deref(), Some("0"));

    assert_eq!(
        stage.diagnose(0)?.retry_blocking,
        Some(RetryBlocking::Upstream)
    );
    Ok(())
}

#[test]
fn retry_displays_its_position_and_attempts() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, group) = failing_group(
        &simulator,
        GroupConfig::earliest().order(DeliveryOrder::Key),
    )?;
    topic.publish_batch(&mut vec![100, 10])?;
    simulator.advance(secs(3600));

    let lines = Vec::from_iter(group.retries(0, 0, 9)?.iter().map(ToString::to_string));
    let expected = [
        r#"0@0, key "0", 2 failed attempts: "no answer\nfor 100""#,
        r#"0@1, key "0", 0 failed attempts"#,
    ];
    assert_eq!(lines, expected);
    Ok(())
}

#[test]
fn last_error_includes_its_causes() -> TestResult {
    #[derive(Debug)]
    struct CannotSend(io::Error);

    impl fmt::Display for CannotSend {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("cannot send")
        }
    }

    impl std::error::Error for CannotSend {
        fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
            Some(&self.0)
        }
    }

    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let group = topic.group("g", hourly(GroupConfig::earliest()))?;
    group.subscribe("m", |_| Err(CannotSend(io::Error::other("refused")).into()))?;
    topic.publish(0)?;
    simulator.run_until_idle();

    let retry = group.retries(0, 0, 1)?.remove(0);
    assert_eq!(retry.error.as_deref(), Some("cannot send: refused"));
    Ok(())
}

#[test]
fn seek_during_dead_letter_now_leaves_the_record_in_the_order_of_its_key() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new()
        .retention(RetentionPolicy::Recent)
        .capacity(1)
        .key_with(|value| value % 10);
    let topic = simulator.broker().create_topic("t", config)?;

    let this = Arc::new(Mutex::new(None::<Group<u64>>));
    let in_hook = this.clone();
    let config = hourly(GroupConfig::earliest()).on_dead_letter(move |_| {
        let group = in_hook.lock().unwrap().take().unwrap();
        group.seek(0, StartAt::Earliest).unwrap();
    });
    let group = topic.group("g", config.order(DeliveryOrder::Key).max_waiting(3))?;
    *this.lock().unwrap() = Some(group.clone());
    let mut consumer = group.consumer("m")?;

    topic.publish(100)?;
    consumer.try_recv(1)?.nack("unavailable")?;
    for value in [10, 2] {
        topic.publish(value)?;
        consume(&mut consumer);
    }

    // The seek fences the dead letter, and keeps the two records that the log no longer has.
    assert!(!group.dead_letter_now(at(0, 1))?);
    assert_eq!(consume(&mut consumer), [2]);
    assert!(group.dead_letters(None, usize::MAX)?.is_empty());

    simulator.advance(secs(3600));
    assert_eq!(consume(&mut consumer), [100, 10]);
    Ok(())
}

#[test]
fn diagnosis_names_max_in_flight_when_it_holds_back_a_due_retry() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
    let group = topic.group("g", hourly(config.max_in_flight(1)))?;
    let mut consumer = group.consumer("m")?;

    topic.publish_batch(&mut vec![0, 1])?;
    consumer.try_recv(1)?.nack("unavailable")?;
    let _in_flight = consumer.try_recv(1)?.detach();
    assert_eq!(group.diagnose(0)?.limit, None);

    simulator.advance(secs(3600));
    assert_eq!(group.diagnose(0)?.limit, Some(Limit::MaxInFlight(1)));
    Ok(())
}

#[test]
fn long_error_is_cut_between_two_characters() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let group = topic.group("g", hourly(GroupConfig::earliest()))?;
    let mut consumer = group.consumer("m")?;

    // Each character has three bytes, and the limit is 512.
    topic.publish(0)?;
    consumer.try_recv(1)?.nack("€".repeat(1000))?;
    assert_eq!(group.retries(0, 0, 1)?[0].error, Some("€".repeat(170)));
    Ok(())
}
