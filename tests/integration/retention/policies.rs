//! Which records a partition keeps, by size, by age and by retention policy.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Waker};
use std::time::Duration;

use ringlog::PublishErrorKind::{Closed, Full};
use ringlog::config::presets::{handbook, lease};
use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::testing::Simulator;
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{
    Broker, DeliveryOrder, Failure, GroupConfig, Overflow, PublishError, RetryPolicy, StartAt,
    Topic, TopicConfig,
};

use crate::support::fixtures::LiveCounts;
use crate::support::*;

fn bounds<T: Send + Sync + 'static>(topic: &Topic<T>) -> (u64, u64) {
    let log = &topic.stats().partitions[0];
    (log.start, log.end)
}

// A-T13, X1, X2
#[test]
fn backlog_retention_keeps_everything_for_a_late_group() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(handbook::topic());
        f.publish(&topic, 0..f.capacity);
        assert!(matches!(
            topic.try_publish(0),
            Err(PublishError {
                kind: Full {
                    gating_group: None,
                    ..
                },
                ..
            })
        ));
        let member = f.join(&f.group(&topic, "late", handbook::group())?, "m");
        f.publish(&topic, [f.capacity]);
        f.run();
        assert_eq!(member.values(), Vec::from_iter(0..=f.capacity));
        Ok(())
    });
}

// B-14, B-15, X1, X2
#[test]
fn topic_without_groups_does_not_block_unless_it_keeps_its_backlog() {
    for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
        each_driver_and_capacity(|f| {
            let topic = f.topic(TopicConfig::new().retention(retention));
            let end = f.capacity + 5;
            (0..end).try_for_each(|value| topic.try_publish(value).map(drop))?;
            let start = if retention == RetentionPolicy::Recent {
                5
            } else {
                end
            };
            let log = &topic.stats().partitions[0];
            assert_eq!((log.start, log.backlog, log.dropped), (start, 0, start));

            let earliest = f.join(&topic.group("earliest", GroupConfig::earliest())?, "m");
            let latest = f.join(&topic.group("latest", lease::group())?, "m");
            f.publish(&topic, [end]);
            f.run();
            assert_eq!(earliest.values(), Vec::from_iter(start..=end));
            assert_eq!(latest.values(), [end]);
            Ok(())
        });
    }
}

// B-9, X3, X4
#[test]
fn record_is_overwritten_only_when_needed_and_committed_by_all_groups() {
    each_driver_order_and_capacity(|f| {
        let (topic, capacity) = (f.topic(handbook::topic()), f.capacity);
        f.join(&f.group(&topic, "fast", handbook::group())?, "m");
        let mut slow = f.group(&topic, "slow", handbook::group())?.consumer("m")?;
        let min_committed = || topic.stats().partitions[0].min_committed;
        f.publish(&topic, 0..capacity);
        f.run();

        let in_flight = slow.try_recv(1)?;
        assert_eq!(min_committed(), Some(0));
        assert!(
            topic.try_publish(0).is_err(),
            "a record in flight uses capacity"
        );
        in_flight.ack()?;
        assert_eq!((min_committed(), bounds(&topic)), (Some(1), (0, capacity)));
        assert_eq!(topic.try_publish(0)?, at(0, capacity));
        assert_eq!(bounds(&topic), (1, capacity + 1));
        assert!(topic.try_publish(0).is_err());
        assert_eq!(topic.stats().partitions[0].dropped, 0);
        Ok(())
    });
}

// B-4, B-10, B-15, B-17, X4
#[test]
fn unacked_retention_drops_a_payload_at_the_last_ack() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", lease::topic(1, 3))?;
    let payload = Arc::new(());
    let stored = || (Arc::strong_count(&payload) - 1, bounds(&topic));
    topic.publish(payload.clone())?;
    assert_eq!(stored(), (0, (1, 1)));

    let mut first = topic.group("first", lease::group())?.consumer("m")?;
    let mut second = topic.group("second", lease::group())?.consumer("m")?;
    topic.publish_batch(&mut vec![payload.clone(); 2])?;
    first.try_recv(2)?.ack()?;
    assert_eq!(stored(), (2, (1, 3)));
    second.try_recv(1)?.ack()?;
    assert_eq!(stored(), (1, (2, 3)));
    topic.find_group("second")?.delete().unwrap();
    assert_eq!(stored(), (0, (3, 3)));
    Ok(())
}

// A-T14, B-E3, X18, X27
#[test]
fn drop_oldest_overwrites_one_record_per_publish_and_the_slow_group_skips() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(handbook::topic().overwrite_oldest());
        let group = f.group(&topic, "slow", handbook::group())?;
        f.publish(&topic, 0..f.capacity);
        for shed in 1..=3 {
            topic.try_publish(f.capacity + shed - 1)?;
            let log = &topic.stats().partitions[0];
            assert_eq!(
                (log.start, log.dropped, log.expired, log.blocked),
                (shed, shed, 0, 0)
            );
        }
        let member = f.join(&group, "m");
        f.run();
        assert_eq!(member.values(), Vec::from_iter(3..f.capacity + 3));
        assert_eq!(
            (group.stats().counters.skipped, group.lag().unwrap()),
            (3, 0)
        );
        Ok(())
    });
}

// A-T15, B-E3, X18, X21
#[test]
fn records_expire_once_they_are_older_than_the_maximum_age() {
    each_driver_and_order(|f| {
        let topic = f.topic(handbook::topic().max_age(secs(10)));
        let group = f.group(&topic, "slow", handbook::group())?;
        f.publish(&topic, [0, 1]);
        f.simulator.advance(secs(10));
        f.publish(&topic, [2]);
        assert_eq!(bounds(&topic), (0, 3));

        // No publish and no call to `stats` comes between the expiry and the delivery.
        f.simulator.advance(Duration::from_nanos(1));
        let member = f.join(&group, "m");
        f.run();
        assert_eq!(
            (member.values(), group.stats().counters.expired),
            (vec![2], 2)
        );
        f.simulator.advance(secs(10));
        let log = &topic.stats().partitions[0];
        assert_eq!((log.start, log.expired, log.dropped), (3, 3, 0));
        Ok(())
    });
}

//
#[test]
fn publish_trims_expired_records_before_it_checks_for_capacity() -> TestResult {
    let simulator = Simulator::new(0);
    let config = handbook::topic().capacity(1).max_age(secs(10));
    let topic = simulator.broker().create_topic("t", config)?;
    topic.group("idle", handbook::group())?;
    topic.publish(0)?;
    simulator.advance(secs(11));
    assert_eq!(topic.try_publish(1)?, at(0, 1));
    let _ = simulator.broker().close();
    assert!(matches!(
        topic.try_publish(2),
        Err(PublishError {
            value: 2,
            kind: Closed { .. }
        })
    ));
    Ok(())
}

//
#[test]
fn age_includes_the_time_that_the_publish_was_blocked() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new()
        .retention(RetentionPolicy::Recent)
        .capacity(1)
        .max_age(secs(10))
        .block_when_full(secs(5));
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group(
        "g",
        GroupConfig::earliest().retry(RetryPolicy::fixed(2, secs(4))),
    )?;
    group.subscribe("m", |record| {
        if record.attempt() == 1 {
            Err("busy".into())
        } else {
            Ok(())
        }
    })?;
    topic.publish_batch(&mut vec![0, 1])?;
    assert_eq!(simulator.now(), Timestamp::ZERO.saturating_add(secs(4)));
    simulator.advance(secs(6));
    assert_eq!(bounds(&topic), (1, 2));
    simulator.advance(millis(1));
    assert_eq!(bounds(&topic), (2, 2));
    Ok(())
}

#[test]
fn overwritten_record_is_skipped_not_expired_under_unacked_retention() {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u32>::new().capacity(1).overwrite_oldest();
    let config = config
        .retention(RetentionPolicy::Unacked)
        .max_age(Duration::from_secs(1));
    let topic = simulator.broker().create_topic("topic", config).unwrap();
    let group = topic.group("group", GroupConfig::earliest()).unwrap();
    topic.publish_batch(&mut vec![1, 2]).unwrap();
    let counters = group.stats().counters;
    assert_eq!((counters.skipped, counters.expired), (1, 0));
}

// B-10
#[test]
fn payloads_that_leave_the_log_during_a_borrow_are_dropped_after_it() {
    for count in 4..20 {
        let simulator = Simulator::new(0);
        let config = TopicConfig::new().capacity(4).overwrite_oldest();
        let config = config.retention(RetentionPolicy::Unacked);
        let topic = simulator.broker().create_topic("topic", config).unwrap();
        let group = topic.group("group", GroupConfig::earliest()).unwrap();
        let mut consumer = group.consumer("member").unwrap();
        let payload = Arc::new(());
        topic.publish(payload.clone()).unwrap();
        let batch = consumer.try_recv(1).unwrap();
        topic
            .publish_batch(&mut vec![payload.clone(); count])
            .unwrap();
        batch.ack().unwrap();
        assert_eq!(Arc::strong_count(&payload), 1 + 4, "after {count} records");
    }
}

// B-10
#[test]
fn slow_handler_in_shared_or_key_order_keeps_no_acknowledged_payload_alive() -> TestResult {
    const JOBS: usize = 256;

    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        let clock = ManualClock::new();
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let config = TopicConfig::<(usize, Arc<()>)>::new()
            .key_with(|job| job.0 as u64)
            .retention(RetentionPolicy::Unacked);
        let topic = broker.create_topic("t", config)?;
        let consumer = topic.consumer(GroupConfig::earliest().order(order))?;

        let payload = Arc::new(());
        for id in 0..JOBS {
            topic.publish((id, payload.clone()))?;
        }

        let mut alive = Vec::new();
        consumer.for_each(|_| {
            alive.push(Arc::strong_count(&payload) - 1);
            clock.advance(millis(1));

            if alive.len() == JOBS {
                topic.finish();
            }
            Ok(())
        })?;
        assert_eq!(alive, Vec::from_iter((1..=JOBS).rev()), "{order:?}");
    }
    Ok(())
}

// B-10
#[test]
fn idle_consumer_keeps_no_overwritten_payload_alive() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new()
        .capacity(2)
        .overwrite_oldest()
        .retention(RetentionPolicy::Unacked);
    let topic = simulator.broker().create_topic("t", config)?;
    let mut idle = topic
        .group("idle", GroupConfig::earliest())?
        .consumer("m")?;
    let mut busy = topic
        .group("busy", GroupConfig::earliest())?
        .consumer("m")?;
    let payload = Arc::new(());
    topic.publish(payload.clone())?;
    idle.try_recv(1)?.ack()?;
    assert!(idle.try_recv(1).is_err());

    // The borrow delays the drop until the page has been replaced.
    let batch = busy.try_recv(1)?;
    topic.publish_batch(&mut (0..4).map(|_| Arc::new(())).collect())?;
    assert_eq!(Arc::strong_count(&payload), 2);
    batch.ack()?;
    assert_eq!(Arc::strong_count(&payload), 1);
    Ok(())
}

#[test]
fn backoff_ends_when_its_record_leaves_the_log() -> TestResult {
    for by_age in [false, true] {
        let simulator = Simulator::new(0);
        let config = TopicConfig::<u64>::new().capacity(2);
        let config = if by_age {
            config.max_age(secs(10))
        } else {
            config.overwrite_oldest()
        };
        let topic = simulator.broker().create_topic("t", config)?;
        let retry = RetryPolicy::fixed(2, secs(3600));
        let group = topic.group("g", GroupConfig::earliest().retry(retry))?;
        let (sender, received) = std::sync::mpsc::channel();
        group.subscribe("m", move |record| match *record {
            0 => Err("fails".into()),
            value => Ok(sender.send(value)?),
        })?;
        topic.publish(0)?;
        simulator.advance(secs(5));
        topic.publish(1)?;
        simulator.run_until_idle();
        assert!(received.try_recv().is_err());

        if by_age {
            simulator.advance(secs(6));
        } else {
            topic.publish(2)?;
            simulator.run_until_idle();
        }
        assert_eq!(received.try_recv(), Ok(1));
    }
    Ok(())
}

// A-14, X27
#[test]
fn borrowed_records_stay_intact_for_any_number_of_laps() -> TestResult {
    for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
        for capacity in [1, 2, 3, 300] {
            let (broker, counts) = (Broker::new(), LiveCounts::new(2_000));
            let config = TopicConfig::new()
                .capacity(capacity)
                .overwrite_oldest()
                .retention(retention);
            let topic = broker.create_topic("t", config)?;
            let groups =
                ["a", "b", "c", "d"].map(|name| topic.group(name, GroupConfig::latest()).unwrap());
            let mut consumers = groups.each_ref().map(|group| group.consumer("m").unwrap());
            // Each consumer borrows a record of a different lap.
            let mut batches = Vec::new();
            for (consumer, first) in consumers.iter_mut().zip((0..).step_by(500)) {
                topic.publish(counts.track(first))?;
                batches.push(consumer.try_recv(2)?);
                topic.publish_batch(
                    &mut (first + 1..first + 500)
                        .map(|id| counts.track(id))
                        .collect(),
                )?;
            }
            for batch in batches {
                assert!(
                    batch
                        .iter()
                        .map(|record| record.id() as u64)
                        .eq(batch.offsets())
                );
                batch.ack()?;
            }
            assert!(groups.iter().all(|group| group.stats().is_consistent()));
            drop((broker, topic, groups, consumers));
            counts.assert_all_dropped_once();
        }
    }
    Ok(())
}

#[test]
fn dead_letter_of_an_overwritten_record_never_has_the_payload_of_another() -> TestResult {
    for capacity in [1, 2, 3] {
        for published in 1..20 {
            let broker = Broker::new();
            let topic = broker.create_topic(
                "t",
                TopicConfig::new().capacity(capacity).overwrite_oldest(),
            )?;
            let group = topic.group("g", GroupConfig::earliest())?;
            let mut consumer = group.consumer("m")?;
            topic.publish(0)?;
            let receipt = consumer.try_recv(1)?.detach();
            topic.publish_batch(&mut (1..published).collect())?;
            receipt.nack(Failure::reject("malformed"))?;

            let payload = group.dead_letters(None, usize::MAX).unwrap()[0]
                .payload()
                .copied();
            assert!(payload == Some(0) || (payload.is_none() && published > capacity));
            let retained = published.saturating_sub(capacity).max(1)..published;
            assert_eq!(consume(&mut consumer), Vec::from_iter(retained));
        }
    }
    Ok(())
}

//
#[test]
fn clock_that_steps_back_restores_no_record_and_expires_nothing_early() -> TestResult {
    #[derive(Clone, Default)]
    struct SettableClock(Arc<Mutex<Timestamp>>);

    impl Clock for SettableClock {
        fn now(&self) -> Timestamp {
            *self.0.lock().unwrap()
        }
    }

    let clock = SettableClock::default();
    let set = |time| *clock.0.lock().unwrap() = Timestamp::ZERO.saturating_add(secs(time));
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let topic = broker.create_topic(
        "t",
        TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .max_age(secs(10)),
    )?;
    let group = topic.group("g", GroupConfig::earliest().lease(secs(3600)))?;
    let mut consumer = group.consumer("m")?;
    topic.publish(0)?;
    set(100);
    topic.publish(1)?;
    let receipt = consumer.try_recv(9)?.detach();

    set(0);
    topic.publish(2)?;
    assert_eq!((bounds(&topic), consume(&mut consumer)), ((1, 3), vec![2]));
    assert_eq!(
        group.stats().partitions[0].oldest_unacked_age,
        Some(Duration::ZERO)
    );
    receipt.ack()?;
    // Record 2 is too old by now, but only the front of the log is checked.
    set(110);
    assert_eq!(bounds(&topic), (1, 3));
    set(u64::MAX);
    assert_eq!(bounds(&topic), (3, 3));
    assert_eq!(topic.publish(3)?, at(0, 3));
    assert_eq!(consume(&mut consumer), [3]);
    Ok(())
}

/// A consumer that keeps up does not load the end of the log, and the page of a lost record can
/// still be in the ring. Neither may let it read that record.
#[test]
fn consumer_that_kept_up_skips_exactly_the_overwritten_records() {
    for capacity in [1, 2, 3, 4, 300_u64] {
        for (consumed, lost) in (1..2 * capacity + 2).flat_map(|n| [(n, 0), (n, 1)]) {
            let broker = Broker::new();
            let config = TopicConfig::new()
                .capacity(capacity as usize)
                .overwrite_oldest();
            let topic = broker.create_topic("topic", config).unwrap();
            let group = topic.group("group", GroupConfig::earliest()).unwrap();
            let mut consumer = group.consumer("member").unwrap();
            for value in 0..consumed {
                topic.publish(value).unwrap();
                consumer.try_recv(1).unwrap().ack().unwrap();
            }
            topic
                .publish_batch(&mut Vec::from_iter(0..capacity + lost))
                .unwrap();
            let batch = consumer.try_recv(1).unwrap();
            assert_eq!(
                (batch.offsets().start, batch.gap()),
                (consumed + lost, lost)
            );
        }
    }
}

#[test]
fn expired_record_of_an_idle_group_does_not_keep_settled_records_in_the_log() -> TestResult {
    for releases_first in [false, true] {
        let simulator = Simulator::new(0);
        let config = TopicConfig::<u64>::new().capacity(2).max_age(secs(10));
        let topic = simulator.broker().create_topic("t", config)?;
        let mut consumer = topic.consumer(GroupConfig::latest().order(DeliveryOrder::Shared))?;
        topic.publish(0)?;
        let mut receipt = Some(consumer.try_recv(1)?.detach());
        simulator.advance(secs(5));
        topic.publish(1)?;
        consumer.try_recv(1)?.ack()?;
        receipt
            .take_if(|_| releases_first)
            .map(|receipt| receipt.release())
            .transpose()?;
        simulator.advance(secs(6));
        topic.try_publish(2)?;

        // The delay queue waits as a blocked publisher does.
        topic.publish_after(3, Duration::ZERO)?;
        while simulator.step() {}
        if let Some(receipt) = receipt {
            let waker = Arc::new(CountingWaker::default());
            let mut publish = topic.publish_async(4);
            let task = Waker::from(waker.clone());
            assert!(
                Pin::new(&mut publish)
                    .poll(&mut Context::from_waker(&task))
                    .is_pending()
            );
            waker.take();
            receipt.release()?;
            assert!(waker.take());
            while simulator.step() {}
        }
        assert_eq!(topic.take_delayed()?, []);
    }
    Ok(())
}

#[test]
fn try_publish_replaces_the_settled_records_behind_an_expired_one_of_an_idle_group() -> TestResult {
    let shared = GroupConfig::latest().order(DeliveryOrder::Shared);
    let filtered = GroupConfig::latest().filter(|value: &u64| ![1, 2].contains(value));

    for filters in [false, true] {
        let simulator = Simulator::new(0);
        let config = TopicConfig::<u64>::new().capacity(4).max_age(secs(10));
        let topic = simulator.broker().create_topic("t", config)?;
        let group = topic.group(
            "g",
            if filters {
                filtered.clone()
            } else {
                shared.clone()
            },
        )?;
        let mut consumer = group.consumer("m")?;

        // Records 1 and 2 are acknowledged or filtered, and records 0 and 3 keep waiting.
        topic.publish(0)?;
        simulator.advance(secs(5));
        topic.publish_batch(&mut vec![1, 2, 3])?;
        let oldest = consumer.try_recv(1)?.detach();
        if !filters {
            consumer.try_recv(2)?.ack()?;
        }
        oldest.release()?;
        assert!(matches!(
            topic.try_publish(6),
            Err(PublishError {
                kind: Full { .. },
                ..
            })
        ));

        simulator.advance(secs(6));
        let accepted = (0..4).take_while(|_| topic.try_publish(6).is_ok()).count();
        assert_eq!(accepted, 3, "filters: {filters}");

        let stats = &topic.stats().partitions[0];
        assert_eq!((stats.expired, stats.dropped), (1, 0));
        assert_eq!(consume(&mut consumer), [3, 6, 6, 6]);
        let counters = group.stats().counters;
        assert_eq!((counters.expired, counters.skipped), (1, 0));
    }
    Ok(())
}

#[test]
fn seek_back_protects_the_settled_records_behind_an_expired_one_again() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new()
        .retention(RetentionPolicy::Recent)
        .capacity(2)
        .max_age(secs(10));
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::latest().order(DeliveryOrder::Shared))?;
    let mut consumer = group.consumer("m")?;

    topic.publish(0)?;
    simulator.advance(secs(5));
    topic.publish(1)?;
    let oldest = consumer.try_recv(1)?.detach();
    consumer.try_recv(1)?.ack()?;
    oldest.release()?;

    simulator.advance(secs(6));
    topic.try_publish(2)?;
    group.seek(0, ringlog::StartAt::Earliest)?;

    assert!(matches!(
        topic.try_publish(3),
        Err(PublishError {
            kind: Full { .. },
            ..
        })
    ));
    assert_eq!(consume(&mut consumer), [1, 2]);
    Ok(())
}

#[test]
fn expired_record_uses_none_of_the_capacity_of_an_idle_group() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new().max_age(secs(10)))?;
    topic.group(
        "g",
        GroupConfig::latest()
            .overflow(Overflow::Block(2))
            .filter(|v| *v > 0),
    )?;
    topic.publish(1)?;
    simulator.advance(secs(5));
    topic.publish_batch(&mut vec![0, 0, 2])?;
    assert!(matches!(
        topic.try_publish(3),
        Err(PublishError {
            kind: Full { .. },
            ..
        })
    ));
    simulator.advance(secs(6));
    assert_eq!(topic.try_publish(3)?, at(0, 4));
    Ok(())
}

#[test]
fn consumers_are_woken_before_a_displaced_record_is_dropped() -> TestResult {
    /// Stores whether the waker had been woken when the value was dropped.
    #[derive(Clone)]
    struct Probe(Arc<CountingWaker>, Arc<OnceLock<bool>>);

    impl Drop for Probe {
        fn drop(&mut self) {
            self.1.get_or_init(|| self.0.take());
        }
    }

    let (broker, waker, was_woken) = (Broker::new(), Arc::default(), Arc::default());
    let config = TopicConfig::<Probe>::new().capacity(1).overwrite_oldest();
    let topic = broker.create_topic("t", config.retention(RetentionPolicy::Unacked))?;
    topic.group("idle", GroupConfig::earliest())?;
    topic.publish(Probe(Arc::clone(&waker), Arc::clone(&was_woken)))?;
    let mut consumer = topic.consumer(GroupConfig::latest())?;
    let poll = consumer.poll_ready(&mut Context::from_waker(&Waker::from(waker.clone())));
    assert!(poll.is_pending());
    waker.take();
    topic.publish(Probe(Arc::default(), Arc::default()))?;
    assert_eq!(was_woken.get(), Some(&true));
    Ok(())
}

#[test]
fn destructors_that_publish_do_not_nest_once_for_each_record() -> TestResult {
    thread_local!(static DEPTHS: Cell<(u32, u32)> = const { Cell::new((0, 0)) });

    struct PublishOnDrop(Option<ringlog::Topic<Self>>);

    impl Drop for PublishOnDrop {
        fn drop(&mut self) {
            let Some(topic) = self.0.take() else { return };
            let (depth, max) = DEPTHS.get();
            DEPTHS.set((depth + 1, max.max(depth + 1)));
            let _ = topic.try_publish(Self(None));
            DEPTHS.set((depth, DEPTHS.get().1));
        }
    }

    let simulator = Simulator::new(0);
    let config = TopicConfig::new()
        .retention(RetentionPolicy::Unacked)
        .max_age(secs(1));
    let topic = simulator.broker().create_topic("t", config)?;
    topic.group("idle", GroupConfig::without_clone(StartAt::Earliest))?;
    for _ in 0..100 {
        topic.publish(PublishOnDrop(Some(topic.clone())))?;
    }
    simulator.advance(secs(2));
    topic.stats();
    let log = topic.stats().partitions.remove(0);
    assert_eq!((log.start, log.end), (100, 200));
    assert!(DEPTHS.get().1 <= 10, "{:?}", DEPTHS.get());
    Ok(())
}
