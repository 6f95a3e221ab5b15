//! A blocked publisher or a drain against the events that must wake it. Loom reports a lost wake-up
//! as a deadlock.

use std::time::Duration;

use ringlog::PublishErrorKind::{Cancelled, Closed};
use ringlog::{CancellationToken, GroupConfig, PublishError, StartAt, TopicConfig};

use crate::fixture::{Fixture, Producers, capacity, consume};
use crate::harness::{Memory, check, race, race3, uninterrupted};

#[derive(Clone, Copy)]
enum AckWith {
    /// The fast path.
    Batch,
    /// The locked path.
    Receipt,
}

/// Runs `wait` against the ack of the only record of a full topic. When `wait` returns, its thread
/// must see what the consumer did before the ack.
fn wait_against_ack(producers: Producers, ack_with: AckWith, wait: fn(&Fixture)) {
    check(3, [1], move || {
        let fixture = Fixture::with_producers(producers, capacity(1));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let batch = consumer.try_recv(1).unwrap();
        let ack: Box<dyn FnOnce() -> _ + Send> = match ack_with {
            AckWith::Batch => Box::new(|| batch.ack()),
            AckWith::Receipt => {
                let receipt = batch.detach();
                Box::new(|| receipt.ack())
            }
        };
        let memory = Memory::default();
        race(
            || {
                wait(&fixture);
                memory.read();
            },
            || {
                memory.write();
                ack().unwrap();
            },
        );
        group.stats().counters.acked
    });
}

fn publish(fixture: &Fixture) {
    assert_eq!(fixture.publish(1), 1);
}

fn drain(fixture: &Fixture) {
    fixture.broker.drain(Duration::MAX).unwrap();
}

#[test]
fn multi_producer_against_batch_ack() {
    wait_against_ack(Producers::Multi, AckWith::Batch, publish);
}

#[test]
fn multi_producer_against_receipt_ack() {
    wait_against_ack(Producers::Multi, AckWith::Receipt, publish);
}

#[test]
fn single_producer_against_batch_ack() {
    wait_against_ack(Producers::Single, AckWith::Batch, publish);
}

#[test]
fn drain_against_batch_ack() {
    wait_against_ack(Producers::Multi, AckWith::Batch, drain);
}

#[test]
fn drain_against_receipt_ack() {
    wait_against_ack(Producers::Multi, AckWith::Receipt, drain);
}

#[test]
fn publisher_against_the_acks_of_two_groups() {
    check(1, [(1, vec![0], vec![0])], || {
        let fixture = Fixture::new(capacity(1));
        let (_first, mut first) = fixture.consumer("first");
        let (_second, mut second) = fixture.consumer("second");
        fixture.publish(0);
        let (first, second) = (first.try_recv(1).unwrap(), second.try_recv(1).unwrap());
        race3(|| fixture.publish(1), || consume(first), || consume(second))
    });
}

#[test]
fn two_waiters_against_one_ack() {
    check(1, [1], || {
        let fixture = Fixture::new(capacity(1));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let batch = consumer.try_recv(1).unwrap();
        race3(
            || drain(&fixture),
            || drain(&fixture),
            || uninterrupted(|| batch.ack().unwrap()),
        );
        group.stats().counters.acked
    });
}

/// The publisher and the consumer each wait for the other in turn.
#[test]
fn publisher_and_consumer_alternate() {
    check(1, [[vec![0], vec![1]]], || {
        let fixture = Fixture::new(capacity(1));
        let (_group, mut consumer) = fixture.consumer("group");
        let receive = || [(); 2].map(|()| consume(consumer.recv(1).unwrap()));
        race(receive, || [fixture.publish(0), fixture.publish(1)]).0
    });
}

/// The producer sleeps twice with the same spare sleeper, whose entry it disarms in between.
#[test]
fn prepared_producer_against_two_acks() {
    check(2, [[0, 1]], || {
        let fixture = Fixture::new(capacity(1));
        let config = TopicConfig::new()
            .capacity(1)
            .block_when_full(Duration::MAX);
        let (topic, mut producer) = fixture
            .broker
            .create_single_producer("prepared", config.factory(|| u64::MAX))
            .unwrap();
        let mut consumer = topic.consumer(GroupConfig::earliest()).unwrap();
        producer.publish(0).unwrap();

        let mut receive = || {
            let batch = consumer.recv(1).unwrap();
            let value = *batch.iter().next().unwrap();
            batch.ack().unwrap();
            value
        };
        let mut publish = |value| {
            let mut slot = producer.reserve().unwrap();
            *slot = value;
            slot.publish().unwrap()
        };

        race(|| [receive(), receive()], || [publish(1), publish(2)]).0
    });
}

#[test]
fn publisher_against_group_deletion() {
    check(3, [1], || {
        let fixture = Fixture::new(capacity(1));
        let group = fixture.group("group");
        fixture.publish(0);
        race(|| publish(&fixture), || group.delete().unwrap())
            .1
            .unacked
    });
}

/// The drain succeeds only if the group is gone before it begins.
#[test]
fn drain_against_group_deletion() {
    check(3, [0, 1], || {
        let fixture = Fixture::new(capacity(1));
        let group = fixture.group("group");
        fixture.publish(0);

        match race(
            || fixture.broker.drain(Duration::MAX),
            || group.delete().unwrap(),
        )
        .0
        {
            Err(ringlog::Error::Incomplete { unacked, .. }) => unacked,
            result => result.map(|()| 0).unwrap(),
        }
    });
}

#[test]
fn publisher_against_forward_seek() {
    check(2, [(1, 1)], || {
        let fixture = Fixture::new(capacity(1));
        let group = fixture.group("group");
        fixture.publish(0);
        race(
            || fixture.publish(1),
            || group.seek(0, StartAt::Offset(1)).unwrap(),
        )
    });
}

#[test]
fn publisher_against_cancellation() {
    check(3, [true], || {
        let fixture = Fixture::new(capacity(1));
        let _group = fixture.group("group");
        fixture.publish(0);
        let token = CancellationToken::new();
        let topic = fixture.topic.clone().with_cancellation(token.clone());
        let (result, ()) = race(|| topic.publish(fixture.payload(1)), || token.cancel());
        matches!(
            result,
            Err(PublishError {
                kind: Cancelled { .. },
                ..
            })
        )
    });
}

#[test]
fn publisher_against_topic_deletion() {
    check(2, [true], || {
        let fixture = Fixture::new(capacity(1));
        let _group = fixture.group("group");
        fixture.publish(0);
        let (result, ()) = race(
            || fixture.publish_timeout(1, Duration::MAX),
            || fixture.broker.delete_topic("topic").unwrap(),
        );
        matches!(
            result,
            Err(PublishError {
                kind: Closed { .. },
                ..
            })
        )
    });
}
