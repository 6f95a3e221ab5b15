//! Runs one test body with the blocking and the async form of a call, on a broker with real threads.

use std::cell::RefCell;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use std::{mem, thread};

use futures::FutureExt;
use futures::future::BoxFuture;
use ringlog::config::{BrokerConfig, MemberConfig, WaitStrategy};
use ringlog::stats::Halt;
use ringlog::testing::SimulatedDisk;
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{Broker, Error, Failure, Record, Topic, TopicConfig};

use crate::support::fixtures::with_watchdog;
use crate::support::local_backends::{BACKENDS, Backend};
use crate::support::{CloseResult, TestResult, WATCHDOG, secs, wait_until};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Blocking,
    Async,
}

/// Runs `test` with both forms, on both backends.
pub(super) fn each_form_and_backend(test: impl Fn(&Case) -> TestResult + Copy + Send + 'static) {
    for backend in BACKENDS {
        each_form(backend, test);
    }
}

/// Runs `test` with both forms.
pub(super) fn each_form(
    backend: Backend,
    test: impl Fn(&Case) -> TestResult + Copy + Send + 'static,
) {
    each_form_with(backend, WaitStrategy::Park, test);
}

/// Runs `test` with both forms, on a broker that has the given wait strategy.
pub(super) fn each_form_with(
    backend: Backend,
    strategy: WaitStrategy,
    test: impl Fn(&Case) -> TestResult + Copy + Send + 'static,
) {
    for form in [Form::Blocking, Form::Async] {
        run_case(form, backend, strategy, test);
    }
}

/// Runs `test` with the async form, on both backends.
pub(super) fn async_form_on_each_backend(test: fn(&Case) -> TestResult) {
    for backend in BACKENDS {
        run_case(Form::Async, backend, WaitStrategy::Park, test);
    }
}

fn run_case(
    form: Form,
    backend: Backend,
    strategy: WaitStrategy,
    test: impl FnOnce(&Case) -> TestResult + Send + 'static,
) {
    // The test harness shows this line if the case fails.
    println!("{form:?} form, {backend:?} backend, {strategy:?} strategy");

    with_watchdog(WATCHDOG, move || test(&Case::new(form, backend, strategy)));
}

/// A broker whose clock moves only when the test advances it.
pub(super) struct Case {
    pub(super) form: Form,
    pub(super) backend: Backend,
    pub(super) broker: Broker,
    pub(super) clock: ManualClock,
    pub(super) disk: SimulatedDisk,
}

impl Case {
    fn new(form: Form, backend: Backend, strategy: WaitStrategy) -> Self {
        let clock = ManualClock::new();
        let disk = SimulatedDisk::new(1);

        let config = BrokerConfig::new()
            .clock(ReportingClock(clock.clone()))
            .wait_strategy(strategy);
        let broker = match backend {
            Backend::Memory => Broker::with_config(config),
            Backend::Disk => Broker::open_with_config(disk.storage(), config).unwrap(),
        };

        Self {
            form,
            backend,
            broker,
            clock,
            disk,
        }
    }

    /// Returns another broker that has this case's clock, for a test that drops its broker.
    pub(super) fn separate_broker(&self) -> Broker {
        let config = BrokerConfig::new().clock(ReportingClock(self.clock.clone()));

        Broker::with_config(config.wait_strategy(WaitStrategy::Park))
    }

    /// Returns the settings of a topic on this case's backend.
    pub(super) fn config(&self) -> TopicConfig<u64> {
        match self.backend {
            Backend::Memory => TopicConfig::new(),
            Backend::Disk => TopicConfig::new().durable(),
        }
    }

    pub(super) fn topic(&self, name: &str) -> Topic<u64> {
        self.broker.create_topic(name, self.config()).unwrap()
    }

    /// Starts `wait_until_done` in this case's form.
    pub(super) fn wait(&self, topic: &Topic<u64>) -> Call<TestResult> {
        self.wait_on(&self.broker, topic)
    }

    pub(super) fn wait_on(&self, broker: &Broker, topic: &Topic<u64>) -> Call<TestResult> {
        let broker = broker.clone();
        let topic = topic.clone();

        match self.form {
            Form::Blocking => Call::blocking(move || broker.wait_until_done(&topic)),
            Form::Async => Call::future(async move { broker.wait_until_done_async(&topic).await }),
        }
    }

    /// Starts `drain` in this case's form, without a timeout.
    pub(super) fn drain(&self) -> Call<TestResult> {
        let broker = self.broker.clone();

        match self.form {
            Form::Blocking => Call::blocking(move || broker.drain(Duration::MAX)),
            Form::Async => Call::future(async move { broker.drain_async(Duration::MAX).await }),
        }
    }

    /// Calls `close_timeout` on another thread, and advances the clock until it has returned.
    /// `before_advance` runs each time that the close is about to sleep.
    pub(super) fn close_after(
        &self,
        timeout: Duration,
        mut before_advance: impl FnMut(),
    ) -> CloseResult {
        let broker = self.broker.clone();
        let mut close = Call::blocking(move || broker.close_timeout(timeout));

        while close.is_waiting() {
            before_advance();
            self.clock.advance(secs(1));
        }
        close.result()
    }
}

impl Drop for Case {
    fn drop(&mut self) {
        // A failed test may have left a handler blocked, so its broker is never closed.
        if thread::panicking() {
            mem::forget(self.broker.clone());
            return;
        }

        let _ = self.close_after(Duration::ZERO, || {});
    }
}

thread_local! {
    /// Runs when this thread is about to sleep in the broker. If it returns `true`, the thread checks
    /// its condition again instead.
    static BEFORE_SLEEP: RefCell<Option<Box<dyn Fn() -> bool>>> = RefCell::default();
}

/// A manual clock that runs [`BEFORE_SLEEP`].
struct ReportingClock(ManualClock);

impl Clock for ReportingClock {
    fn now(&self) -> Timestamp {
        self.0.now()
    }

    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        self.0.wake_at(deadline, waker)
    }

    fn cancel_wake(&self, waker: &Waker) {
        self.0.cancel_wake(waker);
    }

    fn can_step(&self) -> bool {
        false
    }

    fn simulate_wait(&self, _: Timestamp, _: &mut u32) -> bool {
        BEFORE_SLEEP.with_borrow(|hook| hook.as_ref().is_some_and(|hook| hook()))
    }
}

/// A call that has run until it returned or had to wait.
///
/// It continues only when the test calls a method of this type, so the test can cause an event at a
/// known point of the call.
pub(super) struct Call<T> {
    runner: Box<dyn Runner<T>>,
    result: Option<T>,
}

impl<T: Send + 'static> Call<T> {
    /// Starts a blocking call on a thread of its own.
    pub(super) fn blocking(call: impl FnOnce() -> T + Send + 'static) -> Self {
        let runner = ThreadRunner::spawn(Box::new(call));

        Self {
            result: runner.next_report(),
            runner: Box::new(runner),
        }
    }

    /// Starts a future, which the test's thread polls.
    pub(super) fn future(future: impl Future<Output = T> + Send + 'static) -> Self {
        let mut runner = FutureRunner::new(future.boxed());

        Self {
            result: runner.poll(),
            runner: Box::new(runner),
        }
    }

    /// Lets the call react to all earlier events. Returns `true` if it then has to wait again.
    pub(super) fn is_waiting(&mut self) -> bool {
        if self.result.is_none() {
            self.result = self.runner.resume();
        }
        self.result.is_none()
    }

    /// Returns how often the call is woken while `work` runs. Only [`result`](Self::result) may follow.
    pub(super) fn wake_ups_during(&mut self, work: impl FnOnce()) -> usize {
        assert!(self.is_waiting());

        self.runner.sleep();
        work();
        self.runner.count_wake_ups()
    }

    /// Waits for the call to return. If it is waiting, it continues only when the broker wakes it.
    pub(super) fn result(mut self) -> T {
        self.result.unwrap_or_else(|| self.runner.finish())
    }
}

/// The part of a [`Call`] that depends on its form.
trait Runner<T> {
    /// Runs the call until it returns or has to wait.
    fn resume(&mut self) -> Option<T>;

    /// Leaves the call asleep until the broker wakes it.
    fn sleep(&mut self) {}

    fn count_wake_ups(&mut self) -> usize;

    fn finish(&mut self) -> T;
}

/// Holds a thread each time that it is about to sleep. Its waker is already registered then.
struct ThreadRunner<T> {
    /// The thread sends `None` before each sleep, and finally the result.
    reports: Receiver<Option<T>>,
    /// A message makes the thread check its condition again. Without a sender, the thread sleeps.
    check_again: Option<Sender<()>>,
}

impl<T: Send + 'static> ThreadRunner<T> {
    fn spawn(call: Box<dyn FnOnce() -> T + Send>) -> Self {
        let (reporter, reports) = mpsc::channel();
        let (check_again, requests) = mpsc::channel();

        thread::spawn(move || {
            let sleep_reporter = reporter.clone();
            BEFORE_SLEEP.set(Some(Box::new(move || {
                let _ = sleep_reporter.send(None);
                requests.recv().is_ok()
            })));

            let _ = reporter.send(Some(call()));
        });

        Self {
            reports,
            check_again: Some(check_again),
        }
    }

    fn next_report(&self) -> Option<T> {
        self.reports.recv().expect("the call does not panic")
    }
}

impl<T: Send + 'static> Runner<T> for ThreadRunner<T> {
    fn resume(&mut self) -> Option<T> {
        let check_again = self.check_again.as_ref().expect("the thread is held");
        check_again.send(()).unwrap();

        self.next_report()
    }

    fn sleep(&mut self) {
        self.check_again = None;
    }

    fn count_wake_ups(&mut self) -> usize {
        self.reports.try_iter().count()
    }

    fn finish(&mut self) -> T {
        self.sleep();

        loop {
            if let Some(result) = self.next_report() {
                return result;
            }
        }
    }
}

/// Polls a future only after it has been woken, so a lost wake-up fails the test.
struct FutureRunner<T> {
    future: BoxFuture<'static, T>,
    waker: Waker,
    wake_ups: Receiver<()>,
}

struct SendingWaker(Sender<()>);

impl Wake for SendingWaker {
    fn wake(self: Arc<Self>) {
        let _ = self.0.send(());
    }
}

impl<T> FutureRunner<T> {
    fn new(future: BoxFuture<'static, T>) -> Self {
        let (sender, wake_ups) = mpsc::channel();

        Self {
            future,
            waker: Arc::new(SendingWaker(sender)).into(),
            wake_ups,
        }
    }

    fn poll(&mut self) -> Option<T> {
        let mut context = Context::from_waker(&self.waker);

        match self.future.poll_unpin(&mut context) {
            Poll::Ready(result) => Some(result),
            Poll::Pending => None,
        }
    }
}

impl<T> Runner<T> for FutureRunner<T> {
    fn resume(&mut self) -> Option<T> {
        while self.wake_ups.try_recv().is_ok() {
            if let Some(result) = self.poll() {
                return Some(result);
            }
        }
        None
    }

    fn count_wake_ups(&mut self) -> usize {
        self.wake_ups.try_iter().count()
    }

    fn finish(&mut self) -> T {
        loop {
            self.wake_ups.recv().unwrap();

            if let Some(result) = self.poll() {
                return result;
            }
        }
    }
}

/// Blocks handlers until the test opens it.
#[derive(Clone, Default)]
pub(super) struct Gate {
    reached: Arc<OnceLock<()>>,
    opened: Arc<OnceLock<()>>,
}

impl Gate {
    /// Blocks until the gate is open.
    pub(super) fn pass(&self) {
        self.reached.get_or_init(|| ());
        self.opened.wait();
    }

    /// Blocks until another thread has called [`pass`](Self::pass).
    pub(super) fn wait_until_reached(&self) {
        self.reached.wait();
    }

    pub(super) fn open(&self) {
        self.opened.get_or_init(|| ());
    }
}

/// The values that handlers have received.
#[derive(Clone, Default)]
pub(super) struct Handled(Arc<Mutex<Vec<u64>>>);

impl Handled {
    pub(super) fn push(&self, value: u64) {
        self.0.lock().unwrap().push(value);
    }

    /// Returns a handler that adds each value.
    pub(super) fn handler(&self) -> impl FnMut(Record<'_, u64>) -> Result<(), Failure> + use<> {
        let handled = self.clone();

        move |record| {
            handled.push(*record);
            Ok(())
        }
    }

    /// Returns a handler that passes `gate` before it adds a value.
    pub(super) fn handler_behind(
        &self,
        gate: &Gate,
    ) -> impl FnMut(Record<'_, u64>) -> Result<(), Failure> + use<> {
        let gate = gate.clone();
        let mut handler = self.handler();

        move |record| {
            gate.pass();
            handler(record)
        }
    }

    pub(super) fn sorted(&self) -> Vec<u64> {
        let mut values = self.0.lock().unwrap().clone();
        values.sort_unstable();
        values
    }

    /// Yields until the handlers have received `count` values.
    pub(super) fn wait_for(&self, count: usize) {
        wait_until(|| self.0.lock().unwrap().len() >= count);
    }
}

/// Publishes the values, and waits until a durable topic has stored them.
pub(super) fn publish(topic: &Topic<u64>, values: impl IntoIterator<Item = u64>) {
    for value in values {
        topic.publish(value).unwrap();
    }
    flush_if_durable(topic);
}

/// Waits until a durable topic has stored its records. A topic in memory refuses the flush.
pub(super) fn flush_if_durable(topic: &Topic<u64>) {
    match topic.flush() {
        Ok(()) | Err(Error::InvalidConfig { .. }) => {}
        Err(error) => panic!("the flush has failed: {error}"),
    }
}

/// Returns a handler that fails for one value, with the error "bad record".
pub(super) fn fail_at(bad: u64) -> impl FnMut(Record<'_, u64>) -> Result<(), Failure> {
    move |record| {
        if *record == bad {
            return Err("bad record".into());
        }
        Ok(())
    }
}

/// Returns a handler that sums its values. Its destructor passes `gate`, and then calls `flush` with
/// the sum.
pub(super) fn sum_until_dropped<F: FnMut(u64)>(
    gate: &Gate,
    flush: F,
) -> impl FnMut(Record<'_, u64>) -> Result<(), Failure> + use<F> {
    struct Sum<F: FnMut(u64)> {
        sum: u64,
        gate: Gate,
        flush: F,
    }

    impl<F: FnMut(u64)> Sum<F> {
        fn add(&mut self, value: u64) {
            self.sum += value;
        }
    }

    impl<F: FnMut(u64)> Drop for Sum<F> {
        fn drop(&mut self) {
            self.gate.pass();
            (self.flush)(self.sum);
        }
    }

    let mut sum = Sum {
        sum: 0,
        gate: gate.clone(),
        flush,
    };
    move |record| {
        sum.add(*record);
        Ok(())
    }
}

/// Returns the settings of a member that reads one fixed partition.
pub(super) fn shard(partition: u32) -> MemberConfig {
    MemberConfig::new(format!("shard-{partition}")).partitions([partition])
}

/// Returns the halt that a call has reported.
#[track_caller]
pub(super) fn halt(result: TestResult) -> Halt {
    match result {
        Err(Error::Halted(halt)) => *halt,
        other => panic!("expected a halt, found {other:?}"),
    }
}
