//! Runs groups of every kind on real threads and the system clock, while their members fail, hang
//! past their leases, panic, leave and return.
//!
//! The run consists of rounds. In each round the publishers publish a fixed number of records, the
//! broker is drained, and the heap is measured. Nothing is asserted about how long a round takes.
//!
//! The checker keeps no history. All copies of a payload share a [`Trace`] of what each group did
//! with the record, and dropping the last copy adds that trace to the groups' totals. At the end
//! those totals must equal the broker's counters.
//!
//! The tests have a process of their own because they replace the allocator and the panic hook.
//! `scripts/extended soak` runs the long one for `SOAK_SECONDS`.
#![cfg(not(any(miri, ringlog_loom)))]

use std::alloc::{GlobalAlloc, Layout, System};
use std::io::{self, Write};
use std::panic::{self, AssertUnwindSafe};
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicIsize, AtomicU8, AtomicU64, AtomicUsize};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{array, env, process, thread};

use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
use ringlog::executor::Pool;
use ringlog::stats::{DeliveryState, GroupStats};
use ringlog::{Batch, Broker, DeadLetter, Failure, Group, GroupConfig, Order, Overflow, Position};
use ringlog::{Record, RecvError, RetryPolicy, SettleError, Subscription, Topic, TopicConfig};

const PARTITIONS: u32 = 3;
const CAPACITY: usize = 32;
const PUBLISHERS: usize = 3;
const KEYS_PER_PUBLISHER: usize = 5;
/// The number of records that each publisher publishes to its topic in a round.
const ROUND: u64 = 200;
const LEASE: Duration = Duration::from_millis(20);
/// The time without progress after which the test is considered to hang.
const WATCHDOG: Duration = Duration::from_secs(60);

/// The heap is compared by its minimum over this many rounds, because some memory is freed late.
const PERIOD: u64 = 10;
/// How much the heap may grow after the first two periods, as queues reach new peaks.
const HEAP_TOLERANCE: usize = 256 << 10;

#[test]
fn short_soak_accounts_for_every_record() {
    soak(Duration::ZERO, |rounds| rounds == 2);
}

#[test]
#[ignore = "runs for SOAK_SECONDS, by default 20 minutes"]
fn long_soak_accounts_for_every_record_in_bounded_memory() {
    let seconds = env::var("SOAK_SECONDS").map_or(1200, |s| s.parse().expect("SOAK_SECONDS"));
    let start = Instant::now();
    soak(Duration::from_millis(4), |rounds| {
        rounds >= 3 * PERIOD && start.elapsed().as_secs() >= seconds
    });
}

static HEAP_BYTES: AtomicUsize = AtomicUsize::new(0);

struct CountingAllocator;

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

// SAFETY: Both methods forward to the system allocator.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        HEAP_BYTES.fetch_add(layout.size(), Relaxed);
        // SAFETY: The caller upholds the same contract.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        HEAP_BYTES.fetch_sub(layout.size(), Relaxed);
        // SAFETY: The caller upholds the same contract.
        unsafe { System.dealloc(pointer, layout) };
    }
}

/// The payloads that were created or cloned, minus those that were dropped.
static LIVE_PAYLOADS: AtomicIsize = AtomicIsize::new(0);

struct Event(Arc<Trace>);

impl Event {
    fn new(trace: Arc<Trace>) -> Self {
        LIVE_PAYLOADS.fetch_add(1, Relaxed);
        Self(trace)
    }
}

impl Clone for Event {
    fn clone(&self) -> Self {
        Self::new(self.0.clone())
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        assert!(
            LIVE_PAYLOADS.fetch_sub(1, Relaxed) > 0,
            "a payload was dropped twice"
        );
    }
}

/// A member has seen the record.
const DELIVERED: u8 = 1;
/// A per-record handler has returned `Ok`. It cannot tell whether its lease had expired.
const HANDLED: u8 = 2;
/// The broker has accepted an ack.
const ACKED: u8 = 4;
const DEAD_LETTERED: u8 = 8;

/// The identity of a record, and its flags in each group of its topic.
struct Trace {
    /// Each key belongs to one publisher.
    key: usize,
    /// The publisher's count of its records, which therefore increases for each key.
    sequence: u64,
    flags: Box<[AtomicU8]>,
    checkers: Arc<[Arc<Checker>]>,
}

impl Drop for Trace {
    fn drop(&mut self) {
        for (checker, flags) in self.checkers.iter().zip(&self.flags) {
            checker.add_to_totals(flags.load(Relaxed));
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct GroupKind {
    order: Order,
    overflow: Option<Overflow>,
    has_lease: bool,
}

impl GroupKind {
    /// Returns each order with each overflow policy, and a plain group, which uses the fast path.
    fn all() -> Vec<Self> {
        let mut kinds = vec![Self {
            order: Order::Partition,
            overflow: None,
            has_lease: false,
        }];
        let policies = [
            Overflow::Block(12),
            Overflow::DropOldest(8),
            Overflow::DropNewest(8),
        ];
        for order in [Order::Partition, Order::Shared, Order::Key] {
            let policies = policies.map(Some).into_iter().chain([None]);
            kinds.extend(policies.map(|overflow| Self {
                order,
                overflow,
                has_lease: true,
            }));
        }
        kinds
    }

    fn is_lossy(self) -> bool {
        matches!(
            self.overflow,
            Some(Overflow::DropOldest(_) | Overflow::DropNewest(_))
        )
    }

    /// Returns whether the group can lose a record that it has already delivered.
    fn drops_oldest(self) -> bool {
        matches!(self.overflow, Some(Overflow::DropOldest(_)))
    }
}

/// The number of records with each final outcome, and of each kind of event.
#[derive(Debug, Default)]
struct Totals {
    acked: AtomicU64,
    dead_lettered: AtomicU64,
    unsettled: AtomicU64,
    dead_letters_without_payload: AtomicU64,
    gaps: AtomicU64,
    hangs: AtomicU64,
    panics: AtomicU64,
    joins: AtomicU64,
}

/// Checks what the members of one group observe. It uses relaxed atomics while the members run, so
/// it hides no data race from ThreadSanitizer.
struct Checker {
    name: String,
    /// The group's index in [`Trace::flags`].
    index: usize,
    kind: GroupKind,
    /// For each key, the highest sequence that was delivered (key order) or acked (other orders).
    latest: [AtomicU64; PUBLISHERS * KEYS_PER_PUBLISHER],
    totals: Totals,
    /// The number of traces that were added to `totals`.
    traces: AtomicU64,
}

impl Checker {
    fn set_flag(&self, trace: &Trace, flag: u8) {
        const FINAL: u8 = ACKED | DEAD_LETTERED;
        let before = trace.flags[self.index].fetch_or(flag, Relaxed);
        assert!(
            flag & FINAL == 0 || before & FINAL == 0,
            "{}: settled twice",
            self.name
        );
    }

    fn on_dead_letter(&self, dead_letter: &DeadLetter<Event>) {
        if let Some(Event(trace)) = dead_letter.payload() {
            return self.set_flag(trace, DEAD_LETTERED);
        }
        assert!(
            self.kind.drops_oldest(),
            "the payload is missing: {dead_letter}"
        );
        self.totals
            .dead_letters_without_payload
            .fetch_add(1, Relaxed);
    }

    fn add_to_totals(&self, flags: u8) {
        let total = if flags & DEAD_LETTERED != 0 {
            &self.totals.dead_lettered
        } else if flags & (HANDLED | ACKED) != 0 {
            &self.totals.acked
        } else {
            let may_be_lost = self.kind.drops_oldest() || (self.kind.is_lossy() && flags == 0);
            assert!(
                may_be_lost,
                "{}: a record with flags {flags:#b} was lost",
                self.name
            );
            &self.totals.unsettled
        };
        total.fetch_add(1, Relaxed);
        self.traces.fetch_add(1, Release);
    }

    /// Compares the totals with the group's final stats.
    fn check_totals(&self, stats: &GroupStats, published: u64) {
        let (totals, counters) = (&self.totals, stats.counters);
        let context = format!("{}: {totals:?}, {counters:?}", self.name);
        println!("{context}");
        let without_payload = totals.dead_letters_without_payload.load(Relaxed);
        let dead_lettered = totals.dead_lettered.load(Relaxed) + without_payload;
        let dropped = totals.unsettled.load(Relaxed) - without_payload;
        assert_eq!(counters.acked, totals.acked.load(Relaxed), "{context}");
        assert_eq!(counters.dead_lettered, dead_lettered, "{context}");
        assert_eq!(counters.dropped, dropped, "{context}");
        assert_eq!(
            counters.acked + dead_lettered + dropped,
            published,
            "{context}"
        );
        assert_eq!(
            stats.dead_letters + stats.dead_letters_evicted,
            dead_lettered,
            "{context}"
        );
        assert!(totals.gaps.load(Relaxed) <= dropped, "{context}");
        assert!(
            if self.kind.is_lossy() {
                dropped > 0
            } else {
                dead_lettered > 0
            },
            "{context}"
        );
    }
}

/// What a member needs to process a record after it has detached the batch.
struct Delivery {
    trace: Arc<Trace>,
    position: Position,
}

/// The behavior that all members of a group share.
#[derive(Clone)]
struct Worker {
    group: Group<Event>,
    checker: Arc<Checker>,
}

impl Worker {
    fn receive(&self, record: Record<'_, Event>) -> Delivery {
        self.checker.set_flag(&record.0, DELIVERED);
        Delivery {
            trace: record.0.clone(),
            position: record.position(),
        }
    }

    /// Processes a record, with a random fault, and passes the result to `settle`. That returns the
    /// broker's response, or `None` if the member cannot know it.
    fn process(
        &self,
        Delivery { trace, position }: &Delivery,
        settle: impl FnOnce(Result<(), Failure>) -> Option<Result<(), SettleError>>,
    ) {
        let Checker {
            name, kind, totals, ..
        } = &*self.checker;
        let latest = &self.checker.latest[trace.key];
        let previous = match kind.order {
            Order::Key => latest.fetch_max(trace.sequence, Relaxed),
            _ => latest.load(Relaxed),
        };
        let hangs = kind.has_lease && fastrand::u32(..400) == 0;
        if hangs {
            totals.hangs.fetch_add(1, Relaxed);
            while self.group.delivery_state(*position).unwrap() == DeliveryState::InFlight {
                thread::sleep(LEASE);
            }
        }
        let result = match (trace.sequence % 100, fastrand::u32(..100)) {
            (1, _) => Err(Failure::reject("invalid record")),
            (2, _) => Err("permanent failure".into()),
            (_, 0..3) => Err("transient failure".into()),
            (_, 3) => {
                totals.panics.fetch_add(1, Relaxed);
                // Unlike `panic!`, this does not call the panic hook.
                panic::resume_unwind(Box::new("injected panic"));
            }
            _ => Ok(()),
        };
        let is_ack = result.is_ok();
        match settle(result) {
            None if is_ack && !hangs => self.checker.set_flag(trace, HANDLED),
            None | Some(Err(SettleError::Fenced)) => {}
            Some(Err(error)) => panic!("{name}: {position}: {error}"),
            // Order is promised only to a member that still held the record when it settled it.
            Some(Ok(())) => {
                assert!(
                    !hangs,
                    "{name}: {position} was settled after its lease had expired"
                );
                let is_in_order = kind.order == Order::Shared || previous <= trace.sequence;
                assert!(
                    is_in_order,
                    "{name}: a later record of its key overtook {position}"
                );
                if is_ack {
                    self.checker.set_flag(trace, ACKED);
                    latest.fetch_max(trace.sequence, Relaxed);
                }
            }
        }
    }

    fn handle_record(&self, record: Record<'_, Event>) -> Result<(), Failure> {
        self.checker.totals.gaps.fetch_add(record.gap(), Relaxed);
        let mut returned = Ok(());
        self.process(&self.receive(record), |result| {
            returned = result;
            (!self.checker.kind.has_lease).then_some(Ok(()))
        });
        returned
    }

    fn handle_batch(&self, batch: &Batch<'_, Event>) {
        self.checker.totals.gaps.fetch_add(batch.gap(), Relaxed);
        for record in batch {
            self.process(&self.receive(record), |r| {
                Some(batch.settle(record.offset(), r))
            });
        }
    }

    fn handle_detached(&self, batch: Batch<'_, Event>) {
        self.checker.totals.gaps.fetch_add(batch.gap(), Relaxed);
        let deliveries: Vec<_> = batch.iter().map(|record| self.receive(record)).collect();
        let receipt = batch.detach();
        for delivery in deliveries {
            self.process(&delivery, |r| {
                Some(receipt.settle(delivery.position.offset, r))
            });
        }
    }

    fn subscribe(&self, member: MemberConfig) -> Subscription {
        self.checker.totals.joins.fetch_add(1, Relaxed);
        let worker = self.clone();
        // A drop-oldest group can drop a record after a fenced ack. The totals are exact only if
        // its members know which of their acks were fenced.
        let subscription = if self.checker.kind.drops_oldest() || fastrand::bool() {
            self.group
                .subscribe_batch(member.prefetch(fastrand::usize(1..6)), move |batch| {
                    worker.handle_batch(batch);
                    Ok(())
                })
        } else {
            self.group
                .subscribe(member, move |record| worker.handle_record(record))
        };
        subscription.unwrap()
    }

    /// Runs a pull member until the broker closes. The member leaves after a panic or after a
    /// random number of batches, and returns later.
    fn pull(&self) {
        while let Ok(mut consumer) = self.group.consumer("pull") {
            self.checker.totals.joins.fetch_add(1, Relaxed);
            let _ = panic::catch_unwind(AssertUnwindSafe(move || {
                for _ in 0..fastrand::u32(1..100) {
                    match (consumer.recv(fastrand::usize(1..6)), fastrand::u32(..20)) {
                        (Ok(batch), 0) => _ = batch.release(),
                        (Ok(batch), 1..6) => self.handle_detached(batch),
                        (Ok(batch), _) => self.handle_batch(&batch),
                        (Err(error), _) => return assert_eq!(error, RecvError::Closed),
                    }
                }
            }));
            thread::sleep(LEASE.mul_f32(fastrand::f32()));
        }
    }
}

/// Creates a topic with a group of each kind.
fn create_topic(broker: &Broker, retention: RetentionPolicy) -> (Topic<Event>, Vec<Worker>) {
    let config = TopicConfig::new()
        .partitions(PARTITIONS)
        .capacity(CAPACITY)
        .retention(retention);
    let config = config
        .key_with(|event: &Event| event.0.key as u64)
        .block(Duration::MAX);
    let topic = broker
        .create_topic(&format!("{retention:?}"), config)
        .unwrap();
    let create_group = |(index, kind): (usize, GroupKind)| {
        let checker = Arc::new(Checker {
            name: format!("{retention:?}, {kind:?}"),
            index,
            kind,
            latest: array::from_fn(|_| AtomicU64::new(0)),
            totals: Totals::default(),
            traces: AtomicU64::new(0),
        });
        let hook_checker = checker.clone();
        let mut config = GroupConfig::latest()
            .order(kind.order)
            .retry(RetryPolicy::exponential(3, Duration::from_millis(1)))
            .dead_letter_capacity(4)
            .on_dead_letter(move |dead_letter| hook_checker.on_dead_letter(&dead_letter));
        if let Some(overflow) = kind.overflow {
            config = config.overflow(overflow);
        }
        if kind.has_lease {
            config = config.lease(LEASE);
        }
        Worker {
            group: topic.group(&checker.name, config).unwrap(),
            checker,
        }
    };
    let workers = GroupKind::all()
        .into_iter()
        .enumerate()
        .map(create_group)
        .collect();
    (topic, workers)
}

/// Publishes one publisher's records of a round in bursts. `pause` is the time per record.
fn publish(
    (topic, workers): &(Topic<Event>, Vec<Worker>),
    publisher: usize,
    round: u64,
    pause: Duration,
) {
    let checkers: Arc<[_]> = workers
        .iter()
        .map(|worker| worker.checker.clone())
        .collect();
    let mut events = (round * ROUND..(round + 1) * ROUND).map(|sequence| {
        let key = publisher * KEYS_PER_PUBLISHER + fastrand::usize(..KEYS_PER_PUBLISHER);
        let flags = checkers.iter().map(|_| AtomicU8::new(0)).collect();
        Event::new(Arc::new(Trace {
            key,
            sequence,
            flags,
            checkers: checkers.clone(),
        }))
    });
    loop {
        let mut burst: Vec<_> = events.by_ref().take(fastrand::usize(1..20)).collect();
        if burst.is_empty() {
            return;
        }
        thread::sleep(pause * burst.len() as u32);
        if fastrand::bool() {
            topic.publish_batch(&mut burst).unwrap();
        } else {
            burst
                .into_iter()
                .for_each(|event| _ = topic.publish(event).unwrap());
        }
    }
}

fn check_gauges(broker: &Broker) {
    for topic in broker.stats().topics {
        for log in &topic.partitions {
            assert!(
                log.start <= log.end && log.end - log.start <= log.capacity,
                "{log:?}"
            );
        }
        for group in &topic.groups {
            assert!(group.is_consistent(), "{group:?}");
            for p in &group.partitions {
                assert!(p.committed <= p.next && p.next <= p.end, "{group:?}");
                assert!(p.in_flight <= p.unacked && p.unacked <= p.lag, "{group:?}");
            }
        }
    }
}

/// Returns a function that resets the watchdog and names the next phase of the test.
fn start_watchdog() -> impl Fn(String) {
    let (sender, phases) = mpsc::channel();
    thread::spawn(move || {
        let mut phase = String::from("starting");
        loop {
            match phases.recv_timeout(WATCHDOG * 2) {
                Ok(next) => phase = next,
                Err(RecvTimeoutError::Timeout) => panic!("the test hangs while {phase}"),
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    });
    move |phase| sender.send(phase).unwrap()
}

/// Runs rounds until `is_done` returns `true` for the number of completed rounds.
fn soak(pause: Duration, is_done: impl Fn(u64) -> bool) {
    static EXCLUSIVE: Mutex<()> = Mutex::new(());
    let _exclusive = EXCLUSIVE.lock().unwrap();
    // The library catches panics in handlers, hooks and destructors, which would hide a failure.
    panic::set_hook(Box::new(|info| {
        // Unlike `eprintln`, this bypasses the output capture of the test harness.
        let _ = writeln!(io::stderr(), "\n{info}");
        process::exit(101);
    }));
    let enter_phase = start_watchdog();

    let broker = Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park));
    let topics = [RetentionPolicy::Recent, RetentionPolicy::Unacked];
    let topics = topics.map(|retention| create_topic(&broker, retention));
    let workers: Vec<_> = topics
        .iter()
        .flat_map(|(_, workers)| workers.clone())
        .collect();
    let spawn_pull = |worker: Worker| thread::spawn(move || worker.pull());
    let pull_threads: Vec<_> = workers.iter().cloned().map(spawn_pull).collect();
    let pool = Pool::new(4).unwrap();
    let members = [
        MemberConfig::new("thread"),
        MemberConfig::new("pool").executor(pool),
    ];
    let mut subscriptions: Vec<_> = workers
        .iter()
        .map(|worker| members.clone().map(|member| Some(worker.subscribe(member))))
        .collect();

    let (mut round, mut heap, mut baseline) = (0, usize::MAX, 0);
    while !is_done(round) {
        enter_phase(format!("running round {round}"));
        // Publishers lap the paused groups several times.
        if round % 4 == 1 {
            workers
                .iter()
                .filter(|w| w.checker.kind.is_lossy())
                .for_each(|w| w.group.pause());
        }
        thread::scope(|scope| {
            let mut publishers = Vec::new();
            for topic in &topics {
                let spawn = |index| scope.spawn(move || publish(topic, index, round, pause));
                publishers.extend((0..PUBLISHERS).map(spawn));
            }
            while !publishers.iter().all(|publisher| publisher.is_finished()) {
                let (index, member) = (fastrand::usize(..workers.len()), fastrand::usize(..2));
                let slot = &mut subscriptions[index][member];
                match slot.take() {
                    Some(subscription) => subscription.stop(),
                    None => *slot = Some(workers[index].subscribe(members[member].clone())),
                }
                check_gauges(&broker);
                thread::sleep(Duration::from_millis(5));
            }
        });
        workers
            .iter()
            .filter(|w| w.group.stats().paused)
            .for_each(|w| w.group.resume());
        enter_phase(format!("draining round {round}"));
        assert!(
            broker.drain(WATCHDOG).is_ok(),
            "the broker does not drain: {:?}",
            broker.stats()
        );
        round += 1;

        heap = heap.min(HEAP_BYTES.load(Relaxed));
        if round % PERIOD == 0 {
            let payloads = LIVE_PAYLOADS.load(Relaxed);
            println!("round {round}: {heap} bytes on the heap, {payloads} live payloads");
            if round <= 2 * PERIOD {
                baseline = heap;
            }
            assert!(
                heap <= baseline + HEAP_TOLERANCE,
                "the heap grew from {baseline} to {heap}"
            );
            heap = usize::MAX;
        }
    }

    enter_phase("closing".into());
    let report = broker.close_timeout(WATCHDOG);
    assert!(
        report.is_drained() && report.running_members.is_empty(),
        "{report}"
    );
    pull_threads
        .into_iter()
        .for_each(|thread| thread.join().unwrap());
    let results: Vec<_> = workers
        .into_iter()
        .map(|w| (w.group.stats(), w.checker))
        .collect();
    drop((broker, topics, subscriptions, members));

    // The library's threads may still be releasing their references to the topics.
    enter_phase("waiting for every payload to be dropped".into());
    let published = round * ROUND * PUBLISHERS as u64;
    while results
        .iter()
        .any(|(_, checker)| checker.traces.load(Acquire) < published)
    {
        thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(LIVE_PAYLOADS.load(Relaxed), 0);
    results
        .iter()
        .for_each(|(stats, checker)| checker.check_totals(stats, published));
    let sum = |count: fn(&Totals) -> &AtomicU64| -> u64 {
        results
            .iter()
            .map(|(_, checker)| count(&checker.totals).load(Relaxed))
            .sum()
    };
    let (hangs, panics, joins) = (sum(|t| &t.hangs), sum(|t| &t.panics), sum(|t| &t.joins));
    println!("{published} records per group, {hangs} hangs, {panics} panics, {joins} joins");
    assert!(hangs > 0 && panics > 0 && joins > 3 * results.len() as u64);
}
