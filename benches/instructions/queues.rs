//! A task that takes single records from a work queue, with the settings that real queues have.

use std::cell::Cell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::hint::black_box;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::StreamExt;
use ringlog::{Broker, DeliveryOrder, Failure, Group, GroupConfig, Topic, TopicConfig};

use crate::executor::Executor;
use crate::payload::{Sequence, Trade};
use crate::rounds::Rounds;

/// Neither a lease nor a backoff of this length ends during a scenario.
const LONG: Duration = Duration::from_secs(3600);
const CONCURRENCY: usize = 16;

/// How a queue differs from a plain one in shared order.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Queue {
    Plain,
    Leased,
    /// One record has failed, and waits for its retry.
    WithRetry,
    /// In key order, with a different key in each record.
    Keyed,
    AfterStage,
}

impl Queue {
    fn open(self, broker: &Broker) -> Result<(Topic<Trade>, Group<Trade>)> {
        let mut topic = TopicConfig::new();
        let mut group = GroupConfig::earliest().order(DeliveryOrder::Shared);

        match self {
            Self::Plain | Self::WithRetry => {}
            Self::Leased => group = group.lease(LONG),
            Self::Keyed => {
                topic = topic.key(|trade: &Trade| &trade.id);
                group = group.order(DeliveryOrder::Key);
            }
            Self::AfterStage => group = group.after(["stage"]),
        }

        let topic = broker.create_topic("topic", topic)?;
        if self == Self::AfterStage {
            topic.group("stage", GroupConfig::earliest())?;
        }

        let group = topic.group("group", group)?;
        if self == Self::WithRetry {
            topic.publish(Trade::default())?;

            let failure = Failure::retry_after(LONG, "not yet");
            group.consumer("other")?.try_recv(1)?.nack(failure)?;
        }
        Ok((topic, group))
    }
}

/// `run(16)` takes the `available` trades. The oldest call finishes when the last free one starts.
pub(crate) fn run(broker: &Broker, queue: Queue, available: u64) -> Result<u64> {
    let (topic, group) = queue.open(broker)?;
    let mut sequence = Sequence::default();

    let mut stage = match queue {
        Queue::AfterStage => Some(
            topic
                .group("stage", GroupConfig::earliest())?
                .consumer("m")?,
        ),
        _ => None,
    };

    let checker = sequence.checker();
    let mut calls = BusyCalls::new();
    let run = group.consumer("member")?.run(CONCURRENCY, move |trade| {
        checker.receive_id(&trade);
        calls.start()
    });

    let mut executor = Executor::default();
    executor.spawn(async { run.await.unwrap() });

    Rounds::one_lap(available).run(|measure| {
        sequence.publish(&topic, available);
        if let Some(stage) = &mut stage {
            stage.try_recv(usize::MAX)?.ack()?;
        }

        measure(&mut || executor.run_until_idle());
        sequence.ensure_all_received()
    })
}

/// The calls of a handler, which finish in the order of their start.
struct BusyCalls {
    running: VecDeque<Rc<Call>>,
}

#[derive(Default)]
struct Call {
    is_finished: Cell<bool>,
    waker: Cell<Option<Waker>>,
}

impl BusyCalls {
    fn new() -> Self {
        Self {
            running: VecDeque::from_iter((0..CONCURRENCY).map(|_| Rc::default())),
        }
    }

    fn start(&mut self) -> impl Future<Output = Result<(), Failure>> + use<> {
        // Reusing the state of the last call that has finished keeps the allocator out of the count.
        let call = self.running.pop_front().unwrap();
        call.is_finished.set(false);
        self.running.push_back(call.clone());

        let oldest = &self.running[0];
        oldest.is_finished.set(true);
        oldest.waker.take().into_iter().for_each(Waker::wake);

        poll_fn(move |cx| {
            if call.is_finished.get() {
                return Poll::Ready(Ok(()));
            }

            call.waker.set(Some(cx.waker().clone()));
            Poll::Pending
        })
    }
}

/// A stream takes 64 trades, and each delivery is acknowledged before the next.
pub(crate) fn stream(broker: &Broker) -> Result<u64> {
    let (topic, group) = Queue::Plain.open(broker)?;
    let deliveries = group.consumer("member")?.into_stream();

    let task = deliveries.for_each(async |next| next.unwrap().ack().unwrap());

    take_in_rounds(&topic, &group, 64, task)
}

/// A loop around `recv_async` keeps up with its publisher.
pub(crate) fn recv_async(broker: &Broker) -> Result<u64> {
    let (topic, group) = Queue::Plain.open(broker)?;
    let mut consumer = group.consumer("member")?;

    take_in_rounds(&topic, &group, 1, async move {
        while let Ok(batch) = consumer.recv_async(1).await {
            batch.iter().for_each(|trade| _ = black_box(trade.id));
            batch.ack().unwrap();
        }
    })
}

fn take_in_rounds(
    topic: &Topic<Trade>,
    group: &Group<Trade>,
    available: u64,
    task: impl Future<Output = ()> + 'static,
) -> Result<u64> {
    let mut sequence = Sequence::default();
    let mut executor = Executor::default();
    executor.spawn(task);

    Rounds::one_lap(available).run(|measure| {
        sequence.publish(topic, available);
        measure(&mut || executor.run_until_idle());

        ensure!(group.lag()? == 0, "a record was not acknowledged");
        Ok(())
    })
}

/// The handler of a `run` has kept a number of `records`, each from a page of its own. Publishing is
/// measured too.
pub(crate) fn kept_records(broker: &Broker, records: usize) -> Result<u64> {
    const PAGE: u64 = 256;

    let topic = broker.create_topic("topic", TopicConfig::<Box<u64>>::new())?;
    let consumer = topic.consumer(GroupConfig::earliest())?;

    let mut kept = Vec::new();
    let run = consumer.run(1, move |record| {
        if record.offset().is_multiple_of(PAGE) && kept.len() < records {
            kept.push(record);
        }
        async { Ok(()) }
    });

    let mut executor = Executor::default();
    executor.spawn(async { run.await.unwrap() });

    let mut fill_page = || {
        (0..PAGE).for_each(|value| assert!(topic.try_publish(Box::new(value)).is_ok()));
        executor.run_until_idle();
    };
    (0..records + 32).for_each(|_| fill_page());

    Rounds::short(PAGE).run(|measure| {
        measure(&mut fill_page);
        Ok(())
    })
}
