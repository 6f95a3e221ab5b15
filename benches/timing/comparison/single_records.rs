//! A tokio task takes single records from another, with the settings that real queues have.

use std::borrow::Borrow;
use std::future::poll_fn;
use std::task::Poll;
use std::time::Duration;

use futures_util::StreamExt;
use ringlog::{Broker, Consumer, DeliveryOrder, Failure, GroupConfig, TopicConfig};
use ringlog_benches::{Payload, Verifier, WATCHDOG, payload};
use tokio::sync::mpsc;

use crate::runner::harness::{Sample, Setup};
use crate::tasks::{Budget, BusyCalls, Scheduler, Tasks};

/// Neither a lease nor a backoff of this length ends during a run.
const LONG: Duration = Duration::from_secs(3600);

/// A [`Payload`], or a box with one.
pub(crate) trait Value:
    From<Payload> + Borrow<Payload> + Clone + Send + Sync + 'static
{
}

impl Value for Payload {}
impl Value for Box<Payload> {}

#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) receiver: Receiver,
    pub(crate) settings: Settings,
    /// Whether the sender yields after each record, so that no backlog forms.
    pub(crate) keeps_up: bool,
    pub(crate) scheduler: Scheduler,
}

#[derive(Clone, Copy)]
pub(crate) enum Receiver {
    /// `run` against `for_each_concurrent`, with this many [`BusyCalls`].
    Calls(usize),
    /// A stream against `recv`.
    Stream,
    /// `recv_async(1)` against `recv`.
    Loop,
}

/// The settings of ringlog's group. The channel has none of them.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Settings {
    PartitionOrder,
    SharedOrder,
    Lease,
    /// One record has failed, and waits for its retry.
    WaitingRetry,
    /// Each record has a different key.
    KeyOrder,
    /// Another task first acknowledges each record, in batches.
    AfterStage,
}

pub(crate) fn ringlog<T: Value>(setup: &Setup, case: Case) -> Sample {
    let mut topic_config = TopicConfig::<T>::new()
        .capacity(setup.capacity)
        .block_when_full(WATCHDOG);
    if case.settings == Settings::KeyOrder {
        topic_config = topic_config.key(|value: &T| &value.borrow().sequence);
    }

    let shared = GroupConfig::earliest().order(DeliveryOrder::Shared);
    let group_config = match case.settings {
        Settings::PartitionOrder => GroupConfig::earliest(),
        Settings::SharedOrder | Settings::WaitingRetry => shared,
        Settings::Lease => shared.lease(LONG),
        Settings::KeyOrder => GroupConfig::earliest().order(DeliveryOrder::Key),
        Settings::AfterStage => shared.after(["stage"]),
    };

    let broker = Broker::new();
    let topic = broker.create_topic("topic", topic_config).unwrap();
    let stage = (case.settings == Settings::AfterStage).then(|| {
        let stage = topic.group("stage", GroupConfig::earliest()).unwrap();
        stage.consumer("member").unwrap()
    });

    let group = topic.group("group", group_config).unwrap();
    let mut consumer = group.consumer("member").unwrap();

    if case.settings == Settings::WaitingRetry {
        assert!(topic.publish(payload(0).into()).is_ok());

        let failure = Failure::retry_after(LONG, "not yet");
        consumer.try_recv(1).unwrap().nack(failure).unwrap();
    }

    let records = setup.records;
    let sender = async move {
        tokio::spawn(pass_on(stage));

        for n in 0..records {
            assert!(topic.publish_async(payload(n).into()).await.is_ok());
            case.pace().await;
        }

        // A waiting retry would keep the consumer from ending, so that one is cut off by a deletion.
        topic.finish();
        if case.settings == Settings::WaitingRetry {
            while group.stats().counters.acked < records {
                tokio::task::yield_now().await;
            }
            group.delete_async().await.unwrap();
        }
    };

    let receiver = receive(consumer, case.receiver, records);
    Tasks::new(case.scheduler, Budget::Default).run(setup, sender, vec![receiver])
}

async fn pass_on<T: Value>(stage: Option<Consumer<T>>) {
    let Some(mut stage) = stage else { return };

    while let Ok(batch) = stage.recv_async(usize::MAX).await {
        batch.ack().unwrap();
    }
}

async fn receive<T: Value>(mut consumer: Consumer<T>, how: Receiver, records: u64) -> Verifier {
    let mut verifier = Verifier::new(1);

    match how {
        Receiver::Calls(concurrency) => {
            return BusyCalls::new(concurrency, records).run(consumer).await;
        }
        Receiver::Stream => {
            let mut deliveries = consumer.into_stream();
            while let Some(delivery) = deliveries.next().await {
                let delivery = delivery.unwrap();
                verifier.check(delivery.value().borrow());
                delivery.ack().unwrap();
            }
        }
        Receiver::Loop => {
            while let Ok(batch) = consumer.recv_async(1).await {
                for record in &batch {
                    verifier.check(record.value().borrow());
                }
                batch.ack().unwrap();
            }
        }
    }
    verifier
}

pub(crate) fn mpsc<T: Value>(setup: &Setup, case: Case, budget: Budget) -> Sample {
    let (sender, mut receiver) = mpsc::channel::<T>(setup.capacity);
    let records = setup.records;

    let sender = async move {
        for n in 0..records {
            assert!(sender.send(payload(n).into()).await.is_ok());
            case.pace().await;
        }
    };

    let receiver = async move {
        if let Receiver::Calls(concurrency) = case.receiver {
            let calls = BusyCalls::new(concurrency, records);
            return calls.for_each_concurrent(receiver).await;
        }

        let mut verifier = Verifier::new(1);
        while let Some(value) = receiver.recv().await {
            verifier.check(value.borrow());
        }
        verifier
    };

    Tasks::new(case.scheduler, budget).run(setup, sender, vec![receiver])
}

impl Case {
    /// Lets the receiver run, if it must keep up. Tokio's `yield_now` would also poll the runtime's driver.
    async fn pace(self) {
        let mut must_yield = self.keeps_up;

        poll_fn(|cx| {
            if !std::mem::take(&mut must_yield) {
                return Poll::Ready(());
            }

            cx.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }
}
