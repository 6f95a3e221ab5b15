//! Timing, and the topics and members that several scenarios use.

use std::ops::Range;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::executor::{Step, Task};
use ringlog::time::{Clock, Timestamp};
use ringlog::{Broker, Consumer, Group, GroupConfig, Topic, TopicConfig};

/// How long [`repeat`] measures.
const DURATION: Duration = Duration::from_millis(5);
pub(crate) const HOUR: Duration = Duration::from_secs(3600);

/// Returns the nanoseconds that `run` takes for each of its `items`.
pub(crate) fn once(items: u64, run: impl FnOnce()) -> f64 {
    let start = Instant::now();
    run();

    start.elapsed().as_nanos() as f64 / items as f64
}

/// Does what [`once`] does for many calls of `run`, after some that warm up the caches.
pub(crate) fn repeat(items: u64, mut run: impl FnMut()) -> f64 {
    // These start tasks and allocate, so they say nothing about how many calls fit.
    run();
    run();

    let start = Instant::now();
    let mut calls = 0;
    while start.elapsed() < DURATION {
        run();
        calls += 1;
    }

    once(calls * items, || (0..calls).for_each(|_| run()))
}

/// A broker that is closed at the end of a scenario, whatever its groups have left.
pub(crate) struct Fixture {
    pub(crate) broker: Broker,
}

impl Fixture {
    pub(crate) fn new() -> Self {
        Self {
            broker: Broker::new(),
        }
    }

    pub(crate) fn with_clock(clock: impl Clock) -> Self {
        let broker = Broker::with_config(BrokerConfig::new().clock(clock));
        Self { broker }
    }

    /// Creates a topic with one group.
    pub(crate) fn group<T: Send + Sync + 'static>(
        &self,
        topic: TopicConfig<T>,
        group: GroupConfig<T>,
    ) -> (Topic<T>, Group<T>) {
        let topic = self.broker.create_topic("topic", topic).unwrap();
        let group = topic.group("group", group).unwrap();

        (topic, group)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        let _ = self.broker.close_timeout(Duration::ZERO);
    }
}

/// The settings of a topic that has room for `records`, and otherwise its default capacity.
pub(crate) fn room_for(records: u64) -> TopicConfig<u64> {
    TopicConfig::new().capacity(records.max(8192) as usize)
}

pub(crate) fn publish(topic: &Topic<u64>, values: Range<u64>) {
    for value in values {
        topic.publish(value).unwrap();
    }
}

/// Receives and acknowledges one record.
#[inline]
pub(crate) fn take(consumer: &mut Consumer<u64>) -> u64 {
    let batch = consumer.try_recv(1).unwrap();
    let value = *batch.iter().next().unwrap();

    batch.ack().unwrap();
    value
}

/// A per-record handler that adds up its records, and runs on the benchmark's thread.
pub(crate) struct Adder {
    task: Task,
    sum: Arc<AtomicU64>,
}

impl Adder {
    pub(crate) fn new(group: &Group<u64>) -> Self {
        let (executor, tasks) = mpsc::channel();
        let sum = Arc::new(AtomicU64::new(0));

        let own_sum = sum.clone();
        let member = MemberConfig::new("member").executor(executor);
        let subscription = group.subscribe(member, move |record| {
            own_sum.store(own_sum.load(Relaxed) + *record, Relaxed);
            Ok(())
        });
        subscription.unwrap();

        let task = tasks.recv().unwrap();
        Self { task, sum }
    }

    /// Handles all waiting records, and returns their sum.
    pub(crate) fn run(&mut self) -> u64 {
        while self.task.poll(None) == Step::Progress {}

        self.sum.swap(0, Relaxed)
    }
}

/// A clock that only the scenario advances. It wakes no timer, so each receive notices the time.
#[derive(Clone, Default)]
pub(crate) struct SilentClock(Arc<AtomicU64>);

impl SilentClock {
    pub(crate) fn advance(&self, duration: Duration) {
        self.0.fetch_add(duration.as_nanos() as u64, Relaxed);
    }
}

impl Clock for SilentClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_nanos(self.0.load(Relaxed))
    }
}

/// Returns numbers below `end`, of which no two in a row are near each other.
pub(crate) fn scattered(end: u64) -> impl FnMut() -> u64 {
    const PRIME: u64 = 7919;

    let mut last = 0;
    move || {
        last = (last + PRIME) % end;
        last
    }
}
