//! Measures what idle topics and subscriptions cost, and how long 100,000 subscriptions take.
//!
//! Run it with `cargo bench -p ringlog-benches --bench scale`. Under `cargo test` it uses a
//! hundredth of the sizes, to check the results only.

use std::alloc::System;
use std::env;
use std::hint::black_box;
use std::time::{Duration, Instant};

use ringlog::config::{BrokerConfig, mailbox};
use ringlog::executor::Pool;
use ringlog::{Broker, Error, GroupConfig, Overflow, Topic, TopicConfig};
use ringlog_benches::{Payload, payload};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

const WATCHDOG: Duration = Duration::from_secs(600);

fn main() -> Result<(), Error> {
    let subscriptions = if env::args().any(|arg| arg == "--bench") { 100_000 } else { 1_000 };
    // Freed memory can stay resident, so this runs first.
    idle_topics(subscriptions / 10)?;
    one_topic("default settings", subscriptions, TopicConfig::new(), GroupConfig::latest)?;
    let group = || mailbox::group(Overflow::Block(100));
    one_topic("mailbox preset", subscriptions, mailbox::topic(), group)?;
    topic_each(subscriptions)
}

fn pooled(config: BrokerConfig) -> Result<Broker, Error> {
    Ok(Broker::with_config(config.executor(Pool::new(2)?).close_timeout(WATCHDOG)))
}

fn heap_bytes() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated
}

/// Delivers one record to each subscription, which is then idle, and returns how long that took.
fn deliver_one(broker: &Broker, topics: &[Topic<Payload>]) -> Result<Duration, Error> {
    let start = Instant::now();
    topics.iter().try_for_each(|topic| topic.publish(payload(0)).map(drop))?;
    assert!(broker.drain(WATCHDOG));
    Ok(start.elapsed())
}

/// Closes the broker, and checks that each subscription has acknowledged one record.
fn close(broker: &Broker, subscriptions: usize) -> Duration {
    let start = Instant::now();
    let groups = broker.close().groups;
    assert_eq!(groups.iter().filter(|group| group.counters.acked == 1).count(), subscriptions);
    start.elapsed()
}

fn idle_topics(count: usize) -> Result<(), Error> {
    let report = |label| match memory_stats::memory_stats() {
        Some(stats) => println!("{count} {label}: {} MB resident", stats.physical_mem / 1_000_000),
        None => println!("{count} {label}: SKIPPED, because the resident memory is unknown"),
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
    label: &str,
    count: usize,
    config: TopicConfig<Payload>,
    group: impl Fn() -> GroupConfig<Payload>,
) -> Result<(), Error> {
    let broker = pooled(BrokerConfig::new())?;
    let topic = broker.create_topic("topic", config)?;
    // This frees the lists that the previous scenario has left to epoch-based reclamation.
    (0..10_000).for_each(|_| crossbeam_epoch::pin().flush());
    let (before, start) = (heap_bytes(), Instant::now());
    (0..count).try_for_each(|_| topic.subscribe_with_config(group(), |_| Ok(())).map(drop))?;
    let (subscribe, deliver) = (start.elapsed(), deliver_one(&broker, &[topic])?);
    let (bytes, close) = ((heap_bytes() - before) / count, close(&broker, count));
    println!(
        "{count} subscriptions on one topic, {label}: {bytes} heap bytes each; \
         subscribe {subscribe:.2?}, deliver {deliver:.2?}, close {close:.2?}"
    );
    Ok(())
}

fn topic_each(count: usize) -> Result<(), Error> {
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
        (0..10 * count as u64).for_each(|n| _ = black_box(topic.publish(payload(n)).unwrap()));
        start.elapsed().as_secs_f64()
    };
    let mut ratios = [(); 15].map(|()| time(&beside) / time(&alone));
    ratios.sort_by(f64::total_cmp);
    let ([min, .., max], median) = (ratios, ratios[ratios.len() / 2]);
    println!(
        "{count} subscriptions on a topic each: subscribe {subscribe:.2?}, \
         deliver {deliver:.2?}, close {:.2?}",
        close(&busy, count)
    );
    println!("publish beside them, against an empty broker: {median:.2} ({min:.2} to {max:.2})");
    Ok(())
}
