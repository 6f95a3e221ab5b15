//! A small stock exchange, built as the LMAX pipeline.
//!
//! ```text
//!                    ┌─► journal ─┐
//!   feed ─► orders ──┤            ├─► engine ─► quotes ─► table ─► screen
//!                    └─► decoder ─┘
//! ```
//!
//! The feed writes each message into its slot. The journal stores the bytes while the decoder
//! parses them, and the matching engine reads the decoded order from the same slot once both have
//! committed it. The screen reads the latest quote of each symbol, and cannot delay the others.
//!
//! The journal has two [`Timers`]. It lets orders gather for a moment, so that they share a flush,
//! and it writes a heartbeat, from which its readers can tell a quiet market from a dead exchange.
//!
//! This file has the pipeline, `main.rs` the options and the output, `wire.rs` the messages, and
//! `book.rs` the order book. `first_use.rs` tests that the pipeline allocates nothing.
#![forbid(unsafe_code)]
#![allow(missing_debug_implementations)]

pub mod book;
pub mod wire;

use std::io::{BufWriter, Write};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use hdrhistogram::Histogram;
use ringlog::config::{BrokerConfig, MemberConfig, WaitStrategy};
use ringlog::executor::{self, PinnedThreads};
use ringlog::table::{Changes, Table, TableConfig};
use ringlog::{Broker, Consumer, Failure, GroupConfig, Producer, TopicConfig};

use crate::book::{Book, Order, Quote, SYMBOLS};

/// The number of records that each ring holds.
pub const CAPACITY: usize = 4096;

/// The number of orders that the journal flushes without waiting for the rest of its linger.
pub const FULL_BATCH: usize = 256;

/// The threads that an order passes through.
pub const STAGES: [&str; 4] = ["feed", "journal", "decoder", "engine"];

/// One slot of the ring of orders.
pub struct Event {
    message: Vec<u8>,
    /// The time at which the feed was scheduled to send the message.
    due: Instant,
    /// The decoder writes this, and the engine reads it.
    order: OnceLock<Order>,
}

impl Event {
    fn empty() -> Self {
        Self {
            message: Vec::with_capacity(wire::MAX_LEN),
            due: Instant::now(),
            order: OnceLock::new(),
        }
    }
}

/// Where the threads run, and how they wait.
#[derive(Default)]
pub struct Placement {
    /// The [`STAGES`] take these CPUs in turn. If there are none, no thread is pinned.
    pub cpus: Vec<usize>,
    /// How the stages wait.
    pub wait: WaitStrategy,
}

impl Placement {
    fn cpu_of(&self, stage: &str) -> Option<usize> {
        let index = STAGES.iter().position(|&name| name == stage)?;

        self.cpus.iter().copied().cycle().nth(index)
    }

    fn member(&self, stage: &str) -> MemberConfig {
        let member = MemberConfig::new("worker");

        match self.cpu_of(stage) {
            Some(cpu) => member.executor(PinnedThreads::new([cpu])),
            None => member,
        }
    }

    fn prepare_thread(&self, stage: &str) -> Result<()> {
        if let Some(cpu) = self.cpu_of(stage) {
            executor::pin_thread(&[cpu])?;
        }

        executor::prepare_thread();
        Ok(())
    }
}

/// The timers of the journal.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timers {
    /// How long an order may wait for others to share its flush.
    pub linger: Option<Duration>,
    /// How often the journal writes a [`wire::HEARTBEAT`].
    pub heartbeat: Option<Duration>,
}

impl Timers {
    fn apply_to(self, mut member: MemberConfig) -> MemberConfig {
        if let Some(limit) = self.linger {
            member = member.prefetch(FULL_BATCH).linger(limit);
        }
        if let Some(period) = self.heartbeat {
            member = member.tick(period);
        }
        member
    }
}

/// The pipeline.
pub struct Market {
    /// It has the topics `orders` and `quotes`.
    pub broker: Broker,
    /// The latest quote of each symbol.
    pub prices: Table<usize, Quote>,
    /// The latency up to the end of each of the [`STAGES`].
    pub latencies: [Latency; 4],
    feed: Feed,
    engine: Consumer<Event>,
    quoter: Producer<Quote>,
    placement: Placement,
}

/// The symbols whose quotes have changed.
pub type Updates = Changes<usize, Quote>;

impl Market {
    /// Creates the topics, and starts the journal and the decoder.
    pub fn open(
        placement: Placement,
        timers: Timers,
        file: Box<dyn Write + Send>,
    ) -> Result<(Self, Updates)> {
        let broker = Broker::with_config(BrokerConfig::new().wait_strategy(placement.wait));
        let latencies = STAGES.map(|_| Latency::default());
        let [sent, stored, decoded, _] = latencies.clone();

        let config = TopicConfig::new().capacity(CAPACITY).factory(Event::empty);
        let (orders, producer) = broker.create_single_producer("orders", config)?;

        // The table's handler sleeps, and must not interrupt the pinned threads each time.
        let config = TopicConfig::new().capacity(CAPACITY).without_membarrier();
        let config = config.factory(Quote::default);
        let (quotes, quoter) = broker.create_single_producer("quotes", config)?;

        // The orders of a batch share one flush.
        let mut file = BufWriter::new(file);
        let member = timers.apply_to(placement.member("journal"));

        // No stage may retry or skip a record after a failure, because it has changed its state.
        let journal = orders.group("journal", GroupConfig::stage().max_in_flight(CAPACITY))?;
        journal.subscribe_batch(member, move |batch| {
            // An empty batch is a tick. If this write fails, the journal halts as it does for an order.
            if batch.is_empty() {
                file.write_all(&wire::HEARTBEAT)?;
            }

            for event in batch {
                file.write_all(&event.message)?;
            }
            file.flush()?;

            batch.iter().for_each(|event| stored.record(event.due));
            Ok(())
        })?;

        // A rejection does not halt. The message becomes a dead letter, which the engine skips.
        let config = GroupConfig::stage().on_dead_letter(|dead_letter| eprintln!("{dead_letter}"));
        let decoder = orders.group("decoder", config)?;
        decoder.subscribe(placement.member("decoder"), move |event| {
            let order = wire::decode(&event.message).map_err(Failure::reject)?;
            event.order.set(order).or(Err("the slot was not reset"))?;

            decoded.record(event.due);
            Ok(())
        })?;

        let engine = orders.group("engine", GroupConfig::stage().after(["journal", "decoder"]))?;

        // The table's handler is not urgent, so it need not occupy a core.
        let config = TableConfig::new(SYMBOLS.len(), |quote: &Quote| quote.symbol);
        let config = config.wait_strategy(WaitStrategy::Park);
        let (prices, updates) = Table::new(&quotes, "prices", config)?;

        let market = Self {
            broker,
            prices,
            latencies,
            feed: Feed { producer, sent },
            engine: engine.consumer("worker")?,
            quoter,
            placement,
        };
        Ok((market, updates))
    }

    /// Runs `send` on a new thread and the engine on this one. Returns the books when all orders
    /// are processed, or the error of the stage that has halted.
    pub fn run(mut self, send: impl FnOnce(Feed) -> Result<()> + Send) -> Result<[Book; 4]> {
        self.placement.prepare_thread("engine")?;
        let mut books = SYMBOLS.map(|_| Book::default());
        let [.., matched] = &self.latencies;

        thread::scope(|scope| {
            // The feed ends its topic by dropping it: after its last order, or when a publish fails
            // because a halt keeps the ring full. Each stage then finishes its backlog.
            let builder = thread::Builder::new().name("feed".into());
            let feed = builder.spawn_scoped(scope, || {
                self.placement.prepare_thread("feed")?;
                send(self.feed)
            })?;

            // This also returns a halt of an earlier stage.
            self.engine.for_each(|event| {
                let order = event.order.get().expect("the decoder has run");
                let quote = books[order.symbol].submit(order)?;
                matched.record(event.due);

                self.quoter.publish(quote)?;
                Ok(())
            })?;
            feed.join().expect("the feed has panicked")
        })?;

        drop(self.quoter);
        self.broker.close()?;
        Ok(books)
    }
}

/// The only publisher of orders.
pub struct Feed {
    producer: Producer<Event>,
    sent: Latency,
}

impl Feed {
    /// Publishes an order as a message of `len` bytes. This waits while the ring is full.
    pub fn send(&mut self, order: &Order, len: usize, due: Instant) -> Result<()> {
        let mut event = self.producer.reserve()?;
        wire::encode(order, len, &mut event.message);
        event.due = due;
        event.order.take();
        event.publish()?;

        self.sent.record(due);
        Ok(())
    }
}

/// The nanoseconds from the time at which each order was due. One stage writes them, and they are
/// read after the run, so the lock is never contended.
#[derive(Clone)]
pub struct Latency(Arc<Mutex<Histogram<u64>>>);

impl Default for Latency {
    fn default() -> Self {
        const MAX: Duration = Duration::from_secs(60);

        let mut histogram =
            Histogram::new_with_max(MAX.as_nanos() as u64, 2).expect("valid bounds");

        // This writes every bucket, so that no first write causes a page fault later.
        histogram.reset();
        Self(Arc::new(Mutex::new(histogram)))
    }
}

impl Latency {
    /// Adds the time that has passed since `due`.
    pub fn record(&self, due: Instant) {
        let nanos = due.elapsed().as_nanos() as u64;

        self.0.lock().unwrap().saturating_record(nanos);
    }

    /// Returns the latencies so far, and starts again with none.
    pub fn take(&self) -> Histogram<u64> {
        let mut histogram = self.0.lock().unwrap();
        let taken = histogram.clone();

        histogram.reset();
        taken
    }

    /// Returns the number of orders.
    pub fn count(&self) -> u64 {
        self.0.lock().unwrap().len()
    }

    /// Returns the latency that this percentage of the orders has not exceeded.
    pub fn percentile(&self, percent: f64) -> Duration {
        Duration::from_nanos(self.0.lock().unwrap().value_at_percentile(percent))
    }
}

#[cfg(test)]
mod tests;
