//! A broker with one topic, whose payloads check that they are dropped exactly once.
//!
//! The bookkeeping here uses the standard library's types. Loom does not see them, so they add no
//! synchronization to a model.

use std::sync::{Arc, Mutex, mpsc};
use std::task::Waker;
use std::time::Duration;
use std::{io, iter};

use ringlog::codec::{Codec, CodecError};
use ringlog::config::{BrokerConfig, RetentionPolicy, WaitStrategy};
use ringlog::durable::MemoryStore;
use ringlog::executor::{Executor, Step, Task};
use ringlog::time::{Clock, Timestamp};
use ringlog::{
    Batch, Broker, CloseError, CloseReport, Consumer, Group, GroupConfig, Position, Producer,
    PublishError, Record, RetryPolicy, StartAt, Topic, TopicConfig, preemption_point,
};

use crate::harness::Memory;

pub(crate) const LEASE: Duration = Duration::from_secs(10);

/// The id of the record that opens a single producer's fast path.
const EARLIER: u64 = 1000;
/// The id of every payload from a factory.
const BLANK: u64 = u64::MAX;

#[derive(Debug)]
pub(crate) struct Payload {
    id: u64,
    memory: Memory,
    live: Arc<Mutex<Vec<u64>>>,
}

impl Payload {
    fn new(id: u64, live: &Arc<Mutex<Vec<u64>>>) -> Self {
        live.lock().unwrap().push(id);
        Self {
            id,
            memory: Memory::default(),
            live: live.clone(),
        }
    }

    pub(crate) fn id(&self) -> u64 {
        self.memory.read();
        assert!(
            self.live.lock().unwrap().contains(&self.id),
            "read a dropped payload"
        );
        self.id
    }
}

impl Clone for Payload {
    fn clone(&self) -> Self {
        preemption_point();
        Self::new(self.id(), &self.live)
    }
}

impl Drop for Payload {
    fn drop(&mut self) {
        self.memory.write();
        let mut live = self.live.lock().unwrap();
        let index = live
            .iter()
            .position(|&id| id == self.id)
            .expect("dropped a payload twice");
        live.remove(index);
    }
}

/// The ids of the payloads that have not been dropped.
#[derive(Default)]
struct LivePayloads(Arc<Mutex<Vec<u64>>>);

impl Drop for LivePayloads {
    fn drop(&mut self) {
        assert_eq!(*self.0.lock().unwrap(), [0_u64; 0], "leaked payloads");
    }
}

struct PayloadCodec {
    live: Arc<Mutex<Vec<u64>>>,
    decoded: Arc<Mutex<Vec<u64>>>,
}

impl Codec<Payload> for PayloadCodec {
    fn name(&self) -> &str {
        "test"
    }

    fn encode(&self, payload: &Payload, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
        buffer.extend(payload.id().to_le_bytes());
        Ok(())
    }

    // The models look at the records that readers decode, so a publish must not add to those.
    fn verify(&self, _: &[u8]) -> Result<(), CodecError> {
        Ok(())
    }

    fn decode(&self, bytes: &[u8]) -> Result<Payload, CodecError> {
        let id = u64::from_le_bytes(bytes.try_into()?);
        self.decoded.lock().unwrap().push(id);
        Ok(Payload::new(id, &self.live))
    }
}

#[derive(Clone, Default)]
struct ModelClock {
    now: Arc<Mutex<Timestamp>>,
    sleeps: Arc<Mutex<usize>>,
}

impl Clock for ModelClock {
    fn now(&self) -> Timestamp {
        *self.now.lock().unwrap()
    }

    fn simulate_wait(&self, _: Timestamp, _: &mut u32) -> bool {
        *self.sleeps.lock().unwrap() += 1;
        false
    }

    fn wake_at(&self, _: Timestamp, _: &Waker) -> Option<Duration> {
        panic!("a model must not wait with a timeout, which would hide a lost wake-up");
    }
}

/// Passes tasks to the model, which runs them on its own actors.
struct ModelExecutor(mpsc::Sender<Task>);

impl Executor for ModelExecutor {
    fn spawn(&self, task: Task) -> io::Result<()> {
        self.0
            .send(task)
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Producers {
    Multi,
    Single,
    /// A single producer that reserves each slot, and fills it in place.
    Reserving,
}

/// Returns the settings of a topic whose publishers wait without a timeout, and which a group may
/// join after it has overwritten records.
pub(crate) fn capacity(capacity: usize) -> TopicConfig<Payload> {
    TopicConfig::new()
        .capacity(capacity)
        .block_when_full(Duration::MAX)
        .retention(RetentionPolicy::Recent)
}

/// Returns the settings of a group that retries at once, and reads the payload of a dead letter.
pub(crate) fn start_at(start: StartAt) -> GroupConfig<Payload> {
    let read = |payload: &Payload| {
        preemption_point();
        payload.id();
        None
    };
    GroupConfig::with_payload_copy(start, read).retry(RetryPolicy::immediate(5))
}

pub(crate) struct Fixture {
    pub(crate) topic: Topic<Payload>,
    producers: Producers,
    producer: Option<Mutex<Producer<Payload>>>,
    tasks: Mutex<mpsc::Receiver<Task>>,
    pub(crate) broker: Broker,
    clock: ModelClock,
    decoded: Arc<Mutex<Vec<u64>>>,
    /// Declared last, so that it is dropped after the topic.
    live: LivePayloads,
}

impl Fixture {
    pub(crate) fn new(config: TopicConfig<Payload>) -> Self {
        Self::with_producers(Producers::Multi, config)
    }

    pub(crate) fn with_producers(producers: Producers, config: TopicConfig<Payload>) -> Self {
        Self::with_store(producers, config, None)
    }

    /// Returns a fixture whose capacity lets a single producer use its fast path. That is 4, or
    /// `multi_capacity` with several producers.
    pub(crate) fn for_fast_path(producers: Producers, multi_capacity: usize) -> Self {
        let slots = match producers {
            Producers::Multi => multi_capacity,
            Producers::Single | Producers::Reserving => 4,
        };
        Self::with_producers(producers, capacity(slots))
    }

    /// Makes a single producer publish its next two records on its fast path. That takes one
    /// earlier record, which `consumers` acknowledge. With several producers this does nothing.
    ///
    /// Create all groups first, because a new one sends the next publish to the slow path.
    pub(crate) fn open_fast_path<const N: usize>(&self, consumers: [&mut Consumer<Payload>; N]) {
        if self.producers == Producers::Multi {
            return;
        }

        self.publish(EARLIER);
        for consumer in consumers {
            assert_eq!(consume_all(consumer), [EARLIER]);
        }
    }

    /// Returns a fixture whose topic is durable, its store, and its writer, which is idle. Drop the
    /// writer first, because the broker waits for it when it closes.
    ///
    /// A publish does not wait for the disk, so that a model can run the writer later.
    pub(crate) fn durable(
        producers: Producers,
        config: TopicConfig<Payload>,
    ) -> (Self, MemoryStore, Task) {
        let store = MemoryStore::default();
        let (fixture, writer) = Self::open(&store, producers, config);
        (fixture, store, writer)
    }

    /// Does what [`durable`](Self::durable) does, with a store that may already have contents.
    pub(crate) fn open(
        store: &MemoryStore,
        producers: Producers,
        config: TopicConfig<Payload>,
    ) -> (Self, Task) {
        Self::open_waiting(store, producers, config.manual_confirm())
    }

    /// Does what [`open`](Self::open) does, for a topic whose publishes wait for the disk.
    pub(crate) fn open_waiting(
        store: &MemoryStore,
        producers: Producers,
        config: TopicConfig<Payload>,
    ) -> (Self, Task) {
        let fixture = Self::with_store(producers, config, Some(store));
        let mut writer = fixture.take_task();
        run_until_idle(&mut writer);
        (fixture, writer)
    }

    fn with_store(
        producers: Producers,
        config: TopicConfig<Payload>,
        store: Option<&MemoryStore>,
    ) -> Self {
        let (clock, (sender, tasks)) = (ModelClock::default(), mpsc::channel());
        let (live, decoded) = (LivePayloads::default(), Arc::default());
        let broker = BrokerConfig::new()
            .clock(clock.clone())
            .executor(ModelExecutor(sender.clone()))
            .system_executor(ModelExecutor(sender))
            .wait_strategy(WaitStrategy::Park)
            .close_idle_timeout(Duration::ZERO);
        let (broker, config) = match store {
            None => (Broker::with_config(broker), config),
            Some(store) => {
                let storage = store.config().save_interval(Duration::ZERO);
                let codec = PayloadCodec {
                    live: live.0.clone(),
                    decoded: Arc::clone(&decoded),
                };
                (
                    Broker::open_with_config(storage, broker).unwrap(),
                    config.durable_with(codec),
                )
            }
        };
        let config = if producers == Producers::Reserving {
            let live = live.0.clone();
            config.factory(move || Payload::new(BLANK, &live))
        } else {
            config
        };
        let (topic, producer) = match producers {
            Producers::Multi => (broker.create_topic("topic", config).unwrap(), None),
            Producers::Single | Producers::Reserving => {
                let (topic, producer) = broker.create_single_producer("topic", config).unwrap();
                (topic, Some(Mutex::new(producer)))
            }
        };
        Self {
            topic,
            producers,
            producer,
            tasks: Mutex::new(tasks),
            broker,
            clock,
            decoded,
            live,
        }
    }

    pub(crate) fn payload(&self, id: u64) -> Payload {
        Payload::new(id, &self.live.0)
    }

    /// Returns the ids of the payloads that have been read from the store, in order.
    pub(crate) fn decoded(&self) -> Vec<u64> {
        self.decoded.lock().unwrap().clone()
    }

    /// Returns the ids of the payloads that have not been dropped.
    pub(crate) fn live(&self) -> Vec<u64> {
        self.live.0.lock().unwrap().clone()
    }

    /// Returns `true` if a payload has a live clone. The original must still be alive.
    pub(crate) fn is_cloned(&self, id: u64) -> bool {
        self.live().iter().filter(|&&live| live == id).count() > 1
    }

    pub(crate) fn publish_timeout(
        &self,
        id: u64,
        timeout: Duration,
    ) -> Result<u64, PublishError<Payload>> {
        let result = match &self.producer {
            None => self.topic.publish_timeout(self.payload(id), timeout),
            Some(producer) if self.producers == Producers::Reserving => {
                self.publish_in_place(&mut producer.lock().unwrap(), id, timeout)
            }
            Some(producer) => producer
                .lock()
                .unwrap()
                .publish_timeout(self.payload(id), timeout),
        };
        result.map(|position| position.offset)
    }

    /// Reserves a slot, fills it and publishes it. Any `timeout` but zero is unlimited.
    fn publish_in_place(
        &self,
        producer: &mut Producer<Payload>,
        id: u64,
        timeout: Duration,
    ) -> Result<Position, PublishError<Payload>> {
        let reserved = if timeout.is_zero() {
            producer.try_reserve()
        } else {
            producer.reserve()
        };
        let result = reserved.and_then(|mut slot| {
            *slot = self.payload(id);
            slot.publish()
        });

        result.map_err(|error| PublishError {
            value: self.payload(id),
            kind: error.kind,
        })
    }

    /// Publishes a record, waiting for capacity, and returns its offset.
    pub(crate) fn publish(&self, id: u64) -> u64 {
        self.publish_timeout(id, Duration::MAX).unwrap()
    }

    /// Publishes a record unless the topic is full or closed, and returns its offset.
    pub(crate) fn try_publish(&self, id: u64) -> Option<u64> {
        self.publish_timeout(id, Duration::ZERO).ok()
    }

    pub(crate) fn publish_batch(&self, ids: impl IntoIterator<Item = u64>) {
        let mut values = ids.into_iter().map(|id| self.payload(id)).collect();
        match &self.producer {
            None => self.topic.publish_batch(&mut values).unwrap(),
            Some(producer) => producer.lock().unwrap().publish_batch(&mut values).unwrap(),
        }
    }

    pub(crate) fn group(&self, name: &str) -> Group<Payload> {
        self.topic.group(name, start_at(StartAt::Earliest)).unwrap()
    }

    /// Creates a group with one consumer, which has entered the fast path.
    pub(crate) fn consumer(&self, name: &str) -> (Group<Payload>, Consumer<Payload>) {
        self.consumer_with(name, start_at(StartAt::Earliest))
    }

    pub(crate) fn consumer_with(
        &self,
        name: &str,
        config: GroupConfig<Payload>,
    ) -> (Group<Payload>, Consumer<Payload>) {
        let group = self.topic.group(name, config).unwrap();
        let mut consumer = group.consumer("first").unwrap();
        assert!(
            consumer.try_recv(1).is_err(),
            "create the consumer before publishing"
        );
        (group, consumer)
    }

    /// Returns the oldest task that the broker has spawned and the model has not taken yet.
    pub(crate) fn take_task(&self) -> Task {
        self.try_take_task().unwrap()
    }

    pub(crate) fn try_take_task(&self) -> Option<Task> {
        self.tasks.lock().unwrap().try_recv().ok()
    }

    /// Returns the producer of a single-producer topic. The fixture cannot publish afterwards.
    pub(crate) fn take_producer(&mut self) -> Producer<Payload> {
        self.producer.take().unwrap().into_inner().unwrap()
    }

    /// Makes the broker fail to spawn any further task, including its timer.
    pub(crate) fn refuse_tasks(&self) {
        *self.tasks.lock().unwrap() = mpsc::channel().1;
    }

    /// Returns how many times a thread has decided to sleep.
    pub(crate) fn sleeps(&self) -> usize {
        *self.clock.sleeps.lock().unwrap()
    }

    pub(crate) fn advance_clock(&self, by: Duration) {
        let mut now = self.clock.now.lock().unwrap();
        *now = now.saturating_add(by);
    }
}

/// The only member of a group: a per-record handler that reads ahead.
pub(crate) struct Handler {
    pub(crate) group: Group<Payload>,
    task: Task,
    handled: mpsc::Receiver<u64>,
}

impl Handler {
    pub(crate) fn new(fixture: &Fixture, config: GroupConfig<Payload>) -> Self {
        Self::with_call(fixture, config, |_| ())
    }

    /// `call` runs in each call of the handler, with the id of the record.
    pub(crate) fn with_call(
        fixture: &Fixture,
        config: GroupConfig<Payload>,
        call: impl Fn(u64) + Send + 'static,
    ) -> Self {
        let (sender, handled) = mpsc::channel();
        let handler = move |record: Record<'_, Payload>| {
            preemption_point();
            let id = record.value().id();
            call(id);
            Ok(sender.send(id)?)
        };

        let group = fixture.topic.group("group", config).unwrap();
        group.subscribe("handler", handler).unwrap();
        let mut task = fixture.take_task();
        run_until_idle(&mut task);

        Self {
            group,
            task,
            handled,
        }
    }

    /// Polls the task once, and returns the ids that it has handled. A poll acquires only once, so
    /// each id after the first is the result of an advance.
    pub(crate) fn poll(&mut self) -> Vec<u64> {
        self.task.poll(None);
        self.handled.try_iter().collect()
    }

    /// Polls the task until it has nothing to do, and returns the ids that it has handled.
    pub(crate) fn handle_all(&mut self) -> Vec<u64> {
        run_until_idle(&mut self.task);
        self.handled.try_iter().collect()
    }
}

/// Polls a task until it has nothing to do.
pub(crate) fn run_until_idle(task: &mut Task) {
    while task.poll(None) == Step::Progress {}
}

/// Returns the ids in a batch. Other threads can run while the records are borrowed.
pub(crate) fn ids(batch: &Batch<'_, Payload>) -> Vec<u64> {
    let records: Vec<_> = batch.iter().collect();
    preemption_point();
    records.iter().map(|record| record.value().id()).collect()
}

/// Reads and acknowledges a batch, and returns its ids.
pub(crate) fn consume(batch: Batch<'_, Payload>) -> Vec<u64> {
    let ids = ids(&batch);
    batch.ack().unwrap();
    ids
}

/// Consumes batches until none is available, and returns their ids.
pub(crate) fn consume_all(consumer: &mut Consumer<Payload>) -> Vec<u64> {
    iter::from_fn(|| consumer.try_recv(usize::MAX).ok().map(consume))
        .flatten()
        .collect()
}

/// Returns the report of a close, whether or not that was clean.
pub(crate) fn report_of(result: Result<CloseReport, CloseError>) -> CloseReport {
    result.unwrap_or_else(CloseError::into_report)
}
