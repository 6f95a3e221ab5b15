//! Dropping finished payloads on a topic without a retention policy, whose publishers take no part
//! while it has a lossless group. `reclaim` has the models of hazards, joins and seeks.

use std::time::Duration;

use ringlog::{Consumer, DeliveryOrder, Error, Receipt, StartAt, TopicConfig};

use crate::fixture::{
    Fixture, Handler, LEASE, Payload, Producers, consume, consume_all, ids, start_at,
};
use crate::harness::{check, explore_if, race, uninterrupted};

fn slots(capacity: usize) -> TopicConfig<Payload> {
    TopicConfig::new()
        .capacity(capacity)
        .block_when_full(Duration::MAX)
}

/// The deletion does not wait for a record that is being published. If its publisher does not see that the
/// group has left, the next one drops it. The outcome is what is alive until then.
fn last_group_leaves_against_publish(producers: Producers) {
    check(2, [vec![], vec![0]], move || {
        let fixture = Fixture::with_producers(producers, slots(4));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(9);
        consume_all(&mut consumer);

        race(|| fixture.publish(0), || group.delete().unwrap());
        let live = fixture.live();

        fixture.publish(1);
        assert_eq!(fixture.live(), [0_u64; 0]);
        live
    });
}

#[test]
fn last_group_leaves_against_multi_producer() {
    last_group_leaves_against_publish(Producers::Multi);
}

#[test]
fn last_group_leaves_against_single_producer() {
    last_group_leaves_against_publish(Producers::Single);
}

/// The seek can pass a record that is claimed but not published, and leaves it to the next batch.
#[test]
fn seek_to_the_end_against_publish() {
    check(2, [(0, vec![0]), (1, vec![]), (1, vec![0])], || {
        let fixture = Fixture::new(slots(2));
        let (group, mut consumer) = fixture.consumer("group");

        let (_, offset) = race(
            || fixture.publish(0),
            || group.seek(0, StartAt::Latest).unwrap(),
        );
        let live = fixture.live();

        fixture.publish(1);
        consume_all(&mut consumer);
        assert_eq!(fixture.live(), [0_u64; 0]);
        (offset, live)
    });
}

/// A group that asks for the earliest record is refused, or gets it.
#[test]
fn earliest_join_against_the_first_member() {
    check(1, [None, Some(vec![0])], || {
        let fixture = Fixture::new(slots(1));
        fixture.publish(0);
        let first = fixture
            .topic
            .group("first", start_at(StartAt::Latest))
            .unwrap();

        let (_consumer, joined) = race(
            || uninterrupted(|| first.consumer("member").unwrap()),
            || fixture.topic.group("second", start_at(StartAt::Earliest)),
        );

        let received = match joined {
            Ok(second) => Some(consume_all(&mut second.consumer("member").unwrap())),
            Err(Error::InvalidConfig { .. }) => None,
            Err(error) => panic!("{error}"),
        };
        assert_eq!(fixture.live(), [0_u64; 0]);
        received
    });
}

/// Returns an overwriting topic with two pages of one slot, and the receipt of its record 0.
fn with_receipt(producers: Producers) -> (Fixture, Consumer<Payload>, Receipt) {
    let fixture = Fixture::with_producers(producers, slots(1).overwrite_oldest());
    let (_group, mut consumer) = fixture.consumer("group");

    fixture.publish(0);
    let receipt = consumer.try_recv(1).unwrap().detach();
    (fixture, consumer, receipt)
}

/// The ack looks for its record while a publisher moves that page to the spares.
fn ack_against_a_page_that_is_replaced(producers: Producers) {
    check(2, [false], move || {
        let (fixture, _consumer, receipt) = with_receipt(producers);

        // This publish installs the page of record 2, in the place of that of record 0.
        race(|| fixture.publish(1), || receipt.ack().unwrap());
        fixture.live().contains(&0)
    });
}

#[test]
fn ack_against_a_page_that_a_multi_producer_replaces() {
    ack_against_a_page_that_is_replaced(Producers::Multi);
}

#[test]
fn ack_against_a_page_that_a_single_producer_replaces() {
    ack_against_a_page_that_is_replaced(Producers::Single);
}

/// The publisher must not write to a slot whose payload the ack is still dropping.
fn ack_against_a_page_that_is_reused(producers: Producers) {
    check(1, [false], move || {
        let (fixture, _consumer, receipt) = with_receipt(producers);
        fixture.publish_batch([1, 2]);

        // The page of record 0 is now the only spare.
        race(|| fixture.publish(3), || receipt.ack().unwrap());
        fixture.live().contains(&0)
    });
}

#[test]
fn ack_against_a_page_that_a_multi_producer_reuses() {
    ack_against_a_page_that_is_reused(Producers::Multi);
}

#[test]
fn ack_against_a_page_that_a_single_producer_reuses() {
    ack_against_a_page_that_is_reused(Producers::Single);
}

/// The reader has been lapped, and still pins the spare page that a publisher inspects. The reader's
/// sweep must find that page meanwhile.
#[test]
fn lapped_borrow_ends_against_a_publisher_that_inspects_its_page() {
    check(2, [false], || {
        let fixture = Fixture::new(slots(1).overwrite_oldest());
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let batch = consumer.try_recv(1).unwrap();
        fixture.publish(1);

        race(|| fixture.publish(2), || assert_eq!(consume(batch), [0]));
        fixture.live().contains(&0)
    });
}

/// While the sweep is at the first spare, the publisher allocates a page, which later becomes the second spare.
#[test]
fn sweep_of_the_spares_against_a_page_that_is_allocated_and_replaced() {
    check(1, [false], || {
        let fixture = Fixture::new(slots(1).overwrite_oldest());
        let mut consumers = ["first", "second", "third"].map(|name| fixture.consumer(name).1);

        // Each of these batches pins the page of one record.
        let mut ids = 0..;
        let [first, second, third] = consumers.each_mut().map(|consumer| {
            fixture.publish(ids.next().unwrap());
            consumer.try_recv(1).unwrap()
        });

        let allocate_and_replace = || {
            fixture.publish(3);
            fixture.publish(4);
            consume(second);
            fixture.publish(5);
            fixture.publish(6)
        };
        race(|| consume(first), || uninterrupted(allocate_and_replace));

        drop(third);
        fixture.live().contains(&0)
    });
}

/// The handler raises its hazard after its first record, and still borrows the second one.
fn handler_in_parts_against_seek(order: DeliveryOrder) {
    check(2, [vec![], vec![0], vec![0, 1]], move || {
        let fixture = Fixture::new(slots(8));
        let mut handler = Handler::new(&fixture, start_at(StartAt::Earliest).order(order));
        fixture.publish_batch([0, 1]);

        let group = handler.group.clone();
        let (handled, _) = race(
            || handler.poll(),
            || uninterrupted(|| group.seek(0, StartAt::Latest).unwrap()),
        );

        handler.handle_all();
        assert_eq!(fixture.live(), [0_u64; 0]);
        handled
    });
}

#[test]
fn handler_in_runs_against_seek() {
    handler_in_parts_against_seek(DeliveryOrder::Partition);
}

#[test]
fn handler_that_reads_ahead_against_seek() {
    handler_in_parts_against_seek(DeliveryOrder::Shared);
}

/// Another group's ack drops the first record while the handler is still busy with its batch.
#[test]
fn handler_in_parts_against_the_ack_of_another_group() {
    check(2, [vec![1]], || {
        let fixture = Fixture::new(slots(8));
        let mut handler = Handler::new(&fixture, start_at(StartAt::Earliest));
        let (_other, mut other) = fixture.consumer("other");
        fixture.publish_batch([0, 1]);
        let receipt = other.try_recv(1).unwrap().detach();

        race(|| handler.poll(), || receipt.ack().unwrap());
        fixture.live()
    });
}

/// One hazard protects the records on both pages.
#[test]
fn batch_on_two_pages_against_seek() {
    check(1, [vec![], vec![1, 2]], || {
        let fixture = Fixture::new(slots(2));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        consume_all(&mut consumer);
        fixture.publish_batch([1, 2]);

        let (received, _) = race(
            || consumer.try_recv(2).map_or(Vec::new(), |batch| ids(&batch)),
            || uninterrupted(|| group.seek(0, StartAt::Latest).unwrap()),
        );
        assert_eq!(fixture.live(), [0_u64; 0]);
        received
    });
}

/// The member reads a record whose lease has expired, while another member finishes it.
#[test]
fn expired_borrow_against_the_ack_of_another_member() {
    check(2, [vec![]], || {
        let fixture = Fixture::new(slots(1));
        let config = start_at(StartAt::Earliest).order(DeliveryOrder::Shared);
        let (group, mut stalled) = fixture.consumer_with("group", config.lease(LEASE));
        let mut other = group.consumer("other").unwrap();
        fixture.publish(0);

        let expired = stalled.try_recv(1).unwrap();
        fixture.advance_clock(2 * LEASE);
        let again = other.try_recv(1).unwrap();

        race(move || assert_eq!(ids(&expired), [0]), || consume(again));
        fixture.live()
    });
}

/// The other publisher can replace the page of record 0 between its claim and its publication.
#[test]
fn publishers_without_groups_lap_each_other() {
    check(1, [vec![]], || {
        let fixture = Fixture::new(slots(1));
        fixture.group("group").delete().unwrap();

        race(
            || fixture.publish(0),
            || uninterrupted(|| fixture.publish_batch([1, 2, 3])),
        );
        fixture.live()
    });
}

/// Record 0 can be published after the other publisher's last sweep has found it missing, and before that
/// sweep has set the flag. The outcome says whether its page was replaced first.
#[test]
fn late_record_against_the_sweep_that_sets_the_flag() {
    check(2, [false, true], || {
        let fixture = Fixture::new(slots(2));
        fixture.group("group").delete().unwrap();

        let overtake = || {
            let first = fixture.publish(1);
            fixture.publish_batch([2, 3, 4]);

            first == 1 && fixture.live().contains(&0)
        };
        let (_, is_late) = race(
            || fixture.publish(0),
            || {
                let is_late = explore_if(uninterrupted(overtake));

                fixture.publish(5);
                is_late
            },
        );

        assert!(fixture.live().is_empty());
        is_late
    });
}

/// The group skips record 0, whose page has been replaced between its claim and its publication.
#[test]
fn group_passes_a_record_that_is_lapped_before_it_is_published() {
    check(1, [vec![]], || {
        let fixture = Fixture::new(slots(1).overwrite_oldest());
        let (group, _consumer) = fixture.consumer("group");

        race(
            || fixture.publish(0),
            || {
                uninterrupted(|| fixture.publish_batch([1, 2, 3]));
                group.seek(0, StartAt::Latest).unwrap()
            },
        );

        // The seek does not wait for the record, so it can be left until the next sweep.
        fixture.publish(4);
        group.seek(0, StartAt::Latest).unwrap();
        fixture.live()
    });
}

/// With two slots on a page, the last publish needs no new one, so only the sweep of the seek can drop record 0.
#[test]
fn next_sweep_drops_a_record_that_was_published_on_a_replaced_page() {
    check(1, [vec![]], || {
        let fixture = Fixture::new(slots(2).overwrite_oldest());
        let (group, _consumer) = fixture.consumer("group");

        race(
            || fixture.publish(0),
            || {
                uninterrupted(|| {
                    fixture.publish_batch([1, 2, 3, 4]);
                    group.seek(0, StartAt::Latest).unwrap()
                })
            },
        );

        fixture.publish(5);
        group.seek(0, StartAt::Latest).unwrap();
        fixture.live()
    });
}

/// The old group can finish the record before the producer has advanced the tail over it. A group that
/// starts at the end must not start at that record.
#[test]
fn latest_join_after_an_ack_that_has_overtaken_a_single_producer() {
    check(1, [(0, vec![0]), (1, vec![])], || {
        let fixture = Fixture::with_producers(Producers::Single, slots(2));
        let (_old, mut old) = fixture.consumer("old");

        let (_, group) = race(
            || fixture.publish(0),
            || {
                uninterrupted(|| consume_all(&mut old));
                fixture
                    .topic
                    .group("new", start_at(StartAt::Latest))
                    .unwrap()
            },
        );

        let start = group.stats().partitions[0].start;
        (start, consume_all(&mut group.consumer("member").unwrap()))
    });
}

/// A member refills its cache of the gating sequences while a group joins. It must not go on using a
/// list without that group.
#[test]
fn member_fills_its_cache_against_a_join() {
    check(1, [vec![1]], || {
        let fixture = Fixture::new(slots(2));
        let (_old, mut old) = fixture.consumer("old");
        fixture.publish(0);
        let batch = old.try_recv(1).unwrap();

        let (_, new) = race(
            || consume(batch),
            || {
                fixture
                    .topic
                    .group("new", start_at(StartAt::Latest))
                    .unwrap()
            },
        );

        fixture.publish(1);
        consume_all(&mut old);
        consume_all(&mut new.consumer("member").unwrap())
    });
}

/// Detaching settles nothing, so only the hazard orders the read before the drop.
#[test]
fn detach_against_seek() {
    check(3, [vec![]], || {
        let fixture = Fixture::new(slots(2));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        let batch = consumer.try_recv(1).unwrap();

        let read_and_detach = move || {
            assert_eq!(ids(&batch), [0]);
            batch.detach()
        };
        let _results = race(|| group.seek(0, StartAt::Latest).unwrap(), read_and_detach);
        fixture.live()
    });
}
