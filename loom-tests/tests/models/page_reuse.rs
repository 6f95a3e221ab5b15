//! Page reuse against stale publishers and against readers.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use ringlog::config::RetentionPolicy;

use crate::fixture::{Fixture, Producers, capacity, consume, consume_all};
use crate::harness::{check, explore_if, race, race3, uninterrupted};

/// Asserts that a new group receives the record that was published last.
fn assert_last_record(fixture: &Fixture, id: u64) {
    let mut consumer = fixture.group("late").consumer("late").unwrap();
    assert_eq!(consume_all(&mut consumer), [id]);
}

/// One publisher can be suspended anywhere while another takes the log from `start` to `end`.
fn stale_publisher(start: u64, end: u64) {
    check(1, start..=end, move || {
        let fixture = Fixture::new(capacity(1));
        fixture.publish_batch(0..start);
        let (stale, mut offsets) = race(
            || fixture.publish(99),
            || {
                (start..end)
                    .map(|id| fixture.publish(id))
                    .collect::<Vec<_>>()
            },
        );
        offsets.insert((stale - start) as usize, stale);
        assert_eq!(offsets, Vec::from_iter(start..=end));
        assert_last_record(&fixture, if stale == end { 99 } else { end - 1 });
        stale
    });
}

#[test]
fn stale_publisher_against_page_reuse() {
    stale_publisher(0, 4);
}

/// Offset 6 puts the first page back in the entry that it started in.
#[test]
fn stale_publisher_against_a_page_that_returns_to_its_entry() {
    stale_publisher(2, 7);
}

/// A publisher can be suspended with only the first slot of its batch unpublished. The page must
/// not be reused then, even though its last slot is published.
#[test]
fn stale_batch_against_page_reuse() {
    check(1, [false, true], || {
        let fixture = Fixture::new(capacity(2));
        race(
            || fixture.publish_batch([98, 99]),
            || fixture.publish_batch(0..6),
        );
        let mut consumer = fixture.group("late").consumer("late").unwrap();
        let last = consume_all(&mut consumer);
        assert!(last == [4, 5] || last == [98, 99], "{last:?}");
        last == [4, 5]
    });
}

/// The page must not be reused either if only its first slot is published.
#[test]
fn stale_publisher_in_the_last_slot_against_page_reuse() {
    check(1, [vec![5, 6], vec![99, 6], vec![6, 99]], || {
        let fixture = Fixture::new(capacity(2));
        fixture.publish(0);
        race(|| fixture.publish(99), || fixture.publish_batch(1..7));
        consume_all(&mut fixture.group("late").consumer("late").unwrap())
    });
}

/// The pinned page stays a spare, so the list of spares grows while both publishers use it.
#[test]
fn two_publishers_share_a_growing_list_of_spares() {
    check(2, [3, 4, 5], || {
        let fixture = Fixture::new(capacity(1).overwrite_oldest());
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let batch = consumer.try_recv(1).unwrap();
        fixture.publish_batch([1, 2]);
        let (offset, ()) = race(|| fixture.publish(99), || fixture.publish_batch([3, 4]));
        assert_eq!(consume(batch), [0]);
        assert_last_record(&fixture, if offset == 5 { 99 } else { 4 });
        offset
    });
}

/// Version 0.1 dropped a payload twice here. One publisher is suspended while it installs a page,
/// a second one while it reclaims, and a third one publishes until that page is retired.
///
/// All schedules would be too many, so loom explores only those in which the third publisher finds
/// both others suspended and one offset claimed. The outcome says whether it did.
#[test]
fn stale_installer_and_stale_reclaimer_drop_each_payload_once() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(1).retention(RetentionPolicy::Unacked));
        let (running, overtaken) = (AtomicUsize::new(0), AtomicBool::new(false));
        let publish = |id, already_running| {
            explore_if(running.fetch_add(1, Relaxed) == already_running);
            let offset = fixture.publish(id);
            explore_if(overtaken.load(Relaxed));
            running.fetch_sub(1, Relaxed);
            offset
        };
        let overtake = || {
            let are_suspended = explore_if(running.load(Relaxed) == 2);
            let offsets = uninterrupted(|| [fixture.publish(0), fixture.publish(1)]);
            overtaken.store(explore_if(are_suspended && offsets == [1, 2]), Relaxed);
            offsets
        };
        let (a, b, [c, d]) = race3(|| publish(98, 0), || publish(99, 1), overtake);
        assert_eq!(BTreeSet::from([a, b, c, d]), BTreeSet::from([0, 1, 2, 3]));
        overtaken.into_inner()
    });
}

fn reader_against_overwrite(producers: Producers) {
    // Only with multiple producers can the one retained offset be claimed but not yet published.
    let empty = (producers == Producers::Multi).then_some(None);
    check(2, (0..4).map(Some).chain(empty), move || {
        let fixture = Fixture::with_producers(producers, capacity(1).overwrite_oldest());
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let read = || {
            let batch = consumer.try_recv(1).ok()?;
            let offset = batch.offsets().start;
            assert_eq!(consume(batch), [offset]);
            Some(offset)
        };
        // After each of these, a single producer installs the page of the next record.
        let (offset, _) = race(read, || [1, 2, 3].map(|id| fixture.publish(id)));
        assert_eq!(
            consume_all(&mut consumer),
            Vec::from_iter((offset != Some(3)).then_some(3))
        );
        let counters = group.stats().counters;
        assert_eq!(counters.acked + counters.skipped, 4);
        offset
    });
}

#[test]
fn reader_against_multi_producer_overwrite() {
    reader_against_overwrite(Producers::Multi);
}

#[test]
fn reader_against_single_producer_overwrite() {
    reader_against_overwrite(Producers::Single);
}

/// The reader leaves its page for a later one. The publisher reuses the page, and so drops the
/// first payload, only if it is no longer pinned.
#[test]
fn unpin_against_page_reuse() {
    check(2, [false, true], || {
        let fixture = Fixture::new(capacity(1).overwrite_oldest());
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let read = || {
            for _ in 0..2 {
                let Ok(batch) = consumer.try_recv(1) else {
                    continue;
                };
                let offset = batch.offsets().start;
                assert_eq!(consume(batch), [offset]);
            }
        };
        race(read, || fixture.publish_batch(1..4));
        fixture.live().contains(&0)
    });
}

/// A publisher can be suspended before it publishes `start`, while a reader passes over that slot
/// and reads the other one on the page. The reader must not mark the page as complete then.
///
/// The page has the offsets 6 and 7, and still has the mark from when it had 0 and 1.
fn mark_against_slow_publisher(start: u64) {
    check(1, [start, start + 6], move || {
        let fixture = Fixture::new(capacity(2).overwrite_oldest());
        let (_group, mut consumer) = fixture.consumer("group");
        for id in 0..start {
            fixture.publish(id);
            assert_eq!(consume_all(&mut consumer), [id]);
        }

        // The last of these records needs the same slot, if the page is reused.
        let overtake = || {
            fixture.publish_batch([10, 11]);
            assert_eq!(consume_all(&mut consumer), [10, 11]);
            fixture.publish_batch(12..16);
        };
        let (slow, ()) = race(|| fixture.publish(99), || uninterrupted(overtake));

        let last = if slow == start { [14, 15] } else { [15, 99] };
        assert_eq!(consume_all(&mut consumer), last);
        slow
    });
}

#[test]
fn mark_against_slow_publisher_in_the_first_slot() {
    mark_against_slow_publisher(6);
}

#[test]
fn mark_against_slow_publisher_in_the_last_slot() {
    mark_against_slow_publisher(7);
}

/// A publisher that finds the mark loads none of the slots, so only the unpin orders its writes
/// after the reader's accesses. This fails without the `Release` in `PinnedPage::drop`. The outcome
/// is whether the first page has been reused.
#[test]
fn mark_against_page_reuse() {
    check(1, [false, true], || {
        let fixture = Fixture::new(capacity(2).overwrite_oldest());
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish_batch([0, 1]);

        let read = || {
            let batch = consumer.try_recv(2);

            // Retiring a page also acquires the earlier unpins, so it must precede this reader's.
            fixture.publish_batch(2..6);
            let _ = batch.map(consume);

            // The reader marks the page when it moves to a later one.
            let _ = consumer.try_recv(1).map(consume);
        };
        race(read, || fixture.publish(99));

        !fixture.live().contains(&0)
    });
}
