//! A pool of parsers, an archive and a ledger with a shard for each partition.
//!
//! ```text
//!                   ┌─► archive
//!   feed ─► lines ──┤
//!                   └─► parsers ─► router ─► entries ─► shards
//! ```
//!
//! The account of a line is known only after parsing, so a router copies each entry to a second
//! topic, which has the account as its key. The router runs after the pool, and therefore publishes
//! the entries in their original order.
//!
//! Run it with `cargo run -p ringlog-examples --example shards`.

use std::collections::HashMap;
use std::sync::OnceLock;

use ringlog::{Broker, DeliveryOrder, Error, GroupConfig, TopicConfig};

struct Line {
    text: &'static str,
    /// The account and the amount.
    entry: OnceLock<(u64, u64)>,
}

fn main() -> Result<(), Error> {
    let broker = Broker::new();
    let (lines, mut feed) = broker.create_single_producer("lines", TopicConfig::<Line>::new())?;
    let config = TopicConfig::<(u64, u64)>::new()
        .partitions(4)
        .key(|entry| &entry.0);
    let entries = broker.create_topic("entries", config)?;

    let archive = lines.group("archive", GroupConfig::stage())?;
    let parsers = lines.group("parsers", GroupConfig::stage().order(DeliveryOrder::Shared))?;
    let router = lines.group("router", GroupConfig::stage().after(["parsers"]))?;
    let ledger = entries.group("ledger", GroupConfig::stage())?;

    archive.subscribe("worker", |line| {
        println!("archiving {}", line.text);
        Ok(())
    })?;

    for index in 0..3 {
        parsers.subscribe(format!("parser-{index}"), |line| {
            let (account, amount) = line.text.split_once(' ').ok_or("the line has no amount")?;
            line.entry
                .set((account.parse()?, amount.parse()?))
                .or(Err("the line is already parsed"))?;
            Ok(())
        })?;
    }

    let output = router.output(&entries)?;
    router.subscribe("worker", move |line| {
        output.publish(*line.entry.get().ok_or("the line is not parsed")?)?;
        Ok(())
    })?;

    ledger.subscribe_per_partition("shard", |_partition| {
        let mut balances = HashMap::<u64, u64>::new();
        move |entry| {
            let (account, amount) = *entry;
            let balance = balances.entry(account).or_default();
            *balance += amount;
            println!("account {account} has {balance}");
            Ok(())
        }
    })?;

    for text in ["7 100", "8 20", "7 5"] {
        feed.publish(Line {
            text,
            entry: OnceLock::new(),
        })?;
    }
    drop(feed);

    broker.wait_until_done(&lines)?;
    broker.close()?;
    Ok(())
}
