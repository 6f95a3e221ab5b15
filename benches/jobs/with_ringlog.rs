//! The workload on a durable topic.

use std::future;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use ringlog::{
    Broker, DeliveryOrder, Failure, Group, GroupConfig, RetryPolicy, Topic, TopicConfig,
};
use tokio::task::JoinSet;

use crate::workload::{CONCURRENCY, Handler, Job, Workload};

/// Returns the time from the first publish until the last ack is on disk.
pub async fn run(directory: &Path, workload: Workload, handler: Arc<Handler>) -> Result<Duration> {
    let broker = Broker::open(directory)?;
    let (topic, group) = declare(&broker)?;

    let worker = tokio::spawn(group.consumer("worker")?.run(CONCURRENCY, {
        let handler = handler.clone();
        move |job| future::ready(handler.call(*job).map_err(Failure::from))
    }));

    let start = Instant::now();
    let mut publishers = JoinSet::new();
    for jobs in workload.publishers() {
        publishers.spawn(publish(topic.clone(), jobs, workload.batch_size));
    }
    for result in publishers.join_all().await {
        result?;
    }

    handler.finished().await;
    broker.drain_async(Duration::MAX).await?;
    group.save_offsets_async().await?;
    let elapsed = start.elapsed();

    let stats = group.stats();
    ensure!(stats.unacked == 0 && stats.lag == 0, "{stats:?}");
    ensure!(group.dead_letters_async(None, usize::MAX).await?.is_empty());

    broker.close_async().await?;
    worker.await??;

    Ok(elapsed)
}

fn declare(broker: &Broker) -> Result<(Topic<Job>, Group<Job>)> {
    let topic = broker.create_topic("jobs", TopicConfig::new().durable())?;

    // The peer retries at its next poll, so the backoff is as short as its polling interval.
    let retry = RetryPolicy::fixed(2, Duration::from_millis(1));
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .retry(retry);
    let group = topic.group("workers", config)?;

    Ok((topic, group))
}

async fn publish(topic: Topic<Job>, jobs: Vec<Job>, batch_size: usize) -> Result<()> {
    for batch in jobs.chunks(batch_size) {
        if let [job] = *batch {
            topic.publish_async(job).await?;
        } else {
            topic.publish_batch_async(&mut batch.to_vec()).await?;
        }
    }

    Ok(())
}
