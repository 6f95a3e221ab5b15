//! `run` lends the topic's own payloads, and a stream, which clones them, cannot hide a stage's results.

use std::future::{pending, ready};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, OnceLock, mpsc};
use std::thread;

use futures::channel::oneshot;
use futures::executor::{LocalPool, block_on};
use futures::task::LocalSpawnExt;
use futures::{FutureExt, StreamExt};
use ringlog::config::RetentionPolicy;
use ringlog::future::OwnedRecord;
use ringlog::testing::Simulator;
use ringlog::{
    Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, RetryPolicy, StartAt,
    Topic, TopicConfig,
};

use crate::support::fixtures::{LiveCounts, Tracked};
use crate::support::tasks::yield_now;
use crate::support::*;

/// Starts a `run` whose calls succeed at once, and send their records away.
fn passing_on<T: Send + Sync + 'static>(
    consumer: Consumer<T>,
) -> (LocalPool, mpsc::Receiver<OwnedRecord<T>>) {
    let (sender, records) = mpsc::channel();
    let run = consumer.run(4, move |record| {
        sender.send(record).unwrap();
        ready(Ok(()))
    });

    (spawned(run), records)
}

fn spawned(run: impl Future<Output = Result<(), Error>> + 'static) -> LocalPool {
    let pool = LocalPool::new();

    pool.spawner().spawn_local(run.map(drop)).unwrap();
    pool
}

#[test]
fn later_stage_sees_what_a_call_writes() -> TestResult {
    /// This is not `Clone`.
    #[derive(Default)]
    struct Order {
        price: OnceLock<u64>,
        lookups: AtomicU64,
    }

    for order in [DeliveryOrder::Partition, DeliveryOrder::Shared] {
        for capacity in CAPACITIES {
            let simulator = Simulator::new(0);
            let config = TopicConfig::<Order>::new().capacity(capacity as usize);
            let topic = simulator.broker().create_topic("orders", config)?;

            let stage = || GroupConfig::without_clone(StartAt::Earliest).halt_on_failure();
            let pricing = topic.group("pricing", stage().order(order))?;
            let billing = topic.group("billing", stage().after(["pricing"]))?;
            let mut biller = billing.consumer("m")?;

            let mut pool = spawned(pricing.consumer("m")?.run(8, async |order| {
                order.lookups.fetch_add(1, Relaxed);
                yield_now().await;
                order.price.set(5).map_err(|_| "priced twice".into())
            }));

            let mut total = 0;
            for _ in 0..100 {
                assert!(topic.try_publish(Order::default()).is_ok());
                pool.run_until_stalled();

                let batch = biller.try_recv(1)?;
                for order in &batch {
                    total += order.price.get().unwrap_or(&0) * order.lookups.load(Relaxed);
                }
                batch.ack()?;
            }
            assert_eq!(total, 500);
        }
    }
    Ok(())
}

#[test]
fn record_that_outlives_its_call_keeps_only_its_own_payload() -> TestResult {
    const RECORDS: usize = 3000;
    const KEPT: [usize; 3] = [0, 17, 1500];

    let lossy = GroupConfig::latest().overflow(Overflow::DropOldest(1));
    let shared = GroupConfig::latest().order(DeliveryOrder::Shared);

    // A lossy group needs room for its limit and one more record.
    for (config, least) in [(GroupConfig::latest(), 1), (shared, 1), (lossy, 2)] {
        for capacity in CAPACITIES.into_iter().filter(|&capacity| capacity >= least) {
            let counts = LiveCounts::new(RECORDS);
            let simulator = Simulator::new(0);
            let slots = TopicConfig::new().capacity(capacity as usize);
            let topic = simulator.broker().create_topic("t", slots)?;
            let (mut pool, records) = passing_on(topic.consumer(config.clone())?);

            let mut kept = Vec::new();
            for id in 0..RECORDS {
                assert!(topic.try_publish(counts.track(id)).is_ok());
                pool.run_until_stalled();

                kept.extend(records.try_iter().filter(|_| KEPT.contains(&id)));
            }
            assert_eq!(counts.unbalanced(), KEPT);

            // The records even outlive their broker.
            drop((pool, topic, simulator));
            for (index, record) in kept.into_iter().enumerate() {
                assert_eq!((record.id(), record.topic()), (KEPT[index], "t"));
                assert_eq!(counts.unbalanced(), KEPT[index..]);
            }
            counts.assert_all_dropped_once();
        }
    }
    Ok(())
}

#[test]
fn lent_record_is_not_overwritten() -> TestResult {
    for capacity in CAPACITIES {
        let simulator = Simulator::new(0);
        let config = TopicConfig::new().capacity(capacity as usize);
        let config = config.retention(RetentionPolicy::Recent);
        let (topic, mut producer) = simulator.broker().create_single_producer("t", config)?;
        let (mut pool, records) = passing_on(topic.consumer(GroupConfig::latest())?);

        for value in 0..5000_u64 {
            producer.try_publish(value)?;
            pool.run_until_stalled();
        }
        assert!(records.try_iter().map(|record| *record).eq(0..5000));
    }
    Ok(())
}

#[test]
fn payload_is_dropped_when_its_call_ends_among_others() -> TestResult {
    let counts = LiveCounts::new(4);
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let consumer = topic.consumer(GroupConfig::latest().order(DeliveryOrder::Shared))?;

    let (sender, finishers) = mpsc::channel();
    let mut pool = spawned(consumer.run(4, move |record: OwnedRecord<Tracked>| {
        let (finisher, finished) = oneshot::channel::<()>();
        sender.send(finisher).unwrap();

        finished.map(move |_| {
            record.id();
            Ok(())
        })
    }));

    topic.publish_batch(&mut Vec::from_iter((0..4).map(|id| counts.track(id))))?;
    pool.run_until_stalled();

    for first in 0..4 {
        assert_eq!(counts.unbalanced(), Vec::from_iter(first..4));

        drop(finishers.try_recv().unwrap());
        pool.run_until_stalled();
    }
    counts.assert_all_dropped_once();
    Ok(())
}

#[test]
fn lent_copy_of_a_retry_outlives_the_ring_and_its_group() -> TestResult {
    let counts = LiveCounts::new(10);
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::new().capacity(2))?;
    let config = GroupConfig::latest().order(DeliveryOrder::Shared);
    let group = topic.group("g", config.retry(RetryPolicy::fixed(2, secs(1))))?;

    let (sender, retried) = mpsc::channel();
    let handler = move |record: OwnedRecord<Tracked>| {
        ready(match (record.id(), record.attempt()) {
            (0, 1) => Err(Failure::from("not yet")),
            (0, _) => sender.send(record).map_err(|_| "no receiver".into()),
            _ => Ok(()),
        })
    };
    let mut pool = spawned(group.consumer("m")?.run(1, handler));

    for id in 0..10 {
        assert!(topic.try_publish(counts.track(id)).is_ok());
        pool.run_until_stalled();
    }
    simulator.advance(secs(1));
    pool.run_until_stalled();

    let record = retried.try_recv().unwrap();
    drop((pool, group, topic, simulator));
    assert_eq!((record.id(), counts.unbalanced()), (0, vec![0]));

    drop(record);
    counts.assert_all_dropped_once();
    Ok(())
}

#[test]
fn clone_and_into_value_end_the_loan() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let (mut pool, records) = passing_on(topic.consumer(GroupConfig::latest())?);

    let payload = Arc::new(7);
    topic.publish(payload.clone())?;
    pool.run_until_stalled();

    let record = records.try_recv().unwrap();
    assert_eq!(Arc::strong_count(&payload), 2);

    let clone = record.clone();
    assert_eq!(format!("{clone:?}"), format!("{record:?}"));
    assert_eq!(Arc::strong_count(&payload), 3);

    let value = record.into_value();
    assert_eq!((*value, Arc::strong_count(&payload)), (7, 3));
    Ok(())
}

#[test]
fn loans_end_on_another_thread_while_the_ring_turns() -> TestResult {
    let count = shortened(20_000) as usize;

    for capacity in CAPACITIES {
        let counts = LiveCounts::new(count);
        let broker = threaded_broker();
        let slots = TopicConfig::new().capacity(capacity as usize);
        let topic = broker.create_topic("t", slots.block_when_full(WATCHDOG))?;
        let consumer = topic.consumer(GroupConfig::latest())?;

        let (sender, records) = mpsc::sync_channel::<OwnedRecord<Tracked>>(8);
        let run = consumer.run(1, move |record| {
            sender.send(record).unwrap();
            ready(Ok(()))
        });

        thread::scope(|scope| {
            scope.spawn(|| block_on(run).unwrap());
            scope.spawn(|| assert!(records.into_iter().map(|it| it.id()).eq(0..count)));

            (0..count).for_each(|id| assert!(topic.publish(counts.track(id)).is_ok()));
            topic.finish();
        });
        counts.assert_all_dropped_once();
    }
    Ok(())
}

/// The calls share one alarm. The seek fences them all, which must not end one before its own deadline.
#[test]
fn each_call_is_dropped_at_the_end_of_its_own_lease() -> TestResult {
    for seeks in [false, true] {
        let counts = LiveCounts::new(3);
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
        let config = GroupConfig::latest()
            .order(DeliveryOrder::Shared)
            .lease(secs(10))
            .retry(RetryPolicy::fixed(2, secs(3600)));
        let group = topic.group("g", config)?;

        let calls = counts.clone();
        let mut pool = spawned(group.consumer("m")?.run(8, move |record| {
            let running = calls.track(*record);

            async move {
                pending::<()>().await;
                drop(running);
                Ok(())
            }
        }));
        let mut advance = |seconds| {
            pool.run_until_stalled();
            simulator.advance(secs(seconds));
            pool.run_until_stalled();
            counts.unbalanced()
        };

        for id in 0..3 {
            topic.publish(id)?;
            advance(3);
        }
        if seeks {
            group.seek(0, StartAt::Latest)?;
        }

        assert_eq!(advance(0), [0, 1, 2]);
        assert_eq!(advance(1), [1, 2]);
        assert_eq!(advance(2), [1, 2]);
        assert_eq!(advance(1), [2]);
        assert_eq!(advance(3), [0; 0]);
    }
    Ok(())
}

type Price = Arc<Mutex<u64>>;

/// Returns a topic with the group `first`, and the group `second` that needs only to run after it.
fn two_stages(first: GroupConfig<Price>) -> Result<(Simulator, Topic<Price>, Group<Price>), Error> {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;

    let group = topic.group("first", first)?;
    topic.group("second", after("first").order_only())?;
    Ok((simulator, topic, group))
}

fn after(upstream: &str) -> GroupConfig<Price> {
    GroupConfig::latest().after([upstream])
}

#[test]
fn stream_before_a_stage_that_may_read_its_results_fails() -> TestResult {
    for upstream in ["first", "second"] {
        let (_simulator, topic, first) = two_stages(GroupConfig::latest())?;
        topic.group("reader", after(upstream))?;
        topic.publish(Price::default())?;

        let mut stream = first.consumer("m")?.into_stream();
        let error = block_on(stream.next()).unwrap().unwrap_err();
        assert!(block_on(stream.next()).is_none());

        let message = error.to_string();
        for part in ["`first`", "`reader`", "allow_clones", "order_only"] {
            assert!(message.contains(part), "{message}");
        }

        // The stream has left, has taken no record, and keeps no other stage away.
        assert!(first.stats().members.is_empty());
        assert_eq!(first.lag()?, 1);
        topic.group("other", after(upstream))?;
    }
    Ok(())
}

#[test]
fn stage_that_may_read_results_is_refused_while_a_stream_exists() -> TestResult {
    for upstream in ["first", "second"] {
        let (_simulator, topic, first) = two_stages(GroupConfig::latest())?;
        let stream = first.consumer("m")?.into_stream();

        assert_eq!(
            invalid_field(topic.group("reader", after(upstream))),
            "after"
        );
        assert!(topic.find_group("reader").is_err());
        topic.group("ordered", after(upstream).order_only())?;

        let redeclared = topic.group("ordered", after(upstream));
        assert_eq!(invalid_field(redeclared), "order_only");

        drop(stream);
        topic.group("reader", after(upstream))?;
    }
    Ok(())
}

#[test]
fn group_that_allows_clones_has_streams_and_later_stages() -> TestResult {
    let (_simulator, topic, first) = two_stages(GroupConfig::latest().allow_clones())?;

    let earlier = topic.group("earlier", after("first"))?;
    let mut stream = first.consumer("m")?.into_stream();
    let later = topic.group("later", after("first"))?;

    topic.publish(Price::default())?;
    let delivery = block_on(stream.next()).unwrap()?;
    *delivery.lock().unwrap() = 5;
    delivery.ack()?;

    for group in [earlier, later] {
        let prices = consume(&mut group.consumer("m")?);
        assert_eq!(*prices[0].lock().unwrap(), 5);
    }

    let redeclared = topic.group("first", GroupConfig::latest());
    assert_eq!(invalid_field(redeclared), "allow_clones");
    Ok(())
}
