//! The end of a topic against publishers, consumers and new groups. A record that was accepted is
//! delivered, and every member then ends. Loom reports a lost wake-up as a deadlock.

use std::time::Duration;

use ringlog::{Consumer, PublishErrorKind, RecvError};

use crate::fixture::{Fixture, Payload, Producers, capacity, consume, consume_all};
use crate::futures::AsyncTask;
use crate::futures::Completion::{Ready, Woken};
use crate::harness::{check, race, race3};

/// Receives until the consumer is closed, and returns the ids.
fn consume_to_end(consumer: &mut Consumer<Payload>) -> Vec<u64> {
    let mut ids = Vec::new();
    loop {
        match consumer.recv(1) {
            Ok(batch) => ids.extend(consume(batch)),
            Err(error) => {
                assert_eq!(error, RecvError::Closed);
                return ids;
            }
        }
    }
}

/// Returns `true` if the topic accepts the record, and `false` if it has ended and returns it.
fn publish_unless_ended(fixture: &Fixture, id: u64) -> bool {
    let Err(error) = fixture.publish_timeout(id, Duration::MAX) else {
        return true;
    };

    assert!(matches!(error.kind, PublishErrorKind::Closed { .. }));
    assert_eq!(error.value.id(), id);
    false
}

/// Returns `true` if a topic that is not full has ended.
fn has_ended(fixture: &Fixture) -> bool {
    fixture.topic.remaining_capacity(0).unwrap() == 0
}

/// The consumer can find the topic ended while the accepted record is still being written.
fn publish_against_finish(producers: Producers) {
    check(2, [(false, vec![]), (true, vec![1])], move || {
        let fixture = Fixture::for_fast_path(producers, 2);
        let (_group, mut consumer) = fixture.consumer("group");

        // After this publish, the claim limit is cached, and a single producer's fast path is open.
        fixture.publish(0);
        consume_all(&mut consumer);

        let finish_and_consume = || {
            fixture.topic.finish();
            consume_to_end(&mut consumer)
        };
        race(|| publish_unless_ended(&fixture, 1), finish_and_consume)
    });
}

#[test]
fn multi_producer_against_finish() {
    publish_against_finish(Producers::Multi);
}

#[test]
fn single_producer_against_finish() {
    publish_against_finish(Producers::Single);
}

#[test]
fn reserving_producer_against_finish() {
    publish_against_finish(Producers::Reserving);
}

/// The publisher that fills the first page then installs the second one, in which the other
/// publisher may already be claiming a slot. The outcome is the ids that the topic has accepted.
#[test]
fn preparing_the_next_page_against_a_claim_in_it_and_finish() {
    let outcomes = [vec![], vec![1], vec![2], vec![1, 2], vec![2, 1]];

    check(1, outcomes, || {
        let fixture = Fixture::new(capacity(2));
        let (group, mut consumer) = fixture.consumer("group");

        // This leaves one slot on the first page, and room for two more records.
        fixture.publish(0);
        consume_all(&mut consumer);

        // This consumer's pin would hide it if the first page were replaced too early.
        drop(consumer);

        let (first, second, ()) = race3(
            || publish_unless_ended(&fixture, 1),
            || publish_unless_ended(&fixture, 2),
            || fixture.topic.finish(),
        );

        let ids = consume_to_end(&mut group.consumer("second").unwrap());
        assert_eq!((ids.contains(&1), ids.contains(&2)), (first, second));
        ids
    });
}

/// The outcome is whether the publisher has slept.
#[test]
fn blocked_publisher_against_finish() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(1));
        let _group = fixture.group("group");
        fixture.publish(0);

        let publish = || assert!(!publish_unless_ended(&fixture, 1));
        race(publish, || fixture.topic.finish());

        fixture.sleeps() > 0
    });
}

/// The outcome is whether the consumer has slept.
#[test]
fn sleep_against_finish() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(1));
        let (_group, mut consumer) = fixture.consumer("group");

        let receive = || assert_eq!(consumer.recv(1).unwrap_err(), RecvError::Closed);
        race(receive, || fixture.topic.finish());

        fixture.sleeps() > 0
    });
}

/// The outcome is what the handler has received, and whether its thread has slept.
#[test]
fn for_each_against_last_publish_and_drop_of_the_producer() {
    check(1, [(vec![0], false), (vec![0], true)], || {
        let mut fixture = Fixture::with_producers(Producers::Single, capacity(1));
        let (_group, consumer) = fixture.consumer("group");
        let mut producer = fixture.take_producer();

        let mut ids = Vec::new();
        let handle = || {
            let result = consumer.for_each(|record| {
                ids.push(record.value().id());
                Ok(())
            });
            result.unwrap();
        };
        let feed = || {
            producer.publish(fixture.payload(0)).unwrap();
            drop(producer);
        };
        race(handle, feed);

        (ids, fixture.sleeps() > 0)
    });
}

/// The consumer is closed by whichever comes last, the end or the ack of its receipt. Its wait for that
/// receipt has a deadline, so it is a task, for which the clock stands still.
#[test]
fn sleep_against_finish_and_last_ack() {
    check(1, [Ready, Woken], || {
        let fixture = Fixture::new(capacity(1));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let receipt = consumer.try_recv(1).unwrap().detach();

        let mut task = AsyncTask::new(async { consumer.recv_async(1).await.unwrap_err() });
        race3(
            || task.run(),
            || receipt.ack().unwrap(),
            || fixture.topic.finish(),
        );

        let (completion, end) = task.finish(&fixture);
        assert_eq!(end, RecvError::Closed);
        completion
    });
}

/// The outcome is whether the topic had ended before the join, and what the member has received.
#[test]
fn join_against_finish() {
    check(2, [(false, vec![0]), (true, vec![0])], || {
        let fixture = Fixture::new(capacity(2));
        let group = fixture.group("group");
        fixture.publish(0);

        let join = || (has_ended(&fixture), group.consumer("late").unwrap());
        let ((is_late, mut consumer), ()) = race(join, || fixture.topic.finish());

        (is_late, consume_to_end(&mut consumer))
    });
}

/// Either `finish` lists the new group, or its creation sees that the topic has ended.
#[test]
fn group_creation_against_finish() {
    check(2, [(false, vec![0]), (true, vec![0])], || {
        let fixture = Fixture::new(capacity(2));
        fixture.publish(0);

        let create = || (has_ended(&fixture), fixture.group("late"));
        let ((is_late, group), ()) = race(create, || fixture.topic.finish());

        let mut consumer = group.consumer("first").unwrap();
        (is_late, consume_to_end(&mut consumer))
    });
}

/// The creation and `finish` can both seal the log, and must agree on whether it has the record.
#[test]
fn group_creation_against_finish_and_single_producer() {
    check(1, [(false, vec![0]), (true, vec![0, 1])], || {
        let fixture = Fixture::with_producers(Producers::Single, capacity(4));
        fixture.publish(0);

        let (is_accepted, (), group) = race3(
            || publish_unless_ended(&fixture, 1),
            || fixture.topic.finish(),
            || fixture.group("late"),
        );

        let mut consumer = group.consumer("first").unwrap();
        (is_accepted, consume_to_end(&mut consumer))
    });
}
