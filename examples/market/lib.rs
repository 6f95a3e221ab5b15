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
//! This file has the pipeline, `main.rs` the options and the output, `wire.rs` the messages, and
//! `book.rs` the order book. `first_use.rs` tests that the pipeline allocates nothing.
#![forbid(unsafe_code)]
#![allow(missing_debug_implementations)]

pub mod book;
pub mod wire;

use std::io::{BufWriter, Write};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use anyhow::Result;
use hdrhistogram::Histogram;
use ringlog::config::{BrokerConfig, MemberConfig, WaitStrategy};
use ringlog::executor::{self, PinnedThreads};
use ringlog::table::{Changes, Table, TableConfig};
use ringlog::{Broker, Failure, GroupConfig, Producer, StartAt, Topic, TopicConfig};

use crate::book::{Book, Order, Quote, SYMBOLS};

/// The number of records that each ring holds.
pub const CAPACITY: usize = 4096;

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
}

/// The running pipeline, apart from its feed.
pub struct Market {
    /// Closing this waits for the stages.
    pub broker: Broker,
    /// The messages of the feed.
    pub orders: Topic<Event>,
    /// The state of a symbol's book after each order.
    pub quotes: Topic<Quote>,
    /// The latest quote of each symbol.
    pub prices: Table<usize, Quote>,
    /// The symbols whose quotes have changed.
    pub changes: Changes<usize, Quote>,
    /// The latency up to the end of each of the [`STAGES`].
    pub latencies: [Latency; 4],
}

impl Market {
    /// Creates the topics and starts the stages, which are ready when this returns.
    pub fn open(placement: &Placement, file: impl Write + Send + 'static) -> Result<(Self, Feed)> {
        let broker = Broker::with_config(BrokerConfig::new().wait_strategy(placement.wait));
        let latencies = STAGES.map(|_| Latency::new());
        let [sent, stored, decoded, matched] = latencies.clone();

        let config = TopicConfig::new().capacity(CAPACITY).factory(Event::empty);
        let (orders, producer) = broker.create_single_producer("orders", config)?;

        // The table's handler sleeps, and must not interrupt the pinned threads each time.
        let config = TopicConfig::new().capacity(CAPACITY).without_membarrier();
        let config = config.factory(Quote::default);
        let (quotes, mut quote_producer) = broker.create_single_producer("quotes", config)?;

        // No stage may retry or skip a record after a failure, because it has changed its state.
        let stage = || GroupConfig::without_clone(StartAt::Earliest).halt_on_failure();

        // A batch is everything that is waiting, so a burst needs only one flush.
        let mut file = BufWriter::new(file);
        let journal = orders.group("journal", stage().max_in_flight(CAPACITY))?;
        journal.subscribe_batch(placement.member("journal"), move |batch| {
            for event in batch {
                file.write_all(&event.message)?;
            }
            file.flush()?;

            batch.iter().for_each(|event| stored.record(event.due));
            Ok(())
        })?;

        // A rejection does not halt. The message becomes a dead letter, which the engine skips.
        let decoder = orders.group("decoder", stage())?;
        decoder.subscribe(placement.member("decoder"), move |event| {
            let order = wire::decode(&event.message).map_err(Failure::reject)?;
            event.order.get_or_init(|| order);

            decoded.record(event.due);
            Ok(())
        })?;

        // The books belong to this closure, so they need no lock.
        let mut books = SYMBOLS.map(|_| Book::new());
        let engine = orders.group("engine", stage().after(["journal", "decoder"]))?;
        engine.subscribe(placement.member("engine"), move |event| {
            let order = event.order.get().expect("the decoder has run");
            let quote = books[order.symbol].submit(order)?;
            matched.record(event.due);

            quote_producer.publish(quote)?;
            Ok(())
        })?;

        // The table's handler is not urgent, so it need not occupy a core.
        let config = TableConfig::new(SYMBOLS.len(), |quote: &Quote| quote.symbol);
        let config = config.wait_strategy(WaitStrategy::Park);
        let (prices, changes) = Table::new(&quotes, "prices", config)?;

        let feed = Feed {
            producer,
            cpu: placement.cpu_of("feed"),
            latency: sent,
        };
        let market = Self {
            broker,
            orders,
            quotes,
            prices,
            changes,
            latencies,
        };
        Ok((market, feed))
    }
}

/// The only publisher of orders.
pub struct Feed {
    producer: Producer<Event>,
    cpu: Option<usize>,
    latency: Latency,
}

impl Feed {
    /// Pins and prepares the calling thread, which must be the one that will send.
    pub fn prepare_thread(&self) -> Result<()> {
        if let Some(cpu) = self.cpu {
            executor::pin_thread(&[cpu])?;
        }

        executor::prepare_thread();
        Ok(())
    }

    /// Publishes an order as a message of `len` bytes. This waits while the ring is full.
    pub fn send(&mut self, order: &Order, len: usize, due: Instant) -> Result<()> {
        self.producer.publish_in_place(|event| {
            wire::encode(order, len, &mut event.message);
            event.due = due;
            event.order.take();
        })?;

        self.latency.record(due);
        Ok(())
    }
}

/// The nanoseconds from the time at which each order was due. One stage writes them, and they are
/// read after the run, so the lock is never contended.
#[derive(Clone)]
pub struct Latency(Arc<Mutex<Histogram<u64>>>);

impl Latency {
    fn new() -> Self {
        const MAX: Duration = Duration::from_secs(60);

        let mut histogram =
            Histogram::new_with_max(MAX.as_nanos() as u64, 2).expect("valid bounds");

        // This writes every bucket, so that no first write causes a page fault later.
        histogram.reset();
        Self(Arc::new(Mutex::new(histogram)))
    }

    fn record(&self, due: Instant) {
        let nanos = due.elapsed().as_nanos() as u64;

        self.0.lock().unwrap().saturating_record(nanos);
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
mod tests {
    use std::io;

    use super::*;
    use crate::book::Side::{Buy, Sell};
    use crate::book::{LEVELS, Side};

    fn send(feed: &mut Feed, side: Side, shares: u32, price: usize) -> Result<()> {
        let order = Order {
            symbol: 0,
            side,
            shares,
            price,
        };

        feed.send(&order, wire::MIN_LEN, Instant::now())
    }

    #[test]
    fn engine_halts_at_its_first_failure() -> Result<()> {
        let (market, mut feed) = Market::open(&Placement::default(), io::sink())?;
        send(&mut feed, Buy, 10, 100)?;
        send(&mut feed, Sell, 3, 100)?;
        send(&mut feed, Sell, 3, LEVELS)?;
        send(&mut feed, Sell, 3, 100)?;

        let report = market.broker.close();
        let halted_at = Vec::from_iter(report.halts().map(|halt| halt.position.offset));
        assert_eq!(halted_at, [2]);

        assert_eq!(market.prices.get(&0).unwrap().volume, 3);
        assert_eq!(market.latencies.map(|stage| stage.count()), [4, 4, 4, 2]);
        Ok(())
    }

    #[test]
    fn engine_skips_a_message_that_the_decoder_rejects() -> Result<()> {
        let (market, mut feed) = Market::open(&Placement::default(), io::sink())?;
        send(&mut feed, Buy, 10, 100)?;
        feed.producer.publish(Event::empty())?;
        send(&mut feed, Sell, 3, 100)?;

        assert!(market.broker.close().is_drained());
        assert_eq!(market.prices.get(&0).unwrap().volume, 3);
        assert_eq!(market.latencies.map(|stage| stage.count()), [2, 3, 2, 2]);
        Ok(())
    }
}
