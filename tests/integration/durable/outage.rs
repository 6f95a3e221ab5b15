//! One key in a hundred fails for a simulated day, while records flow and the process restarts.
//!
//! `RINGLOG_OUTAGE_RECORDS` sets the number of records, from which the other sizes follow. A million
//! have 10,000 keys, 20 clean restarts and 100 kills.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::Timestamp;
use ringlog::{Failure, GroupConfig, Order, Record, RetryPolicy, Topic};

use super::{config, simulator_on, store};
use crate::support::{TestResult, secs};

const DAY: Duration = secs(24 * 3600);
const RECORDS_PER_KEY: u64 = 100;
const RETRY: RetryPolicy = RetryPolicy::exponential(1, secs(1))
    .max_delay(secs(3600))
    .unlimited_attempts();

/// What the handler has seen of one record.
#[derive(Clone, Copy, Default)]
struct Seen {
    published: Timestamp,
    attempts: u32,
    /// When its next attempt is due.
    due: Timestamp,
    has_succeeded: bool,
    /// Whether a kill may have undone its last attempts.
    is_in_doubt: bool,
}

/// Checks each call of the handler. Record `n` has the value `n` and the key `n % keys`.
struct Checker {
    keys: u64,
    records: Vec<Seen>,
    /// The records that have been delivered since the last checkpoint that the test has forced.
    unflushed: Vec<usize>,
    repeats: u64,
    /// The violations. A panic in the handler would only fail its record.
    errors: Vec<String>,
}

impl Checker {
    fn is_down(&self, value: u64, now: Timestamp) -> bool {
        (value % self.keys).is_multiple_of(100) && now < Timestamp::ZERO.saturating_add(DAY)
    }

    fn require(&mut self, condition: bool, value: u64, rule: &str) {
        if !condition {
            self.errors.push(format!("record {value}: {rule}"));
        }
    }

    fn handle(&mut self, record: Record<'_, u64>, now: Timestamp) -> Result<(), Failure> {
        let value = *record;
        let seen = self.records[value as usize];
        self.unflushed.push(value as usize);

        if seen.is_in_doubt {
            self.repeats += 1;
        } else {
            self.require(!seen.has_succeeded, value, "it was repeated");
            self.require(now >= seen.due, value, "its retry was early");
            self.require(
                record.attempt() == seen.attempts + 1,
                value,
                "its attempts were lost",
            );
        }

        if let Some(previous) = value.checked_sub(self.keys) {
            let is_in_order = self.records[previous as usize].has_succeeded;
            self.require(is_in_order, value, "it overtook a record of its key");
        }
        if !self.is_down(value, Timestamp::ZERO) && !seen.has_succeeded {
            self.require(now == seen.published, value, "its healthy key was delayed");
        }

        let is_down = self.is_down(value, now);
        self.records[value as usize] = Seen {
            attempts: record.attempt(),
            due: now.saturating_add(RETRY.delay_for(record.attempt())),
            has_succeeded: !is_down,
            is_in_doubt: false,
            ..seen
        };

        if is_down {
            return Err("the endpoint is down".into());
        }
        Ok(())
    }

    fn note_kill(&mut self) {
        for index in self.unflushed.drain(..) {
            self.records[index].is_in_doubt = true;
        }
    }
}

fn start(
    disk: &SimulatedDisk,
    now: Timestamp,
    checker: &Arc<Mutex<Checker>>,
) -> Result<(Simulator, Topic<u64>), ringlog::Error> {
    let simulator = simulator_on(disk);
    simulator.advance(now.saturating_duration_since(Timestamp::ZERO));

    let keys = checker.lock().unwrap().keys;
    let config = config().key_with(move |value| value % keys);
    let topic = simulator.broker().create_topic("t", config)?;

    let config = GroupConfig::earliest().order(Order::Key).retry(RETRY);
    let group = topic.group("g", config)?;
    for name in ["a", "b"] {
        let checker = checker.clone();
        let broker = simulator.broker().clone();

        group.subscribe(name, move |record| {
            checker.lock().unwrap().handle(record, broker.now())
        })?;
    }
    Ok((simulator, topic))
}

#[test]
fn failing_keys_delay_only_themselves_across_restarts_and_kills() -> TestResult {
    let count = std::env::var("RINGLOG_OUTAGE_RECORDS").map_or(20_000, |n| n.parse().unwrap());
    let periods: u64 = (count / 1_000_000 * 120).max(12);

    let checker = Arc::new(Mutex::new(Checker {
        keys: count / RECORDS_PER_KEY,
        records: vec![Seen::default(); count as usize],
        unflushed: Vec::new(),
        repeats: 0,
        errors: Vec::new(),
    }));
    let mut rng = fastrand::Rng::with_seed(count);
    let mut disk = SimulatedDisk::new(0);
    let (mut simulator, mut topic) = start(&disk, Timestamp::ZERO, &checker)?;

    for period in 0..periods {
        topic.flush()?;
        checker.lock().unwrap().unflushed.clear();

        let values = period * count / periods..(period + 1) * count / periods;
        for value in values.clone() {
            checker.lock().unwrap().records[value as usize].published = simulator.now();
        }
        store(&topic, values.clone());

        // The process stops in the middle of its work.
        for _ in 0..rng.u64(..(values.end - values.start) / 2) {
            simulator.step();
        }
        let now = simulator.now();

        if period % 6 == 0 {
            simulator.broker().close_timeout(Duration::ZERO);
            disk = disk.restart();
        } else {
            disk = disk.restart();
            simulator.broker().close_timeout(Duration::ZERO);
            checker.lock().unwrap().note_kill();
        }

        (simulator, topic) = start(&disk, now, &checker)?;
        simulator.advance(DAY / periods as u32);
    }
    simulator.advance(2 * secs(3600));

    let checker = checker.lock().unwrap();
    assert_eq!(checker.errors.first(), None);
    assert!(checker.records.iter().all(|seen| seen.has_succeeded));
    assert_eq!(topic.find_group("g")?.lag()?, 0);

    println!(
        "{count} records, {periods} stops, {} repeats",
        checker.repeats
    );
    assert!(checker.repeats > 0, "no kill has interrupted any work");
    Ok(())
}
