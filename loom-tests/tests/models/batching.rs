//! A member that waits for full batches, against the events that make a batch due or remove it.

use std::time::Duration;

use ringlog::config::{MemberConfig, RetentionPolicy};
use ringlog::{Consumer, StartAt};

use crate::fixture::{Fixture, Payload, capacity, consume, start_at};
use crate::futures::AsyncTask;
use crate::futures::Completion::{Ready, Rechecked, Woken};
use crate::harness::{check, race, uninterrupted};

/// Returns a consumer of the records from now on, which waits for two without a time limit.
fn consumer_of_pairs(fixture: &Fixture) -> Consumer<Payload> {
    let group = fixture.topic.group("group", start_at(StartAt::Latest));
    let member = MemberConfig::new("member").batch(2, Duration::MAX);

    group.unwrap().consumer(member).unwrap()
}

async fn receive(consumer: &mut Consumer<Payload>, expected: &[u64]) {
    let batch = consumer.recv_async(2).await.unwrap();
    assert_eq!(consume(batch), expected);
}

#[test]
fn wait_against_the_publish_that_fills_the_batch() {
    check(2, [Ready, Woken, Rechecked], || {
        let fixture = Fixture::new(capacity(2));
        let mut consumer = consumer_of_pairs(&fixture);
        fixture.publish(0);
        let mut task = AsyncTask::new(receive(&mut consumer, &[0, 1]));

        race(|| task.run(), || fixture.publish(1));
        task.finish(&fixture).0
    });
}

/// The outcome is whether the receive has completed before the race ended.
#[test]
fn wait_against_a_drain() {
    check(1, [false, true], || {
        let fixture = Fixture::new(capacity(2));
        let mut consumer = consumer_of_pairs(&fixture);
        fixture.publish(0);
        let mut task = AsyncTask::new(receive(&mut consumer, &[0]));
        let mut drain = AsyncTask::new(fixture.broker.drain_async(Duration::MAX));

        let (has_completed, _) = race(|| task.run(), || drain.run());
        assert!(task.run(), "the member lost a wake-up");
        assert!(drain.run());
        has_completed
    });
}

/// The batch of the records 1 and 2 spans two pages, and the publisher drops both payloads unless
/// they are borrowed. The outcome is whether the member has received both.
#[test]
fn batch_on_two_pages_against_overwrite() {
    check(1, [false, true], || {
        let config = capacity(2).overwrite_oldest();
        let fixture = Fixture::new(config.retention(RetentionPolicy::Unacked));
        fixture.publish(0);
        let mut consumer = consumer_of_pairs(&fixture);
        fixture.publish_batch([1, 2]);

        let (ids, ()) = race(
            || consumer.try_recv(2).map(consume).unwrap_or_default(),
            || uninterrupted(|| fixture.publish_batch([3, 4])),
        );
        assert!(ids.len() < 2 || ids[1] == ids[0] + 1, "{ids:?}");
        ids == [1, 2]
    });
}
