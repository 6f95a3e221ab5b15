//! A commit wakes few blocked publishers, in the order of their arrival, and none is forgotten.
//!
//! The tests poll the futures themselves. In a simulator the watchdog runs only when a test runs
//! it, so it cannot make up for a lost wake-up.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::Duration;

use futures::FutureExt;
use ringlog::config::{BrokerConfig, WaitStrategy};
use ringlog::future::Publish;
use ringlog::testing::Simulator;
use ringlog::time::ManualClock;
use ringlog::{Broker, Consumer, Error, GroupConfig, Overflow, Topic, TopicConfig};

use crate::support::{TestResult, consume, secs, shortened, wait_until};

/// The value of the records that fill a topic at first.
const FILLER: u64 = u64::MAX;

/// Returns a full topic whose publishers wait without a timeout, and the consumer that can free it.
fn full_topic(
    broker: &Broker,
    config: TopicConfig<u64>,
    capacity: usize,
) -> Result<(Topic<u64>, Consumer<u64>), Error> {
    let topic = broker.create_topic(
        "t",
        config.capacity(capacity).block_when_full(Duration::MAX),
    )?;
    let consumer = topic.group("g", GroupConfig::earliest())?.consumer("m")?;

    for _ in 0..capacity {
        topic.publish(FILLER)?;
    }
    Ok((topic, consumer))
}

/// Acknowledges up to `max` records, and returns their values.
fn free(consumer: &mut Consumer<u64>, max: usize) -> Vec<u64> {
    let Ok(batch) = consumer.try_recv(max) else {
        return Vec::new();
    };

    let values = batch.iter().map(|record| *record).collect();
    batch.ack().unwrap();
    values
}

/// Adds a publisher's value to the queue of those that have been woken.
struct Schedule(u64, Arc<Mutex<VecDeque<u64>>>);

impl Wake for Schedule {
    fn wake(self: Arc<Self>) {
        self.1.lock().unwrap().push_back(self.0);
    }
}

/// An executor for publishes, each of which is identified by its value.
struct Publishers<'a> {
    topic: &'a Topic<u64>,
    pending: BTreeMap<u64, (Publish<'a, u64>, Waker)>,
    woken: Arc<Mutex<VecDeque<u64>>>,
    published: Vec<u64>,
    failed: Vec<u64>,
    polls: usize,
}

impl<'a> Publishers<'a> {
    fn new(topic: &'a Topic<u64>, values: impl IntoIterator<Item = u64>) -> Self {
        let mut publishers = Self {
            topic,
            pending: BTreeMap::new(),
            woken: Arc::default(),
            published: Vec::new(),
            failed: Vec::new(),
            polls: 0,
        };

        for value in values {
            publishers.start(value);
        }
        publishers
    }

    fn start(&mut self, value: u64) {
        let waker = Waker::from(Arc::new(Schedule(value, self.woken.clone())));
        let future = self.topic.publish_async(value);

        self.pending.insert(value, (future, waker));
        self.poll(value);
    }

    fn poll(&mut self, value: u64) {
        let Some((future, waker)) = self.pending.get_mut(&value) else {
            return;
        };

        self.polls += 1;
        match future.poll_unpin(&mut Context::from_waker(waker)) {
            Poll::Pending => return,
            Poll::Ready(Ok(_)) => self.published.push(value),
            Poll::Ready(Err(_)) => self.failed.push(value),
        }
        self.pending.remove(&value);
    }

    fn next_woken(&self) -> Option<u64> {
        self.woken.lock().unwrap().pop_front()
    }

    fn run_until_idle(&mut self) {
        self.run_from(0);
    }

    /// Polls the publishers that have been woken. Those below `first` are suspended.
    fn run_from(&mut self, first: u64) {
        while let Some(value) = self.next_woken() {
            if value >= first {
                self.poll(value);
            }
        }
    }
}

#[test]
fn publishers_proceed_in_order_after_a_few_polls_each() -> TestResult {
    const PUBLISHERS: u64 = 2000;

    for capacity in [1, 2, 3, 64] {
        let simulator = Simulator::new(0);
        let (topic, mut consumer) = full_topic(simulator.broker(), TopicConfig::new(), capacity)?;
        let mut publishers = Publishers::new(&topic, 0..PUBLISHERS);

        while !free(&mut consumer, capacity).is_empty() {
            assert!(publishers.woken.lock().unwrap().len() <= 1);
            publishers.run_until_idle();
        }

        // A publish that finds the budget spent yields to those that have been woken with it.
        assert_eq!(publishers.published.len() as u64, PUBLISHERS);
        for (position, value) in (0..).zip(&publishers.published) {
            assert!(value.abs_diff(position) <= 64, "{value} at {position}");
        }

        let polls = publishers.polls as u64;
        assert!(polls <= 5 * PUBLISHERS, "{polls} polls");
    }
    Ok(())
}

#[test]
fn full_group_with_a_filter_wakes_one_publisher_at_a_time() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().block_when_full(Duration::MAX);
    let topic = simulator.broker().create_topic("t", config)?;
    let config = GroupConfig::<u64>::latest().filter(|value| value % 3 == 0);
    let mut consumer = topic.consumer(config.overflow(Overflow::Block(1)))?;

    let mut publishers = Publishers::new(&topic, 0..100);
    assert_eq!(publishers.published, [0]);

    let mut received = Vec::new();
    while let [value] = free(&mut consumer, 1)[..] {
        received.push(value);
        assert!(publishers.woken.lock().unwrap().len() <= 1);
        publishers.run_until_idle();
    }

    assert_eq!(publishers.published, Vec::from_iter(0..100));
    assert_eq!(received, Vec::from_iter((0..100).step_by(3)));
    Ok(())
}

#[test]
fn number_of_woken_publishers_doubles_while_there_is_capacity() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, mut consumer) = full_topic(simulator.broker(), TopicConfig::new(), 64)?;
    let mut publishers = Publishers::new(&topic, 0..100);
    consume(&mut consumer);

    for expected in [1, 2, 4, 8, 16, 32] {
        let woken = std::mem::take(&mut *publishers.woken.lock().unwrap());
        assert_eq!(woken.len(), expected);

        for value in woken {
            publishers.poll(value);
        }
    }
    Ok(())
}

#[test]
fn tasks_that_publish_in_a_loop_share_the_free_slots() -> TestResult {
    const TASKS: u64 = 300;

    let simulator = Simulator::new(0);
    let (topic, mut consumer) = full_topic(simulator.broker(), TopicConfig::new(), 64)?;
    let mut publishers = Publishers::new(&topic, 0..TASKS);

    for _ in 0..30 {
        free(&mut consumer, 40);

        while let Some(task) = publishers.next_woken() {
            publishers.poll(task);
            while !publishers.pending.contains_key(&task) {
                publishers.start(task);
            }
        }
    }

    let served = BTreeSet::from_iter(&publishers.published);
    assert_eq!(served.len() as u64, TASKS);
    Ok(())
}

#[test]
fn random_cancellations_lose_no_wake_up_and_no_record() -> TestResult {
    const WAITERS: usize = 1000;
    const CAPACITY: usize = 8;

    let simulator = Simulator::new(0);
    let (topic, mut consumer) = full_topic(simulator.broker(), TopicConfig::new(), CAPACITY)?;
    let mut publishers = Publishers::new(&topic, []);
    let mut rng = fastrand::Rng::with_seed(35);
    let mut started = 0;
    let mut cancelled = BTreeSet::new();
    let mut received = Vec::new();

    let wanted_cancellations = shortened(100_000) as usize;
    while cancelled.len() < wanted_cancellations {
        while publishers.pending.len() < WAITERS {
            publishers.start(started);
            started += 1;
        }
        received.extend(free(&mut consumer, rng.usize(1..=CAPACITY)));

        for _ in 0..rng.usize(..32) {
            // A random waiter is rarely one that has a wake-up to pass on.
            let oldest = *publishers.pending.keys().next().unwrap();
            let chosen = match rng.u8(..3) {
                0 => oldest,
                1 => publishers.next_woken().unwrap_or(oldest),
                _ => rng.u64(oldest..started),
            };

            if rng.u8(..8) == 0 {
                publishers.poll(chosen);
            } else if let Some((future, _)) = publishers.pending.remove(&chosen) {
                assert_eq!(future.into_value(), Some(chosen));
                cancelled.insert(chosen);
            }
        }

        publishers.run_until_idle();
        let backlog = CAPACITY + publishers.published.len() - received.len();
        assert_eq!(backlog, CAPACITY, "publishers sleep beside a free slot");
    }

    while !publishers.pending.is_empty() {
        let values = free(&mut consumer, CAPACITY);
        assert!(!values.is_empty(), "publishers sleep beside an empty topic");

        received.extend(values);
        publishers.run_until_idle();
    }
    received.extend(consume(&mut consumer));

    assert_eq!(received[CAPACITY..], publishers.published);
    publishers.published.sort_unstable();
    let expected = (0..started).filter(|value| !cancelled.contains(value));
    assert!(expected.eq(publishers.published));
    Ok(())
}

#[test]
fn publisher_passes_suspended_ones_in_a_logarithmic_number_of_inspections() -> TestResult {
    for suspended in [1, 2, 3, 1000_u64] {
        let simulator = Simulator::new(0);
        let (topic, mut consumer) = full_topic(simulator.broker(), TopicConfig::new(), 1)?;
        let mut publishers = Publishers::new(&topic, 0..suspended + 2);
        simulator.run_until_idle();

        free(&mut consumer, 1);
        for _ in 0..suspended.ilog2() + 3 {
            simulator.step();
            publishers.run_from(suspended);
        }
        assert_eq!(publishers.published, [suspended]);

        // The suspended publishers have lost their turns, so they cause no further delay.
        simulator.run_until_idle();
        publishers.run_from(suspended);
        free(&mut consumer, 1);
        publishers.run_from(suspended);
        assert_eq!(publishers.published, [suspended, suspended + 1]);

        // They wait at their old positions when they are polled again.
        for value in (0..suspended).rev() {
            publishers.poll(value);
        }
        while !free(&mut consumer, 1).is_empty() {
            publishers.run_until_idle();
        }
        assert!(publishers.pending.is_empty());
    }
    Ok(())
}

#[test]
fn publisher_passes_a_suspended_successor_of_a_cancelled_one() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, mut consumer) = full_topic(simulator.broker(), TopicConfig::new(), 1)?;
    let mut publishers = Publishers::new(&topic, 0..4);
    simulator.run_until_idle();

    publishers.pending.remove(&0);
    free(&mut consumer, 1);
    simulator.run_until_idle();

    publishers.run_from(3);
    assert_eq!(publishers.published, [3]);
    Ok(())
}

#[test]
fn publisher_passes_a_suspended_one_when_a_record_expires() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().max_age(secs(10));
    let (topic, _consumer) = full_topic(simulator.broker(), config, 1)?;
    let mut publishers = Publishers::new(&topic, 0..2);

    simulator.advance(secs(9));
    assert_eq!(publishers.next_woken(), None);

    simulator.advance(secs(2));
    publishers.run_from(1);
    assert_eq!(publishers.published, [1]);
    Ok(())
}

#[test]
fn thread_passes_a_suspended_future_while_the_clock_stands_still() -> TestResult {
    let clock = ManualClock::new();
    let config = BrokerConfig::new().clock(clock.clone());
    let broker = Broker::with_config(config.wait_strategy(WaitStrategy::Park));
    let (topic, mut consumer) = full_topic(&broker, TopicConfig::new(), 1)?;
    let _suspended = Publishers::new(&topic, 0..3);

    let handle = topic.clone();
    let thread = thread::spawn(move || handle.publish_timeout(3, secs(1)));
    clock.wait_for_sleepers(1);

    free(&mut consumer, 1);
    wait_until(|| thread.is_finished());
    assert_eq!(consume(&mut consumer), [3]);
    Ok(())
}

#[test]
fn deleting_the_topic_fails_every_publisher() -> TestResult {
    let simulator = Simulator::new(0);
    let (topic, _consumer) = full_topic(simulator.broker(), TopicConfig::new(), 1)?;
    let mut publishers = Publishers::new(&topic, 0..100);

    simulator.broker().delete_topic("t")?;
    publishers.run_until_idle();
    assert_eq!(publishers.failed.len(), 100);
    Ok(())
}
