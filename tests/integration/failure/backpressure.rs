//! A handler that cannot publish, because of backpressure or a shutdown, uses no attempt.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Waker};
use std::{io, thread};

use futures::executor::LocalPool;
use futures::task::LocalSpawnExt;
use futures::{FutureExt, StreamExt};
use ringlog::PublishErrorKind::Full;
use ringlog::config::presets::handbook;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::executor::Pool;
use ringlog::stats::BrokerState;
use ringlog::testing::{RecordingHandler, Simulator};
use ringlog::time::ManualClock;
use ringlog::{
    Broker, CancellationToken, DeliveryOrder, Error, Failure, Group, GroupConfig, PublishError,
    RetryPolicy, Topic, TopicConfig,
};

use crate::support::{
    CloseResultExt, CountingWaker, TestResult, WATCHDOG, consume, dead_letter_ids, each_driver,
    each_driver_and_order, each_order, millis, secs, wait_until,
};

/// The value that fills a topic of `full_topic`.
const FILLER: u64 = 999;

/// Returns the settings of a group that dead-letters a record at its first failure.
fn strict() -> GroupConfig<u64> {
    GroupConfig::earliest().retry(RetryPolicy::immediate(1))
}

/// Creates a topic that has room for one record, and fills it.
fn full_topic(broker: &Broker, name: &str) -> Result<Topic<u64>, Error> {
    let config = TopicConfig::new().capacity(1).delay_capacity(1);
    let topic = broker.create_topic(name, config.retention(RetentionPolicy::Backlog))?;
    topic.publish(FILLER)?;
    Ok(topic)
}

/// Creates a full topic whose only group takes 20 seconds for each record.
fn slow_topic(broker: &Broker) -> Result<(Topic<u64>, Group<u64>), Error> {
    let topic = full_topic(broker, "slow")?;
    let config = GroupConfig::earliest().retry(RetryPolicy::fixed(2, secs(20)));
    let sink = topic.group("sink", config)?;
    sink.subscribe("m", |record| {
        if record.attempt() == 1 {
            Err("busy".into())
        } else {
            Ok(())
        }
    })?;
    Ok((topic, sink))
}

/// Creates a topic with `count` records, and returns its only group.
fn source(broker: &Broker, config: GroupConfig<u64>, count: u64) -> Result<Group<u64>, Error> {
    let topic = broker.create_topic("source", TopicConfig::new())?;
    topic.publish_batch(&mut (0..count).collect())?;
    topic.group("forward", config)
}

/// Checks that `acked` records are acknowledged, and that no record has used an attempt.
#[track_caller]
fn assert_no_attempt_used(group: &Group<u64>, acked: u64) {
    let counters = group.stats().counters;
    assert_eq!(
        (counters.acked, counters.retried, counters.dead_lettered),
        (acked, 0, 0)
    );
}

#[test]
fn error_from_a_full_topic_uses_no_attempt() {
    type Forward = fn(&Topic<u64>, u64) -> Result<(), Failure>;
    let ways: [Forward; 5] = [
        |target, value| Ok(target.try_publish(value).map(drop)?),
        |target, value| Ok(target.try_publish(value).map(drop).map_err(Error::from)?),
        |target, value| {
            Ok(target
                .try_publish(value)
                .map(drop)
                .map_err(io::Error::other)?)
        },
        |target, value| {
            let result = target.try_publish(value).map(drop);
            result.map_err(|error| Failure::retry_after(millis(50), error))
        },
        |target, value| {
            let token = CancellationToken::new();
            token.cancel();
            Ok(target
                .clone()
                .with_cancellation(token)
                .publish(value)
                .map(drop)?)
        },
    ];

    each_driver_and_order(|f| {
        let topic = f.topic(TopicConfig::new());
        let target = full_topic(f.simulator.broker(), "target")?;
        let group = f.group(&topic, "forward", strict())?;
        let output = target.clone();
        let member = f.join_with(&group, "m", move |r| ways[*r as usize](&output, *r));

        f.publish(&topic, 0..5);
        for _ in 0..5 {
            f.run();
            f.simulator.advance(millis(100));
        }
        assert_no_attempt_used(&group, 0);
        // The handler is called again after a delay, and not in a loop.
        assert!(member.calls().len() <= 40, "{:?}", member.calls());

        let mut sink = target.consumer(GroupConfig::earliest())?;
        let mut received = Vec::new();
        for _ in 0..10 {
            received.extend(consume(&mut sink));
            f.simulator.advance(millis(100));
            f.run();
        }
        received.sort_unstable();
        assert_eq!(received, [0, 1, 2, 3, 4, FILLER]);
        assert_no_attempt_used(&group, 5);
        assert!(member.calls().iter().all(|&(_, attempt)| attempt == 1));
        Ok(())
    });
}

#[test]
fn deferred_record_passes_the_backpressure_on_to_its_own_topic() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let target = full_topic(simulator.broker(), "target")?;
        let config = TopicConfig::new().capacity(1).key_with(|value| *value);
        let topic = simulator.broker().create_topic("source", config)?;

        let group = topic.group("forward", GroupConfig::earliest().order(order))?;
        let output = target.clone();
        group.subscribe("m", move |record| {
            Ok(output.try_publish(*record).map(drop)?)
        })?;

        // The retry queue would clone a record that had failed, and so free its slot.
        topic.publish(0)?;
        simulator.advance(secs(1));
        assert!(matches!(
            topic.try_publish(1).unwrap_err().kind,
            Full { .. }
        ));

        let mut sink = target.consumer(GroupConfig::earliest())?;
        assert_eq!(consume(&mut sink), [FILLER]);
        simulator.advance(secs(1));
        assert_eq!(consume(&mut sink), [0]);
        topic.try_publish(1)?;
        Ok(())
    });
}

#[test]
fn error_from_a_full_delay_queue_uses_no_attempt() -> TestResult {
    let simulator = Simulator::new(0);
    let target = simulator
        .broker()
        .create_topic("later", TopicConfig::new().delay_capacity(1))?;
    let group = source(simulator.broker(), strict(), 3)?;
    group.subscribe("m", move |record| {
        Ok(target.publish_after(*record, secs(5))?)
    })?;

    simulator.advance(secs(20));
    assert_no_attempt_used(&group, 3);
    Ok(())
}

#[test]
fn other_failure_uses_an_attempt_while_a_topic_is_full() {
    each_driver(|f| {
        let topic = f.topic(TopicConfig::new());
        let full = full_topic(f.simulator.broker(), "full")?;
        let deleted = full_topic(f.simulator.broker(), "deleted")?;
        f.simulator.broker().delete_topic("deleted")?;
        let group = f.group(&topic, "forward", strict())?;
        f.join_with(&group, "m", move |record| {
            let error = full.try_publish(*record).unwrap_err();
            match *record {
                0 => Err("the record is malformed".into()),
                1 => Err(Failure::reject(error)),
                _ => Ok(deleted.publish(*record).map(drop)?),
            }
        });

        f.publish(&topic, 0..3);
        f.run();
        assert_eq!(group.dead_letters(None, usize::MAX).unwrap().len(), 3);
        Ok(())
    });
}

#[test]
fn batch_that_exceeds_the_capacity_of_its_target_is_forwarded() -> TestResult {
    let simulator = Simulator::new(0);
    let target = simulator
        .broker()
        .create_topic("target", TopicConfig::new().capacity(2))?;
    target.subscribe(|_| Ok(()))?;
    let group = source(simulator.broker(), strict(), 10)?;
    group.subscribe_batch("m", move |batch| {
        for record in batch {
            target.try_publish(*record)?;
        }
        Ok(())
    })?;

    simulator.advance(secs(5));
    assert_no_attempt_used(&group, 10);
    Ok(())
}

#[test]
fn pool_at_its_thread_limit_uses_no_attempt() -> TestResult {
    const STAGES: usize = 30;
    let clock = ManualClock::new();
    let config = BrokerConfig::new()
        .clock(clock.clone())
        .executor(Pool::with_max_threads(2, 4)?);
    let broker = Broker::with_config(config);
    let input = broker.create_topic("input", TopicConfig::new())?;
    let target = full_topic(&broker, "target")?;

    let mut groups = Vec::new();
    for index in 0..STAGES {
        let group = input.group(&index.to_string(), strict())?;
        let output = group.output(&target)?;
        group.subscribe("m", move |record| Ok(output.publish(*record).map(drop)?))?;
        groups.push(group);
    }
    input.publish(0)?;
    wait_until(|| target.stats().partitions[0].rejected >= STAGES as u64 - 3);

    let mut sink = target.consumer(GroupConfig::earliest())?;
    wait_until(|| {
        consume(&mut sink);
        clock.advance(millis(100));
        groups.iter().all(|group| group.lag().unwrap() == 0)
    });
    for group in &groups {
        assert_no_attempt_used(group, 1);
    }
    Ok(())
}

#[test]
fn redrive_into_a_full_topic_leaves_the_dead_letter_unchanged() -> TestResult {
    let broker = Broker::new();
    let target = full_topic(&broker, "target")?;
    let group = source(&broker, strict(), 1)?;
    group.consumer("m")?.recv(1)?.nack("malformed")?;

    _ = group.redrive(dead_letter_ids(&group))?;
    let refusal = target.try_publish(0).unwrap_err();
    group.consumer("m")?.try_recv(1)?.nack(refusal)?;

    let dead_letter = &group.dead_letters(None, usize::MAX).unwrap()[0];
    assert_eq!((dead_letter.attempts(), dead_letter.kind()), (1, "Error"));
    Ok(())
}

#[test]
fn default_publish_outwaits_the_default_retries() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new())?;
    let subscription = topic.subscribe(|record| match (*record, record.attempt()) {
        (0, ..=4) => Err("failed".into()),
        _ => Ok(()),
    })?;

    topic.publish_batch(&mut (0..10_000).collect())?;
    assert!(simulator.broker().close().report().is_drained());
    assert_eq!(subscription.stats().counters.acked, 10_000);
    Ok(())
}

#[test]
fn default_and_handbook_topics_have_their_own_waits() -> TestResult {
    for (config, expected) in [(TopicConfig::new(), secs(30)), (handbook::topic(), secs(1))] {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", config.capacity(1))?;
        topic.group("idle", strict())?;
        topic.publish(0)?;

        let result = topic.publish(1);
        assert!(
            matches!(result, Err(PublishError { kind: Full { timeout, .. }, .. }) if timeout == expected)
        );
    }
    Ok(())
}

mod leases {
    use super::*;

    #[test]
    fn lease_outlasts_a_blocked_output() {
        each_driver_and_order(|f| {
            let topic = f.topic(TopicConfig::new());
            let (target, _) = slow_topic(f.simulator.broker())?;
            let group = f.group(&topic, "forward", strict().lease(secs(1)))?;
            let output = group.output(&target)?;
            topic.publish_batch(&mut vec![0, 1, 2])?;

            f.join_with(&group, "m", move |record| {
                Ok(output.publish(*record).map(drop)?)
            });
            f.run();
            assert_no_attempt_used(&group, 3);
            Ok(())
        });
    }

    #[test]
    fn lease_of_a_whole_batch_outlasts_a_blocked_publish() -> TestResult {
        let simulator = Simulator::new(0);
        let (target, _) = slow_topic(simulator.broker())?;
        let group = source(simulator.broker(), strict().lease(secs(1)), 3)?;
        let member = MemberConfig::new("m").prefetch(3);
        group.subscribe_batch(member, move |batch| {
            for record in batch {
                target.publish(*record)?;
            }
            Ok(())
        })?;

        simulator.run_until_idle();
        assert_no_attempt_used(&group, 3);
        Ok(())
    }

    #[test]
    fn lease_is_renewed_after_a_blocked_publish_and_then_expires() -> TestResult {
        let simulator = Simulator::new(0);
        let (target, _) = slow_topic(simulator.broker())?;
        let config = GroupConfig::earliest().lease(secs(1));
        let group = source(simulator.broker(), config, 1)?;
        let token = ringlog::CancellationToken::new();
        let consumer = group.consumer("m")?.with_cancellation(token.clone());

        consumer.for_each(|_| {
            // Half of the lease has passed when the wait begins.
            simulator.advance(millis(500));
            target.publish(0)?;
            simulator.advance(millis(999));
            assert_eq!(group.stats().counters.retried, 0);
            simulator.advance(millis(1));

            token.cancel();
            Ok(())
        })?;

        // The ack was fenced. A panic of the handler would not have reached the cancellation.
        let counters = group.stats().counters;
        assert_eq!((counters.acked, counters.retried), (0, 1));
        Ok(())
    }

    #[test]
    fn lease_ends_the_wait_of_a_consumer_for_its_own_topic() -> TestResult {
        let simulator = Simulator::new(0);
        let topic = full_topic(simulator.broker(), "t")?;
        let config = GroupConfig::earliest()
            .order(DeliveryOrder::Shared)
            .lease(secs(1));
        let group = topic.group("g", config)?;
        let mut consumer = group.consumer("blocked")?;
        let _batch = consumer.recv(1)?;
        group.subscribe("healthy", |_| Ok(()))?;

        topic.publish(0)?;
        assert_eq!(group.stats().counters.retried, 1);
        Ok(())
    }

    /// Runs a task for 100 seconds of simulated time.
    fn simulate(simulator: &Simulator, task: impl Future<Output = ()> + 'static) {
        let mut pool = LocalPool::new();
        pool.spawner().spawn_local(task).unwrap();
        for _ in 0..200 {
            pool.run_until_stalled();
            simulator.advance(millis(500));
        }
    }

    #[test]
    fn leases_of_a_concurrent_stream_outlast_a_pending_output() -> TestResult {
        let simulator = Simulator::new(0);
        let (target, _) = slow_topic(simulator.broker())?;
        let group = source(
            simulator.broker(),
            strict().order(DeliveryOrder::Shared).lease(secs(1)),
            3,
        )?;
        let output = group.output(&target)?;
        let deliveries = group.consumer("m")?.into_stream().map(Result::unwrap);

        simulate(&simulator, async move {
            let forward = async |delivery: ringlog::Delivery<u64>| {
                output.publish_async(**delivery).await.unwrap();
                delivery.ack().unwrap();
            };
            deliveries
                .map(forward)
                .buffer_unordered(3)
                .collect::<()>()
                .await;
        });
        assert_no_attempt_used(&group, 3);
        Ok(())
    }

    #[test]
    fn extension_of_a_lease_outlasts_a_blocked_publish() -> TestResult {
        let simulator = Simulator::new(0);
        let (target, _) = slow_topic(simulator.broker())?;
        let group = source(simulator.broker(), strict().lease(secs(1)), 1)?;
        let mut consumer = group.consumer("m")?;
        let batch = consumer.recv(1)?;
        batch.extend_lease(secs(10))?;

        group.output(&target)?.publish(0)?;
        simulator.advance(secs(9));
        batch.ack()?;
        assert_no_attempt_used(&group, 1);
        Ok(())
    }

    #[test]
    fn hung_lease_expires_although_the_waits_of_unknown_callers_overlap() -> TestResult {
        for order in [DeliveryOrder::Shared, DeliveryOrder::Partition] {
            let simulator = Simulator::new(0);
            let target = full_topic(simulator.broker(), "target")?;
            let config = GroupConfig::earliest().order(order).lease(secs(1));
            let group = source(simulator.broker(), config, 1)?;
            let output = group.output(&target)?;
            let mut hung = group.consumer("hung")?;
            let _batch = hung.recv_async(1).now_or_never().unwrap()?;

            let begin_wait = || {
                let mut publish = output.publish_async(0);
                let waker = Waker::from(Arc::<CountingWaker>::default());
                assert!(
                    publish
                        .poll_unpin(&mut Context::from_waker(&waker))
                        .is_pending()
                );
                publish
            };

            // The first wait could be that of the record. The second begins too late for that.
            let first = begin_wait();
            simulator.advance(secs(5));
            let _second = begin_wait();
            simulator.advance(secs(5));
            drop(first);

            simulator.advance(millis(999));
            assert_eq!(group.stats().counters.retried, 0);
            simulator.advance(millis(1));
            assert_eq!(group.stats().counters.retried, 1);
        }
        Ok(())
    }

    #[test]
    fn hung_lease_expires_between_the_waits_of_an_unknown_caller() -> TestResult {
        for order in [DeliveryOrder::Shared, DeliveryOrder::Partition] {
            let simulator = Simulator::new(0);
            let target = full_topic(simulator.broker(), "target")?;
            let mut sink = target.consumer(GroupConfig::earliest())?;
            let group = source(simulator.broker(), strict().order(order).lease(secs(1)), 1)?;
            let output = group.output(&target)?;
            let mut hung = group.consumer("hung")?;
            let _batch = hung.recv_async(1).now_or_never().unwrap()?;

            // Only the time outside of the waits counts.
            for _ in 0..3 {
                assert_eq!(
                    group.stats().counters.retried
                        + group.dead_letters(None, usize::MAX).unwrap().len() as u64,
                    0
                );
                let mut publish = output.publish_async(0);
                let waker = Waker::from(Arc::<CountingWaker>::default());
                assert!(
                    publish
                        .poll_unpin(&mut Context::from_waker(&waker))
                        .is_pending()
                );

                simulator.advance(secs(5));
                consume(&mut sink);
                publish.now_or_never().unwrap()?;
                simulator.advance(millis(400));
            }

            let mut healthy = group.consumer("healthy")?;
            assert!(healthy.try_recv(1).is_err());
            assert_eq!(group.dead_letters(None, usize::MAX).unwrap().len(), 1);
        }
        Ok(())
    }

    #[test]
    fn consumer_keeps_its_partition_during_a_blocked_publish() -> TestResult {
        let simulator = Simulator::new(0);
        let (target, _) = slow_topic(simulator.broker())?;
        let group = source(simulator.broker(), strict().lease(secs(1)), 2)?;
        let mut consumer = group.consumer("m")?;
        group.subscribe("other", |_| Ok(()))?;
        let is_stalled = || group.stats().members.iter().any(|member| member.stalled);

        let batch = consumer.recv(1)?;
        group.output(&target)?.publish(0)?;
        batch.ack()?;
        simulator.advance(millis(999));
        assert!(!is_stalled());

        simulator.advance(millis(1));
        assert!(is_stalled());
        Ok(())
    }

    #[test]
    fn run_drops_a_hung_call_and_keeps_one_that_waits_to_publish() -> TestResult {
        let simulator = Simulator::new(0);
        let (target, _) = slow_topic(simulator.broker())?;
        let group = source(
            simulator.broker(),
            strict().order(DeliveryOrder::Shared).lease(secs(1)),
            2,
        )?;
        let start = simulator.now();

        let run = group.consumer("m")?.run(2, move |record| {
            let target = target.clone();
            async move {
                if *record == 0 {
                    pending::<()>().await;
                }
                Ok(target.publish_async(*record).await.map(drop)?)
            }
        });
        simulate(&simulator, async { run.await.unwrap() });

        assert_eq!(group.stats().counters.acked, 1);
        let dead_letters = group.dead_letters(None, usize::MAX).unwrap();
        assert_eq!(dead_letters.len(), 1);
        assert_eq!(dead_letters[0].failed_at(), start.saturating_add(secs(1)));
        Ok(())
    }
}

mod shutdown {
    use std::time::Duration;

    use ringlog::Overflow;

    use super::*;
    use crate::support::fixtures::HandleOwner;

    /// Creates a topic, and records what is published to it.
    fn recorded_topic(broker: &Broker) -> Result<(Topic<u64>, RecordingHandler<u64>), Error> {
        let topic = broker.create_topic("target", TopicConfig::new())?;
        let recorder = RecordingHandler::new();
        topic.subscribe(recorder.handler())?;
        Ok((topic, recorder))
    }

    /// Calls `during` once the broker is draining, and returns whether it has drained.
    fn close_during(broker: &Broker, during: impl FnOnce()) -> bool {
        thread::scope(|scope| {
            let close = scope.spawn(|| broker.close_timeout(WATCHDOG).into_report());
            wait_until(|| broker.state() != BrokerState::Running);
            during();
            close.join().unwrap().is_drained()
        })
    }

    #[test]
    fn close_does_not_wait_for_a_handler_that_waits_for_a_group_without_members() -> TestResult {
        let endless = || TopicConfig::new().block_when_full(Duration::MAX);
        let limits = [
            (endless().capacity(1), GroupConfig::earliest()),
            (
                endless(),
                GroupConfig::earliest().overflow(Overflow::Block(1)),
            ),
        ];

        for (topic_config, sink_config) in limits {
            for leaves_during_close in [false, true] {
                let broker = Broker::new();
                let target = broker.create_topic("target", topic_config.clone())?;
                let sink = target.group("sink", sink_config.clone())?;
                let mut consumer = Some(sink.consumer("m")?);
                target.publish(FILLER)?;

                let group = source(&broker, strict(), 1)?;
                let output = target.clone();
                group.subscribe("m", move |record| Ok(output.publish(*record).map(drop)?))?;
                wait_until(|| target.stats().partitions[0].blocked == 1);

                if !leaves_during_close {
                    consumer = None;
                }
                let mut close = pin!(broker.close_timeout_async(Duration::MAX));
                let mut result = close.as_mut().now_or_never();
                drop(consumer);

                wait_until(|| {
                    if result.is_none() {
                        result = close.as_mut().now_or_never();
                    }
                    result.is_some()
                });
                assert_eq!(result.unwrap().report().unacked(), 2);
                assert_no_attempt_used(&group, 0);
            }
        }
        Ok(())
    }

    #[test]
    fn close_does_not_wait_for_a_handler_that_waits_for_a_backlog_without_groups() -> TestResult {
        let simulator = Simulator::new(0);
        let target = full_topic(simulator.broker(), "target")?;
        let group = source(simulator.broker(), strict(), 1)?;
        group.subscribe("m", move |record| Ok(target.publish(*record).map(drop)?))?;

        let report = simulator.broker().close_timeout(secs(100)).into_report();

        assert_eq!((simulator.now().as_nanos(), report.unacked()), (0, 1));
        assert_no_attempt_used(&group, 0);
        Ok(())
    }

    #[test]
    fn close_reports_the_records_of_a_cycle_through_a_collecting_consumer() -> TestResult {
        let simulator = Simulator::new(0);
        let broker = simulator.broker();
        let topic = broker.create_topic("t", TopicConfig::<u64>::new())?;
        let mut collector = topic.group("collect", strict())?.consumer("m")?;
        let stage = topic.group("republish", strict().after(["collect"]))?;
        let owner = HandleOwner::new(&topic);
        let output = owner.getter();
        stage.subscribe("m", move |record| {
            Ok(output().publish(*record).map(drop)?)
        })?;
        topic.publish(7)?;

        // The stage needs the collector's ack, which needs the stage's target to be sealed.
        let receipt = collector.recv(1)?.detach();
        let is_drained = broker.close_timeout(secs(60)).report().is_drained();

        assert!(collector.recv(1).is_err());
        receipt.ack()?;
        simulator.run_until_idle();

        let mut left = Vec::new();
        stage.for_each_unacked(|record| left.push(*record))?;
        assert_eq!((is_drained, left), (false, vec![7]));
        assert_no_attempt_used(&stage, 0);
        Ok(())
    }

    /// Returns a deleted topic of `broker`, and a topic of a broker that has closed.
    fn unavailable_topics(broker: &Broker) -> Result<[Topic<u64>; 2], Error> {
        let deleted = broker.create_topic("deleted", TopicConfig::new())?;
        broker.delete_topic("deleted")?;

        let other = Broker::new();
        let foreign = other.create_topic("foreign", TopicConfig::new())?;
        other.close()?;
        Ok([deleted, foreign])
    }

    #[test]
    fn closed_from_an_unavailable_topic_does_not_stop_a_handler_during_a_close() -> TestResult {
        for index in 0..2 {
            let simulator = Simulator::new(0);
            let target = unavailable_topics(simulator.broker())?[index].clone();
            let group = source(simulator.broker(), strict(), 3)?;
            group.subscribe("m", move |record| match *record {
                0 => Ok(target.publish(0).map(drop)?),
                _ => Ok(()),
            })?;

            let report = simulator.broker().close().into_report();
            assert!(report.is_drained(), "{report}");
            assert_eq!(
                (
                    group.stats().counters.acked,
                    group.dead_letters(None, usize::MAX).unwrap().len()
                ),
                (2, 1)
            );
        }
        Ok(())
    }

    #[test]
    fn closed_from_an_unavailable_topic_does_not_stop_a_consumer_during_a_close() -> TestResult {
        for index in 0..2 {
            let broker = Broker::new();
            let target = unavailable_topics(&broker)?[index].clone();
            let group = source(&broker, strict(), 3)?;
            let mut consumer = group.consumer("m")?;

            let is_drained = close_during(&broker, || {
                while let Ok(batch) = consumer.recv(1) {
                    let error = target.publish(0).unwrap_err();
                    batch.nack(error).unwrap();
                }
            });
            assert!(is_drained);
            assert_eq!(group.dead_letters(None, usize::MAX).unwrap().len(), 3);
        }
        Ok(())
    }

    #[test]
    fn stream_forwards_its_ready_chunks_during_a_close() -> TestResult {
        let broker = Broker::new();
        let (target, recorder) = recorded_topic(&broker)?;
        let group = source(&broker, strict(), 15)?;
        let output = group.output(&target)?;
        let mut chunks = group
            .consumer("m")?
            .into_stream()
            .map(Result::unwrap)
            .ready_chunks(10);

        let forward = async move {
            while let Some(chunk) = chunks.next().await {
                for delivery in chunk {
                    let result = output.publish_async(**delivery).await;
                    delivery
                        .settle(result.map(drop).map_err(Failure::from))
                        .unwrap();
                }
            }
        };
        let is_drained = close_during(&broker, || futures::executor::block_on(forward));
        assert_eq!(recorder.payloads(), Vec::from_iter(0..15));
        assert!(is_drained);
        Ok(())
    }

    #[test]
    fn suspended_publish_through_an_output_continues_during_a_close() -> TestResult {
        let broker = Broker::with_config(BrokerConfig::new().clock(ManualClock::new()));
        let target = full_topic(&broker, "target")?;
        let mut sink = target.consumer(GroupConfig::earliest())?;
        let group = source(&broker, strict(), 1)?;
        let output = group.output(&target)?;
        let mut deliveries = group.consumer("m")?.into_stream().map(Result::unwrap);

        futures::executor::block_on(async {
            let delivery = deliveries.next().await.unwrap();
            let mut publish = output.publish_async(0);
            assert!(futures::poll!(&mut publish).is_pending());

            let mut close = pin!(broker.close_timeout_async(WATCHDOG));
            assert!(close.as_mut().now_or_never().is_none());
            assert!(futures::poll!(&mut publish).is_pending());

            sink.recv(1)?.ack()?;
            publish.await?;
            delivery.ack()?;

            assert_no_attempt_used(&group, 1);
            assert_eq!(target.stats().partitions[0].blocked, 1);
            Ok(())
        })
    }

    #[test]
    fn close_ends_if_a_consumer_cannot_forward_its_records() -> TestResult {
        for drops_receipt in [false, true] {
            let broker = Broker::new();
            let (target, _) = recorded_topic(&broker)?;
            let group = source(&broker, strict(), 3)?;
            let mut consumer = group.consumer("m")?;

            let is_drained = close_during(&broker, || {
                while let Ok(batch) = consumer.recv(1) {
                    let receipt = batch.detach();
                    let target = target.clone();
                    let worker = thread::spawn(move || {
                        let error = target.publish(0).unwrap_err();
                        if !drops_receipt {
                            receipt.nack(error).unwrap();
                        }
                    });
                    worker.join().unwrap();
                }
            });

            // A drop is an ordinary nack, whereas the error of the publish uses no attempt.
            assert_eq!(is_drained, drops_receipt);
            if drops_receipt {
                assert_eq!(group.stats().dead_letters, 3);
            } else {
                assert_no_attempt_used(&group, 0);
            }
        }
        Ok(())
    }

    #[test]
    fn publish_after_a_close_uses_no_attempt() -> TestResult {
        let broker = Broker::new();
        let (target, _) = recorded_topic(&broker)?;
        let group = source(&broker, strict(), 3)?;
        let mut consumer = group.consumer("m")?;
        let _ = broker.close_timeout(secs(0));

        while let Ok(batch) = consumer.recv(1) {
            batch.nack(target.publish(0).unwrap_err())?;
        }
        assert_no_attempt_used(&group, 0);
        Ok(())
    }

    #[test]
    fn stopping_a_batch_handler_that_settles_each_record_uses_no_attempt() -> TestResult {
        let broker = Broker::new();
        let target = full_topic(&broker, "target")?;
        let group = source(&broker, strict(), 3)?;
        let output = group.output(&target)?;
        let subscription = group.subscribe_batch("m", move |batch| {
            for record in batch {
                let result = output.publish(*record).map(drop);
                batch.settle(
                    record.offset(),
                    result.map_err(|error| error.to_string().into()),
                )?;
            }
            Ok(())
        })?;

        wait_until(|| target.stats().partitions[0].blocked == 1);
        subscription.stop();
        assert_no_attempt_used(&group, 0);
        Ok(())
    }
}

#[test]
fn cancelled_publish_to_the_own_full_topic_ends_with_a_dead_letter() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = full_topic(simulator.broker(), "t")?;
    let group = topic.group("g", strict())?;
    let token = CancellationToken::new();
    token.cancel();

    let own = topic.with_cancellation(token);
    group.subscribe("m", move |_| Ok(own.publish(1).map(drop)?))?;
    simulator.run_until_idle();

    assert_eq!(group.stats().counters.dead_lettered, 1);
    Ok(())
}

#[test]
fn record_whose_output_never_fits_is_diagnosed_and_reported_by_a_close() -> TestResult {
    let simulator = Simulator::new(0);
    let target = simulator
        .broker()
        .create_topic("target", TopicConfig::new().capacity(1))?;
    target.subscribe(|_| Ok(()))?;

    let group = source(simulator.broker(), strict(), 1)?;
    group.subscribe("m", move |_| {
        target.try_publish(1)?;
        target.try_publish(2)?;
        Ok(())
    })?;
    simulator.advance(secs(1));

    let diagnosis = group.diagnose(0)?.to_string();
    assert!(
        diagnosis.contains("deferred by backpressure"),
        "{diagnosis}"
    );

    let report = simulator.broker().close().into_report();
    assert!(!report.is_drained(), "{report}");
    assert_eq!(group.stats().unacked, 1);
    Ok(())
}
