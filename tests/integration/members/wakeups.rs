//! Every event that ends a wait wakes the thread that is parked in it.
//!
//! The clock moves only when a test moves it, so no timeout can make up for a lost wake-up.

use std::sync::Arc;
use std::thread;
use std::time::Duration;

use ringlog::PublishErrorKind::{Cancelled, Closed};
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
use ringlog::time::ManualClock;
use ringlog::{
    Broker, CancellationToken, Consumer, Error, Failure, Group, GroupConfig, PublishError,
    RecvError, StartAt, Topic, TopicConfig,
};

use crate::support::*;

const HOUR: Duration = secs(3600);

/// A broker whose threads park at once, and a topic that is full with one record.
struct FullTopic {
    clock: ManualClock,
    broker: Broker,
    topic: Topic<u64>,
    group: Group<u64>,
    consumer: Option<Consumer<u64>>,
}

impl FullTopic {
    fn new(config: TopicConfig<u64>) -> Result<Self, Error> {
        let clock = ManualClock::new();
        let broker = BrokerConfig::new()
            .clock(clock.clone())
            .wait_strategy(WaitStrategy::Park);
        let broker = Broker::with_config(broker);
        let topic = broker.create_topic("t", config.capacity(1).block_when_full(HOUR))?;
        let group = topic.group("g", GroupConfig::earliest())?;
        topic.publish(0)?;
        Ok(Self {
            clock,
            broker,
            topic,
            consumer: Some(group.consumer("first")?),
            group,
        })
    }

    fn recv(&mut self) -> ringlog::Batch<'_, u64> {
        self.consumer.as_mut().unwrap().try_recv(1).unwrap()
    }

    /// Runs `wait` on another thread, causes `event` once that has parked, and returns its result.
    fn wake<R: Send + 'static>(
        &mut self,
        wait: impl FnOnce() -> R + Send + 'static,
        event: impl FnOnce(&mut Self),
    ) -> R {
        let waiter = thread::spawn(wait);
        self.clock.wait_for_sleepers(1);
        event(self);
        wait_until(|| waiter.is_finished());
        waiter.join().unwrap()
    }
}

type Event = fn(&mut FullTopic);

// B-6, X21, X34
#[test]
fn every_way_to_pass_a_record_wakes_a_publisher_a_drain_and_a_close() -> TestResult {
    let events: [(&str, Event); 8] = [
        ("ack", |t| t.recv().ack().unwrap()),
        ("receipt", |t| t.recv().detach().ack().unwrap()),
        ("reject", |t| {
            t.recv().nack(Failure::reject("malformed")).unwrap()
        }),
        ("seek", |t| _ = t.group.seek(0, StartAt::Latest)),
        ("commit", |t| _ = t.group.commit(0, 0, 1)),
        ("age", |t| t.clock.advance(secs(11))),
        ("delete the group", |t| _ = t.group.delete().unwrap()),
        ("delete the topic", |t| t.broker.delete_topic("t").unwrap()),
    ];
    for (name, event) in events {
        let config = TopicConfig::new();
        let config = if name == "age" {
            config.max_age(secs(10))
        } else {
            config
        };

        let mut full = FullTopic::new(config.clone())?;
        let topic = full.topic.clone();
        let result = full.wake(move || topic.publish(1), event);
        match name {
            "delete the topic" => {
                assert!(matches!(
                    result,
                    Err(PublishError {
                        value: 1,
                        kind: Closed { .. }
                    })
                ));
            }
            _ => assert_eq!(result, Ok(at(0, 1)), "{name}"),
        }

        let mut full = FullTopic::new(config.clone())?;
        let broker = full.broker.clone();
        match full.wake(move || broker.drain(HOUR), event) {
            Err(Error::Incomplete { unacked: 1, .. }) => {
                assert!(name.starts_with("delete"), "{name}")
            }
            result => assert!(
                result.is_ok() && !name.starts_with("delete"),
                "{name}: {result:?}"
            ),
        }

        let mut full = FullTopic::new(config)?;
        let broker = full.broker.clone();
        let report = full.wake(move || broker.close_timeout(HOUR).into_report(), event);
        assert_eq!(report.is_drained(), !name.starts_with("delete"), "{name}");
    }
    Ok(())
}

// A-70, X28
#[test]
fn close_stops_waiting_when_the_last_member_leaves() -> TestResult {
    let mut full = FullTopic::new(TopicConfig::new())?;
    let broker = full.broker.clone();
    let report = full.wake(
        move || broker.close_timeout(HOUR).into_report(),
        |t| t.consumer = None,
    );
    assert_eq!(report.unacked(), 1);
    Ok(())
}

// B-24, X11
#[test]
fn every_control_operation_wakes_a_consumer() -> TestResult {
    let ack: Event = |t| t.recv().ack().unwrap();
    let keep: Event = |t| std::mem::forget(t.recv());
    let cases: [(Event, Event, _); 7] = [
        (|t| t.group.pause(), |t| t.group.resume(), Ok(0..1)),
        (ack, |t| _ = t.group.seek(0, StartAt::Earliest), Ok(0..1)),
        (keep, |t| t.consumer = None, Ok(0..1)),
        (keep, |t| _ = t.group.seek(0, StartAt::Earliest), Ok(0..1)),
        (
            ack,
            |t| _ = t.group.delete().unwrap(),
            Err(RecvError::Closed),
        ),
        (
            ack,
            |t| _ = t.broker.delete_topic("t"),
            Err(RecvError::Closed),
        ),
        (ack, |t| _ = t.broker.close(), Err(RecvError::Closed)),
    ];
    for (case, (prepare, event, expected)) in cases.into_iter().enumerate() {
        let mut full = FullTopic::new(TopicConfig::new().retention(RetentionPolicy::Recent))?;
        prepare(&mut full);
        let mut second = full
            .group
            .consumer(MemberConfig::new("second").partitions([0]))?;
        let wait = move || second.recv_timeout(1, HOUR).map(|batch| batch.offsets());
        assert_eq!(full.wake(wait, event), expected, "case {case}");
    }
    Ok(())
}

// B-23, B-26
#[test]
fn publisher_that_gives_up_leaves_the_capacity_to_the_other() -> TestResult {
    for cancel in [false, true] {
        let (mut full, token) = (
            FullTopic::new(TopicConfig::new())?,
            CancellationToken::new(),
        );
        let (impatient, patient) = (
            full.topic.clone().with_cancellation(token.clone()),
            full.topic.clone(),
        );
        let impatient = thread::spawn(move || impatient.publish_timeout(1, secs(1)));
        full.clock.wait_for_sleepers(1);
        let event = |full: &mut FullTopic| {
            full.clock.wait_for_sleepers(2);
            if cancel {
                token.cancel()
            } else {
                full.clock.advance(secs(1))
            }
            wait_until(|| impatient.is_finished());
            full.recv().ack().unwrap();
        };
        assert_eq!(full.wake(move || patient.publish(2), event), Ok(at(0, 1)));
        let error = impatient.join().unwrap().unwrap_err();
        assert_eq!(matches!(error.kind, Cancelled { .. }), cancel);
        assert_eq!(
            (error.into_value(), consume(full.consumer.as_mut().unwrap())),
            (1, vec![2])
        );
    }
    Ok(())
}

#[test]
fn consumer_wakes_only_its_latest_waker_and_keeps_none_after_it_is_dropped() -> TestResult {
    let mut full = FullTopic::new(TopicConfig::new())?;
    full.recv().ack()?;
    let mut consumer = full.consumer.take().unwrap();
    let [old, new]: [Arc<CountingWaker>; 2] = Default::default();
    assert!(old.poll(&mut consumer).is_pending() && new.poll(&mut consumer).is_pending());
    assert_eq!(Arc::strong_count(&old), 1);
    full.topic.publish(1)?;
    assert_eq!((old.take(), new.take()), (false, true));

    // A backoff also registers the consumer with the timer.
    consumer.try_recv(1)?.nack("failed")?;
    assert!(new.poll(&mut consumer).is_pending());
    drop(consumer);
    wait_until(|| Arc::strong_count(&new) == 1);
    Ok(())
}
