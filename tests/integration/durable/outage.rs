//! One key in a hundred fails for a simulated day, while records flow and the process restarts.
//!
//! `RINGLOG_OUTAGE_RECORDS` sets the number of records, from which the other sizes follow. A million
//! have 10,000 keys, 20 clean restarts and 100 simulated power failures. `RINGLOG_OUTAGE_KILLS` does
//! the same for a child process that is killed: 100 kills have a million records.

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::Timestamp;
use ringlog::{DeliveryOrder, Error, GroupConfig, RetryPolicy, Topic};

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

fn is_down(key: u64, now: Timestamp) -> bool {
    key.is_multiple_of(100) && now < Timestamp::ZERO.saturating_add(DAY)
}

impl Checker {
    fn new(count: u64) -> Self {
        Self {
            keys: count / RECORDS_PER_KEY,
            records: vec![Seen::default(); count as usize],
            unflushed: Vec::new(),
            repeats: 0,
            errors: Vec::new(),
        }
    }

    fn require(&mut self, condition: bool, value: u64, rule: &str) {
        if !condition {
            self.errors.push(format!("record {value}: {rule}"));
        }
    }

    fn note_publish(&mut self, values: Range<u64>, now: Timestamp) {
        for value in values {
            self.records[value as usize].published = now;
        }
    }

    fn note_call(&mut self, value: u64, attempt: u32, now: Timestamp) {
        let key = value % self.keys;
        let seen = self.records[value as usize];
        self.unflushed.push(value as usize);

        if seen.is_in_doubt {
            self.repeats += 1;
        } else {
            self.require(!seen.has_succeeded, value, "it was repeated");
            self.require(now >= seen.due, value, "its retry was early");
            self.require(
                attempt == seen.attempts + 1,
                value,
                "its attempts were lost",
            );
        }

        if let Some(previous) = value.checked_sub(self.keys) {
            let is_in_order = self.records[previous as usize].has_succeeded;
            self.require(is_in_order, value, "it overtook a record of its key");
        }
        if !is_down(key, Timestamp::ZERO) && !seen.has_succeeded {
            self.require(now == seen.published, value, "its healthy key was delayed");
        }

        self.records[value as usize] = Seen {
            attempts: attempt,
            due: now.saturating_add(RETRY.delay_for(attempt)),
            has_succeeded: !is_down(key, now),
            is_in_doubt: false,
            ..seen
        };
    }

    fn note_kill(&mut self) {
        for index in self.unflushed.drain(..) {
            self.records[index].is_in_doubt = true;
        }
    }

    fn finish(&self, stops: u64) {
        assert_eq!(self.errors.first(), None);
        assert!(self.records.iter().all(|seen| seen.has_succeeded));

        let count = self.records.len();
        println!("{count} records, {stops} stops, {} repeats", self.repeats);
        assert!(self.repeats > 0, "no kill has interrupted any work");
    }
}

/// Declares the topic and its group at the time `now`. The handler passes the value, the attempt and
/// the time of each call to `report`.
fn declare(
    simulator: &Simulator,
    now: Timestamp,
    keys: u64,
    report: impl Fn(u64, u32, Timestamp) + Clone + Send + Sync + 'static,
) -> Result<Topic<u64>, Error> {
    simulator.advance(now.saturating_duration_since(Timestamp::ZERO));

    let config = config().key_with(move |value| value % keys);
    let topic = simulator.broker().create_topic("t", config)?;

    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Key)
        .retry(RETRY);
    let group = topic.group("g", config)?;
    for name in ["a", "b"] {
        let report = report.clone();
        let broker = simulator.broker().clone();

        group.subscribe(name, move |record| {
            report(*record, record.attempt(), broker.now());

            if is_down(*record % keys, broker.now()) {
                return Err("the endpoint is down".into());
            }
            Ok(())
        })?;
    }
    Ok(topic)
}

fn start(
    disk: &SimulatedDisk,
    now: Timestamp,
    checker: &Arc<Mutex<Checker>>,
) -> Result<(Simulator, Topic<u64>), Error> {
    let simulator = simulator_on(disk);
    let keys = checker.lock().unwrap().keys;
    let checker = checker.clone();

    let topic = declare(&simulator, now, keys, move |value, attempt, now| {
        checker.lock().unwrap().note_call(value, attempt, now);
    })?;
    Ok((simulator, topic))
}

#[test]
fn failing_keys_delay_only_themselves_across_restarts_and_kills() -> TestResult {
    let count = std::env::var("RINGLOG_OUTAGE_RECORDS").map_or(20_000, |n| n.parse().unwrap());
    let periods: u64 = (count / 1_000_000 * 120).max(12);

    let checker = Arc::new(Mutex::new(Checker::new(count)));
    let mut rng = fastrand::Rng::with_seed(count);
    let mut disk = SimulatedDisk::new(0);
    let (mut simulator, mut topic) = start(&disk, Timestamp::ZERO, &checker)?;

    for period in 0..periods {
        topic.flush()?;
        checker.lock().unwrap().unflushed.clear();

        let values = period * count / periods..(period + 1) * count / periods;
        checker
            .lock()
            .unwrap()
            .note_publish(values.clone(), simulator.now());
        store(&topic, values.clone());

        // The process stops in the middle of its work.
        for _ in 0..rng.u64(..(values.end - values.start) / 2) {
            simulator.step();
        }
        let now = simulator.now();

        if period % 6 == 0 {
            let _ = simulator.broker().close_timeout(Duration::ZERO);
            disk = disk.restart();
        } else {
            disk = disk.restart();
            let _ = simulator.broker().close_timeout(Duration::ZERO);
            checker.lock().unwrap().note_kill();
        }

        (simulator, topic) = start(&disk, now, &checker)?;
        simulator.advance(DAY / periods as u32);
    }
    simulator.advance(2 * secs(3600));

    checker.lock().unwrap().finish(periods);
    assert_eq!(topic.find_group("g")?.lag()?, 0);
    Ok(())
}

/// The same checks for a child process that uses a real directory, and is ended by `SIGKILL`.
#[cfg(unix)]
mod kill {
    use std::io::{self, BufRead, BufReader, Read};
    use std::os::unix::process::ExitStatusExt;
    use std::path::PathBuf;
    use std::process::{self, Stdio};
    use std::sync::atomic::{AtomicU64, Ordering::SeqCst};

    use ringlog::config::BrokerConfig;
    use ringlog::durable::StorageConfig;
    use serde::{Deserialize, Serialize};

    use super::super::{child_argument, child_command};
    use super::*;

    const SIGKILL: i32 = 9;
    /// Separates the events from the output of the test harness.
    const PREFIX: &str = "event: ";

    /// In each step, the child publishes its share of the records and advances its clock.
    const STEPS_PER_RUN: u64 = 4;

    #[derive(Serialize, Deserialize)]
    enum Event {
        Publishing(Range<u64>),
        /// The value, the attempt and the time in nanoseconds.
        Call(u64, u32, u64),
        Flushed,
        /// The clock is about to advance to the start of this step.
        Advancing(u64),
        /// The child does nothing more.
        Stopped,
    }

    /// The work of one child.
    #[derive(Serialize, Deserialize)]
    struct Run {
        directory: PathBuf,
        count: u64,
        steps_per_day: u64,
        steps: Range<u64>,
        /// The child stops inside its handler after this many calls.
        max_calls: u64,
    }

    impl Run {
        fn time_of(&self, step: u64) -> Timestamp {
            Timestamp::ZERO.saturating_add(DAY * step as u32 / self.steps_per_day as u32)
        }

        /// Does the work in the child.
        fn work(&self) -> TestResult {
            let storage = StorageConfig::new(&self.directory);
            let simulator = Simulator::open(1, storage, BrokerConfig::new())?;
            let now = self.time_of(self.steps.start);
            let keys = self.count / RECORDS_PER_KEY;

            let calls_left = Arc::new(AtomicU64::new(self.max_calls));
            let topic = declare(&simulator, now, keys, move |value, attempt, now| {
                report(Event::Call(value, attempt, now.as_nanos()));

                if calls_left.fetch_sub(1, SeqCst) == 1 {
                    wait_for_kill();
                }
            })?;

            for step in self.steps.clone() {
                let end = self.count.min((step + 1) * self.count / self.steps_per_day);
                let values = topic.stats().partitions[0].end..end;
                report(Event::Publishing(values.clone()));
                store(&topic, values);
                simulator.run_until_idle();

                report(Event::Advancing(step + 1));
                simulator.advance(
                    self.time_of(step + 1)
                        .saturating_duration_since(simulator.now()),
                );
                topic.flush()?;
                report(Event::Flushed);
            }
            wait_for_kill()
        }

        /// Kills a child after `max_events` events or when it has stopped, and returns all events.
        fn kill_after(&self, max_events: usize) -> Vec<Event> {
            let mut command = child_command(self);
            command.stdin(Stdio::piped()).stdout(Stdio::piped());
            let mut child = command.spawn().unwrap();

            let lines = BufReader::new(child.stdout.take().unwrap()).lines();
            let mut pipe = lines
                .map(Result::unwrap)
                .filter_map(|line| Some(serde_json::from_str(line.split_once(PREFIX)?.1).unwrap()));

            let before_kill = pipe.by_ref().take(max_events);
            let mut events =
                Vec::from_iter(before_kill.take_while(|e| !matches!(e, Event::Stopped)));
            child.kill().unwrap();
            assert_eq!(child.wait().unwrap().signal(), Some(SIGKILL));

            events.extend(pipe);
            events
        }
    }

    fn report(event: Event) {
        // One short write to a pipe is atomic, so the kill cannot leave half of a line.
        let line = format!("{PREFIX}{}\n", serde_json::to_string(&event).unwrap());
        print!("{line}");
    }

    fn wait_for_kill() -> ! {
        report(Event::Stopped);

        // This returns only if the parent has exited.
        _ = io::stdin().read(&mut [0]);
        process::exit(1)
    }

    #[test]
    fn failing_keys_delay_only_themselves_across_real_kills() -> TestResult {
        if let Some(run) = child_argument::<Run>() {
            return run.work();
        }

        let kills: u64 = std::env::var("RINGLOG_OUTAGE_KILLS").map_or(6, |n| n.parse().unwrap());
        let count = kills * kills * RECORDS_PER_KEY;
        let directory = tempfile::tempdir().unwrap();
        let mut checker = Checker::new(count);
        let mut rng = fastrand::Rng::with_seed(kills);
        let mut run = Run {
            directory: directory.path().into(),
            count,
            steps_per_day: kills * STEPS_PER_RUN,
            steps: 0..0,
            max_calls: u64::MAX,
        };

        for index in 0..=kills {
            // A child is killed inside its handler, at any moment, or when it has finished.
            let moment = rng.u64(1..count / kills);
            let (max_calls, max_events) = match index % 3 {
                0 if index < kills => (moment, usize::MAX),
                1 if index < kills => (u64::MAX, moment as usize),
                _ => (u64::MAX, usize::MAX),
            };
            run.max_calls = max_calls;
            run.steps.end += STEPS_PER_RUN;

            // The last child runs until two hours after the outage.
            if index == kills {
                run.steps.end += run.steps_per_day / 12;
            }

            for event in run.kill_after(max_events) {
                match event {
                    Event::Publishing(values) => {
                        checker.note_publish(values, run.time_of(run.steps.start));
                    }
                    Event::Call(value, attempt, nanos) => {
                        checker.note_call(value, attempt, Timestamp::from_nanos(nanos));
                    }
                    Event::Flushed => checker.unflushed.clear(),
                    Event::Advancing(step) => run.steps.start = step,
                    Event::Stopped => {}
                }
            }
            checker.note_kill();
        }

        checker.finish(kills);
        Ok(())
    }
}
