//! Why a group does not advance, why a publish fails, and publishes that would deadlock.

use std::sync::mpsc;

use ringlog::Overflow::{Block, DropNewest};
use ringlog::PublishErrorKind::{Full, WouldDeadlock};
use ringlog::StartAt;
use ringlog::config::presets::mailbox;
use ringlog::config::{MemberConfig, RetentionPolicy};
use ringlog::stats::PartitionStatus::{self, *};
use ringlog::testing::Simulator;
use ringlog::time::Timestamp;
use ringlog::{Broker, DeliveryOrder, Error, Group, GroupConfig, Position, PublishError, Record};
use ringlog::{RetryPolicy, Topic, TopicConfig};

use crate::support::fixtures::with_watchdog;
use crate::support::*;

const ORDERS: [DeliveryOrder; 3] = [
    DeliveryOrder::Partition,
    DeliveryOrder::Shared,
    DeliveryOrder::Key,
];

fn keyed(capacity: usize) -> TopicConfig<u64> {
    TopicConfig::new()
        .capacity(capacity)
        .key_with(|&value: &u64| value)
        .block_when_full(secs(60))
}

/// Returns the capacity, the group and the reason that a refused publish reports.
fn refusal(topic: &Topic<u64>) -> (u64, Option<String>, Option<PartitionStatus>) {
    match topic.try_publish(9) {
        Err(PublishError {
            kind:
                Full {
                    capacity,
                    gating_group,
                    reason,
                    ..
                },
            ..
        }) => (capacity, gating_group.map(|name| name.to_string()), reason),
        other => panic!("{other:?}"),
    }
}

//
#[test]
fn diagnosis_and_publish_error_follow_each_state_of_the_slowest_group() -> TestResult {
    for order in ORDERS {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", keyed(1))?;
        topic.subscribe(|_| Ok(()))?;
        let retry = RetryPolicy::fixed(3, secs(5));

        // With a clone, a record that waits for a retry would not block publishers in every order.
        let config = GroupConfig::without_clone(StartAt::Latest);
        let group = topic.group("slow", config.order(order).retry(retry))?;
        let check = |status| {
            simulator.run_until_idle();
            let diagnosis = group.diagnose(0).unwrap();
            assert_eq!(
                (diagnosis.status, diagnosis.offset, diagnosis.lag),
                (status, 0, 1)
            );
            assert_eq!(refusal(&topic), (1, Some("slow".into()), Some(status)));
            assert_eq!(diagnosis.to_string().lines().count(), 1);
            diagnosis
        };
        topic.publish(0)?;
        assert_eq!(check(NoMember).member, None);
        let mut consumer = group.consumer("worker")?;
        assert_eq!(check(Pending).failed_attempts, 0);
        group.pause();
        check(Paused);
        group.resume();

        let batch = consumer.try_recv(1)?;
        let in_flight = check(InFlight);
        assert_eq!(in_flight.member.as_deref(), Some("worker"));
        assert!(in_flight.to_string().contains("worker"), "{in_flight}");
        batch.nack("failed")?;
        let (failed, due) = (
            check(RetryScheduled),
            Timestamp::ZERO.saturating_add(secs(5)),
        );
        assert_eq!((failed.failed_attempts, failed.retry_at), (1, Some(due)));

        simulator.advance(secs(5));
        consumer.try_recv(1)?.ack()?;
        let done = group.diagnose(0)?;
        assert_eq!(
            (done.status, done.offset, done.lag, done.retry_at),
            (CaughtUp, 1, 0, None)
        );
        assert!(matches!(
            group.diagnose(1),
            Err(Error::PartitionNotFound(1))
        ));
    }
    Ok(())
}

#[test]
fn publish_error_names_the_blocking_group_and_its_own_capacity() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", keyed(8))?;
    // These groups are further behind, but they block no publisher.
    topic.group("a", GroupConfig::latest())?;
    topic.group("b", GroupConfig::latest().overflow(DropNewest(1)))?;
    topic.group("c", GroupConfig::latest().overflow(Block(7)))?;
    topic.publish(0)?;
    topic.group("d", GroupConfig::latest().overflow(Block(2)))?;
    topic.publish_batch(&mut vec![1, 2])?;
    assert_eq!(refusal(&topic), (2, Some("d".into()), Some(NoMember)));
    let message = topic.try_publish(9).unwrap_err().to_string();
    assert!(
        message.contains("`d`") && message.contains("capacity 2"),
        "{message}"
    );
    Ok(())
}

#[test]
fn full_backlog_without_groups_has_no_reason() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", keyed(1).retention(RetentionPolicy::Backlog))?;
    topic.publish(0)?;
    assert_eq!(refusal(&topic), (1, None, None));
    Ok(())
}

#[test]
fn handler_sees_its_own_record_in_flight() {
    each_driver(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = topic.group("g", GroupConfig::latest())?;
        let (own, (sender, seen)) = (group.clone(), mpsc::channel());
        f.join_with(&group, "m", move |_| {
            Ok(sender.send((own.diagnose(0)?, own.stats().queued))?)
        });
        f.publish(&topic, [0]);
        f.run();
        let (diagnosis, queued) = seen.try_recv().unwrap();
        assert_eq!(
            (diagnosis.status, diagnosis.member.as_deref(), queued),
            (InFlight, Some("m"), 0)
        );
        Ok(())
    });
}

type PublishResult = Result<Position, PublishError<u64>>;

/// Adds a member that calls `publish` while it handles the value 0, and returns the result.
fn publish_in_handler<R: Send + 'static>(
    group: &Group<u64>,
    member: impl Into<MemberConfig>,
    publish: impl Fn() -> R + Send + 'static,
) -> mpsc::Receiver<R> {
    let (sender, results) = mpsc::channel();
    let handler = move |record: Record<'_, u64>| {
        if *record == 0 {
            sender.send(publish()).unwrap();
        }
        Ok(())
    };
    group.subscribe(member, handler).unwrap();
    results
}

#[track_caller]
fn assert_deadlock(result: PublishResult, expected_partition: u32) {
    let Err(PublishError {
        value,
        kind:
            WouldDeadlock {
                topic,
                partition,
                group,
                ..
            },
    }) = result
    else {
        panic!("{result:?}");
    };
    assert_eq!(
        (value, &*topic, partition, &*group),
        (2, "t", expected_partition, "g")
    );
}

// C-23, C-X8
#[test]
fn handler_that_would_wait_for_itself_gets_an_error_at_once() -> TestResult {
    for order in ORDERS {
        // The limit is either the topic's capacity or the group's.
        for (capacity, overflow) in [(2, None), (8, Some(Block(1)))] {
            println!("{order:?}, {overflow:?}");
            let simulator = Simulator::new(0);
            let topic = simulator.broker().create_topic("t", keyed(capacity))?;
            let config = GroupConfig::latest().order(order);
            let group = topic.group(
                "g",
                overflow.into_iter().fold(config, GroupConfig::overflow),
            )?;
            let own = topic.clone();
            let results = publish_in_handler(&group, "m", move || {
                let single = [own.publish(1), own.publish(2), own.try_publish(2)];
                let mut values = vec![3, 4];
                (single, own.publish_batch(&mut values), values)
            });
            topic.publish(0)?;
            simulator.run_until_idle();
            let ([accepted, blocking, non_blocking], batch, values) = results.try_recv().unwrap();
            assert_eq!((accepted, simulator.now()), (Ok(at(0, 1)), Timestamp::ZERO));
            assert_deadlock(blocking, 0);
            assert_deadlock(non_blocking, 0);
            assert!(
                matches!(
                    batch,
                    Err(PublishError {
                        kind: WouldDeadlock { .. },
                        ..
                    })
                ) && values == [3, 4]
            );
            assert_eq!(group.stats().counters.acked, 2);
        }
    }
    Ok(())
}

// C-23, C-X8
#[test]
fn handler_on_a_thread_avoids_the_deadlock_by_publishing_to_another_topic() {
    with_watchdog(WATCHDOG, || {
        let broker = Broker::with_config(mailbox::broker());
        let (topic, other) = (broker.topic("t")?, broker.topic("other")?);
        let downstream = other.subscribe_with_config(mailbox::group(Block(1)), |_| Ok(()))?;
        let (group, own) = (topic.group("g", mailbox::group(Block(1)))?, topic.clone());
        let results = publish_in_handler(&group, "m", move || {
            (
                own.publish(1).and(own.publish(2)),
                other.publish_batch(&mut vec![0; 20]),
            )
        });
        topic.publish(0)?;
        let (own_topic, other_topic) = results.recv().unwrap();
        assert!(
            own_topic
                .as_ref()
                .is_err_and(|error| error.to_string().contains("deadlock"))
        );
        assert_deadlock(own_topic, 0);
        broker.close_timeout(WATCHDOG)?;
        assert_eq!(
            (other_topic, downstream.stats().counters.acked),
            (Ok(()), 20)
        );
        Ok(())
    });
}
