//! Counts the instructions per record of the hot paths, and fails if one exceeds its limit.
//!
//! ```sh
//! cargo bench -p ringlog-instructions [FILTER]                    # the default features
//! cargo bench -p ringlog-instructions --features async [FILTER]   # the async scenarios
//! ```
//!
//! The program needs Valgrind. It runs itself under callgrind for each scenario, and counts only
//! the work that the scenario marks. Everything runs on one thread with a 32-byte payload, so the
//! counts are repeatable. They include the loop that builds and reads the payloads.
//!
//! The limits are for Cargo's default release profile, because most applications are built with it.
//! Add `--profile lto` to see the counts with link-time optimization.
//!
//! [`table`] lists the scenarios and their limits.

#[cfg(feature = "async")]
mod asynchronous;
mod backlog;
mod callgrind;
mod dropping;
mod executor;
mod growth;
mod handlers;
mod payload;
mod publish;
#[cfg(feature = "async")]
mod queues;
mod receive;
mod rounds;
mod scenario;
mod table;
#[cfg(feature = "async")]
mod waiting;

use std::env;
use std::mem::ManuallyDrop;

use anyhow::{Context, Result, bail, ensure};
use ringlog::Broker;

use crate::scenario::{Scenario, Workload};

/// The argument with which the program runs itself under callgrind.
const CHILD_FLAG: &str = "--scenario";

/// The sizes that a growth scenario compares.
const SMALL: usize = 1;
const LARGE: usize = 1000;

fn main() -> Result<()> {
    let args: Vec<String> = env::args().skip(1).collect();

    // Cargo passes `--bench` to every benchmark.
    let mut args: Vec<&str> = args.iter().map(String::as_str).collect();
    args.retain(|&arg| arg != "--bench");

    match args[..] {
        [] => check_scenarios(""),
        [filter] => check_scenarios(filter),
        [CHILD_FLAG, name, size] => run_workload(name, size.parse()?),
        _ => bail!("usage: instructions [FILTER]"),
    }
}

/// Measures the scenarios whose name contains `filter`, and prints a line for each.
fn check_scenarios(filter: &str) -> Result<()> {
    println!("{:<40} {:>19} {:>6}", "scenario", "instructions", "limit");

    let mut failed = Vec::new();
    for scenario in table::scenarios() {
        if !scenario.name.contains(filter) {
            continue;
        }

        if !meets_limit(scenario)? {
            failed.push(scenario.name);
        }
    }

    ensure!(failed.is_empty(), "over the limit: {failed:?}");
    Ok(())
}

/// Measures a scenario, and prints its line.
fn meets_limit(scenario: &Scenario) -> Result<bool> {
    let Scenario { name, limit, .. } = scenario;
    let small = instructions_per_record(name, SMALL)?;

    let (result, text) = match scenario.workload {
        Workload::Fixed(_) => (small, format!("{small:.1}")),
        Workload::Growing(_) => {
            let large = instructions_per_record(name, LARGE)?;
            let ratio = large / small;

            (ratio, format!("{large:.0}/{small:.0} = {ratio:.2}"))
        }
    };

    let is_met = result <= *limit;
    let note = if is_met { "" } else { "  OVER THE LIMIT" };
    println!("{name:<40} {text:>19} {limit:>6}{note}");

    Ok(is_met)
}

/// Calls [`run_workload`] in a child process under callgrind.
fn instructions_per_record(name: &str, size: usize) -> Result<f64> {
    let profile_name = format!("{name} {size}");
    let args = [CHILD_FLAG, name, &size.to_string()];
    let run = callgrind::run_self(&profile_name, &args).with_context(|| profile_name.clone())?;

    let records: u64 = run.stdout.trim().parse()?;
    ensure!(
        run.instructions >= records,
        "callgrind did not see the measured function"
    );

    Ok(run.instructions as f64 / records as f64)
}

/// Runs the workload of a scenario, and prints the number of records that it has measured.
fn run_workload(name: &str, size: usize) -> Result<()> {
    let scenario = table::scenarios()
        .iter()
        .find(|scenario| scenario.name == name)
        .context("there is no such scenario")?;

    // Closing the broker is not measured, and could wait for the records that a workload leaves.
    let broker = ManuallyDrop::new(Broker::new());

    let records = match scenario.workload {
        Workload::Fixed(run) => run(&broker)?,
        Workload::Growing(run) => run(&broker, size)?,
    };

    println!("{records}");
    Ok(())
}
