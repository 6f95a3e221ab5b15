//! Records that their handlers postpone.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use ringlog::config::BrokerConfig;
use ringlog::testing::{RecordingHandler, SimulatedDisk, Simulator};
use ringlog::{
    CancellationToken, DeliveryOrder, Failure, GroupConfig, Overflow, RecvError, RetryPolicy,
    Topic, TopicConfig,
};

use crate::support::*;

const MINUTE: Duration = secs(60);

fn durable_topic(disk: &SimulatedDisk) -> (Simulator, Topic<u64>) {
    let simulator = Simulator::open(0, disk.storage(), BrokerConfig::new()).unwrap();
    let config = TopicConfig::new()
        .durable()
        .key_with(|value: &u64| value % 10);
    let topic = simulator.broker().create_topic("t", config).unwrap();

    (simulator, topic)
}

#[test]
fn postponed_record_returns_after_its_delay_as_the_same_attempt() {
    each_driver_order_and_capacity(|fixture| {
        let topic = fixture.topic(TopicConfig::new());
        let config = GroupConfig::earliest().retry(RetryPolicy::immediate(1));
        let group = fixture.group(&topic, "g", config)?;

        // A delay of zero counts as one millisecond.
        let calls = AtomicU32::new(0);
        let member = fixture.join_with(&group, "m", move |_| match calls.fetch_add(1, SeqCst) {
            0 => Err(Failure::postpone(millis(3))),
            1 => Err(Failure::postpone(Duration::ZERO)),
            _ => Ok(()),
        });
        fixture.publish(&topic, [7]);

        fixture.advance(2);
        assert_eq!(member.calls(), [(7, 1)]);
        assert!(group.diagnose(0)?.is_postponed);

        fixture.advance(1);
        assert_eq!(member.calls(), [(7, 1); 2]);

        fixture.advance(1);
        assert_eq!(member.calls(), [(7, 1); 3]);

        let counters = group.stats().counters;
        assert_eq!((counters.acked, counters.retried), (1, 0));
        Ok(())
    });
}

#[test]
fn rate_limits_do_not_lengthen_the_backoff() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let config = GroupConfig::earliest().order(order);
        let group = topic.group("g", config.retry(RetryPolicy::exponential(2, MINUTE)))?;

        let mut calls = 0;
        group.subscribe("m", move |record| {
            calls += 1;
            match calls {
                ..=10 => Err(Failure::postpone(MINUTE)),
                11 => Err("the service is down".into()),
                _ if record.attempt() == 2 => Ok(()),
                _ => Err(Failure::reject("a postponement has used an attempt")),
            }
        })?;
        topic.publish(1)?;

        simulator.advance(11 * MINUTE - millis(1));
        assert_eq!(group.stats().counters.acked, 0);

        simulator.advance(millis(1));
        assert_eq!(group.stats().counters.acked, 1);
        Ok(())
    });
}

/// Unlike a record that has met backpressure, it does not stay in the ring.
#[test]
fn postponed_record_holds_up_only_its_key() {
    each_driver_with(&[DeliveryOrder::Key], &[3], |fixture| {
        let topic = fixture.topic(TopicConfig::new());
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;
        let member = fixture.join_with(&group, "m", |record| match *record {
            0 => Err(Failure::postpone(MINUTE)),
            _ => Ok(()),
        });

        fixture.publish(&topic, [0, 10]);
        fixture.publish(&topic, 1..10);
        fixture.run();

        let mut values = member.values();
        values.sort_unstable();
        assert_eq!(values, Vec::from_iter(0..10));
        Ok(())
    });
}

#[test]
fn postponing_does_not_halt() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let group = topic.group("g", GroupConfig::earliest().halt_on_failure())?;
    let mut consumer = group.consumer("m")?;
    topic.publish_batch(&mut vec![1, 2])?;

    consumer.try_recv(2)?.nack(Failure::postpone(MINUTE))?;
    assert_eq!(consumer.try_recv(2).unwrap_err(), RecvError::Empty);

    // Nothing has failed, so the batch stays together.
    simulator.advance(MINUTE);
    assert_eq!(consumer.try_recv(2)?.len(), 2);
    Ok(())
}

#[test]
fn close_waits_for_a_stored_retry_but_not_for_a_stored_postponed_record() {
    each_order(|order| {
        for timeout in [60 * MINUTE, Duration::MAX] {
            let storage = SimulatedDisk::new(0).storage();
            let simulator = Simulator::open(0, storage, BrokerConfig::new())?;
            let config = TopicConfig::<u64>::new()
                .durable()
                .partitions(2)
                .key_with(|value| *value);
            let topic = simulator.broker().create_topic("t", config)?;
            let group = topic.group("g", GroupConfig::earliest().order(order))?;

            // Record 2 is postponed first, and its failure then makes it an ordinary retry.
            let postponements = Arc::new(AtomicU64::new(0));
            let count = postponements.clone();
            let mut is_first_call = true;
            group.subscribe("m", move |record| match (*record, record.attempt()) {
                (1, _) => {
                    count.fetch_add(1, SeqCst);
                    Err(Failure::postpone(secs(2)))
                }
                _ if std::mem::take(&mut is_first_call) => Err(Failure::postpone(secs(1))),
                (_, 1) => Err(Failure::retry_after(MINUTE, "down")),
                _ => Ok(()),
            })?;
            topic.publish_to(0, 1)?;
            topic.publish_to(1, 2)?;
            simulator.advance(secs(1));

            let report = simulator.broker().close_timeout(timeout).into_report();
            assert_eq!((report.unacked(), group.stats().counters.acked), (1, 1));
            assert_eq!(postponements.load(SeqCst), 1);
            assert!(simulator.now().as_nanos() < (2 * MINUTE).as_nanos() as u64);
        }
        Ok(())
    });
}

/// In shared order, a stored record that waits does not count toward the limit.
#[test]
fn close_does_not_wait_for_a_handler_that_publishes_behind_a_stored_postponed_record() -> TestResult
{
    for waits in [false, true] {
        let storage = SimulatedDisk::new(0).storage();
        let simulator = Simulator::open(0, storage, BrokerConfig::new())?;
        let broker = simulator.broker();
        let input = broker.create_topic("input", TopicConfig::<u64>::new())?;
        let config = TopicConfig::<u64>::new()
            .durable()
            .manual_confirm()
            .key_with(|_| 0);
        let output = broker.create_topic("output", config.block_when_full(Duration::MAX))?;

        let config = GroupConfig::earliest().overflow(Overflow::Block(2));
        let limited = output.group("g", config)?;
        limited.subscribe("m", |_| Err(Failure::postpone(MINUTE)))?;

        let forwarder = input.group("g", GroupConfig::earliest())?;
        forwarder.subscribe("m", move |record| {
            let timeout = if waits { 10 * MINUTE } else { Duration::ZERO };
            output.publish_timeout(*record, timeout)?;
            Ok(())
        })?;
        input.publish_batch(&mut (0..20).collect())?;

        assert_eq!(broker.close_timeout(60 * MINUTE).report().unacked(), 20);
        assert!(forwarder.stats().unacked > 0);
        assert!(simulator.now().as_nanos() < MINUTE.as_nanos() as u64);
    }
    Ok(())
}

#[test]
fn close_waits_for_a_handler_that_publishes_behind_a_postponed_record_in_memory() {
    each_order(|order| {
        for waits in [false, true] {
            let simulator = Simulator::new(0);
            let broker = simulator.broker();
            let input = broker.create_topic("input", TopicConfig::<u64>::new())?;
            let config = TopicConfig::<u64>::new().capacity(2).key_with(|_| 0);
            let output = broker.create_topic("output", config.block_when_full(Duration::MAX))?;

            // The first two calls postpone their records.
            let mut calls = 0;
            let limited = output.group("g", GroupConfig::earliest().order(order))?;
            limited.subscribe("m", move |_| {
                calls += 1;
                if calls <= 2 {
                    return Err(Failure::postpone(MINUTE));
                }
                Ok(())
            })?;

            let forwarder = input.group("g", GroupConfig::earliest())?;
            forwarder.subscribe("m", move |record| {
                let timeout = if waits { 10 * MINUTE } else { Duration::ZERO };
                output.publish_timeout(*record, timeout)?;
                Ok(())
            })?;
            input.publish_batch(&mut (0..20).collect())?;

            broker.close_timeout(60 * MINUTE)?;
            assert_eq!(limited.stats().counters.acked, 20);
        }
        Ok(())
    });
}

#[test]
fn jobs_that_are_postponed_at_shutdown_all_run_after_the_restart() {
    each_order(|order| {
        let disk = SimulatedDisk::new(0);
        let config = || GroupConfig::earliest().order(order);

        let (simulator, topic) = durable_topic(&disk);
        let shutdown = CancellationToken::new();
        let token = shutdown.clone();
        topic.group("g", config())?.subscribe("m", move |_| {
            if token.is_cancelled() {
                return Err(Failure::postpone(Duration::ZERO));
            }
            Ok(())
        })?;
        topic.publish_batch(&mut (0..10).collect())?;
        simulator.broker().drain(MINUTE)?;

        topic.publish_batch(&mut (10..110).collect())?;
        shutdown.cancel();
        let start = simulator.now();
        assert_eq!(simulator.broker().close().report().unacked(), 100);
        assert!(simulator.now() < start.saturating_add(secs(1)));

        let (simulator, topic) = durable_topic(&disk.restart());
        let (group, recorder) = (topic.group("g", config())?, RecordingHandler::new());
        group.subscribe("m", recorder.handler())?;
        simulator.broker().drain(MINUTE)?;

        let stats = group.stats();
        assert_eq!((stats.counters.acked, stats.dead_letters), (100, 0));
        Ok(())
    });
}

#[test]
fn restart_keeps_the_due_time_and_a_close_still_does_not_wait() {
    each_order(|order| {
        let mut disk = SimulatedDisk::new(0);
        let config = || GroupConfig::earliest().order(order);

        let (simulator, topic) = durable_topic(&disk);
        let mut consumer = topic.group("g", config())?.consumer("m")?;
        topic.publish(1)?;
        topic.flush()?;
        consumer.try_recv(1)?.nack(Failure::postpone(MINUTE))?;
        drop(consumer);
        simulator.broker().close()?;

        disk = disk.restart();
        let (simulator, topic) = durable_topic(&disk);
        let recorder = RecordingHandler::new();
        topic
            .group("g", config())?
            .subscribe("m", recorder.handler())?;
        assert_eq!(
            simulator
                .broker()
                .close_timeout(Duration::MAX)
                .report()
                .unacked(),
            1
        );
        assert_eq!(recorder.payloads(), [0_u64; 0]);

        disk = disk.restart();
        let (simulator, topic) = durable_topic(&disk);
        let mut consumer = topic.group("g", config())?.consumer("m")?;
        simulator.advance(MINUTE - secs(1));
        assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);

        simulator.advance(secs(1));
        assert_eq!(consumer.try_recv(1)?.iter().next().unwrap().attempt(), 1);
        Ok(())
    });
}

#[test]
fn postponed_batch_stays_whole_only_in_partition_order() -> TestResult {
    for (order, len) in [
        (DeliveryOrder::Partition, 5),
        (DeliveryOrder::Shared, 1),
        (DeliveryOrder::Key, 1),
    ] {
        let (simulator, topic) = durable_topic(&SimulatedDisk::new(0));
        let mut consumer = topic.consumer(GroupConfig::earliest().order(order))?;
        topic.publish_batch(&mut (0..5).collect())?;
        topic.flush()?;

        consumer.try_recv(5)?.nack(Failure::postpone(MINUTE))?;
        simulator.advance(MINUTE);
        assert_eq!(consumer.try_recv(5)?.len(), len, "{order:?}");
    }
    Ok(())
}

#[test]
fn postponed_record_that_is_in_flight_in_a_crash_is_due_after_the_restart() -> TestResult {
    let disk = SimulatedDisk::new(0);
    let (simulator, topic) = durable_topic(&disk);
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.confirm(topic.publish(7)?)?;

    consumer.try_recv(1)?.nack(Failure::postpone(MINUTE))?;
    simulator.advance(MINUTE);
    let _in_flight = consumer.try_recv(1)?;
    topic.flush()?;

    // The delivery has caused no save, so the record counts as waiting until a member asks for it.
    let (simulator, topic) = durable_topic(&disk.restart());
    simulator.advance(MINUTE);
    let group = topic.group("g", GroupConfig::earliest())?;
    assert_eq!(group.stats().partitions[0].waiting, 1);
    assert_eq!(consume(&mut group.consumer("m")?), [7]);
    Ok(())
}
