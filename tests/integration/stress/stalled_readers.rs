//! Lossy readers that stall and leave while publishers lap them.
//!
//! Each reader is a thread that visits a group again and again. In a visit it joins the group with
//! one of the drivers, handles some records, sometimes stalls while it borrows them, and leaves.

use std::{mem, panic};

use ringlog::Overflow::{self, DropNewest, DropOldest};
use ringlog::stats::Counters;
use ringlog::{CancellationToken, Consumer, Error, Producer, Subscription};

use super::*;
use crate::support::tasks::yield_now;
use crate::support::wait_until;

/// The ring has at least eight pages of these payloads, and a publisher filters it in four steps.
const CAPACITY: usize = 512;
const PAYLOAD_BYTES: usize = 768;

/// The clock advances by one tick for each record, so a record expires after one and a half laps.
const TICK: Duration = Duration::from_millis(1);
const MAX_AGE: Duration = Duration::from_millis(CAPACITY as u64 * 3 / 2);

/// The most records that a reader receives at once, in the rounds that have batches.
const MAX_BATCH: usize = 200;

/// The groups that last for a whole round.
const READERS: [Reader; 8] = [
    Reader::new(DropOldest(8), None),
    Reader::new(DropOldest(300), None).shared(),
    Reader::new(DropOldest(200), Some(2)),
    Reader::new(DropOldest(16), Some(61)),
    Reader::new(DropNewest(8), None).shared(),
    Reader::new(DropNewest(300), None),
    Reader::new(DropNewest(200), Some(2)),
    Reader::new(DropNewest(16), Some(61)).shared(),
];

/// How records are lost, besides the overflow policies.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    /// The filters panic at some records, and `clone` panics at others.
    Panics,
    Expiry,
}

impl Fault {
    fn panics_in_filter(self, id: usize) -> bool {
        self == Self::Panics && id % 101 == 50
    }

    fn panics_in_clone(self, id: usize) -> bool {
        self == Self::Panics && id % 89 == 40
    }
}

struct Payload {
    tracked: Tracked,
    fault: Fault,
    /// A large payload makes the pages short, so that even a short round replaces many of them.
    _padding: [u8; PAYLOAD_BYTES],
}

impl Payload {
    fn new(tracked: Tracked, fault: Fault) -> Self {
        Self {
            tracked,
            fault,
            _padding: [0; PAYLOAD_BYTES],
        }
    }
}

impl Clone for Payload {
    fn clone(&self) -> Self {
        if self.fault.panics_in_clone(self.tracked.id()) {
            panic_silently();
        }
        Self::new(self.tracked.clone(), self.fault)
    }
}

/// Unwinds without calling the panic hook, which would print thousands of messages.
fn panic_silently() -> ! {
    panic::resume_unwind(Box::new("a deliberate panic"))
}

/// The settings of a lossy group.
#[derive(Clone, Copy, Debug)]
struct Reader {
    overflow: Overflow,
    /// The filter accepts the multiples of this number.
    filter: Option<usize>,
    order: DeliveryOrder,
}

impl Reader {
    const fn new(overflow: Overflow, filter: Option<usize>) -> Self {
        Self {
            overflow,
            filter,
            order: DeliveryOrder::Partition,
        }
    }

    const fn shared(mut self) -> Self {
        self.order = DeliveryOrder::Shared;
        self
    }

    fn accepts(self, id: usize) -> bool {
        self.filter.is_none_or(|divisor| id.is_multiple_of(divisor))
    }

    fn config(self) -> GroupConfig<Payload> {
        let config = GroupConfig::<Payload>::latest()
            .order(self.order)
            .overflow(self.overflow)
            .retry(RetryPolicy::immediate(2));
        if self.filter.is_none() {
            return config;
        }

        config.filter(move |payload| {
            let id = payload.tracked.id();
            if payload.fault.panics_in_filter(id) {
                panic_silently();
            }
            self.accepts(id)
        })
    }
}

/// How far the publishers are. It is relaxed, so that waiting for them hides no data race.
#[derive(Default)]
struct Progress {
    published: AtomicUsize,
    is_finished: AtomicBool,
}

impl Progress {
    /// Waits until `records` more records are published, or the topic has ended.
    fn stall(&self, records: usize) {
        let end = self.published.load(Relaxed) + records;

        while self.published.load(Relaxed) < end && !self.is_finished.load(Relaxed) {
            thread::yield_now();
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Received {
    offset: usize,
    id: usize,
    gap: u64,
}

impl Received {
    fn new(record: Record<'_, Payload>) -> Self {
        Self {
            offset: record.offset() as usize,
            id: record.tracked.id(),
            gap: record.gap(),
        }
    }
}

/// What a member does from joining a group until it leaves.
struct Visit {
    progress: Arc<Progress>,
    rng: fastrand::Rng,
    /// The member leaves after this many more records.
    remaining: usize,
    max_batch: usize,
    history: mpsc::Sender<Received>,
}

impl Visit {
    /// Handles a record, and returns `true` if the member should leave.
    fn handle(&mut self, record: Record<'_, Payload>) -> bool {
        let received = Received::new(record);
        self.history.send(received).unwrap();

        if self.rng.u8(..128) == 0 {
            self.progress.stall(self.rng.usize(..2 * CAPACITY));
            assert_eq!(Received::new(record), received, "the record has changed");
        }

        self.remaining = self.remaining.saturating_sub(1);
        self.remaining == 0
    }

    /// Runs the visit with a random driver, and returns the records that it has acknowledged.
    fn run(
        group: &Group<Payload>,
        round: &Round,
        rng: &mut fastrand::Rng,
        records: usize,
    ) -> Result<Vec<Received>, Error> {
        let (history, received) = mpsc::channel();
        let visit = Self {
            progress: round.progress.clone(),
            rng: rng.fork(),
            remaining: records,
            max_batch: round.max_batch,
            history,
        };

        match rng.u8(..4) {
            0 => visit.subscribe(group)?,
            1 => visit.for_each(group.consumer("blocking")?)?,
            2 => visit.run_async(group.consumer("async")?)?,
            _ => visit.hold_batches(group.consumer("batches")?)?,
        }

        // This ends when the visit is dropped, which a subscription does on its own thread.
        Ok(received.iter().collect())
    }

    fn subscribe(mut self, group: &Group<Payload>) -> TestResult {
        // The previous subscriber may still be leaving, because its handler is dropped first.
        let name = format!("subscriber-{}", self.rng.u64(..));

        let (sender, own_subscription) = mpsc::channel::<Subscription>();
        let subscription = group.subscribe(name, move |record| {
            if self.handle(record) {
                own_subscription.recv()?.stop();
            }
            Ok(())
        })?;

        // The handler is already dropped if it has reached the end of the topic.
        let _ = sender.send(subscription);
        Ok(())
    }

    fn for_each(mut self, consumer: Consumer<Payload>) -> TestResult {
        let token = CancellationToken::new();

        consumer
            .with_cancellation(token.clone())
            .for_each(|record| {
                if self.handle(record) {
                    token.cancel();
                }
                Ok(())
            })
    }

    fn run_async(mut self, consumer: Consumer<Payload>) -> TestResult {
        let token = CancellationToken::new();
        let consumer = consumer.with_cancellation(token.clone());

        futures::executor::block_on(consumer.run(1, |record| {
            if self.handle(record.as_record()) {
                token.cancel();
            }
            async move {
                // The call keeps its loan while it is suspended.
                yield_now().await;
                record.tracked.id();
                Ok(())
            }
        }))
    }

    fn hold_batches(mut self, mut consumer: Consumer<Payload>) -> TestResult {
        while self.remaining > 0 {
            let batch = match consumer.recv(self.rng.usize(1..=self.max_batch)) {
                Ok(batch) => batch,
                Err(RecvError::Closed) => break,
                Err(error) => panic!("{error}"),
            };
            for record in &batch {
                self.handle(record);
            }
            batch.ack()?;

            // A reader that stalls between two batches has unpinned its page.
            if self.rng.u8(..16) == 0 {
                self.progress.stall(self.rng.usize(..2 * CAPACITY));
            }
        }
        Ok(())
    }
}

/// Visits one group until it has settled every record.
fn keep_visiting(group: &Group<Payload>, round: &Round, seed: u64) -> Result<Vec<Received>, Error> {
    let progress = &round.progress;
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut history = Vec::new();

    while !progress.is_finished.load(Relaxed) {
        if rng.u8(..8) == 0 {
            progress.stall(rng.usize(..2 * CAPACITY));
        }
        let records = rng.usize(1..64);
        history.extend(Visit::run(group, round, &mut rng, records)?);
    }

    history.extend(Visit::run(group, round, &mut rng, usize::MAX)?);
    Ok(history)
}

/// Creates groups, and deletes each while publishers keep clones for it.
fn abandon_groups(topic: &Topic<Payload>, round: &Round, seed: u64) -> TestResult {
    let progress = &round.progress;
    let mut rng = fastrand::Rng::with_seed(seed);

    while !progress.is_finished.load(Relaxed) {
        let reader = READERS[rng.usize(..READERS.len())];
        let group = topic.group("abandoned", reader.config())?;

        progress.stall(rng.usize(..2 * CAPACITY));
        let records = rng.usize(1..8);
        Visit::run(&group, round, &mut rng, records)?;
        group.delete()?;
    }
    Ok(())
}

struct Round {
    fault: Fault,
    /// The most records that a reader receives at once.
    max_batch: usize,
    /// The ids of the records are the numbers below this one.
    total: usize,
    counts: LiveCounts,
    clock: ManualClock,
    threads: JoinableThreads,
    progress: Arc<Progress>,
}

impl Round {
    fn new(fault: Fault, max_batch: usize) -> Self {
        let total = 16 * records_per_producer();

        Self {
            fault,
            max_batch,
            total,
            counts: LiveCounts::new(total),
            clock: ManualClock::new(),
            threads: JoinableThreads::default(),
            progress: Arc::default(),
        }
    }

    fn broker_config(&self) -> BrokerConfig {
        BrokerConfig::new()
            .clock(self.clock.clone())
            .wait_strategy(WaitStrategy::Park)
            .executor(self.threads.clone())
    }

    fn run(
        self,
        broker: Broker,
        config: TopicConfig<Payload>,
        producers: Producers,
        is_durable: bool,
    ) -> TestResult {
        let mut config = config.capacity(CAPACITY).block_when_full(Duration::MAX);
        if self.fault == Fault::Expiry {
            config = config.max_age(MAX_AGE);
        }

        let (topic, producer) = match producers {
            Producers::Multi => (broker.create_topic("t", config)?, None),
            Producers::Single => {
                let (topic, producer) = broker.create_single_producer("t", config)?;
                (topic, Some(producer))
            }
        };
        self.read_and_check(&topic, producer)?;

        // The close reports the dead letters, which are already checked.
        assert!(broker.close_timeout(Duration::MAX).report().is_drained());
        self.threads.join();

        drop((broker, topic));

        // The storage thread of a durable topic can be the last to release the ring.
        if is_durable {
            wait_until(|| self.counts.unbalanced().is_empty());
        }
        self.counts.assert_all_dropped_once();
        Ok(())
    }

    fn read_and_check(
        &self,
        topic: &Topic<Payload>,
        producer: Option<Producer<Payload>>,
    ) -> TestResult {
        // A group without an overflow policy records the log, to which the others are compared.
        let witness = topic.consumer(GroupConfig::earliest())?;
        let mut log = vec![None; self.total];

        let mut groups = Vec::new();
        for (index, reader) in READERS.iter().enumerate() {
            groups.push(topic.group(&format!("reader-{index}"), reader.config())?);
        }

        // The schedule differs in each run, so a fixed seed would not make a failure repeatable.
        let mut rng = fastrand::Rng::new();

        let histories = thread::scope(|scope| {
            let witness = scope.spawn(|| {
                witness.for_each(|record| {
                    log[record.offset() as usize] = Some(record.tracked.id());
                    Ok(())
                })
            });
            let readers = Vec::from_iter(groups.iter().map(|group| {
                let seed = rng.u64(..);
                scope.spawn(move || keep_visiting(group, self, seed))
            }));
            let seed = rng.u64(..);
            let abandoning = scope.spawn(move || abandon_groups(topic, self, seed));

            self.publish_all(topic, producer);
            self.progress.is_finished.store(true, Relaxed);

            witness.join().unwrap()?;
            abandoning.join().unwrap()?;
            let histories = readers.into_iter().map(|reader| reader.join().unwrap());
            histories.collect::<Result<Vec<_>, Error>>()
        })?;

        for ((reader, group), history) in READERS.into_iter().zip(groups).zip(histories) {
            let counters = group.stats().counters;
            println!("{reader:?}: {counters:?}");

            self.check_order(reader, &history, &log);
            self.check_gaps(reader, &history, &log);
            self.check_counters(reader, &history, counters);

            if self.fault == Fault::None {
                let log = Vec::from_iter(log.iter().map(|id| id.expect("the witness loses none")));
                check_drops(reader, &history, &log);
            }
        }
        Ok(())
    }

    /// Publishes every record, with the producer or else with three threads, and ends the topic.
    fn publish_all(&self, topic: &Topic<Payload>, producer: Option<Producer<Payload>>) {
        if let Some(mut producer) = producer {
            return self.publish(0..self.total, |values| match values.len() {
                1 => assert!(producer.publish(values.remove(0)).is_ok()),
                _ => assert!(producer.publish_batch(values).is_ok()),
            });
        }

        let publish = |values: &mut Vec<Payload>| match values.len() {
            1 => assert!(topic.publish(values.remove(0)).is_ok()),
            _ => assert!(topic.publish_batch(values).is_ok()),
        };
        thread::scope(|scope| {
            for first in 0..3 {
                scope.spawn(move || self.publish((first..self.total).step_by(3), publish));
            }
        });
        topic.finish();
    }

    fn publish(
        &self,
        mut ids: impl Iterator<Item = usize>,
        mut publish: impl FnMut(&mut Vec<Payload>),
    ) {
        let mut rng = fastrand::Rng::new();

        loop {
            // A few batches are longer than a step.
            let len = match rng.u8(..) {
                0 => 150,
                1..32 => 5,
                _ => 1,
            };
            let values = ids.by_ref().take(len);
            let values = values.map(|id| Payload::new(self.counts.track(id), self.fault));
            let mut values = Vec::from_iter(values);

            let count = values.len();
            if count == 0 {
                return;
            }
            publish(&mut values);

            self.progress.published.fetch_add(count, Relaxed);
            if self.fault == Fault::Expiry {
                self.clock.advance(TICK * count as u32);
            }
            // A publisher would otherwise finish its lap before any reader runs.
            if rng.u8(..32) == 0 {
                thread::yield_now();
            }
        }
    }

    /// Checks that a group has received accepted records of the log, in order and at most once.
    fn check_order(&self, reader: Reader, history: &[Received], log: &[Option<usize>]) {
        let mut next = 0;

        for received in history {
            let Received { offset, id, .. } = *received;
            assert!(next <= offset, "{received:?} after {next}");
            next = offset + 1;

            // The witness misses the records that expire before it gets to them.
            assert!(log[offset].is_none_or(|seen| seen == id), "{received:?}");

            let has_failed = reader.filter.is_some() && self.fault.panics_in_filter(id);
            assert!(reader.accepts(id) && !has_failed, "{received:?}");
        }
    }

    /// Checks that each delivery reports the records that the group has lost since the previous one.
    fn check_gaps(&self, reader: Reader, history: &[Received], log: &[Option<usize>]) {
        // If a batch has expired records, the group takes it back. The rest of that batch reports the
        // gap that the batch had. The expired records can merge with a gap behind it, and the delivery
        // after both reports their sum.
        let may_be_late = self.fault == Fault::Expiry && self.max_batch > 1;

        let mut next = 0;
        let mut unreported = Unreported::default();

        for received in history {
            for &id in &log[next..received.offset] {
                unreported.add_missed(reader, self.fault, id);
            }
            next = received.offset + 1;

            if may_be_late && (received.gap == 0 || received.gap < unreported.min) {
                unreported.min -= received.gap;
                unreported.max -= received.gap;
                continue;
            }

            let Unreported { min, max } = mem::take(&mut unreported);
            assert!(
                (min..=max).contains(&received.gap),
                "{received:?} must have a gap of {min} to {max}"
            );
        }
    }

    /// Checks that a group has counted each record once, and for a cause that the round has.
    fn check_counters(&self, reader: Reader, history: &[Received], counters: Counters) {
        let lost = counters.dropped + counters.expired;
        let settled = counters.acked + counters.filtered + counters.dead_lettered + lost;
        assert_eq!(settled, self.total as u64);
        assert_eq!(counters.acked, history.len() as u64);

        let gaps: u64 = history.iter().map(|received| received.gap).sum();
        assert!(gaps <= lost, "the gaps add up to {gaps}");

        assert!(counters.dead_lettered == 0 || self.fault == Fault::Panics);
        assert!(counters.expired == 0 || self.fault == Fault::Expiry);

        // A record can expire before the filter sees it.
        let is_rejected = |&id: &usize| !reader.accepts(id) && !self.fault.panics_in_filter(id);
        let rejected = (0..self.total).filter(is_rejected).count() as u64;
        assert!((counters.filtered..=counters.filtered + counters.expired).contains(&rejected));
    }
}

/// The bounds of the next gap. They differ only if the test cannot tell why a group missed a record.
#[derive(Default)]
struct Unreported {
    min: u64,
    max: u64,
}

impl Unreported {
    /// Adds a record that `reader` has not received. `id` is `None` if the witness has missed it too.
    fn add_missed(&mut self, reader: Reader, fault: Fault, id: Option<usize>) {
        let has_filter = reader.filter.is_some();

        match id {
            // The record is a dead letter, unless it was dropped first.
            Some(id) if has_filter && fault.panics_in_filter(id) => self.max += 1,

            // The record is filtered, unless it expired first.
            Some(id) if !reader.accepts(id) => self.max += u64::from(fault == Fault::Expiry),
            None if has_filter => self.max += 1,

            _ => {
                self.min += 1;
                self.max += 1;
            }
        }
    }
}

/// Checks the drops of a group that has lost records only to its overflow policy.
fn check_drops(reader: Reader, history: &[Received], log: &[usize]) {
    let accepted = Vec::from_iter((0..log.len()).filter(|&offset| reader.accepts(log[offset])));

    // A record that a publisher has failed to clone would be counted as dropped, and pass the other
    // checks. But whatever the schedule is, a policy never drops the records at one end of the log.
    let kept = match reader.overflow {
        DropOldest(limit) => &accepted[accepted.len().saturating_sub(limit)..],
        DropNewest(limit) => &accepted[..limit.min(accepted.len())],
        other => unreachable!("{other:?} drops nothing"),
    };
    for offset in kept {
        let found = history.binary_search_by_key(offset, |received| received.offset);
        assert!(found.is_ok(), "the record at {offset} was dropped");
    }
}

/// Runs a round with each fault, beside several publishers and beside a single producer.
fn each_round(run: fn(Round, Producers) -> TestResult) {
    let rounds = [
        (Fault::None, MAX_BATCH),
        (Fault::Panics, MAX_BATCH),
        (Fault::Expiry, MAX_BATCH),
        // Without batches, even the gaps of expired records are never late.
        (Fault::Expiry, 1),
    ];

    for (fault, max_batch) in rounds {
        for producers in [Producers::Multi, Producers::Single] {
            println!("{fault:?}, batches of up to {max_batch}, {producers:?}");
            stress(move || run(Round::new(fault, max_batch), producers));
        }
    }
}

#[test]
fn every_payload_is_dropped_once_while_lossy_readers_stall_and_leave() {
    each_round(|round, producers| {
        let broker = Broker::with_config(round.broker_config());

        round.run(broker, TopicConfig::new(), producers, false)
    });
}

#[cfg(feature = "local")]
mod durable {
    use ringlog::codec::{Codec, CodecError};
    use ringlog::testing::SimulatedDisk;

    use super::*;

    /// Stores a payload's id. A payload that is read from the disk is counted like a clone.
    struct IdCodec {
        counts: LiveCounts,
        fault: Fault,
    }

    impl Codec<Payload> for IdCodec {
        fn name(&self) -> &str {
            "id"
        }

        fn encode(&self, payload: &Payload, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
            buffer.extend(payload.tracked.id().to_le_bytes());
            Ok(())
        }

        fn decode(&self, bytes: &[u8]) -> Result<Payload, CodecError> {
            let id = usize::from_le_bytes(bytes.try_into().unwrap());

            Ok(Payload::new(self.counts.track(id), self.fault))
        }
    }

    #[test]
    fn every_payload_is_dropped_once_while_lossy_readers_stall_and_leave() {
        each_round(|round, producers| {
            let storage = SimulatedDisk::new(0).storage();
            let broker = Broker::open_with_config(storage, round.broker_config())?;
            let codec = IdCodec {
                counts: round.counts.clone(),
                fault: round.fault,
            };

            // A transaction for each record would make a long run take many minutes.
            let config = TopicConfig::new().durable_with(codec).manual_confirm();

            round.run(broker, config, producers, true)
        });
    }
}
