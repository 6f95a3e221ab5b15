//! Closing against publishers and consumers. A record that was accepted is delivered.

use std::pin::Pin;
use std::task::{Context, Waker};
use std::time::Duration;

use ringlog::stats::BrokerState;
use ringlog::{Error, GroupConfig, Order, PublishErrorKind, RecvError, StartAt, TopicConfig};

use crate::fixture::{Fixture, Producers, capacity, consume, consume_all, start_at};
use crate::harness::{check, race};

fn publish_against_close(producers: Producers) {
    check(2, [(false, 0, vec![]), (true, 1, vec![1])], move || {
        let fixture = Fixture::with_producers(producers, capacity(2));
        let (_group, mut consumer) = fixture.consumer("group");
        // After this publish, the claim limit is cached and allows one more.
        fixture.publish(0);
        consume_all(&mut consumer);
        let (offset, report) = race(|| fixture.try_publish(1), || fixture.broker.close());
        let ids = consume_all(&mut consumer);
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Closed);
        (offset.is_some(), report.unacked(), ids)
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

/// Deleting a topic seals it without the earlier step in which the broker refuses publishes.
fn publish_against_topic_deletion(producers: Producers) {
    check(2, [(0, 0), (1, 1), (2, 2)], move || {
        let fixture = Fixture::with_producers(producers, capacity(2));
        let group = fixture.group("group");
        let (accepted, ()) = race(
            || (0..2).filter_map(|id| fixture.try_publish(id)).count(),
            || fixture.broker.delete_topic("topic").unwrap(),
        );
        (accepted, group.stats().unacked)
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
            fixture.broker.close_timeout(Duration::MAX).is_drained()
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
            || fixture.broker.close_timeout(Duration::MAX),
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

/// What happens to the publish of a consumer that has settled its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum LatePublish {
    AcceptedBeforeClose,
    AcceptedDuringClose,
    Refused,
}

/// What another thread does while the consumer runs.
enum Rival {
    BeginClose,
    /// The close has already begun, and the thread takes the consumer off the fast path.
    Revoke,
}

/// A consumer publishes before and after its ack. The first publish must succeed.
fn publish_around_ack(order: Order, rival: Rival) -> LatePublish {
    let fixture = Fixture::new(capacity(4));
    let group = fixture
        .topic
        .group("group", start_at(StartAt::Earliest).order(order))
        .unwrap();
    let mut consumer = group.consumer("first").unwrap();

    // The second record is never received, so the close keeps waiting.
    fixture.publish_batch([0, 1]);
    let mut close = Box::pin(fixture.broker.close_timeout_async(Duration::MAX));

    let process = || {
        let batch = consumer.try_recv(1).unwrap();
        assert!(
            fixture.try_publish(2).is_some(),
            "refused a consumer with a record in flight"
        );
        batch.ack().unwrap();

        let was_running = fixture.broker.state() == BrokerState::Running;
        match fixture.try_publish(3) {
            Some(_) if was_running => LatePublish::AcceptedBeforeClose,
            Some(_) => LatePublish::AcceptedDuringClose,
            None => LatePublish::Refused,
        }
    };

    match rival {
        Rival::BeginClose => race(process, || begin_close(close.as_mut())).0,
        Rival::Revoke => {
            begin_close(close.as_mut());
            race(process, || group.resume()).0
        }
    }
}

#[test]
fn consumer_publishes_during_close_only_with_a_record_in_flight() {
    for order in [Order::Partition, Order::Shared] {
        let expected = [LatePublish::AcceptedBeforeClose, LatePublish::Refused];
        check(1, expected, move || {
            publish_around_ack(order, Rival::BeginClose)
        });
    }
}

/// In the middle of a revoke, a publish cannot tell whether the consumer has a record, and is
/// accepted.
#[test]
fn consumer_publishes_during_close_against_revoke() {
    let expected = [LatePublish::AcceptedDuringClose, LatePublish::Refused];
    check(2, expected, || {
        publish_around_ack(Order::Partition, Rival::Revoke)
    });
}

/// Either the join fails, or the close knows the consumer and accepts its publish.
#[test]
fn consumer_joins_against_close() {
    check(2, [Err(Error::Closed.to_string()), Ok(true)], || {
        let fixture = Fixture::new(capacity(2));
        let group = fixture.group("group");

        // This consumer never receives the record, so the close keeps waiting.
        let _idle = fixture.consumer("idle");
        fixture.publish(0);
        let mut close = Box::pin(fixture.broker.close_timeout_async(Duration::MAX));

        let join_and_publish = || {
            let mut consumer = group.consumer("late").map_err(|error| error.to_string())?;
            let _batch = consumer.try_recv(1).unwrap();
            Ok(fixture.try_publish(1).is_some())
        };

        race(join_and_publish, || begin_close(close.as_mut())).0
    });
}
