//! Many tokio tasks on one thread that each receive every record, as the clients of a server do.
//!
//! The tasks keep up: a record is sent when all of them have received the one before, so each task
//! is woken for each record.

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;

use futures_util::StreamExt;
use ringlog::{Broker, GroupConfig, Overflow, TopicConfig};
use ringlog_benches::{Payload, Verifier, payload, verify};
use tokio::sync::{Notify, broadcast};

use crate::runner::harness::{Sample, Setup, Stopwatch};
use crate::tasks::{self, Budget, Scheduler, Tasks};

/// How ringlog limits the records that wait for a client to the setup's capacity.
#[derive(Clone, Copy)]
pub(crate) enum Limit {
    /// Each group has `Overflow::DropOldest`, and the topic has its default settings.
    DropOldest,
    /// The topic has that capacity and `overwrite_oldest`.
    OverwriteOldest,
}

/// A group and a stream for each client.
pub(crate) fn ringlog(setup: &Setup, limit: Limit) -> Sample {
    let topic_config = match limit {
        Limit::DropOldest => TopicConfig::new(),
        Limit::OverwriteOldest => TopicConfig::new()
            .capacity(setup.capacity)
            .overwrite_oldest(),
    };
    let group_config = || match limit {
        Limit::DropOldest => GroupConfig::latest().overflow(Overflow::DropOldest(setup.capacity)),
        Limit::OverwriteOldest => GroupConfig::latest(),
    };

    let broker = Broker::new();
    let topic = broker
        .create_topic::<Payload>("topic", topic_config)
        .unwrap();
    let progress = Progress::new(setup);

    let clients = Vec::from_iter((0..progress.clients).map(|_| {
        let mut deliveries = topic.consumer(group_config()).unwrap().into_stream();
        let progress = progress.clone();

        async move {
            let mut verifier = Verifier::new(1);
            while let Some(delivery) = deliveries.next().await {
                let delivery = delivery.unwrap();
                verifier.check(&delivery);
                delivery.ack().unwrap();
                progress.count_delivery();
            }
            verifier
        }
    }));

    let records = setup.records;
    let sender = async move {
        let send = |value| assert!(topic.try_publish(value).is_ok());
        let sample = progress.send_all(records, send).await;

        tasks::close(broker).await;
        sample
    };
    run(setup, Budget::Default, sender, clients)
}

/// A receiver of one broadcast channel for each client.
pub(crate) fn broadcast(setup: &Setup, budget: Budget) -> Sample {
    let channel = broadcast::Sender::<Payload>::new(setup.capacity);
    let progress = Progress::new(setup);

    let clients = Vec::from_iter((0..progress.clients).map(|_| {
        let mut receiver = channel.subscribe();
        let progress = progress.clone();

        async move {
            let mut verifier = Verifier::new(1);
            while let Ok(value) = receiver.recv().await {
                verifier.check(&value);
                progress.count_delivery();
            }
            verifier
        }
    }));

    let records = setup.records;
    let sender = async move {
        let send = move |value| assert!(channel.send(value).is_ok());
        progress.send_all(records, send).await
    };
    run(setup, budget, sender, clients)
}

/// Returns the sender's measurement, after checking that each client has received every record.
fn run(
    setup: &Setup,
    budget: Budget,
    sender: impl Future<Output = Sample> + Send + 'static,
    clients: Vec<impl Future<Output = Verifier> + Send + 'static>,
) -> Sample {
    let (sample, received) = Tasks::new(Scheduler::CurrentThread, budget).join(sender, clients);

    for client in received.chunks(1) {
        verify(client, setup.records, 0);
    }
    sample
}

/// Tells the sender when all clients have received its last record.
struct Progress {
    clients: usize,
    /// The number of clients that have not received the last record.
    remaining: AtomicUsize,
    delivered: Notify,
}

impl Progress {
    fn new(setup: &Setup) -> Arc<Self> {
        Arc::new(Self {
            clients: setup.receivers.count(),
            remaining: AtomicUsize::new(0),
            delivered: Notify::new(),
        })
    }

    fn count_delivery(&self) {
        if self.remaining.fetch_sub(1, Relaxed) == 1 {
            self.delivered.notify_one();
        }
    }

    /// Sends the records one at a time, and returns the time for each delivery to one client.
    async fn send_all(&self, records: u64, send: impl Fn(Payload)) -> Sample {
        // The first records include starting the tasks, and are not measured.
        let warm_up = records.div_ceil(20);
        let mut stopwatch = Stopwatch::start();

        for n in 0..records {
            if n == warm_up {
                stopwatch = Stopwatch::start();
            }

            self.remaining.store(self.clients, Relaxed);
            send(payload(n));
            self.delivered.notified().await;
        }

        stopwatch.stop((records - warm_up) * self.clients as u64)
    }
}
