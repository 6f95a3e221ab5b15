//! Many tokio tasks that wait for capacity or for a record.

use std::borrow::Borrow;
use std::future::ready;
use std::sync::{Arc, Mutex};

use ringlog::{Broker, Consumer, GroupConfig, Topic, TopicConfig};
use ringlog_benches::{Payload, Verifier, WATCHDOG, payload, payloads, verify};
use tokio::sync::{Notify, mpsc};
use tokio::task::{self, JoinSet, coop};

use crate::runner::handlers::work;
use crate::runner::harness::{Sample, Setup, Stopwatch};
use crate::tasks::{self, Budget, Scheduler, Tasks};

/// The form in which a queue holds a payload: as it is, or in a box.
pub(crate) trait Held:
    From<Payload> + Borrow<Payload> + Clone + Send + Sync + 'static
{
}

impl Held for Payload {}
impl Held for Box<Payload> {}

/// The sending side of an async queue.
pub(crate) trait Sender: Clone + Send + Sync + 'static {
    /// Waits while the queue is full. Returns whether the queue has accepted the payload.
    fn send(&self, value: Payload) -> impl Future<Output = bool> + Send;
}

/// The receiving side of an async queue.
pub(crate) trait Receiver: Send + 'static {
    /// Waits for records, and passes at most `max` to `handler`. Returns `false` if the queue is
    /// closed instead.
    fn receive(
        &mut self,
        max: usize,
        handler: impl FnMut(&Payload) + Send,
    ) -> impl Future<Output = bool> + Send;
}

/// The ends of a queue.
pub(crate) struct Ends<S, R> {
    sender: S,
    receivers: Vec<R>,
    /// A channel closes with its last sender, but a topic only with its broker.
    broker: Option<Broker>,
    budget: Budget,
}

/// Every record goes to the first partition, so any others are idle.
pub(crate) fn ringlog(setup: &Setup) -> Ends<impl Sender + use<>, impl Receiver + use<>> {
    let (broker, topic, consumers) = tasks::open(setup);
    Ends {
        sender: topic,
        receivers: consumers,
        broker: Some(broker),
        budget: Budget::Default,
    }
}

/// A topic with one partition and one consumer.
pub(crate) fn ringlog_of<H: Held>(setup: &Setup) -> Ends<Topic<H>, Consumer<H>> {
    let broker = Broker::new();
    let config = TopicConfig::new()
        .capacity(setup.capacity)
        .block_when_full(WATCHDOG);
    let topic = broker.create_topic("topic", config).unwrap();
    let group = topic.group("group", GroupConfig::earliest()).unwrap();

    Ends {
        sender: topic,
        receivers: vec![group.consumer("member").unwrap()],
        broker: Some(broker),
        budget: Budget::Default,
    }
}

impl<H: Held> Sender for Topic<H> {
    async fn send(&self, value: Payload) -> bool {
        self.publish_to_async(0, value.into()).await.is_ok()
    }
}

impl<H: Held> Receiver for Consumer<H> {
    async fn receive(&mut self, max: usize, mut handler: impl FnMut(&Payload) + Send) -> bool {
        let Ok(batch) = self.recv_async(max).await else {
            return false;
        };

        for record in batch.iter() {
            handler(H::borrow(&record));
        }
        batch.ack().unwrap();
        true
    }
}

pub(crate) fn mpsc<H: Held>(
    setup: &Setup,
    budget: Budget,
) -> Ends<impl Sender + use<H>, impl Receiver + use<H>> {
    let (sender, receiver) = mpsc::channel::<H>(setup.capacity);
    let receiver = Buffered {
        receiver,
        buffer: Vec::with_capacity(setup.capacity),
    };
    Ends {
        sender,
        receivers: vec![receiver],
        broker: None,
        budget,
    }
}

impl<H: Held> Sender for mpsc::Sender<H> {
    async fn send(&self, value: Payload) -> bool {
        Self::send(self, value.into()).await.is_ok()
    }
}

struct Buffered<H> {
    receiver: mpsc::Receiver<H>,
    buffer: Vec<H>,
}

impl<H: Held> Receiver for Buffered<H> {
    async fn receive(&mut self, max: usize, mut handler: impl FnMut(&Payload) + Send) -> bool {
        let count = self.receiver.recv_many(&mut self.buffer, max).await;
        for value in self.buffer.drain(..) {
            handler(H::borrow(&value));
        }
        count > 0
    }
}

pub(crate) fn flume(setup: &Setup) -> Ends<impl Sender + use<>, impl Receiver + use<>> {
    let (sender, receiver) = flume::bounded::<Payload>(setup.capacity);
    Ends {
        sender,
        receivers: vec![receiver; setup.receivers.count()],
        broker: None,
        budget: Budget::Default,
    }
}

impl Sender for flume::Sender<Payload> {
    async fn send(&self, value: Payload) -> bool {
        self.send_async(value).await.is_ok()
    }
}

impl Receiver for flume::Receiver<Payload> {
    async fn receive(&mut self, _: usize, mut handler: impl FnMut(&Payload) + Send) -> bool {
        let Ok(value) = self.recv_async().await else {
            return false;
        };

        handler(&value);
        true
    }
}

impl<S: Sender, R: Receiver> Ends<S, R> {
    /// Many tasks send as fast as they can, to one receiver that works on each record and takes at
    /// most `max` at a time.
    pub(crate) fn many_senders(mut self, setup: &Setup, max: usize) -> Sample {
        let senders = setup.senders as u64;
        let records = setup.records;

        let mut receiver = self.receivers.remove(0);
        let receive = async move {
            let mut verifier = Verifier::new(1);
            let mut next = Vec::from_iter(0..senders);
            let mut handler = |value: &Payload| {
                let next = &mut next[(value.sequence % senders) as usize];
                verifier.check_with_order(value, value.sequence == *next);
                *next += senders;
                work();
            };
            while receiver.receive(max, &mut handler).await {}
            verifier
        };

        let sender = self.sender;
        let send = async move {
            let mut running = JoinSet::new();
            for index in 0..senders {
                let sender = sender.clone();
                spawn(&mut running, self.budget, async move {
                    for value in payloads(index, senders, records) {
                        assert!(sender.send(value).await);
                    }
                });
            }
            running.join_all().await;

            if let Some(broker) = self.broker {
                tasks::close(broker).await;
            }
        };

        Tasks::new(Scheduler::MultiThread, self.budget).run(setup, send, vec![receive])
    }

    /// Many tasks wait to send to a full queue, whose receiver takes one record at a time.
    ///
    /// The tasks send without end, so that their number stays the same. They share a thread, so the
    /// order in which their sends complete is the order of the queue.
    pub(crate) fn blocked_senders(mut self, setup: &Setup) -> Sample {
        let senders = setup.senders as u64;
        let records = setup.records as usize;
        let mut receiver = self.receivers.remove(0);

        let run = async move {
            let accepted = Arc::new(Mutex::new(Vec::with_capacity(2 * records)));
            let mut running = JoinSet::new();
            for index in 0..senders {
                let sender = self.sender.clone();
                let accepted = accepted.clone();
                spawn(&mut running, self.budget, async move {
                    for value in payloads(index, senders, u64::MAX) {
                        assert!(sender.send(value).await);
                        accepted.lock().unwrap().push(value);
                    }
                });
            }

            // This scheduler polls new tasks in order, so all others are waiting when this one ends.
            task::spawn(ready(())).await.unwrap();

            let mut received = Vec::with_capacity(records);
            let stopwatch = Stopwatch::start();
            for _ in 0..records {
                assert!(receiver.receive(1, |value| received.push(*value)).await);
            }
            let sample = stopwatch.stop(records as u64);

            assert!(running.try_join_next().is_none(), "a sender has failed");
            running.shutdown().await;
            assert_eq!(received, accepted.lock().unwrap()[..records]);
            close_and_drain(self.broker, &mut receiver).await;
            sample
        };

        Tasks::new(Scheduler::CurrentThread, self.budget).block_on(run)
    }

    /// Tasks send without end to a queue that stays full, because its receiver lets them run after each
    /// record. With a single slot, it does that by waiting for the next record.
    pub(crate) fn under_backpressure(mut self, setup: &Setup, scheduler: Scheduler) -> Sample {
        let senders = setup.senders as u64;
        let records = setup.records;
        let warm_up = setup.capacity as u64 + senders;
        let must_yield = setup.capacity > 1;
        let mut receiver = self.receivers.remove(0);

        let run = async move {
            let mut running = JoinSet::new();
            for index in 0..senders {
                let sender = self.sender.clone();
                spawn(&mut running, self.budget, async move {
                    for value in payloads(index, senders, u64::MAX) {
                        assert!(sender.send(value).await);
                    }
                });
            }

            let mut next = Vec::from_iter(0..senders);
            let mut check = |value: &Payload| {
                let next = &mut next[(value.sequence % senders) as usize];
                assert_eq!(*value, payload(*next));
                *next += senders;
            };

            let mut stopwatch = Stopwatch::start();
            for n in 0..warm_up + records {
                if n == warm_up {
                    stopwatch = Stopwatch::start();
                }
                assert!(receiver.receive(1, &mut check).await);

                if must_yield {
                    task::yield_now().await;
                }
            }
            let sample = stopwatch.stop(records);

            assert!(running.try_join_next().is_none(), "a sender has failed");
            running.shutdown().await;
            close_and_drain(self.broker, &mut receiver).await;
            sample
        };

        Tasks::new(scheduler, self.budget).block_on(run)
    }

    /// Sends each record when the one before has been handled, so that all receivers are idle.
    pub(crate) fn one_at_a_time(self, setup: &Setup) -> Sample {
        let records = setup.records;
        let handled = Arc::new(Notify::new());

        let receivers = Vec::from_iter(self.receivers.into_iter().map(|mut receiver| {
            let handled = handled.clone();
            async move {
                let mut verifier = Verifier::new(1);
                while receiver.receive(1, |value| verifier.check(value)).await {
                    handled.notify_one();
                }
                verifier
            }
        }));

        // Starting and closing take longer with more receivers or partitions, and are not measured.
        let warm_up = records.div_ceil(20);
        let sender = self.sender;
        let send = async move {
            let mut stopwatch = Stopwatch::start();
            for n in 0..records {
                if n == warm_up {
                    stopwatch = Stopwatch::start();
                }
                assert!(sender.send(payload(n)).await);
                handled.notified().await;
            }
            let sample = stopwatch.stop(records - warm_up);

            if let Some(broker) = self.broker {
                tasks::close(broker).await;
            }
            sample
        };

        let (sample, received) =
            Tasks::new(Scheduler::CurrentThread, self.budget).join(send, receivers);
        verify(&received, records, 0);
        sample
    }
}

/// Closes the broker if there is one. That waits for the records that are left in the queue.
async fn close_and_drain(broker: Option<Broker>, receiver: &mut impl Receiver) {
    let Some(broker) = broker else { return };

    let closing = task::spawn(tasks::close(broker));
    while receiver.receive(1, |_| {}).await {}
    closing.await.unwrap();
}

fn spawn(set: &mut JoinSet<()>, budget: Budget, task: impl Future<Output = ()> + Send + 'static) {
    match budget {
        Budget::Default => set.spawn(task),
        Budget::Unconstrained => set.spawn(coop::unconstrained(task)),
    };
}
