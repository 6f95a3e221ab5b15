//! Races the end of a topic and the close of its broker against publishers, failures and members.
//!
//! A seed gives a [`Plan`], and a [`Round`] carries it out on real threads. Publishers and handlers
//! write what happens to each record in a ledger, which [`checks`] then compares with what the
//! library has reported. No timeout that could end a wait is shorter than the watchdog's, unless it
//! is zero, so a slow machine changes only the schedule.
//!
//! `RINGLOG_ENDINGS` sets the number of rounds. `RINGLOG_ENDINGS_SEED` gives all of them the same
//! plan, in order to repeat a failure.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, OnceLock};
use std::{env, thread};

use self::plan::Plan;
use self::round::Round;
use crate::support::{TestResult, WATCHDOG};

mod checks;
mod ledger;
mod members;
mod plan;
mod round;

const DEFAULT_ROUNDS: u64 = 200;

#[test]
fn random_endings_neither_hang_nor_lose_records_silently() {
    let rounds = number_from_env("RINGLOG_ENDINGS").unwrap_or(DEFAULT_ROUNDS);
    let fixed_seed = number_from_env("RINGLOG_ENDINGS_SEED");

    for round in 0..rounds {
        run_with_report(fixed_seed.unwrap_or(round));
    }
}

fn number_from_env(name: &str) -> Option<u64> {
    let value = env::var(name).ok()?;

    Some(value.parse().expect(name))
}

/// Runs one round. If it fails or hangs, this panics with its seed, its plan and its state.
fn run_with_report(seed: u64) {
    let round = Arc::new(OnceLock::new());
    let (sender, result) = mpsc::channel();
    let thread = thread::spawn({
        let round = round.clone();
        move || sender.send(run(seed, &round))
    });

    let problem = match result.recv_timeout(WATCHDOG) {
        Ok(Ok(())) => return thread.join().unwrap().unwrap(),
        Ok(Err(error)) => format!("failed: {error}"),
        Err(RecvTimeoutError::Disconnected) => "panicked".to_owned(),
        Err(RecvTimeoutError::Timeout) => format!("did not finish within {WATCHDOG:?}"),
    };

    // Reading the state takes locks, so after a deadlock it could hang too.
    let (sender, state) = mpsc::channel();
    thread::spawn(move || sender.send(round.get().map(Round::to_string)));
    let state = state.recv_timeout(WATCHDOG).ok().flatten();

    panic!(
        "the round with RINGLOG_ENDINGS_SEED={seed} {problem}\n{:?}\n{}",
        Plan::new(seed),
        state.as_deref().unwrap_or("its state cannot be read"),
    );
}

/// Runs and checks one round, which it leaves in `shared` for the report.
fn run(seed: u64, shared: &OnceLock<Round>) -> TestResult {
    let plan = Plan::new(seed);
    let (round, producer) = Round::new(plan.clone())?;
    let round = shared.get_or_init(|| round);

    let close = round.run(producer);
    checks::check_round(&plan, &round.ledger(), &close, &round.stats());

    if plan.is_durable {
        round.restart()?;
        checks::check_restart(&plan, &round.ledger());
    }
    Ok(())
}
