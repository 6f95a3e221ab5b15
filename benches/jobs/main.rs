//! Compares durable jobs on ringlog with apalis on SQLite. Run it with `scripts/bench Jobs`.
//!
//! A job is published, confirmed, handled and acknowledged. Both sides sync each transaction before
//! they confirm, and store their acks in the background. Each round runs ringlog and every variant
//! of the peer, in alternating order, and the variant with the best median competes.

#[allow(
    dead_code,
    unfulfilled_lint_expectations,
    reason = "it is part of a library"
)]
#[path = "../timing/results.rs"]
mod results;
mod with_apalis;
mod with_ringlog;
mod workload;

use std::sync::Arc;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, Result};
use tokio::time::timeout;

use crate::results::{Results, Row, Summary};
use crate::with_apalis::{Settings, VARIANTS};
use crate::workload::{CONCURRENCY, Handler, Workload};

/// The number of rounds, unless `RINGLOG_BENCH_ROUNDS` is set.
const ROUNDS: usize = 9;

/// The longest time that one run may take.
const WATCHDOG: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug)]
enum Queue {
    Ringlog,
    Apalis(Settings),
}

#[tokio::main]
async fn main() -> Result<()> {
    let rounds = env::var("RINGLOG_BENCH_ROUNDS").map_or(Ok(ROUNDS), |rounds| rounds.parse());
    let rounds = rounds.ok().filter(|&rounds| rounds > 0);
    let rounds = rounds.context("RINGLOG_BENCH_ROUNDS must be a positive number")?;

    let singly = Workload {
        jobs: 1_000,
        batch_size: 1,
    };
    let in_batches = Workload {
        jobs: 5_000,
        batch_size: CONCURRENCY,
    };

    let results = Results {
        rows: vec![
            compare("Jobs: 50 publishers", singly, rounds).await?,
            compare("Jobs: one publisher, batches of 50", in_batches, rounds).await?,
        ],
        charts: Vec::new(),
    };

    println!("\n{results}");
    results.save("jobs")
}

async fn compare(name: &str, workload: Workload, rounds: usize) -> Result<Row> {
    let mut queues = vec![(Queue::Ringlog, Vec::new())];
    queues.extend(VARIANTS.map(|settings| (Queue::Apalis(settings), Vec::new())));

    let mut order = Vec::from_iter(&mut queues);
    for _ in 0..rounds {
        for (queue, times) in &mut order {
            let time = timeout(WATCHDOG, microseconds_per_job(*queue, workload)).await;
            times.push(time.with_context(|| format!("{queue:?} has not finished"))??);
        }
        order.reverse();
    }

    let median = |times: &[f64]| Summary::of(times.iter().copied()).median;
    for (queue, times) in &queues {
        println!("{name}: {:.1} µs with {queue:?}", median(times));
    }

    let (_, ours) = queues.remove(0);
    let peers = queues.into_iter().map(|(_, times)| times);
    let theirs = peers.min_by(|a, b| median(a).total_cmp(&median(b)));
    let rounds = Vec::from_iter(ours.into_iter().zip(theirs.context("there is no peer")?));

    Ok(Row::new(name, "apalis on SQLite", "µs", &rounds))
}

/// Runs the workload in a new directory, and checks the handler's calls.
async fn microseconds_per_job(queue: Queue, workload: Workload) -> Result<f64> {
    // The system's temporary directory may be in memory, where a sync costs nothing.
    fs::create_dir_all(Results::directory())?;
    let directory = tempfile::tempdir_in(Results::directory())?;
    let path = directory.path();

    let handler = Arc::new(Handler::new(workload.jobs));
    let elapsed = match queue {
        Queue::Ringlog => with_ringlog::run(path, workload, handler.clone()).await?,
        Queue::Apalis(settings) => {
            with_apalis::run(path, workload, handler.clone(), settings).await?
        }
    };
    handler.verify()?;

    Ok(elapsed.as_secs_f64() * 1e6 / workload.jobs as f64)
}
