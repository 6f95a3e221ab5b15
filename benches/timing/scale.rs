//! Measures how costs grow with the number of groups, producers and partitions, and what idle
//! topics and subscriptions cost.
//!
//! Run it with `cargo bench -p ringlog-benches --bench scale`. Under `cargo test` it uses a
//! hundredth of the sizes, to check the results only, and saves nothing.

use std::alloc::System;
use std::hint::black_box;
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{env, iter};

use anyhow::Result;
use indicatif::ProgressBar;
use ringlog::config::BrokerConfig;
use ringlog::config::presets::mailbox;
use ringlog::executor::Pool;
use ringlog::{Broker, CloseError, Consumer, GroupConfig, Overflow, RecvError, Topic, TopicConfig};
use ringlog_benches::results::{Axes, Chart, Results, Row, Summary};
use ringlog_benches::workload::{Publish, Receive, Report, Workload};
use ringlog_benches::{Payload, payload, progress_bar, verify};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const WATCHDOG: Duration = Duration::from_secs(600);
/// Each point of a chart is the median of this many runs.
const RUNS: usize = 5;

fn main() -> Result<()> {
    let is_measuring = env::args().any(|arg| arg == "--bench");
    let subscriptions = if is_measuring { 100_000 } else { 1_000 };
    let records = 10 * subscriptions as u64;
    let progress = progress_bar(8);
    let step = |name: &'static str| {
        progress.set_message(name);
        progress.inc(1);
        &progress
    };

    // Freed memory can stay resident, so this runs first.
    idle_topics(step("idle topics"), subscriptions / 10)?;
    let (name, config) = ("default settings", TopicConfig::new());
    one_topic(step(name), name, subscriptions, config, GroupConfig::latest)?;
    let (name, group) = ("mailbox preset", || mailbox::group(Overflow::Block(100)));
    one_topic(step(name), name, subscriptions, mailbox::topic(), group)?;
    task_each(step("a task each"), subscriptions)?;
    let rows = vec![topic_each(step("a topic each"), subscriptions)?];

    step("groups");
    let mut charts = Vec::from(groups(subscriptions)?);
    step("producers");
    charts.push(producers(records));
    step("partitions");
    charts.push(partitions(records));
    drop(progress);

    let results = Results { rows, charts };
    print!("\n{results}");
    if is_measuring {
        results.save("scale")
    } else {
        Ok(())
    }
}

fn nanos_per(operations: u64, time: Duration) -> f64 {
    time.as_secs_f64() * 1e9 / operations as f64
}

fn chart(title: &str, count: &str, per: &str, series: Vec<(String, Vec<(f64, f64)>)>) -> Chart {
    let axes = Axes::Scaling {
        count: count.into(),
        per: per.into(),
    };
    Chart {
        title: title.into(),
        series,
        axes,
    }
}

/// Returns the costs of a delivery and of a publish against the number of groups on one topic.
/// The broker is drained after each burst, so the costs include waking the groups.
fn groups(max_groups: usize) -> Result<[Chart; 2]> {
    const BURSTS: [(u64, &str); 2] = [
        (1, "ringlog, single records"),
        (16, "ringlog, bursts of 16"),
    ];
    let [mut deliveries, mut publishes] =
        [(); 2].map(|()| Vec::from(BURSTS.map(|(_, name)| (name.to_owned(), Vec::new()))));
    for groups in iter::successors(Some(1), |n| Some(n * 10)).take_while(|&n| n <= max_groups) {
        let broker = pooled(BrokerConfig::new())?;
        let topic = broker.create_topic("topic", TopicConfig::new())?;
        let (sender, reports) = mpsc::channel();
        for _ in 0..groups {
            let mut report = Report::new(1, 1, sender.clone());
            topic.subscribe(move |record| {
                report.check(&record);
                Ok(())
            })?;
        }
        let (mut sent, bursts) = (0, (max_groups / groups).min(max_groups / 100) as u64);
        for (index, (burst, _)) in BURSTS.into_iter().enumerate() {
            let runs = [(); RUNS].map(|()| {
                let (start, mut publishing) = (Instant::now(), Duration::ZERO);
                for _ in 0..bursts {
                    let start = Instant::now();
                    (sent..sent + burst).for_each(|n| _ = topic.publish([payload(n)]).unwrap());
                    publishing += start.elapsed();
                    sent += burst;
                    broker.drain(WATCHDOG).unwrap();
                }
                let records = bursts * burst;
                [
                    nanos_per(records * groups as u64, start.elapsed()),
                    nanos_per(records, publishing),
                ]
            });
            let point =
                |cost: usize| (groups as f64, Summary::of(runs.map(|run| run[cost])).median);
            deliveries[index].1.push(point(0));
            publishes[index].1.push(point(1));
        }
        broker.close().unwrap();
        (0..groups).for_each(|_| verify(&reports.recv_timeout(WATCHDOG).unwrap(), sent, 0));
    }
    Ok([
        chart(
            "Delivery to idle groups on a pool of 2 threads",
            "groups",
            "delivery",
            deliveries,
        ),
        chart(
            "Publish to idle groups on a pool of 2 threads",
            "groups",
            "publish",
            publishes,
        ),
    ])
}

fn producers(records: u64) -> Chart {
    let series = |name: &str, publish| {
        let cost = |producers| {
            cost(
                Workload {
                    publish,
                    producers,
                    ..Workload::BASE
                },
                records,
            )
        };
        (
            name.into(),
            Vec::from([1, 2, 4, 8, 16].map(|count| (count as f64, cost(count)))),
        )
    };
    let series = vec![
        series("ringlog, publish", Publish::Unkeyed),
        series("ringlog, batches of 64", Publish::Batches),
    ];
    chart(
        "Producer threads on one partition",
        "producers",
        "record",
        series,
    )
}

fn partitions(records: u64) -> Chart {
    let series = |name: &str, receive| {
        let cost = |partitions| {
            cost(
                Workload {
                    receive,
                    partitions,
                    ..Workload::BASE
                },
                records,
            )
        };
        (
            name.into(),
            Vec::from([1, 4, 16, 64, 256].map(|count| (count as f64, cost(count)))),
        )
    };
    let series = vec![
        series("ringlog, batch handler", Receive::BatchHandler),
        series("ringlog, recv + ack", Receive::Pull),
    ];
    chart(
        "Partitions with one producer and one member",
        "partitions",
        "record",
        series,
    )
}

/// Returns the median time for each record, in nanoseconds.
fn cost(workload: Workload, records: u64) -> f64 {
    Summary::of([(); RUNS].map(|()| nanos_per(records, workload.run::<1>(records)))).median
}

fn pooled(config: BrokerConfig) -> Result<Broker> {
    Ok(Broker::with_config(
        config.executor(Pool::new(2)?).close_idle_timeout(WATCHDOG),
    ))
}

fn heap_bytes() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated
}

/// Delivers one record to each subscription, which is then idle, and returns how long that took.
fn deliver_one(broker: &Broker, topics: &[Topic<Payload>]) -> Result<Duration> {
    let start = Instant::now();
    topics
        .iter()
        .try_for_each(|topic| topic.publish(payload(0)).map(drop))?;
    broker.drain(WATCHDOG).unwrap();
    Ok(start.elapsed())
}

/// Closes the broker, and checks that each subscription has acknowledged one record.
fn close(broker: &Broker, subscriptions: usize) -> Duration {
    let start = Instant::now();
    let groups = broker
        .close()
        .unwrap_or_else(CloseError::into_report)
        .groups;
    assert_eq!(
        groups
            .iter()
            .filter(|group| group.counters.acked == 1)
            .count(),
        subscriptions
    );
    start.elapsed()
}

fn idle_topics(progress: &ProgressBar, count: usize) -> Result<()> {
    let report = |label| {
        let resident = match memory_stats::memory_stats() {
            Some(stats) => format!("{} MB resident", stats.physical_mem / 1_000_000),
            None => "SKIPPED, because the resident memory is unknown".into(),
        };
        progress.suspend(|| println!("{count} {label}: {resident}"));
    };
    let broker = pooled(mailbox::broker())?;
    let topics = (0..count).map(|index| broker.topic(&index.to_string()));
    let topics = topics.collect::<Result<Vec<Topic<Payload>>, _>>()?;
    report("new mailbox topics");
    for topic in &topics {
        topic.subscribe_with_config(mailbox::group(Overflow::Block(100)), |_| Ok(()))?;
    }
    deliver_one(&broker, &topics)?;
    report("mailbox topics that have each delivered a record");
    close(&broker, count);
    Ok(())
}

fn one_topic(
    progress: &ProgressBar,
    label: &str,
    count: usize,
    config: TopicConfig<Payload>,
    group: impl Fn() -> GroupConfig<Payload>,
) -> Result<()> {
    let broker = pooled(BrokerConfig::new())?;
    let topic = broker.create_topic("topic", config)?;
    let (before, start) = (heap_bytes(), Instant::now());
    (0..count).try_for_each(|_| topic.subscribe_with_config(group(), |_| Ok(())).map(drop))?;
    let (subscribe, deliver) = (start.elapsed(), deliver_one(&broker, &[topic])?);
    let (bytes, close) = ((heap_bytes() - before) / count, close(&broker, count));
    progress.suspend(|| {
        println!(
            "{count} subscriptions on one topic, {label}: {bytes} heap bytes each; \
             subscribe {subscribe:.2?}, deliver {deliver:.2?}, close {close:.2?}"
        );
    });
    Ok(())
}

/// Runs a tokio task with a group and a consumer of its own for each subscription. The times and
/// the heap bytes include the tasks.
fn task_each(progress: &ProgressBar, count: usize) -> Result<()> {
    async fn receive_until_closed(mut consumer: Consumer<Payload>) {
        let batch = consumer.recv_async(usize::MAX).await.unwrap();
        assert!(batch.iter().map(|record| *record).eq([payload(0)]));
        batch.ack().unwrap();
        assert_eq!(consumer.recv_async(1).await.unwrap_err(), RecvError::Closed);
    }

    let broker = Broker::new();
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let mut tasks = Vec::with_capacity(count);
    tokio::runtime::Builder::new_current_thread()
        .build()?
        .block_on(async {
            let (before, start) = (heap_bytes(), Instant::now());
            for index in 0..count {
                let group = topic.group(&index.to_string(), GroupConfig::latest())?;
                tasks.push(tokio::spawn(receive_until_closed(
                    group.consumer("member")?,
                )));
            }
            // This scheduler polls new tasks in order, so all others are waiting when this one ends.
            tokio::spawn(async {}).await?;
            let (subscribe, start) = (start.elapsed(), Instant::now());

            topic.publish_async(payload(0)).await?;
            broker.drain_async(WATCHDOG).await.unwrap();
            let (deliver, start) = (start.elapsed(), Instant::now());
            let bytes = (heap_bytes() - before) / count;

            let groups = broker
                .close_timeout_async(WATCHDOG)
                .await
                .unwrap_or_else(CloseError::into_report)
                .groups;
            for task in tasks {
                task.await?;
            }
            let close = start.elapsed();
            assert_eq!(
                groups
                    .iter()
                    .filter(|group| group.counters.acked == 1)
                    .count(),
                count
            );
            progress.suspend(|| {
            println!(
                "{count} async subscriptions on one topic, a task each: {bytes} heap bytes each; \
                 subscribe {subscribe:.2?}, deliver {deliver:.2?}, close {close:.2?}"
            );
        });
            Ok(())
        })
}

fn topic_each(progress: &ProgressBar, count: usize) -> Result<Row> {
    let (busy, empty) = (pooled(BrokerConfig::new())?, pooled(BrokerConfig::new())?);
    let start = Instant::now();
    let create = |index: usize| {
        let topic = busy.create_topic(&index.to_string(), TopicConfig::new().capacity(16))?;
        topic.subscribe(|_| Ok(())).map(|_| topic)
    };
    let topics = (0..count).map(create).collect::<Result<Vec<_>, _>>()?;
    let (subscribe, deliver) = (start.elapsed(), deliver_one(&busy, &topics)?);

    let beside = busy.create_topic("measured", TopicConfig::new())?;
    let alone = empty.create_topic("measured", TopicConfig::new())?;
    let time = |topic: &Topic<Payload>| {
        let start = Instant::now();
        let records = 10 * count as u64;
        (0..records).for_each(|n| _ = black_box(topic.publish(payload(n)).unwrap()));
        nanos_per(records, start.elapsed())
    };

    // The topics take turns to be first, so that an effect of the order cannot decide the verdict.
    let rounds: [_; 15] = std::array::from_fn(|round| {
        if round.is_multiple_of(2) {
            return (time(&beside), time(&alone));
        }

        let time_alone = time(&alone);
        (time(&beside), time_alone)
    });

    let close = close(&busy, count);
    progress.suspend(|| {
        println!(
            "{count} subscriptions on a topic each: \
             subscribe {subscribe:.2?}, deliver {deliver:.2?}, close {close:.2?}"
        );
    });
    let name = format!("Publish beside {count} idle subscriptions");
    Ok(Row::new(&name, "an empty broker", "ns", &rounds))
}
