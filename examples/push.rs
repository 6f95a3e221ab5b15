//! Push handlers: the broker calls a closure for each record, and its result settles the record.
//!
//! Run it with `cargo run -p ringlog-examples --example push`.

use std::time::Duration;

use ringlog::{Broker, Failure, GroupConfig, Record, RetryPolicy, TopicConfig};

#[derive(Clone, Debug)]
struct Purchase {
    customer: &'static str,
    cents: i64,
}

fn charge(purchase: Record<'_, Purchase>) -> Result<(), Failure> {
    if purchase.cents < 0 {
        // A retry cannot fix this, so the record becomes a dead letter at once.
        return Err(Failure::reject("the amount is negative"));
    }
    if purchase.customer == "bob" && purchase.attempt() == 1 {
        // Any other error is retried. Later records of this partition wait for the retry.
        return Err("the bank did not answer".into());
    }
    println!(
        "billing: charged {:?} on attempt {}",
        purchase.value(),
        purchase.attempt()
    );
    Ok(())
}

fn main() -> anyhow::Result<()> {
    let broker = Broker::new();
    let config = TopicConfig::<Purchase>::new()
        .partitions(2)
        .key(|purchase| purchase.customer);
    let orders = broker.create_topic("orders", config)?;

    // The two members of this group get one partition each.
    let retry = RetryPolicy::exponential(3, Duration::from_millis(10));
    let config = GroupConfig::earliest()
        .retry(retry)
        // Without a hook, a dead letter would make the close fail.
        .on_dead_letter(|dead_letter| eprintln!("{dead_letter}"));
    let billing = orders.group("billing", config)?;
    billing.subscribe("first", charge)?;
    billing.subscribe("second", charge)?;

    // Another group receives every record too, regardless of the failures in `billing`.
    orders
        .group("audit", GroupConfig::earliest())?
        .subscribe("logger", |purchase| {
            println!(
                "audit: {:?} is at {}",
                purchase.value(),
                purchase.position()
            );
            Ok(())
        })?;

    for (customer, cents) in [("alice", 1250), ("bob", 400), ("carol", -1), ("alice", 99)] {
        orders.publish(Purchase { customer, cents })?;
    }

    let report = broker.close_timeout(Duration::from_secs(60))?;
    println!("{report}");
    Ok(())
}
