//! Ships log lines in bulk, to a destination that can be down or refuse a line.
//!
//! The member's `prefetch` and `linger` gather up to 500 lines for each request. A refused line
//! becomes a dead letter, and the other lines of its batch are still shipped.
//!
//! Run it with `cargo run -p ringlog-examples --example bulk_writes`.

use std::time::Duration;

use ringlog::config::MemberConfig;
use ringlog::{Batch, Broker, Error, Failure, GroupConfig, Record, RetryPolicy, TopicConfig};

/// Fails if the destination is down, and returns `false` if it refuses one of the lines.
fn upload(lines: &[Record<String>]) -> std::io::Result<bool> {
    println!("sending {} lines in one request", lines.len());
    Ok(lines.iter().all(|line| !line.contains('\0')))
}

/// Ships the lines. If they are refused, ships each half separately to find the bad line.
fn ship(batch: &Batch<String>, lines: &[Record<String>]) -> Result<(), Failure> {
    let last = lines[lines.len() - 1].offset();

    if upload(lines)? {
        batch.ack_through(last)?;
    } else if lines.len() == 1 {
        batch.settle(last, Err(Failure::reject("the line was refused")))?;
    } else {
        let (first_half, second_half) = lines.split_at(lines.len() / 2);
        ship(batch, first_half)?;
        ship(batch, second_half)?;
    }
    Ok(())
}

fn main() -> Result<(), Error> {
    let broker = Broker::new();

    // The topic must have room for all lines that are logged while the destination is down.
    let lines = broker.create_topic("lines", TopicConfig::<String>::new().capacity(100_000))?;

    // With unlimited attempts, the group retries a failed batch as a whole until the destination
    // is back. With a limit, it would retry the lines one at a time.
    let retry = RetryPolicy::exponential(1, Duration::from_millis(100))
        .max_delay(Duration::from_secs(5))
        .unlimited_attempts();
    let config = GroupConfig::earliest()
        .retry(retry)
        .on_dead_letter(|line| eprintln!("{line}"));
    let shippers = lines.group("shippers", config)?;

    let member = MemberConfig::new("shipper")
        .prefetch(500)
        .linger(Duration::from_millis(200));
    shippers.subscribe_batch(member, |batch| ship(batch, &Vec::from_iter(batch)))?;

    // Logging must not wait, so the loop uses `try_publish`. If the topic is full, the error gives
    // the line back, and the stats count it as `rejected`.
    lines.publish("a corrupt \0 line".into())?;
    for number in 0..1200 {
        if let Err(error) = lines.try_publish(format!("request {number} has finished")) {
            eprintln!("{}", error.value);
        }
    }

    // The timeout must exceed the longest retry delay.
    broker.close_timeout(Duration::from_secs(60))?;

    assert_eq!(shippers.stats().counters.acked, 1200);
    assert_eq!(shippers.dead_letters(None, 10)?.len(), 1);
    Ok(())
}
