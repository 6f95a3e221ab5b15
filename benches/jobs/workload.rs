//! The jobs, their handler, and the check of its calls.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

/// The most handler calls at once, and the most jobs that wait for their confirmation.
pub const CONCURRENCY: usize = 50;

/// A payload of 32 bytes, whose other fields are derived from its number.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Job {
    number: u64,
    customer: u64,
    hash: u64,
    complement: u64,
}

impl Job {
    fn new(number: u64) -> Self {
        Self {
            number,
            customer: number % 16,
            hash: number.wrapping_mul(0x9e37_79b9_7f4a_7c15),
            complement: !number,
        }
    }

    /// Returns the number of calls that the job needs. One job in 100 fails once.
    fn attempts(self) -> u32 {
        if self.number % 100 == 50 { 2 } else { 1 }
    }
}

/// How the jobs are published. Each publisher waits until a batch is on disk before the next one.
#[derive(Clone, Copy)]
pub struct Workload {
    pub jobs: u64,
    pub batch_size: usize,
}

impl Workload {
    /// Returns the jobs of each publisher.
    pub fn publishers(self) -> impl Iterator<Item = Vec<Job>> {
        let publishers = CONCURRENCY / self.batch_size;

        (0..publishers as u64).map(move |first| {
            let numbers = (first..self.jobs).step_by(publishers);
            numbers.map(Job::new).collect()
        })
    }
}

/// A handler that does no work, and counts its calls for each job.
pub struct Handler {
    calls: Vec<AtomicU32>,
    unfinished: AtomicU64,
    finished: Notify,
}

impl Handler {
    pub fn new(jobs: u64) -> Self {
        Self {
            calls: (0..jobs).map(|_| AtomicU32::new(0)).collect(),
            unfinished: AtomicU64::new(jobs),
            finished: Notify::new(),
        }
    }

    /// Handles a job. A corrupt one never succeeds, so its round times out.
    pub fn call(&self, job: Job) -> Result<(), &'static str> {
        if job != Job::new(job.number) {
            return Err("the job is corrupt");
        }

        let attempt = self.calls[job.number as usize].fetch_add(1, Relaxed) + 1;
        if attempt < job.attempts() {
            return Err("the service is unavailable");
        }

        if self.unfinished.fetch_sub(1, Relaxed) == 1 {
            self.finished.notify_one();
        }
        Ok(())
    }

    /// Waits until there have been as many successful calls as there are jobs.
    pub async fn finished(&self) {
        self.finished.notified().await;
    }

    /// Fails unless each job has had exactly the calls that it needs.
    pub fn verify(&self) -> Result<()> {
        for (number, calls) in (0..).zip(&self.calls) {
            let calls = calls.load(Relaxed);
            let expected = Job::new(number).attempts();

            ensure!(
                calls == expected,
                "job {number} had {calls} calls instead of {expected}"
            );
        }

        Ok(())
    }
}
