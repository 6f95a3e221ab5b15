//! When an ephemeral group leaves, and what a close still reports about it.

use std::panic::{AssertUnwindSafe, catch_unwind};

use ringlog::config::RetentionPolicy;
use ringlog::testing::Simulator;
use ringlog::{
    CancellationToken, Error, Failure, GroupConfig, Overflow, PublishErrorKind, Topic, TopicConfig,
};

use crate::support::local_backends::BACKENDS;
use crate::support::{CloseResultExt, TestResult, at, consume, each_driver_and_order, problems};

/// Creates the topic `t`, whose capacity is taken by the records 0, 1 and 2.
fn full_topic() -> Result<(Simulator, Topic<u64>), Error> {
    let simulator = Simulator::new(1);
    let config = TopicConfig::new()
        .retention(RetentionPolicy::Recent)
        .capacity(3);
    let topic = simulator.broker().create_topic("t", config)?;
    topic.publish_batch(&mut vec![0, 1, 2])?;

    Ok((simulator, topic))
}

fn halting() -> GroupConfig<u64> {
    GroupConfig::earliest().halt_on_failure()
}

#[test]
fn groups_that_have_read_an_ended_topic_leave() -> TestResult {
    let (simulator, topic) = full_topic()?;
    topic.finish();

    for _ in 0..1000 {
        let consumer = topic.consumer(GroupConfig::earliest())?;
        consumer.for_each(|_| Ok(()))?;
    }
    assert_eq!(topic.stats().groups.len(), 0);

    let result = simulator.broker().close();
    assert_eq!(result.report().groups.len(), 0);
    result?;
    Ok(())
}

#[test]
fn halt_outlives_a_receive_loop_that_panics() -> TestResult {
    let (simulator, topic) = full_topic()?;
    let mut consumer = topic.consumer(halting())?;

    let _ = catch_unwind(AssertUnwindSafe(move || {
        let _batch = consumer.recv(1).unwrap();
        panic!("the loop has a bug");
    }));

    let refusal = topic.publish(3).unwrap_err();
    assert!(matches!(refusal.kind, PublishErrorKind::Full { .. }));

    let problems = problems(simulator.broker().close());
    assert!(problems.starts_with("t/s1 has halted at"), "{problems}");
    Ok(())
}

#[test]
fn halted_group_can_be_repaired_and_then_leaves() -> TestResult {
    let (simulator, topic) = full_topic()?;
    let group = topic.group("g", halting().ephemeral())?;
    let result = group.consumer("first")?.for_each(|_| Err("down".into()));
    assert!(matches!(result, Err(Error::Halted(_))));

    assert!(group.retry_now(at(0, 0))?);
    assert_eq!(consume(&mut group.consumer("second")?), [0, 1, 2]);

    assert_eq!(topic.stats().groups.len(), 0);
    simulator.broker().close()?;
    Ok(())
}

#[test]
fn stopping_a_subscription_removes_its_halted_group_but_not_the_report() -> TestResult {
    for has_ended in [false, true] {
        let (simulator, topic) = full_topic()?;
        let subscription = topic.subscribe_with_config(halting(), |_| Err("down".into()))?;
        if has_ended {
            topic.finish();
        }
        simulator.run_until_idle();
        assert_eq!(topic.stats().groups.len(), 1);

        subscription.stop();
        assert_eq!(topic.stats().groups.len(), 0);

        let problems = problems(simulator.broker().close());
        assert!(problems.starts_with("t/s1 has halted at"), "{problems}");
    }
    Ok(())
}

#[test]
fn dead_letters_of_a_cancelled_for_each_are_reported() -> TestResult {
    let (simulator, topic) = full_topic()?;
    let token = CancellationToken::new();
    let consumer = topic.consumer(GroupConfig::earliest())?;

    consumer
        .with_cancellation(token.clone())
        .for_each(|record| {
            if *record == 2 {
                token.cancel();
            }
            Err(Failure::reject("invalid"))
        })?;

    assert_eq!(
        problems(simulator.broker().close()),
        "t/s1 has 3 dead letters, and last failed at offset 2 of partition 0: \"invalid\""
    );
    Ok(())
}

#[test]
fn member_that_leaves_early_is_reported_only_for_dead_letters_without_a_hook() {
    each_driver_and_order(|fixture| {
        let topic = fixture.topic(TopicConfig::new());
        let config = || GroupConfig::earliest().ephemeral();
        let groups = [
            fixture.group(&topic, "plain", config())?,
            fixture.group(&topic, "hook", config().on_dead_letter(drop))?,
        ];
        let members = groups
            .each_ref()
            .map(|group| fixture.join_with(group, "m", |_| Err(Failure::reject("invalid"))));

        topic.publish(0)?;
        fixture.run();

        // Both groups abandon this record.
        for group in &groups {
            group.pause();
        }
        topic.publish(1)?;
        for member in members {
            member.leave();
        }
        fixture.run();
        assert_eq!(topic.stats().groups.len(), 0);

        assert_eq!(
            problems(fixture.close_now()),
            "events/plain has 1 dead letter, and last failed at offset 0 of partition 0: \"invalid\""
        );
        Ok(())
    });
}

#[test]
fn backlog_at_the_end_of_the_topic_is_reported_unless_the_group_drops_records() -> TestResult {
    let (simulator, topic) = full_topic()?;
    let upstream = topic.group("upstream", halting())?;
    upstream.subscribe("m", |_| Err("down".into()))?;

    let stage = || GroupConfig::earliest().after(["upstream"]);
    topic.subscribe_with_config(stage(), |_| Ok(()))?;
    topic.subscribe_with_config(stage().overflow(Overflow::DropOldest(2)), |_| Ok(()))?;
    topic.finish();
    simulator.run_until_idle();

    // The repair comes too late for the stages.
    assert!(upstream.retry_now(at(0, 0))?);
    assert_eq!(consume(&mut upstream.consumer("second")?), [0, 1, 2]);
    assert_eq!(topic.stats().groups.len(), 1);

    assert_eq!(
        problems(simulator.broker().close()),
        "t/s1 has 3 unacknowledged records"
    );
    Ok(())
}

#[test]
fn topic_describes_only_the_first_groups_that_have_failed() -> TestResult {
    let (simulator, topic) = full_topic()?;
    topic.finish();

    for _ in 0..100 {
        let consumer = topic.consumer(GroupConfig::earliest())?;
        consumer.for_each(|_| Err(Failure::reject("invalid")))?;
    }

    let result = simulator.broker().close();
    assert_eq!(result.report().groups.len(), 4);
    assert!(problems(result).ends_with("; 96 more groups left t after a failure"));
    Ok(())
}

#[test]
fn records_of_a_stage_whose_unnamed_consumer_has_left_are_reported() -> TestResult {
    for backend in BACKENDS {
        let simulator = backend.simulator();
        let broker = simulator.broker();
        let rows = broker.create_topic("rows", backend.config())?;

        // The thread of the stage has failed at its start.
        drop(rows.consumer(GroupConfig::stage())?);
        rows.publish_batch(&mut vec![1, 2, 3])?;
        rows.finish();

        let waited = broker.wait_until_done(&rows);
        assert!(matches!(waited, Err(Error::Incomplete { unacked: 3, .. })));
        assert_eq!(
            problems(broker.close()),
            "rows/s1 has 3 unacknowledged records and no consumer (call `GroupConfig::ephemeral` if \
             that may leave early)"
        );
    }
    Ok(())
}

#[test]
fn stage_that_says_that_it_is_ephemeral_leaves_with_its_consumer() -> TestResult {
    for backend in BACKENDS {
        let simulator = backend.simulator();
        let rows = simulator.broker().create_topic("rows", backend.config())?;

        drop(rows.consumer(GroupConfig::stage().ephemeral())?);
        assert!(rows.group_names().is_empty());
    }
    Ok(())
}
