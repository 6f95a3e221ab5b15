//! The workload on apalis with SQLite.

use std::future;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use apalis::prelude::*;
use apalis_sqlite::{Config, SqliteStorage};
use sqlx::SqlitePool;
use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode, SqlitePoolOptions, SqliteSynchronous};
use tokio::task::JoinSet;

use crate::workload::{CONCURRENCY, Handler, Job, Workload};

/// The settings whose best values depend on the workload and the machine.
#[derive(Clone, Copy, Debug)]
pub struct Settings {
    connections: u32,
    fetch_size: usize,
    poll_interval: Duration,
}

/// With one connection, the writers queue in the pool. With several, they sleep in SQLite's busy
/// handler, and frequent polls make that worse.
pub const VARIANTS: [Settings; 3] = [
    Settings {
        connections: 1,
        fetch_size: 50,
        poll_interval: Duration::from_millis(1),
    },
    Settings {
        connections: 1,
        fetch_size: 500,
        poll_interval: Duration::from_millis(1),
    },
    Settings {
        connections: 10,
        fetch_size: 500,
        poll_interval: Duration::from_millis(20),
    },
];

/// Returns the time from the first publish until the last ack is on disk.
pub async fn run(
    directory: &Path,
    workload: Workload,
    handler: Arc<Handler>,
    settings: Settings,
) -> Result<Duration> {
    let pool = open(directory, settings.connections).await?;

    // A single worker needs no locks, which would cost another write for each job.
    let config = Config::default()
        .batch_size(settings.fetch_size)
        .lock_tasks(false);
    let storage = SqliteStorage::<Job>::new(&pool).with_config(config);

    let worker = WorkerBuilder::new("worker")
        .backend(storage.clone().poll_with_interval(settings.poll_interval))
        .concurrency(CONCURRENCY)
        .build({
            let handler = handler.clone();
            move |job: Job| future::ready(handler.call(job).map_err(BoxDynError::from))
        });
    let worker = tokio::spawn(worker.run_until(async move {
        handler.finished().await;
        Ok::<_, WorkerError>(())
    }));

    let start = Instant::now();
    let mut publishers = JoinSet::new();
    for jobs in workload.publishers() {
        publishers.spawn(publish(storage.clone(), jobs, workload.batch_size));
    }
    for result in publishers.join_all().await {
        result?;
    }

    // The worker stores its last acks when it stops.
    worker.await??;
    let elapsed = start.elapsed();

    let done = sqlx::query_scalar("SELECT count(*) FROM Jobs WHERE status = 'Done'");
    let done: u64 = done.fetch_one(&pool).await?;
    ensure!(done == workload.jobs, "only {done} acks were stored");

    pool.close().await;
    Ok(elapsed)
}

/// Creates a database that syncs each transaction, as ringlog does.
///
/// `SqliteStorage::setup` would turn syncing off, so this applies its other settings instead.
async fn open(directory: &Path, connections: u32) -> Result<SqlitePool> {
    let options = SqliteConnectOptions::new()
        .filename(directory.join("jobs.db"))
        .create_if_missing(true)
        .journal_mode(SqliteJournalMode::Wal)
        .synchronous(SqliteSynchronous::Full)
        .busy_timeout(Duration::from_secs(60))
        .pragma("temp_store", "MEMORY")
        .pragma("cache_size", "64000")
        .pragma("journal_size_limit", "67108864");

    let pool = SqlitePoolOptions::new()
        .max_connections(connections)
        .test_before_acquire(false)
        .connect_with(options)
        .await?;
    SqliteStorage::migrations().run(&pool).await?;

    // A new database has no statistics, so SQLite would choose this index for the acks. Each batch
    // of them would then visit every job that the worker has ever had.
    sqlx::query("DROP INDEX LIdx").execute(&pool).await?;

    Ok(pool)
}

async fn publish(mut storage: SqliteStorage<Job>, jobs: Vec<Job>, batch_size: usize) -> Result<()> {
    for batch in jobs.chunks(batch_size) {
        storage.push_bulk(batch.to_vec()).await?;
    }

    Ok(())
}
