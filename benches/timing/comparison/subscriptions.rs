//! Many subscriptions on two threads. One thread sends a burst to each subscription in turn.

use std::cell::RefCell;
use std::ops::Range;
use std::sync::mpsc;

use ringlog::config::BrokerConfig;
use ringlog::executor::Pool;
use ringlog::{Broker, TopicConfig};
use ringlog_benches::{Payload, Verifier, WATCHDOG, payload, verify};

use crate::runner::harness::{Sample, Setup, Stopwatch};

const THREADS: usize = 2;
/// The records that each subscription receives before the measurement, and again during it.
pub(crate) const RECORDS_EACH: u64 = 192;

/// A subscription's state. It reports what it has received after each phase.
struct Subscriber(Verifier, mpsc::Sender<Verifier>);

impl Subscriber {
    #[inline]
    fn handle(&mut self, value: &Payload) {
        self.0.check(value);
        if self.0.count().is_multiple_of(RECORDS_EACH) {
            self.1.send(self.0.clone()).unwrap();
        }
    }
}

/// `subscribe` starts a subscription and returns the function that sends a burst to it.
fn run<S: FnMut(Range<u64>)>(
    setup: &Setup,
    mut subscribe: impl FnMut(u64, Subscriber) -> S,
) -> Sample {
    let (count, (report, reports)) = (setup.records.div_ceil(RECORDS_EACH), mpsc::channel());
    let new_subscriber = || Subscriber(Verifier::new(1), report.clone());
    let mut senders = Vec::from_iter((0..count).map(|index| subscribe(index, new_subscriber())));
    let mut phase = |end| {
        let stopwatch = Stopwatch::start();
        for first in (end - RECORDS_EACH..end).step_by(setup.batch as usize) {
            senders
                .iter_mut()
                .for_each(|send| send(first..first + setup.batch));
        }
        let received = Vec::from_iter((0..count).map(|_| reports.recv_timeout(WATCHDOG).unwrap()));
        let sample = stopwatch.stop(count * RECORDS_EACH);
        received
            .chunks(1)
            .for_each(|subscriber| verify(subscriber, end, 0));
        sample
    };
    // The first phase allocates the queues' memory.
    phase(RECORDS_EACH);
    phase(2 * RECORDS_EACH)
}

/// A topic and a handler for each subscription, on a pool.
pub(crate) fn ringlog(setup: &Setup, uses_publish_batch: bool) -> Sample {
    let batch = &RefCell::new(Vec::new());
    let broker = Broker::with_config(BrokerConfig::new().executor(Pool::new(THREADS).unwrap()));
    run(setup, |index, mut subscriber| {
        let config = TopicConfig::new()
            .capacity(setup.capacity)
            .block_when_full(WATCHDOG);
        let topic = broker.create_topic(&index.to_string(), config).unwrap();
        let subscription = topic.subscribe(move |record| {
            subscriber.handle(&record);
            Ok(())
        });
        subscription.unwrap();
        move |burst: Range<u64>| {
            if uses_publish_batch {
                batch.borrow_mut().extend(burst.map(payload));
                topic.publish_batch(&mut batch.borrow_mut()).unwrap();
            } else {
                burst.for_each(|n| assert!(topic.publish(payload(n)).is_ok()));
            }
        }
    })
}

/// A bounded channel and a task for each subscription.
pub(crate) fn tokio(setup: &Setup) -> Sample {
    use tokio::sync::mpsc;

    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(THREADS)
        .build();
    let runtime = runtime.unwrap();
    run(setup, |_, mut subscriber| {
        let (sender, mut receiver) = mpsc::channel(setup.capacity);
        runtime.spawn(async move {
            while let Some(value) = receiver.recv().await {
                subscriber.handle(&value);
            }
        });
        move |burst: Range<u64>| {
            for value in burst.map(payload) {
                if sender.try_send(value).is_err() {
                    sender.blocking_send(value).unwrap();
                }
            }
        }
    })
}
