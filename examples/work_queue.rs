//! A work queue: three workers share the jobs of one partition.
//!
//! Some jobs fail once and are retried, some are corrupt and become dead letters, and one makes its
//! worker hang. When the lease of that job expires, another worker receives it.
//!
//! Run it with `cargo run -p ringlog-examples --example work_queue`.

use std::collections::BTreeSet;
use std::sync::{Arc, Barrier, mpsc};
use std::thread;
use std::time::Duration;

use ringlog::{Broker, DeliveryOrder, Failure, GroupConfig, Record, RetryPolicy, TopicConfig};

const JOBS: u32 = 100;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Fault {
    None,
    FailsOnce,
    Hangs,
    Corrupt,
}

#[derive(Clone, Debug)]
struct Job {
    id: u32,
    fault: Fault,
}

impl Job {
    fn new(id: u32) -> Self {
        let fault = match id {
            13 => Fault::Hangs,
            40 | 80 => Fault::Corrupt,
            _ if id % 10 == 7 => Fault::FailsOnce,
            _ => Fault::None,
        };
        Self { id, fault }
    }
}

/// Processes one job. A job that hangs waits at `unblock` until the main thread arrives there.
fn process(worker: &str, job: Record<'_, Job>, unblock: &Barrier) -> Result<(), Failure> {
    match (job.fault, job.attempt()) {
        // An ordinary error is retried by the group's policy. Other jobs do not wait for it.
        (Fault::FailsOnce, 1) => return Err("the service is unavailable".into()),
        // A rejected job becomes a dead letter at once.
        (Fault::Corrupt, _) => return Err(Failure::reject("the input is corrupt")),
        (Fault::Hangs, 1) => {
            println!("{worker} hangs on job {}", job.id);
            unblock.wait();
        }
        (Fault::Hangs, attempt) => println!("{worker} takes job {} on attempt {attempt}", job.id),
        _ => thread::sleep(Duration::from_millis(2)),
    }
    Ok(())
}

fn main() -> anyhow::Result<()> {
    let broker = Broker::new();
    let jobs = broker.create_topic("jobs", TopicConfig::<Job>::new())?;
    let config = GroupConfig::earliest()
        // Any worker can take any job, and each job is acknowledged by itself.
        .order(DeliveryOrder::Shared)
        // A job that is not settled within this time counts as failed.
        .lease(Duration::from_millis(500))
        .retry(RetryPolicy::exponential(5, Duration::from_millis(20)))
        // Without a hook, a dead letter would make the close fail.
        .on_dead_letter(|dead_letter| eprintln!("dead letter: {dead_letter}"));
    let workers = jobs.group("workers", config)?;

    let (sender, results) = mpsc::channel();
    let unblock = Arc::new(Barrier::new(2));
    for worker in ["worker-1", "worker-2", "worker-3"] {
        let (sender, unblock) = (sender.clone(), unblock.clone());
        workers.subscribe(worker, move |job| {
            process(worker, job, &unblock)?;
            Ok(sender.send(job.id)?)
        })?;
    }
    for id in 0..JOBS {
        jobs.publish(Job::new(id))?;
    }

    // The queue drains although one worker still hangs.
    broker.drain(Duration::from_secs(30))?;
    // That worker now finishes its job too. Its lease has expired, so the group ignores its ack.
    unblock.wait();
    broker.close()?;

    let (counters, dead_letters) = (
        workers.stats().counters,
        workers.dead_letters(None, usize::MAX)?,
    );
    println!(
        "{JOBS} jobs: {} acknowledged, {} dead-lettered, {} retries",
        counters.acked, counters.dead_lettered, counters.retried
    );

    // Delivery is at least once: the job that hung ran twice. A set removes the duplicate.
    let completed = BTreeSet::from_iter(results.try_iter());
    let failed = BTreeSet::from_iter(dead_letters.iter().flat_map(|d| d.payload()).map(|j| j.id));
    let expected = (0..JOBS).partition(|&id| Job::new(id).fault != Fault::Corrupt);
    assert_eq!((completed, failed), expected);
    assert_eq!(counters.acked + counters.dead_lettered, u64::from(JOBS));
    Ok(())
}
