//! The scenarios that need ringlog's `async` feature.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::poll_fn;
use std::hint::black_box;
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::StreamExt;
use ringlog::{Broker, Consumer, DeliveryOrder, GroupConfig, TopicConfig};

use crate::backlog::Backlog;
use crate::callgrind::measured;
use crate::executor::Executor;
use crate::growth::one_record_at_a_time;
use crate::handlers::Prices;
use crate::payload::{Checker, Sequence, Trade};
use crate::rounds::Rounds;

/// `run(1)` takes the `available` trades, with a handler that never waits.
pub(crate) fn run(broker: &Broker, available: u64) -> Result<u64> {
    receive_in_rounds(broker, available, async |consumer, checker| {
        let checker = &checker;
        let run = consumer.run(1, |trade| async move {
            checker.receive_id(&trade);
            Ok(())
        });

        run.await.unwrap();
    })
}

/// A stream takes 64 trades, and each delivery is acknowledged before the next.
pub(crate) fn stream(broker: &Broker) -> Result<u64> {
    receive_in_rounds(broker, 64, async |consumer, checker| {
        let mut deliveries = consumer.into_stream();

        while let Some(delivery) = deliveries.next().await {
            let delivery = delivery.unwrap();
            checker.receive(delivery.value());
            delivery.ack().unwrap();
        }
    })
}

/// Measures the task that `receive` returns, from each wake-up until it sleeps again.
fn receive_in_rounds<F>(
    broker: &Broker,
    available: u64,
    receive: impl FnOnce(Consumer<Trade>, Checker) -> F,
) -> Result<u64>
where
    F: Future<Output = ()> + 'static,
{
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let group = topic.group("group", GroupConfig::earliest())?;
    let mut sequence = Sequence::default();

    let mut executor = Executor::default();
    executor.spawn(receive(group.consumer("member")?, sequence.checker()));

    Rounds::one_lap(available).run(|measure| {
        sequence.publish(&topic, available);
        measure(&mut || executor.run_until_idle());

        ensure!(group.lag()? == 0, "a record was not acknowledged");
        sequence.ensure_all_received()
    })
}

/// How a task takes its records.
#[derive(Clone, Copy)]
pub(crate) enum Driver {
    Stream,
    /// `run(16)` in shared order, whose calls each wait once.
    Run,
}

/// A task takes 64 copies of `payload`. Comparing two types gives the cost of dropping payloads.
pub(crate) fn take_payloads<T>(broker: &Broker, driver: Driver, payload: T) -> Result<u64>
where
    T: Clone + Send + Sync + 'static,
{
    let order = match driver {
        Driver::Stream => DeliveryOrder::Partition,
        Driver::Run => DeliveryOrder::Shared,
    };
    let topic = broker.create_topic("topic", TopicConfig::<T>::new())?;
    let group = topic.group("group", GroupConfig::earliest().order(order))?;
    let consumer = group.consumer("member")?;

    let mut executor = Executor::default();
    match driver {
        Driver::Stream => {
            let deliveries = consumer.into_stream();
            executor.spawn(deliveries.for_each(async |next| next.unwrap().ack().unwrap()));
        }
        Driver::Run => {
            let run = consumer.run(16, async |_| {
                yield_once().await;
                Ok(())
            });
            executor.spawn(async { run.await.unwrap() });
        }
    }

    Rounds::one_lap(64).run(|measure| {
        topic.publish_batch(&mut vec![payload.clone(); 64])?;
        measure(&mut || executor.run_until_idle());

        ensure!(group.lag()? == 0, "a record was not acknowledged");
        Ok(())
    })
}

async fn yield_once() {
    let mut has_yielded = false;

    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// `run(1)` takes a [`Backlog`] with an empty handler.
pub(crate) fn run_on_backlog(broker: &Broker) -> Result<u64> {
    receive_backlog(broker, async |consumer| {
        let run = consumer.run(1, |trade| async move {
            black_box(trade.id);
            Ok(())
        });

        run.await.unwrap();
    })
}

/// `run(1)` takes a [`Backlog`] with a handler that updates a [`Prices`].
pub(crate) fn run_prices_on_backlog(broker: &Broker) -> Result<u64> {
    receive_backlog(broker, async |consumer| {
        let mut prices = Prices::new();
        let run = consumer.run(1, move |trade| {
            let result = prices.update(&trade);
            async move { result }
        });

        run.await.unwrap();
    })
}

/// A stream takes a [`Backlog`], and each delivery is acknowledged before the next.
pub(crate) fn stream_on_backlog(broker: &Broker) -> Result<u64> {
    receive_backlog(broker, async |consumer| {
        let mut deliveries = consumer.into_stream();

        while let Some(delivery) = deliveries.next().await {
            let delivery = delivery.unwrap();
            black_box(delivery.value().id);
            delivery.ack().unwrap();
        }
    })
}

/// Measures the task that `receive` returns, until it has handled a [`Backlog`].
fn receive_backlog<F>(broker: &Broker, receive: impl FnOnce(Consumer<Trade>) -> F) -> Result<u64>
where
    F: Future<Output = ()> + 'static,
{
    let backlog = Backlog::new(broker, GroupConfig::earliest())?;

    let mut executor = Executor::default();
    executor.spawn(receive(backlog.consumer()?));
    measured(&mut || executor.run_until_idle());

    backlog.verify()
}

/// A number of `tasks` publish to a topic that a slow consumer keeps full. In each round, the
/// consumer frees `slots` with one ack, and the tasks fill them again. Both sides are measured.
pub(crate) fn blocked_publishers(broker: &Broker, tasks: usize, slots: usize) -> Result<u64> {
    const CAPACITY: usize = 1024;

    // A timeout would start the broker's timer thread, and the count would depend on its timing.
    let config = TopicConfig::new()
        .capacity(CAPACITY)
        .block_when_full(Duration::MAX);
    let topic = broker.create_topic("topic", config)?;
    let group = topic.group("group", GroupConfig::earliest())?;
    let mut consumer = group.consumer("member")?;

    // Each task publishes the ids that leave its index as the remainder of a division by `tasks`.
    let mut next_ids: Vec<u64> = (0..tasks as u64).collect();
    let mut executor = Executor::default();

    for &first_id in &next_ids {
        let topic = topic.clone();

        executor.spawn(async move {
            for id in (first_id..).step_by(tasks) {
                topic.publish_async(Trade::new(id)).await.unwrap();
            }
        });
    }
    executor.run_until_idle();

    let mut received = Vec::with_capacity(slots);
    Rounds::short(slots as u64).run(|measure| {
        measure(&mut || {
            let batch = consumer.try_recv(slots).unwrap();
            received.extend(batch.iter().map(|trade| *trade));
            batch.ack().unwrap();

            executor.run_until_idle();
        });

        ensure!(received.len() == slots, "the batch was incomplete");
        ensure!(group.lag()? == CAPACITY as u64, "a slot was left empty");

        for trade in received.drain(..) {
            let next_id = &mut next_ids[trade.id as usize % tasks];
            ensure!(trade == Trade::new(*next_id), "unexpected {trade:?}");
            *next_id += tasks as u64;
        }
        Ok(())
    })
}

/// A work queue has a number of `members`, which all wait in `recv_async` when a record arrives.
pub(crate) fn idle_members(broker: &Broker, members: usize) -> Result<u64> {
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let group = topic.group(
        "group",
        GroupConfig::earliest().order(DeliveryOrder::Shared),
    )?;
    let sequence = Sequence::default();

    let mut executor = Executor::default();
    for index in 0..members {
        let mut consumer = group.consumer(format!("member-{index}"))?;
        let checker = sequence.checker();

        executor.spawn(async move {
            while let Ok(batch) = consumer.recv_async(1).await {
                for trade in batch.iter() {
                    checker.receive(&trade);
                }
                batch.ack().unwrap();
            }
        });
    }

    one_record_at_a_time(&topic, &group, sequence, executor)
}

/// All `calls` of a `run` in shared order are in use. In each round, the oldest call finishes and
/// the next one starts. Publishing is not measured.
pub(crate) fn running_calls(broker: &Broker, calls: usize) -> Result<u64> {
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let group = topic.group(
        "group",
        GroupConfig::earliest().order(DeliveryOrder::Shared),
    )?;
    let consumer = group.consumer("member")?;
    let mut sequence = Sequence::default();
    let gate = Rc::new(Gate::default());

    let checker = sequence.checker();
    let handler_gate = gate.clone();
    let run = consumer.run(calls, move |trade| {
        checker.receive(&trade);

        let gate = handler_gate.clone();
        async move {
            gate.wait().await;
            Ok(())
        }
    });

    let mut executor = Executor::default();
    executor.spawn(async { run.await.unwrap() });

    sequence.publish(&topic, calls as u64);
    executor.run_until_idle();

    Rounds::short(1).run(|measure| {
        sequence.publish(&topic, 1);

        measure(&mut || {
            gate.release_oldest();
            executor.run_until_idle();
        });

        ensure!(group.lag()? == calls as u64, "the call did not finish");
        sequence.ensure_all_received()
    })
}

/// A consumer has a number of `receipts` while the broker closes. In each round it acknowledges the
/// oldest one and receives another record.
pub(crate) fn receipts_during_close(broker: &Broker, receipts: usize) -> Result<u64> {
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let group = topic.group(
        "group",
        GroupConfig::earliest().order(DeliveryOrder::Shared),
    )?;
    let mut consumer = group.consumer("member")?;
    Sequence::default().publish(&topic, 2048);

    let mut held = VecDeque::new();
    for _ in 0..receipts {
        held.push_back(consumer.try_recv(1)?.detach());
    }

    let mut executor = Executor::default();
    let closing = broker.clone();
    executor.spawn(async move { drop(closing.close_timeout_async(Duration::MAX).await) });
    executor.run_until_idle();

    Rounds::short(1).run(|measure| {
        measure(&mut || {
            held.pop_front().unwrap().ack().unwrap();
            held.push_back(consumer.try_recv(1).unwrap().detach());
        });
        Ok(())
    })
}

/// Suspends futures, and releases them one at a time in the order of their arrival.
#[derive(Default)]
struct Gate {
    released: Cell<usize>,
    /// The wakers of the futures that are not released, starting with the oldest.
    waiting: RefCell<VecDeque<Waker>>,
}

impl Gate {
    async fn wait(&self) {
        let ticket = self.released.get() + self.waiting.borrow().len();
        self.waiting.borrow_mut().push_back(Waker::noop().clone());

        poll_fn(|cx| {
            let Some(position) = ticket.checked_sub(self.released.get()) else {
                return Poll::Ready(());
            };

            self.waiting.borrow_mut()[position].clone_from(cx.waker());
            Poll::Pending
        })
        .await;
    }

    fn release_oldest(&self) {
        let oldest = self.waiting.borrow_mut().pop_front();
        self.released.set(self.released.get() + 1);

        oldest.expect("a future is waiting").wake();
    }
}
