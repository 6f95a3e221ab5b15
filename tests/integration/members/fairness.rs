//! One slow party does not stall the others, and work is spread evenly and repeatably.

use std::collections::HashSet;
use std::pin::{Pin, pin};
use std::sync::{Arc, Barrier, mpsc};
use std::task::{Context, Waker};
use std::time::Duration;

use ringlog::config::BrokerConfig;
use ringlog::testing::Simulator;
use ringlog::time::ManualClock;
use ringlog::{Broker, Failure, GroupConfig, RetryPolicy, TopicConfig};

use crate::support::fixtures::with_watchdog;
use crate::support::{CloseResultExt, CountingWaker, TestResult, WATCHDOG};

#[test]
fn backlog_in_one_partition_delays_another_by_a_few_calls() -> TestResult {
    for arrival in 0..20 {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("t", TopicConfig::new().partitions(2))?;
        (0..300).try_for_each(|value| topic.publish_to(0, value).map(drop))?;
        let (sender, partitions) = mpsc::channel();
        topic
            .group("g", GroupConfig::earliest())?
            .subscribe("m", move |record| {
                if record.partition() == 0 && *record == arrival {
                    topic.publish_to(1, 0)?;
                }
                Ok(sender.send(record.partition())?)
            })?;
        simulator.run_until_idle();
        let waited = partitions
            .try_iter()
            .skip(arrival)
            .position(|partition| partition == 1);
        assert!(waited.is_some_and(|calls| calls <= 8), "{waited:?}");
    }
    Ok(())
}

#[test]
fn blocked_hook_delays_no_lease_on_another_topic() {
    with_watchdog(WATCHDOG, || {
        let (clock, lease) = (ManualClock::new(), Duration::from_millis(100));
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let config = GroupConfig::<u8>::earliest().lease(lease);
        let (hook, handler) = (Arc::new(Barrier::new(2)), Arc::new(Barrier::new(2)));
        let block = |barrier: &Arc<Barrier>| {
            let barrier = barrier.clone();
            move || (0..2).for_each(|_| _ = barrier.wait())
        };

        // An expired lease causes this dead letter, so a timer that ran hooks would now be stuck.
        let (first, block_hook) = (
            broker.create_topic("first", TopicConfig::new())?,
            block(&hook),
        );
        let hooked = config.clone().retry(RetryPolicy::immediate(1));
        let hooked = first.group("g", hooked.on_dead_letter(move |_| block_hook()))?;
        let mut slow = hooked.consumer("slow")?;
        hooked.subscribe("standby", |_| Err(Failure::reject("unexpected delivery")))?;
        first.publish(1)?;
        let _expired = slow.recv(1)?.detach();
        clock.advance(2 * lease);
        hook.wait();

        let second = broker.create_topic("second", TopicConfig::new())?;
        let (group, block_handler) = (
            second.group("g", config.retry(RetryPolicy::unlimited()))?,
            block(&handler),
        );
        group.subscribe("stuck", move |_| {
            block_handler();
            Ok(())
        })?;
        let mut standby = group.consumer("standby")?;
        second.publish(2)?;
        handler.wait();
        clock.advance(2 * lease);
        let batch = standby.recv(1)?;
        assert_eq!(
            Vec::from_iter(batch.iter().map(|r| (*r, r.attempt()))),
            [(2, 2)]
        );
        batch.ack()?;

        hook.wait();
        handler.wait();
        assert!(broker.close().report().is_drained());
        assert_eq!(
            hooked.dead_letters(None, usize::MAX).unwrap()[0].kind(),
            "LeaseExpired"
        );
        Ok(())
    });
}

#[test]
fn consecutive_integer_keys_spread_like_a_random_hash() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", TopicConfig::<u64>::new().partitions(64).key(|v| v))?;
    for first in [0, 1_000, 1 << 32] {
        let used: HashSet<_> = (first..first + 64)
            .map(|key| topic.partition_for(&key))
            .collect();
        // A random hash uses 40.6 partitions on average, with a standard deviation of 2.5.
        assert!(
            (33..=48).contains(&used.len()),
            "{} partitions are used",
            used.len()
        );
    }
    Ok(())
}

#[test]
fn simulation_with_jitter_depends_only_on_the_seed() -> TestResult {
    let run = |seed| {
        let simulator = Simulator::new(seed);
        let topic = simulator
            .broker()
            .create_topic("t", TopicConfig::<u8>::new().partitions(3))?;
        let retry = RetryPolicy::exponential(3, Duration::from_millis(10)).jitter(0.5);
        let (sender, calls) = mpsc::channel();
        for name in ["a", "b"] {
            let group = topic.group(name, GroupConfig::earliest().retry(retry))?;
            group.subscribe_per_partition("m", |_| {
                let sender = sender.clone();
                move |record| {
                    sender.send((name, record.position(), record.attempt()))?;
                    Err("failed".into())
                }
            })?;
        }
        topic.publish_batch(&mut (0..12).collect())?;
        simulator.broker().drain(WATCHDOG).unwrap();
        Ok::<_, ringlog::Error>((Vec::from_iter(calls.try_iter()), simulator.now()))
    };
    assert_eq!(run(1)?, run(1)?);
    assert_ne!(run(1)?.1, run(2)?.1);
    Ok(())
}

/// Without a yield, the loop would keep every other task of its thread from running.
#[test]
fn async_publisher_that_never_waits_yields_to_other_tasks() -> TestResult {
    const RECORDS: u64 = 3000;

    let broker = Broker::new();
    let shared = broker.create_topic("shared", TopicConfig::<u64>::new())?;
    let batched = broker.create_topic("batched", TopicConfig::<u64>::new())?;
    let (single, mut producer) = broker.create_single_producer("one", TopicConfig::new())?;

    let publish_each = pin!(async {
        for value in 0..RECORDS {
            shared.publish_async(value).await.unwrap();
        }
    });
    let publish_batches = pin!(async {
        for _ in 0..RECORDS / 10 {
            batched.publish_batch_async(&mut vec![0; 10]).await.unwrap();
        }
    });
    let produce_each = pin!(async {
        for value in 0..RECORDS {
            producer.publish_async(value).await.unwrap();
        }
    });
    let tasks: [(_, Pin<&mut dyn Future<Output = ()>>); 3] = [
        (&shared, publish_each),
        (&batched, publish_batches),
        (&single, produce_each),
    ];

    for (topic, mut task) in tasks {
        let wakes = Arc::new(CountingWaker::default());
        let waker = Waker::from(wakes.clone());
        let mut ends = vec![0];

        while task
            .as_mut()
            .poll(&mut Context::from_waker(&waker))
            .is_pending()
        {
            assert!(wakes.take());
            ends.push(topic.stats().partitions[0].end);
        }
        ends.push(RECORDS);

        assert_eq!(topic.stats().partitions[0].end, RECORDS);

        // The first turn continues that of the loop before, and the last one ends with the records.
        let turns = Vec::from_iter(ends.array_windows().map(|[start, end]| end - start));
        let whole_turns = &turns[1..turns.len() - 1];

        assert!(turns.iter().all(|&turn| turn < 1100), "{turns:?}");
        assert!(whole_turns.iter().all(|&turn| turn >= 900), "{turns:?}");
    }
    Ok(())
}
