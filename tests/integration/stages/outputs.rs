//! Pipelines whose stages publish through an output.

use std::thread;
use std::time::Duration;

use ringlog::PublishErrorKind::{Closed, Full};
use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::stats::BrokerState;
use ringlog::testing::{RecordingHandler, Simulator};
use ringlog::time::ManualClock;
use ringlog::{
    Broker, DeliveryOrder, Error, Group, GroupConfig, PublishError, RetryPolicy, Subscription,
};
use ringlog::{Topic, TopicConfig};

use crate::support::fixtures::{JoinableThreads, with_watchdog};
use crate::support::{CloseResultExt, TestResult, WATCHDOG, each_order, wait_until};

/// Returns a group that dead-letters a record at its first failure.
fn strict_group(topic: &Topic<u32>, order: DeliveryOrder) -> Result<Group<u32>, Error> {
    topic.group(
        "stage",
        GroupConfig::earliest()
            .order(order)
            .retry(RetryPolicy::immediate(1)),
    )
}

/// Returns the settings of a topic whose records all have one key.
fn one_key() -> TopicConfig<u32> {
    TopicConfig::new().key_with(|_| 0_u8)
}

fn small_topic(broker: &Broker, name: &str) -> Result<Topic<u32>, Error> {
    broker.create_topic(
        name,
        one_key().capacity(1).retention(RetentionPolicy::Backlog),
    )
}

/// A push stage that has forwarded record 0, and waits for capacity to forward record 1.
struct BlockedStage {
    clock: ManualClock,
    broker: Broker,
    target: Topic<u32>,
    group: Group<u32>,
    subscription: Subscription,
    threads: JoinableThreads,
}

impl BlockedStage {
    fn new(order: DeliveryOrder) -> Result<Self, Error> {
        let (clock, threads) = (ManualClock::new(), JoinableThreads::default());
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let source = broker.create_topic("source", one_key())?;
        let (group, target) = (
            strict_group(&source, order)?,
            small_topic(&broker, "target")?,
        );
        let output = group.output(&target)?;
        let subscription = group.subscribe(threads.member("m"), move |record| {
            Ok(output.publish(*record).map(drop)?)
        })?;
        source.publish_batch(&mut vec![0, 1])?;
        wait_until(|| target.stats().partitions[0].blocked == 1);
        Ok(Self {
            clock,
            broker,
            target,
            group,
            subscription,
            threads,
        })
    }

    /// Waits for the stage's thread to end, and checks that record 1 has used no attempt.
    fn assert_released(&self) {
        self.threads.join();
        let stats = self.group.stats();
        assert_eq!((stats.counters.acked, stats.unacked), (1, 1));
        assert_eq!(
            (stats.counters.retried, stats.counters.dead_lettered),
            (0, 0)
        );
    }
}

fn each_order_with_watchdog(test: fn(DeliveryOrder) -> TestResult) {
    each_order(|order| {
        with_watchdog(WATCHDOG, move || test(order));
        Ok(())
    });
}

#[test]
fn full_output_uses_no_attempt() {
    each_order_with_watchdog(|order| {
        let stage = BlockedStage::new(order)?;
        stage.clock.advance(Duration::from_secs(3_600));
        let recorder = RecordingHandler::new();
        stage
            .target
            .group("sink", GroupConfig::earliest())?
            .subscribe("m", recorder.handler())?;
        assert!(stage.broker.close().report().is_drained());
        assert_eq!(recorder.payloads(), [0, 1]);
        Ok(())
    });
}

#[test]
fn output_outwaits_the_block_limit_of_its_topic() -> TestResult {
    let simulator = Simulator::new(0);
    let (source, target) = (
        small_topic(simulator.broker(), "a")?,
        small_topic(simulator.broker(), "b")?,
    );
    let retry = RetryPolicy::fixed(2, Duration::from_millis(3_500));
    target
        .group("sink", GroupConfig::earliest().retry(retry))?
        .subscribe("m", |record| {
            if record.attempt() == 1 {
                Err("failed".into())
            } else {
                Ok(())
            }
        })?;
    let output = strict_group(&source, DeliveryOrder::Partition)?.output(&target)?;
    output.publish(0)?;
    assert!(matches!(
        output.try_publish(1),
        Err(PublishError {
            kind: Full { .. },
            ..
        })
    ));
    output.publish(1)?;
    assert_eq!(simulator.now().as_nanos(), 3_500_000_000);
    Ok(())
}

#[test]
fn stop_releases_the_record_of_a_blocked_stage() {
    each_order_with_watchdog(|order| {
        let stage = BlockedStage::new(order)?;
        stage.subscription.stop();
        stage.assert_released();
        let mut successor = stage.group.consumer("successor")?;
        assert_eq!(
            Vec::from_iter(successor.recv(2)?.iter().map(|r| (*r, r.attempt()))),
            [(1, 1)]
        );
        Ok(())
    });
}

#[test]
fn close_timeout_releases_the_record_of_a_blocked_stage() {
    each_order_with_watchdog(|order| {
        let stage = BlockedStage::new(order)?;
        assert_eq!(
            stage
                .broker
                .close_timeout(Duration::ZERO)
                .report()
                .unacked(),
            1
        );
        stage.assert_released();
        Ok(())
    });
}

#[test]
fn deleting_the_group_ends_a_blocked_stage() {
    each_order_with_watchdog(|order| {
        let stage = BlockedStage::new(order)?;
        stage.group.delete().unwrap();
        stage.assert_released();
        Ok(())
    });
}

#[test]
fn close_drains_a_push_pipeline_to_its_end() {
    each_order_with_watchdog(|order| {
        let (broker, recorder) = (Broker::new(), RecordingHandler::new());
        // The names sort against the flow, so closing the topics in name order would lose records.
        let source = broker.create_topic("c", one_key())?;
        let (middle, sink) = (small_topic(&broker, "b")?, small_topic(&broker, "a")?);
        sink.subscribe(recorder.handler())?;
        for (from, to) in [(&source, &middle), (&middle, &sink)] {
            let (group, broker) = (strict_group(from, order)?, broker.clone());
            let output = group.output(to)?;
            group.subscribe("m", move |record| {
                wait_until(|| broker.state() == BrokerState::Draining);
                Ok(output.publish(*record).map(drop)?)
            })?;
        }
        source.publish_batch(&mut (0..100).collect())?;
        assert!(broker.close_timeout(Duration::MAX).report().is_drained());
        assert_eq!(recorder.payloads(), Vec::from_iter(0..100));
        Ok(())
    });
}

#[test]
fn close_drains_a_pull_pipeline_to_its_end() {
    each_order_with_watchdog(|order| {
        let (broker, recorder) = (Broker::new(), RecordingHandler::new());
        let source = broker.create_topic("source", one_key())?;
        let (group, sink) = (strict_group(&source, order)?, small_topic(&broker, "sink")?);
        sink.subscribe(recorder.handler())?;
        let (mut consumer, output) = (group.consumer("m")?, group.output(&sink)?);
        source.publish_batch(&mut (0..100).collect())?;
        thread::scope(|scope| {
            let close = scope.spawn(|| broker.close_timeout(Duration::MAX).into_report());
            wait_until(|| broker.state() == BrokerState::Draining);
            assert!(matches!(
                sink.publish(0),
                Err(PublishError {
                    kind: Closed { .. },
                    ..
                })
            ));
            while let Ok(batch) = consumer.recv(7) {
                output
                    .publish_batch(&mut batch.iter().map(|record| *record).collect())
                    .unwrap();
                batch.ack().unwrap();
            }
            assert!(close.join().unwrap().is_drained());
        });
        assert_eq!(recorder.payloads(), Vec::from_iter(0..100));
        assert!(matches!(
            output.publish(0),
            Err(PublishError {
                kind: Closed { .. },
                ..
            })
        ));
        Ok(())
    });
}

#[test]
fn cycle_of_blocking_topics_is_refused() -> TestResult {
    let broker = Broker::new();
    let [a, b, c] = ["a", "b", "c"].map(|name| small_topic(&broker, name).unwrap());
    let lossy = broker.create_topic("lossy", TopicConfig::new().overwrite_oldest())?;
    let connect = |from, to| strict_group(from, DeliveryOrder::Partition)?.output(to);
    let (a_to_b, _b_to_c, _a_to_c) = (connect(&a, &b)?, connect(&b, &c)?, connect(&a, &c)?);
    for (from, to) in [(&a, &a), (&b, &a), (&c, &a), (&c, &b)] {
        assert!(matches!(connect(from, to), Err(Error::OutputCycle { .. })));
    }
    let _through_lossy = (
        connect(&c, &lossy)?,
        connect(&lossy, &a)?,
        connect(&lossy, &lossy)?,
    );
    drop(a_to_b);
    let _b_to_a = connect(&b, &a)?;
    assert!(broker.close().report().is_drained());
    Ok(())
}

#[test]
fn output_to_another_broker_or_a_single_producer_topic_is_refused() -> TestResult {
    let (broker, other) = (Broker::new(), Broker::new());
    let group = strict_group(&small_topic(&broker, "source")?, DeliveryOrder::Partition)?;
    let (single, _producer) = broker.create_single_producer("single", TopicConfig::new())?;
    for target in [single, small_topic(&other, "foreign")?] {
        assert!(matches!(
            group.output(&target),
            Err(Error::InvalidConfig {
                field: "output",
                ..
            })
        ));
    }
    Ok(())
}
