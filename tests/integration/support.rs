//! Runs one test body with every kind of member, in every order and with several capacities.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread;
use std::time::{Duration, Instant};

use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::testing::Simulator;
use ringlog::{
    Broker, Consumer, Error, Failure, Group, GroupConfig, Order, Position, PublishError, Record,
    Subscription, Topic, TopicConfig,
};

pub(crate) type TestResult = Result<(), Error>;

/// The real time after which a test with threads is considered to hang.
pub(crate) const WATCHDOG: Duration = Duration::from_secs(if cfg!(miri) { 1800 } else { 60 });

pub(crate) const fn millis(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub(crate) const fn at(partition: u32, offset: u64) -> Position {
    Position { partition, offset }
}

/// Returns a broker with real threads whose `close` waits for as long as the watchdog allows.
pub(crate) fn threaded_broker() -> Broker {
    Broker::with_config(BrokerConfig::new().close_timeout(WATCHDOG))
}

/// Yields until another thread has made `condition` true.
#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < WATCHDOG, "the condition did not become true");
        thread::yield_now();
    }
}

/// Receives and acknowledges everything that is available, and returns the values.
pub(crate) fn consume<T: Clone + Send + Sync + 'static>(consumer: &mut Consumer<T>) -> Vec<T> {
    let mut values = Vec::new();
    while let Ok(batch) = consumer.try_recv(usize::MAX) {
        values.extend(batch.iter().map(|record| record.value().clone()));
        batch.ack().unwrap();
    }
    values
}

/// A waker that counts its wake-ups.
#[derive(Default)]
pub(crate) struct CountingWaker(AtomicUsize);

impl CountingWaker {
    pub(crate) fn poll(self: &Arc<Self>, consumer: &mut Consumer<u64>) -> Poll<()> {
        consumer.poll_ready(&mut Context::from_waker(&Waker::from(self.clone())))
    }

    /// Returns whether the waker has been woken since the last call.
    pub(crate) fn take(&self) -> bool {
        self.0.swap(0, SeqCst) > 0
    }
}

impl Wake for CountingWaker {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, SeqCst);
    }
}

/// The ways in which a member can receive and settle records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Driver {
    Push,
    PushBatch,
    PushPerPartition,
    Pull,
    PullReceipts,
}

pub(crate) const ORDERS: [Order; 3] = [Order::Partition, Order::Shared, Order::Key];
pub(crate) const CAPACITIES: [u64; 4] = [1, 2, 3, 1000];

/// Creates the topic `t`, in which each value is its own key.
pub(crate) fn keyed_topic(broker: &Broker) -> Topic<u64> {
    broker.create_topic("t", TopicConfig::<u64>::new().key_with(|value| *value)).unwrap()
}

/// Runs `test` in every order.
pub(crate) fn each_order(test: impl Fn(Order) -> TestResult) {
    for order in ORDERS {
        println!("{order:?} order");
        test(order).unwrap();
    }
}

/// Runs `test` with every driver, in every order and with each of `CAPACITIES`.
pub(crate) fn each_driver_order_and_capacity(test: impl Fn(&Fixture) -> TestResult) {
    each_driver_with(&ORDERS, &CAPACITIES, test);
}

/// Runs `test` with every driver, in every order and with a capacity of 1,000.
pub(crate) fn each_driver_and_order(test: impl Fn(&Fixture) -> TestResult) {
    each_driver_with(&ORDERS, &[1000], test);
}

/// Runs `test` with every driver and with each of `CAPACITIES`.
pub(crate) fn each_driver_and_capacity(test: impl Fn(&Fixture) -> TestResult) {
    each_driver_with(&[Order::Partition], &CAPACITIES, test);
}

/// Runs `test` with every driver and a capacity of 1,000.
pub(crate) fn each_driver(test: impl Fn(&Fixture) -> TestResult) {
    each_driver_with(&[Order::Partition], &[1000], test);
}

/// Runs `test` with every driver and with every combination of `orders` and `capacities`.
pub(crate) fn each_driver_with(
    orders: &[Order],
    capacities: &[u64],
    test: impl Fn(&Fixture) -> TestResult,
) {
    for &order in orders {
        capacities.iter().for_each(|&capacity| run_drivers(order, capacity, &test));
    }
}

fn run_drivers(order: Order, capacity: u64, test: &dyn Fn(&Fixture) -> TestResult) {
    use Driver::*;
    for driver in [Push, PushBatch, PushPerPartition, Pull, PullReceipts] {
        // The test harness shows this line if the case fails.
        println!("{driver:?} in {order:?} order with capacity {capacity}");
        let simulator = Simulator::new(capacity);
        test(&Fixture { simulator, driver, order, capacity, consumers: RefCell::default() })
            .unwrap();
    }
}

/// Processes at most one batch and returns whether there was one. It is `None` after leaving.
type PullLoop = Rc<RefCell<Option<Box<dyn FnMut() -> bool>>>>;

/// A simulated broker whose members all use one driver.
pub(crate) struct Fixture {
    pub(crate) simulator: Simulator,
    pub(crate) driver: Driver,
    pub(crate) order: Order,
    pub(crate) capacity: u64,
    consumers: RefCell<Vec<PullLoop>>,
}

impl Fixture {
    /// Creates the topic `events` with this case's capacity. In key order, the key of a value is
    /// its last decimal digit.
    pub(crate) fn topic(&self, config: TopicConfig<u64>) -> Topic<u64> {
        let config = config.capacity(self.capacity as usize);
        let config =
            if self.order == Order::Key { config.key_with(|value| value % 10) } else { config };
        self.simulator.broker().create_topic("events", config).unwrap()
    }

    /// Creates a group with this case's order.
    pub(crate) fn group(
        &self,
        topic: &Topic<u64>,
        name: &str,
        config: GroupConfig<u64>,
    ) -> Result<Group<u64>, Error> {
        topic.group(name, config.order(self.order))
    }

    /// Adds a member that acknowledges every record.
    pub(crate) fn join(&self, group: &Group<u64>, member: impl Into<MemberConfig>) -> Member {
        self.join_with(group, member, |_| Ok(()))
    }

    /// Adds a member that settles each record with the result of `handler`.
    pub(crate) fn join_with(
        &self,
        group: &Group<u64>,
        member: impl Into<MemberConfig>,
        handler: impl Fn(Record<'_, u64>) -> Result<(), Failure> + Clone + Send + 'static,
    ) -> Member {
        let calls = Arc::<Mutex<Vec<_>>>::default();
        let log = calls.clone();
        let handler = move |record: Record<'_, u64>| {
            log.lock().unwrap().push((*record, record.attempt()));
            handler(record)
        };
        let pull_loop = PullLoop::default();
        let subscription = match self.driver {
            Driver::Push => Some(group.subscribe(member, handler)),
            Driver::PushPerPartition => Some(group.subscribe_with(member, |_| handler.clone())),
            Driver::PushBatch => Some(group.subscribe_batch(member, move |batch| {
                batch.iter().try_for_each(|r| batch.settle(r.offset(), handler(r)))?;
                Ok(())
            })),
            Driver::Pull | Driver::PullReceipts => {
                let mut consumer = group.consumer(member).unwrap();
                let detach = self.driver == Driver::PullReceipts;
                pull_loop.replace(Some(Box::new(move || pull(&mut consumer, detach, &handler))));
                self.consumers.borrow_mut().push(pull_loop.clone());
                None
            }
        };
        Member { calls, subscription: subscription.transpose().unwrap(), pull_loop }
    }

    /// Runs all members until they are idle, without moving the clock.
    pub(crate) fn run_members(&self) {
        let pull = |pull_loop: &PullLoop| pull_loop.borrow_mut().as_mut().is_some_and(|f| f());
        let mut steps = 0;
        while self.simulator.step() | self.consumers.borrow().iter().any(pull) {
            steps += 1;
            assert!(steps < 100_000, "the members do not become idle");
        }
    }

    /// Runs all members, and checks the invariants of groups that read nothing but the log.
    pub(crate) fn run(&self) {
        self.run_members();
        // B-4
        for topic in self.simulator.broker().stats().topics {
            assert!(topic.partitions.iter().all(|log| log.end - log.start <= log.capacity));
            for group in &topic.groups {
                assert!(group.is_consistent(), "{group:?}");
                for (log, cursor) in topic.partitions.iter().zip(&group.partitions) {
                    let offsets = [log.start, cursor.committed, cursor.next, log.end];
                    assert!(offsets.is_sorted(), "{offsets:?}");
                }
            }
        }
    }

    /// Moves the clock forward, and runs all members after each millisecond.
    pub(crate) fn advance(&self, milliseconds: u64) {
        self.run();
        for _ in 0..milliseconds {
            self.simulator.advance(millis(1));
            self.run();
        }
    }

    /// Publishes the values. The members run only while a partition is full.
    pub(crate) fn publish(&self, topic: &Topic<u64>, values: impl IntoIterator<Item = u64>) {
        for value in values {
            let deadline = self.simulator.now().saturating_add(secs(1));
            while let Err(error) = topic.try_publish(value) {
                assert!(matches!(error, PublishError::Full { .. }), "{error}");
                assert!(self.simulator.now() < deadline, "{error}");
                self.advance(1);
            }
        }
    }
}

fn pull(
    consumer: &mut Consumer<u64>,
    detach: bool,
    handler: &dyn Fn(Record<'_, u64>) -> Result<(), Failure>,
) -> bool {
    let Ok(batch) = consumer.try_recv(7) else { return false };
    if !detach {
        batch.iter().for_each(|record| batch.settle(record.offset(), handler(record)).unwrap());
        return true;
    }
    let mut results = Vec::new();
    for record in &batch {
        results.push((record.offset(), handler(record)));
        if matches!(results.last(), Some((_, Err(_)))) {
            break;
        }
    }
    let receipt = batch.detach();
    results.into_iter().for_each(|(offset, result)| receipt.settle(offset, result).unwrap());
    receipt.release().unwrap();
    true
}

/// A member of any driver. Dropping this handle leaves the member running.
pub(crate) struct Member {
    calls: Arc<Mutex<Vec<(u64, u32)>>>,
    subscription: Option<Subscription>,
    pull_loop: PullLoop,
}

impl Member {
    /// Returns the value and the attempt of each handler call.
    pub(crate) fn calls(&self) -> Vec<(u64, u32)> {
        self.calls.lock().unwrap().clone()
    }

    /// Returns the value of each handler call.
    pub(crate) fn values(&self) -> Vec<u64> {
        self.calls().into_iter().map(|(value, _)| value).collect()
    }

    /// Leaves the group without draining.
    pub(crate) fn leave(&self) {
        self.subscription.iter().for_each(Subscription::stop);
        self.pull_loop.take();
    }
}
