//! Filters.

use std::collections::HashMap;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Barrier, Mutex, mpsc};
use std::thread;

use ringlog::PublishErrorKind::Full;
use ringlog::config::RetentionPolicy;
use ringlog::store::MemoryOffsetStore;
use ringlog::testing::Simulator;
use ringlog::time::Clock;
use ringlog::{
    DeliveryOrder, Error, GroupConfig, Overflow, PublishError, RetryPolicy, StartAt, Topic,
    TopicConfig,
};

use crate::support::fixtures::HandleOwner;
use crate::support::*;

fn multiples_of(divisor: u64) -> GroupConfig<u64> {
    GroupConfig::latest().filter(move |value| value % divisor == 0)
}

/// Creates a topic in which the key of a value is its last decimal digit.
fn by_digit(simulator: &Simulator, capacity: usize) -> Result<Topic<u64>, Error> {
    let config = TopicConfig::<u64>::new()
        .retention(RetentionPolicy::Recent)
        .capacity(capacity)
        .key_with(|value| value % 10);
    simulator.broker().create_topic("t", config)
}

// C-E3
#[test]
fn filter_applies_to_its_own_group_only() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let config = multiples_of(3).retry(RetryPolicy::fixed(2, millis(1)));
        let some = f.group(&topic, "some", config)?;
        let all = f.join(&f.group(&topic, "all", GroupConfig::latest())?, "m");
        let member = f.join_with(&some, "m", |record| {
            assert_eq!(record.gap(), 0);
            if *record == 9 {
                Err("failed".into())
            } else {
                Ok(())
            }
        });
        f.publish(&topic, 0..12);
        f.advance(5);

        assert_eq!(member.calls(), [(0, 1), (3, 1), (6, 1), (9, 1), (9, 2)]);
        assert_eq!(all.values().len(), 12);
        let stats = some.stats();
        assert_eq!(
            (
                stats.counters.filtered,
                stats.counters.dead_lettered,
                stats.lag
            ),
            (8, 1, 0)
        );
        Ok(())
    });
}

// X35
#[test]
fn filtered_records_evict_nothing() {
    let cases = [
        (Overflow::DropOldest(3), vec![0, 100, 200], 0),
        (Overflow::DropNewest(3), vec![0, 100, 200], 0),
        (Overflow::DropOldest(2), vec![100, 200], 1),
        (Overflow::DropNewest(2), vec![0, 100], 1),
    ];
    for (overflow, expected, dropped) in cases {
        each_driver_with(&ORDERS, &[4, 1000], |f| {
            let topic = f.topic(TopicConfig::new());
            let group = f.group(&topic, "g", multiples_of(100).overflow(overflow))?;
            (0..300).try_for_each(|value| topic.try_publish(value).map(drop))?;
            let member = f.join(&group, "m");
            f.run_members();

            assert_eq!(member.values(), expected);
            let stats = group.stats();
            assert_eq!(
                (stats.counters.filtered, stats.counters.dropped),
                (297, dropped)
            );
            assert!(stats.is_consistent() && stats.lag == 0, "{stats:?}");
            Ok(())
        });
    }
}

// X35
#[test]
fn filtered_records_use_none_of_a_blocking_capacity() {
    each_driver_and_order(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", multiples_of(100).overflow(Overflow::Block(3)))?;
        (0..=200).try_for_each(|value| topic.try_publish(value).map(drop))?;
        assert!(matches!(
            topic.try_publish(300),
            Err(PublishError {
                kind: Full { capacity: 3, .. },
                ..
            })
        ));
        assert_eq!(group.stats().queued, 3);

        let member = f.join(&group, "m");
        f.publish(&topic, [300]);
        f.run();
        assert_eq!(member.values(), [0, 100, 200, 300]);
        Ok(())
    });
}

#[test]
fn record_must_match_every_filter() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = by_digit(&simulator, 100)?;
    let mut consumer = topic.consumer(multiples_of(2).filter(|value| value % 3 == 0))?;
    topic.publish_batch(&mut (0..13).collect())?;
    assert_eq!(consume(&mut consumer), [0, 6, 12]);
    Ok(())
}

#[test]
fn gap_counts_dropped_records_but_not_filtered_ones() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = by_digit(&simulator, 100)?;
    let mut consumer = topic.consumer(multiples_of(2).overflow(Overflow::DropNewest(2)))?;
    let mut next = || -> Result<_, Error> {
        let batch = consumer.try_recv(1)?;
        let result = (batch.offsets().start, batch.gap());
        batch.ack()?;
        Ok(result)
    };
    topic.publish_batch(&mut (0..8).collect())?;
    assert_eq!(next()?, (0, 0));
    topic.publish_batch(&mut (8..12).collect())?;
    assert_eq!([next()?, next()?], [(2, 0), (8, 2)]);
    topic.publish(12)?;
    assert_eq!(next()?, (12, 1));
    Ok(())
}

#[test]
fn filter_can_call_back_into_the_broker() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = by_digit(&simulator, 4)?;
    let owner = HandleOwner::new(&topic);
    let own = owner.getter();
    let budget = AtomicI64::new(100);
    let config = GroupConfig::latest()
        .overflow(Overflow::DropOldest(2))
        .filter(move |_| {
            assert!(own().stats().groups[0].is_consistent());
            budget.fetch_sub(1, Relaxed) > 0 && own().try_publish(0).is_ok()
        });
    let group = topic.group("g", config)?;
    (0..6).try_for_each(|value| topic.try_publish(value).map(drop))?;
    consume(&mut group.consumer("m")?);
    let stats = group.stats();
    assert!(
        stats.is_consistent() && stats.partitions[0].end > 6,
        "{stats:?}"
    );
    Ok(())
}

#[test]
fn seek_checks_records_again() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = by_digit(&simulator, 100)?;
        let group = topic.group("g", multiples_of(3).order(order))?;
        let mut consumer = group.consumer("m")?;
        topic.publish_batch(&mut (0..10).collect())?;
        consumer.try_recv(1)?.ack()?;

        group.seek(0, StartAt::Offset(5))?;
        let counters = group.stats().counters;
        // The seek passes over 3, and returns to 5, 7 and 8, which had been filtered.
        assert_eq!(
            (counters.filtered, counters.skipped, counters.replayed),
            (6, 1, 3)
        );
        assert_eq!(consume(&mut consumer), [6, 9]);
        group.seek_all(StartAt::Earliest)?;
        assert_eq!(consume(&mut consumer), [0, 3, 6, 9]);
        assert!(group.stats().is_consistent());
        Ok(())
    });
}

#[test]
fn lost_records_are_never_delivered_unfiltered() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new().capacity(5).overwrite_oldest();
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", multiples_of(2))?;
    topic.publish_batch(&mut (0..20).collect())?;
    assert_eq!(consume(&mut group.consumer("m")?), [16, 18]);
    let counters = group.stats().counters;
    assert_eq!((counters.skipped, counters.filtered), (15, 3));
    Ok(())
}

#[test]
fn invalid_filter_settings_name_the_field() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = by_digit(&simulator, 8)?;
    let uncloned = GroupConfig::without_clone(StartAt::Latest).filter(|_| true);
    let errors = [
        topic
            .group("g", uncloned.overflow(Overflow::DropOldest(1)))
            .map(drop),
        topic
            .group("g", multiples_of(2).overflow(Overflow::DropOldest(1)))?
            .seek_all(StartAt::Latest),
    ];
    let fields = errors.map(|result| match result {
        Err(Error::InvalidConfig { field, .. }) => field,
        other => panic!("{other:?}"),
    });
    assert_eq!(fields, ["overflow", "seek"]);
    Ok(())
}

#[test]
fn stress_publishers_and_members_check_each_record_once() -> TestResult {
    // The expected counts assume a multiple of 3.
    let rounds = if cfg!(miri) { 30 } else { shortened(3000) };
    for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
        let broker = threaded_broker();
        let config = TopicConfig::<Box<u64>>::new()
            .key_with(|value| **value % 10)
            .capacity(32);
        let topic =
            broker.create_topic("t", config.retention(retention).block_when_full(WATCHDOG))?;
        let thirds = GroupConfig::<Box<u64>>::latest().filter(|value| **value % 3 == 0);
        let blocking =
            topic.subscribe_with_config(thirds.overflow(Overflow::Block(2)), |value| {
                assert_eq!(**value % 3, 0);
                Ok(())
            })?;
        let latest = Arc::<Mutex<HashMap<u64, u64>>>::default();
        let written = latest.clone();

        let config = GroupConfig::<Box<u64>>::latest()
            .filter(|value| **value % 10 < 5)
            .overflow(Overflow::DropOldest(20));
        let dropping = topic.subscribe_with_config(config, move |value| {
            let previous = written.lock().unwrap().insert(**value % 10, **value);
            thread::yield_now();
            assert!(previous < Some(**value));
            Ok(())
        })?;
        thread::scope(|scope| {
            for keys in [0..5, 5..10] {
                let values = (0..rounds).flat_map(move |r| keys.clone().map(move |k| r * 10 + k));
                scope.spawn(|| values.for_each(|value| _ = topic.publish(value.into()).unwrap()));
            }
        });
        assert!(broker.close().report().is_drained());

        let (blocking, dropping) = (blocking.stats().counters, dropping.stats().counters);
        assert_eq!(
            (blocking.acked, blocking.filtered),
            (rounds * 10 / 3, rounds * 20 / 3)
        );
        assert_eq!(
            (dropping.acked + dropping.dropped, dropping.filtered),
            (rounds * 5, rounds * 5)
        );
        assert_eq!(dropping.retried, 0);

        // The filter accepts the records of one publisher, so its last ones are never dropped.
        let last = (0..5).map(|key| (key, (rounds - 1) * 10 + key));
        assert_eq!(*latest.lock().unwrap(), HashMap::from_iter(last));
    }
    Ok(())
}

// X35
#[test]
fn expired_records_free_the_blocking_capacity_of_a_filtered_group() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new().max_age(secs(10));
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", multiples_of(100).overflow(Overflow::Block(2)))?;
    topic.publish(0)?;
    simulator.advance(secs(6));
    (1..=100).try_for_each(|value| topic.try_publish(value).map(drop))?;
    assert!(topic.try_publish(200).is_err());
    simulator.advance(secs(6));
    topic.try_publish(200)?;
    assert_eq!(consume(&mut group.consumer("m")?), [100, 200]);
    Ok(())
}

#[test]
fn resumed_drop_oldest_group_checks_only_records_in_the_log() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = by_digit(&simulator, 4)?;
    let config = multiples_of(2).overflow(Overflow::DropOldest(3));
    let config = config
        .offset_store(MemoryOffsetStore::new())
        .start(StartAt::Committed);
    let group = topic.group("g", config.clone())?;
    group.save_offsets()?;
    group.delete().unwrap();
    topic.publish_batch(&mut (0..20).collect())?;

    let group = topic.group("g", config)?;
    let mut consumer = group.consumer("m")?;
    let batch = consumer.try_recv(1)?;
    assert_eq!((batch.offsets(), batch.gap()), (16..17, 16));
    assert!(group.stats().is_consistent());
    Ok(())
}

/// A member can still read an overwritten page that it has pinned, although another member cannot.
#[test]
fn record_that_is_lost_before_it_is_filtered_is_not_delivered() -> TestResult {
    let clock = OneShotClock::default();
    let broker = clock.broker();
    let topic = broker.create_topic(
        "t",
        TopicConfig::<u64>::new()
            .retention(RetentionPolicy::Recent)
            .capacity(1024)
            .overwrite_oldest(),
    )?;
    let on_filter = OneShotClock::default();
    let interrupt = on_filter.clone();
    let config = GroupConfig::latest()
        .order(DeliveryOrder::Shared)
        .filter(move |_| {
            interrupt.now();
            false
        });
    let group = topic.group("g", config)?;
    let (mut first, mut second) = (group.consumer("first")?, group.consumer("second")?);
    topic.publish_batch(&mut (0..512).collect())?;

    // The first member stops just before it acquires, with the second page pinned.
    let barrier = Arc::new(Barrier::new(2));
    let pause = barrier.clone();
    clock.on_next_read(move || _ = [pause.wait(), pause.wait()]);
    let first = thread::spawn(move || consume(&mut first));
    barrier.wait();

    // That page is overwritten while the second member checks the page before it. The first
    // member continues when the second one is about to acquire.
    group.seek(0, StartAt::Earliest)?;
    let (sender, received) = mpsc::channel();
    on_filter.on_next_read(move || {
        topic.publish_batch(&mut (512..4096).collect()).unwrap();
        clock.on_next_read(move || {
            barrier.wait();
            sender.send(first.join().unwrap()).unwrap();
        });
    });
    assert_eq!(
        [consume(&mut second), received.try_recv().unwrap()],
        [[0; 0]; 2]
    );
    Ok(())
}
