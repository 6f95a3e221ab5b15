//! Closing against publishers and consumers. A record that was accepted is delivered.

use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use ringlog::{GroupConfig, PublishErrorKind, RecvError, TopicConfig};

use crate::fixture::{Fixture, Producers, capacity, consume, consume_all, report_of};
use crate::harness::{check, race};

fn publish_against_close(producers: Producers) {
    check(2, [(false, 0, vec![]), (true, 1, vec![1])], move || {
        let fixture = Fixture::for_fast_path(producers, 2);
        let (_group, mut consumer) = fixture.consumer("group");
        // After this publish, the claim limit is cached, and a single producer's fast path is open.
        fixture.publish(0);
        consume_all(&mut consumer);
        let (offset, result) = race(|| fixture.try_publish(1), || fixture.broker.close());
        let ids = consume_all(&mut consumer);
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Closed);
        (offset.is_some(), report_of(result).unacked(), ids)
    });
}

#[test]
fn multi_producer_against_close() {
    publish_against_close(Producers::Multi);
}

#[test]
fn single_producer_against_close() {
    publish_against_close(Producers::Single);
}

#[test]
fn reserving_producer_against_close() {
    publish_against_close(Producers::Reserving);
}

/// Deleting a topic seals it without the earlier step in which the broker refuses publishes.
fn publish_against_topic_deletion(producers: Producers) {
    check(2, [(0, 0), (1, 1), (2, 2)], move || {
        let fixture = Fixture::for_fast_path(producers, 2);
        let group = fixture.group("group");
        fixture.open_fast_path([]);
        let earlier = group.stats().unacked;

        let (accepted, ()) = race(
            || (0..2).filter_map(|id| fixture.try_publish(id)).count(),
            || fixture.broker.delete_topic("topic").unwrap(),
        );
        (accepted, group.stats().unacked - earlier)
    });
}

#[test]
fn multi_producer_against_topic_deletion() {
    publish_against_topic_deletion(Producers::Multi);
}

#[test]
fn single_producer_against_topic_deletion() {
    publish_against_topic_deletion(Producers::Single);
}

#[test]
fn reserving_producer_against_topic_deletion() {
    publish_against_topic_deletion(Producers::Reserving);
}

#[test]
fn close_waits_for_a_consumer_and_then_wakes_it() {
    check(2, [(RecvError::Closed.to_string(), true)], || {
        let fixture = Fixture::new(capacity(1));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let receive = || {
            assert_eq!(consume(consumer.recv(1).unwrap()), [0]);
            consumer.recv(1).unwrap_err().to_string()
        };
        race(receive, || {
            report_of(fixture.broker.close_timeout(Duration::MAX)).is_drained()
        })
    });
}

#[test]
fn close_waits_for_a_push_member() {
    check(1, [(1, 0)], || {
        let fixture = Fixture::new(capacity(1));
        let _subscription = fixture
            .group("group")
            .subscribe("first", |_| Ok(()))
            .unwrap();
        fixture.publish(0);
        let task = fixture.take_task();
        let ((), report) = race(
            || task.run(),
            || report_of(fixture.broker.close_timeout(Duration::MAX)),
        );
        (
            report.groups[0].counters.acked,
            report.running_members.len(),
        )
    });
}

/// Runs a close until it waits for a record. The broker then refuses ordinary publishes, but has
/// not sealed the topic.
fn begin_close(close: Pin<&mut impl Future>) {
    assert!(
        close
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_pending()
    );
}

/// The start of a close does not cancel the wait of an output. The publisher either sees the close
/// before it sleeps, or is woken by it. Loom reports a lost wake-up as a deadlock.
#[test]
fn publisher_behind_a_group_without_members_against_close() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(1));
        fixture.group("unattended");
        fixture.publish(0);

        // This record is never received, so the close does not reach the seal, which also wakes.
        let config = TopicConfig::<u64>::new().capacity(1);
        let source = fixture.broker.create_topic("source", config).unwrap();
        let group = source.group("forward", GroupConfig::earliest()).unwrap();
        let output = group.output(&fixture.topic).unwrap();
        let _idle = group.consumer("idle").unwrap();
        source.publish(0).unwrap();
        let mut close = Box::pin(fixture.broker.close_timeout_async(Duration::MAX));

        let publish = || {
            let error = output.publish(fixture.payload(1)).unwrap_err();
            assert!(matches!(error.kind, PublishErrorKind::Closed { .. }));
        };
        race(publish, || begin_close(close.as_mut()));

        fixture.sleeps() > 0
    });
}

/// The record can never be delivered, so only the end of the close can end the receive. Loom reports
/// a lost wake-up as a deadlock.
#[test]
fn receive_of_a_paused_group_against_the_end_of_a_close() {
    check(1, [false, true], || {
        let fixture = Fixture::new(capacity(1));
        let (group, mut consumer) = fixture.consumer("group");
        group.pause();
        fixture.publish(0);

        let receive = || {
            let end = consumer.recv(1).unwrap_err();
            std::assert_matches!(end, RecvError::Incomplete { unacked: 1, .. });
        };
        let close = || drop(fixture.broker.close_timeout(Duration::ZERO));
        race(receive, close);

        fixture.sleeps() > 0
    });
}
