//! The defaults of shared and key order, their two limits, and the turns that retries take.

use std::sync::Arc;
use std::time::Duration;

use ringlog::stats::Limit;
use ringlog::testing::Simulator;
use ringlog::{Consumer, DeliveryOrder, Failure, Group, GroupConfig, Record, RetryPolicy};
use ringlog::{Topic, TopicConfig};

use crate::support::*;

const SHARED_AND_KEY: [DeliveryOrder; 2] = [DeliveryOrder::Shared, DeliveryOrder::Key];

/// A key, and a token that counts the payloads in memory.
type Job = (u64, Arc<()>);

fn in_order<T: Clone + Send + Sync + 'static>(order: DeliveryOrder) -> GroupConfig<T> {
    GroupConfig::earliest().order(order)
}

fn job_topic(simulator: &Simulator, capacity: usize) -> Topic<Job> {
    let config = TopicConfig::new().capacity(capacity);
    let config = config.key_with(|job: &Job| job.0);

    simulator.broker().create_topic("jobs", config).unwrap()
}

/// Adds a member that fails the jobs which `needs_service` selects, until `outage` has passed.
fn subscribe_with_outage(
    simulator: &Arc<Simulator>,
    group: &Group<Job>,
    outage: Duration,
    needs_service: fn(u64) -> bool,
) -> TestResult {
    let end = simulator.now().saturating_add(outage);
    let simulator = Arc::downgrade(simulator);

    group.subscribe("m", move |job: Record<'_, Job>| {
        let is_down = simulator.upgrade().is_some_and(|s| s.now() < end);
        if is_down && needs_service(job.0) {
            return Err(Failure::from("unavailable"));
        }
        Ok(())
    })?;
    Ok(())
}

/// Fails the next record, and returns its value.
fn fail_next(consumer: &mut Consumer<u64>) -> u64 {
    let batch = consumer.try_recv(1).unwrap();
    let value = *batch.iter().next().unwrap();

    batch.nack("unavailable").unwrap();
    value
}

#[test]
fn short_outage_loses_nothing_of_a_backlog() -> TestResult {
    let simulator = Arc::new(Simulator::new(0));
    let topic = job_topic(&simulator, 8192);
    let group = topic.group("g", in_order(DeliveryOrder::Shared))?;
    subscribe_with_outage(&simulator, &group, secs(2), |key| key % 1000 != 0)?;

    for key in 0..8000 {
        topic.try_publish((key, Arc::default()))?;
    }
    simulator.advance(secs(10));

    let counters = group.stats().counters;
    assert_eq!((counters.acked, counters.dead_lettered), (8000, 0));
    Ok(())
}

#[test]
fn outage_of_ten_minutes_makes_no_dead_letter_and_keeps_few_payloads() -> TestResult {
    const CAPACITY: usize = 64;

    for order in SHARED_AND_KEY {
        let simulator = Arc::new(Simulator::new(0));
        let topic = job_topic(&simulator, CAPACITY);
        let group = topic.group("g", in_order(order))?;
        subscribe_with_outage(&simulator, &group, secs(600), |_| true)?;

        // The publisher offers five jobs a second, and continues after the outage.
        let token = Arc::new(());
        let mut published = 0;
        for _ in 0..1500 {
            for _ in 0..5 {
                let result = topic.try_publish((published % 40, token.clone()));
                published += u64::from(result.is_ok());
            }
            simulator.advance(secs(1));

            let payloads = Arc::strong_count(&token) - 1;
            assert!(payloads <= 4 * CAPACITY, "{payloads} in {order:?}");
        }

        let counters = group.stats().counters;
        assert_eq!((counters.acked, counters.dead_lettered), (published, 0));
        assert!(published > 2500, "{published} in {order:?}");
    }
    Ok(())
}

// C-28
#[test]
fn default_retry_policy_depends_on_the_order() -> TestResult {
    let cases = [
        (
            in_order(DeliveryOrder::Partition),
            5,
            millis(1500)..millis(1501),
        ),
        (
            in_order(DeliveryOrder::Shared),
            20,
            secs(55 * 60)..secs(74 * 60),
        ),
        (
            in_order(DeliveryOrder::Key),
            20,
            secs(55 * 60)..secs(74 * 60),
        ),
        (
            in_order(DeliveryOrder::Key).retry(RetryPolicy::default()),
            5,
            millis(1500)..millis(1501),
        ),
    ];

    for (config, attempts, time) in cases {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic.group("g", config)?;
        group.subscribe("m", |_| Err("unavailable".into()))?;
        topic.publish(0)?;

        simulator.advance(time.start - millis(1));
        assert_eq!(group.stats().dead_letters, 0);

        simulator.advance(time.end - time.start);
        assert_eq!(group.dead_letters(None, 1)?[0].attempts(), attempts);
    }
    Ok(())
}

#[test]
fn failing_key_keeps_few_payloads_and_then_applies_backpressure() -> TestResult {
    let simulator = Arc::new(Simulator::new(0));
    let topic = job_topic(&simulator, 16);
    let group = topic.group("g", in_order(DeliveryOrder::Key))?;
    subscribe_with_outage(&simulator, &group, secs(1), |_| true)?;

    let token = Arc::new(());
    let mut published = 0;
    for _ in 0..5000 {
        published += u64::from(topic.try_publish((7, token.clone())).is_ok());
        simulator.run_until_idle();
    }

    let payloads = Arc::strong_count(&token) - 1;
    assert!(payloads <= 3 * 16, "{payloads}");
    assert_eq!(published, 2 * 16);
    assert_eq!(group.diagnose(0)?.limit, Some(Limit::MaxWaiting(16)));

    simulator.advance(secs(2));
    assert_eq!(group.stats().counters.acked, published);
    Ok(())
}

#[test]
fn backlog_of_a_slow_key_delays_no_other_key() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = job_topic(&simulator, 8192);
    let group = topic.group("g", in_order(DeliveryOrder::Key))?;
    let (mut busy, mut idle) = (group.consumer("busy")?, group.consumer("idle")?);

    let token = Arc::new(());
    for _ in 0..5000 {
        topic.try_publish((1, token.clone()))?;
    }
    topic.try_publish((2, token.clone()))?;

    let _slow = busy.try_recv(1)?;
    let other = idle.try_recv(1)?;
    assert_eq!(other.offsets(), 5000..5001);

    // The records behind the slow one have not been cloned.
    assert_eq!(Arc::strong_count(&token) - 1, 5001);
    Ok(())
}

#[test]
fn records_behind_slow_and_failing_keys_share_max_waiting() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().key_with(|value: &u64| value / 10);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group(
        "g",
        in_order(DeliveryOrder::Key).max_in_flight(2).max_waiting(5),
    )?;
    let mut consumer = group.consumer("m")?;
    topic.publish_batch(&mut vec![10, 11, 20, 21, 22, 30, 23, 40])?;

    // Two records wait for the failing key, and two for the slow one.
    assert_eq!(fail_next(&mut consumer), 10);
    let slow = consumer.try_recv(1)?.detach();
    assert_eq!(consume(&mut consumer), [30]);

    // The fifth one stops the other keys.
    assert_eq!(group.diagnose(0)?.limit, Some(Limit::MaxWaiting(5)));

    slow.ack()?;
    assert_eq!(consume(&mut consumer), [21, 22, 23, 40]);
    Ok(())
}

#[test]
fn due_retries_do_not_starve_new_records() -> TestResult {
    for order in SHARED_AND_KEY {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let retry = RetryPolicy::fixed(1, secs(10)).unlimited_attempts();
        let group = topic.group("g", in_order(order).retry(retry))?;
        let mut consumer = group.consumer("m")?;
        topic.publish_batch(&mut Vec::from_iter(0..220))?;

        // Each of the first 200 jobs takes 100 ms to fail.
        let deadline = simulator.now().saturating_add(secs(60));
        while group.stats().counters.acked < 20 {
            assert!(simulator.now() < deadline, "{order:?}");

            let batch = consumer.try_recv(1)?;
            if batch.offsets().start < 200 {
                simulator.advance(millis(100));
                batch.nack("unavailable")?;
            } else {
                batch.ack()?;
            }
        }
    }
    Ok(())
}

#[test]
fn due_retries_alternate_with_new_records_and_with_each_other() -> TestResult {
    for order in SHARED_AND_KEY {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let config = in_order(order).retry(RetryPolicy::unlimited());
        let mut consumer = topic.group("g", config)?.consumer("m")?;
        topic.publish_batch(&mut vec![0, 1, 2, 3])?;

        let values = Vec::from_iter((0..10).map(|_| fail_next(&mut consumer)));
        assert_eq!(values, [0, 0, 1, 1, 2, 2, 3, 3, 0, 1]);

        topic.publish_batch(&mut vec![4, 5])?;
        let values = Vec::from_iter((0..7).map(|_| fail_next(&mut consumer)));
        assert_eq!(values, [4, 2, 5, 3, 4, 5, 0]);
    }
    Ok(())
}

#[test]
fn backlog_of_an_older_key_does_not_starve_a_retry() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().key_with(|value: &u64| value / 10);
    let topic = simulator.broker().create_topic("t", config)?;
    let config = in_order(DeliveryOrder::Key).retry(RetryPolicy::unlimited());
    let mut consumer = topic.group("g", config)?.consumer("m")?;
    topic.publish_batch(&mut vec![10, 11, 12, 13, 20])?;

    let slow = consumer.try_recv(1)?.detach();
    assert_eq!(fail_next(&mut consumer), 20);
    slow.ack()?;

    assert_eq!(consume(&mut consumer), [20, 11, 12, 13]);
    Ok(())
}
