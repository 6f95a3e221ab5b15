//! One tokio task sends to other tasks, record by record and as fast as it can.

use std::borrow::Borrow;
use std::collections::VecDeque;
use std::fmt;
use std::future::ready;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::{FutureExt, StreamExt};
use ringlog::config::MemberConfig;
use ringlog::{
    Broker, CloseError, Consumer, DeliveryOrder, Error, GroupConfig, Topic, TopicConfig,
};
use ringlog_benches::{Payload, Verifier, WATCHDOG, payload, verify};
use tokio::runtime::{Builder, Runtime};
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot};
use tokio::task::{JoinHandle, coop};

use crate::runner::harness::{Receivers, Sample, Setup, Stopwatch, cores};

#[derive(Clone, Copy)]
pub(crate) enum Scheduler {
    CurrentThread,
    /// Two worker threads. If waking the idle one is slow, the tasks mostly share the other.
    MultiThread,
    /// One runtime for the sender and one for the receivers, so that they always run in parallel.
    TwoRuntimes,
}

impl fmt::Display for Scheduler {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::CurrentThread => "current-thread",
            Self::MultiThread => "multi-thread",
            Self::TwoRuntimes => "two runtimes",
        })
    }
}

/// Whether tokio's channels make a task yield after it has used up its cooperative budget. ringlog
/// does not use that budget, so the channels also run without it.
#[derive(Clone, Copy)]
pub(crate) enum Budget {
    Default,
    Unconstrained,
}

/// Returns a runtime with a worker thread on each of these cores.
fn pinned_runtime(indices: Range<usize>) -> Runtime {
    let next = AtomicUsize::new(indices.start);
    let pin = move || {
        cores()
            .get(next.fetch_add(1, Relaxed))
            .map(|&core| core_affinity::set_for_current(core));
    };
    Builder::new_multi_thread()
        .worker_threads(indices.len())
        .on_thread_start(pin)
        .build()
        .unwrap()
}

/// The sender runs on the first runtime, and the receivers on the last.
pub(crate) struct Tasks(Vec<Runtime>, Budget);

impl Tasks {
    pub(crate) fn new(scheduler: Scheduler, budget: Budget) -> Self {
        let runtimes = match scheduler {
            Scheduler::CurrentThread => vec![Builder::new_current_thread().build().unwrap()],
            Scheduler::MultiThread => vec![pinned_runtime(0..2)],
            Scheduler::TwoRuntimes => vec![pinned_runtime(0..1), pinned_runtime(1..2)],
        };
        Self(runtimes, budget)
    }

    fn spawn<F: Future<Output: Send> + Send + 'static>(
        &self,
        runtime: &Runtime,
        task: F,
    ) -> JoinHandle<F::Output> {
        match self.1 {
            Budget::Default => runtime.spawn(task),
            Budget::Unconstrained => runtime.spawn(coop::unconstrained(task)),
        }
    }

    /// Runs one task on the sender's runtime, and returns its result.
    pub(crate) fn block_on<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> T {
        let runtime = &self.0[0];
        runtime.block_on(self.spawn(runtime, task)).unwrap()
    }

    /// Starts the receivers and then the sender, and returns their results.
    pub(crate) fn join<S: Send + 'static, R: Send + 'static>(
        &self,
        sender: impl Future<Output = S> + Send + 'static,
        receivers: Vec<impl Future<Output = R> + Send + 'static>,
    ) -> (S, Vec<R>) {
        let last = &self.0[self.0.len() - 1];

        let receivers = Vec::from_iter(receivers.into_iter().map(|task| self.spawn(last, task)));
        let sent = self.block_on(sender);
        let received = Vec::from_iter(receivers.into_iter().map(|t| last.block_on(t).unwrap()));
        (sent, received)
    }

    /// Measures the tasks until all have finished, and checks that each receiver got every record.
    pub(crate) fn run(
        self,
        setup: &Setup,
        sender: impl Future<Output = ()> + Send + 'static,
        receivers: Vec<impl Future<Output = Verifier> + Send + 'static>,
    ) -> Sample {
        assert_eq!(receivers.len(), setup.receivers.count());

        let stopwatch = Stopwatch::start();
        let ((), received) = self.join(sender, receivers);
        let sample = stopwatch.stop(setup.records);

        for group in received.chunks(setup.receivers.group_size()) {
            verify(group, setup.records, 0);
        }
        sample
    }
}

/// Creates a topic, and a consumer for each receiver.
pub(crate) fn open(setup: &Setup) -> (Broker, Topic<Payload>, Vec<Consumer<Payload>>) {
    let broker = Broker::new();
    let config = TopicConfig::new()
        .partitions(setup.partitions)
        .capacity(setup.capacity)
        .block_when_full(WATCHDOG);
    let topic = broker.create_topic("topic", config).unwrap();

    let order = match setup.receivers {
        Receivers::FanOut(_) => DeliveryOrder::Partition,
        Receivers::Competing(_) => DeliveryOrder::Shared,
        Receivers::Diamond | Receivers::ByKey { .. } => unreachable!("only threads run these"),
    };
    let consumers = Vec::from_iter((0..setup.receivers.count()).map(|index| {
        let name = format!("group{}", index / setup.receivers.group_size());
        let group = topic
            .group(&name, GroupConfig::earliest().order(order))
            .unwrap();
        group
            .consumer(MemberConfig::new(format!("member{index}")))
            .unwrap()
    }));

    (broker, topic, consumers)
}

pub(crate) async fn close(broker: Broker) {
    let report = broker
        .close_timeout_async(WATCHDOG)
        .await
        .unwrap_or_else(CloseError::into_report);
    assert!(report.is_drained());
}

/// `Topic::publish_async`, and a consumer for each receiver.
pub(crate) fn ringlog<F: Future<Output = Verifier> + Send + 'static>(
    setup: &Setup,
    scheduler: Scheduler,
    receive: impl Fn(Consumer<Payload>) -> F,
) -> Sample {
    let (broker, topic, consumers) = open(setup);
    let receivers = consumers.into_iter().map(receive).collect();

    let records = setup.records;
    let sender = async move {
        for n in 0..records {
            assert!(topic.publish_async(payload(n)).await.is_ok());
        }
        close(broker).await;
    };
    Tasks::new(scheduler, Budget::Default).run(setup, sender, receivers)
}

pub(crate) async fn recv_async(mut consumer: Consumer<Payload>) -> Verifier {
    let mut verifier = Verifier::new(1);
    while let Ok(batch) = consumer.recv_async(usize::MAX).await {
        batch.iter().for_each(|record| verifier.check(&record));
        batch.ack().unwrap();
    }
    verifier
}

pub(crate) async fn stream(consumer: Consumer<Payload>) -> Verifier {
    let (mut deliveries, mut verifier) = (consumer.into_stream(), Verifier::new(1));
    while let Some(delivery) = deliveries.next().await {
        let delivery = delivery.unwrap();
        verifier.check(&delivery);
        delivery.ack().unwrap();
    }
    verifier
}

/// `run(1)` with a handler that never waits. Calls that never wait cannot overlap, so a higher
/// concurrency needs [`BusyCalls`].
pub(crate) async fn run(consumer: Consumer<Payload>) -> Verifier {
    let mut verifier = Verifier::new(1);
    let handler = consumer.run(1, |record| {
        verifier.check(&record);
        ready(Ok(()))
    });
    handler.await.unwrap();
    verifier
}

/// Keeps all calls of a concurrent handler in use: the oldest call finishes when the last free one
/// starts.
pub(crate) struct BusyCalls {
    verifier: Verifier,
    /// Dropping a sender finishes its call.
    running: VecDeque<oneshot::Sender<()>>,
    concurrency: usize,
    records: u64,
}

impl BusyCalls {
    pub(crate) fn new(concurrency: usize, records: u64) -> Self {
        Self {
            verifier: Verifier::new(1),
            running: VecDeque::with_capacity(concurrency),
            concurrency,
            records,
        }
    }

    /// Checks a record, and returns the future of its call.
    fn start(&mut self, value: &Payload) -> oneshot::Receiver<()> {
        self.verifier.check(value);
        let (finish, call) = oneshot::channel();
        self.running.push_back(finish);

        if self.verifier.count() == self.records {
            self.running.clear();
        } else if self.running.len() == self.concurrency {
            self.running.pop_front();
        }
        call
    }

    pub(crate) async fn run<T>(mut self, consumer: Consumer<T>) -> Verifier
    where
        T: Borrow<Payload> + Send + Sync + 'static,
    {
        let handler = consumer.run(self.concurrency, |record| {
            self.start(record.value().borrow()).map(|_| Ok(()))
        });

        // The deletion of a group may leave a record that waits for its retry.
        let result = handler.await;
        assert!(matches!(
            result,
            Ok(()) | Err(Error::Incomplete { unacked: 1, .. })
        ));
        self.verifier
    }

    pub(crate) async fn for_each_concurrent<T: Borrow<Payload>>(
        mut self,
        mut receiver: mpsc::Receiver<T>,
    ) -> Verifier {
        futures_util::stream::poll_fn(|cx| receiver.poll_recv(cx))
            .for_each_concurrent(self.concurrency, |value| {
                self.start(value.borrow()).map(drop)
            })
            .await;
        self.verifier
    }
}

/// A bounded channel with one receiver.
pub(crate) fn mpsc<F: Future<Output = Verifier> + Send + 'static>(
    setup: &Setup,
    scheduler: Scheduler,
    budget: Budget,
    receive: impl Fn(mpsc::Receiver<Payload>) -> F,
) -> Sample {
    let ((sender, receiver), records) = (mpsc::channel(setup.capacity), setup.records);
    let sender = async move {
        for n in 0..records {
            assert!(sender.send(payload(n)).await.is_ok());
        }
    };
    Tasks::new(scheduler, budget).run(setup, sender, vec![receive(receiver)])
}

pub(crate) async fn recv_many(mut receiver: mpsc::Receiver<Payload>) -> Verifier {
    let (mut verifier, limit) = (Verifier::new(1), receiver.max_capacity());
    let mut batch = Vec::with_capacity(limit);
    while receiver.recv_many(&mut batch, limit).await > 0 {
        batch.iter().for_each(|value| verifier.check(value));
        batch.clear();
    }
    verifier
}

pub(crate) async fn recv(mut receiver: mpsc::Receiver<Payload>) -> Verifier {
    let mut verifier = Verifier::new(1);
    while let Some(value) = receiver.recv().await {
        verifier.check(&value);
    }
    verifier
}

/// A broadcast channel that loses nothing.
///
/// The channel has no backpressure, so the sender needs a permit from every receiver for each half
/// of `capacity`. A receiver returns the permit when it has read that half. If the channel can hold
/// all records of the run, the sender never waits.
pub(crate) fn broadcast(
    setup: &Setup,
    scheduler: Scheduler,
    budget: Budget,
    capacity: usize,
) -> Sample {
    let (sender, records) = (broadcast::Sender::new(capacity), setup.records);
    let half = capacity.next_power_of_two() as u64 / 2;
    let permits = Vec::from_iter((0..setup.receivers.count()).map(|_| Arc::new(Semaphore::new(2))));
    let receivers = Vec::from_iter(permits.iter().cloned().map(|permits| {
        let (mut receiver, mut verifier) = (sender.subscribe(), Verifier::new(1));
        async move {
            // A receiver that has lagged stops and closes its semaphore, which fails the run.
            while let Ok(value) = receiver.recv().await {
                verifier.check(&value);
                if verifier.count() & (half - 1) == 0 {
                    permits.add_permits(1);
                }
            }
            permits.close();
            verifier
        }
    }));
    let sender = async move {
        for first in (0..records).step_by(half as usize) {
            for permits in &permits {
                permits.acquire().await.unwrap().forget();
            }
            (first..records.min(first + half)).for_each(|n| _ = sender.send(payload(n)).unwrap());
        }
    };
    Tasks::new(scheduler, budget).run(setup, sender, receivers)
}
