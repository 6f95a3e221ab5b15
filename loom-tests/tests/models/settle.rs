//! An ack against the operations that take the fast path away. Either the ack succeeds and counts,
//! or it is fenced and changes nothing.

use ringlog::config::MemberConfig;
use ringlog::error::SettleError;
use ringlog::{Batch, StartAt};

use crate::fixture::{
    Fixture, LEASE, Payload, capacity, consume, consume_all, report_of, run_until_idle, start_at,
};
use crate::harness::{check, race};

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Ack {
    Accepted,
    Fenced,
}
use Ack::{Accepted, Fenced};

fn outcome(result: Result<(), SettleError>) -> Ack {
    result.map_or_else(
        |error| {
            assert_eq!(error, SettleError::Fenced);
            Fenced
        },
        |()| Accepted,
    )
}

fn ack(batch: Batch<'_, Payload>) -> Ack {
    outcome(batch.ack())
}

#[test]
fn ack_against_forward_seek() {
    check(3, [(Accepted, 1, 1), (Fenced, 0, 2)], || {
        let fixture = Fixture::new(capacity(4));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish_batch(0..3);
        let batch = consumer.try_recv(1).unwrap();
        let (ack, _) = race(|| ack(batch), || group.seek(0, StartAt::Offset(2)).unwrap());
        let counters = group.stats().counters;
        assert_eq!(consume_all(&mut consumer), [2]);
        (ack, counters.acked, counters.skipped)
    });
}

/// The seek leaves the committed offset as it is, but must still fence the ack.
#[test]
fn receive_and_ack_against_seek_to_the_same_offset() {
    check(
        3,
        [
            (Accepted, 1, vec![0]),
            (Fenced, 0, vec![0]),
            (Accepted, 0, vec![]),
        ],
        || {
            let fixture = Fixture::new(capacity(1));
            let (group, mut consumer) = fixture.consumer("group");
            fixture.publish(0);
            let (ack, _) = race(
                || ack(consumer.try_recv(1).unwrap()),
                || group.seek(0, StartAt::Offset(0)).unwrap(),
            );
            assert!(group.stats().is_consistent());
            (
                ack,
                group.stats().counters.replayed,
                consume_all(&mut consumer),
            )
        },
    );
}

/// A receipt outlives its permit, so the consumer can recreate the word that its ack expects.
#[test]
fn receipt_ack_against_seek_and_receive_of_the_same_offset() {
    check(3, [(Accepted, 1), (Fenced, 0)], || {
        let fixture = Fixture::new(capacity(1));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let first = consumer.try_recv(1).unwrap().detach();

        let receive_again = || {
            group.seek(0, StartAt::Offset(0)).unwrap();

            // Only the second of these receives can enter the fast path again.
            consumer.try_recv(1).unwrap().ack().unwrap();
            group.seek(0, StartAt::Offset(0)).unwrap();
            consumer.try_recv(1).unwrap().detach()
        };
        let (ack, second) = race(|| outcome(first.ack()), receive_again);

        assert_eq!(group.stats().partitions[0].in_flight, 1);
        second.ack().unwrap();
        (ack, group.stats().counters.acked - 2)
    });
}

/// The consumer stays on the fast path if the ack is first, and otherwise revokes it.
#[test]
fn receipt_ack_against_the_next_receive() {
    check(3, [(Accepted, (1, 2))], || {
        let fixture = Fixture::new(capacity(2));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish_batch(0..2);
        let first = consumer.try_recv(1).unwrap().detach();

        let (ack, second) = race(
            || outcome(first.ack()),
            || consumer.try_recv(1).unwrap().detach(),
        );

        let stats = group.stats();
        assert_eq!(
            (stats.counters.acked, stats.partitions[0].in_flight),
            (1, 1)
        );

        let offsets = second.offsets();
        second.ack().unwrap();
        assert_eq!(group.stats().counters.acked, 2);
        (ack, (offsets.start, offsets.end))
    });
}

/// A second member must not enter the fast path and recreate the word that the ack expects.
#[test]
fn ack_against_seek_and_redelivery_to_another_member() {
    check(2, [Accepted, Fenced], || {
        let fixture = Fixture::new(capacity(1));
        let (group, mut first) = fixture.consumer("group");
        fixture.publish(0);
        let batch = first.try_recv(1).unwrap();
        let mut second = None;
        let (ack, redelivered) = race(
            || ack(batch),
            || {
                group.seek(0, StartAt::Offset(0)).unwrap();
                let config = MemberConfig::new("second").partitions([0]);
                second
                    .insert(group.consumer(config).unwrap())
                    .try_recv(1)
                    .unwrap()
            },
        );
        assert_eq!(group.lag().unwrap(), 1);
        assert_eq!(consume(redelivered), [0]);
        ack
    });
}

fn ack_against_lease_expiry(detach: bool) {
    check(
        3,
        [(Accepted, 0, vec![]), (Fenced, 1, vec![0])],
        move || {
            let fixture = Fixture::new(capacity(1));
            let config = start_at(StartAt::Earliest).lease(LEASE);
            let (group, mut consumer) = fixture.consumer_with("group", config);
            let mut timer = fixture.take_task();
            fixture.publish(0);
            let batch = consumer.try_recv(1).unwrap();
            fixture.advance_clock(2 * LEASE);
            let (ack, ()) = race(
                || {
                    if detach {
                        outcome(batch.detach().ack())
                    } else {
                        ack(batch)
                    }
                },
                || run_until_idle(&mut timer),
            );
            (
                ack,
                group.stats().counters.retried,
                consume_all(&mut consumer),
            )
        },
    );
}

#[test]
fn batch_ack_against_lease_expiry() {
    ack_against_lease_expiry(false);
}

#[test]
fn receipt_ack_against_lease_expiry() {
    ack_against_lease_expiry(true);
}

/// The timer checks an idle cursor while the member acquires. The new lease must neither expire
/// early nor be left without a timer.
#[test]
fn receive_against_lease_check() {
    check(3, [(0, 1)], || {
        let fixture = Fixture::new(capacity(1));
        let config = start_at(StartAt::Earliest).lease(LEASE);
        let (group, mut consumer) = fixture.consumer_with("group", config);
        let mut timer = fixture.take_task();
        fixture.publish(0);
        fixture.advance_clock(2 * LEASE);
        let (batch, ()) = race(
            || consumer.try_recv(1).unwrap(),
            || run_until_idle(&mut timer),
        );
        let early = group.stats().counters.retried;
        fixture.advance_clock(2 * LEASE);
        run_until_idle(&mut timer);
        assert_eq!(ack(batch), Fenced);
        (early, group.stats().counters.retried)
    });
}

/// The new member waits until the old one has settled what it has, so no record is delivered twice.
#[test]
fn receive_and_ack_against_handover() {
    check(2, [(vec![], vec![0]), (vec![0], vec![1])], || {
        let fixture = Fixture::new(capacity(2));
        let (group, mut first) = fixture.consumer("group");
        fixture.publish_batch([0, 1]);
        let mut second = None;
        race(
            || first.try_recv(1).map_or(Vec::new(), consume),
            || {
                let config = MemberConfig::new("second").partitions([0]);
                consume(
                    second
                        .insert(group.consumer(config).unwrap())
                        .recv(1)
                        .unwrap(),
                )
            },
        )
    });
}

#[test]
fn receive_and_ack_against_pause() {
    check(3, [0, 1, 2], || {
        let fixture = Fixture::new(capacity(2));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish_batch([0, 1]);
        let receive = || {
            (0..2)
                .flat_map(|_| consumer.try_recv(1).map(consume))
                .flatten()
                .collect()
        };
        let (early, ()): (Vec<_>, _) = race(receive, || group.pause());
        assert_eq!(consume_all(&mut consumer), [0_u64; 0]);
        assert_eq!(group.stats().counters.acked, early.len() as u64);
        group.resume();
        assert_eq!([early.clone(), consume_all(&mut consumer)].concat(), [0, 1]);
        early.len()
    });
}

#[test]
fn ack_against_delete() {
    check(3, [(Accepted, 1, 0), (Fenced, 0, 1)], || {
        let fixture = Fixture::new(capacity(1));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let batch = consumer.try_recv(1).unwrap();
        let (ack, stats) = race(|| ack(batch), || group.delete().unwrap());
        (ack, stats.counters.acked, stats.unacked)
    });
}

/// A close that does not wait fences nothing, and reports the record as acked or as unacked.
#[test]
fn ack_against_close() {
    check(2, [(1, 0), (0, 1)], || {
        let fixture = Fixture::new(capacity(1));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let batch = consumer.try_recv(1).unwrap();
        let (ack, report) = race(|| ack(batch), || report_of(fixture.broker.close()));
        assert_eq!(ack, Accepted);
        (report.groups[0].counters.acked, report.unacked())
    });
}
