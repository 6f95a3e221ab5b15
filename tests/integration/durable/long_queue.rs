//! A queue that runs for a long time: its file and the work of opening it level off.
//!
//! One key in a hundred fails for a part of each period, and the process restarts or is killed in the
//! middle of that. `RINGLOG_QUEUE_JOBS` sets the number of jobs.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ringlog::codec::RawBytes;
use ringlog::config::RetentionPolicy;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::Timestamp;
use ringlog::{DeliveryOrder, Error, Group, GroupConfig, RetryPolicy, Topic, TopicConfig};

use super::{noise, simulator_on};
use crate::support::{TestResult, secs};

const KEYS: u64 = 500;
const JOB_LEN: usize = 200;
const BATCH: u64 = 250;
const MAX_JOBS_PER_PERIOD: u64 = 20_000;

/// What outlives the process.
struct World {
    is_down: AtomicBool,
    successes: Mutex<Vec<u8>>,
}

fn job(id: u64) -> Vec<u8> {
    let mut job = noise(id, JOB_LEN);
    job[..8].copy_from_slice(&id.to_le_bytes());
    job
}

fn id_of(job: &[u8]) -> u64 {
    u64::from_le_bytes(*job.first_chunk().unwrap())
}

struct Process {
    simulator: Simulator,
    topic: Topic<Vec<u8>>,
    group: Group<Vec<u8>>,
}

impl Process {
    fn start(disk: &SimulatedDisk, now: Timestamp, world: &Arc<World>) -> Result<Self, Error> {
        let simulator = simulator_on(disk);
        simulator.advance(now.saturating_duration_since(Timestamp::ZERO));

        let config = TopicConfig::<Vec<u8>>::new()
            .durable_with(RawBytes)
            .retention(RetentionPolicy::Unacked)
            .key_with(|job| id_of(job) % KEYS);
        let topic = simulator.broker().create_topic("jobs", config)?;

        let retry = RetryPolicy::fixed(1, secs(10)).unlimited_attempts();
        let config = GroupConfig::earliest()
            .order(DeliveryOrder::Key)
            .retry(retry);
        let group = topic.group("workers", config)?;

        let world = world.clone();
        group.subscribe("worker", move |job| {
            let id = id_of(&job);
            if id.is_multiple_of(100) && world.is_down.load(Relaxed) {
                return Err("the endpoint is down".into());
            }

            world.successes.lock().unwrap()[id as usize] += 1;
            Ok(())
        })?;

        Ok(Self {
            simulator,
            topic,
            group,
        })
    }

    /// Publishes `count` jobs from `first` on, and waits until they are stored.
    fn publish(&self, first: u64, count: u64) -> Result<(), Error> {
        for start in (first..first + count).step_by(BATCH as usize) {
            self.simulator.advance(secs(1));

            let mut jobs = Vec::from_iter((start..start + BATCH).map(job));
            self.topic.publish_batch(&mut jobs)?;
            self.topic.flush()?;
        }
        Ok(())
    }

    fn file_bytes(&self) -> u64 {
        self.simulator.broker().stats().storage.unwrap().file_bytes
    }

    fn assert_nothing_lost(&self) {
        let counters = self.group.stats().counters;

        assert_eq!((counters.skipped, counters.dead_lettered), (0, 0));
    }
}

#[test]
fn file_and_opening_level_off_and_every_job_succeeds() -> TestResult {
    let count: u64 = std::env::var("RINGLOG_QUEUE_JOBS").map_or(24_000, |n| n.parse().unwrap());
    let period = (count / 12).min(MAX_JOBS_PER_PERIOD);
    assert!(period.is_multiple_of(4 * BATCH) && count.is_multiple_of(period));

    let world = Arc::new(World {
        is_down: AtomicBool::new(false),
        successes: Mutex::new(vec![0; count as usize]),
    });
    let mut disk = SimulatedDisk::new(1);
    let mut process = Process::start(&disk, Timestamp::ZERO, &world)?;
    let mut file_sizes = Vec::new();
    let mut opening_reads = Vec::new();

    for (index, first) in (0..count).step_by(period as usize).enumerate() {
        world.is_down.store(true, Relaxed);
        process.publish(first, period / 4)?;

        // A kill comes after the last jobs have run, and before their acks are saved.
        process.simulator.run_until_idle();
        process.assert_nothing_lost();
        if index % 3 == 0 {
            process.simulator.broker().close_timeout(Duration::ZERO)?;
        }
        disk = disk.restart();
        process = Process::start(&disk, process.simulator.now(), &world)?;
        opening_reads.push(disk.bytes_read());

        process.publish(first + period / 4, period / 4)?;
        assert!(process.group.stats().lag >= period / 4);
        file_sizes.push(process.file_bytes());

        world.is_down.store(false, Relaxed);
        process.simulator.advance(secs(10));
        process.publish(first + period / 2, period / 2)?;
    }

    process.simulator.broker().drain(secs(60))?;
    process.topic.flush()?;
    process.assert_nothing_lost();
    assert_eq!(process.topic.stats().partitions[0].start, count);

    let successes = world.successes.lock().unwrap();
    let repeats = successes.iter().filter(|&&count| count > 1).count();
    assert!(successes.iter().all(|count| (1..=2).contains(count)));
    assert!(repeats > 0, "no kill has interrupted any work");
    println!("{count} jobs, {repeats} repeats");

    for (name, figures) in [("file", file_sizes), ("opening", opening_reads)] {
        let (early, late) = figures.split_at(figures.len() / 4);
        let [early, late] = [early, late].map(|part| *part.iter().max().unwrap());

        // The database grows its file by doubling it.
        println!("{name}: at most {early} bytes in the first quarter, and {late} later");
        assert!(late <= 2 * early, "{name}: {figures:?}");
    }
    Ok(())
}
