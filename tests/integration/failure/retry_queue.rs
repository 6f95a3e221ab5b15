//! In shared and key order, a record that waits for a retry delays only itself and its key.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringlog::config::RetentionPolicy;
use ringlog::stats::{DeliveryState, PartitionStatus};
use ringlog::testing::Simulator;
use ringlog::{Consumer, DeliveryOrder, Error, Failure, GroupConfig, PublishErrorKind, Record};
use ringlog::{RetryPolicy, StartAt, Topic, TopicConfig};

use crate::support::*;

const HOUR: Duration = secs(3600);
const SHARED_AND_KEY: [DeliveryOrder; 2] = [DeliveryOrder::Shared, DeliveryOrder::Key];

/// Returns settings whose retry queue is not limited by a small topic.
fn hourly<T: Clone + Send + Sync + 'static>() -> GroupConfig<T> {
    GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .retry(RetryPolicy::fixed(3, HOUR))
        .max_waiting(10_000)
}

/// Fails the first attempt of each value that `fails` selects.
fn fail_once(fails: fn(u64) -> bool) -> impl Fn(Record<'_, u64>) -> Result<(), Failure> + Clone {
    move |record| {
        if fails(*record) && record.attempt() == 1 {
            return Err("unavailable".into());
        }
        Ok(())
    }
}

fn topic_with(simulator: &Simulator, config: TopicConfig<u64>) -> Topic<u64> {
    simulator.broker().create_topic("t", config).unwrap()
}

/// Publishes the values one at a time. The consumer fails those that `fails` selects.
fn deliver(
    topic: &Topic<u64>,
    consumer: &mut Consumer<u64>,
    values: impl IntoIterator<Item = u64>,
    fails: fn(u64) -> bool,
) -> TestResult {
    for value in values {
        topic.try_publish(value)?;

        let batch = consumer.try_recv(1)?;
        if fails(value) {
            batch.nack("unavailable")?;
        } else {
            batch.ack()?;
        }
    }
    Ok(())
}

// R7
#[test]
fn waiting_record_delays_no_other_record_and_no_publisher() {
    each_driver_with(&SHARED_AND_KEY, &CAPACITIES, |f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", hourly())?;
        let member = f.join_with(&group, "m", fail_once(|value| value == 0));

        let healthy = (1..3 * f.capacity.min(400) + 20).filter(|value| value % 10 != 0);
        let healthy = Vec::from_iter(healthy);
        f.publish(&topic, [0]);
        f.publish(&topic, healthy.iter().copied());
        f.run();

        assert_eq!(member.values()[1..], healthy);
        let stats = group.stats().partitions.remove(0);
        assert_eq!((stats.committed, stats.unacked, stats.waiting), (0, 1, 1));
        assert_eq!(
            group.delivery_state(at(0, 0))?,
            DeliveryState::RetryScheduled
        );

        f.simulator.advance(HOUR);
        f.run();
        assert_eq!(member.calls().last(), Some(&(0, 2)));
        assert_eq!(group.lag()?, 0);
        Ok(())
    });
}

// R7
#[test]
fn failing_key_delays_only_its_own_records() {
    each_driver_with(&[DeliveryOrder::Key], &CAPACITIES, |f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", hourly().max_in_flight(4))?;
        let member = f.join_with(&group, "m", fail_once(|value| value == 0));

        f.publish(&topic, 0..200);
        f.run();
        let (delayed, others): (Vec<u64>, Vec<u64>) = (0..200).partition(|value| value % 10 == 0);
        assert_eq!(member.values()[1..], others);

        f.simulator.advance(HOUR);
        f.run();
        assert_eq!(member.values()[1 + others.len()..], delayed);
        assert_eq!(group.lag()?, 0);
        Ok(())
    });
}

#[test]
fn more_waiting_records_than_max_in_flight_delay_no_other_record() -> TestResult {
    for order in SHARED_AND_KEY {
        let simulator = Simulator::new(0);
        let config = TopicConfig::new().key_with(|value: &u64| (*value).max(1_999));
        let topic = topic_with(&simulator, config);
        let group = topic.group("g", hourly().order(order))?;
        group.subscribe("m", fail_once(|value| value < 2_000))?;

        for value in 0..12_000 {
            topic.try_publish(value)?;
            simulator.run_until_idle();
        }

        let stats = group.stats();
        assert_eq!((stats.counters.acked, stats.unacked), (10_000, 2_000));
    }
    Ok(())
}

// R7
#[test]
fn full_queue_applies_backpressure_and_loses_nothing() {
    each_driver_with(&SHARED_AND_KEY, &[1, 2, 3], |f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", hourly().max_waiting(4))?;
        let member = f.join_with(&group, "m", fail_once(|value| value < 4));

        for value in 0..4 + f.capacity {
            topic.try_publish(value)?;
            f.run();
        }
        assert_eq!(member.values(), [0, 1, 2, 3]);

        let error = topic.try_publish(9).unwrap_err();
        let PublishErrorKind::Full { reason, .. } = error.kind else {
            panic!("{error}");
        };
        assert_eq!(reason, Some(PartitionStatus::RetryQueueFull));

        f.simulator.advance(HOUR);
        f.run();
        assert_eq!(group.stats().counters.acked, 4 + f.capacity);
        Ok(())
    });
}

#[test]
fn max_waiting_is_rejected_where_it_would_be_ignored() {
    let simulator = Simulator::new(0);
    let topic = topic_with(&simulator, TopicConfig::new());

    for config in [
        GroupConfig::latest().max_waiting(1),
        hourly().max_waiting(0),
    ] {
        assert_eq!(invalid_field(topic.group("g", config)), "max_waiting");
    }
}

#[test]
fn expired_lease_moves_its_record_to_the_queue() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = topic_with(&simulator, TopicConfig::new().capacity(1));
    let mut consumer = topic.group("g", hourly().lease(secs(1)))?.consumer("m")?;

    topic.publish(0)?;
    let _hung = consumer.try_recv(1)?.detach();
    simulator.advance(secs(1));
    assert!(consume(&mut consumer).is_empty());

    deliver(&topic, &mut consumer, 1..10, |_| false)?;
    simulator.advance(HOUR);
    assert_eq!(consume(&mut consumer), [0]);
    Ok(())
}

#[test]
fn dead_letter_and_unacked_record_have_the_copied_payload() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = topic_with(&simulator, TopicConfig::new().capacity(2));
    let group = topic.group("g", hourly())?;
    let mut consumer = group.consumer("m")?;
    deliver(&topic, &mut consumer, 7..30, |value| value == 7)?;

    let mut unacked = Vec::new();
    group.for_each_unacked(|record| unacked.push((*record, record.attempt())))?;
    assert_eq!(unacked, [(7, 2)]);

    simulator.advance(HOUR);
    let receipt = consumer.try_recv(1)?.detach();
    receipt.nack(Failure::reject("invalid"))?;
    assert_eq!(group.dead_letters(None, usize::MAX)?[0].payload(), Some(&7));
    Ok(())
}

#[test]
fn copy_is_dropped_when_its_record_is_settled() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().retention(RetentionPolicy::Unacked);
    let topic = simulator.broker().create_topic("t", config)?;
    let mut consumer = topic.group("g", hourly())?.consumer("m")?;

    let payload = Arc::new(());
    topic.publish(payload.clone())?;
    consumer.try_recv(1)?.nack("unavailable")?;
    assert_eq!(Arc::strong_count(&payload), 2, "only the copy is left");

    simulator.advance(HOUR);
    assert_eq!(consume(&mut consumer).len(), 1);
    assert_eq!(Arc::strong_count(&payload), 1);
    Ok(())
}

/// Runs a hook whenever it is cloned or dropped.
struct Hooked(u64, Arc<dyn Fn(u64) + Send + Sync>);

impl Clone for Hooked {
    fn clone(&self) -> Self {
        (self.1)(self.0);
        Self(self.0, self.1.clone())
    }
}

impl Drop for Hooked {
    fn drop(&mut self) {
        (self.1)(u64::MAX);
    }
}

#[test]
fn record_whose_clone_panics_keeps_its_slot_and_its_order() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().capacity(2).key_with(|_| 0_u8);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", hourly().order(DeliveryOrder::Key).max_in_flight(1))?;

    // The hook also shows that no lock is held, by taking the window's. The topic's records own the
    // hook, so a strong reference to the group would form a cycle.
    let inspected = Arc::new(Mutex::new(group.clone()));
    let weak = Arc::downgrade(&inspected);
    let hook = Arc::new(move |value| {
        if let Some(group) = weak.upgrade() {
            drop(group.lock().unwrap().stats());
        }
        assert_ne!(value, 1, "the clone fails");
    });

    let mut consumer = group.consumer("m")?;
    let publish = |value| topic.try_publish(Hooked(value, hook.clone())).is_ok();
    assert!(publish(0));
    consumer.try_recv(1)?.nack("unavailable")?;

    assert!(publish(1) && publish(2));
    assert!(consumer.try_recv(1).is_err());
    assert!(!publish(3));

    simulator.advance(HOUR);
    for value in 0..3 {
        let batch = consumer.try_recv(1)?;
        assert_eq!(batch.iter().next().unwrap().0, value);
        batch.ack()?;
    }
    Ok(())
}

#[test]
fn stage_and_drain_wait_for_a_record_in_the_queue() {
    each_driver_with(&SHARED_AND_KEY, &[1000], |f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "first", hourly())?;
        let stage = topic.group("second", GroupConfig::earliest().after(["first"]))?;
        f.join_with(&group, "m", fail_once(|value| value == 1));
        let member = f.join(&stage, "m");

        f.publish(&topic, 0..4);
        f.run();
        assert_eq!(member.values(), [0]);
        let drained = f.simulator.broker().drain(Duration::ZERO);
        assert!(matches!(drained, Err(Error::TimedOut)));

        f.simulator.advance(HOUR);
        f.run();
        assert_eq!(member.values(), [0, 1, 2, 3]);
        Ok(())
    });
}

#[test]
fn waiting_record_of_a_stage_is_not_mistaken_for_a_withheld_one() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = topic_with(&simulator, TopicConfig::new().capacity(2));
    topic
        .group("first", GroupConfig::earliest())?
        .subscribe("m", |record| match *record % 2 {
            0 => Ok(()),
            _ => Err(Failure::reject("invalid")),
        })?;
    let stage = topic.group("second", hourly().after(["first"]))?;
    stage.subscribe("m", fail_once(|value| value == 0))?;

    for value in 0..40 {
        topic.publish(value)?;
    }
    simulator.advance(2 * HOUR);

    let counters = stage.stats().counters;
    assert_eq!((counters.acked, counters.withheld), (20, 20));
    Ok(())
}

#[test]
fn seek_keeps_the_only_copy_of_a_record_at_or_above_its_target() -> TestResult {
    let cases = [
        (StartAt::Earliest, vec![1, 3], 0),
        (StartAt::Offset(2), vec![3], 1),
        (StartAt::LastN(8), vec![3], 1),
        (StartAt::Offset(8), vec![], 2),
    ];

    for (target, kept, skipped) in cases {
        let simulator = Simulator::new(0);
        let topic = topic_with(
            &simulator,
            TopicConfig::new()
                .retention(RetentionPolicy::Recent)
                .capacity(2),
        );
        let group = topic.group("g", hourly())?;
        let mut consumer = group.consumer("m")?;
        deliver(&topic, &mut consumer, 0..10, |value| {
            [1, 3, 9].contains(&value)
        })?;

        assert_eq!(group.seek(0, target)?, 8);
        assert_eq!(consume(&mut consumer), [8, 9]);

        simulator.advance(HOUR);
        assert_eq!(consume(&mut consumer), kept);
        assert_eq!(group.stats().counters.skipped, skipped);
        assert!(group.stats().is_consistent());
    }
    Ok(())
}

#[test]
fn max_age_removes_a_waiting_record_and_frees_its_key() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().capacity(1).max_age(secs(10));
    let topic = topic_with(&simulator, config.key_with(|value| value % 10));
    let group = topic.group("g", hourly().order(DeliveryOrder::Key))?;
    group.subscribe("m", fail_once(|value| value == 0))?;

    topic.publish(0)?;
    simulator.advance(secs(5));
    for value in [10, 1, 2] {
        topic.publish(value)?;
    }

    // Reading the stats earlier would itself remove the record.
    simulator.advance(secs(60));
    let counters = group.stats().counters;
    assert_eq!((counters.expired, counters.acked), (1, 3));
    Ok(())
}

#[test]
fn close_does_not_wait_for_what_is_due_after_its_deadline() {
    each_order(|order| {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let config = GroupConfig::earliest().retry(RetryPolicy::fixed(3, HOUR));
        let group = topic.group("first", config.order(order))?;
        let stage = topic.group("second", GroupConfig::earliest().after(["first"]))?;
        stage.subscribe("m", |_| Ok(()))?;
        group.subscribe("m", |record| match (*record, record.attempt()) {
            (1, 1) => Err(Failure::retry_after(secs(3), "busy")),
            (2, _) => Err("unavailable".into()),
            _ => Ok(()),
        })?;
        topic.publish_batch(&mut vec![0, 1, 2])?;

        let report = simulator.broker().close_timeout(secs(60)).into_report();
        assert_eq!(simulator.now().as_nanos(), 3_000_000_000);
        assert_eq!(
            Vec::from_iter(report.groups.iter().map(|g| g.unacked)),
            [1, 1]
        );

        let mut left = Vec::new();
        group.for_each_unacked(|record| left.push(*record))?;
        assert_eq!(left, [2]);
        Ok(())
    });
}

#[test]
fn handler_of_a_waiting_record_may_wait_for_its_own_topic() -> TestResult {
    for has_stage in [false, true] {
        let simulator = Simulator::new(0);
        let topic = topic_with(&simulator, TopicConfig::new().capacity(2));
        let group = topic.group("g", hourly())?;
        if has_stage {
            let stage = topic.group("stage", GroupConfig::earliest().after(["g"]))?;
            stage.subscribe("m", |_| Ok(()))?;
        }

        let results = Arc::new(Mutex::new(Vec::new()));
        let (output, log) = (topic.clone(), results.clone());
        group.subscribe("m", move |record| {
            fail_once(|value| value == 0)(record)?;
            if *record == 0 {
                let result = output.publish(9).map_err(|error| error.kind);
                log.lock().unwrap().push(result.err());
            }
            Ok(())
        })?;
        topic.publish_batch(&mut vec![0, 1])?;
        simulator.advance(2 * HOUR);

        // Only the stage needs the record's slot, and it waits for this very call.
        let results = results.lock().unwrap();
        let is_deadlock = matches!(results[..], [Some(PublishErrorKind::WouldDeadlock { .. })]);
        assert_eq!((results.len(), is_deadlock), (1, has_stage), "{results:?}");
    }
    Ok(())
}

#[test]
fn record_whose_filter_has_failed_is_filtered_again_after_a_seek() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = topic_with(
        &simulator,
        TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(1),
    );

    let has_failed = AtomicBool::new(false);
    let config = hourly().filter(move |&value| {
        assert!(has_failed.swap(true, SeqCst), "the first call fails");
        value > 0
    });
    let group = topic.group("g", config)?;
    let mut consumer = group.consumer("m")?;

    topic.publish(0)?;
    assert!(consume(&mut consumer).is_empty());
    deliver(&topic, &mut consumer, [1], |_| false)?;

    assert_eq!(group.seek(0, StartAt::Earliest)?, 1);
    simulator.advance(HOUR);
    assert_eq!(consume(&mut consumer), [1]);
    assert_eq!(group.stats().counters.filtered, 1);
    Ok(())
}

#[test]
fn due_retry_does_not_wait_for_the_records_that_were_read_ahead() -> TestResult {
    for order in SHARED_AND_KEY {
        let simulator = Simulator::new(0);
        let topic = keyed_topic(simulator.broker());
        let group = topic.group("g", hourly().order(order))?;

        let calls = Arc::new(Mutex::new(Vec::new()));
        let (log, this) = (calls.clone(), group.clone());
        group.subscribe("m", move |record| {
            log.lock().unwrap().push(*record);
            if *record == 2 {
                this.retry_now(at(0, 0))?;
            }
            fail_once(|value| value == 0)(record)
        })?;

        topic.publish_batch(&mut Vec::from_iter(0..5))?;
        simulator.run_until_idle();
        assert_eq!(*calls.lock().unwrap(), [0, 1, 2, 0, 3, 4]);
    }
    Ok(())
}
