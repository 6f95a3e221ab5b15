//! Groups with an overflow policy against publishers. Loom reports a lost wake-up as a deadlock.

use std::time::Duration;

use ringlog::Overflow::{self, Block, DropNewest, DropOldest};
use ringlog::config::RetentionPolicy;
use ringlog::{Group, GroupConfig};

use crate::fixture::{Fixture, Payload, Producers, capacity, consume, consume_all};
use crate::harness::{check, race, race3, uninterrupted};

fn config(overflow: Overflow) -> GroupConfig<Payload> {
    GroupConfig::latest().overflow(overflow)
}

/// Returns the number of dropped records of a group that has nothing left to deliver.
fn dropped(group: &Group<Payload>) -> u64 {
    let stats = group.stats();
    assert!(stats.is_consistent() && stats.unacked == 0, "{stats:?}");
    stats.counters.dropped
}

/// The batch stays in flight, so only the acquire can wake the publisher.
fn blocked_publisher_against_acquire(producers: Producers) {
    check(3, [(1, None)], move || {
        let fixture = Fixture::with_producers(producers, capacity(4));
        let (_group, mut consumer) = fixture.consumer_with("group", config(Block(1)));
        fixture.publish(0);
        let consumer = &mut consumer;
        let (offset, _batch) = race(|| fixture.publish(1), move || consumer.try_recv(1).unwrap());
        (offset, fixture.try_publish(2))
    });
}

#[test]
fn blocked_multi_producer_against_acquire() {
    blocked_publisher_against_acquire(Producers::Multi);
}

#[test]
fn blocked_single_producer_against_acquire() {
    blocked_publisher_against_acquire(Producers::Single);
}

#[test]
fn two_publishers_compete_for_the_slot_that_an_acquire_frees() {
    check(1, [(None, None), (Some(1), None), (None, Some(1))], || {
        let fixture = Fixture::new(capacity(4));
        let (_group, mut consumer) = fixture.consumer_with("group", config(Block(1)));
        fixture.publish(0);
        let acquire = || uninterrupted(|| consume(consumer.try_recv(1).unwrap()));

        // The publishers are alike, so the one preemption need only be tried in the first.
        let (first, second, _) = race3(
            || fixture.try_publish(1),
            || uninterrupted(|| fixture.try_publish(2)),
            acquire,
        );
        (first, second)
    });
}

/// A limit that the publisher computed before the join must not stay in use after it.
fn publisher_against_join(producers: Producers) {
    check(2, [(0, 1), (1, 1)], move || {
        let fixture = Fixture::with_producers(producers, capacity(4));
        let join = || fixture.topic.group("group", config(Block(1))).unwrap();
        let (_, group) = race(|| fixture.publish(0), join);
        (1..4).for_each(|id| _ = fixture.try_publish(id));
        let stats = group.stats();
        (stats.partitions[0].start, stats.queued)
    });
}

#[test]
fn multi_producer_against_the_join_of_a_blocking_group() {
    publisher_against_join(Producers::Multi);
}

#[test]
fn single_producer_against_the_join_of_a_blocking_group() {
    publisher_against_join(Producers::Single);
}

/// The member never runs, so only `unsubscribe` can wake the publisher.
#[test]
fn blocked_publisher_against_unsubscribe() {
    check(2, [(1, 1)], || {
        let fixture = Fixture::new(capacity(4));
        let subscription = fixture
            .topic
            .subscribe_with_config(config(Block(1)), |_| Ok(()))
            .unwrap();
        let _task = fixture.take_task();
        fixture.publish(0);
        let unsubscribe = || subscription.unsubscribe(Duration::ZERO).unwrap_err();
        (
            race(|| fixture.publish(1), unsubscribe).0,
            subscription.stats().unacked,
        )
    });
}

#[test]
fn drop_oldest_delivers_or_counts_the_record_that_a_publish_pushes_out() {
    check(2, [(vec![0, 1], 0), (vec![1], 1)], || {
        let fixture = Fixture::new(capacity(2));
        let (group, mut consumer) = fixture.consumer_with("group", config(DropOldest(1)));
        fixture.publish(0);
        let (_, mut ids) = race(
            || fixture.publish(1),
            || consumer.try_recv(1).map_or(vec![], consume),
        );
        ids.extend(consume_all(&mut consumer));
        (ids, dropped(&group))
    });
}

/// Returns a full topic whose next publish overwrites record 0, which the group has accepted.
fn about_to_overwrite(producers: Producers) -> (Fixture, Group<Payload>) {
    let fixture = Fixture::with_producers(producers, capacity(2));
    let group = fixture.topic.group("group", config(DropNewest(1))).unwrap();
    fixture.publish_batch(0..2);
    (fixture, group)
}

/// Record 2 is accepted if the consumer takes record 0 first. Otherwise it is dropped.
fn copy_against_consumer(producers: Producers) {
    check(2, [(vec![0], 2), (vec![0, 2], 1)], move || {
        let (fixture, group) = about_to_overwrite(producers);
        let mut consumer = group.consumer("member").unwrap();
        let publish = || fixture.try_publish(2).unwrap();
        let (_, mut ids) = race(publish, || consume(consumer.try_recv(1).unwrap()));
        ids.extend(consume_all(&mut consumer));
        (ids, dropped(&group))
    });
}

#[test]
fn multi_producer_copies_against_consumer() {
    copy_against_consumer(Producers::Multi);
}

#[test]
fn single_producer_copies_against_consumer() {
    copy_against_consumer(Producers::Single);
}

/// The consumer starts with a record that is in the ring, and may find it only as a copy.
#[test]
fn lapping_publisher_against_consumer() {
    check(2, [(vec![0], 5), (vec![0, 2], 4), (vec![0, 4], 4)], || {
        let (fixture, group) = about_to_overwrite(Producers::Multi);
        let mut consumer = group.consumer("member").unwrap();
        let lap = || [2..4, 4..6].map(|ids| fixture.publish_batch(ids));
        let (_, mut ids) = race(lap, || consume(consumer.try_recv(1).unwrap()));
        ids.extend(consume_all(&mut consumer));
        (ids, dropped(&group))
    });
}

#[test]
fn two_publishers_copy_against_consumer() {
    check(0, [(vec![0], 3), (vec![0, 2], 2), (vec![0, 3], 2)], || {
        let (fixture, group) = about_to_overwrite(Producers::Multi);
        let mut consumer = group.consumer("member").unwrap();
        let (.., mut ids) = race3(
            || fixture.try_publish(2).unwrap(),
            || fixture.try_publish(3).unwrap(),
            || consume(consumer.try_recv(1).unwrap()),
        );
        ids.extend(consume_all(&mut consumer));
        (ids, dropped(&group))
    });
}

/// One publisher can copy record 1 and be suspended, while another replaces the page of that record.
/// Only the gating sequence then makes the copy visible.
#[test]
fn copy_against_another_publisher_that_overwrites_the_record() {
    check(1, [1], || {
        // The group starts in the middle of a page, so one advance lets offset 4 replace that page.
        let fixture = Fixture::new(capacity(2));
        fixture.publish(0);
        let group = fixture.topic.group("group", config(DropNewest(1))).unwrap();
        let mut consumer = group.consumer("member").unwrap();
        fixture.publish_batch(1..3);

        // One actor both overwrites and reads, which needs far fewer executions than two.
        let overwrite_and_read = || {
            uninterrupted(|| [4, 5].map(|id| fixture.try_publish(id).unwrap()));
            let batch = consumer.try_recv(1).expect("record 1 is lost");
            uninterrupted(|| consume(batch)[0])
        };
        race(|| fixture.try_publish(3).unwrap(), overwrite_and_read).1
    });
}

/// Eager reclamation takes record 0 away as soon as record 2 is published.
#[test]
fn eager_reclamation_of_a_copied_record_against_consumer() {
    check(2, [(vec![0], 2), (vec![0, 2], 1)], || {
        let fixture = Fixture::new(capacity(2).retention(RetentionPolicy::Unacked));
        let group = fixture.topic.group("group", config(DropNewest(1))).unwrap();
        fixture.publish_batch(0..2);
        let mut consumer = group.consumer("member").unwrap();
        let publish = || fixture.try_publish(2).unwrap();
        let (_, mut ids) = race(publish, || consume(consumer.try_recv(1).unwrap()));
        ids.extend(consume_all(&mut consumer));
        (ids, dropped(&group))
    });
}

#[test]
fn copy_against_group_deletion() {
    check(2, [2], || {
        let (fixture, group) = about_to_overwrite(Producers::Multi);
        race(
            || fixture.try_publish(2).unwrap(),
            || group.delete().unwrap(),
        )
        .0
    });
}
