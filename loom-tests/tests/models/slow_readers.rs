//! A sweep drops the records around those that a lossy group keeps, or that a reader still borrows.

use ringlog::{Consumer, DeliveryOrder, Group, GroupConfig, Overflow, StartAt, TopicConfig};

use crate::fixture::{Fixture, LEASE, Payload, Producers, consume, consume_all, ids, start_at};
use crate::harness::{check, race, uninterrupted};

fn slots(capacity: usize) -> TopicConfig<Payload> {
    TopicConfig::new().capacity(capacity)
}

fn lossy(fixture: &Fixture, name: &str, policy: Overflow) -> (Group<Payload>, Consumer<Payload>) {
    fixture.consumer_with(name, GroupConfig::latest().overflow(policy))
}

/// The publisher passes record 0 while the member acquires it. The outcome is what the member has
/// received, and what is alive while it still borrows that.
fn publisher_passes_a_record_against_its_acquire(producers: Producers) {
    let mut outcomes = vec![(vec![0], vec![0, 1]), (vec![1], vec![1])];

    // With several producers, record 1 replaces record 0 in the group as soon as it is claimed.
    outcomes.extend((producers == Producers::Multi).then(|| (vec![], vec![1])));

    check(2, outcomes, move || {
        let fixture = Fixture::with_producers(producers, slots(4));
        let (_group, mut consumer) = lossy(&fixture, "display", Overflow::DropOldest(1));
        fixture.publish(0);

        let consumer = &mut consumer;
        let (_, batch) = race(|| fixture.publish(1), move || consumer.try_recv(1).ok());

        let live = fixture.live();
        let received = batch.map_or(Vec::new(), consume);
        assert!(!fixture.live().contains(&0));
        (received, live)
    });
}

#[test]
fn multi_producer_passes_a_record_against_its_acquire() {
    publisher_passes_a_record_against_its_acquire(Producers::Multi);
}

#[test]
fn single_producer_passes_a_record_against_its_acquire() {
    publisher_passes_a_record_against_its_acquire(Producers::Single);
}

/// The acquire makes room for one record. If the group accepts a record, that has not been passed. The
/// outcome is what it receives after record 0, and how many it drops.
#[test]
fn acquire_that_makes_room_against_a_publisher_that_passes() {
    check(2, [(vec![1], 1), (vec![2], 1)], || {
        let fixture = Fixture::new(slots(4));
        let (group, mut consumer) = lossy(&fixture, "display", Overflow::DropNewest(1));
        fixture.publish(0);

        let member = &mut consumer;
        let (_, batch) = race(|| fixture.publish(1), move || member.try_recv(1).unwrap());
        fixture.publish(2);
        assert_eq!(consume(batch), [0]);

        (consume_all(&mut consumer), group.stats().counters.dropped)
    });
}

/// The second ack splits a range, in the list that the sweep may still be reading. A mixture of the old
/// and the new ranges would not have record 2.
#[test]
fn list_of_kept_records_changes_against_a_sweep() {
    check(2, [vec![0, 2]], || {
        let fixture = Fixture::new(slots(8));
        let (_display, mut display) = lossy(&fixture, "display", Overflow::DropOldest(1));
        let (_recorder, mut recorder) = fixture.consumer("recorder");

        let [_first, splitting, _kept, hole, last] = [0, 1, 2, 3, 4].map(|id| {
            fixture.publish(id);
            display.try_recv(1).unwrap().detach()
        });
        hole.ack().unwrap();
        let batch = recorder.try_recv(5).unwrap();

        race(
            || consume(batch),
            || [last, splitting].map(|it| it.ack().unwrap()),
        );
        fixture.live()
    });
}

/// Either the publisher sees that the record is finished, or the member sees that it has been passed.
#[test]
fn ack_against_a_publisher_that_passes_the_borrowed_record() {
    check(2, [vec![2]], || {
        let fixture = Fixture::new(slots(4));
        let (_idle, _idle_member) = lossy(&fixture, "idle", Overflow::DropOldest(1));
        let (_group, mut consumer) = lossy(&fixture, "display", Overflow::DropOldest(1));
        fixture.publish(0);
        let batch = consumer.try_recv(1).unwrap();

        race(|| fixture.publish_batch([1, 2]), || consume(batch));
        fixture.live()
    });
}

/// The record goes from the member's announcement to what its group keeps, and must never be in neither.
#[test]
fn detach_against_a_publisher_that_passes_the_record() {
    check(2, [vec![0, 1]], || {
        let fixture = Fixture::new(slots(4));
        let (_group, mut consumer) = lossy(&fixture, "display", Overflow::DropOldest(1));
        fixture.publish(0);
        let batch = consumer.try_recv(1).unwrap();

        let (_, receipt) = race(|| fixture.publish(1), || batch.detach());
        receipt.release().unwrap();
        consume_all(&mut consumer)
    });
}

/// Returns a topic whose first group keeps the passed record 0. The other group only keeps the start of
/// the log where it is.
fn with_passed_record() -> (Fixture, Group<Payload>, [Consumer<Payload>; 2]) {
    let fixture = Fixture::new(slots(4));
    let (group, consumer) = lossy(&fixture, "display", Overflow::DropOldest(1));
    let (_idle, idle) = lossy(&fixture, "idle", Overflow::DropOldest(1));

    fixture.publish(0);
    (fixture, group, [consumer, idle])
}

/// Reads the group's first unsettled record through a further reader, which does not keep its entry.
fn inspect(group: &Group<Payload>) -> Option<u64> {
    let mut first = None;
    let read = |record: ringlog::Record<'_, Payload>| _ = first.get_or_insert(record.id());

    group.for_each_unacked(read).unwrap();
    first
}

/// Only the rescue protects the reader, because the sweep of the ack goes no further than the last one.
#[test]
fn rescue_against_the_ack_of_a_passed_record() {
    check(2, [Some(0), Some(1)], || {
        let (fixture, group, [mut consumer, _idle]) = with_passed_record();
        let receipt = consumer.try_recv(1).unwrap().detach();
        fixture.publish(1);

        let (first, ()) = race(|| inspect(&group), || receipt.ack().unwrap());
        assert_eq!(fixture.live(), [1]);
        first
    });
}

/// Returns a topic with a shared group, whose first two members keep their entries, and two more.
fn with_four_members() -> (Fixture, Group<Payload>, [Consumer<Payload>; 4]) {
    let fixture = Fixture::new(slots(4));
    let config = start_at(StartAt::Earliest).order(DeliveryOrder::Shared);
    let group = fixture.topic.group("group", config).unwrap();

    let mut members = ["a", "b", "c", "d"].map(|name| group.consumer(name).unwrap());
    for member in &mut members {
        assert!(member.try_recv(1).is_err());
    }
    (fixture, group, members)
}

/// Two readers add entries to the list at once, or one takes over the other's. They are in two groups, so
/// that no lock orders them.
#[test]
fn two_readers_claim_entries() {
    check(2, [vec![0]], || {
        let (fixture, group, _members) = with_four_members();
        let (first, mut first_member) = fixture.consumer("first");
        let (second, mut second_member) = fixture.consumer("second");
        assert!(first_member.try_recv(1).is_err() && second_member.try_recv(1).is_err());
        fixture.publish(0);

        let (first_member, second_member) = (&mut first_member, &mut second_member);
        let (batch, ()) = race(
            move || first_member.try_recv(1).unwrap(),
            move || assert_eq!(second_member.try_recv(1).map(consume).unwrap(), [0]),
        );

        for group in [group, first, second] {
            group.seek(0, StartAt::Latest).unwrap();
        }
        assert_eq!(ids(&batch), [0]);
        fixture.live()
    });
}

/// A sweep meets a new entry, whose owner has yet to announce or to read its record.
#[test]
fn reader_that_adds_an_entry_against_seek() {
    check(2, [vec![], vec![0]], || {
        let (fixture, group, [_a, _b, mut member, _d]) = with_four_members();
        fixture.publish(0);

        let (received, _) = race(
            || member.try_recv(1).map_or(Vec::new(), |batch| ids(&batch)),
            || uninterrupted(|| group.seek(0, StartAt::Latest).unwrap()),
        );
        assert_eq!(fixture.live(), [0_u64; 0]);
        received
    });
}

/// The later record is dropped at once, and the borrowed one by whichever thread is last.
#[test]
fn expired_borrow_ends_against_the_ack_of_later_records() {
    check(2, [vec![]], || {
        let fixture = Fixture::new(slots(4));
        let config = start_at(StartAt::Earliest).order(DeliveryOrder::Shared);
        let (group, mut stalled) = fixture.consumer_with("group", config.lease(LEASE));
        let mut other = group.consumer("other").unwrap();
        fixture.publish_batch([0, 1, 2]);

        let expired = stalled.try_recv(1).unwrap();
        fixture.advance_clock(2 * LEASE);
        for id in [0, 1] {
            assert_eq!(other.try_recv(1).map(consume).unwrap(), [id]);
        }
        assert_eq!(fixture.live(), [0, 2]);

        let last = other.try_recv(1).unwrap();
        race(move || assert_eq!(ids(&expired), [0]), || consume(last));
        fixture.live()
    });
}

/// The member of a lossless group passes the lossy one, whose receipt is acknowledged at the same time.
#[test]
fn recorder_passes_a_display_against_its_ack() {
    check(2, [vec![2]], || {
        let fixture = Fixture::new(slots(4));
        let (_display, mut display) = lossy(&fixture, "display", Overflow::DropOldest(1));
        let (_recorder, mut recorder) = fixture.consumer("recorder");

        fixture.publish(0);
        let receipt = display.try_recv(1).unwrap().detach();
        fixture.publish_batch([1, 2]);
        let batch = recorder.try_recv(3).unwrap();

        race(|| consume(batch), || receipt.ack().unwrap());
        fixture.live()
    });
}

/// A group that joins at the end gets each later record, although the publisher passes the other group.
#[test]
fn join_against_a_publisher_that_passes() {
    check(1, [(0, vec![0, 1]), (1, vec![1]), (2, vec![])], || {
        let fixture = Fixture::new(slots(4));
        let (_idle, _member) = lossy(&fixture, "idle", Overflow::DropOldest(1));

        let (_, group) = race(
            || [0, 1].map(|id| fixture.publish(id)),
            || {
                uninterrupted(|| {
                    fixture
                        .topic
                        .group("new", start_at(StartAt::Latest))
                        .unwrap()
                })
            },
        );

        let start = group.stats().partitions[0].start;
        (start, consume_all(&mut group.consumer("member").unwrap()))
    });
}

/// After the recorder has left, the next publish drops what the display is going to skip.
#[test]
fn recorder_leaves_against_publish() {
    check(2, [vec![2]], || {
        let fixture = Fixture::new(slots(4));
        let (_display, _member) = lossy(&fixture, "display", Overflow::DropOldest(1));
        let recorder = fixture.group("recorder");
        fixture.publish(0);

        race(|| fixture.publish(1), || recorder.delete().unwrap());
        fixture.publish(2);
        fixture.live()
    });
}
