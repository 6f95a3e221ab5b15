//! Assigning partitions, and members that join or leave.

use ringlog::config::{Assignor, MemberConfig};
use ringlog::error::SettleError;
use ringlog::testing::{RecordingHandler, Simulator};
use ringlog::{Error, Group, GroupConfig, RecvError, RetryPolicy, TopicConfig};

use crate::support::*;

fn assignment(group: &Group<u64>) -> Vec<Vec<u32>> {
    group
        .stats()
        .members
        .into_iter()
        .map(|member| member.partitions)
        .collect()
}

// A-61, B-22, X11
#[test]
fn round_robin_assigns_in_join_order() {
    each_driver(|f| {
        let topic = f.topic(TopicConfig::new().partitions(3));
        let group = topic.group("g", GroupConfig::earliest())?;
        let first = f.join(&group, "z");
        assert_eq!(assignment(&group), [[0, 1, 2]]);
        f.join(&group, "y");
        assert_eq!(assignment(&group), [vec![0, 2], vec![1]]);
        f.join(&group, "x");
        let idle = f.join(&group, "w");
        assert_eq!(assignment(&group), [vec![0], vec![1], vec![2], vec![]]);
        assert!(
            group
                .stats()
                .members
                .iter()
                .map(|m| &m.name)
                .eq(["z", "y", "x", "w"])
        );

        f.publish(&topic, 0..3);
        f.run();
        first.leave();
        f.publish(&topic, 3..6);
        f.run();
        assert_eq!((first.values(), idle.values()), (vec![0], vec![5]));
        Ok(())
    });
}

#[test]
fn range_assignor_divides_the_partitions_that_are_not_fixed() {
    each_driver(|f| {
        let topic = f.topic(TopicConfig::new().partitions(6));
        let group = topic.group("g", GroupConfig::earliest().assignor(Assignor::Range))?;
        let fixed = f.join(&group, MemberConfig::new("fixed").partitions([4, 1]));
        f.join(&group, "a");
        f.join(&group, "b");
        assert_eq!(assignment(&group), [[1, 4], [0, 2], [3, 5]]);
        f.publish(&topic, 0..6);
        f.run();
        assert_eq!(
            (fixed.values().iter().sum::<u64>(), fixed.values().len()),
            (5, 2)
        );

        let join = |partition| group.consumer(MemberConfig::new("c").partitions([partition]));
        assert!(matches!(
            join(4),
            Err(Error::InvalidConfig {
                field: "partitions",
                ..
            })
        ));
        assert!(matches!(join(6), Err(Error::PartitionNotFound(6))));
        Ok(())
    });
}

// A-T16
#[test]
fn rebalances_neither_lose_nor_repeat_records() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new().partitions(3).key_with(|value| *value));
        let group = f.group(&topic, "g", GroupConfig::earliest())?;
        let mut members = Vec::new();
        for round in 0..6 {
            members.push(f.join(&group, format!("m{round}")));
            if round >= 3 {
                members[round as usize - 3].leave();
            }
            f.publish(&topic, round * 10..round * 10 + 5);
            f.run();
            f.publish(&topic, round * 10 + 5..round * 10 + 10);
        }
        f.run();
        let mut values: Vec<_> = members.iter().flat_map(Member::values).collect();
        values.sort();
        assert_eq!(values, Vec::from_iter(0..60));
        assert_eq!(group.stats().counters.acked, 60);
        Ok(())
    });
}

// B-35, X29
#[test]
fn leaving_during_a_backoff_commits_nothing() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let retry = RetryPolicy::fixed(3, millis(5));
        let group = f.group(&topic, "g", GroupConfig::earliest().retry(retry))?;
        let first = f.join_with(&group, "m", |_| Err("unavailable".into()));
        f.publish(&topic, [7]);
        f.run();
        first.leave();
        assert_eq!((f.simulator.now().as_nanos(), group.lag().unwrap()), (0, 1));

        let second = f.join(&group, "m");
        f.advance(5);
        assert_eq!(
            (first.calls(), second.calls()),
            (vec![(7, 1)], vec![(7, 2)])
        );
        assert_eq!(
            (group.stats().counters.retried, group.lag().unwrap()),
            (1, 0)
        );
        Ok(())
    });
}

// B-13, X11, X36
#[test]
fn handover_waits_for_records_in_flight_and_keeps_their_acks() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().partitions(2))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut first = group.consumer("first")?;
    topic.publish_batch(&mut vec![0, 1, 2, 3])?;
    let kept = first.try_recv(1)?.detach();
    let moved = first.try_recv(1)?.detach();
    assert_eq!((kept.partition(), moved.partition()), (0, 1));

    let mut second = group.consumer("second")?;
    assert_eq!(second.try_recv(1).unwrap_err(), RecvError::Empty);
    kept.ack()?;
    moved.ack()?;
    assert_eq!(
        (consume(&mut first), consume(&mut second)),
        (vec![2], vec![3])
    );
    Ok(())
}

// A-15, X29
#[test]
fn dropping_a_consumer_releases_its_records() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let (mut first, mut second) = (group.consumer("first")?, group.consumer("second")?);
        topic.publish_batch(&mut vec![0, 1, 2])?;
        let receipt = first.try_recv(3)?.detach();
        receipt.ack_through(0)?;
        drop(first);
        assert_eq!(receipt.ack(), Err(SettleError::Fenced));
        assert_eq!(consume(&mut second), [1, 2]);
        assert_eq!(group.stats().counters.retried, 0);
        Ok(())
    });
}

#[test]
fn member_leaves_when_its_executor_drops_its_task() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let group = topic.group("g", GroupConfig::earliest())?;

    let (executor, tasks) = std::sync::mpsc::channel();
    group.subscribe(
        MemberConfig::new("abandoned").executor(executor),
        |_| Ok(()),
    )?;
    let mut other = group.consumer("other")?;
    topic.publish(7)?;
    assert!(consume(&mut other).is_empty());

    drop(tasks);
    assert_eq!(
        (consume(&mut other), group.stats().members.len()),
        (vec![7], 1)
    );
    Ok(())
}

// A-60, A-T10, X15
#[test]
fn duplicate_member_name_is_rejected() {
    each_driver(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = topic.group("billing", GroupConfig::earliest())?;
        f.join(&group, "worker");
        let errors = [
            group.consumer("worker").err(),
            group.subscribe("worker", |_| Ok(())).err(),
        ];
        for error in errors.map(Option::unwrap) {
            assert_eq!(
                error.to_string(),
                "member `worker` is already in group `billing`"
            );
        }
        assert_eq!(assignment(&group), [[0]]);
        Ok(())
    });
}

// B-21, B-35, X29
#[test]
fn unsubscribe_drains_and_stop_does_not() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic(
            "t",
            TopicConfig::<u64>::new()
                .key_with(|value| *value)
                .capacity(1),
        )?;
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let recorder = RecordingHandler::new();
        topic.publish(0)?;
        group.subscribe("m", recorder.handler())?.stop();
        assert!(recorder.is_empty());
        assert!(
            topic.try_publish(1).is_err(),
            "a group without members still applies backpressure"
        );

        group
            .subscribe("m", recorder.handler())?
            .unsubscribe(secs(1))?;
        topic.try_publish(1)?;
        simulator.run_until_idle();
        assert_eq!(recorder.payloads(), [0]);

        let failing = group.subscribe("m", |_| Err("unavailable".into()))?;
        assert!(matches!(
            failing.unsubscribe(millis(50)),
            Err(Error::Incomplete { unacked: 1, .. })
        ));
        simulator.run_until_idle();
        assert_eq!((group.stats().members.len(), group.lag().unwrap()), (0, 1));
        Ok(())
    });
}

// X15, X29
#[test]
fn topic_subscription_has_a_generated_group_that_ends_with_it() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    topic.publish(0)?;
    let (ended, detached) = (RecordingHandler::new(), RecordingHandler::new());
    let subscription = topic.subscribe(ended.handler())?;
    drop(topic.subscribe(detached.handler())?);
    assert_eq!(
        (subscription.name(), topic.group_names()),
        ("s1", vec!["s1".into(), "s2".into()])
    );

    topic.publish(1)?;
    subscription.unsubscribe(secs(1))?;
    topic.publish(2)?;
    simulator.run_until_idle();
    assert_eq!(
        (ended.payloads(), detached.payloads()),
        (vec![1], vec![1, 2])
    );
    assert_eq!(topic.group_names(), ["s2"]);
    Ok(())
}
