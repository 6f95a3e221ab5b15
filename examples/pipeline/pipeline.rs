//! Sets up the broker, with one topic and five groups, and publishes the departures.

use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use anyhow::Result;
use flights::Departure;
use ringlog::{
    Broker, Failure, Group, GroupConfig, PublishError, PublishErrorKind, Record, RetryPolicy,
    Topic, TopicConfig,
};

use crate::jobs::{Audit, Delays, Job, JobError, Notices, Order, Routes, Worker};
use crate::progress::{GroupProgress, Progress};
use crate::report::{Backpressure, GroupSummary, Summary};
use crate::{Args, resume};

/// The backoff before the first retry.
const FIRST_BACKOFF: Duration = Duration::from_micros(100);

/// Publishes `departures` and waits until every group has processed them.
pub(crate) fn run(
    args: &Args,
    mut departures: impl Iterator<Item = Result<Departure>>,
    progress: &Progress,
) -> Result<Summary> {
    let (broker, topic) = open(args)?;
    let (recovered, missing) = resume::skip_stored(&topic, &mut departures)?;

    let delays = Worker::shared(Delays::default());
    let routes = Worker::shared(Routes::default());
    let notices = Worker::shared(Notices::new(args.fail_every));
    let order = Worker::shared(Order::default());
    let audit = Worker::shared(Audit::new(Duration::from_micros(
        args.slow_audit.unwrap_or(0),
    )));
    let subscribers = [
        Subscriber::start(&topic, "delays", args.attempts, delays.clone())?,
        Subscriber::start(&topic, "routes", args.attempts, routes.clone())?,
        Subscriber::start(&topic, "notices", args.attempts, notices.clone())?,
        Subscriber::start(&topic, "order", args.attempts, order.clone())?,
        Subscriber::start(&topic, "audit", args.attempts, audit.clone())?,
    ];

    let start = Instant::now();
    let mut published = recovered;
    let mut backpressure = Backpressure::default();
    let max_lag = u64::from(args.partitions) * u64::from(args.capacity);
    let sample = || subscribers.each_ref().map(Subscriber::progress);
    let close_report = progress.show_while(max_lag, sample, || -> Result<_> {
        for departure in missing.into_iter().map(Ok).chain(departures) {
            publish(&topic, departure?, &mut backpressure)?;
            published += 1;
            progress.set_rows(published);
        }
        // Closing the broker waits until the groups have processed their backlog.
        Ok(broker.close_timeout(Duration::MAX)?)
    })?;
    let drained = close_report.is_drained();

    Ok(Summary {
        published,
        recovered,
        elapsed: start.elapsed(),
        drained,
        backpressure,
        groups: subscribers.iter().map(Subscriber::summary).collect(),
        delays: take(&mut lock(&delays).job),
        routes: take(&mut lock(&routes).job),
        notices: take(&mut lock(&notices).job),
        order: take(&mut lock(&order).job),
        audit: take(&mut lock(&audit).job),
    })
}

/// Creates the broker and the topic, which is durable if there is a data directory.
pub(crate) fn open(args: &Args) -> Result<(Broker, Topic<Departure>)> {
    // Records with the same key go to the same partition, so each group receives them in order.
    // When a partition is full, the publisher waits for the slowest group without a time limit. On
    // a durable topic it waits only for the disk, and a slow group reads from there.
    let config = TopicConfig::<Departure>::new()
        .partitions(args.partitions)
        .capacity(args.capacity as usize)
        .block_when_full(Duration::MAX);
    let (broker, config) = match &args.data_dir {
        None => (Broker::new(), config.key(|departure| &departure.key)),
        // A row must go to the same partition in every run, so rows without a key share one.
        // The next run repeats the rows that a crash loses, so no publish has to wait for the disk.
        #[cfg(feature = "durable")]
        Some(directory) => (
            Broker::open(directory)?,
            config
                .durable()
                .manual_confirm()
                .key(|departure| departure.key.as_deref().unwrap_or("")),
        ),
        #[cfg(not(feature = "durable"))]
        Some(_) => anyhow::bail!("--data-dir needs a build with `--features durable`"),
    };
    let topic = broker.create_topic("departures", config)?;
    Ok((broker, topic))
}

/// Publishes one departure and measures how long it waits for capacity.
///
/// `Topic::publish` alone would be enough. Calling `try_publish` first reveals that the partition
/// is full, and which group is the cause.
fn publish(
    topic: &Topic<Departure>,
    departure: Departure,
    backpressure: &mut Backpressure,
) -> Result<(), ringlog::Error> {
    match topic.try_publish(departure) {
        Ok(_) => {}
        Err(PublishError {
            value,
            kind: PublishErrorKind::Full { gating_group, .. },
        }) => {
            let start = Instant::now();
            topic.publish(value)?;
            backpressure.record(start.elapsed(), gating_group.as_deref());
        }
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// A group with a single member, which passes each record to a job.
struct Subscriber {
    name: &'static str,
    group: Group<Departure>,
    worker: Arc<Mutex<Worker<dyn Job>>>,
}

impl Subscriber {
    fn start(
        topic: &Topic<Departure>,
        name: &'static str,
        attempts: u32,
        worker: Arc<Mutex<Worker<dyn Job>>>,
    ) -> Result<Self, ringlog::Error> {
        // The jobs keep their totals in memory, so each run rebuilds them from the first record.
        // The group is therefore ephemeral: a stored group would resume at its committed offsets.
        // The report shows only the latest dead letter. The stats also count the evicted ones.
        let config = GroupConfig::earliest()
            .ephemeral()
            .retry(RetryPolicy::exponential(attempts, FIRST_BACKOFF))
            .dead_letter_capacity(1)
            // The report counts the dead letters. This hook keeps them from failing the close.
            .on_dead_letter(drop);
        let group = topic.group(name, config)?;

        let handler_worker = Arc::clone(&worker);
        group.subscribe(name, move |record: Record<'_, Departure>| {
            match lock(&handler_worker).handle(record.value(), record.attempt()) {
                Ok(()) => Ok(()),
                // An ordinary error is retried according to the group's retry policy.
                Err(JobError::Transient(message)) => Err(message.into()),
                // A rejected record is dead-lettered immediately.
                Err(JobError::Permanent(message)) => Err(Failure::reject(message)),
            }
        })?;
        Ok(Self {
            name,
            group,
            worker,
        })
    }

    fn progress(&self) -> GroupProgress {
        let stats = self.group.stats();
        let processed = stats.counters.acked + stats.counters.dead_lettered;
        GroupProgress {
            name: self.name,
            processed,
            lag: stats.lag,
        }
    }

    fn summary(&self) -> GroupSummary {
        let stats = self.group.stats();
        let dead_letters = self
            .group
            .dead_letters(None, usize::MAX)
            .expect("a local group has them in memory");
        let latest_dead_letter = dead_letters.last().and_then(|dead_letter| {
            Some(format!(
                "line {}: {}",
                dead_letter.payload()?.line,
                dead_letter.error()
            ))
        });
        let worker = lock(&self.worker);
        GroupSummary {
            name: self.name,
            acked: stats.counters.acked,
            retried: stats.counters.retried,
            dead_lettered: stats.counters.dead_lettered,
            skipped: stats.counters.skipped,
            lag: stats.lag,
            latest_dead_letter,
            succeeded: worker.succeeded,
            latency: worker.latency.clone(),
        }
    }
}

fn lock<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a job panicked")
}
