//! Under `Unacked` retention, a payload is dropped as soon as every group has committed it and no reader
//! borrows it. `dropping` has the models of a topic without a policy, and of its pages.

use ringlog::config::RetentionPolicy;
use ringlog::{DeliveryOrder, Overflow, StartAt, TopicConfig};

use crate::fixture::{
    Fixture, LEASE, Payload, Producers, capacity, consume, consume_all, ids, start_at,
};
use crate::harness::{check, race, race3, uninterrupted};

fn eager(slots: usize) -> TopicConfig<Payload> {
    capacity(slots).retention(RetentionPolicy::Unacked)
}

#[test]
fn ack_against_publish() {
    check(2, [vec![1], vec![]], || {
        let fixture = Fixture::new(eager(2));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        race(
            || fixture.publish(1),
            || consumer.try_recv(2).map(consume).unwrap(),
        );
        fixture.live()
    });
}

#[test]
fn two_groups_ack() {
    check(2, [vec![]], || {
        let fixture = Fixture::new(eager(1));
        let (_first, mut first) = fixture.consumer("first");
        let (_second, mut second) = fixture.consumer("second");
        fixture.publish(0);
        let (first, second) = (first.try_recv(1).unwrap(), second.try_recv(1).unwrap());
        race(|| consume(first), || consume(second));
        fixture.live()
    });
}

#[test]
fn two_receipts_ack() {
    check(2, [vec![]], || {
        let fixture = Fixture::new(eager(2));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish_batch([0, 1]);
        let [first, second] = [(); 2].map(|()| consumer.try_recv(1).unwrap().detach());
        race(|| first.ack().unwrap(), || second.ack().unwrap());
        fixture.live()
    });
}

#[test]
fn two_publishers_without_groups() {
    check(2, [(0, 1), (1, 0)], || {
        let fixture = Fixture::new(eager(2));
        let offsets = race(|| fixture.publish(0), || fixture.publish(1));
        assert_eq!(fixture.live(), [0_u64; 0]);
        offsets
    });
}

#[test]
fn seek_against_a_borrowing_reader() {
    check(2, [vec![]], || {
        let fixture = Fixture::new(eager(1));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let batch = consumer.try_recv(1).unwrap();
        race(
            move || assert_eq!(ids(&batch), [0]),
            || group.seek(0, StartAt::Latest).unwrap(),
        );
        fixture.live()
    });
}

#[test]
fn seek_against_a_reader_that_begins_to_borrow() {
    check(2, [None, Some(false), Some(true)], || {
        let fixture = Fixture::new(eager(1));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let read = || {
            let batch = consumer.try_recv(1).ok()?;
            assert_eq!(ids(&batch), [0]);
            Some(batch.ack().is_ok())
        };
        let (acked, _) = race(read, || group.seek(0, StartAt::Latest).unwrap());
        assert_eq!(fixture.live(), [0_u64; 0]);
        acked
    });
}

/// Expiry raises the retention start without changing the cursor, so only the hazard
/// protects the reader.
#[test]
fn age_expiry_against_a_reader_that_begins_to_borrow() {
    check(2, [vec![], vec![0]], || {
        let fixture = Fixture::new(eager(1).max_age(LEASE));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let expire = || {
            fixture.advance_clock(2 * LEASE);
            fixture.topic.stats();
        };
        let (ids, ()) = race(|| consumer.try_recv(1).map_or(Vec::new(), consume), expire);
        assert_eq!(fixture.live(), [0_u64; 0]);
        ids
    });
}

/// The reader borrows both records to hash their keys, and then the second one without a release.
#[test]
fn seek_against_a_reader_that_moves_its_hazard() {
    check(2, [0, 1], || {
        let fixture = Fixture::new(eager(2).key_with(Payload::id));
        let config = start_at(StartAt::Earliest).order(DeliveryOrder::Key);
        let (group, mut consumer) = fixture.consumer_with("group", config);
        fixture.publish_batch([0, 1]);
        let (batch, _) = race(
            || consumer.try_recv(1).unwrap(),
            || group.seek(0, StartAt::Offset(1)).unwrap(),
        );
        let offset = batch.offsets().start;
        assert_eq!(ids(&batch), [offset]);
        // The seek may have fenced the batch.
        let _ = batch.release();
        assert_eq!(fixture.live(), [1]);
        offset
    });
}

/// The reader hashes the keys of both records, and then borrows only the first. The publisher takes no
/// lock, so only the end of the announcement orders its drop of the second. The outcome is whether the
/// reader has received record 0.
#[test]
fn overwrite_against_a_reader_that_shortens_its_hazard() {
    check(1, [false, true], || {
        let fixture = Fixture::new(eager(2).overwrite_oldest().key_with(Payload::id));
        let config = start_at(StartAt::Earliest).order(DeliveryOrder::Key);
        let (_group, mut consumer) = fixture.consumer_with("group", config);
        fixture.publish_batch([0, 1]);

        let consumer = &mut consumer;
        let (batch, ()) = race(
            move || consumer.try_recv(1).ok(),
            || fixture.publish_batch([2, 3]),
        );
        batch.is_some_and(|batch| ids(&batch) == [0])
    });
}

/// A group that starts at offset 0 must receive the record, although the publisher found no groups.
fn join_against_publish(producers: Producers) {
    check(2, [(0, vec![0]), (1, vec![])], move || {
        let fixture = Fixture::with_producers(producers, eager(1));
        let (_, group) = race(
            || fixture.publish(0),
            || {
                fixture
                    .topic
                    .group("group", start_at(StartAt::Latest))
                    .unwrap()
            },
        );
        let start = group.stats().partitions[0].start;
        (start, consume_all(&mut group.consumer("first").unwrap()))
    });
}

#[test]
fn join_against_multi_producer() {
    join_against_publish(Producers::Multi);
}

#[test]
fn join_against_single_producer() {
    join_against_publish(Producers::Single);
}

/// The thread that reclaims is neither the one that publishes nor the one that joins.
#[test]
fn join_against_single_producer_and_another_reclaimer() {
    check(2, [(0, vec![0]), (1, vec![])], || {
        let fixture = Fixture::with_producers(Producers::Single, eager(1));
        let (old, mut consumer) = fixture.consumer("old");
        fixture.publish(9);
        let fenced = consumer.try_recv(1).unwrap();
        old.delete().unwrap();
        let (_, group, ()) = race3(
            || fixture.publish(0),
            || {
                uninterrupted(|| {
                    fixture
                        .topic
                        .group("group", start_at(StartAt::Latest))
                        .unwrap()
                })
            },
            || drop(fenced),
        );
        let start = group.stats().partitions[0].start - 1;
        (start, consume_all(&mut group.consumer("first").unwrap()))
    });
}

/// A group that starts at the earliest record either receives it or starts after it.
fn earliest_join_against_publish(producers: Producers) {
    check(2, [(0, vec![0]), (1, vec![])], move || {
        let fixture = Fixture::with_producers(producers, eager(1));
        let (_, group) = race(|| fixture.publish(0), || fixture.group("group"));

        let start = group.stats().partitions[0].start;
        (start, consume_all(&mut group.consumer("first").unwrap()))
    });
}

#[test]
fn earliest_join_against_multi_producer() {
    earliest_join_against_publish(Producers::Multi);
}

#[test]
fn earliest_join_against_single_producer() {
    earliest_join_against_publish(Producers::Single);
}

/// The publisher can begin to remove the record that the new group then retains. A later seek must
/// not skip it.
#[test]
fn seek_after_a_join_against_publish() {
    check(2, [(0, vec![0]), (1, vec![])], || {
        let fixture = Fixture::new(eager(1));
        let (_, group) = race(|| fixture.publish(0), || fixture.group("group"));

        let start = group.stats().partitions[0].start;
        assert_eq!(group.seek(0, StartAt::Earliest).unwrap(), start);
        (start, consume_all(&mut group.consumer("first").unwrap()))
    });
}

/// A seek that returns offset 0 must keep that record, although the last other group acks it.
#[test]
fn backward_seek_against_ack() {
    check(2, [(0, vec![0]), (1, vec![])], || {
        let fixture = Fixture::new(eager(1));
        let (_other, mut other) = fixture.consumer("other");
        fixture.publish(0);
        let group = fixture
            .topic
            .group("group", start_at(StartAt::Latest))
            .unwrap();
        let batch = other.try_recv(1).unwrap();

        let (_, offset) = race(
            || consume(batch),
            || group.seek(0, StartAt::Earliest).unwrap(),
        );
        (offset, consume_all(&mut group.consumer("first").unwrap()))
    });
}

/// A lossy group has kept record 0. A publisher that has not noticed the seek pushes that record out of
/// the ring, but must not remove it. The outcome is the seek's offset, and the records after it.
fn backward_seek_against_a_publish_that_laps(producers: Producers) {
    // The seek waits for a single producer's publish, which therefore pushes out no record of it.
    let mut outcomes = vec![(0, vec![0, 1]), (1, vec![1, 2])];
    outcomes.extend((producers == Producers::Multi).then(|| (0, vec![0, 1, 2])));

    check(1, outcomes, move || {
        let fixture = Fixture::with_producers(producers, eager(2));
        let lossy = start_at(StartAt::Earliest).overflow(Overflow::DropOldest(1));
        fixture.topic.group("lossy", lossy).unwrap();

        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        consume_all(&mut consumer);
        fixture.publish(1);
        consume_all(&mut consumer);

        let seek = || uninterrupted(|| group.seek(0, StartAt::Earliest).unwrap());
        let (_, offset) = race(|| fixture.try_publish(2), seek);
        (offset, consume_all(&mut consumer))
    });
}

#[test]
fn backward_seek_against_a_multi_producer_that_laps() {
    backward_seek_against_a_publish_that_laps(Producers::Multi);
}

#[test]
fn backward_seek_against_a_single_producer_that_laps() {
    backward_seek_against_a_publish_that_laps(Producers::Single);
}

/// The batch of the records 1 and 2 spans two pages, and the publisher drops both payloads unless
/// they are borrowed. The outcome is whether the member has received both.
#[test]
fn batch_on_two_pages_against_overwrite() {
    check(1, [false, true], || {
        let fixture = Fixture::new(eager(2).overwrite_oldest());
        fixture.publish(0);
        let (_group, mut consumer) = fixture.consumer_with("group", start_at(StartAt::Latest));
        fixture.publish_batch([1, 2]);

        let (ids, ()) = race(
            || consumer.try_recv(2).map(consume).unwrap_or_default(),
            || uninterrupted(|| fixture.publish_batch([3, 4])),
        );
        assert!(ids.len() < 2 || ids[1] == ids[0] + 1, "{ids:?}");
        ids == [1, 2]
    });
}

/// The publisher pushes record 0 out of the ring without changing the cursor, while the member announces
/// its borrow. The outcome is whether the member has received that record.
#[test]
fn overwrite_against_a_reader_that_keeps_its_batch() {
    check(2, [false, true], || {
        let fixture = Fixture::new(eager(1).overwrite_oldest());
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);

        let consumer = &mut consumer;
        let (_, batch) = race(|| fixture.publish(1), move || consumer.try_recv(1).ok());
        batch.is_some_and(|batch| ids(&batch) == [0])
    });
}
