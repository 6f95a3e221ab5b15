//! `Broker::wait_until_done` against the events that end it. Loom reports a lost wake-up of the
//! blocking form as a deadlock.

use std::time::Duration;

use ringlog::{Consumer, Error, GroupConfig, Receipt, Record, TopicConfig};

use crate::fixture::{Fixture, Payload, capacity, run_until_idle};
use crate::futures::AsyncTask;
use crate::futures::Completion::{Ready, Woken};
use crate::harness::{check, race, race3};

/// Returns a topic, the consumer of a group that halts, and the receipt of the only record.
fn with_record_in_flight() -> (Fixture, Consumer<Payload>, Receipt) {
    let fixture = Fixture::new(capacity(1));
    let (_, mut consumer) = fixture.consumer_with("engine", GroupConfig::stage());

    fixture.publish(0);
    let receipt = consumer.try_recv(1).unwrap().detach();

    (fixture, consumer, receipt)
}

fn wait(fixture: &Fixture) -> Result<(), Error> {
    fixture.broker.wait_until_done(&fixture.topic)
}

fn wait_async(fixture: &Fixture) -> impl Future<Output = Result<(), Error>> {
    fixture.broker.wait_until_done_async(&fixture.topic)
}

fn assert_halted(result: Result<(), Error>) {
    assert!(matches!(result, Err(Error::Halted(_))), "{result:?}");
}

/// The topic never ends, so only the halt can end the wait.
#[test]
fn start_against_halt() {
    check(2, [false, true], || {
        let (fixture, _consumer, receipt) = with_record_in_flight();

        let (result, ()) = race(|| wait(&fixture), || receipt.nack("failed").unwrap());

        assert_halted(result);
        fixture.sleeps() > 0
    });
}

#[test]
fn async_start_against_halt() {
    check(2, [Ready, Woken], || {
        let (fixture, _consumer, receipt) = with_record_in_flight();
        let mut task = AsyncTask::new(wait_async(&fixture));

        race(|| task.run(), || receipt.nack("failed").unwrap());

        let (completion, result) = task.finish(&fixture);
        assert_halted(result);
        completion
    });
}

/// After the end, the call gives up on a group that has halted. It must report the halt all the
/// same, and not the record that is left.
#[test]
fn end_against_halt() {
    check(1, [false, true], || {
        let (fixture, _consumer, receipt) = with_record_in_flight();

        let (result, (), ()) = race3(
            || wait(&fixture),
            || fixture.topic.finish(),
            || receipt.nack("failed").unwrap(),
        );

        assert_halted(result);
        fixture.sleeps() > 0
    });
}

/// The member leaves after its ack. The call must not take that for a group that lacks a member.
#[test]
fn end_against_the_last_ack() {
    check(1, [false, true], || {
        let (fixture, consumer, receipt) = with_record_in_flight();

        let ack_and_leave = || {
            receipt.ack().unwrap();
            drop(consumer);
        };
        let (result, (), ()) = race3(|| wait(&fixture), || fixture.topic.finish(), ack_and_leave);

        result.unwrap();
        fixture.sleeps() > 0
    });
}

/// The record is never settled, so only the end of the close can end the wait.
#[test]
fn close_against_wait() {
    check(1, [false, true], || {
        let (fixture, _consumer, _receipt) = with_record_in_flight();

        let close = || drop(fixture.broker.close_timeout(Duration::ZERO));
        let (result, ()) = race(|| wait(&fixture), close);

        let is_incomplete = matches!(result, Err(Error::Incomplete { unacked: 1, .. }));
        assert!(is_incomplete, "{result:?}");
        fixture.sleeps() > 0
    });
}

/// The handler of one topic owns the producer of another, which therefore ends when that handler is
/// dropped. The call must then wait for the handler of the other topic too.
#[test]
fn start_against_a_handler_that_ends_another_topic() {
    // The call visits the topics in name order, so one of these comes before "topic" and one after.
    for name in ["a", "z"] {
        check(1, [Woken], move || {
            let fixture = Fixture::new(capacity(1));
            let config = TopicConfig::<u64>::new().capacity(1);
            let (other, mut producer) =
                fixture.broker.create_single_producer(name, config).unwrap();

            let forward = move |_: Record<'_, Payload>| {
                producer.publish(0)?;
                Ok(())
            };
            fixture
                .group("first")
                .subscribe("handler", forward)
                .unwrap();
            let mut first = fixture.take_task();

            let group = other.group("second", GroupConfig::stage()).unwrap();
            group.subscribe("handler", |_| Ok(())).unwrap();
            let second = fixture.take_task();

            fixture.topic.finish();
            run_until_idle(&mut first);

            let mut task = AsyncTask::new(wait_async(&fixture));
            race(|| task.run(), || drop(first));
            assert!(!task.run(), "the second handler has not been dropped");

            second.run();
            let (completion, result) = task.finish(&fixture);
            result.unwrap();
            completion
        });
    }
}
