//! The async ways to receive, and their peers. All tasks run on one thread.

use std::cell::Cell;
use std::rc::Rc;

use futures_util::{FutureExt, SinkExt, StreamExt};
use ringlog::{Consumer, DeliveryOrder, GroupConfig, Overflow, TopicConfig};
use tokio::runtime::Builder;
use tokio::sync::{broadcast, mpsc};
use tokio::task::{LocalSet, yield_now};

use crate::support::{Fixture, repeat, room_for};

/// The records that may wait for a lossy client.
const LIMIT: usize = 256;

/// The sum of all records that the tasks have received.
#[derive(Clone, Default)]
struct Sum(Rc<Cell<u64>>);

impl Sum {
    fn add(&self, value: u64) {
        self.0.set(self.0.get() + value);
    }
}

/// Repeatedly sends `records` ones, and runs the tasks until each of them has received all. An item
/// is the delivery of a record to one task.
fn deliver<R, F: Future<Output = ()> + 'static>(
    records: u64,
    mut send: impl FnMut(u64),
    receivers: Vec<R>,
    receive: impl Fn(R, Sum) -> F,
) -> f64 {
    let runtime = Builder::new_current_thread().build().unwrap();
    let (tasks, sum) = (LocalSet::new(), Sum::default());
    let deliveries = records * receivers.len() as u64;

    for receiver in receivers {
        tasks.spawn_local(receive(receiver, sum.clone()));
    }

    repeat(deliveries, || {
        (0..records).for_each(|_| send(1));

        tasks.block_on(&runtime, async {
            while sum.0.get() < deliveries {
                yield_now().await;
            }
        });
        assert_eq!(sum.0.take(), deliveries);
    })
}

async fn receive_batches(mut consumer: Consumer<u64>, sum: Sum) {
    while let Ok(batch) = consumer.recv_async(1).await {
        batch.iter().for_each(|record| sum.add(*record));
        batch.ack().unwrap();
    }
}

async fn receive_stream(consumer: Consumer<u64>, sum: Sum) {
    let mut deliveries = consumer.into_stream();

    while let Some(delivery) = deliveries.next().await {
        let delivery = delivery.unwrap();
        sum.add(**delivery);
        delivery.ack().unwrap();
    }
}

async fn receive_calls(consumer: Consumer<u64>, sum: Sum) {
    let result = consumer.run(1, |record| {
        sum.add(*record);
        async { Ok(()) }
    });
    result.await.unwrap();
}

/// Delivers `records` at a time to `clients` groups with the settings of `config`.
fn through_topic<F: Future<Output = ()> + 'static>(
    (records, clients): (u64, u64),
    config: GroupConfig<u64>,
    receive: impl Fn(Consumer<u64>, Sum) -> F,
) -> f64 {
    let fixture = Fixture::new();
    let topic = fixture
        .broker
        .create_topic("topic", room_for(records))
        .unwrap();
    let consumers = (0..clients).map(|_| topic.consumer(config.clone()).unwrap());

    let send = |value| assert!(topic.try_publish(value).is_ok());
    deliver(records, send, consumers.collect(), receive)
}

fn lossy() -> GroupConfig<u64> {
    GroupConfig::latest().overflow(Overflow::DropOldest(LIMIT))
}

pub(crate) fn recv_async(records: u64) -> f64 {
    through_topic((records, 1), GroupConfig::latest(), receive_batches)
}

pub(crate) fn stream(records: u64) -> f64 {
    through_topic((records, 1), GroupConfig::latest(), receive_stream)
}

pub(crate) fn run(records: u64) -> f64 {
    through_topic((records, 1), GroupConfig::latest(), receive_calls)
}

/// Each of the calls yields once, so that all of them are in use.
pub(crate) fn concurrent_calls(calls: u64) -> f64 {
    let config = GroupConfig::latest()
        .order(DeliveryOrder::Shared)
        .max_in_flight(calls as usize);

    through_topic((4 * calls, 1), config, move |consumer, sum| async move {
        let result = consumer.run(calls as usize, |record| {
            let sum = sum.clone();
            async move {
                yield_now().await;
                sum.add(*record);
                Ok(())
            }
        });
        result.await.unwrap();
    })
}

pub(crate) fn sink(records: u64) -> f64 {
    let fixture = Fixture::new();
    let (topic, group) = fixture.group(room_for(records), GroupConfig::latest());
    let consumer = group.consumer("member").unwrap();
    let mut sink = topic.into_sink();

    // A sink may yield although it has room.
    let send = |value| while sink.feed(value).now_or_never().is_none() {};
    deliver(records, send, vec![consumer], receive_calls)
}

pub(crate) fn lossy_streams(clients: u64) -> f64 {
    through_topic((1, clients), lossy(), receive_stream)
}

pub(crate) fn lossy_receivers(clients: u64) -> f64 {
    through_topic((1, clients), lossy(), receive_batches)
}

pub(crate) fn streams_of_producer(clients: u64) -> f64 {
    let fixture = Fixture::new();
    let created = fixture
        .broker
        .create_single_producer("topic", TopicConfig::new());
    let (topic, mut producer) = created.unwrap();
    let consumers = (0..clients).map(|_| topic.consumer(GroupConfig::latest()).unwrap());

    let send = |value| assert!(producer.try_publish(value).is_ok());
    deliver(1, send, consumers.collect(), receive_stream)
}

pub(crate) fn mpsc(records: u64) -> f64 {
    let (sender, receiver) = mpsc::channel(records as usize);

    let send = |value| sender.try_send(value).unwrap();
    deliver(
        records,
        send,
        vec![receiver],
        |mut receiver, sum| async move {
            while let Some(value) = receiver.recv().await {
                sum.add(value);
            }
        },
    )
}

pub(crate) fn concurrent_mpsc(calls: u64) -> f64 {
    let (sender, receiver) = mpsc::channel(4 * calls as usize);

    let send = |value| sender.try_send(value).unwrap();
    deliver(
        4 * calls,
        send,
        vec![receiver],
        |mut receiver, sum| async move {
            let values = futures_util::stream::poll_fn(|cx| receiver.poll_recv(cx));
            let call = async |value| {
                yield_now().await;
                sum.add(value);
            };
            values.for_each_concurrent(calls as usize, call).await;
        },
    )
}

pub(crate) fn broadcast(clients: u64) -> f64 {
    let sender = broadcast::Sender::new(LIMIT);
    let receivers = (0..clients).map(|_| sender.subscribe()).collect();

    let send = |value| assert!(sender.send(value).is_ok());
    deliver(1, send, receivers, |mut receiver, sum| async move {
        while let Ok(value) = receiver.recv().await {
            sum.add(value);
        }
    })
}
