//! A publish does not wait behind a halt.

use std::assert_matches;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use futures::FutureExt;
use ringlog::config::RetentionPolicy;
use ringlog::future::OwnedRecord;
use ringlog::stats::{Halt, PartitionStatus};
use ringlog::testing::Simulator;
use ringlog::{
    Error, Failure, Group, GroupConfig, Overflow, Position, PublishError, PublishErrorKind, Topic,
    TopicConfig,
};

use crate::support::local_backends::Backend;
use crate::support::{CAPACITIES, CountingWaker, TestResult, at, consume, dead_letter_ids, secs};

type Published = Result<Position, PublishError<u64>>;

fn halting() -> GroupConfig<u64> {
    GroupConfig::earliest().halt_on_failure()
}

/// A full topic, with a group `engine` that has not received anything yet.
struct Case {
    simulator: Simulator,
    topic: Topic<u64>,
    engine: Group<u64>,
}

impl Case {
    fn new(capacity: u64) -> Result<Self, Error> {
        let simulator = Simulator::new(1);
        let config = TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(capacity as usize);
        let topic = simulator.broker().create_topic("t", config)?;
        let engine = topic.group("engine", halting())?;
        topic.publish_batch(&mut (0..capacity).collect())?;

        Ok(Self {
            simulator,
            topic,
            engine,
        })
    }

    fn seconds(&self) -> u64 {
        self.simulator.now().as_nanos() / 1_000_000_000
    }
}

/// Halts a group at its next record, and leaves it without a member.
fn halt(group: &Group<u64>) -> TestResult {
    Ok(group.consumer("m")?.recv(1)?.nack("damaged")?)
}

/// Returns the gating group and the reason of a `Full` error.
#[track_caller]
fn cause_of(result: Published) -> (String, PartitionStatus) {
    match result.unwrap_err().kind {
        PublishErrorKind::Full {
            gating_group: Some(group),
            reason: Some(reason),
            ..
        } => (group.to_string(), reason),
        other => panic!("expected a full topic, found {other:?}"),
    }
}

#[track_caller]
fn halt_of(result: &Published) -> Option<&Halt> {
    match &result.as_ref().unwrap_err().kind {
        PublishErrorKind::Full { halt, .. } => halt.as_deref(),
        other => panic!("expected a full topic, found {other:?}"),
    }
}

#[track_caller]
fn assert_halted(result: Published) {
    let halt = halt_of(&result).expect("the error has the halt");
    assert_eq!(halt.group, "engine");

    assert_eq!(cause_of(result), ("engine".into(), PartitionStatus::Halted));
}

/// An async publish that is polled only after it has been woken.
struct Waiting<'a> {
    publish: Pin<Box<dyn Future<Output = Published> + 'a>>,
    waker: Arc<CountingWaker>,
}

impl<'a> Waiting<'a> {
    #[track_caller]
    fn start(topic: &'a Topic<u64>) -> Self {
        let mut waiting = Self {
            publish: Box::pin(topic.publish_async(99)),
            waker: Arc::default(),
        };

        assert!(waiting.poll().is_pending());
        assert!(waiting.poll_if_woken().is_none());
        waiting
    }

    fn poll(&mut self) -> Poll<Published> {
        let waker = Waker::from(self.waker.clone());
        self.publish.poll_unpin(&mut Context::from_waker(&waker))
    }

    fn poll_if_woken(&mut self) -> Option<Published> {
        while self.waker.take() {
            if let Poll::Ready(result) = self.poll() {
                return Some(result);
            }
        }
        None
    }
}

#[test]
fn publish_fails_at_once() -> TestResult {
    for capacity in CAPACITIES {
        let case = Case::new(capacity)?;
        halt(&case.engine)?;

        assert_halted(case.topic.publish(99));
        assert_halted(pin!(case.topic.publish_async(99)).now_or_never().unwrap());

        assert_eq!(case.seconds(), 0);
        assert_eq!(case.topic.stats().partitions[0].rejected, 2);
    }
    Ok(())
}

#[test]
fn try_publish_gives_only_the_reason() -> TestResult {
    let case = Case::new(1)?;
    halt(&case.engine)?;

    let result = case.topic.try_publish(99);
    assert_eq!(halt_of(&result), None);
    assert_eq!(cause_of(result), ("engine".into(), PartitionStatus::Halted));
    assert_eq!(case.topic.stats().partitions[0].rejected, 1);
    Ok(())
}

#[test]
fn every_waiting_call_of_a_producer_has_the_cause() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::new().capacity(1).factory(|| 0);
    let (topic, mut feed) = simulator.broker().create_single_producer("t", config)?;
    let engine = topic.group("engine", halting())?;
    feed.publish(0)?;
    halt(&engine)?;

    let messages = [
        feed.publish(1).unwrap_err().to_string(),
        feed.publish_batch(&mut vec![1]).unwrap_err().to_string(),
        feed.reserve().map(drop).unwrap_err().to_string(),
    ];
    for message in messages {
        let cause = r#"because t/engine has halted at offset 0 of partition 0: "damaged""#;
        assert!(message.ends_with(cause), "{message}");
    }
    Ok(())
}

#[test]
fn error_has_the_halt_of_its_own_partition() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::new().capacity(1).partitions(2);
    let topic = simulator.broker().create_topic("t", config)?;
    let engine = topic.group("engine", halting())?;

    for partition in 0..2 {
        topic.publish_to(partition, 0)?;
        halt(&engine)?;

        let result = topic.publish_to(partition, 1);
        assert_eq!(halt_of(&result).unwrap().position, at(partition, 0));
    }
    Ok(())
}

#[test]
fn publishers_that_are_waiting_are_woken_and_fail() -> TestResult {
    let case = Case::new(2)?;
    let waiting = [(); 3].map(|()| Waiting::start(&case.topic));
    halt(&case.engine)?;

    for mut publisher in waiting {
        assert_halted(publisher.poll_if_woken().expect("the publisher is woken"));
    }
    Ok(())
}

#[test]
fn expired_lease_fails_a_waiting_publisher() -> TestResult {
    let case = Case::new(1)?;
    case.engine.delete()?;
    let engine = case.topic.group("engine", halting().lease(secs(5)))?;
    let mut consumer = engine.consumer("m")?;
    let _hung = consumer.recv(1)?;

    assert_halted(case.topic.publish(99));
    assert_eq!(case.seconds(), 5);
    Ok(())
}

#[test]
fn halt_is_named_before_another_group_at_the_same_offset() -> TestResult {
    let case = Case::new(2)?;
    case.topic.group("a", GroupConfig::earliest())?;
    case.topic
        .group("b", GroupConfig::earliest().after(["engine"]))?;
    halt(&case.engine)?;

    assert_halted(case.topic.publish(99));
    assert_eq!(case.seconds(), 0);
    Ok(())
}

#[test]
fn stage_with_its_own_capacity_passes_on_the_halt_that_it_waits_for() -> TestResult {
    for backend in [Backend::Memory, Backend::Disk] {
        let simulator = backend.simulator();
        let topic = simulator.broker().create_topic("t", backend.config())?;
        let engine = topic.group("engine", halting())?;
        topic.group(
            "middle",
            GroupConfig::earliest().after(["engine"]).order_only(),
        )?;

        let stage = GroupConfig::earliest().after(["middle"]).order_only();
        topic.group("stage", stage.overflow(Overflow::Block(2)))?;
        topic.publish_batch(&mut vec![0, 1])?;
        halt(&engine)?;

        let before = simulator.now();
        assert_halted(topic.publish(99));
        assert_eq!(simulator.now(), before);
    }
    Ok(())
}

#[test]
fn publisher_still_waits_for_a_slower_group() -> TestResult {
    let case = Case::new(2)?;
    let mut slow = case
        .topic
        .group("slow", GroupConfig::earliest())?
        .consumer("m")?;
    case.engine.consumer("m")?.recv(1)?.ack()?;
    halt(&case.engine)?;

    let mut waiting = Waiting::start(&case.topic);
    slow.recv(1)?.ack()?;
    assert_eq!(waiting.poll_if_woken(), Some(Ok(at(0, 2))));

    assert_halted(case.topic.publish(99));
    Ok(())
}

#[test]
fn pausing_the_halted_group_makes_publishers_wait_until_it_is_resumed() -> TestResult {
    let case = Case::new(2)?;
    halt(&case.engine)?;
    case.engine.pause();

    let paused = ("engine".into(), PartitionStatus::Paused);
    assert_eq!(cause_of(case.topic.publish(99)), paused);
    assert_eq!(case.seconds(), 30);

    let mut waiting = Waiting::start(&case.topic);
    case.engine.resume();
    assert_halted(waiting.poll_if_woken().expect("the publisher is woken"));
    Ok(())
}

#[test]
fn pausing_makes_publishers_wait_while_a_record_is_redriven() -> TestResult {
    let case = Case::new(2)?;
    let rejection = Failure::reject("invalid");
    case.engine.consumer("m")?.recv(1)?.nack(rejection)?;
    case.topic.publish(2)?;
    halt(&case.engine)?;

    let report = case.engine.redrive(dead_letter_ids(&case.engine))?;
    assert_eq!(report.accepted, 1);
    case.engine.pause();

    let paused = ("engine".into(), PartitionStatus::Paused);
    assert_eq!(cause_of(case.topic.publish(99)), paused);
    assert_eq!(case.seconds(), 30);
    Ok(())
}

#[test]
fn publishers_wait_again_after_a_repair() -> TestResult {
    let case = Case::new(1)?;
    halt(&case.engine)?;
    case.engine.retry_now(at(0, 0))?;

    let mut waiting = Waiting::start(&case.topic);
    case.engine.consumer("m")?.recv(1)?.ack()?;
    assert_eq!(waiting.poll_if_woken(), Some(Ok(at(0, 1))));
    Ok(())
}

#[test]
fn output_of_a_group_that_does_not_halt_waits_and_does_not_hide_the_halt() -> TestResult {
    let case = Case::new(1)?;
    let broker = case.simulator.broker();
    let source = broker.create_topic("source", TopicConfig::<u64>::new())?;
    let output = source
        .group("g", GroupConfig::earliest())?
        .output(&case.topic)?;

    // The output is the first in the queue of publishers.
    let mut through_output = Waiting::start(&output);
    let mut plain = Waiting::start(&case.topic);
    halt(&case.engine)?;

    assert!(through_output.poll_if_woken().is_none());
    assert_halted(plain.poll_if_woken().expect("the publisher is woken"));

    case.engine.dead_letter_now(at(0, 0))?;
    assert_eq!(through_output.poll_if_woken(), Some(Ok(at(0, 1))));
    Ok(())
}

#[test]
fn output_of_a_halting_group_fails_outside_a_handler() -> TestResult {
    let case = Case::new(1)?;
    let broker = case.simulator.broker();
    let source = broker.create_topic("source", TopicConfig::<u64>::new())?;
    let output = source.group("g", halting())?.output(&case.topic)?;

    let mut waiting = Waiting::start(&output);
    halt(&case.engine)?;

    assert_halted(waiting.poll_if_woken().expect("the publisher is woken"));
    assert_halted(output.publish(99));
    Ok(())
}

#[test]
fn async_handler_halts_at_its_output_and_repeats_the_record_after_a_repair() -> TestResult {
    let case = Case::new(1)?;
    halt(&case.engine)?;

    let broker = case.simulator.broker();
    let source = broker.create_topic("source", TopicConfig::<u64>::new())?;
    let group = source.group("forward", halting())?;
    let output = &group.output(&case.topic)?;
    source.publish(7)?;

    let forward = |record: OwnedRecord<u64>| async move {
        output.publish_async(*record).await?;
        Ok(())
    };
    assert_matches!(
        group.consumer("m")?.run(1, forward).now_or_never(),
        Some(Err(Error::Halted(halt))) if halt.group == "forward" && halt.error.contains("damaged")
    );

    case.engine.dead_letter_now(at(0, 0))?;
    group.retry_now(at(0, 0))?;
    let mut run = pin!(group.consumer("m")?.run(1, forward));
    assert!(run.as_mut().now_or_never().is_none());
    assert_eq!(consume(&mut case.engine.consumer("m")?), [7]);
    Ok(())
}

#[test]
fn first_cause_reaches_the_feed_through_a_chain_of_topics() -> TestResult {
    for uses_outputs in [false, true] {
        let case = Case::new(1)?;
        halt(&case.engine)?;

        // Each step publishes to the topic of the step that has halted before it.
        let mut target = case.topic.clone();
        for name in ["fills", "orders", "packets"] {
            let config = TopicConfig::<u64>::new().capacity(1);
            let source = case.simulator.broker().create_topic(name, config)?;
            let step = source.group("step", halting())?;
            if uses_outputs {
                target = step.output(&target)?;
            }
            source.publish(7)?;

            let result = step.consumer("m")?.for_each(|record| {
                target.publish(*record)?;
                Ok(())
            });
            let error = result.unwrap_err();
            assert!(error.to_string().contains("damaged"), "{error}");
            target = source;
        }

        let error = Error::from(target.publish(8).unwrap_err());
        assert!(error.to_string().contains("damaged"), "{error}");
        assert_eq!(case.seconds(), 0);
    }
    Ok(())
}

/// Subscribes a handler that forwards one record to a topic which a halt keeps full.
fn forward_to_halted(config: GroupConfig<u64>) -> Result<(Case, Group<u64>), Error> {
    let case = Case::new(1)?;
    halt(&case.engine)?;

    let broker = case.simulator.broker();
    let source = broker.create_topic("source", TopicConfig::<u64>::new())?;
    let group = source.group("forward", config)?;
    let target = case.topic.clone();
    group.subscribe("m", move |record| Ok(target.publish(*record).map(drop)?))?;

    source.publish(7)?;
    assert!(case.simulator.step());
    Ok((case, group))
}

#[test]
fn halting_handler_halts_in_turn() -> TestResult {
    let (case, group) = forward_to_halted(halting())?;

    let halts = group.stats().halts;
    assert!(halts[0].error.contains("damaged"), "{halts:?}");
    assert_eq!(case.seconds(), 0);
    Ok(())
}

#[test]
fn handler_that_does_not_halt_waits_before_it_defers_its_record() -> TestResult {
    let (case, group) = forward_to_halted(GroupConfig::earliest())?;

    assert!(group.diagnose(0)?.was_deferred);
    assert_eq!(case.seconds(), 30);
    Ok(())
}
