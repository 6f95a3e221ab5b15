//! Deterministic testing: a simulator runs minutes of retries at once, without threads or sleeps.
//!
//! Run it with `cargo run -p ringlog-examples --example deterministic_testing`. In your own
//! crate, enable ringlog's `testing` feature in `[dev-dependencies]` and put the body of `main` in
//! a `#[test]`.

use std::time::Duration;

use ringlog::testing::{FlakyHandler, Simulator};
use ringlog::{Broker, Error, Failure, Group, GroupConfig, Record, RetryPolicy};
use ringlog::{Topic, TopicConfig};

const MINUTE: Duration = Duration::from_secs(60);

/// The code under test. It takes any broker, so the program and its tests share it.
fn start_mailer(
    broker: &Broker,
    send: impl FnMut(Record<'_, String>) -> Result<(), Failure> + Send + 'static,
) -> Result<(Topic<String>, Group<String>), Error> {
    let emails = broker.create_topic("emails", TopicConfig::new().partitions(3))?;
    let retry = RetryPolicy::exponential(3, MINUTE).jitter(0.5);
    let mailer = emails.group("mailer", GroupConfig::earliest().retry(retry))?;
    mailer.subscribe("sender", send)?;
    Ok((emails, mailer))
}

/// Checks one schedule, and returns the simulated time at which the mailer gave up.
fn check(seed: u64) -> Result<Duration, Error> {
    let simulator = Simulator::new(seed);
    let start = simulator.now();
    // Every address fails once, and the invalid one always fails.
    let server = FlakyHandler::new(1).poison(|address: &String| !address.contains('@'));
    let (emails, mailer) = start_mailer(simulator.broker(), server.handler())?;
    for address in ["ada@example.com", "invalid", "bob@example.com"] {
        emails.publish(address.into())?;
    }

    // The first attempts fail, and no retry is due until the clock moves.
    simulator.run_until_idle();
    assert_eq!(mailer.stats().counters.retried, 3);
    assert!(server.payloads().is_empty());

    simulator.advance(MINUTE);
    assert_eq!(server.payloads().len(), 2);

    simulator.advance(2 * MINUTE);
    let dead_letters = mailer.dead_letters(None, usize::MAX)?;
    assert_eq!(dead_letters.len(), 1);
    assert_eq!(dead_letters[0].payload().unwrap(), "invalid");

    // The dead letter is only in memory, so the close reports it.
    assert!(simulator.broker().close().is_err());
    Ok(dead_letters[0].failed_at().saturating_duration_since(start))
}

fn main() -> anyhow::Result<()> {
    for seed in 0..5 {
        let elapsed = check(seed)?;
        println!("seed {seed}: the mailer gave up after {elapsed:.1?} of simulated time");
        // The seed decides the jitter and the order of tasks, so a run repeats exactly.
        assert_eq!(check(seed)?, elapsed);
    }
    Ok(())
}
