//! Groups that run after other groups on the same topic.

use std::assert_matches;
use std::cell::Cell;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::time::Duration;

use ringlog::PublishErrorKind::{Full, WouldDeadlock};
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
use ringlog::stats::PartitionStatus;
use ringlog::store::MemoryOffsetStore;
use ringlog::testing::Simulator;
use ringlog::time::{Clock, Timestamp};
use ringlog::{
    Broker, Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, Overflow, PublishError,
    RecvError, RetryPolicy, StartAt, Topic, TopicConfig,
};

use crate::support::*;

fn after<const N: usize>(groups: [&str; N]) -> GroupConfig<u64> {
    GroupConfig::earliest().after(groups)
}

/// Returns the settings of a group that a stage can run after, in any order.
fn upstream() -> GroupConfig<u64> {
    GroupConfig::earliest().retry(RetryPolicy::default())
}

/// Returns a topic with the groups `first` and `second`, which runs after it.
fn chain(simulator: &Simulator) -> (Topic<u64>, Group<u64>, Group<u64>) {
    let topic = keyed_topic(simulator.broker());
    let first = topic.group("first", GroupConfig::earliest()).unwrap();
    let second = topic.group("second", after(["first"])).unwrap();
    (topic, first, second)
}

fn sorted(mut values: Vec<u64>) -> Vec<u64> {
    values.sort();
    values
}

#[test]
fn diamond_delivers_only_committed_records() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let left = f.group(&topic, "left", upstream())?;
        let right = f.group(&topic, "right", upstream())?;
        let join = f.group(&topic, "join", after(["left", "right"]))?;
        let upstream = [left.clone(), right.clone()];
        let member = f.join_with(&join, "m", move |record| {
            let committed = upstream
                .each_ref()
                .map(|group| group.stats().partitions[0].committed);
            assert!(
                committed
                    .iter()
                    .all(|&committed| committed > record.offset())
            );
            Ok(())
        });
        f.join(&left, "m");
        f.publish(&topic, [0]);
        f.run();
        assert!(member.values().is_empty());
        assert_eq!(
            join.diagnose(0)?.status,
            PartitionStatus::WaitingForUpstream
        );

        f.join(&right, "m");
        f.publish(&topic, 1..20);
        f.run();
        assert_eq!(
            member.calls(),
            Vec::from_iter((0..20).map(|value| (value, 1)))
        );
        Ok(())
    });
}

#[test]
fn upstream_dead_letters_are_withheld_along_a_chain() {
    each_driver_order_and_capacity(|f| {
        let topic = f.topic(TopicConfig::new());
        let retry = RetryPolicy::fixed(2, millis(1));
        let first = f.group(&topic, "first", GroupConfig::earliest().retry(retry))?;
        let second = f.group(&topic, "second", after(["first"]).retry(retry))?;
        let third = f.group(&topic, "third", after(["second"]))?;
        // Each stage fails one value permanently, and the value 6 once.
        let fail = |value| {
            move |record: ringlog::Record<'_, u64>| match (*record, record.attempt()) {
                (6, 1) => Err("transient".into()),
                (other, _) if other == value => Err("permanent".into()),
                _ => Ok(()),
            }
        };
        f.join_with(&first, "m", fail(2));
        f.join_with(&second, "m", fail(4));
        let last = f.join_with(&third, "m", |record| {
            assert_eq!(record.gap(), 0);
            Ok(())
        });
        f.publish(&topic, 0..8);
        f.advance(10);

        assert_eq!(last.calls(), [0, 1, 3, 5, 6, 7].map(|value| (value, 1)));
        let counts = [first, second, third].map(|group| {
            let counters = group.stats().counters;
            (counters.acked, counters.dead_lettered, counters.withheld)
        });
        assert_eq!(counts, [(7, 1, 0), (6, 1, 1), (6, 0, 2)]);
        Ok(())
    });
}

#[test]
fn stage_is_woken_by_the_commit_and_not_by_the_publish() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, first, second) = chain(&simulator);
    let (mut first, mut second) = (first.consumer("m")?, second.consumer("m")?);
    let waker = Arc::<CountingWaker>::default();
    for value in 0..3 {
        assert_eq!(waker.poll(&mut second), Poll::Pending);
        waker.take();
        topic.publish(value)?;
        simulator.advance(secs(1));
        assert!(!waker.take());
        assert_eq!(consume(&mut first), [value]);
        assert!(waker.take());
        assert_eq!(consume(&mut second), [value]);
    }
    Ok(())
}

#[test]
fn stage_borrows_the_same_slot() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, first, second) = chain(&simulator);
    topic.publish(7)?;
    let address = |group: &Group<u64>| -> Result<usize, Error> {
        let mut consumer = group.consumer("m")?;
        let batch = consumer.try_recv(1)?;
        let address = std::ptr::from_ref(batch.iter().next().unwrap().value()).addr();
        batch.ack()?;
        Ok(address)
    };
    assert_eq!(address(&first)?, address(&second)?);
    Ok(())
}

#[test]
fn upstream_seek_withholds_or_delays_records() {
    each_driver_and_order(|f| {
        let topic = f.topic(TopicConfig::new().retention(RetentionPolicy::Recent));
        let first = f.group(&topic, "first", upstream())?;
        let second = f.group(&topic, "second", after(["first"]))?;
        let member = f.join(&second, "m");
        f.publish(&topic, 0..6);
        first.seek(0, StartAt::Offset(2))?;
        assert!(first.commit(0, 2, 4)?);
        f.run();
        assert_eq!(
            (member.values(), second.stats().counters.withheld),
            (vec![2, 3], 2)
        );

        // The replayed stage waits for the replayed upstream group, which now processes everything.
        first.seek_all(StartAt::Earliest)?;
        second.seek_all(StartAt::Earliest)?;
        f.run();
        assert_eq!(member.values(), [2, 3]);
        f.join(&first, "m");
        f.run();
        assert_eq!(member.values(), [2, 3, 0, 1, 2, 3, 4, 5]);
        Ok(())
    });
}

#[test]
fn late_stage_skips_what_its_upstream_group_never_processed() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    topic.publish(0)?;
    let config = GroupConfig::latest().offset_store(MemoryOffsetStore::new());
    let first = topic.group("first", config.clone())?;
    topic.publish_batch(&mut vec![1, 2])?;
    let mut consumer = first.consumer("m")?;
    consumer.try_recv(1)?.nack(Failure::reject("no"))?;
    consumer.try_recv(1)?.ack()?;
    assert_eq!(consume(&mut topic.consumer(after(["first"]))?), [2]);

    // A group that resumes from a stored offset has processed the earlier records.
    first.save_offsets()?;
    first.delete().unwrap();
    topic.group("first", config.start(StartAt::Committed))?;
    assert!(consume(&mut topic.consumer(after(["first"]))?).contains(&2));
    Ok(())
}

#[test]
fn withheld_records_are_remembered_while_the_log_has_them() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic(
        "t",
        TopicConfig::<u64>::new()
            .retention(RetentionPolicy::Recent)
            .capacity(4),
    )?;
    let mut first = topic
        .group("first", GroupConfig::earliest())?
        .consumer("m")?;
    for value in 0..100 {
        topic.publish(value)?;
        let result = if value % 2 == 0 {
            Ok(())
        } else {
            Err(Failure::reject("odd"))
        };
        first.try_recv(1)?.settle(value, result)?;
        let even = (value.saturating_sub(3)..=value).filter(|value| value % 2 == 0);
        assert_eq!(
            consume(&mut topic.consumer(after(["first"]))?),
            Vec::from_iter(even)
        );
    }
    Ok(())
}

#[test]
fn paused_upstream_group_is_named_when_the_topic_is_full() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", TopicConfig::<u64>::new().capacity(1))?;
    let upstream = topic.group("z", GroupConfig::earliest())?;
    let mut stage = topic.group("a", after(["z"]))?.consumer("m")?;
    let mut consumer = upstream.consumer("m")?;
    upstream.pause();
    topic.publish(0)?;
    assert_eq!(
        (consume(&mut consumer), consume(&mut stage)),
        (vec![], vec![])
    );
    let gating_group = || match topic.try_publish(1) {
        Err(PublishError {
            kind: Full { gating_group, .. },
            ..
        }) => gating_group.unwrap(),
        other => panic!("{other:?}"),
    };
    assert_eq!(&*gating_group(), "z");
    upstream.resume();
    assert_eq!(consume(&mut consumer), [0]);
    assert_eq!(&*gating_group(), "a");
    Ok(())
}

#[test]
fn delete_removes_everything_downstream() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, _, second) = chain(&simulator);
    let mut third = topic
        .group("third", after(["first", "second"]))?
        .consumer("m")?;
    topic.group("fourth", after(["third"]))?;
    topic.group("sibling", after(["first"]))?;
    second.delete().unwrap();
    assert_eq!(topic.group_names(), ["first", "sibling"]);
    assert_eq!(third.try_recv(1).unwrap_err(), RecvError::Closed);
    Ok(())
}

#[test]
fn close_drains_a_chain_in_any_name_order() -> TestResult {
    let broker = threaded_broker();
    let topic = keyed_topic(&broker);
    let groups = [("c", after([])), ("b", after(["c"])), ("a", after(["b"]))];
    for (name, config) in groups {
        topic.group(name, config)?.subscribe("m", |_| Ok(()))?;
    }
    topic.publish_batch(&mut (0..1000).collect())?;
    assert!(
        broker
            .close()
            .report()
            .groups
            .iter()
            .all(|group| group.counters.acked == 1000)
    );
    Ok(())
}

#[test]
fn close_ends_a_stage_whose_upstream_group_has_no_members() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, first, second) = chain(&simulator);
    let pushed = second.subscribe("m", |_| Ok(()))?;
    let third = topic
        .group("third", after(["second"]))?
        .subscribe("m", |_| Ok(()))?;
    topic.publish_batch(&mut vec![0, 1, 2])?;
    first.commit(0, 0, 2)?;
    let report = simulator.broker().close_timeout(secs(10)).into_report();
    assert_eq!(
        simulator.now().as_nanos(),
        0,
        "the close must not wait for its timeout"
    );
    assert_eq!(
        [pushed, third].map(|stage| stage.stats().counters.acked),
        [2, 2]
    );
    assert_eq!(report.unacked(), 3);
    Ok(())
}

#[test]
fn stages_of_a_closed_broker_receive_what_their_upstream_groups_commit() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, first, second) = chain(&simulator);
    let mut third = topic.group("third", after(["second"]))?.consumer("m")?;
    let (mut first, mut second) = (first.consumer("m")?, second.consumer("m")?);
    topic.publish_batch(&mut vec![0, 1])?;
    let _ = simulator.broker().close_timeout(Duration::ZERO);
    first.try_recv(1)?.ack()?;
    assert_eq!(
        (consume(&mut second), consume(&mut third)),
        (vec![0], vec![0])
    );

    assert_matches!(
        second.try_recv(1),
        Err(RecvError::Incomplete { unacked: 1, .. })
    );
    assert_matches!(
        third.try_recv(1),
        Err(RecvError::Incomplete { unacked: 1, .. })
    );
    Ok(())
}

#[test]
fn paused_stage_notices_an_upstream_member_that_leaves_during_its_poll() -> TestResult {
    thread_local! {
        /// A consumer, and how many more times this thread reads the clock before it leaves.
        static LEAVING: Cell<Option<(Consumer<u64>, u32)>> = const { Cell::new(None) };
    }

    struct LeavingClock;

    impl Clock for LeavingClock {
        fn now(&self) -> Timestamp {
            match LEAVING.take() {
                Some((consumer, reads @ 1..)) => LEAVING.set(Some((consumer, reads - 1))),
                leaving => drop(leaving),
            }
            Timestamp::ZERO
        }
    }

    for reads in 0.. {
        // With an age limit, the stage also waits for its last record to expire.
        let broker = Broker::with_config(BrokerConfig::new().clock(LeavingClock));
        let config = TopicConfig::new().max_age(Duration::from_secs(3600));
        let topic = broker.create_topic("topic", config)?;
        let upstream = topic
            .group("first", GroupConfig::earliest())?
            .consumer("m")?;
        let stage = topic.group("second", after(["first"]))?;
        let mut consumer = stage.consumer("m")?;

        topic.publish(0)?;
        stage.pause();
        let _ = broker.close_timeout(Duration::ZERO);

        let waker = Arc::<CountingWaker>::default();
        LEAVING.set(Some((upstream, reads)));
        let polled = waker.poll(&mut consumer);

        // The member has now left at each point at which the poll reads the clock.
        if LEAVING.take().is_some() {
            assert!(reads > 0);
            break;
        }
        assert!(
            polled.is_ready() || waker.take(),
            "missed after {reads} reads"
        );
    }
    Ok(())
}

#[test]
fn drop_oldest_stage_keeps_the_newest_committed_records() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, first, _) = chain(&simulator);
    let monitor = topic.group(
        "monitor",
        after(["first"]).overflow(Overflow::DropOldest(2)),
    )?;
    topic.publish_batch(&mut (0..10).collect())?;
    first.commit(0, 0, 5)?;
    assert_eq!(monitor.stats().counters.dropped, 3);
    assert_eq!(consume(&mut monitor.consumer("m")?), [3, 4]);
    Ok(())
}

#[test]
fn stage_filters_only_records_that_passed_upstream() {
    each_driver_and_order(|f| {
        let topic = f.topic(TopicConfig::new().key_with(|value| value % 10));
        let first = f.group(&topic, "first", upstream().filter(|v| *v != 2))?;
        let config = after(["first"]).filter(|value| value % 20 != 1 && *value != 31);
        let second = f.group(&topic, "second", config)?;
        f.join_with(&first, "m", |r| {
            if *r == 21 {
                Err(Failure::reject("no"))
            } else {
                Ok(())
            }
        });
        f.publish(&topic, [1, 2, 11, 21]);
        f.run();
        first.pause();
        f.publish(&topic, [31]);
        let member = f.join(&second, "m");
        f.run();
        assert_eq!(sorted(member.values()), [2, 11]);
        let counters = second.stats().counters;
        assert_eq!((counters.filtered, counters.withheld), (1, 1));
        Ok(())
    });
}

#[test]
fn filtering_drop_oldest_stage_never_limits_publishers() {
    each_driver_with(&ORDERS, &[5, 8], |f| {
        let topic = f.topic(TopicConfig::new().key_with(|value| value % 10));
        let first = f.group(&topic, "first", upstream())?;
        let config = after(["first"])
            .filter(|value| *value == 7 || *value > 980)
            .overflow(Overflow::DropOldest(4));
        let screen = f.group(&topic, "screen", config)?;
        f.join_with(&first, "m", |r| {
            if *r == 991 {
                Err(Failure::reject("no"))
            } else {
                Ok(())
            }
        });
        for value in [7].into_iter().chain((0..100).map(|index| index * 10 + 1)) {
            topic.try_publish(value)?;
            f.run_members();
        }
        let member = f.join(&screen, "m");
        f.run_members();
        assert_eq!(
            (member.values(), screen.stats().counters.dropped),
            (vec![7, 981], 0)
        );
        Ok(())
    });
}

#[test]
fn upstream_groups_cannot_be_bypassed() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, first, second) = chain(&simulator);
    let mut both = topic.consumer(after(["second"]).after(["first"]))?;
    topic.publish(0)?;
    first.commit(0, 0, 1)?;
    assert_eq!(both.try_recv(1).unwrap_err(), RecvError::Empty);

    topic.group("second", after(["first"]))?;
    let results = [
        second.commit(0, 0, 1).map(drop),
        topic.group("first", after(["second"])).map(drop),
        topic.group("first", after([]).filter(|_| false)).map(drop),
    ];
    let fields = results.map(|result| match result {
        Err(Error::InvalidConfig { field, .. }) => field,
        other => panic!("{other:?}"),
    });
    assert_eq!(fields, ["commit", "after", "filter"]);
    Ok(())
}

#[test]
fn full_stage_reports_that_it_waits_for_upstream() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, ..) = chain(&simulator);
    let mut stage = topic.consumer(after(["first"]).overflow(Overflow::Block(1)))?;
    topic.publish(0)?;
    assert_eq!(stage.try_recv(1).unwrap_err(), RecvError::Empty);
    let Err(PublishError {
        kind: Full { reason, .. },
        ..
    }) = topic.try_publish(1)
    else {
        panic!("not full")
    };
    assert_eq!(reason, Some(PartitionStatus::WaitingForUpstream));
    Ok(())
}

#[test]
fn invalid_graphs_name_the_field() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, ..) = chain(&simulator);
    let latest = GroupConfig::latest;
    topic.group("ephemeral", latest().ephemeral())?;
    topic.group("lossy", latest().overflow(Overflow::DropOldest(1)))?;
    let stage = || latest().after(["first"]);
    let cases = [
        (
            after(["missing"]),
            "invalid after: the topic has no group `missing`",
        ),
        (
            after(["first", "new"]),
            "invalid after: the topic has no group `new`",
        ),
        (
            after(["ephemeral"]),
            "invalid after: group `ephemeral` is ephemeral",
        ),
        (
            after(["lossy"]),
            "invalid after: group `lossy` has an overflow policy",
        ),
        (
            stage().overflow(Overflow::DropNewest(1)),
            "invalid overflow",
        ),
    ];
    for (config, expected) in cases {
        let error = topic.group("new", config).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
    let lossy = simulator
        .broker()
        .create_topic("lossy", TopicConfig::new().overwrite_oldest())?;
    lossy.group("first", latest())?;
    let config = stage().filter(|_| true).overflow(Overflow::DropOldest(1));
    assert!(matches!(
        lossy.group("new", config),
        Err(Error::InvalidConfig {
            field: "overflow",
            ..
        })
    ));
    Ok(())
}

/// Each stage sets its bit in the payload with a relaxed operation, so only the commits order them.
#[test]
fn stress_diamond_sees_the_writes_of_its_upstream_stages() -> TestResult {
    const RECORDS: u64 = if cfg!(miri) { 60 } else { 10_000 };
    let cases = [
        (
            DeliveryOrder::Partition,
            4,
            RetentionPolicy::Recent,
            WaitStrategy::Park,
        ),
        (
            DeliveryOrder::Partition,
            512,
            RetentionPolicy::Recent,
            WaitStrategy::Adaptive,
        ),
        (
            DeliveryOrder::Shared,
            64,
            RetentionPolicy::Unacked,
            WaitStrategy::Park,
        ),
    ];
    for (order, capacity, retention, strategy) in cases {
        let broker = threaded_broker();
        let config = TopicConfig::new()
            .capacity(capacity)
            .retention(retention)
            .block_when_full(WATCHDOG);
        let topic = broker.create_topic::<Box<AtomicU8>>("t", config)?;
        let violations = Arc::new(AtomicU64::new(0));
        let stages = [
            ("left", 1, vec![]),
            ("right", 2, vec![]),
            ("join", 4, vec!["left", "right"]),
        ];
        for (name, bit, upstream) in stages {
            let config =
                GroupConfig::without_clone(StartAt::Earliest).retry(RetryPolicy::default());
            let group = topic.group(name, config.order(order).after(upstream))?;
            for member in ["a", "b"] {
                let violations = violations.clone();
                let member = MemberConfig::new(member).wait_strategy(strategy);
                group.subscribe(member, move |record| {
                    if bit == 2 && record.offset() % 10 == 3 {
                        return Err(Failure::reject("over the limit"));
                    }
                    let earlier = record.fetch_or(bit, Relaxed);
                    violations.fetch_add(u64::from(bit == 4 && earlier != 3), Relaxed);
                    Ok(())
                })?;
            }
        }
        (0..RECORDS).try_for_each(|_| topic.publish(Box::default()).map(drop))?;
        assert!(broker.close().report().is_drained());
        let counters = topic.find_group("join")?.stats().counters;
        assert_eq!(
            (counters.acked, counters.withheld),
            (RECORDS / 10 * 9, RECORDS / 10)
        );
        assert_eq!(violations.load(Relaxed), 0);
    }
    Ok(())
}

#[test]
fn stage_never_receives_a_record_that_its_upstream_group_has_lost() -> TestResult {
    let clock = OneShotClock::default();
    let broker = clock.broker();
    let topic = broker.create_topic(
        "t",
        TopicConfig::<u64>::new().capacity(4).overwrite_oldest(),
    )?;
    let first = topic.group("first", GroupConfig::earliest())?;
    let second = topic.group("second", after(["first"]))?;
    let mut consumer = second.consumer("m")?;
    topic.publish_batch(&mut (0..4).collect())?;

    // The records leave the log after the stage has read the log's start, but stay in their slots.
    clock.on_next_read(move || {
        topic.publish_batch(&mut (4..8).collect()).unwrap();
        assert_eq!(first.stats().counters.skipped, 4);
    });
    assert_eq!(consume(&mut consumer), [0; 0]);
    let counters = second.stats().counters;
    assert_eq!((counters.skipped, counters.withheld), (4, 0));
    Ok(())
}

#[test]
fn stage_is_woken_when_a_publish_overwrites_its_retry() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new().capacity(2).overwrite_oldest();
    let topic = simulator.broker().create_topic("t", config)?;
    let first = topic.group("first", GroupConfig::earliest())?;
    let config = after(["first"]).retry(RetryPolicy::fixed(2, secs(60)));
    let mut consumer = topic.consumer(config)?;
    topic.publish_batch(&mut vec![0, 1])?;
    first.commit(0, 0, 2)?;
    consumer.try_recv(1)?.nack("failed")?;

    let waker = Arc::<CountingWaker>::default();
    assert_eq!(waker.poll(&mut consumer), Poll::Pending);
    waker.take();
    topic.publish(2)?;
    assert!(waker.take());
    assert_eq!(consume(&mut consumer), [1]);
    Ok(())
}

#[test]
fn handler_that_fills_the_capacity_of_a_later_stage_would_deadlock() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, first, second) = chain(&simulator);
    let third = topic.group("third", after(["second"]).overflow(Overflow::Block(2)))?;
    second.subscribe("m", |_| Ok(()))?;
    third.subscribe("m", |_| Ok(()))?;
    let (own, (sender, results)) = (topic.clone(), mpsc::channel());
    first.subscribe("m", move |value| {
        if *value == 0 {
            sender.send([own.publish(1), own.publish(2)])?;
        }
        Ok(())
    })?;
    topic.publish(0)?;
    simulator.run_until_idle();
    let results = results.try_recv().unwrap();
    assert!(
        matches!(
            results,
            [
                Ok(_),
                Err(PublishError {
                    kind: WouldDeadlock { .. },
                    ..
                })
            ]
        ),
        "{results:?}"
    );
    Ok(())
}

/// The graph has 2^40 paths, so neither a receive nor a close may follow each of them.
#[test]
fn deep_graph_of_diamonds_receives_and_closes() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let mut upstream = Vec::new();
    for level in 0..40 {
        let names = vec![format!("left{level}"), format!("right{level}")];
        for name in &names {
            let config = GroupConfig::earliest()
                .order(DeliveryOrder::Shared)
                .retry(RetryPolicy::default())
                .after(&upstream);
            topic.group(name, config)?.subscribe("m", |_| Ok(()))?;
        }
        upstream = names;
    }
    topic.publish(0)?;
    simulator.run_until_idle();
    topic.publish(1)?;
    assert!(
        simulator
            .broker()
            .close()
            .report()
            .groups
            .iter()
            .all(|group| group.counters.acked == 2)
    );
    Ok(())
}

#[test]
fn stage_in_key_order_skips_a_record_that_was_withheld_after_its_key_was_computed() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let first = topic.group("first", GroupConfig::earliest())?;
    let second = topic.group("second", after(["first"]).order(DeliveryOrder::Key))?;
    let mut consumer = second.consumer("m")?;

    // This receive computes the keys of both records.
    topic.publish_batch(&mut vec![7, 7])?;
    first.consumer("m")?.try_recv(2)?.ack()?;
    let _receipt = consumer.try_recv(1)?.detach();

    first.seek(0, StartAt::Offset(1))?;
    first.seek(0, StartAt::Latest)?;

    assert_eq!(consumer.try_recv(1).unwrap_err(), RecvError::Empty);
    assert_eq!(second.stats().counters.withheld, 1);
    Ok(())
}
