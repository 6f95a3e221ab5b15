//! A `Select` that passes over its idle consumers, against the publishes that end their idleness.

use ringlog::RecvError;
use ringlog::select::Select;

use crate::fixture::{Fixture, capacity, consume};
use crate::harness::{check, race};

/// A lost wake-up makes this deadlock. The second record can wake the consumer while the `Select` is
/// checking it because of the first.
#[test]
fn select_over_an_idle_consumer_against_two_publishes() {
    check(2, [vec![0, 1]], || {
        let fixture = Fixture::new(capacity(2));
        let (_group, mut consumer) = fixture.consumer("group");
        let mut select = Select::new();
        assert!(select.try_ready(&mut [&mut consumer]).is_err());

        let receive = || {
            let receive_one = |_| {
                select.ready(&mut [&mut consumer]).unwrap();
                consume(consumer.try_recv(1).unwrap())
            };
            Vec::from_iter((0..2).flat_map(receive_one))
        };
        let publish = || (0..2).for_each(|id| _ = fixture.publish(id));

        race(receive, publish).0
    });
}

/// The wake-up for the first record is still pending when a receive takes that record, so the `Select`
/// clears it while the second publish can be waking the consumer.
#[test]
fn select_after_a_receive_against_a_publish() {
    check(3, [vec![1]], || {
        let fixture = Fixture::new(capacity(2));
        let (_group, mut consumer) = fixture.consumer("group");
        let mut select = Select::new();
        assert!(select.try_ready(&mut [&mut consumer]).is_err());
        fixture.publish(0);
        consume(consumer.try_recv(1).unwrap());

        let receive = || {
            select.ready(&mut [&mut consumer]).unwrap();
            consume(consumer.try_recv(1).unwrap())
        };
        race(receive, || fixture.publish(1)).0
    });
}

/// No record announces the end, so the `Select` depends on seeing what the wake-up was for.
#[test]
fn select_over_an_idle_consumer_against_the_end_of_the_topic() {
    check(2, [true], || {
        let fixture = Fixture::new(capacity(2));
        let (_group, mut consumer) = fixture.consumer("group");
        let mut select = Select::new();
        assert!(select.try_ready(&mut [&mut consumer]).is_err());

        let (result, ()) = race(
            || select.ready(&mut [&mut consumer]),
            || fixture.topic.finish(),
        );
        result == Err(RecvError::Closed)
    });
}
