//! The durable programs of the job queue guide, with a small limit on disk space.

use futures::executor::LocalPool;
use futures::task::LocalSpawnExt;
use ringlog::codec::RawBytes;
use ringlog::config::RetentionPolicy;
use ringlog::testing::Simulator;
use ringlog::{DeliveryOrder, Error, Failure, GroupConfig, RetryPolicy, Topic, TopicConfig};

use super::{noise, simulator};
use crate::support::{TestResult, secs};

const LIMIT: u64 = 256 << 10;
const JOB_LEN: usize = 7000;
const JOBS: u64 = (10 * LIMIT).div_ceil(JOB_LEN as u64);

type Job = Vec<u8>;

fn queue() -> TopicConfig<Job> {
    TopicConfig::new()
        .durable_with(RawBytes)
        .retention(RetentionPolicy::Unacked)
        .max_disk_bytes(LIMIT)
}

fn workers() -> GroupConfig<Job> {
    GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .lease(secs(60))
}

fn schedule() -> RetryPolicy {
    RetryPolicy::exponential(20, secs(1))
        .max_delay(secs(300))
        .jitter(0.25)
}

fn fail_first_job(offset: u64) -> Result<(), Failure> {
    if offset == 0 {
        return Err("this job always fails".into());
    }
    Ok(())
}

/// Publishes ten times the limit, at a rate at which the limit covers the retry schedule. Returns
/// the number of jobs before the first that is refused.
fn publish_jobs(simulator: &Simulator, topic: &Topic<Job>, mut run_tasks: impl FnMut()) -> u64 {
    for index in 0..JOBS {
        if topic.try_publish(noise(index, JOB_LEN)).is_err() {
            return index;
        }

        for _ in 0..30 {
            simulator.advance(secs(10));
            run_tasks();
        }
    }
    JOBS
}

/// Returns the numbers of accepted jobs and of dead letters.
fn run_blocking_program(retry: RetryPolicy) -> Result<(u64, u64), Error> {
    let simulator = simulator(1);
    let config = queue().priorities([9, 1], |_| 0);
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", workers().retry(retry))?;
    group.subscribe("m", |job| fail_first_job(job.offset()))?;

    let accepted = publish_jobs(&simulator, &topic, || {});

    assert_eq!(group.stats().counters.acked, accepted - 1);
    Ok((accepted, group.stats().dead_letters))
}

#[test]
fn job_that_always_fails_stops_the_publishers_only_with_unlimited_attempts() -> TestResult {
    assert_eq!(run_blocking_program(schedule())?, (JOBS, 1));

    let (accepted, _) = run_blocking_program(schedule().unlimited_attempts())?;
    assert!(accepted <= JOBS / 10 + 1, "{accepted}");
    Ok(())
}

#[test]
fn async_workers_accept_ten_times_the_limit_although_a_job_always_fails() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", queue())?;
    let group = topic.group("g", workers())?;

    let mut pool = LocalPool::new();
    let consumer = group.consumer("m")?;
    let run = consumer.run(100, |job| async move { fail_first_job(job.offset()) });
    let _worker = pool.spawner().spawn_local_with_handle(run).unwrap();

    let accepted = publish_jobs(&simulator, &topic, || pool.run_until_stalled());

    let stats = group.stats();
    assert_eq!(accepted, JOBS);
    assert_eq!((stats.counters.acked, stats.dead_letters), (JOBS - 1, 1));
    Ok(())
}

#[test]
fn follow_ups_through_publish_after_drain_a_topic_that_is_at_its_limit() -> TestResult {
    let simulator = simulator(1);
    let topic = simulator.broker().create_topic("t", queue())?;
    let group = topic.group("g", workers())?;
    let accepted = publish_jobs(&simulator, &topic, || {});
    assert!(accepted < JOBS);

    let own_topic = topic.clone();
    group.subscribe("m", move |job| {
        if job.offset() == 0 {
            let error = own_topic.publish(Job::new()).unwrap_err();
            assert!(error.to_string().contains("`publish_after`"), "{error}");
        }
        if job.offset() < accepted {
            own_topic.publish_after(noise(job.offset(), JOB_LEN), secs(0))?;
        }
        Ok(())
    })?;
    simulator.advance(secs(60));

    let counters = group.stats().counters;
    assert_eq!((counters.acked, counters.retried), (2 * accepted, 0));
    Ok(())
}
