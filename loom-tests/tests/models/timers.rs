//! A member that lingers or has ticks, against the events that must end its wait. The clock stands
//! still, so a lost wake-up leaves the member waiting for ever.

use std::time::Duration;

use ringlog::config::MemberConfig;
use ringlog::{Consumer, Group, GroupConfig, RecvError, StartAt};

use crate::fixture::{Fixture, Payload, Producers, capacity, consume, start_at};
use crate::futures::AsyncTask;
use crate::futures::Completion::{Ready, Rechecked, Woken};
use crate::harness::{check, race};

const LONG: Duration = Duration::from_secs(1);

/// Returns a consumer that lingers, and has entered the fast path.
fn lingering(fixture: &Fixture, group: &Group<Payload>) -> Consumer<Payload> {
    let mut consumer = group.consumer(MemberConfig::new("m").linger(LONG)).unwrap();

    fixture.publish(0);
    consumer.try_recv(1).unwrap().ack().unwrap();
    consumer
}

async fn receive_two(consumer: &mut Consumer<Payload>) -> Vec<u64> {
    consume(consumer.recv_async(2).await.unwrap())
}

#[test]
fn linger_against_the_publish_that_fills_its_batch() {
    check(2, [Ready, Woken, Rechecked], || {
        let fixture = Fixture::with_producers(Producers::Multi, capacity(4));
        let mut consumer = lingering(&fixture, &fixture.group("group"));
        fixture.publish(1);

        let mut task = AsyncTask::new(receive_two(&mut consumer));
        race(|| task.run(), || fixture.publish(2));

        let (completion, ids) = task.finish(&fixture);
        assert_eq!(ids, [1, 2]);
        completion
    });
}

#[test]
fn linger_against_the_end_of_its_topic() {
    check(2, [Ready, Woken], || {
        let fixture = Fixture::new(capacity(4));
        let mut consumer = lingering(&fixture, &fixture.group("group"));
        fixture.publish(1);

        let mut task = AsyncTask::new(receive_two(&mut consumer));
        race(|| task.run(), || fixture.topic.finish());

        let (completion, ids) = task.finish(&fixture);
        assert_eq!(ids, [1]);
        completion
    });
}

#[test]
fn linger_against_the_start_of_a_close() {
    check(2, [Ready, Woken], || {
        let fixture = Fixture::new(capacity(4));
        let mut consumer = lingering(&fixture, &fixture.group("group"));
        fixture.publish(1);

        // This close waits for the record, so it does not get as far as the seal.
        let mut close = AsyncTask::new(fixture.broker.close_timeout_async(LONG));
        let mut task = AsyncTask::new(receive_two(&mut consumer));
        race(|| task.run(), || close.run());

        assert!(task.run(), "the close has not ended the linger");
        let (completion, ids) = task.finish(&fixture);
        assert_eq!(ids, [1]);
        completion
    });
}

#[test]
fn linger_against_an_upstream_halt() {
    check(2, [Ready, Woken], || {
        let fixture = Fixture::new(capacity(4));
        let (_, mut first) = fixture.consumer_with("first", GroupConfig::stage());
        let config = start_at(StartAt::Earliest).after(["first"]);
        let second = fixture.topic.group("second", config).unwrap();
        let mut consumer = second
            .consumer(MemberConfig::new("m").linger(LONG))
            .unwrap();

        fixture.publish_batch(0..2);
        first.try_recv(1).unwrap().ack().unwrap();
        let receipt = first.try_recv(1).unwrap().detach();

        let mut task = AsyncTask::new(receive_two(&mut consumer));
        race(|| task.run(), || receipt.nack("failed").unwrap());

        let (completion, ids) = task.finish(&fixture);
        assert_eq!(ids, [0]);
        completion
    });
}

#[test]
fn waiting_stage_against_a_failed_tick() {
    check(2, [Ready, Woken], || {
        let fixture = Fixture::new(capacity(1));
        let first = fixture.topic.group("first", GroupConfig::stage()).unwrap();
        let (_, mut second) =
            fixture.consumer_with("second", GroupConfig::stage().after(["first"]));

        let mut ticking = first.consumer(MemberConfig::new("m").tick(LONG)).unwrap();
        fixture.advance_clock(LONG);
        let tick = ticking.try_recv(1).unwrap().detach();

        let mut task = AsyncTask::new(async { second.recv_async(1).await.map(consume) });
        race(|| task.run(), || tick.nack("failed").unwrap());

        let (completion, result) = task.finish(&fixture);
        assert!(matches!(result, Err(RecvError::Halted(_))), "{result:?}");
        completion
    });
}
