//! Compares ringlog with the `disruptor` and `crossbeam-channel` crates in one run.
//!
//! Run it on an idle machine with `cargo bench -p ringlog-benches --bench comparison [FILTER]`.
//! Under `cargo test` it runs one short round of each scenario, to check the results only.
//!
//! Absolute times vary between machines and from minute to minute, so each round measures both
//! sides, in alternating order, and takes their ratio. The report gives the median ratio and its
//! range; below 1, ringlog is faster. Every run verifies the count, order and contents.
//!
//! All queues hold 1,024 payloads of 32 bytes. ringlog has one partition and a pull consumer that
//! acknowledges each batch. The disruptor is read through its event poller. Except in the spinning
//! scenario, ringlog and crossbeam-channel wait as they do by default, and the disruptor, which
//! cannot block, spins and then yields. Threads are not pinned.

use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{env, hint, thread};

use crossbeam_utils::Backoff;
use disruptor::{BusySpin, Polling, Producer as _};
use ringlog::config::{BrokerConfig, MemberConfig, WaitStrategy};
use ringlog::{Broker, Consumer, GroupConfig, Topic, TopicConfig};
use ringlog_benches::{Payload, Verifier, payload, payloads, verify};

const CAPACITY: usize = 1024;
const ROUNDS: usize = 15;
const WATCHDOG: Duration = Duration::from_secs(60);

struct Scenario {
    name: &'static str,
    peer_name: &'static str,
    /// The number of records or round trips in one run.
    size: u64,
    /// Each of these does one run and returns its result in nanoseconds.
    ringlog: fn(u64) -> f64,
    peer: fn(u64) -> f64,
}

const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "throughput, single producer",
        peer_name: "disruptor",
        size: 8_000_000,
        ringlog: |n| single_producer(ringlog_single(WaitStrategy::default()), n),
        peer: |n| single_producer(disruptor_single(Backoff::snooze), n),
    },
    Scenario {
        name: "throughput, 4 producers",
        peer_name: "disruptor",
        size: 2_000_000,
        ringlog: |n| four_producers(ringlog_multi(), n),
        peer: |n| four_producers(disruptor_multi(Backoff::snooze), n),
    },
    Scenario {
        name: "throughput, 4 producers",
        peer_name: "crossbeam-channel",
        size: 2_000_000,
        ringlog: |n| four_producers(ringlog_multi(), n),
        peer: |n| four_producers(crossbeam(), n),
    },
    Scenario {
        name: "round trip, spinning, p50",
        peer_name: "disruptor",
        size: 100_000,
        ringlog: |n| round_trip(|| ringlog_single(WaitStrategy::BusySpin), n),
        peer: |n| round_trip(|| disruptor_single(|_| hint::spin_loop()), n),
    },
    Scenario {
        name: "round trip, blocking, p50",
        peer_name: "crossbeam-channel",
        size: 20_000,
        ringlog: |n| round_trip(ringlog_multi, n),
        peer: |n| round_trip(crossbeam, n),
    },
];

fn main() {
    let (flags, filters): (Vec<_>, Vec<_>) = env::args().skip(1).partition(|a| a.starts_with('-'));
    let scenarios = SCENARIOS.iter().filter(|s| filters.iter().all(|f| s.name.contains(f)));
    if !flags.iter().any(|flag| flag == "--bench") {
        for Scenario { name, peer_name, size, ringlog, peer } in scenarios {
            let _ = (ringlog(size / 500), peer(size / 500));
            println!("{name} against {peer_name}: verified");
        }
        return;
    }
    println!("| Scenario | Peer | ringlog (ns) | Peer (ns) | Ratio | Range |");
    println!("|---|---|---|---|---|---|");
    for &Scenario { name, peer_name, size, ringlog, peer } in scenarios {
        let round = |index| {
            if index % 2 == 0 {
                (ringlog(size), peer(size))
            } else {
                let theirs = peer(size);
                (ringlog(size), theirs)
            }
        };
        // The first round warms up the allocator and the caches.
        let rounds = Vec::from_iter((0..=ROUNDS).map(round)).split_off(1);
        let [_, ours, _] = min_median_max(rounds.iter().map(|round| round.0));
        let [_, theirs, _] = min_median_max(rounds.iter().map(|round| round.1));
        let [min, ratio, max] = min_median_max(rounds.iter().map(|round| round.0 / round.1));
        println!(
            "| {name} | {peer_name} | {ours:.1} | {theirs:.1} | {ratio:.2} | {min:.2}-{max:.2} |"
        );
    }
}

fn min_median_max(values: impl IntoIterator<Item = f64>) -> [f64; 3] {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    [values[0], values[values.len() / 2], values[values.len() - 1]]
}

/// Sends one payload, and waits while the queue is full. Dropping the last sender closes the queue.
trait Sender: FnMut(Payload) + Send {}

impl<F: FnMut(Payload) + Send> Sender for F {}

trait Receiver: Send {
    /// Waits for payloads and calls `f` with each. Returns `false` once the queue has ended.
    fn recv(&mut self, f: impl FnMut(&Payload)) -> bool;
}

fn single_producer((sender, receiver): (impl Sender, impl Receiver), records: u64) -> f64 {
    throughput(vec![sender], receiver, records)
}

fn four_producers((sender, receiver): (impl Sender + Clone, impl Receiver), records: u64) -> f64 {
    throughput(vec![sender; 4], receiver, records)
}

/// Returns the time per record with a thread for each sender.
fn throughput(senders: Vec<impl Sender>, mut receiver: impl Receiver, records: u64) -> f64 {
    let producers = senders.len() as u64;
    let mut verifier = Verifier::new(producers);
    let start = Instant::now();
    let elapsed = thread::scope(|scope| {
        for (index, send) in (0..).zip(senders) {
            scope.spawn(move || payloads(index, producers, records).for_each(send));
        }
        while receiver.recv(|record| verifier.check(record)) {}
        start.elapsed()
    });
    verify(&[verifier], records, 0);
    elapsed.as_nanos() as f64 / records as f64
}

/// Returns the median time for a payload to reach another thread and return through a second queue.
/// It includes one reading of the clock.
fn round_trip<S: Sender, R: Receiver>(queue: impl Fn() -> (S, R), trips: u64) -> f64 {
    let ((mut request, mut requests), (mut reply, mut replies)) = (queue(), queue());
    let (mut verifier, mut times) = (Verifier::new(1), Vec::with_capacity(trips as usize));
    thread::scope(|scope| {
        scope.spawn(move || while requests.recv(|record| reply(*record)) {});
        for n in 0..trips {
            let start = Instant::now();
            request(payload(n));
            replies.recv(|record| verifier.check(record));
            times.push(start.elapsed().as_nanos() as f64);
            assert_eq!(verifier.count(), n + 1);
        }
        drop(request);
        while replies.recv(|record| verifier.check(record)) {}
    });
    verify(&[verifier], trips, 0);
    min_median_max(times)[1]
}

struct CloseOnDrop(Broker);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.close();
    }
}

fn ringlog_broker() -> (Arc<CloseOnDrop>, TopicConfig<Payload>) {
    let broker = Broker::with_config(BrokerConfig::new().close_timeout(WATCHDOG));
    (Arc::new(CloseOnDrop(broker)), TopicConfig::new().capacity(CAPACITY).block(WATCHDOG))
}

fn ringlog_consumer(topic: &Topic<Payload>, strategy: WaitStrategy) -> Consumer<Payload> {
    let group = topic.group("group", GroupConfig::earliest()).unwrap();
    group.consumer(MemberConfig::new("member").wait_strategy(strategy)).unwrap()
}

fn ringlog_single(strategy: WaitStrategy) -> (impl Sender, impl Receiver) {
    let (broker, config) = ringlog_broker();
    let (topic, mut producer) = broker.0.create_single_producer("topic", config).unwrap();
    let send = move |value| {
        let _owned_by_sender = &broker;
        assert!(producer.publish(value).is_ok());
    };
    (send, ringlog_consumer(&topic, strategy))
}

fn ringlog_multi() -> (impl Sender + Clone, impl Receiver) {
    let (broker, config) = ringlog_broker();
    let topic = broker.0.create_topic("topic", config).unwrap();
    let consumer = ringlog_consumer(&topic, WaitStrategy::default());
    let send = move |value| {
        let _owned_by_sender = &broker;
        assert!(topic.publish(value).is_ok());
    };
    (send, consumer)
}

impl Receiver for Consumer<Payload> {
    #[inline]
    fn recv(&mut self, mut f: impl FnMut(&Payload)) -> bool {
        let Ok(batch) = Consumer::recv(self, usize::MAX) else { return false };
        batch.iter().for_each(|record| f(&record));
        batch.ack().unwrap();
        true
    }
}

fn crossbeam() -> (impl Sender + Clone, impl Receiver) {
    let (sender, receiver) = crossbeam_channel::bounded(CAPACITY);
    (move |value| sender.send(value).unwrap(), receiver)
}

impl Receiver for crossbeam_channel::Receiver<Payload> {
    #[inline]
    fn recv(&mut self, mut f: impl FnMut(&Payload)) -> bool {
        crossbeam_channel::Receiver::recv(self).map(|value| f(&value)).is_ok()
    }
}

/// What a disruptor thread does between two unsuccessful attempts.
trait Pause: Fn(&Backoff) + Copy + Send {}

impl<F: Fn(&Backoff) + Copy + Send> Pause for F {}

/// Defines a constructor and a receiver for one producer mode. The disruptor does not export the
/// trait that its two barrier types share.
macro_rules! disruptor_queue {
    ($name:ident, $build:ident, $barrier:ident, $sender:ty) => {
        fn $name(pause: impl Pause) -> ($sender, impl Receiver) {
            let builder = disruptor::$build(CAPACITY, Payload::default, BusySpin);
            let (poller, builder) = builder.new_event_poller();
            let mut producer = builder.build();
            let send = move |value| {
                let backoff = Backoff::new();
                while producer.try_publish(|slot| *slot = value).is_err() {
                    pause(&backoff);
                }
            };
            (send, (poller, pause))
        }

        impl<P: Pause> Receiver for (disruptor::EventPoller<Payload, disruptor::$barrier>, P) {
            #[inline]
            fn recv(&mut self, f: impl FnMut(&Payload)) -> bool {
                let backoff = Backoff::new();
                loop {
                    match self.0.poll() {
                        Ok(mut events) => {
                            (&mut events).for_each(f);
                            return true;
                        }
                        Err(Polling::NoEvents) => self.1(&backoff),
                        Err(Polling::Shutdown) => return false,
                    }
                }
            }
        }
    };
}

disruptor_queue!(disruptor_single, build_single_producer, SingleProducerBarrier, impl Sender);
disruptor_queue!(disruptor_multi, build_multi_producer, MultiProducerBarrier, impl Sender + Clone);
