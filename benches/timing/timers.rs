//! How punctual `linger` and `tick` are, and what a linger costs at full speed.
//!
//! Run it with `cargo bench -p ringlog-benches --bench timers`, which needs two idle cores and takes
//! about a minute.

use std::sync::{LazyLock, mpsc};
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::{Result, ensure};
use core_affinity::CoreId;
use hdrhistogram::Histogram;
use ringlog::config::{BrokerConfig, MemberConfig, WaitStrategy};
use ringlog::executor::Pool;
use ringlog::{Batch, Broker, Consumer, Group, GroupConfig, RecvError, TopicConfig};
use ringlog_benches::WATCHDOG;

const BATCH_SIZE: usize = 256;
const LINGER: Duration = Duration::from_micros(200);
const PERIOD: Duration = Duration::from_millis(2);

/// The time between a delivery and the next publish, in which a member that may sleep does so.
const IDLE_TIME: Duration = Duration::from_micros(300);

/// The table of throughput has the median of the rounds.
const ROUNDS: usize = 9;

/// The cores that the process may use, from before any thread is pinned.
static CORES: LazyLock<Vec<CoreId>> =
    LazyLock::new(|| core_affinity::get_core_ids().unwrap_or_default());

/// How a member receives its batches.
#[derive(Clone, Copy)]
enum Receive {
    Subscribed,
    ForEachBatch,
    Recv,
    Pool,
    Task,
}

const SPINNING: WaitStrategy = WaitStrategy::BusySpin;
const DEFAULT: WaitStrategy = WaitStrategy::Adaptive;

const MEMBERS: [(&str, Receive, WaitStrategy); 8] = [
    ("`subscribe_batch`, spinning", Receive::Subscribed, SPINNING),
    (
        "`for_each_batch`, spinning",
        Receive::ForEachBatch,
        SPINNING,
    ),
    ("`recv`, spinning", Receive::Recv, SPINNING),
    ("`subscribe_batch`", Receive::Subscribed, DEFAULT),
    ("`for_each_batch`", Receive::ForEachBatch, DEFAULT),
    ("`recv`", Receive::Recv, DEFAULT),
    ("`subscribe_batch` on a pool", Receive::Pool, DEFAULT),
    ("`recv_async` in a task", Receive::Task, DEFAULT),
];

fn main() -> Result<()> {
    // Under `cargo test` it only has to work.
    let is_measuring = env::args().any(|arg| arg == "--bench");
    let samples = if is_measuring { 2000 } else { 5 };
    let records = if is_measuring { 20_000_000 } else { 1000 };

    // The kernel can leave two spinning threads on one core, where they take turns of milliseconds.
    pin_to(CORES.first());

    println!("| Member | Lone record, p50 | p99 | Lateness of a tick, p50 | p99 |");
    println!("|---|--:|--:|--:|--:|");

    for (name, receive, wait) in MEMBERS {
        let delays = percentiles(&lone_records(receive, wait, samples)?)?;
        let lateness = percentiles(&ticks(receive, wait, samples)?)?;
        println!("| {name} | {delays} | {lateness} |");
    }

    println!("\n| Full speed | Time per record | Mean batch | With a linger | Mean batch |");
    println!("|---|--:|--:|--:|--:|");

    for (name, wait) in [("Spinning", SPINNING), ("Default", DEFAULT)] {
        let (mut plain, mut lingering) = (Vec::new(), Vec::new());
        for _ in 0..ROUNDS {
            let member = MemberConfig::new("member");
            plain.push(full_speed(member.clone(), wait, records)?);
            lingering.push(full_speed(member.linger(LINGER), wait, records)?);
        }

        println!("| {name} | {} | {} |", median(plain), median(lingering));
    }
    Ok(())
}

/// Returns the time from the publish of each record to its delivery. No other record follows it.
fn lone_records(receive: Receive, wait: WaitStrategy, samples: usize) -> Result<Vec<Duration>> {
    let broker = Broker::with_config(BrokerConfig::new().wait_strategy(wait));
    let (topic, mut feed) = broker.create_single_producer("topic", TopicConfig::new())?;
    let group = topic.group("group", GroupConfig::stage())?;

    let (sender, deliveries) = mpsc::channel();
    let member = MemberConfig::new("member").linger(LINGER);
    let member = start(&group, member, receive, move |_| {
        sender.send(Instant::now()).unwrap();
    })?;

    let mut delays = Vec::with_capacity(samples);
    for number in 0..samples as u64 {
        thread::sleep(IDLE_TIME);

        let published = Instant::now();
        feed.publish(number)?;
        delays.push(deliveries.recv_timeout(WATCHDOG)? - published);
    }

    drop(feed);
    member.stop(&broker)?;
    Ok(delays)
}

/// Returns how long after its due time each tick of an idle member is delivered.
fn ticks(receive: Receive, wait: WaitStrategy, samples: usize) -> Result<Vec<Duration>> {
    let broker = Broker::with_config(BrokerConfig::new().wait_strategy(wait));
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let group = topic.group("group", GroupConfig::stage())?;

    // The exact time of the join is unknown. The first call therefore misses some ticks, which
    // restarts the schedule at the second call.
    let mut stall = Some(3 * PERIOD);
    let (sender, deliveries) = mpsc::channel();
    let member = MemberConfig::new("member").tick(PERIOD);
    let member = start(&group, member, receive, move |_| match stall.take() {
        Some(stall) => thread::sleep(stall),
        None => sender.send(Instant::now()).unwrap(),
    })?;

    let mut due = deliveries.recv_timeout(WATCHDOG)? + PERIOD;
    let mut lateness = Vec::with_capacity(samples);
    for _ in 0..samples {
        let delivered = deliveries.recv_timeout(WATCHDOG)?;
        lateness.push(delivered.saturating_duration_since(due));

        due += PERIOD;
        if due <= delivered {
            due = delivered + PERIOD;
        }
    }

    topic.finish();
    member.stop(&broker)?;
    Ok(lateness)
}

/// The result of one run at full speed.
struct Round {
    nanos_per_record: f64,
    mean_batch: f64,
}

/// Times single publishes to a subscribed batch handler, until it has handled the last one.
fn full_speed(member: MemberConfig, wait: WaitStrategy, records: u64) -> Result<Round> {
    let broker = Broker::with_config(BrokerConfig::new().wait_strategy(wait));
    let (topic, mut feed) = broker.create_single_producer("topic", TopicConfig::new())?;
    let group = topic.group("group", GroupConfig::stage())?;

    let (sender, result) = mpsc::channel();
    let (mut sum, mut batches) = (0, 0_u64);
    let member = start(&group, member, Receive::Subscribed, move |batch| {
        sum += batch.iter().map(|record| *record).sum::<u64>();
        batches += 1;

        if batch.offsets().end == records {
            sender.send((Instant::now(), sum, batches)).unwrap();
        }
    })?;

    let first_publish = Instant::now();
    for number in 0..records {
        feed.publish(number)?;
    }
    let (end, sum, batches) = result.recv_timeout(WATCHDOG)?;
    ensure!(
        sum == (0..records).sum::<u64>(),
        "a record was lost or repeated"
    );

    drop(feed);
    member.stop(&broker)?;
    Ok(Round {
        nanos_per_record: (end - first_publish).as_nanos() as f64 / records as f64,
        mean_batch: records as f64 / batches as f64,
    })
}

fn pin_to(core: Option<&CoreId>) {
    if let Some(&core) = core {
        core_affinity::set_for_current(core);
    }
}

/// A running member, with its thread unless it is subscribed.
struct Member(Option<thread::JoinHandle<Result<()>>>);

impl Member {
    fn stop(self, broker: &Broker) -> Result<()> {
        broker.close()?;

        self.0.map_or(Ok(()), |thread| thread.join().unwrap())
    }
}

/// Adds a member that calls `handle` for each batch. Its first call moves it to a core of its own.
fn start(
    group: &Group<u64>,
    member: MemberConfig,
    receive: Receive,
    mut handle: impl FnMut(&Batch<u64>) + Send + 'static,
) -> Result<Member> {
    let mut own_core = CORES.last();
    let mut handle = move |batch: &Batch<u64>| {
        pin_to(own_core.take());
        handle(batch);
    };

    let thread = match receive {
        Receive::Subscribed | Receive::Pool => {
            let mut member = member.prefetch(BATCH_SIZE);
            if let Receive::Pool = receive {
                member = member.executor(Pool::new(1)?);
            }

            group.subscribe_batch(member, move |batch| {
                handle(batch);
                Ok(())
            })?;
            return Ok(Member(None));
        }
        Receive::ForEachBatch => {
            let consumer = group.consumer(member)?;
            thread::spawn(move || {
                Ok(consumer.for_each_batch(BATCH_SIZE, |batch| {
                    handle(batch);
                    Ok(())
                })?)
            })
        }
        Receive::Recv => {
            let consumer = group.consumer(member)?;
            thread::spawn(move || receive_on_thread(consumer, handle))
        }
        Receive::Task => {
            let consumer = group.consumer(member)?;
            let runtime = tokio::runtime::Builder::new_current_thread().build()?;
            thread::spawn(move || runtime.block_on(receive_in_task(consumer, handle)))
        }
    };
    Ok(Member(Some(thread)))
}

fn receive_on_thread(
    mut consumer: Consumer<u64>,
    mut handle: impl FnMut(&Batch<u64>),
) -> Result<()> {
    loop {
        let batch = match consumer.recv(BATCH_SIZE) {
            Err(RecvError::Closed) => return Ok(()),
            received => received?,
        };

        handle(&batch);
        batch.ack()?;
    }
}

async fn receive_in_task(
    mut consumer: Consumer<u64>,
    mut handle: impl FnMut(&Batch<u64>),
) -> Result<()> {
    loop {
        let batch = match consumer.recv_async(BATCH_SIZE).await {
            Err(RecvError::Closed) => return Ok(()),
            received => received?,
        };

        handle(&batch);
        batch.ack()?;
    }
}

/// Formats the median and the 99th percentile as two cells of a table.
fn percentiles(samples: &[Duration]) -> Result<String> {
    let mut histogram = Histogram::<u64>::new(4)?;
    for sample in samples {
        histogram.record(sample.as_nanos() as u64)?;
    }

    let [p50, p99] =
        [50.0, 99.0].map(|percent| histogram.value_at_percentile(percent) as f64 / 1e3);
    Ok(format!("{p50:.1} µs | {p99:.1} µs"))
}

/// Formats the round with the median time as two cells of a table.
fn median(mut rounds: Vec<Round>) -> String {
    rounds.sort_by(|a, b| a.nanos_per_record.total_cmp(&b.nanos_per_record));
    let round = &rounds[rounds.len() / 2];

    format!("{:.2} ns | {:.0}", round.nanos_per_record, round.mean_batch)
}
