//! Reading stats against the fast path, which they do not revoke.

use ringlog::{Group, StartAt};

use crate::fixture::{Fixture, Payload, capacity, consume, consume_all};
use crate::harness::{check, race};

/// Returns the number of acknowledged records and the number of records in flight.
fn progress(group: &Group<Payload>) -> (u64, u64) {
    let stats = group.stats();
    assert!(stats.is_consistent());
    (stats.counters.acked, stats.partitions[0].in_flight)
}

#[test]
fn stats_against_two_batches() {
    check(3, [(0, 0), (0, 1), (1, 0), (1, 1), (2, 0)], || {
        let fixture = Fixture::new(capacity(2));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish_batch([0, 1]);
        race(
            || progress(&group),
            || [(); 2].map(|()| consume(consumer.try_recv(1).unwrap())),
        )
        .0
    });
}

/// The cursor still stores the end of a longer batch from before the seek.
#[test]
fn stats_against_a_shorter_batch_after_a_seek() {
    check(3, [(2, 0), (2, 1)], || {
        let fixture = Fixture::new(capacity(2));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish_batch([0, 1]);
        consume_all(&mut consumer);
        group.seek(0, StartAt::Earliest).unwrap();
        // A new consumer enters the fast path with its first receive.
        drop(consumer);
        let mut consumer = group.consumer("second").unwrap();
        race(|| progress(&group), || consumer.try_recv(1).unwrap()).0
    });
}

#[test]
fn stats_against_publish_and_ack() {
    check(2, [(0, 0), (0, 1), (1, 0)], || {
        let fixture = Fixture::new(capacity(1));
        let (group, mut consumer) = fixture.consumer("group");
        let publish_and_ack = || {
            fixture.publish(0);
            consume_all(&mut consumer);
        };
        race(|| progress(&group), publish_and_ack).0
    });
}
