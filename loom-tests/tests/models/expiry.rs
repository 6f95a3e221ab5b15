//! Publishers that pass the records which an idle group has settled behind an expired one.

use std::time::Duration;

use ringlog::{Consumer, DeliveryOrder, Group, StartAt};

use crate::fixture::{Fixture, Payload, capacity, consume_all, start_at};
use crate::harness::{check, race};

const MAX_AGE: Duration = Duration::from_secs(10);

/// Returns a group that has released record 0, which has expired since, and has acked record 1.
/// The topic has room for two records. It also holds record 2, which is waiting.
fn settled_behind_expired() -> (Fixture, Group<Payload>, Consumer<Payload>) {
    let fixture = Fixture::new(capacity(2).max_age(MAX_AGE));
    let config = start_at(StartAt::Earliest).order(DeliveryOrder::Shared);
    let (group, mut consumer) = fixture.consumer_with("group", config);

    fixture.publish(0);
    fixture.advance_clock(MAX_AGE / 2);
    fixture.publish(1);

    let oldest = consumer.try_recv(1).unwrap().detach();
    consumer.try_recv(1).unwrap().ack().unwrap();
    oldest.release().unwrap();

    fixture.advance_clock(MAX_AGE * 3 / 4);
    fixture.try_publish(2).unwrap();
    (fixture, group, consumer)
}

/// The group receives the record at which its seek arrives, even if the publish pushes it out.
#[test]
fn publish_against_a_backward_seek() {
    check(
        2,
        [(1, vec![1, 2]), (1, vec![1, 2, 3]), (2, vec![2, 3])],
        || {
            let (fixture, group, mut consumer) = settled_behind_expired();

            let seek = || group.seek(0, StartAt::Earliest).unwrap();
            let (_, offset) = race(|| fixture.try_publish(3), seek);

            assert_eq!(fixture.topic.stats().partitions[0].dropped, 0);
            (offset, consume_all(&mut consumer))
        },
    );
}

/// A publisher sees the list or the commit that replaces it, so the topic never appears full.
#[test]
fn publish_against_the_commit_of_the_settled_record() {
    check(2, [(Some(3), vec![2, 3])], || {
        let (fixture, _group, mut consumer) = settled_behind_expired();

        let receive = || consumer.try_recv(1).unwrap().release().unwrap();
        let (offset, ()) = race(|| fixture.try_publish(3), receive);
        (offset, consume_all(&mut consumer))
    });
}
