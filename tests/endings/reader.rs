//! A consumer that runs on a thread of its own, in any of the six ways.

use std::cell::OnceCell;
use std::future::poll_fn;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, ensure};
use futures::StreamExt;
use futures::channel::oneshot;
use futures::executor::block_on;
use ringlog::time::{Clock, Timestamp};
use ringlog::{Batch, Consumer, Error, Failure, Position, Receipt, RecvError};

use super::{Arrival, Variant};

/// The real time after which a consumer is considered to hang.
pub(super) const WATCHDOG: Duration = Duration::from_secs(60);

/// The size of a batch. It is less than the number of records, so that there are several.
const MAX_RECORDS: usize = 3;

/// The error of every record that fails.
pub(super) const CAUSE: &str = "the journal is unavailable";

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Way {
    Recv,
    RecvAsync,
    ForEach,
    ForEachBatch,
    Run,
    Stream,
}

pub(super) const WAYS: [Way; 6] = [
    Way::Recv,
    Way::RecvAsync,
    Way::ForEach,
    Way::ForEachBatch,
    Way::Run,
    Way::Stream,
];

impl Way {
    /// Returns `true` if the caller still has the consumer after its end.
    pub(super) fn is_receive(self) -> bool {
        matches!(self, Self::Recv | Self::RecvAsync)
    }
}

/// What a consumer is told at its end.
#[derive(Debug, PartialEq)]
pub(super) enum Ending {
    /// `Closed` from a receive, `Ok` from a call with a handler, or the end of a stream.
    Clean,
    Halted {
        group: String,
        position: Position,
        cause: String,
    },
    Incomplete {
        unacked: u64,
    },
    Other(String),
}

impl From<Result<(), Error>> for Ending {
    fn from(result: Result<(), Error>) -> Self {
        match result {
            Ok(()) => Self::Clean,
            Err(Error::Halted(halt)) => Self::Halted {
                group: halt.group,
                position: halt.position,
                cause: halt.error,
            },
            Err(Error::Incomplete { unacked, .. }) => Self::Incomplete { unacked },
            Err(error) => Self::Other(format!("{error:?}")),
        }
    }
}

/// What a consumer does with its records.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Plan {
    AckAll,
    /// It fails the record with this value.
    Fail(u64),
    /// It leaves the record with this value unsettled, by keeping its receipt or its call of `run`.
    Hold(u64),
}

/// The state that a consumer's thread shares with the test.
struct Progress {
    plan: Plan,
    /// The values that the consumer has acknowledged or holds.
    values: Mutex<Vec<u64>>,
    receipts: Mutex<Vec<Receipt>>,
    /// Each of these lets a call of `run` return.
    calls: Mutex<Vec<oneshot::Sender<()>>>,
    /// Whether the consumer has gone to sleep since its last record.
    is_asleep: AtomicBool,
}

thread_local! {
    /// The progress of the consumer that runs on this thread.
    static PROGRESS: OnceCell<Arc<Progress>> = const { OnceCell::new() };
}

/// A clock that notes when the thread of a consumer goes to sleep.
pub(super) struct WatchingClock(pub(super) Box<dyn Clock>);

impl Clock for WatchingClock {
    fn now(&self) -> Timestamp {
        self.0.now()
    }

    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        self.0.wake_at(deadline, waker)
    }

    fn cancel_wake(&self, waker: &Waker) {
        self.0.cancel_wake(waker);
    }

    fn simulate_wait(&self, _: Timestamp, _: &mut u32) -> bool {
        if let Some(progress) = PROGRESS.with(|progress| progress.get().cloned()) {
            progress.is_asleep.store(true, SeqCst);
        }
        false
    }
}

/// The ending, and the consumer if it can be used again.
type Outcome = (Ending, Option<Consumer<u64>>);

pub(super) struct Reader {
    variant: Variant,
    progress: Arc<Progress>,
    /// The consumer, while no thread has it.
    consumer: Option<Consumer<u64>>,
    thread: Option<JoinHandle<Outcome>>,
}

impl Reader {
    pub(super) fn new(variant: Variant, consumer: Consumer<u64>, plan: Plan) -> Self {
        let progress = Progress {
            plan,
            values: Mutex::default(),
            receipts: Mutex::default(),
            calls: Mutex::default(),
            is_asleep: AtomicBool::new(false),
        };

        Self {
            variant,
            progress: Arc::new(progress),
            consumer: Some(consumer),
            thread: None,
        }
    }

    /// Receives `count` records on this thread, before the consumer begins in its own way.
    pub(super) fn receive_first(&mut self, count: u64) -> Result<()> {
        let consumer = self.consumer.as_mut().expect("the reader has not begun");

        for _ in 0..count {
            let batch = consumer.recv_timeout(1, WATCHDOG)?;
            self.progress.settle(batch)?;
        }
        Ok(())
    }

    /// If the consumer is to be waiting at the event, runs it until it has `count` records and sleeps.
    pub(super) fn prepare_for_event(&mut self, count: u64) -> Result<()> {
        match self.variant.arrival {
            Arrival::Waiting => self.run_until_asleep(count),
            Arrival::Later => Ok(()),
        }
    }

    /// Runs the consumer until it has `count` records and sleeps.
    pub(super) fn run_until_asleep(&mut self, count: u64) -> Result<()> {
        self.begin();
        wait_until("has received its records", || {
            self.has_ended() || self.progress.values.lock().unwrap().len() as u64 >= count
        })?;
        self.wait_until_asleep()
    }

    /// Runs `event`, which must wake the consumer, and checks that it then goes to sleep again.
    pub(super) fn expect_to_wait_after(&mut self, event: impl FnOnce()) -> Result<()> {
        self.progress.is_asleep.store(false, SeqCst);
        event();

        self.begin();
        self.wait_until_asleep()
    }

    /// Checks that the consumer ends with `expected`, after it has received exactly these `values`.
    pub(super) fn expect(&mut self, values: Range<u64>, expected: Ending) -> Result<()> {
        self.begin();
        wait_until("has ended", || self.has_ended())?;

        let ending = self.join()?;
        let received = self.progress.values.lock().unwrap().clone();
        ensure!(
            ending == expected && received.iter().copied().eq(values.clone()),
            "expected {expected:?} after {values:?}, found {ending:?} after {received:?}"
        );
        Ok(())
    }

    pub(super) fn has_ended(&self) -> bool {
        self.thread.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Acknowledges the records that the consumer holds, or has held until its end.
    pub(super) fn ack_held(&self) -> Result<()> {
        for receipt in self.progress.receipts.lock().unwrap().drain(..) {
            receipt.ack()?;
        }

        for call in self.progress.calls.lock().unwrap().drain(..) {
            ensure!(call.send(()).is_ok(), "`run` has dropped its call");
        }
        Ok(())
    }

    /// Returns the consumer after its end, unless its way has used it up.
    pub(super) fn take_consumer(&mut self) -> Option<Consumer<u64>> {
        self.consumer.take()
    }

    fn begin(&mut self) {
        let Some(consumer) = self.consumer.take() else {
            return;
        };
        let (way, progress) = (self.variant.way, self.progress.clone());

        self.thread = Some(thread::spawn(move || {
            PROGRESS.with(|own| _ = own.set(progress.clone()));
            progress.consume(consumer, way)
        }));
    }

    fn wait_until_asleep(&mut self) -> Result<()> {
        wait_until("sleeps", || {
            self.has_ended() || self.progress.is_asleep.load(SeqCst)
        })?;

        ensure!(!self.has_ended(), "ended early with {:?}", self.join()?);
        Ok(())
    }

    fn join(&mut self) -> Result<Ending> {
        let thread = self.thread.take().expect("the reader has begun");
        let (ending, consumer) = thread.join().map_err(|_| anyhow!("the reader panicked"))?;

        self.consumer = consumer;
        Ok(ending)
    }
}

/// Waits until the consumer is as `description` says.
pub(super) fn wait_until(description: &str, mut condition: impl FnMut() -> bool) -> Result<()> {
    let start = Instant::now();

    while !condition() {
        ensure!(
            start.elapsed() < WATCHDOG,
            "timed out waiting until the consumer {description}"
        );
        thread::park_timeout(Duration::from_micros(50));
    }
    Ok(())
}

/// The six ways.
impl Progress {
    fn consume(&self, mut consumer: Consumer<u64>, way: Way) -> Outcome {
        let result = match way {
            Way::Recv | Way::RecvAsync => {
                let result = self.receive_all(&mut consumer, way);
                return (result.into(), Some(consumer));
            }
            Way::ForEach => consumer.for_each(|record| self.handle(*record)),
            Way::ForEachBatch => consumer.for_each_batch(MAX_RECORDS, |batch| self.ack_each(batch)),
            Way::Run => self.block_on(consumer.run(4, |record| self.call(*record))),
            Way::Stream => self.block_on(self.read_stream(consumer)),
        };

        (result.into(), None)
    }

    fn receive_all(&self, consumer: &mut Consumer<u64>, way: Way) -> Result<(), Error> {
        let end = loop {
            let received = match way {
                Way::Recv => consumer.recv(MAX_RECORDS),
                _ => self.block_on(consumer.recv_async(MAX_RECORDS)),
            };

            match received {
                Ok(batch) => self.settle(batch)?,
                Err(end) => break end,
            }
        };

        // A caller that asks again must not mistake a failure for a clean end.
        assert_eq!(consumer.try_recv(1).err().as_ref(), Some(&end));

        match end {
            RecvError::Closed => Ok(()),
            error => Err(error.into()),
        }
    }

    async fn read_stream(&self, consumer: Consumer<u64>) -> Result<(), Error> {
        let mut stream = consumer.into_stream();

        while let Some(item) = stream.next().await {
            let (value, receipt) = match item {
                Ok(delivery) => delivery.into_parts(),
                Err(error) => {
                    assert!(stream.next().await.is_none(), "an error is the last item");
                    return Err(error);
                }
            };

            match self.handle(value) {
                Ok(()) if self.plan == Plan::Hold(value) => self.hold(receipt),
                Ok(()) => receipt.ack()?,
                Err(failure) => receipt.nack(failure)?,
            }
        }
        Ok(())
    }

    /// The handler of `run`.
    async fn call(&self, value: u64) -> Result<(), Failure> {
        if self.plan != Plan::Hold(value) {
            return self.handle(value);
        }

        // The test looks for the call as soon as it sees the value.
        let (sender, may_return) = oneshot::channel();
        self.calls.lock().unwrap().push(sender);
        self.handle(value)?;

        Ok(may_return.await?)
    }

    fn settle(&self, batch: Batch<'_, u64>) -> Result<(), Error> {
        let has_held = batch.iter().any(|record| self.plan == Plan::Hold(*record));

        match self.ack_each(&batch) {
            Ok(()) if has_held => self.hold(batch.detach()),
            Ok(()) => {}
            Err(failure) => batch.nack(failure)?,
        }
        Ok(())
    }

    /// Acknowledges the records before the first that fails, except for one that is to be held.
    fn ack_each(&self, batch: &Batch<'_, u64>) -> Result<(), Failure> {
        for record in batch {
            self.handle(*record)?;

            if self.plan != Plan::Hold(*record) {
                batch.settle(record.offset(), Ok(()))?;
            }
        }
        Ok(())
    }

    fn handle(&self, value: u64) -> Result<(), Failure> {
        self.is_asleep.store(false, SeqCst);

        if self.plan == Plan::Fail(value) {
            return Err(CAUSE.into());
        }
        self.values.lock().unwrap().push(value);
        Ok(())
    }

    fn hold(&self, receipt: Receipt) {
        self.receipts.lock().unwrap().push(receipt);
    }

    /// Runs a future on this thread, and notes when it has to wait.
    fn block_on<T>(&self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);

        block_on(poll_fn(|cx| {
            let poll = future.as_mut().poll(cx);
            self.is_asleep.store(poll.is_pending(), SeqCst);
            poll
        }))
    }
}
