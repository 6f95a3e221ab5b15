//! The admin API of a running broker whose topics are in memory.

use std::fmt;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};

use ringlog::admin::{Admin, BackendKind, GroupSummary, Health, Overview, Payload, StallCause};
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};
use ringlog::testing::Simulator;
use ringlog::time::ManualClock;
use ringlog::{Broker, Consumer, DeliveryOrder, Error, Failure, GroupConfig, RetryPolicy, StartAt};
use ringlog::{Overflow, Topic, TopicConfig};
use serde_json::json;

use crate::support::fixtures::with_watchdog;
use crate::support::*;

const HOURLY: RetryPolicy = RetryPolicy::fixed(5, secs(3600));

/// The key of a value is its first digit, such as 3 for 31.
fn config(capacity: usize) -> TopicConfig<u64> {
    TopicConfig::new()
        .capacity(capacity)
        .key_with(|value| format!("key-{}", value / 10))
        .format_with(|value| json!({ "value": value }))
}

fn setup(config: TopicConfig<u64>) -> (Simulator, Admin, Topic<u64>) {
    let simulator = Simulator::new(0);
    let admin = Admin::new(simulator.broker());
    let topic = simulator.broker().create_topic("t", config).unwrap();

    (simulator, admin, topic)
}

fn publish(topic: &Topic<u64>, values: impl IntoIterator<Item = u64>) {
    for value in values {
        topic.try_publish(value).unwrap();
    }
}

fn summary(admin: &Admin, group: &str) -> GroupSummary {
    let groups = admin.overview().unwrap().groups;

    groups.into_iter().find(|one| one.name == group).unwrap()
}

#[track_caller]
fn assert_health(admin: &Admin, group: &str, health: Health, reason: &str) {
    let summary = summary(admin, group);

    assert_eq!((summary.health, &*summary.reason), (health, reason));
}

#[track_caller]
fn assert_stalled(admin: &Admin, group: &str, cause: StallCause, reason: &str) {
    assert_health(admin, group, Health::Stalled, reason);
    assert_eq!(summary(admin, group).stall_cause, Some(cause));
}

/// Lets the admin API see that nothing changes for the default threshold.
fn watch(simulator: &Simulator, admin: &Admin) {
    admin.overview().unwrap();
    simulator.advance(Admin::STALL_THRESHOLD);
}

fn fail_next(consumer: &mut Consumer<u64>) {
    let batch = consumer.try_recv(1).unwrap();
    batch.nack("the endpoint is down").unwrap();
}

fn backpressure_sources(admin: &Admin) -> Vec<String> {
    let mut groups = admin.overview().unwrap().groups;
    groups.retain(|group| group.starts_backpressure);

    groups.into_iter().map(|group| group.name).collect()
}

fn is_full(admin: &Admin, topic: &str) -> bool {
    admin.topic(topic).unwrap().summary.is_full
}

fn payloads(admin: &Admin) -> Vec<Payload> {
    let page = admin.records("t", 0, None, 10).unwrap();

    page.records.into_iter().map(|one| one.payload).collect()
}

#[test]
fn overview_has_the_totals_and_the_graph_with_stalled_groups_first() -> TestResult {
    let (simulator, admin, topic) = setup(config(8).partitions(2));
    let results = simulator.broker().create_topic("results", config(8))?;

    let first = topic.group("a", GroupConfig::earliest())?;
    first.subscribe("worker", |_| Ok(()))?;
    let stage = topic.group("b", GroupConfig::earliest().after(["a"]))?;
    let output = stage.output(&results)?;
    publish(&topic, [10, 20, 30]);
    simulator.run_until_idle();

    let overview = admin.overview()?;
    let [b, a] = &overview.groups[..] else {
        panic!("{overview:?}");
    };
    assert_eq!((&*a.name, a.health, a.members), ("a", Health::Idle, 1));
    assert_eq!((a.counters.acked, a.lag), (3, 0));
    assert_eq!((&*b.name, b.health, b.lag), ("b", Health::Stalled, 3));
    assert_eq!(b.after, ["a"]);
    assert_eq!(b.outputs, ["results"]);

    let t = &overview.topics[1];
    assert_eq!((t.backend, t.partitions), (BackendKind::Memory, 2));
    assert_eq!((t.groups, t.published, t.retained), (2, 3, 3));

    let text = serde_json::to_string(&overview).unwrap();
    assert_eq!(serde_json::from_str::<Overview>(&text).unwrap(), overview);

    drop(output);
    assert!(summary(&admin, "b").outputs.is_empty());
    Ok(())
}

#[test]
fn hung_delivery_is_stalled_after_the_threshold_until_it_is_settled() {
    each_order(|order| {
        let (simulator, admin, topic) = setup(config(8));
        let group = topic.group("g", GroupConfig::earliest().order(order))?;
        let mut consumer = group.consumer("worker")?;
        publish(&topic, [10, 20]);
        let batch = consumer.try_recv(1)?;

        admin.overview()?;
        simulator.advance(millis(4999));
        assert_health(&admin, "g", Health::Working, "Records are being delivered.");
        assert_eq!(summary(&admin, "g").unchanged_for, Some(millis(4999)));

        simulator.advance(millis(1));
        let reason = "Member `worker` has had record 0@0 in flight for at least 5 s. \
                      Its handler is slow or hung.";
        assert_stalled(&admin, "g", StallCause::SlowHandler(at(0, 0)), reason);

        batch.ack()?;
        let batch = consumer.try_recv(1)?;
        assert_health(&admin, "g", Health::Working, "Records are being delivered.");

        batch.ack()?;
        assert_health(&admin, "g", Health::Idle, "Every record is settled.");
        assert_eq!(summary(&admin, "g").unchanged_for, None);
        Ok(())
    });
}

#[test]
fn group_that_passes_the_end_during_a_call_and_has_a_backlog_is_not_idle() -> TestResult {
    let clock = OneShotClock::default();
    let broker = clock.broker();
    let topic = broker.create_topic("t", config(8))?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("w")?;
    publish(&topic, [10]);

    // The second read of the clock is between those of the log's end and of the group's progress.
    let same_clock = clock.clone();
    let (keep_alive, _consumer) = mpsc::channel();
    clock.on_next_read(move || {
        same_clock.on_next_read(move || {
            publish(&topic, [20]);
            consumer.try_recv(1).unwrap().ack().unwrap();
            keep_alive.send(consumer).unwrap();
        });
    });

    let summary = summary(&Admin::new(&broker), "g");
    assert_eq!(
        (summary.counters.acked, summary.health),
        (1, Health::Working)
    );
    Ok(())
}

#[test]
fn lease_and_custom_threshold_delay_a_stall() -> TestResult {
    let (simulator, admin, topic) = setup(config(8));
    let patient = Admin::with_stall_threshold(simulator.broker(), secs(60));

    let leased = topic.group("leased", GroupConfig::earliest().lease(secs(30)))?;
    let mut leased = leased.consumer("worker")?;
    let plain = topic.group("plain", GroupConfig::earliest())?;
    let mut plain = plain.consumer("worker")?;
    publish(&topic, [10]);
    let _batches = [leased.try_recv(1)?, plain.try_recv(1)?];

    patient.overview()?;
    watch(&simulator, &admin);

    assert_eq!(summary(&admin, "plain").health, Health::Stalled);
    assert_eq!(summary(&admin, "leased").health, Health::Working);
    assert_eq!(summary(&patient, "plain").health, Health::Working);
    Ok(())
}

#[test]
fn pause_and_replay_restart_the_time_without_progress() -> TestResult {
    let (simulator, admin, topic) = setup(config(8).retention(RetentionPolicy::Recent));
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("worker")?;
    publish(&topic, [10]);

    watch(&simulator, &admin);
    admin.pause("t", "g")?;
    assert_health(&admin, "g", Health::Paused, "The group is paused.");
    admin.resume("t", "g")?;
    assert_eq!(summary(&admin, "g").health, Health::Working);

    watch(&simulator, &admin);
    consumer.try_recv(1)?.ack()?;
    assert_eq!(admin.seek("t", "g", None, StartAt::Earliest)?, [at(0, 0)]);
    assert_eq!(summary(&admin, "g").health, Health::Working);

    watch(&simulator, &admin);
    assert_eq!(summary(&admin, "g").health, Health::Stalled);
    Ok(())
}

#[test]
fn reason_counts_the_redriven_records_that_have_failed_with_their_keys() -> TestResult {
    let (simulator, admin, topic) = setup(config(8));
    let group = topic.group(
        "g",
        GroupConfig::earliest()
            .order(DeliveryOrder::Key)
            .retry(HOURLY),
    )?;

    let mut calls = 0;
    group.subscribe("worker", move |_| {
        calls += 1;
        match calls {
            ..=2 => Err(Failure::reject("the endpoint is gone")),
            _ => Err("the endpoint is down".into()),
        }
    })?;
    publish(&topic, [10, 20, 30]);
    simulator.run_until_idle();

    let dead_letters = group.dead_letters(None, usize::MAX)?;
    let ids = dead_letters.iter().filter_map(|it| it.id());
    assert_eq!(group.redrive(ids)?.accepted, 2);
    simulator.run_until_idle();

    let reason = "3 records of 3 keys wait for a retry.";
    assert_eq!(summary(&admin, "g").delayed_keys, 3);
    assert_health(&admin, "g", Health::Retrying, reason);
    Ok(())
}

#[test]
fn failing_key_is_retrying_in_key_order_and_stalls_partition_order() -> TestResult {
    let (simulator, admin, topic) = setup(config(8));
    for (name, order) in [
        ("keys", DeliveryOrder::Key),
        ("partitions", DeliveryOrder::Partition),
    ] {
        let group = topic.group(name, GroupConfig::earliest().order(order).retry(HOURLY))?;

        group.subscribe("worker", |value| match *value {
            30.. => Ok(()),
            _ => Err("the endpoint is down".into()),
        })?;
    }
    publish(&topic, [10, 20, 21, 22, 30]);
    simulator.run_until_idle();
    watch(&simulator, &admin);

    let reason = "4 records of 2 keys wait for a retry.";
    assert_health(&admin, "keys", Health::Retrying, reason);
    let reason = "Record 0@0 has failed 1 attempt, and later records wait for its retry.";
    assert_stalled(
        &admin,
        "partitions",
        StallCause::FailingRecord(at(0, 0)),
        reason,
    );

    let keys = admin.delayed_keys("t", "keys", 10)?;
    let counts = keys.iter().map(|key| (key.oldest.position, key.waiting));
    assert_eq!(Vec::from_iter(counts), [(at(0, 1), 3), (at(0, 0), 1)]);
    assert_eq!(keys[0].oldest.key.as_deref(), Some("key-2"));
    assert_eq!(
        keys[0].oldest.error.as_deref(),
        Some("the endpoint is down")
    );
    assert_eq!(admin.delayed_keys("t", "keys", 1)?, keys[..1]);

    // These results must be safe for someone who may not read application data.
    let text = json!([admin.overview()?, admin.group("t", "keys")?]).to_string();
    assert!(
        !text.contains("key-") && !text.contains("endpoint"),
        "{text}"
    );
    Ok(())
}

#[test]
fn hung_retry_is_stalled_although_the_cursor_has_passed_it() -> TestResult {
    for hung in [0, 1] {
        let (simulator, admin, topic) = setup(config(8));
        let config = GroupConfig::earliest()
            .order(DeliveryOrder::Key)
            .retry(HOURLY);
        let group = topic.group("g", config)?;
        group.subscribe("setup", |_| Err("the endpoint is down".into()))?;
        publish(&topic, [10, 20]);
        simulator.run_until_idle();

        let mut consumer = group.consumer("worker")?;
        assert!(admin.retry_now("t", "g", at(0, hung))?);
        let _batch = consumer.try_recv(1)?;

        watch(&simulator, &admin);
        let summary = summary(&admin, "g");
        assert_eq!(summary.health, Health::Stalled, "{}", summary.reason);
        let start = format!("Member `worker` has had record 0@{hung} in flight");
        assert!(summary.reason.starts_with(&start), "{}", summary.reason);
    }
    Ok(())
}

#[test]
fn hung_redrive_is_stalled_although_every_record_is_settled() -> TestResult {
    let (simulator, admin, topic) = setup(config(8));
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("worker")?;
    publish(&topic, [10]);
    consumer.try_recv(1)?.nack(Failure::reject("gone"))?;
    drop(consumer);

    _ = admin.redrive("t", "g", &dead_letter_ids(&group))?;
    assert_stalled(
        &admin,
        "g",
        StallCause::NoMember,
        "No member reads partition 0.",
    );

    let mut consumer = group.consumer("worker")?;
    let reason = "It has 1 dead letter to redrive or delete. Records are being delivered.";
    assert_health(&admin, "g", Health::DeadLetters, reason);
    let _batch = consumer.try_recv(1)?;

    watch(&simulator, &admin);
    assert_eq!(summary(&admin, "g").health, Health::Stalled);
    Ok(())
}

#[test]
fn due_retry_that_no_member_receives_is_stalled() -> TestResult {
    let (simulator, admin, topic) = setup(config(8));
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .retry(HOURLY);
    let mut consumer = topic.group("g", config)?.consumer("worker")?;
    publish(&topic, [10]);
    fail_next(&mut consumer);
    assert!(consumer.try_recv(1).is_err());

    watch(&simulator, &admin);
    assert_health(&admin, "g", Health::Retrying, "1 record waits for a retry.");

    simulator.advance(secs(3600));
    watch(&simulator, &admin);
    let summary = summary(&admin, "g");
    assert_eq!(summary.health, Health::Stalled);
    assert!(
        summary
            .reason
            .starts_with("No member has received record 0@0")
    );
    Ok(())
}

#[test]
fn full_retry_queue_is_named_as_the_reason_for_a_stall() -> TestResult {
    let (simulator, admin, topic) = setup(config(8));
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .retry(HOURLY);
    let mut consumer = topic.group("g", config.max_waiting(1))?.consumer("w")?;
    publish(&topic, [10, 20]);
    fail_next(&mut consumer);
    assert!(consumer.try_recv(1).is_err());

    watch(&simulator, &admin);
    let reason =
        "Too many records wait for a retry or for their key: `max_waiting` (1) is reached.";
    assert_stalled(&admin, "g", StallCause::RetryQueueFull, reason);
    Ok(())
}

#[test]
fn backpressure_starts_at_the_last_group_of_a_chain() -> TestResult {
    let (simulator, admin, topic) = setup(config(2));
    let results = simulator.broker().create_topic("results", config(1))?;
    let mut writer = results
        .group("writer", GroupConfig::earliest())?
        .consumer("worker")?;

    let enrich = topic.group("enrich", GroupConfig::earliest())?;
    let output = enrich.output(&results)?;
    enrich.subscribe("worker", move |value| {
        output.try_publish(*value)?;
        Ok(())
    })?;
    let audit = topic.group("audit", GroupConfig::earliest().after(["enrich"]))?;
    audit.subscribe("worker", |_| Ok(()))?;
    let dropping = GroupConfig::earliest().overflow(Overflow::DropOldest(1));
    topic.group("screen", dropping)?;

    publish(&topic, [10]);
    simulator.run_until_idle();
    assert_eq!(
        (is_full(&admin, "t"), is_full(&admin, "results")),
        (false, true)
    );

    publish(&topic, [20, 30]);
    simulator.run_until_idle();
    watch(&simulator, &admin);
    assert!(is_full(&admin, "t"));
    assert_eq!(backpressure_sources(&admin), ["writer"]);

    let reason = "It publishes to topic `results`, which is full, and has made no progress for at least 5 s.";
    assert_stalled(&admin, "enrich", StallCause::Backpressure, reason);
    let reason = "Record 0@1 has waited at least 5 s for upstream group `enrich`.";
    assert_stalled(&admin, "audit", StallCause::Upstream, reason);

    // The chain now starts at the first group that is behind.
    writer.try_recv(1)?.ack()?;
    assert_eq!(backpressure_sources(&admin), ["enrich"]);
    Ok(())
}

#[test]
fn hung_handler_is_named_instead_of_the_partitions_that_wait_for_it() -> TestResult {
    let (simulator, admin, topic) = setup(config(8).partitions(2));
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("w")?;
    topic.publish_to(1, 10)?;
    let _batch = consumer.try_recv(1)?;
    topic.publish_to(0, 20)?;

    watch(&simulator, &admin);
    let reason = summary(&admin, "g").reason;
    assert!(reason.contains("record 1@0 in flight"), "{reason}");
    Ok(())
}

#[test]
fn partition_that_waits_for_its_busy_member_is_not_stalled() -> TestResult {
    let (simulator, admin, topic) = setup(config(8).partitions(3));
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut busy = group.consumer(MemberConfig::new("busy").partitions([0, 1]))?;
    let _absent = group.consumer(MemberConfig::new("absent").partitions([2]))?;
    for partition in [0, 0, 0, 1, 1, 1, 2] {
        topic.publish_to(partition, 10)?;
    }

    let batch = busy.try_recv(3)?;
    for offset in 0..2 {
        admin.overview()?;
        simulator.advance(secs(3));
        batch.ack_through(offset)?;
    }

    let partitions = admin.group("t", "g")?.partitions;
    let health = Vec::from_iter(partitions.iter().map(|partition| partition.health));
    assert_eq!(health, [Health::Working, Health::Working, Health::Stalled]);
    Ok(())
}

#[test]
fn receive_ends_a_stall_until_the_batch_has_been_held_for_the_threshold() -> TestResult {
    let (simulator, admin, topic) = setup(config(8));
    let mut consumer = topic
        .group("g", GroupConfig::earliest())?
        .consumer("writer")?;
    publish(&topic, [10]);

    admin.overview()?;
    simulator.advance(secs(4));
    assert_eq!(summary(&admin, "g").health, Health::Working);

    // The record has been available for the threshold.
    simulator.advance(secs(1));
    assert_eq!(summary(&admin, "g").health, Health::Stalled);

    let _batch = consumer.try_recv(4)?;
    assert_eq!(summary(&admin, "g").health, Health::Working);

    watch(&simulator, &admin);
    assert_eq!(summary(&admin, "g").health, Health::Stalled);
    Ok(())
}

#[test]
fn lost_records_are_not_progress() -> TestResult {
    let group = GroupConfig::earliest;
    let cases = [
        (config(1).overwrite_oldest(), group()),
        (config(8).max_age(secs(1)), group()),
        (config(8), group().overflow(Overflow::DropOldest(1))),
    ];

    for (index, (topic_config, group_config)) in cases.into_iter().enumerate() {
        let (simulator, admin, topic) = setup(topic_config);
        let mut consumer = topic.group("g", group_config)?.consumer("worker")?;
        publish(&topic, [10]);

        watch(&simulator, &admin);
        publish(&topic, [11]);
        assert_eq!(summary(&admin, "g").health, Health::Stalled, "case {index}");

        consumer.try_recv(1)?.ack()?;
        publish(&topic, [12, 13]);
        assert_eq!(summary(&admin, "g").health, Health::Working, "case {index}");
    }
    Ok(())
}

#[test]
fn stage_is_stalled_only_if_its_upstream_group_is_not_working() -> TestResult {
    let (simulator, admin, topic) = setup(config(8));
    let slow = topic.group("slow", GroupConfig::earliest().lease(secs(60)))?;
    let mut slow = slow.consumer("worker")?;
    let stage = topic.group("a", GroupConfig::earliest().after(["slow"]))?;
    let mut stage = stage.consumer("worker")?;
    publish(&topic, [10]);
    let batch = slow.try_recv(1)?;

    watch(&simulator, &admin);
    assert_eq!(summary(&admin, "a").health, Health::Working);

    admin.pause("t", "slow")?;
    assert_eq!(summary(&admin, "a").health, Health::Stalled);

    // The wait for the upstream group does not count against the stage's own handler.
    batch.ack()?;
    let _batch = stage.try_recv(1)?;
    assert_eq!(summary(&admin, "a").health, Health::Working);
    Ok(())
}

#[test]
fn full_output_does_not_hide_a_failing_record() -> TestResult {
    let (simulator, admin, topic) = setup(config(1));
    let results = simulator.broker().create_topic("results", config(1))?;
    results.group("writer", GroupConfig::earliest())?;
    publish(&results, [10]);

    let enrich = topic.group("enrich", GroupConfig::earliest().retry(HOURLY))?;
    let _output = enrich.output(&results)?;
    let mut consumer = enrich.consumer("worker")?;
    publish(&topic, [10]);
    fail_next(&mut consumer);

    watch(&simulator, &admin);
    let reason = "Record 0@0 has failed 1 attempt, and later records wait for its retry.";
    assert_health(&admin, "enrich", Health::Stalled, reason);
    assert_eq!(backpressure_sources(&admin), ["writer", "enrich"]);
    Ok(())
}

#[test]
fn backpressure_does_not_start_at_a_stage_that_has_caught_up_with_its_upstream_group() -> TestResult
{
    let (_simulator, admin, topic) = setup(config(1));
    let first = topic.group("first", GroupConfig::earliest())?;
    let stage = topic.group("stage", GroupConfig::earliest().after(["first"]))?;
    publish(&topic, [10]);
    assert_eq!(backpressure_sources(&admin), ["first"]);

    stage.pause();
    assert_eq!(backpressure_sources(&admin), ["first"]);

    consume(&mut first.consumer("worker")?);
    assert_eq!(backpressure_sources(&admin), ["stage"]);
    Ok(())
}

/// Creates the full topic `results`, whose group `writer` has no member.
fn full_results(broker: &Broker) -> Result<Topic<u64>, Error> {
    let results = broker.create_topic("results", config(1))?;
    results.group("writer", GroupConfig::earliest())?;

    publish(&results, [10]);
    Ok(results)
}

#[test]
fn hung_handler_is_not_blamed_on_a_full_output_that_it_does_not_wait_for() -> TestResult {
    let (simulator, admin, topic) = setup(config(1));
    let group = topic.group("g", GroupConfig::earliest())?;
    let _output = group.output(&full_results(simulator.broker())?)?;
    let mut consumer = group.consumer("worker")?;
    publish(&topic, [10]);
    let _batch = consumer.try_recv(1)?;

    watch(&simulator, &admin);
    let reason = "Member `worker` has had record 0@0 in flight for at least 5 s. \
                  Its handler is slow or hung. The group also publishes to topic `results`, \
                  which is full.";
    assert_stalled(&admin, "g", StallCause::SlowHandler(at(0, 0)), reason);
    assert_eq!(backpressure_sources(&admin), ["writer", "g"]);
    Ok(())
}

#[test]
fn handler_that_waits_in_a_publish_is_stalled_by_backpressure() -> TestResult {
    for is_async in [false, true] {
        let clock = ManualClock::new();
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let admin = Admin::new(&broker);
        let topic = broker.create_topic("t", config(1))?;
        let group = topic.group("g", GroupConfig::earliest())?;
        let output = group.output(&full_results(&broker)?)?;

        if is_async {
            let run = group.consumer("worker")?.run(1, move |value| {
                let output = output.clone();
                async move { Ok(_ = output.publish_async(*value).await?) }
            });
            std::thread::spawn(|| futures::executor::block_on(run));
        } else {
            group.subscribe("worker", move |value| Ok(_ = output.publish(*value)?))?;
        }
        publish(&topic, [10]);

        wait_until(|| summary(&admin, "g").in_flight == 1);
        clock.advance(Admin::STALL_THRESHOLD);

        wait_until(|| summary(&admin, "g").stall_cause == Some(StallCause::Backpressure));
        assert_eq!(backpressure_sources(&admin), ["writer"]);
        let _ = broker.close_timeout(secs(0));
    }
    Ok(())
}

#[test]
fn topic_is_full_exactly_when_a_publish_is_refused() -> TestResult {
    let blocking = GroupConfig::earliest().overflow(Overflow::Block(3));
    let cases = [
        (config(3), Some(GroupConfig::earliest())),
        (config(8), Some(blocking.clone())),
        (config(8), Some(blocking.filter(|_| true))),
        (config(3).retention(RetentionPolicy::Backlog), None),
    ];

    for (index, (topic_config, group_config)) in cases.into_iter().enumerate() {
        let (_simulator, admin, topic) = setup(topic_config);
        let group = group_config.map(|config| topic.group("g", config).unwrap());

        for value in 0..3 {
            assert!(!is_full(&admin, "t"), "case {index}");
            topic.try_publish(value)?;
        }
        assert!(topic.try_publish(3).is_err());
        assert!(is_full(&admin, "t"), "case {index}");
        assert_eq!(backpressure_sources(&admin).len(), group.iter().count());
    }
    Ok(())
}

#[test]
fn records_are_read_in_pages_and_no_group_moves() -> TestResult {
    let (_simulator, admin, topic) = setup(config(4).overwrite_oldest());
    publish(&topic, 100..106);
    let group = topic.group("g", GroupConfig::earliest())?;
    let stats = group.stats();

    let cases = [
        (None, 2, 4..6),
        (None, 10, 2..6),
        (Some(0), 3, 2..5),
        (Some(5), 3, 5..6),
        (Some(u64::MAX), 3, 6..6),
        (Some(3), 0, 3..3),
    ];
    for (from, limit, offsets) in cases {
        let page = admin.records("t", 0, from, limit)?;
        assert_eq!((page.retained, page.next), (2..6, offsets.end));

        let expected = offsets.map(|offset| (at(0, offset), json!({ "value": offset + 100 })));
        let expected = expected.map(|(position, value)| (position, Payload::Json(value)));
        let found = page
            .records
            .into_iter()
            .map(|one| (one.position, one.payload));
        assert_eq!(Vec::from_iter(found), Vec::from_iter(expected));
    }

    assert_eq!(group.stats(), stats);
    Ok(())
}

#[test]
fn expired_records_are_not_read() -> TestResult {
    let (simulator, admin, topic) = setup(config(4).max_age(secs(10)));
    publish(&topic, [10]);
    simulator.advance(secs(11));
    publish(&topic, [20]);

    let page = admin.records("t", 0, Some(0), 10)?;
    assert_eq!((page.retained, page.records.len()), (1..2, 1));
    assert_eq!(page.records[0].timestamp, Some(simulator.broker().now()));
    Ok(())
}

#[test]
fn value_that_cannot_be_shown_affects_only_its_record() -> TestResult {
    let format = |&value: &u64| match value {
        0 => panic!("no format"),
        1 => json!("é".repeat(Payload::MAX_LEN)),
        2 => (0..200).fold(json!(0), |inner, _| json!([inner])),
        _ => json!(u64::MAX),
    };
    let (_simulator, admin, topic) = setup(TopicConfig::new().format_with(format));
    publish(&topic, 0..4);

    match &payloads(&admin)[..] {
        [
            Payload::Unavailable(panic),
            Payload::Truncated(start),
            Payload::Unavailable(_),
            Payload::Json(last),
        ] => {
            assert_eq!(panic, "the formatter has panicked: no format");
            assert!(start.starts_with("\"éé") && start.len() <= Payload::MAX_LEN);
            assert_eq!(last.as_u64(), Some(u64::MAX));
        }
        other => panic!("{other:?}"),
    }

    let (_simulator, admin, topic) = setup(TopicConfig::new());
    publish(&topic, [0]);
    let shown = payloads(&admin);
    assert!(matches!(&shown[..], [Payload::Unavailable(why)] if why.contains("format_with")));
    Ok(())
}

#[test]
fn formatted_integer_beyond_64_bits_keeps_its_digits() {
    let config = TopicConfig::new().format_with(|&value| u128::from(value) << 64);
    let (_simulator, admin, topic) = setup(config);
    publish(&topic, [1]);

    assert_eq!(
        payloads(&admin),
        [Payload::Json(json!("18446744073709551616"))]
    );
}

#[test]
fn blocked_formatter_does_not_stop_publishers_or_members() {
    let configs = [
        TopicConfig::new().capacity(1),
        TopicConfig::new().capacity(1000),
        TopicConfig::new()
            .capacity(1)
            .retention(RetentionPolicy::Unacked),
        TopicConfig::new().retention(RetentionPolicy::Unacked),
    ];

    for config in configs {
        with_watchdog(secs(60), || read_while_publishing(config));
    }
}

fn read_while_publishing(config: TopicConfig<u64>) -> TestResult {
    let broker = threaded_broker();
    let admin = Admin::new(&broker);

    let (entered, has_entered) = mpsc::sync_channel(0);
    let format = move |&value: &u64| {
        // The first send reports the call, and the second one blocks it.
        entered.send(()).unwrap();
        entered.send(()).unwrap();
        value
    };
    let topic = broker.create_topic("t", config.format_with(format))?;
    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    publish(&topic, [7]);

    let reader = std::thread::spawn(move || payloads(&admin));
    has_entered.recv().unwrap();
    for value in 0..10_000 {
        consume(&mut consumer);
        topic.try_publish(value)?;
    }

    has_entered.recv().unwrap();
    assert_eq!(reader.join().unwrap(), [Payload::Json(7.into())]);
    Ok(())
}

#[test]
fn dead_letters_are_listed_redriven_and_deleted_by_name() -> TestResult {
    let (_simulator, admin, topic) = setup(config(8));
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .retry(HOURLY);
    let mut consumer = topic.group("g", config)?.consumer("worker")?;
    publish(&topic, [10, 20]);
    consumer.try_recv(1)?.nack(Failure::reject("gone"))?;
    fail_next(&mut consumer);
    assert!(admin.dead_letter_now("t", "g", at(0, 1))?);

    let first = admin.dead_letters("t", "g", None, 1)?.remove(0);
    assert_eq!((first.position, first.attempts), (at(0, 0), 1));
    assert_eq!(
        (first.key.as_deref(), &*first.error),
        (Some("key-1"), "gone")
    );
    assert_eq!(first.payload, Payload::Json(json!({ "value": 10 })));

    let rest = admin.dead_letters("t", "g", Some(first.id), 10)?;
    assert_eq!((rest.len(), &*rest[0].error_kind), (1, "Requested"));

    assert_eq!(admin.delete_dead_letters("t", "g", &[rest[0].id])?, 1);
    assert_eq!(admin.redrive("t", "g", &[first.id])?.accepted, 1);
    assert_eq!(consume(&mut consumer), [10]);
    assert_eq!(summary(&admin, "g").dead_letters, 0);
    Ok(())
}

#[test]
fn endless_or_panicking_error_of_a_dead_letter_is_cut_off() -> TestResult {
    #[derive(Debug)]
    struct Faulty(u64);

    impl fmt::Display for Faulty {
        fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            for _ in 0..self.0 {
                f.write_str("é")?;
            }
            panic!("no message");
        }
    }

    impl std::error::Error for Faulty {}

    let (_simulator, admin, topic) = setup(config(8));
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("w")?;
    for len in [1, 1 << 20] {
        publish(&topic, [10]);
        consumer.try_recv(1)?.nack(Failure::reject(Faulty(len)))?;
    }

    let page = admin.dead_letters("t", "g", None, 10)?;
    assert_eq!((page[0].error.len(), page[1].error.len()), (2, 4096));
    Ok(())
}

#[test]
fn retries_continue_in_the_next_partition() -> TestResult {
    let (simulator, admin, topic) = setup(config(8).partitions(3));
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .retry(HOURLY);
    topic
        .group("g", config)?
        .subscribe("w", |_| Err("down".into()))?;
    for partition in [0, 0, 2, 2] {
        topic.publish_to(partition, 10)?;
    }
    simulator.run_until_idle();

    let page = admin.retries("t", "g", at(0, 1), 2)?;
    let positions = page.iter().map(|retry| retry.position);
    assert_eq!(Vec::from_iter(positions), [at(0, 1), at(2, 0)]);
    assert_health(&admin, "g", Health::Retrying, "4 records wait for a retry.");
    Ok(())
}

#[test]
fn seek_that_fails_midway_says_which_partitions_have_moved() -> TestResult {
    /// Has an offset for the partitions below a limit, and fails for the others.
    struct Store(Arc<AtomicU32>);

    impl OffsetStore for Store {
        fn load(&self, key: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
            if key.partition < self.0.load(Relaxed) {
                return Ok(None);
            }
            Err("it is offline".into())
        }

        fn save(&self, _: &OffsetKey, _: StoredOffset) -> Result<(), StoreError> {
            Ok(())
        }
    }

    let (_simulator, admin, topic) = setup(config(8).partitions(3));
    let limit = Arc::new(AtomicU32::new(3));
    let store = Store(limit.clone());
    topic.group("g", GroupConfig::earliest().offset_store(store))?;
    let seek = || admin.seek("t", "g", None, StartAt::Committed).unwrap_err();

    limit.store(0, Relaxed);
    assert!(matches!(seek(), Error::OffsetStore(_)));

    limit.store(2, Relaxed);
    let message = "the seek has moved the partitions below 2, and has failed in that one: \
                   the offset store failed: it is offline";
    assert_eq!(seek().to_string(), message);
    Ok(())
}

#[test]
fn invalid_calls_are_refused() -> TestResult {
    let (_simulator, admin, topic) = setup(config(8).partitions(2));
    topic.group("g", GroupConfig::earliest())?;

    assert!(matches!(admin.topic("x"), Err(Error::TopicNotFound(_))));
    assert!(matches!(
        admin.pause("t", "x"),
        Err(Error::GroupNotFound(_))
    ));
    let unknown_partition = [
        admin.records("t", 2, None, 1).err(),
        admin.diagnose("t", "g", 2).err(),
        admin.retries("t", "g", at(u32::MAX, 0), 1).err(),
        admin.seek("t", "g", Some(2), StartAt::Latest).err(),
    ];
    for error in unknown_partition {
        assert!(
            matches!(error, Some(Error::PartitionNotFound(_))),
            "{error:?}"
        );
    }

    let limit = Admin::MAX_PAGE + 1;
    let ids = vec!["1".parse().unwrap(); limit];
    let fields = [
        invalid_field(admin.records("t", 0, None, Admin::MAX_PAYLOADS + 1)),
        invalid_field(admin.retries("t", "g", at(0, 0), limit)),
        invalid_field(admin.delayed_keys("t", "g", limit)),
        invalid_field(admin.dead_letters("t", "g", None, Admin::MAX_PAYLOADS + 1)),
        invalid_field(admin.redrive("t", "g", &ids)),
        invalid_field(admin.delete_dead_letters("t", "g", &ids)),
        invalid_field(admin.seek("t", "g", None, StartAt::Offset(0))),
    ];
    assert_eq!(
        fields,
        [
            "limit",
            "limit",
            "limit",
            "limit",
            "ids",
            "ids",
            "partition"
        ]
    );
    Ok(())
}

#[test]
fn handle_keeps_neither_the_broker_nor_its_records_alive() -> TestResult {
    let broker = Broker::new();
    let admin = Admin::new(&broker);
    let value = Arc::new(());

    let topic = broker.create_topic("t", TopicConfig::new())?;
    let consumer = topic.consumer(GroupConfig::earliest())?;
    topic.publish(value.clone())?;
    assert!(admin.overview()?.groups[0].unchanged_for.is_some());

    drop((consumer, topic, broker));
    assert!(matches!(admin.overview(), Err(Error::Closed)));
    wait_until(|| Arc::strong_count(&value) == 1);
    Ok(())
}

#[test]
fn formatter_is_rejected_for_topics_that_are_created_automatically() {
    let config = TopicConfig::new().format_with(|()| 0);
    let broker = Broker::with_config(BrokerConfig::new().auto_create(config));

    assert_eq!(invalid_field(broker.topic::<u64>("t")), "format_with");
}

/// Otherwise the program could exit while its broker is closing on the thread of a console.
#[test]
fn overview_does_not_delay_the_close_of_a_dropped_broker() {
    type Victim = (Broker, Topic<u64>);

    /// A clock that drops a broker when it is read, and then tries to publish to its topic.
    #[derive(Clone, Default)]
    struct DroppingClock {
        victim: Arc<std::sync::Mutex<Option<Victim>>>,
        refusals: Arc<AtomicU32>,
    }

    impl ringlog::time::Clock for DroppingClock {
        fn now(&self) -> ringlog::time::Timestamp {
            let victim = self.victim.lock().unwrap().take();

            if let Some((broker, topic)) = victim {
                drop(broker);
                let is_refused = topic.publish(1).is_err();
                self.refusals.fetch_add(is_refused.into(), Relaxed);
            }
            ringlog::time::Timestamp::ZERO
        }
    }

    let clock = DroppingClock::default();
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let topic = broker.create_topic("t", config(8)).unwrap();
    let admin = Admin::new(&broker);
    *clock.victim.lock().unwrap() = Some((broker, topic));

    assert!(matches!(admin.overview(), Err(Error::Closed)));
    assert_eq!(clock.refusals.load(Relaxed), 1);
}
