//! Receiving and settling with a pull consumer, and leases.

use std::sync::Arc;
use std::task::Poll;

use ringlog::config::presets::lease;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::error::SettleError;
use ringlog::testing::Simulator;
use ringlog::time::{Clock, Timestamp};
use ringlog::{
    Broker, Consumer, Failure, Group, GroupConfig, Receipt, RecvError, RetryPolicy, StartAt, Topic,
    TopicConfig,
};

use crate::support::fixtures::{LiveCounts, Tracked};
use crate::support::*;

/// Creates a group `billing` with one consumer, and publishes the values from 0 to `count`.
fn setup(
    config: GroupConfig<u64>,
    count: u64,
) -> (Simulator, Topic<u64>, Group<u64>, Consumer<u64>) {
    let simulator = Simulator::new(0);
    let keyed = lease::topic(1, 100).key_with(|value: &u64| *value);
    let topic = simulator.broker().create_topic("t", keyed).unwrap();
    let group = topic.group("billing", config).unwrap();
    let consumer = group.consumer("first").unwrap();
    topic.publish_batch(&mut (0..count).collect()).unwrap();
    (simulator, topic, group, consumer)
}

/// Returns the group's `committed` and `next` offsets.
fn cursor(group: &Group<u64>) -> (u64, u64) {
    let stats = &group.stats().partitions[0];
    (stats.committed, stats.next)
}

// A-49, B-5, B-33, C-E9
#[test]
fn recv_waits_only_while_there_is_no_record() {
    each_order(|order| {
        let (simulator, _, _, mut consumer) = setup(lease::group().order(order), 3);
        for offsets in [0..2, 2..3] {
            let batch = consumer.recv_timeout(2, secs(1))?;
            assert_eq!(
                (batch.offsets(), batch.len()),
                (offsets.clone(), offsets.count())
            );
            batch.ack()?;
        }
        assert_eq!(consumer.try_recv(2).unwrap_err(), RecvError::Empty);
        assert_eq!(simulator.now().as_nanos(), 0);
        assert_eq!(
            consumer.recv_timeout(2, millis(100)).unwrap_err(),
            RecvError::TimedOut
        );
        assert_eq!(simulator.now().as_nanos(), 100_000_000);
        Ok(())
    });
}

// B-E10
#[test]
fn time_of_the_ack_decides_what_a_failure_repeats() {
    // The consumer processes record 0, and fails at record 1.
    let cases = [
        ("before each record", Some(1), vec![2]),
        ("after each record", Some(0), vec![1, 2]),
        ("after the batch", None, vec![0, 1, 2]),
    ];

    for (when, last_acked, repeated) in cases {
        let config = GroupConfig::earliest().retry(RetryPolicy::fixed(2, secs(1)));
        let (simulator, _, _, mut consumer) = setup(config, 3);

        let batch = consumer.try_recv(3).unwrap();
        if let Some(offset) = last_acked {
            batch.ack_through(offset).unwrap();
        }
        drop(batch);

        simulator.advance(secs(1));
        assert_eq!(consume(&mut consumer), repeated, "ack {when}");
    }
}

// B-3, B-6, B-16, X8
#[test]
fn ack_through_is_cumulative_and_range_checked() {
    each_order(|order| {
        let (_simulator, _, group, mut consumer) = setup(lease::group().order(order), 5);
        let _first = consumer.try_recv(2)?.detach();
        let _second = consumer.try_recv(2)?.detach();
        assert_eq!(
            (cursor(&group), group.stats().partitions[0].in_flight),
            ((0, 4), 4)
        );
        consumer.ack_through(at(0, 0))?;
        for offset in [0, 4] {
            let message = consumer.ack_through(at(0, offset)).unwrap_err().to_string();
            assert_eq!(
                message,
                format!("offset {offset} is not in flight for billing (1..3 are)")
            );
        }
        assert_eq!(cursor(&group), (1, 4));
        consumer.ack_through(at(0, 2))?;
        assert_eq!(cursor(&group), (3, 4));
        Ok(())
    });
}

// A-9, A-E8, B-31, X8
#[test]
fn receipts_settle_on_any_thread_and_in_any_order() {
    each_order(|order| {
        let (_simulator, _, group, mut consumer) = setup(lease::group().order(order), 4);
        let first = consumer.try_recv(2)?.detach();
        let second = consumer.try_recv(2)?.detach();
        std::thread::spawn(move || second.ack()).join().unwrap()?;
        first.settle(1, Ok(()))?;
        assert!(matches!(
            first.settle(1, Ok(())),
            Err(SettleError::NotInFlight { offset: 1, .. })
        ));
        assert_eq!((cursor(&group), group.stats().unacked), ((0, 4), 1));
        first.ack()?;
        assert_eq!(cursor(&group), (4, 4));
        Ok(())
    });
}

// B-7, X7
#[test]
fn nack_rewinds_everything_in_flight_at_once_and_without_limit() -> TestResult {
    let (_simulator, _, group, mut consumer) = setup(lease::group(), 4);
    let waker = Arc::new(CountingWaker::default());
    consumer.try_recv(1)?.ack()?;
    for _ in 0..20 {
        let first = consumer.try_recv(1)?.detach();
        let second = consumer.try_recv(9)?.detach();
        assert_eq!(
            (second.offsets(), waker.poll(&mut consumer)),
            (2..4, Poll::Pending)
        );
        waker.take();
        first.nack("unavailable")?;
        assert!(waker.take());
        assert_eq!(
            (cursor(&group), second.ack()),
            ((1, 1), Err(SettleError::Fenced))
        );
    }

    // A nack with nothing in flight changes nothing.
    let batch = consumer.try_recv(9)?;
    batch.ack_through(3)?;
    batch.nack("too late")?;
    assert_eq!(
        (cursor(&group), group.stats().counters.dead_lettered),
        ((4, 4), 0)
    );
    Ok(())
}

//
#[test]
fn dropping_a_delivery_uses_an_attempt_and_releasing_does_not() {
    each_order(|order| {
        let (_simulator, _, group, mut consumer) = setup(
            GroupConfig::earliest()
                .order(order)
                .retry(RetryPolicy::immediate(2)),
            1,
        );
        consumer.try_recv(1)?.release()?;
        consumer.try_recv(1)?.detach().release()?;
        drop(consumer.try_recv(1)?);
        let batch = consumer.try_recv(1)?;
        assert_eq!(batch.iter().next().unwrap().attempt(), 2);
        drop(batch.detach());
        assert_eq!(
            group.dead_letters(None, usize::MAX).unwrap()[0].kind(),
            "Unsettled"
        );
        Ok(())
    });
}

// X36
#[test]
fn late_settlement_is_refused_and_changes_nothing() {
    type TakeBack = fn(&Simulator, &Group<u64>, &mut Option<Consumer<u64>>);

    let causes: [TakeBack; 6] = [
        |simulator, _, _| simulator.advance(secs(30)),
        |_, group, _| assert!(group.seek(0, StartAt::Offset(1)).is_ok()),
        |_, group, _| assert!(group.commit(0, 1, 1).unwrap()),
        |_, _, consumer| *consumer = None,
        |_, group, _| _ = group.delete(),
        |simulator, _, _| simulator.broker().delete_topic("t").unwrap(),
    ];
    let settlements: [fn(Receipt) -> Result<(), SettleError>; 6] = [
        Receipt::ack,
        Receipt::release,
        |receipt| receipt.nack(Failure::reject("late")),
        |receipt| receipt.extend_lease(secs(60)),
        |receipt| receipt.ack_through(1),
        |receipt| receipt.settle(2, Ok(())),
    ];

    each_order(|order| {
        for take_back in causes {
            for settle in settlements {
                let (simulator, _, group, mut consumer) = setup(lease::group().order(order), 3);
                let late = consumer.try_recv(3)?.detach();
                late.ack_through(0)?;

                let mut consumer = Some(consumer);
                take_back(&simulator, &group, &mut consumer);

                // Unless the group is deleted, another member has the records by now.
                let mut other = group
                    .consumer(MemberConfig::new("second").partitions([0]))
                    .ok();
                let current = other.as_mut().map(|other| other.try_recv(3).unwrap());

                let before = group.stats();
                assert_eq!(settle(late), Err(SettleError::Fenced));
                assert_eq!(group.stats(), before);
                if let Some(batch) = current {
                    batch.ack()?;
                }
            }
        }
        Ok(())
    });
}

// B-16
#[test]
fn offset_of_another_delivery_member_or_partition_is_not_in_flight() {
    each_order(|order| {
        let (_simulator, _, group, mut consumer) = setup(lease::group().order(order), 4);
        let other = group.consumer("second")?;
        let first = consumer.try_recv(2)?.detach();
        let second = consumer.try_recv(2)?.detach();

        let before = group.stats();
        for result in [
            first.ack_through(2),
            second.ack_through(1),
            second.settle(0, Err("failed".into())),
            other.ack_through(at(0, 0)),
            consumer.ack_through(at(1, 0)),
        ] {
            assert!(
                matches!(result, Err(SettleError::NotInFlight { .. })),
                "{result:?}"
            );
        }
        assert_eq!(group.stats(), before);
        Ok(())
    });
}

#[test]
fn max_in_flight_limits_unsettled_records() {
    each_order(|order| {
        let (_simulator, _, _, mut consumer) =
            setup(lease::group().order(order).max_in_flight(3), 9);
        let receipt = consumer.try_recv(9)?.detach();
        assert_eq!(
            (receipt.offsets(), consumer.try_recv(9).unwrap_err()),
            (0..3, RecvError::Empty)
        );
        receipt.ack_through(1)?;
        assert_eq!(consumer.try_recv(9)?.offsets(), 3..5);
        Ok(())
    });
}

// B-24, B-25
#[test]
fn publish_wakes_every_group_and_a_commit_wakes_no_consumer() -> TestResult {
    let (simulator, topic, _, mut first) = setup(GroupConfig::latest(), 0);
    let mut second = topic
        .group("email", GroupConfig::latest())?
        .consumer("second")?;
    let wakers: [Arc<CountingWaker>; 2] = Default::default();
    assert!(wakers[0].poll(&mut first).is_pending() && wakers[1].poll(&mut second).is_pending());
    topic.publish(0)?;
    assert!(wakers[0].take() && wakers[1].take());
    assert!(wakers[0].poll(&mut first).is_ready());

    assert_eq!(consume(&mut first), [0]);
    assert!(wakers[0].poll(&mut first).is_pending());
    assert_eq!(consume(&mut second), [0]);
    assert!(!wakers[0].take());

    simulator.broker().close()?;
    assert!(wakers[0].take() && wakers[0].poll(&mut first).is_ready());
    Ok(())
}

#[test]
fn poll_ready_wakes_when_a_backoff_ends() {
    each_order(|order| {
        let config = GroupConfig::earliest().retry(RetryPolicy::fixed(2, millis(100)));
        let (simulator, _, _, mut consumer) = setup(config.order(order), 1);
        let waker = Arc::new(CountingWaker::default());
        consumer.try_recv(1)?.nack("unavailable")?;
        assert!(waker.poll(&mut consumer).is_pending());
        simulator.advance(millis(99));
        assert!(!waker.take());
        simulator.advance(millis(1));
        assert!(waker.take() && waker.poll(&mut consumer).is_ready());
        Ok(())
    });
}

// B-8, B-29, B-34, X9
#[test]
fn blocked_consumer_wakes_at_the_lease_deadline() {
    each_order(|order| {
        let (simulator, _, _, mut consumer) = setup(lease::group().order(order), 2);
        let receipt = consumer.try_recv(9)?.detach();
        receipt.ack_through(0)?;
        let batch = consumer.recv(9)?;
        assert_eq!(
            (batch.offsets(), simulator.now().as_nanos()),
            (1..2, 30_000_000_000)
        );
        assert_eq!(receipt.ack(), Err(SettleError::Fenced));
        Ok(batch.ack()?)
    });
}

// B-8, X22
#[test]
fn each_receive_renews_the_lease_of_the_partition() -> TestResult {
    let (simulator, _, group, mut consumer) = setup(lease::group(), 2);
    let _first = consumer.try_recv(1)?.detach();
    simulator.advance(secs(20));
    let _second = consumer.try_recv(1)?.detach();
    simulator.advance(secs(29));
    assert_eq!(consumer.try_recv(9).unwrap_err(), RecvError::Empty);
    assert_eq!(
        group.stats().partitions[0].oldest_unacked_age,
        Some(secs(49))
    );
    simulator.advance(secs(1));
    assert_eq!(cursor(&group), (0, 0));
    Ok(())
}

// X9
#[test]
fn expired_lease_moves_the_partition_to_another_member() -> TestResult {
    let (simulator, _, group, mut hung) = setup(lease::group(), 2);
    let mut healthy = group.consumer("second")?;
    let batch = hung.try_recv(9)?;
    batch.extend_lease(secs(40))?;
    simulator.advance(secs(39));
    assert!(consume(&mut healthy).is_empty());
    simulator.advance(secs(1));
    assert!(group.stats().members[0].stalled);
    assert_eq!(consume(&mut healthy), [0, 1]);
    assert!(batch.iter().map(|record| *record).eq([0, 1]));
    assert_eq!(batch.ack(), Err(SettleError::Fenced));
    Ok(())
}

// X9
#[test]
fn delivery_without_a_lease_never_expires() {
    each_order(|order| {
        let (simulator, _, _, mut consumer) = setup(GroupConfig::earliest().order(order), 1);
        let receipt = consumer.try_recv(1)?.detach();
        assert_eq!(
            consumer.recv_timeout(1, secs(86_400)).unwrap_err(),
            RecvError::TimedOut
        );
        simulator.run_until_idle();
        Ok(receipt.ack()?)
    });
}

#[test]
fn record_released_by_a_nack_is_fenced_while_earlier_ones_are_in_flight() {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("topic", TopicConfig::<u32>::new())
        .unwrap();
    let group = topic.group("group", GroupConfig::earliest()).unwrap();
    let mut consumer = group.consumer("member").unwrap();
    topic.publish_batch(&mut vec![0, 1, 2]).unwrap();
    let batch = consumer.try_recv(3).unwrap();
    batch.settle(1, Err("failed".into())).unwrap();
    assert_eq!(batch.settle(2, Ok(())), Err(SettleError::Fenced));
    assert_eq!(batch.settle(0, Ok(())), Ok(()));
}

#[test]
fn pending_alarm_does_not_keep_a_dropped_broker_alive() -> TestResult {
    struct SharedClock(Arc<Timestamp>);

    impl Clock for SharedClock {
        fn now(&self) -> Timestamp {
            *self.0
        }
    }

    let time = Arc::new(Timestamp::ZERO);
    let broker = Broker::with_config(BrokerConfig::new().clock(SharedClock(time.clone())));
    let topic = broker.create_topic("t", TopicConfig::new())?;
    let config = GroupConfig::earliest().retry(RetryPolicy::fixed(2, secs(3600)));
    let mut consumer = topic.group("g", config)?.consumer("m")?;
    topic.publish(0)?;
    consumer.try_recv(1)?.nack("failed")?;
    assert!(
        Arc::<CountingWaker>::default()
            .poll(&mut consumer)
            .is_pending()
    );

    drop((consumer, topic, broker));
    // The timer thread is the last owner of the clock.
    wait_until(|| Arc::strong_count(&time) == 1);
    Ok(())
}

#[test]
fn forgotten_batch_stays_in_flight_and_keeps_no_payload_alive() -> TestResult {
    for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
        let (broker, counts) = (Broker::new(), LiveCounts::new(3));
        let topic = broker.create_topic("t", TopicConfig::new().retention(retention))?;
        let group = topic.group("g", GroupConfig::earliest())?;
        let mut consumer = group.consumer("m")?;
        topic.publish_batch(&mut (0..3).map(|id| counts.track(id)).collect())?;
        std::mem::forget(consumer.try_recv(1)?);
        consumer.try_recv(1)?.ack()?;
        std::mem::forget(consumer.try_recv(1)?);
        assert_eq!(group.stats().partitions[0].in_flight, 2);

        drop(consumer);
        assert!(
            consume(&mut group.consumer("m")?)
                .iter()
                .map(Tracked::id)
                .eq([0, 2])
        );
        drop((broker, topic, group));
        counts.assert_all_dropped_once();
    }
    Ok(())
}

#[test]
fn topic_consumer_has_a_group_of_its_own_until_it_is_dropped() -> TestResult {
    let broker = threaded_broker();
    let topic = keyed_topic(&broker);
    topic.publish(1)?;
    let mut first = topic.consumer(GroupConfig::earliest())?;
    let mut second = topic.consumer(GroupConfig::latest())?;
    topic.publish(2)?;
    assert_eq!(
        (consume(&mut first), consume(&mut second)),
        (vec![1, 2], vec![2])
    );
    drop(first);
    assert_eq!(topic.group_names(), [second.name()]);
    Ok(())
}
