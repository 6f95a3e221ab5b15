//! Page reuse against stale publishers and against readers.

use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use ringlog::config::RetentionPolicy;
use ringlog::{Batch, Consumer, GroupConfig, Overflow, StartAt};

use crate::fixture::{Fixture, Handler, Payload, Producers, capacity, consume, consume_all};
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

/// A publisher is suspended while it installs the first page, and another thread just before it
/// takes that page's record to drop it. A third thread drops the record, and publishes up to the
/// offset `last`. If the publisher then gets that page as its spare, the stale thread must still
/// fail to take the record.
///
/// All schedules would be too many. Loom tries each pair of places at which the two can be
/// suspended, and finishes each with one schedule. The outcome says whether both were overtaken.
fn stale_installer_and_stale_reclaimer(last: u64) {
    check(2, [false, true], move || {
        let fixture = Fixture::new(capacity(1).retention(RetentionPolicy::Unacked));
        let group = fixture.group("group");
        let is_published_at = |offset| fixture.try_publish(offset) == Some(offset);

        let running = AtomicUsize::new(0);
        let enter = |already_running| explore_if(running.fetch_add(1, Relaxed) == already_running);
        let leave = || {
            loom::skip_branch();
            running.fetch_sub(1, Relaxed);
        };

        let install = || {
            enter(0);
            fixture.try_publish(99);
            leave();
        };
        let reclaim = || {
            enter(1);
            explore_if(uninterrupted(|| is_published_at(0)));
            group.delete().unwrap();
            leave();
        };
        let overtake = || {
            loom::skip_branch();
            let has_overtaken = running.load(Relaxed) == 2 && (1..=last).all(is_published_at);

            // Otherwise the publisher would go on to use the page, which would hide a fault.
            if has_overtaken {
                fixture.topic.finish();
            }
            has_overtaken
        };

        let ((), (), has_overtaken) = race3(install, reclaim, overtake);
        has_overtaken
    });
}

/// The ring cycles through three pages, so one of these offsets leaves the first page as the spare.
#[test]
fn stale_installer_and_stale_reclaimer_drop_each_payload_once() {
    (2..=4).for_each(stale_installer_and_stale_reclaimer);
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

/// Returns the settings of a group that publishers can lap. Its readers unpin after each batch.
fn lossy(limit: usize) -> GroupConfig<Payload> {
    GroupConfig::latest().overflow(Overflow::DropOldest(limit))
}

/// A reader has read the first of four slots and unpinned the page. A publisher can be suspended
/// before it publishes the second slot, while `read` pins the page again for the other two. It must
/// not mark the page as complete then. The outcome is the offset of that publisher.
fn second_pin_against_slow_publisher(fixture: &Fixture, mut read: impl FnMut() + Send) -> u64 {
    // The offset 13 needs the second slot again, if the page is reused.
    let overtake = || {
        fixture.publish_batch([2, 3]);
        read();
        let next = fixture.publish(50) + 1;
        fixture.publish_batch(next..16);
    };
    let (slow, ()) = race(|| fixture.publish(99), || uninterrupted(overtake));

    let last = if slow == 1 {
        [12, 13, 14, 15]
    } else {
        [13, 14, 15, 99]
    };
    let mut late = fixture.group("late").consumer("late").unwrap();
    assert_eq!(consume_all(&mut late), last);
    slow
}

#[test]
fn consumer_that_pins_a_page_twice_against_its_reuse() {
    check(1, [1, 16], || {
        let fixture = Fixture::new(capacity(4));
        let (_group, mut consumer) = fixture.consumer_with("group", lossy(2));
        fixture.publish(0);
        assert_eq!(consume_all(&mut consumer), [0]);

        second_pin_against_slow_publisher(&fixture, || {
            assert_eq!(consume_all(&mut consumer), [2, 3]);
        })
    });
}

/// The handler reads ahead from the last slot, which says nothing about the earlier ones.
#[test]
fn handler_that_pins_a_page_twice_against_its_reuse() {
    check(1, [1, 16], || {
        let fixture = Fixture::new(capacity(4));
        let mut handler = Handler::new(&fixture, lossy(2));
        fixture.publish(0);
        assert_eq!(handler.handle_all(), [0]);

        second_pin_against_slow_publisher(&fixture, || {
            assert_eq!(handler.handle_all(), [2, 3]);
        })
    });
}

/// What the reader has seen of the next page says nothing about the page that it returns to.
#[test]
fn consumer_that_returns_to_a_page_against_its_reuse() {
    check(1, [1, 16], || {
        let fixture = Fixture::new(capacity(4));
        let (group, mut consumer) = fixture.consumer_with("group", lossy(2));
        fixture.publish(0);
        assert_eq!(consume_all(&mut consumer), [0]);

        second_pin_against_slow_publisher(&fixture, || {
            assert_eq!(consume_all(&mut consumer), [2, 3]);
            let offset = fixture.publish(4);
            assert_eq!(consume_all(&mut consumer), [4]);

            group.seek(0, StartAt::Offset(offset - 1)).unwrap();
            assert_eq!(consume_all(&mut consumer), [3, 4]);
        })
    });
}

fn lossy_consumers(fixture: &Fixture) -> [Consumer<Payload>; 2] {
    ["first", "second"].map(|name| fixture.consumer_with(name, lossy(1)).1)
}

/// Lets `consumers` borrow the records 0 and 2, and publishes up to `end`. With pages of two slots,
/// the two pinned spares leave the ring with one filled page too many.
fn stall<'a>(
    fixture: &Fixture,
    [first, second]: &'a mut [Consumer<Payload>; 2],
    end: u64,
) -> [Batch<'a, Payload>; 2] {
    fixture.publish(0);
    let first = first.try_recv(1).unwrap();

    fixture.publish_batch([1, 2]);
    let second = second.try_recv(1).unwrap();

    (3..end).for_each(|id| _ = fixture.publish(id));
    [first, second]
}

/// The publish reuses the page of record 0, and empties one more spare. That is the page of record
/// 2 if its reader has unpinned it, and otherwise the page of record 6. The outcome is the payloads
/// that remain on those two.
fn emptying_against_unpin(producers: Producers) {
    // The publish of this record installs the page of offset 12.
    let last = 11;

    check(2, [vec![2, 3], vec![6, 7]], move || {
        let fixture = Fixture::with_producers(producers, capacity(2));
        let mut consumers = lossy_consumers(&fixture);
        let [first, second] = stall(&fixture, &mut consumers, last);
        assert_eq!(consume(first), [0]);

        let (ids, _) = race(|| consume(second), || fixture.publish(last));
        assert_eq!(ids, [2]);

        let mut live = fixture.live();
        live.retain(|id| (2..8).contains(id));
        live
    });
}

#[test]
fn multi_producer_empties_a_spare_against_unpin() {
    emptying_against_unpin(Producers::Multi);
}

#[test]
fn single_producer_empties_a_spare_against_unpin() {
    emptying_against_unpin(Producers::Single);
}

/// A publisher can be suspended after it has claimed offset 12, until its page is a surplus spare.
/// That page must keep its values for now, and a spare is emptied only after the publish. The
/// outcome is the number of payloads when that publisher has finished, if it has had that offset.
#[test]
fn emptying_a_spare_against_slow_publisher() {
    check(1, [None, Some(12)], || {
        let fixture = Fixture::new(capacity(2));
        let mut consumers = lossy_consumers(&fixture);
        let _batches = stall(&fixture, &mut consumers, 12);

        let overtake = || (13..21).for_each(|id| _ = fixture.publish(id));
        let (slow, ()) = race(|| fixture.publish(99), || uninterrupted(overtake));
        let payloads = fixture.live().len();

        // Two filled pages are pinned, two are in the page table, and one is the next spare.
        (21..30).for_each(|id| _ = fixture.publish(id));
        assert_eq!(fixture.live().len(), 10);
        (slow == 12).then_some(payloads)
    });
}
