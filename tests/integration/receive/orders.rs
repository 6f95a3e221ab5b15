//! Shared and key order, in which several members read one partition.
//!
//! Unless a test sets its own key function, the key of a value is its last decimal digit.
//! The other modules test the behaviour that is the same in every order.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Barrier, Mutex, OnceLock, mpsc};

use futures::FutureExt;
use ringlog::PublishErrorKind::Full;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::error::SettleError;
use ringlog::stats::DeliveryState;
use ringlog::testing::Simulator;
use ringlog::time::ManualClock;
use ringlog::{
    Batch, Broker, Consumer, DeliveryOrder, Error, Failure, Group, GroupConfig, PublishError,
};
use ringlog::{Receipt, Record, RecvError, RetryPolicy, StartAt, Subscription};
use ringlog::{Topic, TopicConfig};

use crate::support::fixtures::with_watchdog;
use crate::support::*;

const SHARED_AND_KEY: [DeliveryOrder; 2] = [DeliveryOrder::Shared, DeliveryOrder::Key];

fn shared_and_key(test: impl Fn(DeliveryOrder) -> TestResult) {
    for order in SHARED_AND_KEY {
        println!("{order:?} order");
        test(order).unwrap();
    }
}

fn by_last_digit() -> TopicConfig<u64> {
    TopicConfig::new().key_with(|value| value % 10)
}

/// Returns the settings of a group that makes three attempts, 10 ms apart.
fn retrying() -> GroupConfig<u64> {
    GroupConfig::earliest().retry(RetryPolicy::fixed(3, millis(10)))
}

fn retrying_without_clone() -> GroupConfig<u64> {
    GroupConfig::without_clone(StartAt::Earliest).retry(RetryPolicy::fixed(3, millis(10)))
}

/// Returns the settings of a group that makes three attempts without a backoff.
fn immediate(order: DeliveryOrder) -> GroupConfig<u64> {
    GroupConfig::earliest()
        .order(order)
        .retry(RetryPolicy::immediate(3))
}

/// A handler that fails the first attempt of the value 0.
fn zero_fails_once(record: Record<'_, u64>) -> Result<(), Failure> {
    if (*record, record.attempt()) == (0, 1) {
        Err("unavailable".into())
    } else {
        Ok(())
    }
}

/// Returns the value and the attempt of each record.
fn contents(batch: &Batch<'_, u64>) -> Vec<(u64, u32)> {
    batch
        .iter()
        .map(|record| (*record, record.attempt()))
        .collect()
}

fn committed(group: &Group<u64>) -> u64 {
    group.stats().partitions[0].committed
}

/// A simulated topic with one partition, and one group.
struct Queue {
    simulator: Simulator,
    topic: Topic<u64>,
    group: Group<u64>,
}

impl Queue {
    /// Publishes `values`, and returns the queue with two consumers.
    fn new(config: GroupConfig<u64>, values: &[u64]) -> (Self, Consumer<u64>, Consumer<u64>) {
        Self::with_topic(by_last_digit(), config, values)
    }

    fn with_topic(
        topic: TopicConfig<u64>,
        config: GroupConfig<u64>,
        values: &[u64],
    ) -> (Self, Consumer<u64>, Consumer<u64>) {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", topic).unwrap();
        let group = topic.group("g", config).unwrap();
        let [a, b] = ["a", "b"].map(|name| group.consumer(name).unwrap());
        topic.publish_batch(&mut values.to_vec()).unwrap();
        (
            Self {
                simulator,
                topic,
                group,
            },
            a,
            b,
        )
    }
}

// B-E5, C-E4
#[test]
fn every_member_gets_a_share_of_one_partition() {
    // In one step of the simulator, a member handles all records that it has read ahead. There must
    // be enough records to give each member several steps.
    const RECORDS: u64 = 7_500;

    shared_and_key(|order| {
        let (queue, ..) = Queue::new(immediate(order), &Vec::from_iter(0..RECORDS));
        let (sender, calls) = mpsc::channel();
        for member in 0..3 {
            let sender = sender.clone();
            queue.group.subscribe(
                format!("m{member}"),
                move |r| Ok(sender.send((member, *r))?),
            )?;
        }
        queue.simulator.run_until_idle();
        let (members, values): (Vec<_>, Vec<_>) = calls.try_iter().unzip();
        assert_eq!(values, Vec::from_iter(0..RECORDS));

        // The simulator picks a member at random for each step, so a share averages a third.
        let fifth = values.len() / 5;
        let shares = [0, 1, 2].map(|member| members.iter().filter(|&&m| m == member).count());
        assert!(shares.iter().all(|&share| share > fifth), "{shares:?}");
        Ok(())
    });
}

// C-E4: each handler returns only once all four are running.
#[test]
fn idle_members_process_a_burst_in_parallel() {
    for order in SHARED_AND_KEY {
        with_watchdog(WATCHDOG, move || {
            let (broker, barrier) = (threaded_broker(), Arc::new(Barrier::new(5)));
            let topic = broker.create_topic("t", by_last_digit())?;
            let group = topic.group("g", immediate(order))?;
            for name in ["a", "b", "c", "d"] {
                let barrier = barrier.clone();
                group.subscribe(name, move |_| {
                    barrier.wait();
                    Ok(())
                })?;
            }
            for _ in 0..5 {
                topic.publish_batch(&mut vec![0, 1, 2, 3])?;
                barrier.wait();
            }
            assert_eq!(broker.close().report().groups[0].counters.acked, 20);
            Ok(())
        });
    }
}

#[test]
fn members_read_every_partition_unless_theirs_are_fixed() {
    each_driver_with(&SHARED_AND_KEY, &[1000], |f| {
        let topic = f.topic(TopicConfig::new().partitions(3));
        let group = f.group(&topic, "g", retrying())?;
        let low = f.join(&group, MemberConfig::new("low").partitions([0, 1]));
        let middle = f.join(&group, MemberConfig::new("middle").partitions([1]));
        (0..3).try_for_each(|partition| topic.publish_to(partition, partition.into()).map(drop))?;
        f.run();
        assert_eq!(
            (
                [low.values(), middle.values()].concat().len(),
                group.lag().unwrap()
            ),
            (2, 1)
        );
        assert!(low.values().contains(&0));

        let free = f.join(&group, "free");
        f.run();
        assert_eq!(free.values(), [2]);
        let assignment = group
            .stats()
            .members
            .into_iter()
            .map(|member| member.partitions);
        assert_eq!(
            Vec::from_iter(assignment),
            [vec![0, 1], vec![1], vec![0, 1, 2]]
        );
        Ok(())
    });
}

// B-31, B-E5
#[test]
fn acks_in_any_order_commit_only_the_settled_prefix() {
    shared_and_key(|order| {
        let (queue, mut a, mut b) = Queue::new(immediate(order), &[0, 1, 2, 3, 4, 5]);
        let first = a.try_recv(2)?.detach();
        let second = b.try_recv(2)?.detach();
        let third = a.try_recv(2)?.detach();
        assert_eq!(
            [&first, &second, &third].map(Receipt::offsets),
            [0..2, 2..4, 4..6]
        );
        second.settle(3, Ok(()))?;
        assert_eq!(
            (committed(&queue.group), queue.group.stats().unacked),
            (0, 5)
        );

        // A cumulative ack covers only the consumer's own records.
        assert!(matches!(
            a.ack_through(at(0, 2)),
            Err(SettleError::NotInFlight { .. })
        ));
        a.ack_through(at(0, 4))?;
        assert_eq!(
            (committed(&queue.group), queue.group.stats().unacked),
            (2, 2)
        );
        second.ack()?;
        assert_eq!(committed(&queue.group), 5);
        Ok(third.ack()?)
    });
}

// B-31, B-E5
#[test]
fn nack_and_release_affect_only_their_own_records() {
    shared_and_key(|order| {
        let (queue, mut a, mut b) = Queue::new(immediate(order), &[0, 1, 2, 3, 4]);
        let released = a.try_recv(1)?.detach();
        let batch = a.try_recv(3)?;
        let later = b.try_recv(1)?.detach();
        released.release()?;
        let mut seen = Vec::new();
        for record in &batch {
            seen.push(*record);
            batch.settle(
                *record,
                if *record == 1 {
                    Err("failed".into())
                } else {
                    Ok(())
                },
            )?;
        }
        later.ack()?;
        assert_eq!(
            (seen, queue.group.stats().counters.acked),
            (vec![1, 2, 3], 3)
        );
        assert!(matches!(
            batch.settle(3, Ok(())),
            Err(SettleError::NotInFlight { .. })
        ));

        // It is the turn of the retry.
        for expected in [(1, 2), (0, 1)] {
            let batch = b.try_recv(9)?;
            assert_eq!(contents(&batch), [expected]);
            batch.ack()?;
        }
        assert_eq!(queue.group.lag().unwrap(), 0);
        Ok(())
    });
}

// C-29, C-E4
#[test]
fn failure_or_panic_delays_only_the_records_that_are_ordered_after_it() {
    let panics_once = |record: Record<'_, u64>| {
        assert_ne!((*record, record.attempt()), (0, 1));
        Ok(())
    };
    each_driver_and_order(|f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", retrying())?;
        // The prefetch puts other records into the failing record's batch.
        let config = f.prefetching("m", 4);
        let member = match f.driver {
            Driver::Push | Driver::Run => f.join_with(&group, config, panics_once),
            _ => f.join_with(&group, config, zero_fails_once),
        };
        f.publish(&topic, [0, 1, 10, 2, 11, 20]);
        let (before, after): (&[u64], &[u64]) = match f.order {
            DeliveryOrder::Partition => (&[0], &[0, 1, 10, 2, 11, 20]),
            DeliveryOrder::Key => (&[0, 1, 2, 11], &[0, 10, 20]),
            _ => (&[0, 1, 10, 2, 11, 20], &[0]),
        };
        f.advance(9);
        assert_eq!((member.values(), committed(&group)), (before.to_vec(), 0));
        assert_eq!(
            group.delivery_state(at(0, 0))?,
            DeliveryState::RetryScheduled
        );
        f.advance(1);
        assert_eq!(
            (member.values(), group.lag().unwrap()),
            ([before, after].concat(), 0)
        );
        assert_eq!(group.stats().counters.retried, 1);
        Ok(())
    });
}

#[test]
fn without_clone_publishers_wait_once_the_ring_is_full_after_a_failing_record() {
    each_driver_with(&SHARED_AND_KEY, &[1, 2, 3, 10], |f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", retrying_without_clone())?;
        f.join_with(&group, "m", zero_fails_once);
        f.publish(&topic, 0..f.capacity);
        f.advance(9);
        assert_eq!(group.stats().counters.acked, f.capacity - 1);
        assert!(matches!(
            topic.try_publish(1),
            Err(PublishError {
                kind: Full { .. },
                ..
            })
        ));
        f.advance(1);
        (0..f.capacity).try_for_each(|_| topic.try_publish(1).map(drop))?;
        Ok(())
    });
}

#[test]
fn without_clone_failing_key_delays_other_keys_only_at_max_waiting() {
    each_driver_with(&[DeliveryOrder::Key], &[1000], |f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", retrying_without_clone().max_waiting(4))?;
        let member = f.join_with(&group, "m", zero_fails_once);
        // Three records of key 0 let the other keys continue, and the fourth stops them.
        f.publish(&topic, [0, 10, 20, 1, 2, 11, 30, 3]);
        f.advance(9);
        assert_eq!(member.values(), [0, 1, 2, 11]);
        assert_eq!(group.delivery_state(at(0, 1))?, DeliveryState::Pending);
        f.advance(1);
        assert_eq!(member.values()[4..], [0, 3, 10, 20, 30]);
        assert_eq!(
            (
                group.lag().unwrap(),
                group.dead_letters(None, usize::MAX).unwrap().len()
            ),
            (0, 0)
        );
        Ok(())
    });
}

#[test]
fn long_backlog_of_a_failing_key_is_acknowledged_in_order() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().capacity(4096).key_with(|_| 0_u8);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", retrying().order(DeliveryOrder::Key))?;
    let (sender, values) = mpsc::channel();
    group.subscribe("m", move |record| {
        zero_fails_once(record)?;
        Ok(sender.send(*record)?)
    })?;
    for value in 0..8_000 {
        topic.publish(value)?;
    }
    assert_eq!(
        simulator.now().as_nanos(),
        0,
        "no publish has waited for the retry"
    );

    simulator.advance(millis(10));
    assert!(values.try_iter().eq(0..8_000));
    let counters = group.stats().counters;
    assert_eq!((counters.acked, counters.dead_lettered), (8_000, 0));
    Ok(())
}

// B-18, C-E4, X14, R3, R12
#[test]
fn each_key_stays_in_order_while_records_fail_and_members_change() {
    let result = |value: u64, attempt: u32| match (value % 7, attempt) {
        (0, 1) | (1, _) => Err(Failure::from("failed")),
        (2, 1) => Err(Failure::retry_after(millis(3), "throttled")),
        (3, 2) => Err(Failure::reject("malformed")),
        (3, _) => Err("failed".into()),
        _ => Ok(()),
    };
    each_driver_with(&[DeliveryOrder::Key], &CAPACITIES, |f| {
        let topic = f.topic(TopicConfig::new().retention(RetentionPolicy::Unacked));
        let group = f.group(
            &topic,
            "g",
            retrying().retry(RetryPolicy::fixed(3, millis(1))),
        )?;
        let (sender, calls) = mpsc::channel();
        let join = |name: u64| {
            let sender = sender.clone();
            f.join_with(&group, f.prefetching(name.to_string(), 3), move |record| {
                sender.send((*record, record.attempt()))?;
                result(*record, record.attempt())
            })
        };
        let mut rng = fastrand::Rng::with_seed(f.capacity);
        let values = Vec::from_iter((0..70).map(|n| 10 * n + rng.u64(..4)));
        let mut members = vec![join(0), join(1)];
        for (name, chunk) in (2..).zip(values.chunks(10)) {
            f.publish(&topic, chunk.iter().copied());
            f.advance(1);
            members.push(join(name));
            members.remove(0).leave();
        }
        f.advance(100);

        let attempts = |value: u64| [2, 3, 2, 2, 1, 1, 1][value as usize % 7];
        let expected = values
            .iter()
            .flat_map(|&v| (1..=attempts(v)).map(move |n| (v, n)));
        let [mut calls, mut expected] = [calls.try_iter().collect(), Vec::from_iter(expected)];
        calls.sort_by_key(|(value, _)| value % 10);
        expected.sort_by_key(|(value, _)| value % 10);
        assert_eq!((calls, group.lag().unwrap()), (expected, 0));
        Ok(())
    });
}

// C-E4
#[test]
fn key_has_one_record_in_flight() -> TestResult {
    let (queue, mut a, mut b) = Queue::new(immediate(DeliveryOrder::Key), &[1, 2, 11, 3, 21]);
    let first = a.try_recv(9)?.detach();
    assert_eq!(first.offsets(), 0..2);
    assert_eq!(consume(&mut b), [3]);
    assert_eq!(consume(&mut queue.group.consumer("new")?), [0; 0]);
    first.settle(0, Ok(()))?;
    let second = b.try_recv(9)?;
    assert_eq!(
        (contents(&second), consume(&mut a)),
        (vec![(11, 1)], vec![])
    );
    second.release()?;
    assert_eq!(consume(&mut a), [11, 21]);
    Ok(first.ack()?)
}

#[test]
fn batch_that_ends_at_a_page_boundary_settles_nothing_after_it() {
    shared_and_key(|order| {
        let (topic, values) = (
            TopicConfig::new().key_with(|v| *v),
            Vec::from_iter(0..2_000),
        );
        let config = immediate(order).max_in_flight(values.len());
        let (queue, mut consumer, _) = Queue::with_topic(topic, config, &values);
        let first = consumer.try_recv(256)?.detach();
        let end = first.offsets().end;
        assert_eq!(end, 256);
        first.ack()?;
        assert_eq!(committed(&queue.group), end);
        assert_eq!(consume(&mut consumer), values[end as usize..]);
        Ok(())
    });
}

#[test]
fn records_without_a_key_wait_for_no_other() -> TestResult {
    let topic = TopicConfig::new().key_with(|&value| (value >= 10).then_some(0_u8));
    let (_queue, mut a, mut b) =
        Queue::with_topic(topic, immediate(DeliveryOrder::Key), &[1, 10, 11, 2, 3]);
    let first = a.try_recv(9)?.detach();
    assert_eq!((first.offsets(), b.try_recv(9)?.offsets()), (0..2, 3..5));
    Ok(())
}

#[test]
fn key_order_requires_a_key_function() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    assert!(matches!(
        topic.group("g", immediate(DeliveryOrder::Key)),
        Err(Error::InvalidConfig { .. })
    ));
    assert!(topic.group_names().is_empty());
    topic.group("g", immediate(DeliveryOrder::Shared)).map(drop)
}

#[test]
fn key_function_that_changes_its_result_leaves_no_key_busy() {
    each_driver_with(&[DeliveryOrder::Key], &CAPACITIES, |f| {
        let calls = AtomicU64::new(0);
        let config = TopicConfig::new().key_with(move |_| calls.fetch_add(1, SeqCst) % 3);
        let topic = f
            .simulator
            .broker()
            .create_topic("t", config.capacity(f.capacity as usize))?;
        let group = f.group(&topic, "g", retrying())?;
        f.join_with(&group, "m", zero_fails_once);
        f.publish(&topic, 0..20);
        f.advance(10);
        assert_eq!(
            (group.stats().counters.acked, group.lag().unwrap()),
            (20, 0)
        );
        Ok(())
    });
}

#[test]
fn key_function_can_call_back_into_its_group() {
    type Action = fn(&Topic<u64>, &Group<u64>);
    // Each action runs once, while the consumer reads the key of the second record.
    let cases: [(Action, &[u64]); 6] = [
        (|_, group| assert_eq!(group.stats().unacked, 3), &[1, 2, 11]),
        (|topic, _| _ = topic.publish(3).unwrap(), &[1, 2, 11, 3]),
        (
            |_, group| _ = group.seek(0, StartAt::Offset(2)).unwrap(),
            &[11],
        ),
        (
            |_, group| assert_eq!(consume(&mut group.consumer("c").unwrap()), [1, 2, 11]),
            &[],
        ),
        (|_, group| group.pause(), &[]),
        (|_, group| _ = group.delete().unwrap(), &[]),
    ];
    for (action, expected) in cases {
        with_watchdog(WATCHDOG, move || {
            let handles = Arc::new(Mutex::new(None::<(Topic<u64>, Group<u64>)>));
            let (slot, (sender, completed)) = (handles.clone(), mpsc::channel());
            let topic = TopicConfig::new().key_with(move |&value: &u64| {
                let handles = slot.lock().unwrap().take_if(|_| value == 2);
                if let Some((topic, group)) = handles {
                    action(&topic, &group);
                    sender.send(()).unwrap();
                }
                value % 10
            });
            let (queue, mut a, _) =
                Queue::with_topic(topic, immediate(DeliveryOrder::Key), &[1, 2, 11]);
            *handles.lock().unwrap() = Some((queue.topic.clone(), queue.group.clone()));
            assert_eq!(consume(&mut a), expected);
            assert!(completed.try_recv().is_ok() && queue.group.stats().is_consistent());
            Ok(())
        });
    }
}

#[test]
fn seek_frees_every_key_and_resets_attempts() {
    let cases: [(u64, &[u64]); 3] = [(0, &[0, 10, 1, 20, 30]), (1, &[10, 1, 20, 30]), (4, &[30])];
    for (offset, expected) in cases {
        each_driver_with(&[DeliveryOrder::Key], &[1000], |f| {
            let topic = f.topic(TopicConfig::new().retention(RetentionPolicy::Recent));
            let group = f.group(&topic, "g", retrying())?;
            let failing = f.join_with(&group, "failing", zero_fails_once);
            f.publish(&topic, [0, 10, 1, 20]);
            f.run();
            failing.leave();
            let member = f.join(&group, "m");
            f.run();
            assert_eq!((failing.values(), member.values()), (vec![0, 1], vec![]));
            group.seek(0, StartAt::Offset(offset))?;
            f.publish(&topic, [30]);
            f.run();
            let mut expected = Vec::from_iter(expected.iter().map(|&value| (value, 1)));
            // `run` starts record 1 while record 10 waits for its key.
            if f.driver == Driver::Run && offset == 0 {
                expected.swap(1, 2);
            }
            assert_eq!(member.calls(), expected);
            Ok(())
        });
    }
}

#[test]
fn overwriting_a_failed_record_frees_its_key() {
    each_driver_with(&[DeliveryOrder::Key], &[3], |f| {
        let topic = f.topic(TopicConfig::new().overwrite_oldest());
        let group = f.group(&topic, "g", retrying())?;
        let member = f.join_with(&group, "m", zero_fails_once);
        f.publish(&topic, [0, 10, 20]);
        f.run();
        f.publish(&topic, [30]);
        f.run();
        assert_eq!(
            (member.values(), group.stats().counters.dead_lettered),
            (vec![0, 10, 20, 30], 1)
        );
        Ok(())
    });
}

// B-10
#[test]
fn unacked_retention_keeps_a_record_that_waits_for_its_key() -> TestResult {
    let topic = by_last_digit().retention(RetentionPolicy::Unacked);
    let (queue, mut a, mut b) =
        Queue::with_topic(topic, immediate(DeliveryOrder::Key), &[1, 11, 2]);
    let start = || queue.topic.stats().partitions[0].start;
    let first = a.try_recv(1)?;
    assert_eq!((consume(&mut b), start()), (vec![2], 0));
    first.ack()?;
    assert_eq!(start(), 1);
    assert_eq!((consume(&mut b), start()), (vec![11], 3));
    Ok(())
}

// B-E5, X9, X36
#[test]
fn each_delivery_has_its_own_lease() {
    shared_and_key(|order| {
        let (queue, mut a, mut b) = Queue::new(immediate(order).lease(secs(10)), &[0, 1, 2]);
        let first = a.try_recv(1)?.detach();
        let extended = a.try_recv(1)?.detach();
        queue.simulator.advance(secs(5));
        let third = a.try_recv(1)?.detach();
        extended.extend_lease(secs(15))?;
        for (receipt, value, seconds) in [(first, 0, 10), (third, 2, 15), (extended, 1, 20)] {
            let batch = b.recv(9)?;
            assert_eq!(contents(&batch), [(value, 2)]);
            assert_eq!(queue.simulator.now().as_nanos(), seconds * 1_000_000_000);
            assert_eq!(receipt.nack("too late"), Err(SettleError::Fenced));
            batch.ack()?;
        }
        let stats = queue.group.stats();
        assert_eq!((stats.counters.acked, stats.counters.retried), (3, 3));
        assert!(stats.members.iter().all(|member| !member.stalled));
        Ok(())
    });
}

#[test]
fn last_expired_lease_dead_letters_the_record_and_frees_its_key() -> TestResult {
    let (queue, mut a, _) = Queue::new(immediate(DeliveryOrder::Key).lease(secs(1)), &[1, 11]);
    let mut receipts = Vec::new();
    for expected in [(1, 1), (1, 2), (1, 3), (11, 1)] {
        let batch = a.recv(9)?;
        assert_eq!(contents(&batch), [expected]);
        receipts.push(batch.detach());
    }
    let [dead_letter] = &queue.group.dead_letters(None, usize::MAX).unwrap()[..] else {
        panic!("expected one dead letter")
    };
    assert_eq!(
        (dead_letter.payload(), dead_letter.kind()),
        (Some(&1), "LeaseExpired")
    );
    Ok(())
}

// B-E5, X9, X36
#[test]
fn hung_handler_holds_only_its_record_until_the_lease_expires() {
    for (order, before, after) in [
        (DeliveryOrder::Shared, 3, &[0][..]),
        (DeliveryOrder::Key, 2, &[0, 10]),
    ] {
        with_watchdog(WATCHDOG, move || {
            let (clock, barrier) = (ManualClock::new(), Arc::new(Barrier::new(2)));
            let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
            let topic = broker.create_topic("t", by_last_digit())?;
            let group = topic.group("g", immediate(order).lease(secs(1)))?;
            topic.publish_batch(&mut vec![0, 1, 10, 2])?;
            let hang = barrier.clone();
            let hung = group.subscribe("hung", move |_| {
                (0..2).for_each(|_| _ = hang.wait());
                Err(Failure::reject("this result is too late to count"))
            })?;
            barrier.wait();

            let (sender, values) = mpsc::channel();
            group.subscribe("healthy", move |record| Ok(sender.send(*record)?))?;
            wait_until(|| group.stats().counters.acked == before);
            assert_eq!(
                (values.try_iter().count() as u64, committed(&group)),
                (before, 0)
            );
            clock.advance(secs(1));
            wait_until(|| group.lag().unwrap() == 0);
            assert_eq!(Vec::from_iter(values.try_iter()), after);

            barrier.wait();
            hung.stop();
            let counters = group.stats().counters;
            assert_eq!(
                (counters.acked, counters.retried, counters.dead_lettered),
                (4, 1, 0)
            );
            Ok(())
        });
    }
}

//
#[test]
fn stop_and_pause_release_prefetched_records_without_using_an_attempt() {
    let actions: [fn(&Group<u64>, &Subscription); 2] = [|_, own| own.stop(), |g, _| g.pause()];
    for action in actions {
        shared_and_key(|order| {
            let (queue, mut consumer, _) = Queue::new(immediate(order), &[0, 1, 2, 3]);
            let subscription = Arc::new(OnceLock::new());
            let (group, own) = (queue.group.clone(), subscription.clone());
            let handle = queue
                .group
                .subscribe(MemberConfig::new("m").prefetch(4), move |_| {
                    assert_eq!(group.stats().partitions[0].in_flight, 4);
                    action(&group, own.get().unwrap());
                    Ok(())
                })?;
            subscription.set(handle).unwrap();
            queue.simulator.run_until_idle();
            queue.group.resume();
            assert_eq!(contents(&consumer.try_recv(9)?), [(1, 1), (2, 1), (3, 1)]);
            Ok(())
        });
    }
}

#[test]
fn ack_of_a_prefetched_record_frees_capacity_unless_an_earlier_one_is_in_flight() {
    for (holds_first, expected) in [(false, &[0, 1, 1, 1][..]), (true, &[0, 0, 0])] {
        shared_and_key(|order| {
            let config = by_last_digit().capacity(4);
            let (queue, mut a, _) = Queue::with_topic(config, immediate(order), &[0, 1, 2, 3]);
            let _receipt = holds_first.then(|| a.try_recv(1).unwrap().detach());
            let (topic, (sender, accepted)) = (queue.topic.clone(), mpsc::channel());
            queue
                .group
                .subscribe(MemberConfig::new("m").prefetch(4), move |record| {
                    if record.offset() < 4 {
                        sender.send((0..4).filter(|_| topic.try_publish(9).is_ok()).count())?;
                    }
                    Ok(())
                })?;
            queue.simulator.run_until_idle();
            assert_eq!(Vec::from_iter(accepted.try_iter()), expected);
            Ok(())
        });
    }
}

#[test]
fn ack_of_a_prefetched_record_wakes_a_member_at_the_in_flight_limit() {
    shared_and_key(|order| {
        let (queue, mut idle, _) = Queue::new(immediate(order).max_in_flight(2), &[0, 1, 2]);
        let (waker, (sender, calls)) = (Arc::<CountingWaker>::default(), mpsc::channel());
        queue
            .group
            .subscribe(MemberConfig::new("m").prefetch(2), move |_| {
                Ok(sender.send((waker.take(), waker.poll(&mut idle).is_ready()))?)
            })?;
        queue.simulator.run_until_idle();
        assert_eq!(
            Vec::from_iter(calls.try_iter().take(2)),
            [(false, false), (true, true)]
        );
        Ok(())
    });
}

#[test]
fn leaving_releases_only_the_records_of_that_member() {
    shared_and_key(|order| {
        let (_queue, mut a, mut b) = Queue::new(immediate(order), &[0, 1, 2]);
        let first = a.try_recv(1)?.detach();
        let kept = b.try_recv(1)?.detach();
        let third = a.try_recv(1)?.detach();
        drop(a);
        assert_eq!(
            [first.ack(), third.ack()],
            [const { Err(SettleError::Fenced) }; 2]
        );
        assert_eq!(consume(&mut b), [0, 2]);
        Ok(kept.ack()?)
    });
}

/// Something that happens while one consumer holds the value 0 and the others are idle.
type Event = fn(&Queue, &mut Option<Consumer<u64>>, &Receipt);

/// Checks that `event` wakes both idle consumers, and that they can then receive `expected`.
fn assert_wakes(config: GroupConfig<u64>, values: &[u64], event: Event, expected: &[u64]) {
    let (queue, mut busy, idle) = Queue::new(config.lease(secs(1)), values);
    let receipt = busy.try_recv(1).unwrap().detach();
    let mut consumers =
        [idle, queue.group.consumer("c").unwrap()].map(|c| (c, Arc::<CountingWaker>::default()));
    for (consumer, waker) in &mut consumers {
        assert!(waker.poll(consumer).is_pending());
        waker.take();
    }
    let mut busy = Some(busy);
    event(&queue, &mut busy, &receipt);
    // A consumer that is woken may never ask for the record, so waking one is not enough.
    for (consumer, waker) in &mut consumers {
        assert!(waker.take() && waker.poll(consumer).is_ready());
    }
    assert_eq!(consume(&mut consumers[1].0), expected);
}

#[test]
fn idle_consumers_wake_when_a_record_becomes_available() {
    let events: [(&str, Event, &[u64]); 6] = [
        (
            "publish",
            |queue, _, _| _ = queue.topic.publish(1).unwrap(),
            &[1],
        ),
        (
            "nack",
            |_, _, receipt| receipt.settle(0, Err("failed".into())).unwrap(),
            &[0],
        ),
        ("leave", |_, consumer, _| drop(consumer.take()), &[0]),
        (
            "expiry",
            |queue, _, _| queue.simulator.advance(secs(1)),
            &[0],
        ),
        (
            "seek",
            |queue, _, _| queue.group.seek_all(StartAt::Earliest).unwrap(),
            &[0],
        ),
        (
            "delete",
            |queue, _, _| _ = queue.group.delete().unwrap(),
            &[],
        ),
    ];
    for order in SHARED_AND_KEY {
        for (name, event, expected) in events {
            println!("{name} in {order:?} order");
            assert_wakes(immediate(order), &[0], event, expected);
        }
    }
}

#[test]
fn idle_consumers_wake_when_a_key_or_the_window_becomes_free() {
    let events: [Event; 3] = [
        |_, _, receipt| receipt.settle(0, Ok(())).unwrap(),
        |_, consumer, _| consumer.as_ref().unwrap().ack_through(at(0, 0)).unwrap(),
        |_, _, receipt| {
            receipt
                .settle(0, Err(Failure::reject("malformed")))
                .unwrap()
        },
    ];
    for event in events {
        assert_wakes(immediate(DeliveryOrder::Key), &[0, 10], event, &[10]);
        for order in SHARED_AND_KEY {
            assert_wakes(immediate(order).max_in_flight(1), &[0, 1], event, &[1]);
        }
    }
}

#[test]
fn idle_member_retries_a_record_that_another_member_failed() {
    each_driver_with(&SHARED_AND_KEY, &[1000], |f| {
        let topic = f.topic(TopicConfig::new());
        let group = f.group(&topic, "g", retrying())?;
        let mut consumer = group.consumer("failing")?;
        topic.publish(0)?;
        let batch = consumer.try_recv(1)?;
        let idle = f.join(&group, "idle");
        f.run();
        batch.nack("failed")?;
        // The idle member processes other records during the backoff and still keeps its timer.
        f.publish(&topic, [1]);
        f.advance(10);
        assert_eq!(idle.calls(), [(1, 1), (0, 2)]);
        Ok(())
    });
}

//
#[test]
fn consumer_is_not_closed_while_another_can_still_return_a_record() {
    shared_and_key(|order| {
        let (queue, mut a, mut b) = Queue::new(immediate(order), &[0, 1]);
        let held = a.try_recv(1)?;
        assert_eq!(consume(&mut b), [1]);
        let mut close = Box::pin(queue.simulator.broker().close_async());
        assert!(close.as_mut().now_or_never().is_none());
        assert_eq!(b.try_recv(1).unwrap_err(), RecvError::Empty);
        held.nack("failed")?;

        let (held, waker) = (b.try_recv(1)?, Arc::<CountingWaker>::default());
        assert!(waker.poll(&mut a).is_pending());
        waker.take();
        held.ack()?;
        assert!(close.now_or_never().unwrap().report().is_drained());
        assert!(waker.take());
        assert_eq!(a.try_recv(1).unwrap_err(), RecvError::Closed);
        Ok(())
    });
}

#[test]
fn record_that_always_fails_without_a_backoff_starves_no_other() {
    shared_and_key(|order| {
        let config = immediate(order).retry(RetryPolicy::unlimited());
        let (queue, mut consumer, _) = Queue::new(config, &[0, 1, 2, 3]);
        // Two of the other records are redeliveries, and one is new.
        drop(consumer.try_recv(3)?);
        for _ in 0..12 {
            let batch = consumer.try_recv(1)?;
            if batch.offsets().start == 0 {
                batch.nack("poison")
            } else {
                batch.ack()
            }?;
        }
        assert_eq!(queue.group.stats().counters.acked, 3);
        Ok(())
    });
}

/// The window stores adjacent retries with equal attempts and due times as one span.
#[test]
fn adjacent_retries_with_equal_attempts_take_turns() {
    for retry in [RetryPolicy::immediate(5), RetryPolicy::unlimited()] {
        shared_and_key(|order| {
            let (_queue, mut a, mut b) = Queue::new(immediate(order).retry(retry), &[0, 1]);
            let mut fail_next = || -> Result<_, Error> {
                let batch = b.try_recv(1)?;
                let seen = contents(&batch);
                batch.nack("failed")?;
                Ok(seen)
            };
            let first = a.try_recv(1)?;
            assert_eq!(fail_next()?, [(1, 1)]);
            assert_eq!(fail_next()?, [(1, 2)]);
            first.nack("failed")?;
            assert_eq!(fail_next()?, [(0, 2)]);
            // Both records have now failed twice.
            assert_eq!(fail_next()?, [(1, 3)]);
            assert_eq!(fail_next()?, [(0, 3)]);
            Ok(())
        });
    }
}
