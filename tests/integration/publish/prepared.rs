//! Topics with a factory, and the publishes that reuse their values.
//!
//! `tests/process/prepared.rs` counts the allocations and the page faults.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Wake, Waker};
use std::thread;
use std::time::Duration;

use ringlog::PublishErrorKind::{
    Cancelled, Closed, Full, NoFactory, OutOfMemory, PartitionRequired,
};
use ringlog::config::{BrokerConfig, RetentionPolicy, WaitStrategy};
use ringlog::{Broker, CancellationToken, GroupConfig, RecvError, Topic, TopicConfig};

use crate::support::fixtures::{LiveCounts, Tracked};
use crate::support::*;

/// The id of every value from the factory.
const BLANK: usize = 0;

fn tracked_config(counts: &LiveCounts, capacity: u64) -> TopicConfig<Tracked> {
    let counts = counts.clone();

    TopicConfig::new()
        .capacity(capacity as usize)
        .factory(move || counts.track(BLANK))
}

/// Returns a factory that counts its calls, and panics once their number has reached `limit`.
fn limited_factory(
    counts: &LiveCounts,
    limit: &Arc<AtomicUsize>,
) -> (impl Fn() -> Tracked + use<>, Arc<AtomicUsize>) {
    let (counts, limit) = (counts.clone(), limit.clone());
    let calls = Arc::new(AtomicUsize::new(0));
    let own_calls = calls.clone();

    let factory = move || {
        assert!(own_calls.fetch_add(1, SeqCst) < limit.load(SeqCst));
        counts.track(BLANK)
    };
    (factory, calls)
}

#[test]
fn swap_returns_each_value_once_and_no_consumer_sees_a_blank() -> TestResult {
    for capacity in CAPACITIES {
        let count = 4 * capacity as usize + 20;
        let (broker, counts) = (Broker::new(), LiveCounts::new(count + 1));
        let topic = broker.create_topic("t", tracked_config(&counts, capacity).spares(1))?;
        let mut consumer = topic.consumer(GroupConfig::earliest())?;

        let mut returned = BTreeSet::new();
        for id in 1..=count {
            assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);

            let (position, old) = topic.publish_swap(counts.track(id))?;
            assert_eq!(position, at(0, id as u64 - 1));

            let old = old.expect("a prepared slot has a value").id();
            if old != BLANK {
                assert!(old + capacity as usize <= id, "{old} is still retained");
                assert!(returned.insert(old));
            }
            assert_eq!(consume(&mut consumer)[0].id(), id);
        }
        assert!(returned.len() >= capacity as usize);

        drop((broker, topic, consumer));
        counts.assert_all_dropped_once();
    }
    Ok(())
}

#[test]
fn swap_without_a_factory_returns_nothing_until_slots_are_reused() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic(
        "t",
        TopicConfig::<String>::new()
            .retention(RetentionPolicy::Recent)
            .capacity(1),
    )?;

    let mut returned = Vec::new();
    for text in ["a", "b", "c", "d", "e"] {
        returned.push(topic.publish_swap(text.into())?.1);
    }

    assert_eq!(
        returned,
        [None, None, None, Some("a".into()), Some("b".into())]
    );
    Ok(())
}

#[test]
fn failed_swap_returns_the_new_value() -> TestResult {
    let (broker, counts) = (Broker::new(), LiveCounts::new(3));
    let topic = broker.create_topic("t", tracked_config(&counts, 1))?;
    topic.group("idle", GroupConfig::earliest())?;
    topic.try_publish_swap(counts.track(1))?;

    let error = topic.try_publish_swap(counts.track(2)).unwrap_err();
    assert!(matches!(error.kind, Full { timeout, .. } if timeout.is_zero()));
    assert_eq!(error.value.id(), 2);
    Ok(())
}

#[test]
fn try_reserve_fails_on_a_full_topic() -> TestResult {
    for capacity in CAPACITIES {
        let (broker, counts) = (Broker::new(), LiveCounts::new(2));
        let config = tracked_config(&counts, capacity);
        let (topic, mut producer) = broker.create_single_producer("t", config)?;
        let mut consumer = topic.consumer(GroupConfig::earliest())?;

        for _ in 0..4 {
            for _ in 0..capacity {
                publish_slot(producer.try_reserve()?, counts.track(1))?;
            }

            let error = producer.try_reserve().unwrap_err();
            assert!(matches!(error.kind, Full { timeout, .. } if timeout.is_zero()));

            let ids = Vec::from_iter(consume(&mut consumer).iter().map(Tracked::id));
            assert_eq!(ids, vec![1; capacity as usize]);
        }

        drop((broker, topic, producer, consumer));
        counts.assert_all_dropped_once();
    }
    Ok(())
}

#[test]
fn try_reserve_fails_after_the_end() -> TestResult {
    for capacity in CAPACITIES {
        let broker = Broker::new();
        let config = TopicConfig::new()
            .capacity(capacity as usize)
            .factory(|| 0_u64);
        let (topic, mut producer) = broker.create_single_producer("t", config)?;
        publish_slot(producer.try_reserve()?, 1)?;

        topic.finish();

        let error = producer.try_reserve().unwrap_err();
        assert!(matches!(error.kind, Closed { .. }), "{error}");
    }
    Ok(())
}

#[test]
fn try_reserve_fails_when_a_new_group_has_made_the_topic_full() -> TestResult {
    let broker = Broker::new();
    let config = TopicConfig::new().capacity(8).factory(|| 0_u64);
    let config = config.retention(RetentionPolicy::Recent);
    let (topic, mut producer) = broker.create_single_producer("t", config)?;
    for value in 0..9 {
        publish_slot(producer.try_reserve()?, value)?;
    }

    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    let error = producer.try_reserve().unwrap_err();
    assert!(matches!(error.kind, Full { .. }), "{error}");

    assert_eq!(consume(&mut consumer), Vec::from_iter(1..9));
    publish_slot(producer.try_reserve()?, 9)?;
    Ok(())
}

#[test]
fn reserve_needs_a_factory() -> TestResult {
    let broker = Broker::new();
    let (_, mut producer) = broker.create_single_producer("t", TopicConfig::<String>::new())?;

    // The second time, the fast path is open.
    for _ in 0..2 {
        let error = producer.reserve().unwrap_err();
        assert_eq!(error.kind, NoFactory);
        producer.publish(String::new())?;
    }
    Ok(())
}

#[test]
fn reserve_must_name_one_of_several_partitions() -> TestResult {
    let broker = Broker::new();
    let config = TopicConfig::new().partitions(2).factory(|| 0);
    let (_, mut producer) = broker.create_single_producer("t", config)?;

    assert_eq!(publish_slot(producer.reserve_to(0)?, 1)?, at(0, 0));
    assert_eq!(publish_slot(producer.try_reserve_to(1)?, 2)?, at(1, 0));

    let waiting = producer.reserve();
    assert_eq!(waiting.unwrap_err().kind, PartitionRequired);

    let trying = producer.try_reserve();
    assert_eq!(trying.unwrap_err().kind, PartitionRequired);
    Ok(())
}

#[test]
fn settings_that_defeat_a_factory_are_rejected() {
    let plain = || TopicConfig::<u64>::new();
    let prepared = || plain().factory(|| 0);

    for (config, field) in [
        (prepared().retention(RetentionPolicy::Unacked), "factory"),
        (prepared().spares(0), "spares"),
        (prepared().spares(1025), "spares"),
        (plain().spares(2), "spares"),
    ] {
        assert_eq!(
            invalid_field(Broker::new().create_topic("t", config)),
            field
        );
    }
}

#[test]
fn panicking_factory_fails_the_creation_and_leaks_nothing() -> TestResult {
    for limit in [0, 1, 3, 4, 5, 11] {
        let (broker, counts) = (Broker::new(), LiveCounts::new(1));
        let (factory, _) = limited_factory(&counts, &Arc::new(limit.into()));
        let config = TopicConfig::new().capacity(4).factory(factory);

        let single = broker.create_single_producer("t", config.clone());
        assert_eq!(invalid_field(single), "factory");

        let (factory, _) = limited_factory(&counts, &Arc::new(limit.into()));
        let multi = broker.create_topic("t", config.factory(factory));
        assert_eq!(invalid_field(multi), "factory");

        counts.assert_all_dropped_once();
        broker.create_topic("t", TopicConfig::<u8>::new())?;
    }
    Ok(())
}

/// Each reader borrows a record on a page of its own, which the producer then cannot reuse.
#[test]
fn lapped_readers_use_the_spares_and_then_need_the_factory() -> TestResult {
    let (broker, counts) = (Broker::new(), LiveCounts::new(2));
    let limit = Arc::new(AtomicUsize::new(usize::MAX));
    let (factory, calls) = limited_factory(&counts, &limit);

    let config = TopicConfig::new().capacity(1).overwrite_oldest();
    let (topic, mut producer) =
        broker.create_single_producer("t", config.factory(factory).spares(3))?;
    let mut publish_laps =
        || (0..10).try_for_each(|_| publish_slot(producer.reserve()?, counts.track(1)).map(drop));

    // From now on, the factory panics.
    limit.store(calls.load(SeqCst), SeqCst);
    let mut consumers = [(); 3].map(|()| topic.consumer(GroupConfig::latest()).unwrap());
    publish_laps()?;

    let [first, second, third] = &mut consumers;
    let first = first.try_recv(1)?;
    publish_laps()?;
    let second = second.try_recv(1)?;
    publish_laps()?;
    let third = third.try_recv(1)?;
    assert_eq!(publish_laps().unwrap_err().kind, OutOfMemory);

    limit.store(usize::MAX, SeqCst);
    publish_laps()?;
    for batch in [first, second, third] {
        assert_eq!(batch.iter().next().unwrap().value().id(), 1);
        batch.ack()?;
    }

    drop((broker, topic, producer, consumers));
    counts.assert_all_dropped_once();
    Ok(())
}

/// With one spare, one publisher has the spare sleeper and the others wait in the queue.
#[test]
fn blocked_publishers_of_a_prepared_topic_all_continue() -> TestResult {
    const PUBLISHERS: u64 = 4;
    let rounds = shortened(500);

    for (capacity, spares) in [(1, 1), (2, 8), (3, 2)] {
        let broker = Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park));
        let config = TopicConfig::new()
            .capacity(capacity)
            .block_when_full(WATCHDOG);
        let topic = broker.create_topic("t", config.factory(|| Box::new((0, 0))).spares(spares))?;
        let mut consumer = topic.consumer(GroupConfig::earliest())?;

        let publish_all = |publisher| {
            let mut value = Box::new((0, 0));
            for number in 0..rounds {
                *value = (publisher, number);
                value = topic.publish_swap(value).unwrap().1.unwrap();
            }
        };

        thread::scope(|scope| -> TestResult {
            for publisher in 0..PUBLISHERS {
                scope.spawn(move || publish_all(publisher));
            }

            let mut expected = [0; PUBLISHERS as usize];
            while expected != [rounds; PUBLISHERS as usize] {
                let batch = consumer.recv_timeout(10, WATCHDOG)?;
                for (publisher, number) in batch.iter().map(|record| **record.value()) {
                    assert_eq!(number, expected[publisher as usize]);
                    expected[publisher as usize] += 1;
                }
                batch.ack()?;
            }
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn cancellation_and_close_end_the_wait_of_a_prepared_producer() -> TestResult {
    for closes in [false, true] {
        let broker = Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park));
        let config = TopicConfig::new()
            .capacity(1)
            .block_when_full(WATCHDOG)
            .factory(|| 0);
        let (topic, producer) = broker.create_single_producer("t", config)?;
        topic.group("idle", GroupConfig::earliest())?;

        let token = CancellationToken::new();
        let mut producer = producer.with_cancellation(token.clone());
        producer.publish(1)?;

        let publisher = thread::spawn(move || producer.reserve().map(drop));
        wait_until(|| topic.stats().partitions[0].blocked == 1);
        if closes {
            let _ = broker.close();
        } else {
            token.cancel();
        }

        match publisher.join().unwrap().unwrap_err().kind {
            Closed { .. } => assert!(closes),
            Cancelled { .. } => assert!(!closes),
            other => panic!("{other}"),
        }
    }
    Ok(())
}

/// Fills a topic as soon as it is woken, as a publisher on another thread could.
struct FillOnWake(Topic<u64>);

impl Wake for FillOnWake {
    fn wake(self: Arc<Self>) {
        while self.0.try_publish(0).is_ok() {}
    }
}

#[test]
fn ack_unpins_the_pages_of_a_batch_before_it_commits() -> TestResult {
    // Four pages, which is more than the one spare can stand in for.
    const CAPACITY: usize = 1024;

    let calls = Arc::new(AtomicUsize::new(0));
    let own_calls = calls.clone();
    let factory = move || own_calls.fetch_add(1, SeqCst) as u64;

    let broker = Broker::new();
    let config = TopicConfig::new().capacity(CAPACITY).factory(factory);
    let topic = broker.create_topic("t", config.spares(1))?;
    let mut consumer = topic.consumer(GroupConfig::earliest().max_in_flight(CAPACITY))?;
    let initial_calls = calls.load(SeqCst);

    topic.publish_batch(&mut vec![0; CAPACITY])?;
    let batch = consumer.try_recv(CAPACITY)?;
    assert_eq!(batch.len(), CAPACITY);

    // The commit wakes this drain before the ack returns.
    let waker = Waker::from(Arc::new(FillOnWake(topic.clone())));
    let mut drain = Box::pin(broker.drain_async(Duration::MAX));
    let polled = drain.as_mut().poll(&mut Context::from_waker(&waker));
    assert!(polled.is_pending());

    batch.ack()?;

    assert_eq!(topic.stats().partitions[0].end, 2 * CAPACITY as u64);
    assert_eq!(calls.load(SeqCst), initial_calls);
    Ok(())
}
