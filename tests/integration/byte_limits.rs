//! `TopicConfig::max_bytes`. Unless a test says otherwise, a value is its own weight.

use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;

use ringlog::PublishErrorKind::{Cancelled, Closed, Full, TooLarge, WouldDeadlock};
use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::stats::PartitionStats;
use ringlog::testing::Simulator;
use ringlog::{
    Broker, CancellationToken, Error, Failure, GroupConfig, Order, Overflow, PublishError, StartAt,
    Topic, TopicConfig,
};

use crate::support::*;

fn limited(max_bytes: u64) -> TopicConfig<u64> {
    TopicConfig::new().max_bytes(max_bytes, |value| *value)
}

fn log<T: Send + Sync + 'static>(topic: &Topic<T>) -> PartitionStats {
    topic.stats().partitions.remove(0)
}

/// Returns the start of the log and its weight.
fn retained<T: Send + Sync + 'static>(topic: &Topic<T>) -> (u64, u64) {
    let log = log(topic);
    (log.start, log.bytes)
}

/// A payload that adds its length to a counter for as long as it lives.
struct Frame(Vec<u8>, Arc<AtomicU64>);

impl Frame {
    fn new(len: u64, live: &Arc<AtomicU64>) -> Self {
        live.fetch_add(len, SeqCst);
        Self(vec![0; len as usize], live.clone())
    }

    fn topic(max_bytes: u64) -> TopicConfig<Self> {
        TopicConfig::<Self>::new().max_bytes(max_bytes, |frame| frame.0.len() as u64)
    }

    fn group() -> GroupConfig<Self> {
        GroupConfig::without_clone(StartAt::Earliest)
    }
}

impl Drop for Frame {
    fn drop(&mut self) {
        self.1.fetch_sub(self.0.len() as u64, SeqCst);
    }
}

#[test]
#[cfg_attr(miri, ignore)]
fn live_payloads_stay_within_the_limit() -> TestResult {
    const LIMIT: u64 = 32 << 20;
    for driver in [Driver::Push, Driver::PushBatch, Driver::Pull] {
        let (broker, live) = (threaded_broker(), Arc::default());
        let topic = broker.create_topic("t", Frame::topic(LIMIT).block(WATCHDOG))?;
        let group = topic.group("g", Frame::group())?;
        // The member starts with a full partition, so it borrows everything that can be removed.
        for _ in 0..256 {
            topic.try_publish(Frame::new(128 << 10, &live))?;
        }
        let peak = thread::scope(|scope| {
            match driver {
                Driver::Push => drop(group.subscribe("m", |_| Ok(()))?),
                Driver::PushBatch => drop(group.subscribe_batch("m", |_| Ok(()))?),
                _ => {
                    let mut consumer = group.consumer("m")?;
                    scope.spawn(move || {
                        while let Ok(batch) = consumer.recv(usize::MAX) {
                            batch.ack().unwrap();
                        }
                    });
                }
            }
            let publish = |_| {
                topic.publish(Frame::new(128 << 10, &live)).unwrap();
                live.load(SeqCst)
            };
            let peak = (256..5000).map(publish).max();
            assert!(broker.close().is_drained());
            Ok::<_, Error>(peak)
        })?;
        assert_eq!(peak, Some(LIMIT), "{driver:?}");
        assert_eq!(
            (retained(&topic), live.load(SeqCst)),
            ((5000 - 256, LIMIT), LIMIT)
        );
        assert_eq!(group.stats().counters.acked, 5000);
    }
    Ok(())
}

#[test]
fn every_driver_receives_all_records_and_the_newest_stay_for_replay() {
    each_driver_with(&ORDERS, &[2, 1000], |f| {
        let topic = f.topic(limited(60));
        let group = f.group(&topic, "g", GroupConfig::earliest())?;
        let member = f.join(&group, "m");
        f.publish(&topic, 0..=20);
        f.run();
        let mut values = member.values();
        values.sort_unstable();
        assert_eq!(values, Vec::from_iter(0..=20));
        let expected = if f.capacity == 2 {
            (19, 19 + 20)
        } else {
            (18, 18 + 19 + 20)
        };
        assert_eq!((retained(&topic), log(&topic).dropped), (expected, 0));
        assert_eq!(group.seek(0, StartAt::Earliest)?, expected.0);
        f.run();
        assert_eq!(group.stats().counters.acked, 21 + 21 - expected.0);
        Ok(())
    });
}

#[test]
fn handler_stops_borrowing_each_record_that_it_acknowledges() -> TestResult {
    let (simulator, live) = (Simulator::new(0), Arc::<AtomicU64>::default());
    let topic = simulator.broker().create_topic("t", Frame::topic(3))?;
    let (group, seen) = (
        topic.group("g", Frame::group())?,
        Arc::new(Mutex::new(Vec::new())),
    );
    topic.publish_batch(&mut Vec::from_iter((0..3).map(|_| Frame::new(1, &live))))?;
    let (output, counter, log) = (topic.clone(), live.clone(), seen.clone());
    group.subscribe("m", move |record| {
        if (1..3).contains(&record.offset()) {
            output.try_publish(Frame::new(1, &counter))?;
            log.lock().unwrap().push(counter.load(SeqCst));
        }
        Ok(())
    })?;
    while simulator.step() {}
    assert_eq!(*seen.lock().unwrap(), [3, 3]);
    Ok(())
}

#[test]
fn full_error_names_the_limit_that_ran_out_and_its_group() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", limited(10))?;
    topic.group("slow", GroupConfig::earliest())?;
    topic.publish(6)?;
    topic.group("queue", GroupConfig::latest().overflow(Overflow::Block(1)))?;

    let error = topic.publish(5).unwrap_err();
    let expected = "t/0 is full (limit 10 bytes) after 30s because of group `slow`";
    assert!(error.to_string().starts_with(expected), "{error}");
    assert!(matches!(
        error,
        PublishError {
            value: 5,
            kind: Full {
                is_byte_limit: true,
                capacity: 10,
                ..
            }
        }
    ));

    topic.publish(4)?;
    let error = topic.try_publish(0).unwrap_err();
    let expected = "t/0 is full (capacity 1) because of group `queue`";
    assert!(error.to_string().starts_with(expected), "{error}");
    let PartitionStats {
        bytes,
        max_bytes,
        blocked,
        rejected,
        ..
    } = log(&topic);
    assert_eq!((bytes, max_bytes, blocked, rejected), (10, Some(10), 1, 2));
    Ok(())
}

#[test]
fn heavy_record_or_panicking_weigher_returns_the_value() -> TestResult {
    let broker = Broker::new();
    let weigher = |&value: &u64| {
        if value == 7 {
            panic!("cannot weigh")
        } else {
            value
        }
    };
    let topic = broker.create_topic("t", TopicConfig::new().max_bytes(10, weigher))?;
    topic.publish(10)?;
    for (value, expected) in [(11, 11), (7, u64::MAX)] {
        let results = [
            topic.publish(value),
            futures::executor::block_on(topic.publish_async(value)),
        ];
        for result in results {
            let Err(PublishError {
                value: returned,
                kind:
                    TooLarge {
                        weight,
                        max_bytes: 10,
                        ..
                    },
            }) = result
            else {
                panic!("{result:?}");
            };
            assert_eq!((returned, weight), (value, expected));
        }
    }
    assert_eq!(retained(&topic), (0, 10));

    let mut values = vec![1, 2, 7, 3];
    assert!(matches!(
        topic.publish_batch(&mut values),
        Err(PublishError {
            kind: TooLarge { .. },
            ..
        })
    ));
    assert_eq!((values, retained(&topic)), (vec![7, 3], (1, 3)));
    let mut values = vec![4, 5, 11, 3];
    let result = futures::executor::block_on(topic.publish_batch_async(&mut values));
    assert!(matches!(
        result,
        Err(PublishError {
            kind: TooLarge { weight: 11, .. },
            ..
        })
    ));
    assert_eq!((values, retained(&topic)), (vec![11, 3], (3, 9)));
    Ok(())
}

#[test]
fn waiting_or_failed_publish_holds_no_reservation() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", limited(10).capacity(2).block(Duration::MAX))?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    let mut cx = Context::from_waker(Waker::noop());
    topic.publish(6)?;

    let mut waiting = pin!(topic.publish_async(5));
    assert!(waiting.as_mut().poll(&mut cx).is_pending());
    topic.try_publish(1)?;
    // This record would fit within the byte limit, but not within the capacity.
    assert!(pin!(topic.publish_async(2)).poll(&mut cx).is_pending());
    let token = CancellationToken::new();
    token.cancel();
    let result = topic.clone().with_cancellation(token).publish(2);
    assert!(matches!(
        result,
        Err(PublishError {
            value: 2,
            kind: Cancelled { .. }
        })
    ));
    assert_eq!(retained(&topic), (0, 7));

    consumer.try_recv(1)?.ack()?;
    assert!(matches!(waiting.poll(&mut cx), Poll::Ready(Ok(_))));
    consumer.try_recv(1)?.ack()?;
    let mut waiting = pin!(topic.publish_async(9));
    assert!(waiting.as_mut().poll(&mut cx).is_pending());
    let _ = broker.close_timeout(Duration::ZERO);
    assert!(matches!(
        waiting.poll(&mut cx),
        Poll::Ready(Err(PublishError {
            value: 9,
            kind: Closed { .. }
        }))
    ));
    assert_eq!(retained(&topic), (2, 5));
    Ok(())
}

#[test]
fn borrowed_record_neither_blocks_publishers_nor_keeps_later_records_alive() -> TestResult {
    let cases = [
        (Frame::topic(30).overwrite_oldest(), Frame::group()),
        (
            Frame::topic(30),
            Frame::group().overflow(Overflow::DropOldest(2)),
        ),
    ];
    for (config, group) in cases {
        let (broker, live) = (Broker::new(), Arc::default());
        let topic = broker.create_topic("t", config.capacity(8))?;
        let mut consumer = topic.group("g", group)?.consumer("m")?;
        topic.try_publish(Frame::new(7, &live))?;
        let batch = consumer.try_recv(1)?;
        for count in 1..=40 {
            topic.try_publish(Frame::new(10, &live))?;
            assert_eq!(live.load(SeqCst), 7 + 10 * count.min(3));
        }
        assert_eq!(batch.iter().next().unwrap().0.len(), 7);
        batch.release()?;
        assert_eq!((live.load(SeqCst), retained(&topic)), (30, (38, 30)));
        assert!(consumer.try_recv(1)?.gap() >= 38);
        assert!(topic.stats().groups[0].is_consistent());
    }
    Ok(())
}

#[test]
fn drop_oldest_skips_removed_values_that_have_no_destructor() {
    each_driver(|f| {
        let topic = f.topic(limited(10).overwrite_oldest());
        let group = f.group(&topic, "g", GroupConfig::earliest())?;
        let member = f.join(&group, "m");
        f.run();
        topic.publish_batch(&mut vec![1, 2, 3, 4, 5])?;
        f.run();
        assert_eq!(member.values(), [4, 5]);
        assert_eq!(
            (group.stats().counters.skipped, log(&topic).dropped),
            (3, 3)
        );
        Ok(())
    });
}

#[test]
fn each_retention_rule_refunds_what_it_removes() -> TestResult {
    let simulator = Simulator::new(0);
    let create = |name, config| simulator.broker().create_topic(name, config);

    let backlog = create("backlog", limited(10).retention(RetentionPolicy::Backlog))?;
    backlog.publish(6)?;
    assert!(matches!(
        backlog.try_publish(6),
        Err(PublishError {
            kind: Full {
                is_byte_limit: true,
                capacity: 10,
                ..
            },
            ..
        })
    ));

    let unacked = create("unacked", limited(10).retention(RetentionPolicy::Unacked))?;
    let mut consumer = unacked.consumer(GroupConfig::latest())?;
    unacked.publish_batch(&mut vec![6, 3])?;
    consumer.try_recv(1)?.ack()?;
    assert_eq!(retained(&unacked), (1, 3));

    let aging = create("aging", limited(10).max_age(millis(100)))?;
    aging.group("idle", GroupConfig::earliest())?;
    aging.publish(6)?;
    simulator.advance(millis(50));
    aging.publish(5)?;
    assert_eq!((retained(&aging), log(&aging).expired), ((1, 5), 1));
    Ok(())
}

// C-23
#[test]
fn handler_that_waits_for_its_own_bytes_gets_would_deadlock() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", limited(10))?;
    topic.group("idle", GroupConfig::earliest())?;
    topic.publish(3)?;
    let (output, errors) = (topic.clone(), Arc::new(OnceLock::new()));
    let result = errors.clone();
    topic.subscribe(move |_| {
        result.get_or_init(|| [6].map(|value| output.publish(value).unwrap_err()));
        Ok(())
    })?;
    topic.publish(5)?;
    while simulator.step() {}
    let errors = errors.get().unwrap();
    let kinds = errors.each_ref().map(|error| &error.kind);
    assert!(matches!(kinds, [WouldDeadlock { .. }]), "{errors:?}");
    Ok(())
}

#[test]
fn output_and_producer_wait_for_bytes() -> TestResult {
    let simulator = Simulator::new(0);
    let broker = simulator.broker();
    let (source, mut producer) = broker.create_single_producer("source", limited(10))?;
    let sink = broker.create_topic("sink", limited(10).block(Duration::ZERO))?;
    let stage = source.group("stage", GroupConfig::earliest())?;
    let output = stage.output(&sink)?;
    stage.subscribe("m", move |value| {
        output.publish(*value).map(drop).map_err(Into::into)
    })?;
    let last = sink.group("last", GroupConfig::earliest())?;
    last.subscribe("m", |_| Ok(()))?;

    producer.publish_batch(&mut vec![5, 5, 6])?;
    producer.publish(7)?;
    let result = producer.publish(11);
    assert!(matches!(
        result,
        Err(PublishError {
            kind: TooLarge { weight: 11, .. },
            ..
        })
    ));
    broker.drain(secs(1)).unwrap();
    assert_eq!((retained(&source), retained(&sink)), ((3, 7), (3, 7)));
    assert_eq!(
        (last.stats().counters.acked, stage.stats().counters.retried),
        (4, 0)
    );
    Ok(())
}

#[test]
fn stage_with_a_filter_retains_its_records_until_it_commits() {
    each_driver(|f| {
        let topic = f.topic(limited(20));
        let first = f.group(&topic, "first", GroupConfig::earliest())?;
        let config = GroupConfig::earliest()
            .after(["first"])
            .filter(|value| value % 2 == 0);
        let second = f.group(&topic, "second", config)?;
        let members = [f.join(&first, "m"), f.join(&second, "m")];
        f.publish(&topic, 1..=10);
        f.run();
        assert_eq!(
            (members[1].values(), retained(&topic)),
            (vec![2, 4, 6, 8, 10], (8, 19))
        );
        Ok(())
    });
}

// A-E3
#[test]
fn delayed_record_is_weighed_at_once_and_waits_for_bytes_when_due() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", limited(10))?;
    let mut consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;
    let result = topic.publish_after(11, millis(1));
    assert!(matches!(
        result,
        Err(PublishError {
            value: 11,
            kind: TooLarge { .. }
        })
    ));
    topic.publish_after(7, millis(1))?;
    topic.publish(6)?;
    simulator.advance(millis(1));
    simulator.run_until_idle();
    assert_eq!((retained(&topic), topic.stats().delayed), ((0, 6), 1));
    consumer.try_recv(1)?.ack()?;
    simulator.run_until_idle();
    assert_eq!((retained(&topic), topic.stats().delayed), ((1, 7), 0));
    Ok(())
}

#[test]
fn concurrent_publishers_leave_an_exact_count() -> TestResult {
    for (capacity, blocks) in [(1, false), (3, false), (64, false), (3, true), (64, true)] {
        let (broker, live) = (threaded_broker(), Arc::default());
        let config = Frame::topic(20).capacity(capacity);
        let config = if blocks {
            config.block(WATCHDOG)
        } else {
            config.overwrite_oldest()
        };
        let topic = broker.create_topic("t", config)?;
        let group = topic.group("g", Frame::group())?;
        group.subscribe("m", |frame| {
            assert!(frame.0.len() < 12);
            Ok(())
        })?;
        let count = if cfg!(miri) { 20 } else { 2000 };
        thread::scope(|scope| {
            let publish = |index| _ = topic.publish(Frame::new(index % 12, &live)).unwrap();
            (0..3).for_each(|_| drop(scope.spawn(move || (0..count).for_each(publish))));
        });
        broker.drain(WATCHDOG).unwrap();
        assert!(log(&topic).bytes <= 20);
        let counters = group.delete().unwrap().counters;
        assert_eq!(
            counters.acked + if blocks { 0 } else { counters.skipped },
            3 * count
        );
        // Empty frames replace every page, so any weight or payload that remains has leaked.
        (0..4 * capacity).try_for_each(|_| topic.publish(Frame::new(0, &live)).map(drop))?;
        assert_eq!((log(&topic).bytes, live.load(SeqCst)), (0, 0));
    }
    Ok(())
}

#[test]
fn invalid_settings_name_the_field() -> TestResult {
    let field = |error| match error {
        Error::InvalidConfig { field, .. } => field,
        error => panic!("{error}"),
    };
    let config = BrokerConfig::new().auto_create(TopicConfig::new().max_bytes(1, |()| 1));
    let broker = Broker::with_config(config);
    assert_eq!(
        field(broker.create_topic("t", limited(0)).unwrap_err()),
        "max_bytes"
    );
    assert_eq!(
        field(broker.create_topic("t", limited(u64::MAX)).unwrap_err()),
        "max_bytes"
    );
    assert_eq!(field(broker.topic::<u64>("t").unwrap_err()), "max_bytes");
    let topic = broker.create_topic("t", limited(1))?;
    let config = GroupConfig::latest().overflow(Overflow::DropNewest(1));
    assert_eq!(field(topic.group("g", config).unwrap_err()), "overflow");
    let config = GroupConfig::latest()
        .overflow(Overflow::DropOldest(1))
        .filter(|_| true);
    assert_eq!(field(topic.group("g", config).unwrap_err()), "overflow");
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
    let config = TopicConfig::<Probe>::new().capacity(1).max_bytes(10, |_| 1);
    let topic = broker.create_topic("t", config)?;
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
    use std::cell::Cell;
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
    let config = TopicConfig::new().max_bytes(1000, |_| 1).max_age(secs(1));
    let topic = simulator.broker().create_topic("t", config)?;
    for _ in 0..100 {
        topic.publish(PublishOnDrop(Some(topic.clone())))?;
    }
    simulator.advance(secs(2));
    topic.stats();
    assert_eq!(topic.stats().partitions[0].bytes, 100);
    assert!(DEPTHS.get().1 <= 10, "{:?}", DEPTHS.get());
    Ok(())
}

#[test]
fn records_follow_a_failed_key_only_until_the_retry_queue_is_at_the_limit() -> TestResult {
    let simulator = Simulator::new(0);
    let config = limited(10).key_with(|_| 0_u8);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::earliest().order(Order::Key))?;
    let mut consumer = group.consumer("m")?;

    topic.publish(8)?;
    let failure = Failure::retry_after(secs(3600), "failed");
    consumer.try_recv(1)?.nack(failure)?;

    for _ in 0..5 {
        topic.try_publish(2)?;
    }
    assert!(consumer.try_recv(1).is_err());

    assert_eq!(group.stats().partitions[0].waiting, 2);
    Ok(())
}
