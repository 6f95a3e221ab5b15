//! Multi-threaded runs whose histories are checked afterwards.
//!
//! `RINGLOG_STRESS` sets the number of records per producer. The default is 400.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::Ordering::{AcqRel, Relaxed};
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, mpsc};
use std::task::{Context, Waker};
use std::time::Duration;
use std::{env, thread};

use ringlog::config::RetentionPolicy::{self, Backlog, Recent, Unacked};
use ringlog::config::{BrokerConfig, WaitStrategy};
use ringlog::error::SettleError;
use ringlog::stats::TopicStats;
use ringlog::time::ManualClock;
use ringlog::{
    Broker, DeliveryOrder, Failure, Group, GroupConfig, Position, Record, RecvError, RetryPolicy,
};
use ringlog::{StartAt, Topic, TopicConfig};

use crate::support::fixtures::{JoinableThreads, LiveCounts, Tracked, with_watchdog};
use crate::support::{CloseResultExt, TestResult, WATCHDOG};

mod endings;
mod overflow;
mod stalled_readers;

const PARTITIONS: u32 = 2;
/// The number of keys in shared and key order. It is small, so that records wait for their keys.
const KEYS: usize = 7;
const LEASE: Duration = Duration::from_secs(1);

const DEFAULT_RECORDS: usize = 400;

fn records_per_producer() -> usize {
    match env::var("RINGLOG_STRESS") {
        Ok(records) => records.parse().expect("RINGLOG_STRESS is not a number"),
        Err(_) => DEFAULT_RECORDS,
    }
}

/// Runs a test under a watchdog whose limit grows with the number of records.
fn stress(test: impl FnOnce() -> TestResult + Send + 'static) {
    let scale = records_per_producer().div_ceil(DEFAULT_RECORDS);

    with_watchdog(WATCHDOG * scale as u32, test);
}

/// On a busy machine, each yield of the default strategy can cost a whole time slice.
fn parking_broker() -> Broker {
    Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park))
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Producers {
    /// Two threads publish single records, and a third publishes batches.
    Multi,
    /// One `Producer` alternates between single records and batches.
    Single,
}

/// What happens to the topic or to the pull group, besides member churn and inspection.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Disruption {
    None,
    DropOldest,
    AgeExpiry,
    Seeks,
    LeaseExpiry,
}

#[derive(Clone, Copy, Debug)]
struct Scenario {
    order: DeliveryOrder,
    producers: Producers,
    retention: RetentionPolicy,
    capacity: usize,
    disruption: Disruption,
}

struct Publish {
    id: usize,
    position: Position,
    called: usize,
    returned: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Outcome {
    Ack,
    Nack,
    Reject,
    Fenced,
}

#[derive(Clone, Copy, Debug)]
struct Delivery {
    tick: usize,
    /// The last tick at which the member is known not to have settled the record.
    held_until: usize,
    id: usize,
    position: Position,
    attempt: u32,
    outcome: Outcome,
}

/// Decides what happens to a record, from its id and its attempt.
fn process(record: Record<'_, Tracked>, ticks: &AtomicUsize) -> (Delivery, Result<(), Failure>) {
    let (id, position, attempt) = (record.id(), record.position(), record.attempt());
    let (outcome, result) = match (id % 23, attempt) {
        (0, _) => (Outcome::Reject, Err(Failure::reject("rejected"))),
        (1, 1) | (2, 1 | 2) => (Outcome::Nack, Err("failed".into())),
        _ => (Outcome::Ack, Ok(())),
    };
    let tick = ticks.fetch_add(1, Relaxed);
    (
        Delivery {
            tick,
            held_until: tick,
            id,
            position,
            attempt,
            outcome,
        },
        result,
    )
}

/// Receives and settles in several ways until the broker closes, and rejoins from time to time.
/// It sometimes calls `stall` between receiving a batch and settling it.
fn pull(
    group: &Group<Tracked>,
    order: DeliveryOrder,
    seed: u64,
    ticks: &AtomicUsize,
    stall: impl Fn(),
) -> Vec<Delivery> {
    let (mut rng, mut history) = (fastrand::Rng::with_seed(seed), Vec::new());
    while let Ok(mut consumer) = group.consumer(format!("m{seed}")) {
        for _ in 0..rng.usize(1..100) {
            if rng.u8(..8) == 0 {
                let _ = consumer.poll_ready(&mut Context::from_waker(Waker::noop()));
            }
            let batch = match consumer.recv(rng.usize(1..6)) {
                Ok(batch) => batch,
                Err(RecvError::Closed) => return history,
                Err(error) => panic!("{error}"),
            };
            if rng.u8(..16) == 0 {
                let _ = batch.release();
                continue;
            }
            let records: Vec<_> = batch.iter().map(|record| process(record, ticks)).collect();
            if rng.u8(..32) == 0 {
                stall();
            }
            let settle_all = |settle: &dyn Fn(u64, _) -> Result<(), SettleError>| {
                for (delivery, result) in records {
                    let held_until = ticks.fetch_add(1, Relaxed);
                    let outcome = match settle(delivery.position.offset, result) {
                        Ok(()) => delivery.outcome,
                        Err(SettleError::Fenced) => Outcome::Fenced,
                        Err(error) => panic!("{error}"),
                    };
                    history.push(Delivery {
                        outcome,
                        held_until,
                        ..delivery
                    });
                    let releases_rest =
                        outcome == Outcome::Nack && order == DeliveryOrder::Partition;
                    if releases_rest || outcome == Outcome::Fenced {
                        break;
                    }
                }
            };
            if rng.u8(..4) == 0 {
                let receipt = batch.detach();
                settle_all(&|offset, result| receipt.settle(offset, result));
            } else {
                settle_all(&|offset, result| batch.settle(offset, result));
                // The records stay readable, even if they were committed or overwritten.
                batch.iter().for_each(|record| _ = record.id());
            }
        }
    }
    history
}

/// Checks the documented bounds of the gauges that hold under every kind of interference.
fn check_gauges(stats: &TopicStats) {
    for p in &stats.partitions {
        assert!(p.start <= p.end && p.end - p.start <= p.capacity, "{p:?}");
        assert!(
            p.backlog <= p.peak_backlog && p.peak_backlog <= p.capacity,
            "{p:?}"
        );
        assert!(
            p.min_committed.is_none_or(|committed| committed <= p.end),
            "{p:?}"
        );
    }
    for group in &stats.groups {
        assert!(group.is_consistent(), "{group:?}");
        for p in &group.partitions {
            assert!(p.committed <= p.next && p.next <= p.end, "{p:?}");
            assert!(p.in_flight <= p.unacked && p.unacked <= p.lag, "{p:?}");
        }
    }
}

/// Calls every inspection method.
fn inspect(broker: &Broker, topic: &Topic<Tracked>) {
    check_gauges(&broker.stats().topics[0]);
    let _ = (
        broker.drain(Duration::ZERO),
        topic.describe(0),
        format!("{broker:?} {topic:?}"),
    );
    for group in topic
        .group_names()
        .iter()
        .flat_map(|name| topic.find_group(name))
    {
        let offset = group.stats().partitions[0].committed;
        let _ = (
            group.delivery_state(Position {
                partition: 0,
                offset,
            }),
            group.lag().unwrap(),
        );
        let _ = group.diagnose(0);
        let _ = group
            .dead_letters(None, usize::MAX)
            .unwrap()
            .last()
            .and_then(|last| last.payload().map(Tracked::id));
    }
}

/// Publishes the ids of one producer. `publish` returns the position of a single record.
fn produce(
    producer: usize,
    counts: &LiveCounts,
    ticks: &AtomicUsize,
    mut publish: impl FnMut(Vec<Tracked>) -> Option<Position>,
    max_batch: usize,
) -> Vec<Publish> {
    let (count, mut rng) = (records_per_producer(), fastrand::Rng::with_seed(0));
    let mut ids = (producer * count..(producer + 1) * count).peekable();
    let mut history = Vec::new();
    while let Some(&id) = ids.peek() {
        let values = ids
            .by_ref()
            .take(rng.usize(1..=max_batch))
            .map(|id| counts.track(id));
        let called = ticks.fetch_add(1, AcqRel);
        let position = publish(values.collect());
        let returned = ticks.fetch_add(1, AcqRel);
        history.extend(position.map(|position| Publish {
            id,
            position,
            called,
            returned,
        }));
        // A producer that never waits would otherwise finish before any other thread runs.
        if rng.u8(..16) == 0 {
            thread::yield_now();
        }
    }
    history
}

/// Starts the publishers that [`Producers`] describes.
fn spawn_publishers<'scope>(
    scope: &'scope thread::Scope<'scope, '_>,
    topic: &'scope Topic<Tracked>,
    producer: Option<&'scope mut ringlog::Producer<Tracked>>,
    counts: &'scope LiveCounts,
    ticks: &'scope AtomicUsize,
) -> Vec<thread::ScopedJoinHandle<'scope, Vec<Publish>>> {
    match producer {
        Some(producer) => vec![scope.spawn(move || {
            let publish = |mut values: Vec<_>| match values.len() {
                1 => Some(producer.publish(values.remove(0)).unwrap()),
                _ => producer.publish_batch(&mut values).map(|()| None).unwrap(),
            };
            produce(0, counts, ticks, publish, 3)
        })],
        None => Vec::from([(0, 1), (1, 1), (2, 5)].map(|(index, max_batch)| {
            let publish = move |mut values: Vec<_>| match values.len() {
                1 => Some(topic.publish(values.remove(0)).unwrap()),
                _ => topic.publish_batch(&mut values).map(|()| None).unwrap(),
            };
            scope.spawn(move || produce(index, counts, ticks, publish, max_batch))
        })),
    }
}

fn run(scenario: Scenario) -> TestResult {
    let Scenario {
        order,
        producers,
        retention,
        capacity,
        disruption,
    } = scenario;
    let total = records_per_producer() * if producers == Producers::Multi { 3 } else { 1 };
    let (counts, clock, threads) = (
        LiveCounts::new(total),
        ManualClock::new(),
        JoinableThreads::default(),
    );
    let strategy = if capacity > 4 {
        WaitStrategy::Adaptive
    } else {
        WaitStrategy::Park
    };
    let broker = Broker::with_config(
        BrokerConfig::new()
            .clock(clock.clone())
            .wait_strategy(strategy),
    );

    let config = TopicConfig::new()
        .partitions(PARTITIONS)
        .capacity(capacity)
        .retention(retention);
    let keys = if order == DeliveryOrder::Partition {
        total
    } else {
        KEYS
    };
    let config = config
        .key_with(move |value: &Tracked| (value.id() % keys) as u64)
        .block_when_full(Duration::MAX);
    let config = match disruption {
        Disruption::DropOldest => config.overwrite_oldest(),
        Disruption::AgeExpiry => config.max_age(LEASE),
        _ => config,
    };

    // The producer outlives its thread. Dropping it would end the topic, and the members would then
    // leave before the last seek or replacement.
    let (topic, mut producer) = match producers {
        Producers::Multi => (broker.create_topic("t", config)?, None),
        Producers::Single => broker
            .create_single_producer("t", config)
            .map(|(topic, one)| (topic, Some(one)))?,
    };
    let config = GroupConfig::earliest()
        .retry(RetryPolicy::unlimited())
        .dead_letter_capacity(total);
    // A small window is often full, and then every member waits for an ack.
    let config = if order == DeliveryOrder::Partition {
        config
    } else {
        config.order(order).max_in_flight(16)
    };
    let push_group = topic.group("push", config.clone().retry(RetryPolicy::immediate(3)))?;
    let config = if disruption == Disruption::LeaseExpiry {
        config.lease(LEASE)
    } else {
        config
    };
    let pull_group = topic.group("pull", config)?;

    let (publish_ticks, delivery_ticks) = (AtomicUsize::new(0), Arc::new(AtomicUsize::new(0)));
    let (sender, pushed) = mpsc::channel();
    let subscribe = |number: usize| {
        let (sender, ticks) = (sender.clone(), delivery_ticks.clone());
        push_group.subscribe(threads.member(format!("m{number}")), move |record| {
            let (delivery, result) = process(record, &ticks);
            // This lets another member run while the record is in flight.
            if order != DeliveryOrder::Partition && delivery.tick % 32 == 0 {
                thread::yield_now();
            }
            sender.send(Delivery {
                held_until: ticks.fetch_add(1, Relaxed),
                ..delivery
            })?;
            result
        })
    };
    let (publishes, pulled) = thread::scope(|scope| {
        let (counts, ticks, topic) = (&counts, &publish_ticks, &topic);
        let (group, delivery_ticks) = (&pull_group, &*delivery_ticks);
        let stall = || {
            if disruption == Disruption::LeaseExpiry {
                clock.advance(2 * LEASE);
            }
            thread::yield_now();
        };
        let consumers =
            [0, 1].map(|seed| scope.spawn(move || pull(group, order, seed, delivery_ticks, stall)));
        let publishers = spawn_publishers(scope, topic, producer.as_mut(), counts, ticks);

        let mut members = [subscribe(0)?, subscribe(1)?];
        let (mut round, mut next_round) = (2, 0);
        while !publishers.iter().all(|publisher| publisher.is_finished()) {
            inspect(&broker, topic);
            // Disrupt only after some progress, so that the run cannot be starved.
            if ticks.load(Relaxed) < next_round {
                thread::yield_now();
                continue;
            }
            match disruption {
                Disruption::Seeks => group.seek_all(StartAt::LastN(round as u64 % 7))?,
                Disruption::AgeExpiry | Disruption::LeaseExpiry => clock.advance(2 * LEASE),
                Disruption::None | Disruption::DropOldest => {}
            }
            std::mem::replace(&mut members[round % 2], subscribe(round)?).stop();
            let visitor = topic.group("visitor", GroupConfig::earliest())?;
            if let Ok(batch) = visitor.consumer("m")?.try_recv(4) {
                batch.iter().for_each(|record| _ = record.id());
            }
            visitor.delete().unwrap();
            group.pause();
            group.resume();
            (round, next_round) = (round + 1, ticks.load(Relaxed) + 40);
        }
        let publishes = Vec::from_iter(publishers.into_iter().flat_map(|p| p.join().unwrap()));
        // Consumers cannot rejoin once the broker is closing.
        broker.drain(Duration::MAX).unwrap();
        assert!(broker.close_timeout(Duration::MAX).report().is_drained());
        let pulled = Vec::from_iter(consumers.into_iter().flat_map(|c| c.join().unwrap()));
        Ok::<_, ringlog::Error>((publishes, pulled))
    })?;
    threads.join();

    let pushed = Vec::from_iter(pushed.try_iter());
    let ends = Vec::from_iter(
        topic
            .stats()
            .partitions
            .iter()
            .map(|partition| partition.end),
    );
    assert_eq!(
        ends.iter().sum::<u64>(),
        total as u64,
        "each record takes one offset"
    );
    let ids = check_log(&ends, &publishes, pushed.iter().chain(&pulled));
    let is_lossy = matches!(disruption, Disruption::DropOldest | Disruption::AgeExpiry);
    check_group(
        &push_group,
        order,
        pushed,
        &ids,
        if is_lossy {
            disruption
        } else {
            Disruption::None
        },
    );
    check_group(&pull_group, order, pulled, &ids, disruption);
    drop((broker, topic, producer, push_group, pull_group));
    counts.assert_all_dropped_once();
    Ok(())
}

/// Checks that all threads saw one linearizable log, and returns the id at each known position.
fn check_log<'a>(
    ends: &[u64],
    publishes: &[Publish],
    deliveries: impl Iterator<Item = &'a Delivery>,
) -> BTreeMap<Position, usize> {
    let mut ids = BTreeMap::new();
    let published = publishes
        .iter()
        .map(|publish| (publish.position, publish.id));
    for (position, id) in published.chain(deliveries.map(|d| (d.position, d.id))) {
        assert!(position.offset < ends[position.partition as usize]);
        assert_eq!(
            *ids.entry(position).or_insert(id),
            id,
            "{position} has two values"
        );
    }
    assert_eq!(
        HashSet::<_>::from_iter(ids.values()).len(),
        ids.len(),
        "a value has two offsets"
    );

    let (mut last_ids, count) = (HashMap::new(), records_per_producer());
    for (position, &id) in &ids {
        let last = last_ids.insert((position.partition, id / count), id);
        assert!(last < Some(id), "{position} is out of its producer's order");
    }
    let mut latest_call = [0; PARTITIONS as usize];
    for (position, publish) in BTreeMap::from_iter(publishes.iter().map(|p| (p.position, p))) {
        let latest_call = &mut latest_call[position.partition as usize];
        assert!(
            publish.returned > *latest_call,
            "{position} follows a record published later"
        );
        *latest_call = publish.called.max(*latest_call);
    }
    ids
}

/// Checks a drained group's counters and dead letters against what its members saw.
fn check_group(
    group: &Group<Tracked>,
    order: DeliveryOrder,
    mut history: Vec<Delivery>,
    ids: &BTreeMap<Position, usize>,
    disruption: Disruption,
) {
    let (stats, dead_letters) = (group.stats(), group.dead_letters(None, usize::MAX).unwrap());
    let count = |outcome| history.iter().filter(|d| d.outcome == outcome).count() as u64;
    let is_lossy = matches!(disruption, Disruption::DropOldest | Disruption::AgeExpiry);
    println!(
        "{}: {:?}, {} fenced",
        stats.name,
        stats.counters,
        count(Outcome::Fenced)
    );
    assert!(stats.is_consistent() && stats.lag == 0, "{stats:?}");
    assert_eq!(stats.counters.acked, count(Outcome::Ack));
    assert_eq!(stats.counters.dead_lettered, dead_letters.len() as u64);
    for dead_letter in &dead_letters {
        match dead_letter.payload() {
            Some(payload) => assert_eq!(payload.id(), ids[&dead_letter.position()]),
            None => assert!(is_lossy || disruption == Disruption::Seeks, "{dead_letter}"),
        }
    }
    if disruption == Disruption::Seeks {
        // A seek can discard a rejected record while its dead letter is being built.
        assert!(stats.counters.dead_lettered <= count(Outcome::Reject));
        return;
    }

    // A record that is overwritten between a nack and its retry becomes a dead letter too.
    let lost = Vec::from_iter(dead_letters.iter().filter(|dead| dead.kind() == "Lost"));
    for dead_letter in &lost {
        let mut deliveries = history
            .iter()
            .filter(|d| d.position == dead_letter.position());
        assert!(disruption == Disruption::DropOldest, "{dead_letter}");
        assert!(
            deliveries.all(|d| d.outcome == Outcome::Nack),
            "{dead_letter}"
        );
    }
    assert_eq!(
        stats.counters.dead_lettered,
        count(Outcome::Reject) + lost.len() as u64
    );
    assert!(
        is_lossy || stats.counters.skipped + stats.counters.expired == 0,
        "{stats:?}"
    );
    assert!(disruption == Disruption::LeaseExpiry || count(Outcome::Fenced) == 0);

    history.retain(|delivery| delivery.outcome != Outcome::Fenced);
    // Deliveries must be in order if they have the same scope.
    let scope = |delivery: &Delivery| match order {
        DeliveryOrder::Partition => delivery.position.partition as usize,
        DeliveryOrder::Key => delivery.id % KEYS,
        _ => delivery.id,
    };
    history.sort_by_key(|delivery| (scope(delivery), delivery.tick));
    for pair in history.windows(2) {
        let (previous, next) = (pair[0], pair[1]);
        // In partition order, one batch contains several records of the same scope.
        if scope(&previous) == scope(&next) {
            assert!(previous.position <= next.position, "out of order: {pair:?}");
            let overlaps = order != DeliveryOrder::Partition && next.tick < previous.held_until;
            assert!(!overlaps, "in flight at the same time: {pair:?}");
        }
        let is_retry = previous.position == next.position;
        assert!(
            !is_retry || previous.outcome == Outcome::Nack,
            "settled twice: {pair:?}"
        );
        assert!(
            is_lossy || is_retry || previous.outcome != Outcome::Nack,
            "not retried: {pair:?}"
        );
        let attempt = if is_retry { previous.attempt + 1 } else { 1 };
        // An expired lease uses an attempt that the history does not show.
        let has_expired = disruption == Disruption::LeaseExpiry && next.attempt > attempt;
        assert!(
            next.attempt == attempt || has_expired,
            "wrong attempt: {pair:?}"
        );
    }
}

fn run_all(disruption: Disruption) {
    let run_one = |order, producers, (retention, capacity)| {
        let scenario = Scenario {
            order,
            producers,
            retention,
            capacity,
            disruption,
        };
        println!("{scenario:?}");
        stress(move || run(scenario));
    };
    let logs = [(Recent, 1), (Backlog, 4), (Unacked, 3), (Recent, 300)];
    for (log, producers) in logs
        .into_iter()
        .zip([Producers::Single, Producers::Multi].repeat(2))
    {
        run_one(DeliveryOrder::Partition, Producers::Multi, log);
        run_one(DeliveryOrder::Partition, Producers::Single, log);
        run_one(DeliveryOrder::Shared, producers, log);
        run_one(DeliveryOrder::Key, producers, log);
    }
}

#[test]
fn blocking_topic_settles_every_record_once() {
    run_all(Disruption::None);
}

// R4
#[test]
fn drop_oldest_topic_counts_every_gap() {
    run_all(Disruption::DropOldest);
}

#[test]
fn age_expiry_counts_every_gap() {
    run_all(Disruption::AgeExpiry);
}

#[test]
fn seeks_keep_the_counters_exact() {
    run_all(Disruption::Seeks);
}

#[test]
fn expiring_leases_settle_every_record_once() {
    run_all(Disruption::LeaseExpiry);
}

#[test]
fn concurrent_publishers_without_groups_drop_each_payload_once() {
    for (retention, capacity) in [(Unacked, 1), (Unacked, 4), (Unacked, 300), (Recent, 1)] {
        stress(move || {
            let count = 20 * records_per_producer();
            let (broker, counts) = (Broker::new(), LiveCounts::new(3 * count));
            let config = TopicConfig::new().capacity(capacity).retention(retention);
            let topic = broker.create_topic("t", config)?;
            thread::scope(|scope| {
                for first in [0, count, 2 * count] {
                    let (topic, counts) = (&topic, &counts);
                    let publish = |id| assert!(topic.publish(counts.track(id)).is_ok());
                    scope.spawn(move || (first..first + count).for_each(publish));
                }
            });
            assert_eq!(topic.stats().partitions[0].end, 3 * count as u64);
            drop((broker, topic));
            counts.assert_all_dropped_once();
            Ok(())
        });
    }
}

#[test]
fn gauges_stay_within_the_capacity_while_publishing() {
    for drop_oldest in [false, true] {
        stress(move || {
            let (broker, config) = (parking_broker(), TopicConfig::new().capacity(4));
            let config = if drop_oldest {
                config.overwrite_oldest()
            } else {
                config.block_when_full(Duration::MAX)
            };
            let topic = broker.create_topic("t", config)?;
            let group = topic.group("g", GroupConfig::earliest())?;
            // A record in flight on a drop-oldest topic is a documented exception to the bound.
            if !drop_oldest {
                group.subscribe("m", |_| Ok(()))?;
            }
            let done = AtomicBool::new(false);
            thread::scope(|scope| {
                scope.spawn(|| {
                    (0..5 * records_per_producer()).for_each(|n| _ = topic.publish(n).unwrap());
                    done.store(true, Relaxed);
                });
                while !done.load(Relaxed) {
                    let stats = topic.stats();
                    check_gauges(&stats);
                    assert!(
                        stats.groups[0].lag <= 4 && group.lag().unwrap() <= 4,
                        "{stats:?}"
                    );
                    thread::yield_now();
                }
            });
            Ok(())
        });
    }
}

#[test]
fn close_delivers_every_record_that_a_racing_publish_accepted() {
    stress(|| {
        for round in 0..records_per_producer() / 10 {
            let (broker, config) = (
                parking_broker(),
                TopicConfig::new()
                    .capacity(4)
                    .block_when_full(Duration::MAX),
            );
            let multi = broker.create_topic("multi", config.clone())?;
            let (single, mut producer) = broker.create_single_producer("single", config)?;
            let subscriptions = [multi.subscribe(|_| Ok(()))?, single.subscribe(|_| Ok(()))?];
            let accepted = thread::scope(|scope| {
                let publishers = [
                    scope.spawn(|| (0..).take_while(|&n| multi.publish(n).is_ok()).count()),
                    scope.spawn(|| (0..).take_while(|&n| producer.publish(n).is_ok()).count()),
                ];
                while subscriptions[round % 2].stats().counters.acked < round as u64 % 20 {
                    thread::yield_now();
                }
                assert!(broker.close_timeout(Duration::MAX).report().is_drained());
                publishers.map(|publisher| publisher.join().unwrap() as u64)
            });
            assert_eq!(subscriptions.map(|s| s.stats().counters.acked), accepted);
        }
        Ok(())
    });
}
