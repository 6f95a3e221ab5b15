//! Backpressure is a failure if the full topic waits for the handler's own group, and only then.

use std::sync::mpsc;
use std::time::Duration;

use ringlog::PublishErrorKind::WouldDeadlock;
use ringlog::testing::Simulator;
use ringlog::{Failure, Group, GroupConfig, Overflow, PublishError, RetryPolicy, TopicConfig};

use crate::support::{TestResult, WATCHDOG, consume, secs, threaded_broker};

/// Returns the settings of a group that dead-letters a record at its first failure.
fn strict() -> GroupConfig<u64> {
    GroupConfig::earliest().retry(RetryPolicy::immediate(1))
}

/// Returns the settings of a topic that has room for one record, and waits without a time limit.
fn one_slot() -> TopicConfig<u64> {
    TopicConfig::new().capacity(1).block(Duration::MAX)
}

/// Returns the settings of a topic whose byte limit allows `count` records.
fn weighted(count: u64) -> TopicConfig<u64> {
    TopicConfig::new().max_bytes(count, |_| 1)
}

fn acked_and_dead(group: &Group<u64>) -> (u64, u64) {
    let counters = group.stats().counters;
    (counters.acked, counters.dead_lettered)
}

#[test]
fn cycle_of_a_waiting_and_a_refused_publish_ends_with_a_dead_letter() -> TestResult {
    for waits_in_hook in [false, true] {
        let broker = threaded_broker();
        let first = broker.create_topic("first", one_slot())?;
        let second = broker.create_topic("second", one_slot())?;

        let output = second.clone();
        let hook = move |_| assert!(output.publish(1).is_ok());
        let waiting = first.group("g", strict().on_dead_letter(hook))?;
        let refused = second.group("g", strict())?;
        first.publish(0)?;
        second.publish(0)?;

        waiting.subscribe("m", move |_| {
            if waits_in_hook {
                return Err(Failure::reject("invalid"));
            }
            second.publish(1)?;
            Ok(())
        })?;
        refused.subscribe("m", move |record| {
            if *record == 0 {
                first.try_publish(1)?;
            }
            Ok(())
        })?;

        broker.drain(WATCHDOG)?;
        assert_eq!(acked_and_dead(&refused), (1, 1));
    }
    Ok(())
}

#[test]
fn own_topic_at_the_limit_of_another_group_uses_no_attempt() -> TestResult {
    let limits = [
        (weighted(2), GroupConfig::earliest()),
        (
            TopicConfig::new(),
            GroupConfig::earliest().overflow(Overflow::Block(2)),
        ),
    ];

    for (topic, slow) in limits {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", topic)?;
        let mut slow = topic.consumer(slow)?;
        let group = topic.group("forward", strict())?;
        topic.publish_batch(&mut vec![0, 1])?;

        group.subscribe("m", move |record| {
            if *record == 1 {
                topic.try_publish(2)?;
            }
            Ok(())
        })?;
        simulator.advance(secs(1));
        consume(&mut slow);
        simulator.advance(secs(1));

        assert_eq!(acked_and_dead(&group), (3, 0));
    }
    Ok(())
}

#[test]
fn own_topic_at_the_limit_of_the_group_or_its_stage_uses_an_attempt() -> TestResult {
    let stage = GroupConfig::earliest().after(["forward"]);
    let limits = [
        (weighted(2), strict(), stage.clone()),
        (
            TopicConfig::new(),
            strict().overflow(Overflow::Block(2)),
            stage.clone(),
        ),
        (
            TopicConfig::new(),
            strict(),
            stage.overflow(Overflow::Block(2)),
        ),
    ];

    for (topic, group, stage) in limits {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", topic)?;
        let group = topic.group("forward", group)?;
        topic.group("stage", stage)?.subscribe("m", |_| Ok(()))?;
        topic.publish(0)?;

        group.subscribe("m", move |record| {
            if *record == 0 {
                // This is more than the limit allows.
                for value in 1..=3 {
                    topic.try_publish(value)?;
                }
            }
            Ok(())
        })?;

        simulator.broker().drain(secs(5))?;
        assert_eq!(group.dead_letters(None, usize::MAX).unwrap().len(), 1);
    }
    Ok(())
}

#[test]
fn own_full_delay_queue_uses_an_attempt_only_if_a_due_record_does_not_fit() -> TestResult {
    for (room, expected) in [(100, (3, 0)), (1, (1, 1))] {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("t", weighted(room).delay_capacity(1))?;
        let group = topic.group("forward", strict())?;
        topic.publish(0)?;
        topic.publish_after(1, secs(1))?;

        group.subscribe("m", move |record| {
            if *record == 0 {
                topic.publish_after(2, secs(1))?;
            }
            Ok(())
        })?;

        simulator.broker().drain(secs(5))?;
        assert_eq!(acked_and_dead(&group), expected);
    }
    Ok(())
}

#[test]
fn handler_does_not_wait_for_its_own_record_to_reach_a_long_max_age() -> TestResult {
    let broker = threaded_broker();
    let topic = broker.create_topic("t", one_slot().max_age(secs(24 * 3600)))?;
    let group = topic.group("g", strict())?;
    topic.publish(0)?;

    let (sender, results) = mpsc::channel();
    group.subscribe("m", move |_| Ok(sender.send(topic.publish(1))?))?;

    let result = results.recv_timeout(WATCHDOG);
    assert!(
        matches!(
            result,
            Ok(Err(PublishError {
                kind: WouldDeadlock { .. },
                ..
            }))
        ),
        "{result:?}"
    );
    Ok(())
}
