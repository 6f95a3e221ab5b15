//! The JSON form of stats and reports.

use std::sync::Arc;

use ringlog::config::RetentionPolicy;
use ringlog::stats::{BrokerStats, DeliveryState, Diagnosis};
use ringlog::testing::Simulator;
use ringlog::{Error, Failure, GroupConfig, Position, TopicConfig};
use serde_json::{from_value, json};

use crate::support::{CloseResultExt, TestResult, at, keyed_topic, secs};

#[test]
fn stats_round_trip() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator.broker().create_topic(
        "t",
        TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(8),
    )?;
    let mut consumer = topic
        .group("g", GroupConfig::earliest().lease(secs(9)))?
        .consumer("m")?;
    topic.publish_batch(&mut vec![1, 2, 3, 4])?;
    consumer.try_recv(1)?.ack()?;
    let _in_flight = consumer.try_recv(2)?;
    simulator.advance(secs(5));

    let counters = json!({
        "acked": 1, "dead_lettered": 0, "skipped": 0, "expired": 0, "dropped": 0, "replayed": 0,
        "filtered": 0, "withheld": 0, "retried": 0,
    });
    let group = json!({
        "topic": "t", "name": "g", "counters": counters, "lag": 3, "unacked": 3, "queued": 1,
        "dead_letters": 0, "dead_letters_evicted": 0, "paused": false, "halts": [],
        "members": [{ "name": "m", "partitions": [0], "stalled": false }],
        "partitions": [{
            "start": 0, "committed": 1, "next": 3, "end": 4, "lag": 3, "unacked": 3, "in_flight": 2,
            "oldest_unacked_age": { "secs": 5, "nanos": 0 }, "counters": counters,
            "waiting": 0, "delayed_keys": 0, "window_start": 1,
        }],
    });
    let partition = json!({
        "start": 0, "end": 4, "capacity": 8, "min_committed": 1, "backlog": 3, "peak_backlog": 3,
        "dropped": 0, "expired": 0, "blocked": 0, "rejected": 0,
    });
    let topics =
        json!([{ "name": "t", "delayed": 0, "partitions": [partition], "groups": [group] }]);
    let expected = json!({ "state": "running", "storage": null, "topics": topics });
    let stats = simulator.broker().stats();
    assert_eq!(json!(stats), expected);
    assert_eq!(from_value::<BrokerStats>(expected).unwrap(), stats);
    Ok(())
}

#[test]
fn diagnosis_and_position_round_trip() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = keyed_topic(simulator.broker());
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;
    topic.publish(1)?;
    consumer
        .try_recv(1)?
        .nack(Failure::retry_after(secs(2), "later"))?;

    let expected = json!({
        "offset": 0, "lag": 1, "status": "retry_scheduled", "member": "m", "failed_attempts": 1,
        "retry_at": simulator.now().as_nanos() + 2_000_000_000,
        "storage_error": null, "was_deferred": false, "is_postponed": false,
        "limit": null, "waiting": 0, "waits_for_receipts": false,
        "delayed_keys": 0, "retry_blocking": "partition_order",
        "next_retries": [{
            "position": { "partition": 0, "offset": 0 }, "key": "1", "failed_attempts": 1,
            "retry_at": 2_000_000_000, "is_halted": false, "is_postponed": false,
            "error_kind": "Error", "error": "later",
        }],
    });
    assert_eq!(json!(group.diagnose(0)?), expected);
    assert_eq!(
        from_value::<Diagnosis>(expected).unwrap(),
        group.diagnose(0)?
    );
    assert_eq!(json!(DeliveryState::DeadLettered), "dead_lettered");
    assert_eq!(json!(at(1, 2)), json!({ "partition": 1, "offset": 2 }));
    assert_eq!(from_value::<Position>(json!(at(1, 2))).unwrap(), at(1, 2));
    Ok(())
}

#[test]
fn close_report_has_errors_as_messages() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::new().capacity(1).overwrite_oldest();
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::earliest())?;
    topic.publish_batch(&mut vec![1, 2, 3])?;
    let mut report = simulator.broker().close().into_report();
    report
        .store_errors
        .push(Error::OffsetStore(Arc::new(std::io::Error::other(
            "disk full",
        ))));

    let expected = json!({
        "groups": [group.stats()], "dropped": [["t", 2]], "delayed": [], "running_members": [],
        "store_errors": ["the offset store failed: disk full"], "in_progress": false,
        "undeclared": [], "last_errors": [], "panicked_producers": [],
    });
    assert_eq!(json!(report), expected);
    Ok(())
}
