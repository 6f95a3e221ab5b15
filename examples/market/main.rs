//! A small stock exchange, built as a stage graph on one topic.
//!
//! ```text
//!          ┌─► journal ─┐
//!   feed ──┼─► risk ────┴─► matching
//!          └─► screen
//! ```
//!
//! The journal and the risk check run in parallel. Matching reads each order from the same slot
//! once both have committed it, and never sees an order that the risk check rejected. The screen
//! reads only ten times per second, so it drops all but the latest orders.
//!
//! Run it with `cargo run --release -p market`, and append `-- --help` for the options. This
//! file contains the stage graph, `book.rs` the orders and the order book, and `display.rs` the
//! output.
#![forbid(unsafe_code)]

mod book;
mod display;

use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use clap::{Parser, value_parser};
use hdrhistogram::Histogram;
use ringlog::{Broker, Consumer, Failure, Group, GroupConfig, Overflow, Topic, TopicConfig};

use crate::book::{Book, Order, SYMBOLS, random_orders};
use crate::display::Display;

/// The risk check rejects an order that is worth more than $100,000.
const RISK_LIMIT_CENTS: u64 = 10_000_000;
const SCREEN_CAPACITY: usize = 2 * SYMBOLS.len();
const REFRESH_INTERVAL: Duration = Duration::from_millis(100);

/// Sends random orders through a journal, a risk check and a matching engine.
#[derive(Parser)]
#[command(name = "market")]
struct Args {
    /// Duration of the feed
    #[arg(short, long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=60))]
    seconds: u32,

    /// Orders per second
    #[arg(short, long, default_value_t = 20_000)]
    #[arg(value_parser = value_parser!(u32).range(1..=10_000_000))]
    rate: u32,

    /// Seed of the random orders
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let mut market = Market::open()?;
    let mut display = Display::new(&args)?;

    let topic = market.topic.clone();
    let sent = thread::scope(|scope| {
        let feed = scope.spawn(|| run_feed(&topic, &args));
        while !feed.is_finished() {
            thread::sleep(REFRESH_INTERVAL);
            market.refresh_screen()?;
            display.update(&market)?;
        }
        feed.join().expect("the feed panicked")
    })?;
    market.close()?;

    display.finish(&market, &sent)?;
    market.check(&sent)?;
    Ok(writeln!(io::stdout(), "All totals add up.")?)
}

/// Publishes random orders on a fixed schedule.
fn run_feed(topic: &Topic<Order>, args: &Args) -> Result<Sent> {
    // Each order carries the time at which it is due, and latency is measured from that time. The
    // time of the publish would hide the delay of a feed that is behind (coordinated omission).
    let start = Instant::now();
    let schedule = (0..args.seconds * args.rate)
        .map(|number| start + Duration::from_secs(number.into()) / args.rate);
    // If the rate is too high for this machine, the feed stops one second late.
    let deadline = start + Duration::from_secs(u64::from(args.seconds) + 1);

    let mut sent = Sent::default();
    for order in random_orders(args.seed, schedule).take_while(|_| Instant::now() < deadline) {
        thread::sleep(order.due.saturating_duration_since(Instant::now()));
        sent.publish(topic, order)?;
    }
    Ok(sent)
}

/// What the feed has published.
#[derive(Default)]
struct Sent {
    orders: u64,
    shares: u64,
}

impl Sent {
    fn publish(&mut self, topic: &Topic<Order>, order: Order) -> Result<()> {
        topic.publish(order)?;
        self.orders += 1;
        self.shares += order.shares;
        Ok(())
    }
}

/// A group and the state of its only member.
struct Stage<S> {
    group: Group<Order>,
    state: Arc<Mutex<S>>,
    /// The nanoseconds from the time an order was due until this stage had processed it.
    latency: Arc<Mutex<Histogram<u64>>>,
}

impl<S: Default + Send + 'static> Stage<S> {
    fn new(group: Group<Order>) -> Self {
        let latency = Histogram::new(3).expect("the precision is valid");
        Self {
            group,
            state: Arc::default(),
            latency: Arc::new(Mutex::new(latency)),
        }
    }

    /// Calls `handle` for each order, on a thread of its own.
    fn spawn(
        group: Group<Order>,
        handle: fn(&mut S, &Order) -> Result<(), Failure>,
    ) -> Result<Self> {
        let stage = Self::new(group);
        let (state, latency) = (stage.state.clone(), stage.latency.clone());
        stage.group.subscribe("worker", move |order| {
            let result = handle(&mut state.lock().unwrap(), &order);
            *latency.lock().unwrap() += order.due.elapsed().as_nanos() as u64;
            result
        })?;
        Ok(stage)
    }
}

struct Market {
    broker: Broker,
    topic: Topic<Order>,
    /// Counts all shares. A real journal would write the orders to a disk.
    journal: Stage<u64>,
    /// Counts the rejected shares.
    risk: Stage<u64>,
    matching: Stage<[Book; SYMBOLS.len()]>,
    /// Keeps the latest order of each symbol.
    screen: Stage<[Option<Order>; SYMBOLS.len()]>,
    screen_consumer: Consumer<Order>,
}

impl Market {
    /// Creates the topic and starts the stages.
    fn open() -> Result<Self> {
        let broker = Broker::new();
        // With one partition, all stages see the orders in the same sequence. When the partition is
        // full, the feed waits for the slowest stage.
        let config = TopicConfig::<Order>::new().key(|order| &order.symbol);
        let topic = broker.create_topic("orders", config.capacity(8192).block(Duration::MAX))?;

        let group = topic.group("journal", GroupConfig::earliest())?;
        let journal = Stage::spawn(group, |shares, order| {
            *shares += order.shares;
            Ok(())
        })?;

        // A rejected order becomes a dead letter, which the stages after this one skip.
        let group = topic.group("risk", GroupConfig::earliest())?;
        let risk = Stage::spawn(group, |rejected_shares, order| {
            if order.cents * order.shares > RISK_LIMIT_CENTS {
                *rejected_shares += order.shares;
                return Err(Failure::reject("the order exceeds the risk limit"));
            }
            Ok(())
        })?;

        let group = topic.group(
            "matching",
            GroupConfig::earliest().after(["journal", "risk"]),
        )?;
        let matching = Stage::spawn(group, |engine: &mut [Book; SYMBOLS.len()], order| {
            engine[order.symbol].submit(order);
            Ok(())
        })?;

        // With the overflow policy, the feed never waits for the screen.
        let overflow = Overflow::DropOldest(SCREEN_CAPACITY);
        let group = topic.group("screen", GroupConfig::latest().overflow(overflow))?;
        let screen_consumer = group.consumer("window")?;
        let screen = Stage::new(group);

        Ok(Self {
            broker,
            topic,
            journal,
            risk,
            matching,
            screen,
            screen_consumer,
        })
    }

    /// Receives the orders that are waiting for the screen.
    fn refresh_screen(&mut self) -> Result<()> {
        // A batch contains only consecutive records, so this takes several calls. The loop is
        // bounded because a fast feed always has another order.
        for _ in 0..SCREEN_CAPACITY {
            let Ok(batch) = self.screen_consumer.try_recv(SCREEN_CAPACITY) else {
                break;
            };
            for order in batch.iter() {
                self.screen.state.lock().unwrap()[order.symbol] = Some(*order);
                *self.screen.latency.lock().unwrap() += order.due.elapsed().as_nanos() as u64;
            }
            batch.ack()?;
        }
        Ok(())
    }

    /// Waits until all stages have processed their backlog, and stops them.
    fn close(&mut self) -> Result<()> {
        self.refresh_screen()?;
        let report = self.broker.close_timeout(Duration::from_secs(60));
        ensure!(report.is_drained(), "{report}");
        Ok(())
    }

    /// Checks that the stages account for every order and every share.
    fn check(&self, sent: &Sent) -> Result<()> {
        let journal = self.journal.group.stats().counters;
        let risk = self.risk.group.stats().counters;
        let matching = self.matching.group.stats().counters;
        let screen = self.screen.group.stats().counters;
        ensure!(journal.acked == sent.orders);
        ensure!(risk.acked + risk.dead_lettered == sent.orders);
        ensure!(matching.acked == risk.acked);
        ensure!(matching.withheld == risk.dead_lettered);
        ensure!(screen.acked + screen.dropped == sent.orders);

        // Each trade uses the shares of two orders.
        let engine = self.matching.state.lock().unwrap();
        let accepted: u64 = engine
            .iter()
            .map(|book| 2 * book.traded() + book.resting())
            .sum();
        ensure!(accepted + *self.risk.state.lock().unwrap() == sent.shares);
        ensure!(*self.journal.state.lock().unwrap() == sent.shares);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn totals_add_up_with_rejections_and_an_idle_screen() -> Result<()> {
        let (mut market, mut sent) = (Market::open()?, Sent::default());
        // The partition is smaller than this, so the test hangs if the screen blocks the feed.
        for order in random_orders(1, std::iter::repeat_n(Instant::now(), 10_000)) {
            sent.publish(&market.topic, order)?;
        }
        market.close()?;
        market.check(&sent)?;
        assert!(market.matching.group.stats().counters.withheld > 0);
        assert_eq!(
            market.screen.group.stats().counters.acked,
            SCREEN_CAPACITY as u64
        );

        sent.shares += 1;
        assert!(market.check(&sent).is_err());
        Ok(())
    }
}
