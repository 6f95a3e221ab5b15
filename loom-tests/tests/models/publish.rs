//! Publishing against receiving, and against other publishers.

use ringlog::{DeliveryOrder, GroupConfig, StartAt, TopicConfig};

use crate::fixture::{Fixture, Producers, capacity, consume, consume_all};
use crate::harness::{check, race, race3, uninterrupted};

fn publish_against_receive(producers: Producers) {
    check(3, [0, 1, 2], move || {
        let fixture = Fixture::with_producers(producers, capacity(2));
        let (_group, mut consumer) = fixture.consumer("group");
        let (offsets, early) = race(
            || [fixture.publish(0), fixture.publish(1)],
            || consume_all(&mut consumer),
        );
        assert_eq!(offsets, [0, 1]);
        assert_eq!([early.clone(), consume_all(&mut consumer)].concat(), [0, 1]);
        early.len()
    });
}

#[test]
fn multi_producer_against_receive() {
    publish_against_receive(Producers::Multi);
}

#[test]
fn single_producer_against_receive() {
    publish_against_receive(Producers::Single);
}

/// A reader executes a fence on the fast path, and before it borrows a payload that has a destructor.
/// This one does neither, so only its load of the page's count orders the read after the write.
#[test]
fn single_producer_against_a_receive_without_a_fence() {
    check(2, [None, Some(7)], || {
        let fixture = Fixture::new(capacity(1));
        let config = TopicConfig::<u64>::new().capacity(2);
        let (topic, mut producer) = fixture.broker.create_single_producer("t", config).unwrap();
        let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
        let mut consumer = topic.group("group", config).unwrap().consumer("a").unwrap();

        // With this record, the producer installs the page and the consumer pins it.
        producer.publish(0).unwrap();
        consumer.try_recv(1).unwrap().ack().unwrap();

        let receive = || {
            let batch = consumer.try_recv(1).ok()?;
            let value = *batch.iter().next()?;
            batch.ack().unwrap();
            Some(value)
        };
        race(|| producer.publish(7).unwrap(), receive).1
    });
}

/// The batch starts in the middle of one page and ends on the next.
fn batch_against_receive(producers: Producers) {
    check(2, [0, 1, 2], move || {
        let fixture = Fixture::with_producers(producers, capacity(2));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        consume_all(&mut consumer);
        let ((), early) = race(
            || fixture.publish_batch([1, 2]),
            || consume_all(&mut consumer),
        );
        assert_eq!([early.clone(), consume_all(&mut consumer)].concat(), [1, 2]);
        early.len()
    });
}

#[test]
fn multi_producer_batch_against_receive() {
    batch_against_receive(Producers::Multi);
}

#[test]
fn single_producer_batch_against_receive() {
    batch_against_receive(Producers::Single);
}

/// The first slot announces the whole batch, so a reader sees all of it or nothing.
fn batch_on_one_page_against_receive(producers: Producers) {
    check(2, [vec![], vec![0, 1, 2]], move || {
        let fixture = Fixture::with_producers(producers, capacity(4));
        let (_group, mut consumer) = fixture.consumer("group");
        let receive = || consumer.try_recv(4).map_or(Vec::new(), consume);
        race(|| fixture.publish_batch([0, 1, 2]), receive).1
    });
}

#[test]
fn multi_producer_batch_on_one_page_against_receive() {
    batch_on_one_page_against_receive(Producers::Multi);
}

#[test]
fn single_producer_batch_on_one_page_against_receive() {
    batch_on_one_page_against_receive(Producers::Single);
}

/// A reader that starts within a batch never loads the first slot, and relies on the others.
#[test]
fn batch_against_a_reader_that_starts_within_it() {
    check(
        2,
        [None, Some(vec![]), Some(vec![1]), Some(vec![1, 2])],
        || {
            let fixture = Fixture::new(capacity(4));
            let (group, mut consumer) = fixture.consumer("group");
            let receive = || {
                let is_claimed = group.seek(0, StartAt::Offset(1)).unwrap() == 1;
                is_claimed.then(|| consumer.try_recv(4).map_or(Vec::new(), consume))
            };
            race(|| fixture.publish_batch([0, 1, 2]), receive).1
        },
    );
}

#[test]
fn two_publishers_against_receive() {
    let outcomes = [0, 1, 2]
        .into_iter()
        .flat_map(|early| [(early, [0, 1]), (early, [1, 0])]);
    check(
        1,
        outcomes.map(|(early, ids)| (early, ids.to_vec())),
        || {
            let fixture = Fixture::new(capacity(2));
            let (_group, mut consumer) = fixture.consumer("group");
            let (first, second, mut ids) = race3(
                || fixture.publish(0),
                || fixture.publish(1),
                || consumer.try_recv(2).map_or(Vec::new(), consume),
            );
            let early = ids.len();
            ids.extend(consume_all(&mut consumer));
            assert_eq!([ids[first as usize], ids[second as usize]], [0, 1]);
            (early, ids)
        },
    );
}

#[test]
fn batch_against_publish_keeps_its_order() {
    check(2, [vec![0, 1, 9], vec![9, 0, 1]], || {
        let fixture = Fixture::new(capacity(4));
        let (_group, mut consumer) = fixture.consumer("group");
        race(|| fixture.publish_batch([0, 1]), || fixture.publish(9));
        consume_all(&mut consumer)
    });
}

#[test]
fn two_publishers_compete_for_the_last_slot() {
    check(3, [(Some(0), None), (None, Some(0))], || {
        let fixture = Fixture::new(capacity(1));
        let _group = fixture.group("group");
        race(|| fixture.try_publish(0), || fixture.try_publish(1))
    });
}

#[test]
fn single_producer_end_implies_a_readable_record() {
    check(2, [(0, false), (0, true), (1, true)], || {
        let fixture = Fixture::with_producers(Producers::Single, capacity(1));
        let (group, mut consumer) = fixture.consumer("group");
        race(
            || fixture.publish(0),
            || {
                (
                    group.lag().unwrap(),
                    consumer.try_recv(1).map(consume).is_ok(),
                )
            },
        )
        .1
    });
}

/// The second publish stores the same end twice more: to set the busy flag, and to clear it at the
/// cached claim limit. Reading either store must make the first record readable.
#[test]
fn single_producer_end_implies_a_readable_record_during_the_next_publish() {
    check(2, [(false, false), (false, true), (true, true)], || {
        let fixture = Fixture::with_producers(Producers::Single, capacity(3));
        let (group, mut consumer) = fixture.consumer("group");
        for id in 0..2 {
            fixture.publish(id);
            consume(consumer.try_recv(1).unwrap());
        }
        let publish = || (fixture.publish(2), fixture.publish(3));
        race(publish, || {
            (
                group.lag().unwrap() > 0,
                consumer.try_recv(1).map(consume).is_ok(),
            )
        })
        .1
    });
}

/// The join can invalidate the claim limit after the slot has been filled.
#[test]
fn reserve_against_join_and_receive() {
    check(2, [None, Some(7)], || {
        let fixture = Fixture::new(capacity(1));
        let config = TopicConfig::<u64>::new().capacity(4).factory(|| 0);
        let (topic, mut producer) = fixture.broker.create_single_producer("t", config).unwrap();
        producer.publish(0).unwrap();

        let receive = || {
            let mut consumer = topic
                .consumer(GroupConfig::new(StartAt::Offset(1)))
                .unwrap();
            let batch = consumer.try_recv(1).ok()?;
            let value = *batch.iter().next()?;
            batch.ack().unwrap();
            Some(value)
        };
        let publish = || {
            let mut slot = producer.reserve().unwrap();
            *slot = 7;
            slot.publish().unwrap()
        };

        let (position, value) = race(publish, receive);
        assert_eq!(position.offset, 1);
        value
    });
}

/// The batch crosses the end of a page, and the join can invalidate the claim limit between its two
/// parts. The outcome is what the first receive finds.
#[test]
fn reserve_batch_against_join_and_receive() {
    check(2, [vec![], vec![7], vec![7, 8]], || {
        let fixture = Fixture::new(capacity(1));
        let config = TopicConfig::<u64>::new().capacity(2).factory(|| 0);
        let (topic, mut producer) = fixture.broker.create_single_producer("t", config).unwrap();
        producer.publish(0).unwrap();

        let receive = || {
            let start = GroupConfig::new(StartAt::Offset(1));
            let mut consumer = topic.consumer(start).unwrap();
            let Ok(batch) = consumer.try_recv(2) else {
                return Vec::new();
            };

            let values = batch.iter().map(|record| *record).collect();
            batch.ack().unwrap();
            values
        };
        let publish = || {
            let mut batch = producer.reserve_batch(2).unwrap();
            batch.copy_from_slice(&[7, 8]);
            batch.publish().unwrap();
        };

        race(publish, receive).1
    });
}

/// The record at offset 1 is the last on its page, so a batch can continue on the next one. The
/// producer replaces both pages, and reuses each unless the batch still has it.
fn batch_on_two_pages_against_reuse(producers: Producers) {
    check(2, [0, 1, 2], move || {
        let fixture = Fixture::with_producers(producers, capacity(2).overwrite_oldest());
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(0);
        consume(consumer.try_recv(2).unwrap());
        fixture.publish(1);

        let receive = || {
            let batch = consumer.try_recv(2).ok()?;
            let offsets = batch.offsets();

            // This checks that each value belongs to its offset.
            assert!(consume(batch).into_iter().eq(offsets.clone()));
            Some(offsets)
        };
        let publish = || {
            fixture.publish(2);
            uninterrupted(|| (3..9).for_each(|id| _ = fixture.publish(id)));
        };

        let (offsets, ()) = race(receive, publish);
        offsets
            .filter(|offsets| offsets.start == 1)
            .map_or(0, |offsets| offsets.end - 1)
    });
}

#[test]
fn batch_on_two_pages_against_a_single_producer() {
    batch_on_two_pages_against_reuse(Producers::Single);
}

#[test]
fn batch_on_two_pages_against_a_multi_producer() {
    batch_on_two_pages_against_reuse(Producers::Multi);
}
