//! Topics with a limit of 10 bytes, in which a payload's id is its weight.

use ringlog::{StartAt, TopicConfig};

use crate::fixture::{Fixture, Payload, capacity, consume, consume_all, ids};
use crate::harness::{check, race};

fn limited(slots: usize) -> TopicConfig<Payload> {
    capacity(slots).max_bytes(10, Payload::id)
}

/// Returns the ids of the live payloads, after checking that the log counts exactly those.
fn counted(fixture: &Fixture) -> Vec<u64> {
    let live = fixture.live();
    assert_eq!(
        fixture.topic.stats().partitions[0].bytes,
        live.iter().sum::<u64>()
    );
    live
}

/// The borrow ends before the ack, so the old payload is gone when the publish returns.
#[test]
fn blocked_publisher_against_ack() {
    check(2, [vec![7]], || {
        let fixture = Fixture::new(limited(4));
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(6);
        let batch = consumer.try_recv(1).unwrap();
        let publish = || {
            fixture.publish(7);
            counted(&fixture)
        };
        race(publish, || consume(batch)).0
    });
}

/// With a group, exactly one publish succeeds. Without one, both do, and the older record goes.
#[test]
fn two_publishers_compete_for_the_last_bytes() {
    for (has_group, published) in [(true, 1), (false, 2)] {
        check(2, [vec![6], vec![7]], move || {
            let fixture = Fixture::new(limited(4));
            let _group = has_group.then(|| fixture.group("group"));
            let (first, second) = race(|| fixture.try_publish(6), || fixture.try_publish(7));
            assert_eq!(first.into_iter().chain(second).count(), published);
            counted(&fixture)
        });
    }
}

#[test]
fn removal_against_a_reader() {
    check(3, [None, Some(vec![6]), Some(vec![7])], || {
        let fixture = Fixture::new(limited(4).overwrite_oldest());
        let (_group, mut consumer) = fixture.consumer("group");
        fixture.publish(6);
        let read = || {
            let batch = consumer.try_recv(1).ok()?;
            let ids = ids(&batch);
            batch.ack().unwrap();
            Some(ids)
        };
        let (_, received) = race(|| fixture.try_publish(7).unwrap(), read);
        assert_eq!(counted(&fixture), [7]);
        received
    });
}

/// The group receives the record at which its seek arrives.
#[test]
fn removal_against_a_backward_seek() {
    check(2, [(0, vec![6]), (1, vec![7]), (1, vec![])], || {
        let fixture = Fixture::new(limited(4));
        let (group, mut consumer) = fixture.consumer("group");
        fixture.publish(6);
        consume_all(&mut consumer);
        let seek = || group.seek(0, StartAt::Earliest).unwrap();
        let (_, offset) = race(|| fixture.try_publish(7), seek);
        (offset, consume_all(&mut consumer))
    });
}
