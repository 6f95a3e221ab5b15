//! Publishes flight departures to one topic, processes them in five groups and prints a report.
//!
//! `cargo run --release -p pipeline` processes the embedded sample of January 2013. Append
//! `-- --help` to list the options.
//!
//! Start reading at `pipeline.rs`, which sets up the broker, and `resume.rs`, which continues an
//! interrupted run. The `flights` package reads the CSV file, `jobs.rs` contains the work of
//! each group, `replay.rs` measures latency, and `progress.rs` and `report.rs` produce the output.
//!
//! `--data-dir` needs `--features durable`.
#![forbid(unsafe_code)]

mod jobs;
mod pipeline;
mod progress;
mod replay;
mod report;
mod resume;
#[cfg(test)]
mod tests;
mod text;

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result};
use clap::{Parser, value_parser};
use flights::{FlightReader, input};

use crate::progress::Progress;
use crate::text::write_lines;

const AFTER_HELP: &str = "\
Each of these groups receives every record of the topic `departures`:
  delays    computes the mean delay by carrier and dead-letters cancelled flights
  routes    counts the flights on each route
  notices   counts delays of an hour or more; simulates failures, which are retried
  order     checks that the rows of each key arrive in order
  audit     checks that every row arrives exactly once

The throughput, results and checks come from a run at full speed. The latencies come from
a replay of the first rows at a fixed rate, in memory and with the same groups.

Examples:
  pipeline                              process the embedded sample
  pipeline flights.csv.zip              process another file
  pipeline --slow-audit --capacity 64   watch a slow group apply backpressure
  pipeline --attempts 1 --fail-every 9  dead-letter every failure without a retry
  pipeline --data-dir data              store the rows; kill it and run it again to continue

Exit status:
  0  all rows were read and all checks passed
  1  an option is invalid, the input or the data directory is unusable, or writing fails
  2  malformed rows were reported and skipped
  3  a check failed";

/// Publishes flight departures to one topic, processes them in five groups and prints a report.
#[derive(Clone, Debug, Parser)]
#[command(name = "pipeline", after_help = AFTER_HELP)]
struct Args {
    /// CSV file, or zip archive with one CSV file [default: the embedded sample of January 2013]
    file: Option<PathBuf>,

    /// Store the topic in this directory, and continue after the rows that it already has
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,

    /// Column to use as the record key
    #[arg(short, long, value_name = "COLUMN", default_value = "tailnum")]
    key: String,

    /// Number of partitions
    #[arg(short, long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = value_parser!(u32).range(1..=256))]
    partitions: u32,

    /// Capacity of each partition, in records
    #[arg(short, long, value_name = "N", default_value_t = 1024)]
    #[arg(value_parser = value_parser!(u32).range(1..=65_536))]
    capacity: u32,

    /// Make `audit` sleep for each record [without a value: 200]
    #[arg(long, value_name = "MICROSECONDS", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "200", value_parser = value_parser!(u64).range(0..=60_000_000))]
    slow_audit: Option<u64>,

    /// Make `notices` fail the first attempt of every Nth row (0 disables failures)
    #[arg(long, value_name = "N", default_value_t = 1000)]
    fail_every: u64,

    /// Number of attempts before a record is dead-lettered
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = value_parser!(u32).range(1..=100))]
    attempts: u32,

    /// Hide the progress bars (they are always hidden if stderr is not a terminal)
    #[arg(long)]
    no_progress: bool,

    /// Hide the progress bars, skip the replay and print a one-line report
    #[arg(short, long)]
    quiet: bool,
}

/// The exit status of the process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Status {
    Success = 0,
    Error = 1,
    MalformedRows = 2,
    CheckFailed = 3,
}

fn main() -> ExitCode {
    let status = run(
        std::env::args_os(),
        &mut io::stdout(),
        &mut io::stderr(),
        replay::busy_wait_until,
    );
    ExitCode::from(status as u8)
}

/// Runs the program with the given command line and output streams.
///
/// `wait_until` paces the replay. The tests pass a function that returns immediately.
fn run(
    command_line: impl IntoIterator<Item = OsString>,
    stdout: &mut dyn Write,
    stderr: &mut dyn Write,
    wait_until: impl FnMut(Instant),
) -> Status {
    let result = match Args::try_parse_from(command_line) {
        Ok(args) => process(&args, stdout, stderr, wait_until),
        Err(usage) if usage.use_stderr() => {
            let _ = write_lines(stderr, usage.to_string().lines());
            Ok(Status::Error)
        }
        Err(help) => write_lines(stdout, help.to_string().lines())
            .map(|()| Status::Success)
            .context("cannot write the help text"),
    };
    result.unwrap_or_else(|error| {
        print_diagnostic(stderr, &error);
        Status::Error
    })
}

/// Sends the input through the pipeline and prints the report.
fn process(
    args: &Args,
    stdout: &mut dyn Write,
    stderr: &mut dyn Write,
    wait_until: impl FnMut(Instant),
) -> Result<Status> {
    let name = input::name(args.file.as_deref());
    let cannot_read = || format!("cannot read {name}");
    let mut input = input::open(args.file.as_deref()).with_context(cannot_read)?;
    let (reader, size) = input.reader().with_context(cannot_read)?;

    let progress = Progress::new(size, !args.quiet && !args.no_progress);
    let mut flights =
        FlightReader::new(progress.track(reader), &args.key).with_context(cannot_read)?;
    let departures = std::iter::from_fn(|| {
        let on_malformed = |error| progress.suspend(|| print_diagnostic(stderr, &error));
        flights
            .next_departure(on_malformed)
            .with_context(cannot_read)
            .transpose()
    });

    // Keep the rows for the replay, because an input such as a pipe can be read only once.
    let mut first_rows = Vec::new();
    let departures = departures.inspect(|departure| {
        if let Ok(departure) = departure
            && first_rows.len() < replay::MAX_ROWS
        {
            first_rows.push(departure.clone());
        }
    });
    let summary = pipeline::run(args, departures, &progress)?;
    drop(progress);

    let stats = flights.stats();
    if stats.rows == 0 {
        let reason = if stats.malformed > 0 {
            "every row is malformed"
        } else {
            "the file has no rows"
        };
        return Err(anyhow::anyhow!(reason).context(cannot_read()));
    }

    let report = if args.quiet {
        vec![report::one_line(stats, &summary)]
    } else {
        let replayed = replay::run(args, first_rows, wait_until)?;
        report::full(args, stats, &summary, &replayed)
    };
    write_lines(stdout, report).context("cannot write the report")?;

    Ok(if !summary.checks_passed() {
        print_diagnostic(stderr, &anyhow::anyhow!("a check failed; see the report"));
        Status::CheckFailed
    } else if stats.malformed > 0 {
        Status::MalformedRows
    } else {
        Status::Success
    })
}

/// Prints an error and its causes on one line.
fn print_diagnostic(stderr: &mut dyn Write, error: &anyhow::Error) {
    // A failure to write to stderr cannot be reported, but every diagnostic also results in a
    // nonzero exit status.
    let _ = write_lines(stderr, [format!("pipeline: {error:#}")]);
}
