//! On each path, a setting is either applied or rejected.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::task::{Context, Waker};
use std::time::Duration;

use ringlog::config::presets::lease;
use ringlog::config::{Assignor, BrokerConfig, MemberConfig, WaitStrategy};
use ringlog::executor::{Pool, Threads};
use ringlog::select::Select;
use ringlog::testing::Simulator;
use ringlog::time::{Clock, Timestamp};
use ringlog::{
    Broker, CancellationToken, DeliveryOrder, GroupConfig, Overflow, RecvError, TopicConfig,
};

use crate::support::*;

#[test]
fn prefetch_is_reached_or_rejected() -> TestResult {
    // The topic's capacity, the group's `max_in_flight`, and the largest prefetch.
    for (capacity, max_in_flight, largest) in [(8192, 1024, 1024), (8192, 10, 10), (4, 1024, 4)] {
        let simulator = Simulator::new(0);
        let topic = simulator
            .broker()
            .create_topic("t", TopicConfig::new().capacity(capacity))?;
        let group = topic.group("g", GroupConfig::latest().max_in_flight(max_in_flight))?;

        let too_large = || MemberConfig::new("m").prefetch(largest + 1);
        let results = [
            group.subscribe(too_large(), |_| Ok(())),
            group.subscribe_batch(too_large(), |_| Ok(())),
            group.subscribe_per_partition(too_large(), |_| |_| Ok(())),
        ];
        assert_eq!(results.map(invalid_field), ["prefetch"; 3]);

        let (sender, sizes) = std::sync::mpsc::channel();
        let member = MemberConfig::new("m").prefetch(largest);
        group.subscribe_batch(member, move |batch| Ok(sender.send(batch.len())?))?;
        topic.publish_batch(&mut vec![0; capacity])?;
        simulator.run_until_idle();
        assert_eq!(sizes.try_recv(), Ok(largest));
    }
    Ok(())
}

#[test]
fn prefetch_of_a_preset_must_fit_beside_the_overflow_limit() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", lease::topic::<u64>(1, 16))?;
    let group = topic.group("g", lease::group().overflow(Overflow::Block(8)))?;

    assert_eq!(invalid_field(group.subscribe("m", |_| Ok(()))), "overflow");
    Ok(())
}

#[test]
fn per_record_handler_with_a_lease_rejects_a_prefetch() -> TestResult {
    let broker = Broker::new();
    let group = keyed_topic(&broker).group("g", GroupConfig::latest().lease(secs(60)))?;
    let member = |name, prefetch| MemberConfig::new(name).prefetch(prefetch);

    let subscribed = group.subscribe(member("rejected", 2), |_| Ok(()));
    assert_eq!(invalid_field(subscribed), "prefetch");

    group.subscribe(member("single", 1), |_| Ok(()))?;
    group.subscribe_batch(member("batches", 2), |_| Ok(()))?;
    Ok(())
}

#[test]
fn consumer_rejects_the_settings_of_push_members() -> TestResult {
    let broker = Broker::new();
    let group = keyed_topic(&broker).group("g", GroupConfig::latest())?;
    let member = || MemberConfig::new("m");

    assert_eq!(
        invalid_field(group.consumer(member().prefetch(4))),
        "prefetch"
    );
    assert_eq!(
        invalid_field(group.consumer(member().executor(Threads))),
        "executor"
    );
    assert!(group.stats().members.is_empty());
    Ok(())
}

#[test]
fn pool_rejects_a_member_that_asks_to_spin() -> TestResult {
    let pool = Pool::new(1)?;
    let broker = Broker::with_config(BrokerConfig::new().executor(pool.clone()));
    let group = keyed_topic(&broker).group("g", GroupConfig::latest())?;

    for strategy in [
        WaitStrategy::BusySpin,
        WaitStrategy::Yield,
        WaitStrategy::Adaptive,
    ] {
        let member = MemberConfig::new("m").wait_strategy(strategy);
        let members = [
            member.clone(),
            member.clone().executor(pool.clone()),
            member.executor(Arc::new(pool.clone())),
        ];
        for member in members {
            assert_eq!(
                invalid_field(group.subscribe(member, |_| Ok(()))),
                "wait_strategy"
            );
        }
    }

    group.subscribe(
        MemberConfig::new("m").wait_strategy(WaitStrategy::Park),
        |_| Ok(()),
    )?;
    Ok(())
}

#[test]
fn assignor_is_rejected_unless_partitions_are_assigned() {
    let broker = Broker::new();
    let topic = keyed_topic(&broker);

    for order in [DeliveryOrder::Shared, DeliveryOrder::Key] {
        for assignor in [Assignor::RoundRobin, Assignor::Range] {
            let config = GroupConfig::latest().assignor(assignor).order(order);
            assert_eq!(invalid_field(topic.group("g", config)), "assignor");
        }
    }
}

#[test]
fn auto_create_rejects_a_key_function() {
    let keyed = TopicConfig::new().key_with(|()| 0_u8);
    let broker = Broker::with_config(BrokerConfig::new().auto_create(keyed));

    assert_eq!(invalid_field(broker.topic::<u64>("t")), "key");
}

// B-5
#[test]
fn receive_of_zero_records_fails_and_acquires_nothing() -> TestResult {
    let broker = Broker::new();
    let topic = keyed_topic(&broker);
    let mut consumer = topic.consumer(GroupConfig::latest())?;
    topic.publish(7)?;

    let errors = [
        consumer.try_recv(0).err(),
        consumer.recv(0).err(),
        consumer.recv_timeout(0, WATCHDOG).err(),
        futures::executor::block_on(consumer.recv_async(0)).err(),
    ];
    assert_eq!(errors, [const { Some(RecvError::ZeroMax) }; 4]);

    assert_eq!(consume(&mut consumer), [7]);
    Ok(())
}

#[test]
fn run_rejects_a_concurrency_of_zero() -> TestResult {
    let broker = Broker::new();
    let consumer = keyed_topic(&broker).consumer(GroupConfig::latest())?;
    broker.close()?;

    let run = consumer.run(0, async |_| Ok(()));
    assert_eq!(
        invalid_field(futures::executor::block_on(run)),
        "concurrency"
    );
    Ok(())
}

#[test]
fn token_of_a_consumer_ends_the_wait_of_a_select() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let token = CancellationToken::new();
    let mut plain = topic.consumer(GroupConfig::latest())?;
    let mut cancellable = topic
        .consumer(GroupConfig::latest())?
        .with_cancellation(token.clone());
    let mut select = Select::new();
    token.cancel();

    let result = select.ready_timeout(&mut [&mut plain, &mut cancellable], secs(1));
    assert_eq!(result, Err(RecvError::Cancelled));

    topic.publish(7)?;
    assert_eq!(select.ready(&mut [&mut plain, &mut cancellable]), Ok(0));
    Ok(())
}

#[test]
fn async_receive_keeps_checking_if_its_member_never_parks() -> TestResult {
    for (strategy, keeps_checking) in [(WaitStrategy::Yield, true), (WaitStrategy::Park, false)] {
        let broker = Broker::new();
        let group = keyed_topic(&broker).group("g", GroupConfig::latest())?;
        let mut consumer = group.consumer(MemberConfig::new("m").wait_strategy(strategy))?;
        let wakes = Arc::new(CountingWaker::default());
        let waker = Waker::from(wakes.clone());

        let receive = pin!(consumer.recv_async(1));
        assert!(receive.poll(&mut Context::from_waker(&waker)).is_pending());
        assert_eq!(wakes.take(), keeps_checking);
    }
    Ok(())
}

/// A clock that advances by a millisecond whenever it is read, and notes when a thread parks.
#[derive(Clone, Default)]
struct TickingClock {
    reads: Arc<AtomicU64>,
    has_parked: Arc<AtomicBool>,
}

impl Clock for TickingClock {
    fn now(&self) -> Timestamp {
        Timestamp::ZERO.saturating_add(millis(self.reads.fetch_add(1, Relaxed)))
    }

    fn wake_at(&self, _: Timestamp, _: &Waker) -> Option<Duration> {
        self.has_parked.store(true, Relaxed);
        Some(Duration::ZERO)
    }
}

#[test]
fn select_parks_unless_a_member_never_parks() -> TestResult {
    let cases = [
        (WaitStrategy::Park, true),
        (WaitStrategy::Yield, false),
        (WaitStrategy::BusySpin, false),
    ];

    for (strategy, parks) in cases {
        let clock = TickingClock::default();
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        let topic = keyed_topic(&broker);
        let mut plain = topic.consumer(GroupConfig::latest())?;
        let group = topic.group("g", GroupConfig::latest())?;
        let mut own = group.consumer(MemberConfig::new("m").wait_strategy(strategy))?;

        let result = Select::new().ready_timeout(&mut [&mut plain, &mut own], millis(100));
        assert_eq!(result, Err(RecvError::TimedOut));
        assert_eq!(clock.has_parked.load(Relaxed), parks, "{strategy:?}");
    }
    Ok(())
}

#[test]
fn cancelled_receive_returns_the_records_that_have_arrived() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = keyed_topic(simulator.broker());
    let token = CancellationToken::new();
    let mut consumer = topic
        .consumer(GroupConfig::latest())?
        .with_cancellation(token.clone());
    token.cancel();

    topic.publish(0)?;
    consumer.recv(9)?.ack()?;
    topic.publish(1)?;
    futures::executor::block_on(consumer.recv_async(9))?.ack()?;

    assert_eq!(consumer.recv(9).unwrap_err(), RecvError::Cancelled);
    Ok(())
}
