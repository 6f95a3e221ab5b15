//! Counts the instructions per record of the hot paths, and fails if one exceeds its limit.
//!
//! Run it with `cargo bench -p ringlog-instructions [FILTER]`; it needs Valgrind. The program runs
//! itself under callgrind once for each scenario, and counts only what happens inside [`measured`].
//! Everything runs on one thread with a 32-byte payload, so the counts are repeatable. They include
//! the loop that builds and reads the payloads.

use std::hint::black_box;
use std::path::Path;
use std::process::Command;
use std::sync::mpsc;
use std::time::Duration;
use std::{env, fs};

use anyhow::{Context, Result, ensure};
use ringlog::Order::{Key, Partition, Shared};
use ringlog::config::MemberConfig;
use ringlog::executor::Step;
use ringlog::{Broker, Consumer, GroupConfig, Order, Topic, TopicConfig};

type Payload = [u64; 4];

/// The number of records that each scenario measures: four times the default capacity.
const RECORDS: u64 = 32_768;

struct Scenario {
    name: &'static str,
    limit: f64,
    run: fn(&Broker) -> Result<()>,
}

const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "Producer::publish",
        limit: 60.0,
        run: single_producer,
    },
    Scenario {
        name: "Topic::publish",
        limit: 100.0,
        run: |b| publish(b, TopicConfig::new()),
    },
    Scenario {
        name: "Topic::publish, u64 key",
        limit: 150.0,
        run: |b| publish(b, keyed()),
    },
    Scenario {
        name: "publish_batch of 64",
        limit: 30.0,
        run: publish_batch,
    },
    Scenario {
        name: "try_recv + ack, 1 available",
        limit: 300.0,
        run: |b| pull(b, 1, Partition),
    },
    Scenario {
        name: "try_recv + ack, 64 available",
        limit: 30.0,
        run: |b| pull(b, 64, Partition),
    },
    Scenario {
        name: "handler, 1 available",
        limit: 250.0,
        run: |b| push(b, 1, Partition, None),
    },
    Scenario {
        name: "handler, 64 available",
        limit: 40.0,
        run: |b| push(b, 64, Partition, None),
    },
    Scenario {
        name: "handler with a lease",
        limit: 300.0,
        run: |b| push(b, 1, Partition, LEASE),
    },
    Scenario {
        name: "shared order, batch of 64",
        limit: 100.0,
        run: |b| pull(b, 64, Shared),
    },
    Scenario {
        name: "shared order, handler of 64",
        limit: 100.0,
        run: |b| push(b, 64, Shared, None),
    },
    Scenario {
        name: "key order, batch of 64",
        limit: 400.0,
        run: |b| pull(b, 64, Key),
    },
    Scenario {
        name: "key order, handler of 64",
        limit: 400.0,
        run: |b| push(b, 64, Key, None),
    },
];

/// The scenarios that miss their limit, and the count at which they fail the run instead.
const KNOWN_MISSES: &[(&str, f64)] = &[("shared order, handler of 64", 145.0)];

const LEASE: Option<Duration> = Some(Duration::from_secs(3600));

fn main() -> Result<()> {
    let args: Vec<_> = env::args().skip(1).filter(|arg| arg != "--bench").collect();
    if let [flag, index] = &args[..] {
        ensure!(flag == "--scenario", "usage: instructions [FILTER]");
        return (SCENARIOS[index.parse::<usize>()?].run)(&Broker::new());
    }
    println!("{:<30} {:>12} {:>6}", "scenario", "instructions", "limit");
    let mut exceeded: Vec<&str> = Vec::new();
    for (index, Scenario { name, limit, .. }) in SCENARIOS.iter().enumerate() {
        if args.iter().all(|filter| name.contains(filter)) {
            let per_record = count_instructions(index)? as f64 / RECORDS as f64;
            let known_miss = KNOWN_MISSES.iter().find(|miss| miss.0 == *name);
            let is_regression = per_record > known_miss.map_or(*limit, |miss| miss.1);
            let note = match (is_regression, per_record > *limit) {
                (true, _) => "  OVER THE LIMIT",
                (false, true) => "  KNOWN MISS",
                (false, false) if known_miss.is_some() => "  met; remove it from KNOWN_MISSES",
                (false, false) => "",
            };
            println!("{name:<30} {per_record:>12.1} {limit:>6}{note}");
            exceeded.extend(is_regression.then_some(*name));
        }
    }
    ensure!(exceeded.is_empty(), "over the limit: {exceeded:?}");
    Ok(())
}

/// Runs a scenario under callgrind. The profile stays in `target/tmp` for `callgrind_annotate`.
fn count_instructions(index: usize) -> Result<u64> {
    let profile = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("callgrind.{index}"));
    let status = Command::new("valgrind")
        .args([
            "--quiet",
            "--tool=callgrind",
            "--toggle-collect=instructions::measured",
        ])
        .arg(format!("--callgrind-out-file={}", profile.display()))
        .arg(env::current_exe()?)
        .args(["--scenario", &index.to_string()])
        .status()
        .context("failed to run valgrind")?;
    ensure!(status.success(), "the scenario failed: {status}");
    let profile = fs::read_to_string(profile)?;
    let total = profile
        .lines()
        .find_map(|line| line.strip_prefix("totals: "));
    let total = total.context("the profile has no total")?.parse()?;
    ensure!(
        total >= RECORDS,
        "callgrind did not see the measured function"
    );
    Ok(total)
}

#[inline(never)]
fn measured(work: &mut dyn FnMut()) {
    work();
    // Prevents a tail call, which would end callgrind's collection early.
    black_box(());
}

/// Runs rounds of `size` records: first enough to allocate all pages, then the measured ones.
/// `round` must pass the work that counts to the function that it receives.
fn rounds(size: u64, mut round: impl FnMut(fn(&mut dyn FnMut())) -> Result<()>) -> Result<()> {
    (0..2 * RECORDS / size).try_for_each(|_| round(|work| work()))?;
    (0..RECORDS / size).try_for_each(|_| round(measured))
}

fn keyed() -> TopicConfig<Payload> {
    TopicConfig::new()
        .partitions(4)
        .key(|payload: &Payload| &payload[0])
}

fn consumer(topic: &Topic<Payload>) -> Result<Consumer<Payload>> {
    Ok(topic
        .group("group", GroupConfig::earliest())?
        .consumer("member")?)
}

fn expect_records(consumer: &mut Consumer<Payload>, expected: usize) -> Result<()> {
    let mut received = 0;
    while let Ok(batch) = consumer.try_recv(usize::MAX) {
        received += batch.len();
        batch.ack()?;
    }
    ensure!(
        received == expected,
        "received {received} records instead of {expected}"
    );
    Ok(())
}

fn single_producer(broker: &Broker) -> Result<()> {
    let (topic, mut producer) = broker.create_single_producer("topic", TopicConfig::new())?;
    let mut consumer = consumer(&topic)?;
    rounds(1024, |measure| {
        measure(&mut || (0..1024).for_each(|n| assert!(producer.publish([n; 4]).is_ok())));
        expect_records(&mut consumer, 1024)
    })
}

fn publish(broker: &Broker, config: TopicConfig<Payload>) -> Result<()> {
    let topic = broker.create_topic("topic", config)?;
    let mut consumer = consumer(&topic)?;
    rounds(1024, |measure| {
        measure(&mut || (0..1024).for_each(|n| assert!(topic.publish([n; 4]).is_ok())));
        expect_records(&mut consumer, 1024)
    })
}

fn publish_batch(broker: &Broker) -> Result<()> {
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let mut consumer = consumer(&topic)?;
    let mut values = Vec::new();
    rounds(64, |measure| {
        measure(&mut || {
            values.extend((0..64).map(|n| [n; 4]));
            topic.publish_batch(&mut values).unwrap();
        });
        expect_records(&mut consumer, 64)
    })
}

/// Creates a topic with one partition, and with a key function if `order` needs one.
fn topic_for(broker: &Broker, order: Order) -> Result<Topic<Payload>> {
    let config = if order == Key {
        keyed().partitions(1)
    } else {
        TopicConfig::new()
    };
    Ok(broker.create_topic("topic", config)?)
}

/// Publishes payloads whose second words add up to `count`. It publishes them one by one, because
/// a consumer finds the records of a batch with fewer instructions.
fn publish_distinct_keys(topic: &Topic<Payload>, count: u64) -> Result<()> {
    Ok((0..count).try_for_each(|key| topic.publish([key, 1, 1, 1]).map(drop))?)
}

fn pull(broker: &Broker, available: u64, order: Order) -> Result<()> {
    let topic = topic_for(broker, order)?;
    let group = topic.group("group", GroupConfig::earliest().order(order))?;
    let mut consumer = group.consumer("member")?;
    rounds(available, |measure| {
        publish_distinct_keys(&topic, available)?;
        let mut sum = 0;
        measure(&mut || {
            let batch = consumer.try_recv(64).unwrap();
            sum = batch.iter().map(|record| record[1]).sum();
            batch.ack().unwrap();
        });
        ensure!(
            sum == available,
            "received {sum} records instead of {available}"
        );
        Ok(())
    })
}

fn push(broker: &Broker, available: u64, order: Order, lease: Option<Duration>) -> Result<()> {
    let topic = topic_for(broker, order)?;
    let config = lease
        .into_iter()
        .fold(GroupConfig::earliest().order(order), GroupConfig::lease);
    let group = topic.group("group", config)?;
    let (sender, tasks) = mpsc::channel();
    let member = MemberConfig::new("member").executor(sender);
    let member = if order == Partition {
        member
    } else {
        member.prefetch(available as usize)
    };
    group.subscribe(member, |record| {
        black_box(record[0]);
        Ok(())
    })?;
    let mut task = tasks.recv()?;
    task.poll(None);
    rounds(available, |measure| {
        publish_distinct_keys(&topic, available)?;
        measure(&mut || assert!(matches!(task.poll(None), Step::Progress)));
        ensure!(group.lag()? == 0, "the handler did not get all records");
        Ok(())
    })
}
