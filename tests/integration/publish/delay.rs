//! Delayed publishing.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Barrier, Mutex};
use std::thread;
use std::time::Duration;

use ringlog::PublishErrorKind::{Closed, DelayQueueFull, PartitionNotFound, SingleProducer, Spawn};
use ringlog::config::{BrokerConfig, Partitioner, RetentionPolicy};
use ringlog::testing::Simulator;
use ringlog::time::{ManualClock, Timestamp};
use ringlog::{Broker, Error, GroupConfig, PublishError, Topic, TopicConfig};

use crate::support::{
    CloseResultExt, TestResult, WATCHDOG, consume, each_driver_and_capacity, keyed_topic, millis,
    secs, threaded_broker, wait_until,
};

fn time(seconds: u64) -> Timestamp {
    Timestamp::ZERO.saturating_add(secs(seconds))
}

/// Sends a key of one byte to the partition with that number.
struct ByKey;

impl Partitioner for ByKey {
    fn for_key(&self, key: &[u8], _: u32) -> Option<u32> {
        Some(key[0].into())
    }

    fn without_key(&self, _: u32) -> u32 {
        unreachable!("every value has a key")
    }
}

/// Returns the settings of two partitions, where a value's tens digit is its partition.
fn two_partitions() -> TopicConfig<u64> {
    TopicConfig::<u64>::new()
        .partitions(2)
        .key_with(|v| [(v / 10) as u8])
        .partitioner(ByKey)
}

/// A payload whose destructor calls a closure.
struct OnDrop(Mutex<Option<Box<dyn FnOnce() + Send>>>);

impl OnDrop {
    fn new(f: impl FnOnce() + Send + 'static) -> Self {
        Self(Mutex::new(Some(Box::new(f))))
    }
}

impl Drop for OnDrop {
    fn drop(&mut self) {
        self.0.get_mut().unwrap().take().unwrap()();
    }
}

// A-E3, B-E7
#[test]
fn records_arrive_when_due_in_order_of_time_and_then_of_call() {
    each_driver_and_capacity(|fixture| {
        let topic = fixture.topic(TopicConfig::new());
        let group = fixture.group(&topic, "g", GroupConfig::earliest())?;
        let member = fixture.join(&group, "m");
        topic.publish_after(9, millis(5))?;
        fixture.run();
        [3, 1, 2, 4]
            .into_iter()
            .try_for_each(|value| topic.publish_after(value, millis(2)))?;
        fixture
            .simulator
            .advance(millis(2) - Duration::from_nanos(1));
        // This wakes the job just before the other records are due.
        topic.publish_after(0, Duration::ZERO)?;
        fixture.run();
        assert_eq!(
            (member.values(), group.lag().unwrap(), topic.stats().delayed),
            (vec![0], 0, 5)
        );

        fixture.simulator.advance(Duration::from_nanos(1));
        fixture.run();
        assert_eq!(
            (member.values(), topic.stats().delayed),
            (vec![0, 3, 1, 2, 4], 1)
        );
        fixture.publish(&topic, [6]);
        topic.publish_at(5, Timestamp::ZERO)?;
        fixture.advance(3);
        assert_eq!(
            (member.values(), topic.stats().delayed),
            (vec![0, 3, 1, 2, 4, 6, 5, 9], 0)
        );
        Ok(())
    });
}

#[test]
fn refused_publish_returns_the_value() -> TestResult {
    let simulator = Simulator::new(1);
    let broker = simulator.broker();
    let topic = broker.create_topic("t", two_partitions().delay_capacity(2))?;
    let error = topic.publish_after(20, secs(1)).unwrap_err();
    assert!(matches!(
        error,
        PublishError {
            value: 20,
            kind: PartitionNotFound { partition: 2, .. }
        }
    ));
    topic.publish_after(0, secs(1))?;
    topic.publish_after(10, secs(2))?;
    let error = topic.publish_after(1, secs(1)).unwrap_err();
    assert_eq!(
        error.to_string(),
        "the delay queue of t is full (capacity 2)"
    );
    assert!(matches!(
        error,
        PublishError {
            value: 1,
            kind: DelayQueueFull { .. }
        }
    ));
    simulator.advance(secs(1));
    topic.publish_after(1, secs(1))?;

    let (single, _producer) = broker.create_single_producer("s", TopicConfig::new())?;
    assert_eq!(
        single.publish_after(1, secs(1)),
        Err(PublishError {
            value: 1,
            kind: SingleProducer
        })
    );
    let result = broker.create_topic("z", TopicConfig::<u64>::new().delay_capacity(0));
    assert!(matches!(
        result,
        Err(Error::InvalidConfig {
            field: "delay_capacity",
            ..
        })
    ));

    // The executor of a dropped simulator starts no task.
    let (_broker, unused) = (
        broker.clone(),
        broker.create_topic("u", TopicConfig::new())?,
    );
    drop(simulator);
    assert_eq!(
        unused.publish_after(1, secs(1)),
        Err(PublishError {
            value: 1,
            kind: Spawn
        })
    );
    assert_eq!(unused.stats().delayed, 0);
    Ok(())
}

#[test]
fn full_partition_keeps_its_due_records_and_holds_up_no_other() -> TestResult {
    let simulator = Simulator::new(1);
    let topic = simulator
        .broker()
        .create_topic("t", two_partitions().capacity(2))?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    (0..5).try_for_each(|value| topic.publish_after(value, secs(1)))?;
    topic.publish_after(10, secs(2))?;
    // This panics if the job polls instead of sleeping.
    simulator.advance(secs(3600));
    let stats = topic.stats();
    assert_eq!(
        (
            stats.partitions[0].end,
            stats.partitions[1].end,
            stats.delayed
        ),
        (2, 1, 3)
    );
    for expected in [&[0, 1, 10][..], &[2, 3], &[4]] {
        let mut values = consume(&mut consumer);
        values.sort();
        assert_eq!(values, expected);
        simulator.run_until_idle();
    }
    Ok(())
}

#[test]
fn age_counts_from_the_append_and_expiry_frees_capacity() -> TestResult {
    let simulator = Simulator::new(1);
    let config = TopicConfig::<u64>::new().capacity(1).max_age(secs(5));
    let topic = simulator.broker().create_topic("t", config)?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    topic.publish_after(1, secs(10))?;
    topic.publish_after(2, secs(10))?;
    simulator.advance(secs(19));
    assert_eq!(consume(&mut consumer), [2]);
    Ok(())
}

#[test]
fn drain_waits_for_records_that_a_stage_delays() -> TestResult {
    let simulator = Simulator::new(1);
    let broker = simulator.broker();
    let (first, second) = (
        keyed_topic(broker),
        broker.create_topic("a", TopicConfig::new())?,
    );
    let stage = first.group("stage", GroupConfig::earliest())?;
    let output = stage.output(&second)?;
    stage.subscribe("m", move |record| {
        Ok(output.publish_after(*record, secs(10))?)
    })?;
    let subscription = second.subscribe(|_| Ok(()))?;
    first.publish(1)?;
    assert!(matches!(broker.drain(secs(9)), Err(Error::TimedOut)));
    broker.drain(secs(60)).unwrap();
    assert_eq!(
        (simulator.now(), subscription.stats().counters.acked),
        (time(10), 1)
    );
    Ok(())
}

#[test]
fn close_delivers_due_records_and_reports_the_others() -> TestResult {
    for seed in 0..20 {
        let simulator = Simulator::new(seed);
        let broker = simulator.broker();
        let first = broker.create_topic("first", TopicConfig::<u64>::new().capacity(1))?;
        let second = broker.create_topic("second", two_partitions().capacity(1))?;
        let stage = first.group("stage", GroupConfig::earliest())?;
        let output = stage.output(&second)?;
        stage.subscribe("m", move |record| {
            Ok(output.publish_at(*record, time(*record / 5))?)
        })?;
        let subscription = second.subscribe(|_| Ok(()))?;
        [11, 0, 1, 7, 2, 10]
            .into_iter()
            .try_for_each(|v| first.publish_after(v, secs(0)))?;

        let report = broker.close_timeout(secs(60)).into_report();
        assert_eq!(
            (simulator.now(), subscription.stats().counters.acked),
            (time(0), 3)
        );
        assert_eq!((report.is_drained(), report.unacked()), (false, 0));
        assert_eq!(report.delayed, [("second".into(), 3)]);
        assert!(
            report
                .to_string()
                .ends_with("\nsecond: 3 delayed and not published")
        );
        assert!(matches!(
            second.publish_after(1, secs(0)),
            Err(PublishError {
                value: 1,
                kind: Closed { .. }
            })
        ));
        simulator.advance(secs(60));
        assert_eq!(
            second.take_delayed()?,
            [(time(1), 7), (time(2), 11), (time(2), 10)]
        );
        assert_eq!(second.stats().delayed, 0);
    }
    Ok(())
}

#[test]
fn close_without_waiting_publishes_the_due_records_that_fit() -> TestResult {
    for (timeout, has_member) in [(secs(0), true), (secs(60), false)] {
        let simulator = Simulator::new(1);
        let topic = simulator
            .broker()
            .create_topic("t", TopicConfig::new().capacity(2))?;
        let group = topic.group("g", GroupConfig::earliest())?;
        let _consumer = has_member.then(|| group.consumer("m").unwrap());
        topic.publish(0)?;
        topic.publish_after(1, secs(0))?;
        topic.publish_after(2, secs(0))?;
        let report = simulator.broker().close_timeout(timeout).into_report();
        assert_eq!((report.unacked(), simulator.now()), (2, time(0)));
        assert_eq!(topic.take_delayed()?, [(time(0), 2)]);
    }
    Ok(())
}

#[test]
fn deleted_topic_keeps_its_delayed_records_for_the_caller() -> TestResult {
    let simulator = Simulator::new(1);
    let broker = simulator.broker();
    let (topic, unused) = (
        keyed_topic(broker),
        broker.create_topic("u", TopicConfig::new())?,
    );
    topic.publish_after(1, secs(1))?;
    for topic in [&topic, &unused] {
        broker.delete_topic(topic.name())?;
        assert!(matches!(
            topic.publish_after(2, secs(1)),
            Err(PublishError {
                value: 2,
                kind: Closed { .. }
            })
        ));
    }
    simulator.advance(secs(2));
    assert_eq!(
        (topic.take_delayed()?, unused.take_delayed()?),
        (vec![(time(1), 1)], vec![])
    );
    Ok(())
}

#[test]
fn destructors_may_panic_and_call_the_topic() -> TestResult {
    for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
        let simulator = Simulator::new(1);
        let config = TopicConfig::<OnDrop>::new()
            .capacity(1)
            .retention(retention);
        let topic = simulator.broker().create_topic("t", config)?;
        let drops = Arc::new(AtomicUsize::new(0));
        let panicking = || {
            let drops = drops.clone();
            OnDrop::new(move || panic!("destructor {}", drops.fetch_add(1, SeqCst)))
        };
        let (handle, last) = (topic.clone(), [panicking(), panicking()]);
        let reentrant = OnDrop::new(move || {
            handle
                .take_delayed()
                .unwrap()
                .into_iter()
                .for_each(|(t, v)| handle.publish_at(v, t).unwrap());
            last.into_iter()
                .for_each(|value| handle.publish_at(value, Timestamp::MAX).unwrap());
        });
        topic.publish_after(reentrant, secs(1))?;
        (0..300).try_for_each(|_| topic.publish_after(OnDrop::new(|| {}), secs(1)))?;
        topic.publish_after(panicking(), secs(1))?;
        (0..300).try_for_each(|_| topic.publish_after(OnDrop::new(|| {}), secs(1)))?;
        simulator.advance(secs(1));
        assert_eq!(
            (topic.stats().partitions[0].end, topic.stats().delayed),
            (602, 2)
        );
        drop((simulator, topic));
        assert_eq!(drops.load(SeqCst), 3);
    }
    Ok(())
}

#[test]
fn blocked_destructor_holds_up_neither_publishers_nor_close() -> TestResult {
    let clock = ManualClock::new();
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let config = TopicConfig::<OnDrop>::new().retention(RetentionPolicy::Unacked);
    let topic = broker.create_topic("t", config)?;
    let barrier = Arc::new(Barrier::new(2));
    let other = barrier.clone();
    topic.publish_after(
        OnDrop::new(move || _ = (other.wait(), other.wait())),
        secs(1),
    )?;
    clock.wait_for_sleepers(1);
    clock.advance(secs(1));
    barrier.wait();
    topic.publish_after(OnDrop::new(|| {}), secs(0))?;
    assert_eq!(
        broker.close_timeout(secs(0)).report().delayed,
        [("t".into(), 1)]
    );
    barrier.wait();
    assert_eq!(topic.take_delayed()?.len(), 1);
    Ok(())
}

#[test]
fn every_record_is_delivered_or_taken_once_while_close_races() -> TestResult {
    for round in 0..if cfg!(miri) { 1 } else { 50 } {
        let broker = threaded_broker();
        let config = TopicConfig::<u64>::new().capacity(2).delay_capacity(16);
        let topic: Topic<u64> = broker.create_topic("t", config)?;
        let delivered = Arc::new(Mutex::new(Vec::new()));
        let log = delivered.clone();
        topic.subscribe(move |record| {
            log.lock().unwrap().push(*record);
            Ok(())
        })?;
        let (accepted, mut taken) = thread::scope(|scope| {
            let publisher = scope.spawn(|| {
                let mut next = 0;
                loop {
                    match topic.publish_after(next, Duration::from_micros(round)) {
                        Ok(()) => next += 1,
                        Err(PublishError {
                            kind: DelayQueueFull { .. },
                            ..
                        }) => thread::yield_now(),
                        Err(_) => return next,
                    }
                }
            });
            wait_until(|| delivered.lock().unwrap().len() >= 5);
            let mut taken = topic.take_delayed().unwrap();
            let left: u64 = broker
                .close_timeout(WATCHDOG)
                .report()
                .delayed
                .iter()
                .map(|(_, n)| n)
                .sum();
            let rest = topic.take_delayed().unwrap();
            assert_eq!(rest.len() as u64, left);
            taken.extend(rest);
            (
                publisher.join().unwrap(),
                Vec::from_iter(taken.into_iter().map(|(_, value)| value)),
            )
        });
        let delivered = delivered.lock().unwrap();
        assert!(delivered.is_sorted());
        taken.extend(&*delivered);
        taken.sort();
        assert_eq!(taken, Vec::from_iter(0..accepted));
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn paused_tokio_clock_skips_to_the_next_record() -> TestResult {
    let handle = tokio::runtime::Handle::current();
    let broker = Broker::with_config(BrokerConfig::new().tokio_clock(handle));
    let topic = keyed_topic(&broker);
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    let start = tokio::time::Instant::now();
    topic.publish_after(2, secs(7200))?;
    topic.publish_after(1, secs(3600))?;
    consumer.recv_async(9).await?.ack()?;
    assert_eq!(start.elapsed().as_secs(), 3600);
    tokio::spawn(consumer.run(1, async |_| Ok(())));
    broker.drain_async(secs(86_400)).await.unwrap();
    assert_eq!(start.elapsed().as_secs(), 7200);
    assert!(broker.close_async().await.report().is_drained());
    Ok(())
}
