//! A graph of stages on one ring, which ends when its feed is dropped.
//!
//! ```text
//!           ┌─► journal ─┐
//!   feed ───┤            ├─► engine
//!           └─► pricer ──┘
//! ```
//!
//! Run it with `cargo run -p ringlog-examples --example stages`. Append `-- --panic` to see how the
//! failure of a stage reaches `main`.

use std::sync::OnceLock;
use std::{env, thread};

use ringlog::{Broker, Error, GroupConfig, Producer, TopicConfig};

const TRADES: u64 = 10_000;
const PRICE: u64 = 25;

#[derive(Default)]
struct Trade {
    shares: u64,
    /// The pricer writes this, and the engine reads it from the same slot.
    cost: OnceLock<u64>,
}

/// Publishes the trades. Returning drops the producer, which ends the topic.
fn run_feed(mut feed: Producer<Trade>) -> Result<(), Error> {
    for shares in 1..=TRADES {
        // The slot still has its value from the last lap, so overwrite every field.
        let mut trade = feed.reserve()?;
        trade.shares = shares;
        trade.cost = OnceLock::new();
        trade.publish()?;
    }
    Ok(())
}

fn main() -> Result<(), Error> {
    let should_panic = env::args().any(|argument| argument == "--panic");

    let broker = Broker::new();
    let config = TopicConfig::new().capacity(1024).factory(Trade::default);
    let (trades, feed) = broker.create_single_producer("trades", config)?;

    // Create all groups before the feed starts, because it waits only for those that exist.
    let journal = trades.group("journal", GroupConfig::stage())?;
    let pricer = trades.group("pricer", GroupConfig::stage())?;
    let engine = trades.group("engine", GroupConfig::stage().after(["journal", "pricer"]))?;

    // A batch has everything that is available, so a real journal would sync once for all of it.
    journal.subscribe_batch("writer", |batch| {
        if batch.offsets().end == TRADES {
            println!("the journal has all {TRADES} trades");
        }
        Ok(())
    })?;

    pricer.subscribe("worker", move |trade| {
        if should_panic && trade.shares == 4321 {
            panic!("there is no price for {} shares", trade.shares);
        }

        let cost = trade.shares * PRICE;
        trade.cost.set(cost).or(Err("the slot was not reset"))?;
        Ok(())
    })?;

    let feeder = thread::spawn(move || run_feed(feed));

    // This runs on the main thread, so it can borrow its state.
    let mut total = 0;
    engine.consumer("worker")?.for_each(|trade| {
        total += trade.cost.get().ok_or("the trade has no price")?;
        Ok(())
    })?;

    // The close reports a halt in any stage, which would be the cause of an error in the feed.
    broker.close()?;
    feeder.join().expect("the feed has panicked")?;

    println!("the total is {total}");
    assert_eq!(total, PRICE * TRADES * (TRADES + 1) / 2);
    Ok(())
}
