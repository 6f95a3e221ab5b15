//! The helpers that the tests share.
//!
//! This file runs one test body with every kind of member, in every order and with several
//! capacities.

pub(crate) mod fixtures;
#[cfg(feature = "local")]
pub(crate) mod local_backends;
pub(crate) mod tasks;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, LazyLock, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};
use std::{env, thread};

use futures::StreamExt;
use ringlog::PublishErrorKind::Full;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::testing::Simulator;
use ringlog::time::{Clock, Timestamp};
use ringlog::{
    Broker, CloseError, CloseReport, Consumer, DeadLetter, DeadLetterId, DeliveryOrder, Error,
    Failure, Group, GroupConfig, Position, Record, Subscription, Topic, TopicConfig,
};
use tokio::runtime::{Builder, Runtime};

use tasks::{Executor, LOCAL_POOL, Task, Tasks};

pub(crate) type TestResult = Result<(), Error>;

/// The real time after which a test with threads is considered to hang.
pub(crate) const WATCHDOG: Duration = Duration::from_secs(if cfg!(miri) { 1800 } else { 60 });

fn is_full_length() -> bool {
    env::var_os("RINGLOG_FULL_LENGTH").is_some()
}

/// Returns `count` if `RINGLOG_FULL_LENGTH` is set, and otherwise a tenth of it.
pub(crate) fn shortened(count: u64) -> u64 {
    if is_full_length() { count } else { count / 10 }
}

/// Returns the time limit for a whole test, which is ten times as long if `RINGLOG_FULL_LENGTH` is set.
/// Such a run does more work, and may be under a sanitizer or an emulator.
pub(crate) fn lengthened(limit: Duration) -> Duration {
    if is_full_length() { limit * 10 } else { limit }
}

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
    Broker::with_config(BrokerConfig::new().close_idle_timeout(WATCHDOG))
}

/// Yields until another thread has made `condition` true.
#[track_caller]
pub(crate) fn wait_until(mut condition: impl FnMut() -> bool) {
    // Some conditions become true only when the whole test has done its work.
    let limit = lengthened(WATCHDOG);

    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < limit, "the condition did not become true");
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

/// Replaces the value of a reserved slot, and publishes it.
pub(crate) fn publish_slot<T: 'static>(
    mut slot: ringlog::ReservedSlot<'_, T>,
    value: T,
) -> Result<Position, ringlog::PublishError<()>> {
    *slot = value;
    slot.publish()
}

/// Returns the ids of all of a group's dead letters.
pub(crate) fn dead_letter_ids<T: Send + Sync + 'static>(group: &Group<T>) -> Vec<DeadLetterId> {
    let all = group.dead_letters(None, usize::MAX).unwrap();

    all.iter().flat_map(DeadLetter::id).collect()
}

/// Returns the name of the setting that a call has rejected.
#[track_caller]
pub(crate) fn invalid_field<T>(result: Result<T, Error>) -> &'static str {
    match result.err() {
        Some(Error::InvalidConfig { field, .. }) => field,
        other => panic!("expected an invalid setting, found {other:?}"),
    }
}

pub(crate) type CloseResult = Result<CloseReport, CloseError>;

/// Access to the report of a close, whether or not that was clean.
pub(crate) trait CloseResultExt {
    fn report(&self) -> &CloseReport;

    fn into_report(self) -> CloseReport;
}

impl CloseResultExt for CloseResult {
    fn report(&self) -> &CloseReport {
        self.as_ref().unwrap_or_else(CloseError::report)
    }

    fn into_report(self) -> CloseReport {
        self.unwrap_or_else(CloseError::into_report)
    }
}

/// Returns the problems of a close that must have failed.
#[track_caller]
pub(crate) fn problems(result: CloseResult) -> String {
    match result.map_err(Error::from) {
        Err(Error::UncleanClose(problems)) => problems.to_string(),
        other => panic!("expected an unclean close, found {other:?}"),
    }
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

thread_local! {
    static CURRENT_THREAD: Runtime = Builder::new_current_thread().build().unwrap();
}

static MULTI_THREAD: LazyLock<Runtime> = LazyLock::new(|| {
    Builder::new_multi_thread()
        .worker_threads(2)
        .build()
        .unwrap()
});

pub(crate) const EXECUTORS: [Executor; 3] = [
    LOCAL_POOL,
    Executor {
        name: "tokio's current-thread scheduler",
        spawn: |task| drop(CURRENT_THREAD.with(|runtime| runtime.spawn(task))),
        block_on: |future| CURRENT_THREAD.with(|runtime| runtime.block_on(future)),
    },
    Executor {
        name: "tokio's multi-thread scheduler",
        spawn: |task| drop(MULTI_THREAD.spawn(task)),
        block_on: |future| MULTI_THREAD.block_on(future),
    },
];

/// The ways in which a member can receive and settle records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Driver {
    Push,
    PushBatch,
    PushPerPartition,
    Pull,
    PullReceipts,
    RecvAsync,
    Stream,
    /// `Consumer::run` with up to four handlers at once.
    Run,
}

impl Driver {
    pub(crate) fn is_async(self) -> bool {
        matches!(self, Self::RecvAsync | Self::Stream | Self::Run)
    }
}

/// The name of a fixture's durable topic.
const DURABLE: &str = "durable";

pub(crate) const ORDERS: [DeliveryOrder; 3] = [
    DeliveryOrder::Partition,
    DeliveryOrder::Shared,
    DeliveryOrder::Key,
];
pub(crate) const CAPACITIES: [u64; 4] = [1, 2, 3, 1000];

/// Creates the topic `t`, in which each value is its own key.
pub(crate) fn keyed_topic(broker: &Broker) -> Topic<u64> {
    broker
        .create_topic(
            "t",
            TopicConfig::<u64>::new()
                .retention(RetentionPolicy::Recent)
                .key_with(|value| *value),
        )
        .unwrap()
}

/// Runs `test` in every order.
pub(crate) fn each_order(test: impl Fn(DeliveryOrder) -> TestResult) {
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
    each_driver_with(&[DeliveryOrder::Partition], &CAPACITIES, test);
}

/// Runs `test` with every driver and a capacity of 1,000.
pub(crate) fn each_driver(test: impl Fn(&Fixture) -> TestResult) {
    each_driver_with(&[DeliveryOrder::Partition], &[1000], test);
}

/// Runs `test` with every driver and with every combination of `orders` and `capacities`.
///
/// Each async driver runs on every executor. If there are enough combinations, they take the
/// executors in turn, which saves time.
pub(crate) fn each_driver_with(
    orders: &[DeliveryOrder],
    capacities: &[u64],
    test: impl Fn(&Fixture) -> TestResult,
) {
    each_driver_on(Simulator::new, orders, capacities, test);
}

/// Does what `each_driver_with` does, on simulators that `simulator` creates from a seed.
pub(crate) fn each_driver_on(
    simulator: fn(u64) -> Simulator,
    orders: &[DeliveryOrder],
    capacities: &[u64],
    test: impl Fn(&Fixture) -> TestResult,
) {
    let takes_turns = orders.len().max(capacities.len()) >= EXECUTORS.len();
    for (row, &order) in orders.iter().enumerate() {
        for (column, &capacity) in capacities.iter().enumerate() {
            let turn = (row + column) % EXECUTORS.len();
            let executors = if takes_turns {
                &EXECUTORS[turn..=turn]
            } else {
                &EXECUTORS
            };
            run_drivers(simulator, order, capacity, executors, &test);
        }
    }
}

fn run_drivers(
    simulator: fn(u64) -> Simulator,
    order: DeliveryOrder,
    capacity: u64,
    executors: &[Executor],
    test: &dyn Fn(&Fixture) -> TestResult,
) {
    use Driver::*;
    for driver in [
        Push,
        PushBatch,
        PushPerPartition,
        Pull,
        PullReceipts,
        RecvAsync,
        Stream,
        Run,
    ] {
        for &executor in if driver.is_async() {
            executors
        } else {
            &[LOCAL_POOL]
        } {
            // The test harness shows this line if the case fails.
            println!("{driver:?} in {order:?} order with capacity {capacity}, on {executor:?}");
            let (simulator, tasks) = (simulator(capacity), Tasks::new(executor, capacity));
            let (members, tasks) = (RefCell::default(), RefCell::new(tasks));
            test(&Fixture {
                simulator,
                driver,
                order,
                capacity,
                members,
                tasks,
            })
            .unwrap();
        }
    }
}

/// The owner of a member's subscription or consumer.
enum Runner {
    Push(Subscription),
    /// Processes at most one batch and returns whether there was one.
    Pull(Box<dyn FnMut() -> bool>),
    Task {
        _abort_on_drop: Arc<Task>,
    },
}

type DynHandler = dyn Fn(Record<'_, u64>) -> Result<(), Failure> + Send + Sync;

/// A runner, or `None` after its member has left.
type SharedRunner = Rc<RefCell<Option<Runner>>>;

/// A simulated broker whose members all use one driver.
pub(crate) struct Fixture {
    pub(crate) simulator: Simulator,
    pub(crate) driver: Driver,
    pub(crate) order: DeliveryOrder,
    pub(crate) capacity: u64,
    members: RefCell<Vec<SharedRunner>>,
    tasks: RefCell<Tasks>,
}

impl Fixture {
    /// Creates the topic `events` with this case's capacity. In key order, the key of a value is
    /// its last decimal digit.
    pub(crate) fn topic(&self, config: TopicConfig<u64>) -> Topic<u64> {
        self.named_topic("events", config)
    }

    fn named_topic(&self, name: &str, config: TopicConfig<u64>) -> Topic<u64> {
        let config = config.capacity(self.capacity as usize);
        let config = if self.order == DeliveryOrder::Key {
            config.key_with(|value| value % 10)
        } else {
            config
        };
        self.simulator.broker().create_topic(name, config).unwrap()
    }

    /// Creates a topic as `topic` does, for durable settings. Its log can exceed its capacity.
    pub(crate) fn durable_topic(&self, config: TopicConfig<u64>) -> Topic<u64> {
        self.named_topic(DURABLE, config)
    }

    /// Creates a group with this case's order.
    pub(crate) fn group(
        &self,
        topic: &Topic<u64>,
        name: &str,
        config: GroupConfig<u64>,
    ) -> Result<Group<u64>, Error> {
        // No handler can write into a number.
        let config = match self.driver {
            Driver::Stream => config.allow_clones(),
            _ => config,
        };
        topic.group(name, config.order(self.order))
    }

    /// Returns the settings of a member that prefetches up to `prefetch` records, as far as this
    /// case's driver and capacity allow that.
    pub(crate) fn prefetching(&self, name: impl Into<String>, prefetch: usize) -> MemberConfig {
        let member = MemberConfig::new(name);
        match self.driver {
            Driver::Push | Driver::PushBatch | Driver::PushPerPartition => {
                member.prefetch(prefetch.min(self.capacity as usize))
            }
            _ => member,
        }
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
        handler: impl Fn(Record<'_, u64>) -> Result<(), Failure> + Send + Sync + 'static,
    ) -> Member {
        // Erase the handler's type, so that each driver is compiled only once.
        self.join_with_dyn(group, member.into(), Arc::new(handler))
    }

    fn join_with_dyn(
        &self,
        group: &Group<u64>,
        member: MemberConfig,
        handler: Arc<DynHandler>,
    ) -> Member {
        let calls = Arc::<Mutex<Vec<_>>>::default();
        let log = calls.clone();
        let handler = move |record: Record<'_, u64>| {
            log.lock().unwrap().push((*record, record.attempt()));
            handler(record)
        };
        let runner = match self.driver {
            Driver::Push => group.subscribe(member, handler).map(Runner::Push),
            Driver::PushPerPartition => group
                .subscribe_per_partition(member, |_| handler.clone())
                .map(Runner::Push),
            Driver::PushBatch => group
                .subscribe_batch(member, move |batch| {
                    batch
                        .iter()
                        .try_for_each(|r| batch.settle(r.offset(), handler(r)))?;
                    Ok(())
                })
                .map(Runner::Push),
            Driver::Pull | Driver::PullReceipts => group.consumer(member).map(|mut consumer| {
                let detach = self.driver == Driver::PullReceipts;
                Runner::Pull(Box::new(move || pull(&mut consumer, detach, &handler)))
            }),
            Driver::RecvAsync | Driver::Stream | Driver::Run => {
                group.consumer(member).map(|consumer| {
                    let future = consume_async(consumer, self.driver, handler);
                    Runner::Task {
                        _abort_on_drop: self.tasks.borrow_mut().spawn(future),
                    }
                })
            }
        };
        let runner = Rc::new(RefCell::new(Some(runner.unwrap())));
        self.members.borrow_mut().push(runner.clone());
        Member { calls, runner }
    }

    /// Runs all members until they are idle, without moving the clock.
    pub(crate) fn run_members(&self) {
        let pull = |runner: &SharedRunner| match &mut *runner.borrow_mut() {
            Some(Runner::Pull(pull)) => pull(),
            _ => false,
        };
        let mut steps = 0;
        while self.simulator.step()
            | self.members.borrow().iter().any(pull)
            | self.tasks.borrow_mut().step()
        {
            steps += 1;
            assert!(steps < 100_000, "the members do not become idle");
        }
    }

    /// Runs all members, and checks the invariants of groups that read nothing but the log.
    pub(crate) fn run(&self) {
        self.run_members();
        // B-4
        for topic in self.simulator.broker().stats().topics {
            let is_durable = topic.name == DURABLE;
            assert!(
                is_durable
                    || topic
                        .partitions
                        .iter()
                        .all(|p| p.end - p.start <= p.capacity)
            );
            for group in &topic.groups {
                assert!(group.is_consistent(), "{group:?}");
                for (log, cursor) in topic.partitions.iter().zip(&group.partitions) {
                    let offsets = [cursor.committed, cursor.next, log.end];
                    assert!(offsets.is_sorted(), "{offsets:?}");

                    // Only a record in the retry queue can outlive its slot.
                    assert!(log.start <= cursor.committed || cursor.waiting > 0);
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
        if self.driver.is_async() {
            let (topic, values) = (topic.clone(), Vec::from_iter(values));
            return self.complete(async move {
                for value in values {
                    topic.publish_async(value).await.unwrap();
                }
            });
        }
        for value in values {
            let deadline = self.simulator.now().saturating_add(secs(1));
            while let Err(error) = topic.try_publish(value) {
                assert!(matches!(error.kind, Full { .. }), "{error}");
                assert!(self.simulator.now() < deadline, "{error}");
                self.advance(1);
            }
        }
    }

    /// Closes the broker without waiting for its members.
    pub(crate) fn close_now(&self) -> CloseResult {
        let broker = self.simulator.broker().clone();
        match self.driver.is_async() {
            true => self.complete(async move { broker.close_timeout_async(Duration::ZERO).await }),
            false => broker.close_timeout(Duration::ZERO),
        }
    }

    /// Runs `future` as a task. The members run and the clock moves only while it waits.
    pub(crate) fn complete<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let executor = self.tasks.borrow().executor;
        tasks::complete(executor, future, |milliseconds| {
            // This is less than the default timeouts, whose alarms would hide a lost wake-up.
            assert!(milliseconds < 500, "the task is not woken");
            self.advance(1);
        })
    }
}

async fn consume_async(
    mut consumer: Consumer<u64>,
    driver: Driver,
    handler: impl Fn(Record<'_, u64>) -> Result<(), Failure> + Clone,
) {
    match driver {
        Driver::RecvAsync => {
            while let Ok(batch) = consumer.recv_async(7).await {
                batch
                    .iter()
                    .for_each(|r| batch.settle(r.offset(), handler(r)).unwrap());
            }
        }
        Driver::Stream => {
            let mut deliveries = consumer.into_stream();
            while let Some(Ok(delivery)) = deliveries.next().await {
                let result = handler(delivery.as_record());
                delivery.settle(result).unwrap();
            }
        }
        _ => {
            let run = consumer.run(4, move |record| {
                let handler = handler.clone();
                async move {
                    let result = handler(record.as_record());
                    // This lets `run` start every other record that the group's order allows.
                    tasks::yield_now().await;
                    result
                }
            });
            // The tests check the group, which a deletion or a failure can leave with records.
            let _ = run.await;
        }
    }
}

fn pull(
    consumer: &mut Consumer<u64>,
    detach: bool,
    handler: &dyn Fn(Record<'_, u64>) -> Result<(), Failure>,
) -> bool {
    let Ok(batch) = consumer.try_recv(7) else {
        return false;
    };
    if !detach {
        batch
            .iter()
            .for_each(|record| batch.settle(record.offset(), handler(record)).unwrap());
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
    results
        .into_iter()
        .for_each(|(offset, result)| receipt.settle(offset, result).unwrap());
    receipt.release().unwrap();
    true
}

/// A member of any driver. Dropping this handle leaves the member running.
pub(crate) struct Member {
    calls: Arc<Mutex<Vec<(u64, u32)>>>,
    runner: SharedRunner,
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
        if let Some(Runner::Push(subscription)) = self.runner.take() {
            subscription.stop();
        }
    }
}

/// A clock that stands still, and can run a closure in the middle of an operation that reads it.
#[derive(Clone, Default)]
pub(crate) struct OneShotClock(Arc<Mutex<Option<Interruption>>>);

type Interruption = Box<dyn FnOnce() + Send>;

impl OneShotClock {
    pub(crate) fn broker(&self) -> Broker {
        Broker::with_config(BrokerConfig::new().clock(self.clone()))
    }

    /// Makes the next thread that reads the clock run `interruption`.
    pub(crate) fn on_next_read(&self, interruption: impl FnOnce() + Send + 'static) {
        *self.0.lock().unwrap() = Some(Box::new(interruption));
    }
}

impl Clock for OneShotClock {
    fn now(&self) -> Timestamp {
        let interruption = self.0.lock().unwrap().take();
        interruption
            .into_iter()
            .for_each(|interruption| interruption());
        Timestamp::ZERO
    }
}
