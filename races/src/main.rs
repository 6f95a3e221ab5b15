//! Generates small races from seeds, and checks each of their schedules with one oracle.
//!
//! | Module | Job |
//! |---|---|
//! | [`scenario`] | The data of a race: settings, a prefix of operations, and two or three actors |
//! | [`generator`] | Draws a scenario from a seed |
//! | [`world`] | Runs operations on a real broker |
//! | [`history`] | Records what the operations have done and seen |
//! | [`oracle`] | Checks the documented guarantees against a history |
//! | [`explore`] | Executes a scenario under each schedule |
//!
//! `scripts/races` runs this program, with a seed or a range of seeds as its argument.
//!
//! | Variable | Meaning | Default |
//! |---|---|---|
//! | `PREEMPTIONS` | Every schedule with at most this many preemptions is explored | 1 |
//! | `SAMPLES` | The random schedules that follow, with more preemptions. Loom has none. | 50 |
//! | `THREADS` | The number of seeds that are explored at once | One for each core |

#[cfg(not(ringlog_loom))]
compile_error!("this needs `--cfg ringlog_loom`; run it with `scripts/races`");

#[macro_use]
mod failure;

mod coverage;
mod explore;
mod generator;
mod history;
mod oracle;
mod payload;
mod scenario;
mod world;

use std::num::NonZero;
use std::ops::Range;
use std::process::ExitCode;
use std::str::FromStr;
use std::sync::Mutex;
use std::{env, thread};

use coverage::Coverage;
use explore::Schedules;

/// A run with at least this many seeds must reach everything that [`Coverage`] counts.
const SEEDS_FOR_FULL_COVERAGE: u64 = 2000;

fn main() -> ExitCode {
    let Some(seeds) = env::args().nth(1).as_deref().and_then(parse_seeds) else {
        eprintln!("usage: scripts/races [--loom] SEED | FIRST..END");
        return ExitCode::FAILURE;
    };
    let schedules = Schedules {
        preemptions: variable("PREEMPTIONS", 1),
        samples: variable("SAMPLES", 50),
    };
    let cores = thread::available_parallelism().map_or(1, NonZero::get);

    failure::report_panics();
    let coverage = explore_seeds(seeds.clone(), schedules, variable("THREADS", cores));

    let executions = coverage.executions();
    println!("seeds {seeds:?} passed, in {executions} executions");
    if seeds.end - seeds.start < SEEDS_FOR_FULL_COVERAGE {
        return ExitCode::SUCCESS;
    }

    print!("{coverage}");
    if !coverage.is_complete() {
        println!("no race has reached the features that are counted as 0");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

/// Explores the seeds on several threads. The first failure ends the process.
fn explore_seeds(seeds: Range<u64>, schedules: Schedules, threads: usize) -> Coverage {
    let seeds = Mutex::new(seeds);
    let next_seed = || seeds.lock().unwrap().next();
    let total = Mutex::new(Coverage::default());

    thread::scope(|scope| {
        for _ in 0..threads.max(1) {
            scope.spawn(|| {
                while let Some(seed) = next_seed() {
                    let coverage = explore::explore(seed, schedules);
                    total.lock().unwrap().add(coverage);
                }
            });
        }
    });
    total.into_inner().unwrap()
}

fn parse_seeds(text: &str) -> Option<Range<u64>> {
    let seeds = match text.split_once("..") {
        Some((first, end)) => first.parse().ok()?..end.parse().ok()?,
        None => {
            let seed: u64 = text.parse().ok()?;
            seed..seed.checked_add(1)?
        }
    };

    (!seeds.is_empty()).then_some(seeds)
}

fn variable<T: FromStr>(name: &str, default: T) -> T {
    let Ok(text) = env::var(name) else {
        return default;
    };

    text.parse()
        .unwrap_or_else(|_| panic!("{name} must be a whole number, and not `{text}`"))
}
