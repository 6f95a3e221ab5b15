//! The retry queue, and the second word that has the committed offset while it is in use.

use std::time::Duration;

use ringlog::{Consumer, DeliveryOrder, Failure, Group, GroupConfig, RetryPolicy, StartAt};

use crate::fixture::{Fixture, Payload, capacity, consume, consume_all, start_at};
use crate::harness::{Memory, check, race};

const BACKOFF: Duration = Duration::from_secs(1);

/// Creates the group `first`, which clones the records that wait for a retry.
fn retrying(fixture: &Fixture) -> (Group<Payload>, Consumer<Payload>) {
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .max_waiting(4)
        .retry(RetryPolicy::fixed(5, BACKOFF));

    fixture.consumer_with("first", config)
}

fn stage(fixture: &Fixture) -> Consumer<Payload> {
    let config = start_at(StartAt::Earliest).after(["first"]);

    fixture.consumer_with("stage", config).1
}

fn fail_next(consumer: &mut Consumer<Payload>) {
    consumer.try_recv(1).unwrap().nack("failed").unwrap();
}

/// The window's start passes both records, and the stage must see neither as committed.
#[test]
fn stage_against_a_failure_and_a_later_ack() {
    check(2, [vec![]], || {
        let fixture = Fixture::new(capacity(2));
        let (_group, mut upstream) = retrying(&fixture);
        let mut stage = stage(&fixture);
        fixture.publish_batch(0..2);

        let fail_and_ack = || {
            fail_next(&mut upstream);
            consume(upstream.try_recv(1).unwrap());
        };
        race(fail_and_ack, || consume_all(&mut stage)).1
    });
}

/// Only the second word rises, because another record still waits. Reading the memory is a data
/// race unless that word orders the handler before the stage.
#[test]
fn stage_against_the_ack_of_a_retry() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(2));
        let (_group, mut upstream) = retrying(&fixture);
        let mut stage = stage(&fixture);
        fixture.publish_batch(0..2);
        upstream.try_recv(2).unwrap().nack("failed").unwrap();
        fixture.advance_clock(BACKOFF);

        let written = Memory::default();
        let batch = upstream.try_recv(1).unwrap();
        let ack = || {
            written.write();
            batch.ack().unwrap();
        };
        let receive = || {
            stage.try_recv(2).map(|batch| {
                written.read();
                assert_eq!(batch.len(), 1);
            })
        };
        race(ack, receive).1.is_ok()
    });
}

#[test]
fn sleeping_stage_against_the_ack_of_a_retry() {
    check(2, [(vec![0], false), (vec![0], true)], || {
        let fixture = Fixture::new(capacity(2));
        let (_group, mut upstream) = retrying(&fixture);
        let mut stage = stage(&fixture);
        fixture.publish_batch(0..2);
        upstream.try_recv(2).unwrap().nack("failed").unwrap();
        fixture.advance_clock(BACKOFF);

        let batch = upstream.try_recv(1).unwrap();
        let (_, ids) = race(|| consume(batch), || consume(stage.recv(2).unwrap()));
        (ids, fixture.sleeps() > 0)
    });
}

/// The stage must learn that the record is withheld no later than that it is committed.
#[test]
fn stage_against_the_dead_letter_of_a_retry() {
    check(2, [0, 1], || {
        let fixture = Fixture::new(capacity(2));
        let (_group, mut upstream) = retrying(&fixture);
        let mut stage = stage(&fixture);
        fixture.publish_batch(0..2);
        upstream.try_recv(2).unwrap().nack("failed").unwrap();
        fixture.advance_clock(BACKOFF);

        let batch = upstream.try_recv(1).unwrap();
        let reject = || batch.nack(Failure::reject("rejected")).unwrap();
        assert_eq!(race(reject, || consume_all(&mut stage)).1, [0_u64; 0]);

        let stats = fixture.topic.find_group("stage").unwrap().stats();
        stats.counters.withheld
    });
}

/// The seek empties the queue and moves the window back, so no record is ever committed.
#[test]
fn stage_against_a_seek_that_empties_the_queue() {
    check(2, [vec![]], || {
        let fixture = Fixture::new(capacity(2));
        let (group, mut upstream) = retrying(&fixture);
        let mut stage = stage(&fixture);
        fixture.publish(0);
        fail_next(&mut upstream);

        let replay = || group.seek_all(StartAt::Earliest).unwrap();
        race(replay, || consume_all(&mut stage)).1
    });
}

#[test]
fn drain_against_the_ack_of_a_retry() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(1));
        let (_group, mut consumer) = retrying(&fixture);
        fixture.publish(0);
        fail_next(&mut consumer);
        fixture.advance_clock(BACKOFF);

        let written = Memory::default();
        let batch = consumer.try_recv(1).unwrap();
        let ack = || {
            written.write();
            batch.ack().unwrap();
        };
        let drain = || {
            fixture.broker.drain(Duration::MAX).unwrap();
            written.read();
        };
        race(ack, drain);
        fixture.sleeps() > 0
    });
}

/// The record must be cloned before the publisher overwrites it, and the clone must wake that.
#[test]
fn blocked_publisher_against_the_copy_of_a_failed_record() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(1));
        let (_group, mut consumer) = retrying(&fixture);
        fixture.publish(0);

        let batch = consumer.try_recv(1).unwrap();
        race(|| batch.nack("failed").unwrap(), || fixture.publish(1));
        let has_slept = fixture.sleeps() > 0;

        for id in 2..5 {
            assert_eq!(consume_all(&mut consumer), [id - 1]);
            fixture.publish(id);
        }
        fixture.advance_clock(BACKOFF);
        assert_eq!(consume_all(&mut consumer), [0, 4]);
        has_slept
    });
}
