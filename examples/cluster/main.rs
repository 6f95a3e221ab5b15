//! Spreads one group over three worker processes on NATS JetStream, and kills one of them halfway.
//!
//! `cargo run --release -p cluster` starts its own server. Append `-- --help` to list the options.
//! It needs `nats-server` 2.10.27 or later: put that on the `PATH`, or set `NATS_SERVER` to its
//! absolute path. On Debian, you can run `scripts/install-nats` instead.
//!
//! The first process publishes flight departures and starts the workers, which are copies of this
//! program. A worker prints each departure that it processes. The publisher adds up that output and
//! compares the totals with those of the input.
#![forbid(unsafe_code)]

mod nats;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, BufReader, Write, stdout};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use clap::Parser;
use flights::{Code, Departure, FlightReader, input};
use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::{Broker, Group, GroupConfig, TopicConfig};
use tokio::time::{sleep, timeout};

const PARTITIONS: u32 = 6;
/// The longest time to wait for the workers.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Processes flight departures in three worker processes, and kills one of them halfway.
#[derive(Debug, Parser)]
#[command(name = "cluster")]
struct Args {
    /// CSV file, or zip archive with one CSV file [default: the embedded sample of January 2013]
    file: Option<PathBuf>,

    /// Use this NATS server instead of starting one; the topic of the run remains on it
    #[arg(long, value_name = "URL")]
    server: Option<String>,

    /// Run as a worker
    #[arg(long, hide = true, num_args = 3, value_names = ["NAME", "URL", "TOPIC"])]
    worker: Vec<String>,
}

#[tokio::main]
async fn main() -> Result<()> {
    let args = Args::parse();
    if let [name, url, topic] = &args.worker[..] {
        return run_worker(name, url, topic).await;
    }
    let file = args.file.as_deref();
    let departures = read(file).with_context(|| format!("cannot read {}", input::name(file)))?;
    match &args.server {
        Some(url) => run_publisher(url, &departures).await,
        None => {
            let server = nats::Server::try_start(nats::binary(), "").context(
                "cannot start a NATS server; `--server URL` uses one that is already running",
            )?;
            run_publisher(&server.url(), &departures).await
        }
    }
}

/// Declares the topic and the group. Every process runs the same declarations.
async fn connect(
    name: &str,
    url: &str,
    topic: &str,
) -> Result<(Broker, RemoteTopic<Departure>, Group<Departure>)> {
    let broker = Broker::new();
    // A process loses its partitions when its heartbeats have stopped for the session timeout.
    let config = JetStreamConfig::new()
        .process_name(name)
        .session_timeout(Duration::from_secs(3));
    broker.connect_async(url, config).await.with_context(|| {
        format!("cannot connect to {url}; check that a NATS server with JetStream runs there")
    })?;

    // The key is the tail number, so the flights of each aircraft are processed in order.
    let config = TopicConfig::<Departure>::new()
        .partitions(PARTITIONS)
        .capacity(1024)
        .durable()
        .manual_confirm();
    let config = config
        .block_when_full(TIMEOUT)
        .key(|departure| &departure.key);
    let topic = broker.remote_topic_async(topic, config).await?;
    let group = topic.group_async("delays", GroupConfig::earliest()).await?;
    Ok((broker, topic, group))
}

/// Processes departures until stdin is closed, which also happens if the publisher crashes.
async fn run_worker(name: &str, url: &str, topic: &str) -> Result<()> {
    let (broker, _, group) = connect(name, url, topic).await?;
    // The same handler would work on a local topic.
    group.subscribe(name, |departure| {
        let result = (departure.row, departure.carrier, departure.delay);
        writeln!(stdout(), "{}", serde_json::to_string(&result)?)?;
        Ok(())
    })?;
    tokio::task::spawn_blocking(|| io::stdin().read_line(&mut String::new())).await??;
    close(&broker).await
}

async fn run_publisher(url: &str, departures: &[Departure]) -> Result<()> {
    let name = format!("departures-{}", fastrand::u32(..));
    let (broker, topic, group) = connect("publisher", url, &name).await?;
    writeln!(
        stdout(),
        "Starting three workers for the topic {name} on {url}"
    )?;
    let mut workers = Vec::new();
    for worker in ["a", "b", "c"] {
        workers.push(Worker::start(worker, url, &name)?);
    }
    show_owners_until_balanced(&group, &["a", "b", "c"]).await?;

    let (first_half, second_half) = departures.split_at(departures.len() / 2);
    writeln!(stdout(), "Publishing {} departures", first_half.len())?;
    publish(&topic, first_half).await?;

    writeln!(
        stdout(),
        "Killing worker b and publishing {} more departures",
        second_half.len()
    )?;
    workers[1].kill()?;
    tokio::try_join!(
        publish(&topic, second_half),
        show_owners_until_balanced(&group, &["a", "c"])
    )?;

    // Draining waits until the processes of the group have committed every record.
    broker
        .drain_async(TIMEOUT)
        .await
        .context("the workers did not finish")?;
    close(&broker).await?;
    let mut results = Vec::new();
    for worker in &mut workers {
        let output = worker.stop()?;
        writeln!(
            stdout(),
            "Worker {} processed {} records",
            worker.name,
            output.len()
        )?;
        results.extend(output);
    }
    check_totals(departures, &results)
}

async fn publish(topic: &RemoteTopic<Departure>, departures: &[Departure]) -> Result<()> {
    for departure in departures {
        // With `manual_confirm`, this waits only for capacity. `drain_async` later waits for all of
        // the confirmations.
        drop(topic.publish_async(departure.clone()).await?);
    }
    Ok(())
}

async fn close(broker: &Broker) -> Result<()> {
    broker
        .close_async()
        .await
        .context("cannot close the broker")?;
    Ok(())
}

/// Prints each change of the partitions' owners until `workers` own equal shares.
async fn show_owners_until_balanced(group: &Group<Departure>, workers: &[&str]) -> Result<()> {
    let watch = async {
        let mut previous = Vec::new();
        loop {
            let owners = group.owners_async().await?.into_iter();
            let owners: Vec<_> = owners
                .map(|owner| owner.process.unwrap_or("-".into()))
                .collect();
            if owners != previous {
                writeln!(
                    stdout(),
                    "  owners of partitions 0 to {}: {}",
                    PARTITIONS - 1,
                    owners.join(" ")
                )?;
            }
            let share = |worker| owners.iter().filter(|&owner| owner == worker).count();
            if workers
                .iter()
                .all(|worker| share(worker) == owners.len() / workers.len())
            {
                return Ok(());
            }
            previous = owners;
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(TIMEOUT, watch)
        .await
        .context("the partitions were not rebalanced in time")?
}

/// The row, the carrier and the delay of a departure.
type Processed = (u64, Code, Option<i32>);

/// Prints the totals of the workers, and fails unless they match those of the input.
fn check_totals(departures: &[Departure], results: &[Processed]) -> Result<()> {
    // Delivery is at least once: the records that the killed worker had processed but not yet
    // committed were processed again. The row number identifies these duplicates.
    let unique: BTreeSet<_> = results.iter().copied().collect();
    writeln!(
        stdout(),
        "{} departures, {} duplicates",
        unique.len(),
        results.len() - unique.len()
    )?;

    let found = totals(unique);
    writeln!(stdout(), "\ncarrier  flights  minutes of delay")?;
    for (carrier, (flights, minutes)) in &found {
        writeln!(stdout(), "{carrier:7} {flights:8} {minutes:17}")?;
    }
    let expected = totals(departures.iter().map(|d| (d.row, d.carrier, d.delay)));
    ensure!(
        found == expected,
        "the totals are wrong; the input has {expected:?}"
    );
    writeln!(stdout(), "\nThe totals match the input.")?;
    Ok(())
}

/// Returns the number of flights and the sum of their delays for each carrier.
fn totals(departures: impl IntoIterator<Item = Processed>) -> BTreeMap<Code, (u64, i64)> {
    let mut totals = BTreeMap::<_, (u64, i64)>::new();
    for (_, carrier, delay) in departures {
        let (flights, minutes) = totals.entry(carrier).or_default();
        *flights += 1;
        *minutes += i64::from(delay.unwrap_or(0));
    }
    totals
}

fn read(file: Option<&Path>) -> Result<Vec<Departure>> {
    let mut input = input::open(file)?;
    let mut flights = FlightReader::new(input.reader()?.0, "tailnum")?;
    let next = || {
        flights
            .next_departure(|error| eprintln!("cluster: {error:#}"))
            .transpose()
    };
    let departures = std::iter::from_fn(next).collect::<Result<Vec<_>>>()?;

    // The totals are checked against these rows, so the check could not notice missing ones.
    ensure!(
        flights.stats().malformed == 0,
        "the file has malformed rows"
    );
    ensure!(!departures.is_empty(), "the file has no rows");
    Ok(departures)
}

/// A worker process, which is killed when this handle is dropped.
struct Worker {
    name: &'static str,
    process: Child,
    killed: bool,
    output: Option<JoinHandle<Result<Vec<Processed>>>>,
}

impl Worker {
    fn start(name: &'static str, url: &str, topic: &str) -> Result<Self> {
        let mut process = Command::new(std::env::current_exe()?)
            .args(["--worker", name, url, topic])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()?;
        let lines = BufReader::new(process.stdout.take().expect("stdout is piped")).lines();
        let output = thread::spawn(|| lines.map(|l| Ok(serde_json::from_str(&l?)?)).collect());
        Ok(Self {
            name,
            process,
            killed: false,
            output: Some(output),
        })
    }

    fn kill(&mut self) -> io::Result<()> {
        self.killed = true;
        self.process.kill()
    }

    /// Closes the worker's stdin, waits until it exits, and returns its output.
    fn stop(&mut self) -> Result<Vec<Processed>> {
        let status = self.process.wait()?;
        ensure!(
            status.success() || self.killed,
            "worker {} failed: {status}",
            self.name
        );
        self.output
            .take()
            .expect("the worker stops once")
            .join()
            .expect("the reader panicked")
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
