//! A price feed with three subscribers that each choose what happens when they fall behind.
//!
//! - The ledger must record every quote, so it makes the feed wait (`Overflow::Block`).
//! - The screen only needs recent prices, so it skips ahead (`Overflow::DropOldest`).
//! - The sampler finishes the quotes that it has and ignores new ones (`Overflow::DropNewest`).
//!
//! All three read the same log. Run it with `cargo run -p ringlog-examples --example prices`.

use std::sync::mpsc;
use std::thread::sleep;
use std::time::Duration;

use ringlog::{Broker, GroupConfig, Overflow, TopicConfig};

const QUOTES: u64 = 20_000;

#[derive(Clone)]
struct Quote {
    cents: u64,
    shares: u64,
}

fn main() -> anyhow::Result<()> {
    let broker = Broker::new();
    let quotes = broker.create_topic(
        "quotes",
        TopicConfig::<Quote>::new().block_when_full(Duration::MAX),
    )?;
    let on_overflow = |policy| GroupConfig::latest().overflow(policy);

    let (entries, recorded) = mpsc::channel();
    let ledger = quotes.subscribe_with_config(on_overflow(Overflow::Block(256)), move |quote| {
        Ok(entries.send(quote.cents * quote.shares)?)
    })?;

    let screen = quotes.subscribe_with_config(on_overflow(Overflow::DropOldest(1)), |quote| {
        // `gap` is the number of quotes that this subscriber lost just before this one.
        let (number, dollars) = (quote.offset(), quote.cents as f64 / 100.0);
        println!("quote {number:>5}: ${dollars:.2} ({} skipped)", quote.gap());
        sleep(Duration::from_millis(100)); // Drawing is slow.
        Ok(())
    })?;

    let sampler = quotes.subscribe_with_config(on_overflow(Overflow::DropNewest(16)), |_| {
        sleep(Duration::from_millis(5)); // Analyzing a quote is slow.
        Ok(())
    })?;

    // The price takes a random walk, in bursts of 200 quotes.
    let (mut rng, mut cents, mut turnover) = (fastrand::Rng::with_seed(1), 10_000, 0);
    for number in 1..=QUOTES {
        cents = cents + rng.u64(0..=4) - 2;
        let shares = rng.u64(1..=100);
        turnover += cents * shares;
        quotes.publish(Quote { cents, shares })?;
        if number % 200 == 0 {
            sleep(Duration::from_millis(10));
        }
    }
    // Closing delivers the quotes that are still queued.
    broker.close_timeout(Duration::MAX)?;

    println!("\n{QUOTES} quotes published");
    for (name, subscription) in [("ledger", ledger), ("screen", screen), ("sampler", sampler)] {
        let counters = subscription.stats().counters;
        println!(
            "{name:<8} {:>5} handled, {:>5} dropped",
            counters.acked, counters.dropped
        );
        assert_eq!(counters.acked + counters.dropped, QUOTES);
    }
    assert_eq!(recorded.iter().sum::<u64>(), turnover);
    println!(
        "the ledger matches the feed's turnover of ${}.{:02}",
        turnover / 100,
        turnover % 100
    );
    Ok(())
}
