//! Processes flight departures on a cluster of three servers while workers, servers and connections
//! fail.
//!
//! The test publishes the departures in slices. It injects a [`Fault`] during the first half of a
//! slice and repairs it during the second half. A fault that missed the condition it is meant to
//! create is repeated. The workers are child processes that append each record to one log file.
//! During the last slice, it separates a server from the others and kills a worker at the same moment.
//! Finally the test audits that log, the streams and the full history of the key-value bucket.
//!
//! `RINGLOG_CHAOS_FILE` names another input than the bundled sample. `RINGLOG_CHAOS_SEED` selects
//! the order of the faults, their targets and the progress at which they happen. If
//! `RINGLOG_CHAOS_ALL_FAULTS` is set, the test includes the [`SLOW_FAULTS`].
#![cfg(target_os = "linux")]

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use std::{env, thread};

use anyhow::Context;
use async_nats::header::NATS_EXPECTED_LAST_SUBJECT_SEQUENCE as EXPECTED_REVISION;
use async_nats::jetstream::consumer::pull::OrderedConfig;
use async_nats::jetstream::stream::Info;
use async_nats::{ConnectOptions, Message, jetstream};
use fastrand::Rng;
use futures::{FutureExt, StreamExt};
use ringlog::codec::{Codec, MessagePack};
use ringlog::jetstream::{JetStreamConfig, PartitionOwner, RemoteTopic};
use ringlog::{Broker, Group, GroupConfig, TopicConfig};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use crate::nats::Server;
use crate::proxy::{Direction, Proxy, Routes};
use crate::support::CloseResultExt;

const PARTITIONS: u32 = 6;
const WORKERS: usize = 3;
const CAPACITY: usize = 1024;
const SESSION_TIMEOUT: Duration = Duration::from_secs(2);
const WATCHDOG: Duration = Duration::from_secs(180);
/// How long a replica may lag before its server is restarted.
const MAX_REJOIN_TIME: Duration = Duration::from_secs(40);
/// How long the audit waits for a message before it reads the stream again.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// The number of departures that are added to the input for faults that have to be repeated.
const SPARE_DEPARTURES: usize = 50_000;
const BUCKET_STREAM: &str = "KV_ringlog_departures";
/// The subjects of the group's entries in the bucket start with this prefix.
const GROUP_SUBJECT: &str = "$KV.ringlog_departures.audit.";
/// Makes the test run as a worker. The value is the worker's ID, its servers and the log's path.
const WORKER_VARIABLE: &str = "RINGLOG_CHAOS_WORKER";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    /// Kills a worker that has uncommitted progress, and later starts another.
    KillWorker,
    /// Stops a worker that has uncommitted progress until it has lost its partitions.
    PauseWorker,
    /// Delays a commit in the network until another worker has committed a later offset.
    DelayCommit,
    /// Closes a worker's connection.
    CutWorker,
    /// Closes the publisher's connection and discards publishes that were in transit.
    LosePublishes,
    /// Closes the publisher's connection and discards the confirmations of stored records.
    LoseConfirmations,
    /// Kills the server that leads the stream of a partition, and later restarts it.
    KillStreamLeader,
    /// Kills the server that leads the bucket, and later restarts it.
    KillBucketLeader,
    /// Separates the publisher's server from the other servers, and later connects it again.
    IsolateServer,
    /// Kills the server that leads the bucket and stops a worker at the same moment.
    KillBucketLeaderAndPauseWorker,
}

const FAULTS: [Fault; 8] = [
    Fault::KillWorker,
    Fault::PauseWorker,
    Fault::DelayCommit,
    Fault::CutWorker,
    Fault::LosePublishes,
    Fault::LoseConfirmations,
    Fault::KillStreamLeader,
    Fault::KillBucketLeader,
];

/// The cluster needs many seconds to recover from each of these.
const SLOW_FAULTS: [Fault; 2] = [Fault::IsolateServer, Fault::KillBucketLeaderAndPauseWorker];

// R6
#[test]
fn faults_preserve_delivery_order_and_fencing() {
    if let Ok(arguments) = env::var(WORKER_VARIABLE) {
        return run_worker(serde_json::from_str(&arguments).unwrap());
    }
    let seed = env::var("RINGLOG_CHAOS_SEED").map_or(1, |seed| seed.parse().unwrap());
    println!("RINGLOG_CHAOS_SEED={seed}");
    let mut departures = read_departures();
    let input_length = departures.len();
    add_spare_departures(&mut departures);
    let mut cluster = Cluster::start(&departures, Rng::with_seed(seed));

    let mut faults = FAULTS.to_vec();
    if !cluster.can_kill_stream_leader() {
        println!("this server is too old for KillStreamLeader");
        faults.retain(|&fault| fault != Fault::KillStreamLeader);
    }

    if env::var_os("RINGLOG_CHAOS_ALL_FAULTS").is_some() {
        faults.extend(SLOW_FAULTS);
    }

    let mut pending = faults.repeat(1 + input_length / 100_000);
    let length = input_length / (pending.len() + 3);
    assert!(length >= 400, "the input has too few departures");
    cluster.rng.shuffle(&mut pending);
    let mut injected = BTreeMap::<Fault, u32>::new();
    let (mut next, start) = (0, Instant::now());
    while let Some(fault) = pending.pop() {
        assert!(
            next + 2 * length <= departures.len(),
            "too few departures remain for {fault:?} and {pending:?}"
        );
        println!(
            "{:5.1} s: {fault:?} after {next} departures",
            start.elapsed().as_secs_f32()
        );
        if cluster.run_slice(fault, next..next + length) {
            *injected.entry(fault).or_default() += 1;
        } else {
            println!("the fault missed its condition and will be repeated");
            pending.insert(0, fault);
        }
        next += length;
    }
    assert!(injected.keys().eq(&faults), "{injected:?}");

    let departures = &departures[..input_length.max(next + length)];
    cluster.departures = departures;
    println!("{:5.1} s: the last slice", start.elapsed().as_secs_f32());
    cluster.run_last_slice(next..departures.len());
    cluster.close();
    println!("{:5.1} s: auditing", start.elapsed().as_secs_f32());

    let streams = cluster.audit_streams();
    audit_log(&cluster.log.entries, &streams, departures);
    let (commits, takeovers) = cluster.audit_bucket(&streams);
    println!(
        "{:5.1} s: {} departures, {} duplicates, {commits} commits, {takeovers} takeovers, \
         {} fenced commits, faults: {injected:?}",
        start.elapsed().as_secs_f32(),
        departures.len(),
        cluster.log.entries.len() - departures.len(),
        cluster.fenced_commits,
    );
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Departure {
    /// The index in the input.
    row: u32,
    tail_number: Option<String>,
    text: String,
}

fn read_departures() -> Vec<Departure> {
    let path = env::var_os("RINGLOG_CHAOS_FILE").map(PathBuf::from);
    let mut input = flights::input::open(path.as_deref()).unwrap();
    let mut reader = csv::Reader::from_reader(input.reader().unwrap().0);
    let key = reader
        .headers()
        .unwrap()
        .iter()
        .position(|name| name == "tailnum")
        .unwrap();
    let departure = |(row, fields): (u32, csv::StringRecord)| Departure {
        row,
        tail_number: (&fields[key] != "NA").then(|| fields[key].to_owned()),
        text: fields.as_slice().to_owned(),
    };
    (0..)
        .zip(reader.records().map(Result::unwrap))
        .map(departure)
        .collect()
}

/// Continues the input with copies of its rows. A loaded machine can miss a condition many times.
fn add_spare_departures(departures: &mut Vec<Departure>) {
    for index in 0..SPARE_DEPARTURES {
        departures.push(Departure {
            row: departures.len() as u32,
            ..departures[index].clone()
        });
    }
}

/// The handles of one process. The publisher and the workers make the same declarations.
struct Process {
    broker: Broker,
    topic: RemoteTopic<Departure>,
    group: Group<Departure>,
    runtime: Runtime,
}

impl Process {
    fn connect(name: &str, urls: &[String]) -> Self {
        let (broker, runtime) = (Broker::new(), Runtime::new().unwrap());
        let options = ConnectOptions::new()
            .ignore_discovered_servers()
            .retry_on_initial_connect();
        let config = JetStreamConfig::new()
            .connect_options(options)
            .process_name(name)
            .session_timeout(SESSION_TIMEOUT);
        wait_for("a connection", || broker.connect(urls, config.clone()));

        let config = TopicConfig::<Departure>::new()
            .partitions(PARTITIONS)
            .capacity(CAPACITY);
        let config = config
            .block_when_full(WATCHDOG)
            .durable()
            .manual_confirm()
            .key(|departure| &departure.tail_number);
        let topic = wait_for("the topic", || {
            broker.remote_topic("departures", config.clone())
        });
        let group = wait_for("the group", || {
            topic.group("audit", GroupConfig::earliest())
        });
        Self {
            broker,
            topic,
            group,
            runtime,
        }
    }

    fn close(&self) {
        let report = self
            .runtime
            .block_on(self.broker.close_async())
            .into_report();
        assert!(report.store_errors.is_empty(), "{:?}", report.store_errors);
    }
}

/// Appends each record to the log until stdin is closed.
fn run_worker((id, urls, log): (u32, Vec<String>, PathBuf)) {
    let process = Process::connect(&id.to_string(), &urls);
    let mut log = File::options().append(true).open(log).unwrap();
    let member = process.group.subscribe("worker", move |record| {
        let fields = [
            id,
            record.partition(),
            record.offset().try_into()?,
            record.row,
        ];
        // The entry is aligned and never spans two pages, so a signal cannot split the write.
        log.write_all(fields.map(u32::to_le_bytes).as_flattened())?;
        Ok(())
    });
    member.unwrap();
    io::stdin().read_line(&mut String::new()).unwrap();
    process.close();
}

/// A call of a worker's handler.
#[derive(Clone, Copy, Debug)]
struct Entry {
    worker: u32,
    partition: u32,
    offset: u32,
    row: u32,
}

/// The calls of all handlers, in the order in which they happened.
struct Log {
    file: tempfile::NamedTempFile,
    entries: Vec<Entry>,
    rows: HashSet<u32>,
}

impl Log {
    /// Reads the new entries, and returns the number of departures that have been processed.
    fn processed(&mut self) -> usize {
        let mut bytes = Vec::new();
        self.file.read_to_end(&mut bytes).unwrap();
        for entry in bytes.chunks(16) {
            let [worker, partition, offset, row] =
                [0, 4, 8, 12].map(|at| u32::from_le_bytes(entry[at..at + 4].try_into().unwrap()));
            self.entries.push(Entry {
                worker,
                partition,
                offset,
                row,
            });
            self.rows.insert(row);
        }
        self.rows.len()
    }

    /// Returns `true` if another worker repeated one of `rows` that `worker` had processed.
    fn repeats_work_of(&mut self, worker: u32, rows: &Range<usize>) -> bool {
        self.processed();
        let mut seen = HashSet::new();
        self.entries
            .iter()
            .filter(|entry| rows.contains(&(entry.row as usize)))
            .any(|entry| {
                if entry.worker == worker {
                    seen.insert(entry.row);
                }
                entry.worker != worker && seen.contains(&entry.row)
            })
    }
}

/// The proxies through which one client reaches each of the servers.
struct Network(Vec<Proxy>);

impl Network {
    fn new(servers: &[Server]) -> Self {
        Self(
            servers
                .iter()
                .map(|server| Proxy::start(&server.url()))
                .collect(),
        )
    }

    fn urls(&self) -> Vec<String> {
        self.0.iter().map(Proxy::url).collect()
    }

    fn stall(&self, direction: Direction) {
        self.0.iter().for_each(|proxy| proxy.stall(direction));
    }

    fn cut(&self) {
        self.0.iter().for_each(Proxy::cut);
    }

    fn restore(&self) {
        self.0.iter().for_each(Proxy::restore);
    }
}

/// A worker process. Its ID is its process name, and no other worker has the same.
struct Worker {
    id: u32,
    process: Child,
    network: Network,
}

impl Worker {
    fn start(id: u32, servers: &[Server], log: &Path) -> Self {
        let network = Network::new(servers);
        let process = Command::new(env::current_exe().unwrap())
            .args([
                "--exact",
                "chaos::faults_preserve_delivery_order_and_fencing",
                "--nocapture",
            ])
            .env(
                WORKER_VARIABLE,
                serde_json::to_string(&(id, network.urls(), log)).unwrap(),
            )
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .spawn()
            .unwrap();
        Self {
            id,
            process,
            network,
        }
    }

    fn signal(&self, signal: i32) {
        // SAFETY: `kill` accesses no memory. The child has not been reaped, so the ID is its own.
        assert_eq!(unsafe { libc::kill(self.process.id() as i32, signal) }, 0);
    }

    fn share(&self, owners: &[PartitionOwner]) -> usize {
        let name = Some(self.id.to_string());
        owners.iter().filter(|owner| owner.process == name).count()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// The value of a partition's entry in the bucket.
#[derive(Debug, Deserialize)]
struct PartitionState {
    owner: Option<String>,
    committed: u64,
}

impl PartitionState {
    /// Returns the partition and its state, unless the message belongs to another key.
    fn parse(message: &Message) -> Option<(usize, Self)> {
        let partition = message.subject.strip_prefix(GROUP_SUBJECT)?.parse().ok()?;
        Some((partition, serde_json::from_slice(&message.payload).unwrap()))
    }

    fn worker(&self) -> Option<u32> {
        Some(
            self.owner
                .as_ref()?
                .split_once('/')
                .unwrap()
                .0
                .parse()
                .unwrap(),
        )
    }
}

struct Cluster<'a> {
    departures: &'a [Departure],
    rng: Rng,
    log: Log,
    /// The number of commits that reached a server after their partition had been taken over.
    fenced_commits: usize,
    workers: Vec<Worker>,
    /// A connection without a proxy, for inspecting the servers.
    inspector: jetstream::Context,
    publisher: Process,
    publisher_network: Network,
    servers: Vec<Server>,
    routes: Routes,
}

impl<'a> Cluster<'a> {
    fn start(departures: &'a [Departure], rng: Rng) -> Self {
        let (servers, routes) = Routes::start_cluster();
        let publisher_network = Network::new(&servers);
        let publisher = Process::connect("publisher", &publisher_network.urls());
        let urls: Vec<_> = servers.iter().map(Server::url).collect();
        let inspector = connect_inspector(&publisher.runtime, &urls);
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut cluster = Self {
            departures,
            rng,
            log: Log {
                file,
                entries: Vec::new(),
                rows: HashSet::new(),
            },
            fenced_commits: 0,
            workers: Vec::new(),
            inspector,
            publisher,
            publisher_network,
            servers,
            routes,
        };

        // Keep every write to the bucket for the audit.
        let mut config = cluster.info(BUCKET_STREAM).config;
        config.max_messages_per_subject = 1 << 30;
        wait_for("the history", || {
            cluster.block_on(cluster.inspector.update_stream(&config))
        });
        for id in 0..WORKERS as u32 {
            cluster
                .workers
                .push(Worker::start(id, &cluster.servers, cluster.log.file.path()));
        }
        cluster.wait_until_healthy();
        cluster
    }

    /// Publishes `rows` while a fault is injected and repaired. Returns `true` if the fault
    /// happened while records were flowing and created the condition that [`Fault`] describes.
    fn run_slice(&mut self, fault: Fault, rows: Range<usize>) -> bool {
        let middle = rows.start + rows.len() / 2;
        let (first, second) = (rows.start..middle, middle..rows.end);
        let victim = self.rng.usize(..WORKERS);
        let id = self.workers[victim].id;
        let happened = match fault {
            Fault::KillWorker => {
                let flowing = self.interrupt_worker(victim, &first, |w| w.signal(libc::SIGKILL));
                self.interrupt(&second, |c| {
                    let id = c.workers.iter().map(|worker| worker.id).max().unwrap() + 1;
                    c.workers[victim] = Worker::start(id, &c.servers, c.log.file.path());
                });
                flowing && self.log.repeats_work_of(id, &first)
            }
            Fault::PauseWorker => {
                let flowing = self.interrupt_worker(victim, &first, |w| w.signal(libc::SIGSTOP));
                self.wait_for_takeover(victim);
                let uncommitted = self.log.repeats_work_of(id, &first);
                self.resume(victim, &second, |worker| worker.signal(libc::SIGCONT));
                flowing && uncommitted
            }
            Fault::DelayCommit => {
                let stall = |worker: &Worker| worker.network.stall(Direction::ToServer);
                let flowing = self.interrupt_worker(victim, &first, stall);
                self.wait_for_takeover(victim);
                self.resume(victim, &second, |worker| worker.network.restore()) > 0 && flowing
            }
            Fault::CutWorker => self.interrupt_worker(victim, &rows, |w| w.network.cut()),
            Fault::LosePublishes => self.cut_publisher(rows, Direction::ToServer),
            Fault::LoseConfirmations => self.cut_publisher(rows, Direction::ToClient),
            Fault::KillStreamLeader => {
                let stream = partition_stream(self.rng.u32(..PARTITIONS));
                self.kill_leader(&stream, &first, &second)
            }
            Fault::KillBucketLeader => {
                self.prepare_loss_of(&self.leader(BUCKET_STREAM));
                self.kill_leader(BUCKET_STREAM, &first, &second)
            }
            Fault::IsolateServer => {
                let server = self.prepare_loss_of(&self.publisher_server());
                let flowing = self.interrupt(&first, |c| c.routes.isolate(server));

                // A server that returns can cause an election in each stream.
                if self.can_kill_stream_leader() {
                    self.interrupt(&second, |c| c.routes.restore());
                } else {
                    self.publish_and_commit(second, |_| ());
                    self.routes.restore();
                }
                flowing
            }
            Fault::KillBucketLeaderAndPauseWorker => {
                let server = self.prepare_loss_of(&self.leader(BUCKET_STREAM));
                let flowing = self.interrupt(&first, |c| {
                    c.servers[server].kill();
                    c.workers[victim].signal(libc::SIGSTOP);
                });
                self.interrupt(&second, |c| {
                    c.servers[server].restart();
                    c.workers[victim].signal(libc::SIGCONT);
                });
                flowing
            }
        };
        self.wait_until_healthy();
        happened
    }

    /// Separates the publisher's server from the others and kills a worker, both for good. Half of
    /// `rows` are published only after that.
    fn run_last_slice(&mut self, rows: Range<usize>) {
        let middle = rows.start + rows.len() / 2;
        let server = self.prepare_loss_of(&self.publisher_server());
        let victim = self.rng.usize(..WORKERS);

        let url = self.servers[(server + 1) % self.servers.len()].url();
        self.inspector = connect_inspector(&self.publisher.runtime, &[url]);

        self.interrupt(&(rows.start..middle), |c| {
            c.routes.isolate(server);
            drop(c.workers.remove(victim));
        });
        self.publish_and_commit(middle..rows.end, |_| ());
        self.wait_for_equal_shares();
    }

    /// Publishes `rows` while `action` runs, and waits until the group has committed them.
    fn publish_and_commit<R>(
        &mut self,
        rows: Range<usize>,
        action: impl FnOnce(&mut Self) -> R,
    ) -> R {
        let (topic, departures) = (self.publisher.topic.clone(), &self.departures[rows.clone()]);
        let result = thread::scope(|scope| {
            scope.spawn(|| publish(&topic, departures));
            action(self)
        });
        self.block_on(topic.flush_async()).unwrap();
        wait_for("the commits", || {
            let owners = self.owners();
            let committed: u64 = owners.iter().map(|owner| owner.committed).sum();
            if committed >= rows.end as u64 {
                Ok(())
            } else {
                Err((rows.end, owners))
            }
        });
        assert_eq!(
            self.log.processed(),
            rows.end,
            "a record was skipped or stored twice"
        );
        result
    }

    /// Publishes `rows` and runs `action` when a random part of them has been processed. Returns
    /// `true` if some of them were still unprocessed after the action.
    fn interrupt(&mut self, rows: &Range<usize>, action: impl FnOnce(&mut Self)) -> bool {
        let trigger = rows.start + self.rng.usize(rows.len() / 10..rows.len() / 2);
        self.publish_and_commit(rows.clone(), |c| {
            wait_until("progress", || c.log.processed() >= trigger);
            action(c);
            c.log.processed() < rows.end
        })
    }

    /// Like `interrupt`, but delays the action until the worker has just processed a record.
    fn interrupt_worker(&mut self, index: usize, rows: &Range<usize>, action: fn(&Worker)) -> bool {
        self.interrupt(rows, |c| {
            let (worker, seen) = (&c.workers[index], c.log.entries.len());
            wait_until("the worker's progress", || {
                c.log.processed() == rows.end
                    || c.log.entries[seen..]
                        .iter()
                        .any(|entry| entry.worker == worker.id)
            });
            action(worker);
        })
    }

    /// Lets a worker that has lost its partitions continue while `rows` are published. Returns the
    /// number of outdated commits that it sent. The audit checks that none was accepted.
    fn resume(&mut self, victim: usize, rows: &Range<usize>, action: fn(&Worker)) -> usize {
        let (id, owners) = (self.workers[victim].id, self.owners());
        // An ordinary subscription receives each attempt to write, even if the stream rejects it.
        let client = self.inspector.client();
        let mut writes = self
            .block_on(client.subscribe(format!("{GROUP_SUBJECT}*")))
            .unwrap();
        self.interrupt(rows, |c| action(&c.workers[victim]));
        self.wait_until_healthy();
        // Dropping a subscription needs a runtime.
        let _runtime = self.publisher.runtime.handle().enter();
        let outdated = std::iter::from_fn(move || writes.next().now_or_never().flatten())
            .filter_map(|message| PartitionState::parse(&message))
            .filter(|(p, new)| new.worker() == Some(id) && new.committed < owners[*p].committed)
            .count();
        self.fenced_commits += outdated;
        outdated
    }

    /// Discards one direction of the traffic for the first of `rows`. These leave some capacity
    /// free, so that later records with the same keys could overtake them on the new connection.
    fn cut_publisher(&mut self, rows: Range<usize>, direction: Direction) -> bool {
        let split = rows.start + (rows.len() / 2).min(CAPACITY / 2);
        let stats = self.publisher.topic.client().statistics();
        let sent = stats.out_messages.load(Ordering::Relaxed) + self.rng.u64(50..100);
        let connections = stats.connects.load(Ordering::Relaxed);
        self.publisher_network.stall(direction);
        publish(&self.publisher.topic, &self.departures[rows.start..split]);
        wait_until("publishes in transit", || {
            stats.out_messages.load(Ordering::Relaxed) >= sent
        });
        if let Direction::ToClient = direction {
            wait_until("an unconfirmed record", || {
                self.log.processed() > rows.start
            });
        }
        self.publisher_network.cut();
        self.publisher_network.restore();
        self.publish_and_commit(split..rows.end, |_| ());
        stats.connects.load(Ordering::Relaxed) > connections
    }

    /// Before 2.11, a new leader of a stream can refuse a retry until the duplicate window ends, or
    /// store it twice (nats-server pull request 6486). No client can prevent either.
    fn can_kill_stream_leader(&self) -> bool {
        self.publisher.topic.client().is_server_compatible(2, 11, 0)
    }

    fn publisher_server(&self) -> String {
        self.publisher.topic.client().server_info().server_name
    }

    fn server_index(&self, name: &str) -> usize {
        let index = self.servers.iter().position(|server| server.name() == name);
        index.unwrap()
    }

    /// Makes sure that the cluster can lose a server without duplicates, and returns its index.
    fn prepare_loss_of(&self, server: &str) -> usize {
        if !self.can_kill_stream_leader() {
            self.move_stream_leaders_from(server);
        }
        self.server_index(server)
    }

    /// Makes other servers lead the partitions' streams. No publish may be in flight.
    fn move_stream_leaders_from(&self, server: &str) {
        for stream in (0..PARTITIONS).map(partition_stream) {
            wait_for("another leader", || {
                if self.leader(&stream) != server {
                    return Ok(());
                }

                // The next attempt shows whether this request has succeeded.
                let subject = format!("STREAM.LEADER.STEPDOWN.{stream}");
                let reply: Result<Value, _> =
                    self.block_on(self.inspector.request(subject, &json!({})));
                Err(reply)
            });
        }
    }

    fn kill_leader(&mut self, stream: &str, first: &Range<usize>, second: &Range<usize>) -> bool {
        let mut index = 0;
        let flowing = self.interrupt(first, |c| {
            index = c.server_index(&c.leader(stream));
            c.servers[index].kill();
        });
        self.interrupt(second, |c| c.servers[index].restart());
        flowing
    }

    fn wait_for_takeover(&self, victim: usize) {
        wait_until("a takeover", || {
            self.workers[victim].share(&self.owners()) == 0
        });
    }

    /// Waits until the workers own equal shares and every stream has three current replicas.
    fn wait_until_healthy(&mut self) {
        self.wait_for_equal_shares();

        for stream in (0..PARTITIONS)
            .map(partition_stream)
            .chain([BUCKET_STREAM.to_owned()])
        {
            self.wait_for_replicas(&stream);
        }
    }

    fn wait_for_equal_shares(&self) {
        wait_for("equal shares", || {
            let owners = self.owners();
            let has_share =
                |worker: &Worker| worker.share(&owners) == owners.len() / self.workers.len();
            if self.workers.iter().all(has_share) {
                Ok(())
            } else {
                Err(owners)
            }
        });
    }

    /// Waits until a stream has a leader and two current followers.
    ///
    /// After a restart, a server can fail to rejoin its streams; see [`Cores`]. No client can cause
    /// or repair that, so this restarts such a server again, as an operator would.
    fn wait_for_replicas(&mut self, stream: &str) {
        let mut since = Instant::now();

        wait_for("current replicas", || {
            let info = self.info(stream).cluster.unwrap();
            let followers = info.replicas.iter().filter(|peer| peer.current).count();
            if info.leader.is_some() && followers == 2 {
                return Ok(());
            }

            let lagging = info.replicas.iter().find(|peer| !peer.current);
            if let Some(peer) = lagging.filter(|_| since.elapsed() > MAX_REJOIN_TIME) {
                println!("restarting {}, which has not rejoined {stream}", peer.name);
                let server = self.servers.iter_mut().find(|s| s.name() == peer.name);
                server.unwrap().restart();
                since = Instant::now();
            }
            Err(info)
        });
    }

    fn close(&mut self) {
        self.workers
            .iter_mut()
            .for_each(|worker| drop(worker.process.stdin.take()));
        for worker in &mut self.workers {
            let status = wait_for("an exit", || worker.process.try_wait().unwrap().ok_or(()));
            assert!(status.success(), "worker {} failed: {status}", worker.id);
        }
        self.publisher.close();
        self.log.processed();
    }

    /// Checks that the streams contain each departure once, and returns the rows of each stream.
    fn audit_streams(&self) -> Vec<Vec<u32>> {
        let decode = |message: &Message| {
            let stored: Departure = MessagePack.decode(&message.payload).unwrap();
            assert_eq!(stored, self.departures[stored.row as usize]);
            stored.row
        };
        let streams: Vec<_> = (0..PARTITIONS)
            .map(|p| self.read_stream(&partition_stream(p), decode))
            .collect();
        let mut copies = vec![0; self.departures.len()];
        streams
            .iter()
            .flatten()
            .for_each(|&row| copies[row as usize] += 1);
        for (row, copies) in copies.into_iter().enumerate() {
            assert_eq!(
                copies, 1,
                "the streams contain {copies} copies of row {row}"
            );
        }
        streams
    }

    /// Checks every write to the partitions' entries. Returns the numbers of commits and takeovers.
    fn audit_bucket(&self, streams: &[Vec<u32>]) -> (u32, u32) {
        let processed: HashSet<_> = self
            .log
            .entries
            .iter()
            .map(|e| (e.worker, e.partition as usize, e.offset))
            .collect();
        let mut states: Vec<_> = streams
            .iter()
            .map(|_| PartitionState {
                owner: None,
                committed: 0,
            })
            .collect();
        let mut revisions = vec![0; streams.len()];
        let (mut commits, mut takeovers) = (0, 0);
        for (revision, message) in (1..).zip(self.read_stream(BUCKET_STREAM, Message::clone)) {
            let Some((partition, new)) = PartitionState::parse(&message) else {
                continue;
            };
            let old = &states[partition];
            let write = format!("partition {partition} changed from {old:?} to {new:?}");
            assert!(
                new.committed >= old.committed,
                "the offset decreased: {write}"
            );
            let claimed = new.owner.is_some() && new.owner != old.owner;
            if claimed && old.owner.is_some() {
                takeovers += 1;
                // A session that has been replaced can write again only through a new claim. Any
                // other write of it would expect a revision from before its replacement.
                let header = message
                    .headers
                    .as_ref()
                    .and_then(|h| h.get(EXPECTED_REVISION));
                let expected = header.map(|value| value.as_str().parse().unwrap());
                assert_eq!(
                    expected,
                    Some(revisions[partition]),
                    "an outdated write: {write}"
                );
            }
            if new.committed > old.committed {
                commits += 1;
                assert!(
                    !claimed && old.owner.is_some(),
                    "the owner did not commit: {write}"
                );
                let worker = old.worker().unwrap();
                for offset in old.committed..new.committed {
                    let found = processed.contains(&(worker, partition, offset as u32));
                    assert!(found, "the owner did not process offset {offset}: {write}");
                }
            }
            (states[partition], revisions[partition]) = (new, revision);
        }
        for (state, rows) in states.iter().zip(streams) {
            assert_eq!((&state.owner, state.committed), (&None, rows.len() as u64));
        }
        (commits, takeovers)
    }

    /// Reads a whole stream without using ringlog, and starts again if the consumer fails.
    fn read_stream<R>(&self, name: &str, convert: impl Fn(&Message) -> R) -> Vec<R> {
        let count = self.info(name).state.messages as usize;
        let read = async || {
            let stream = self.inspector.get_stream_no_info(name).await?;
            let consumer = stream.create_consumer(OrderedConfig::default()).await?;
            let mut messages = consumer.messages().await?;

            let mut values = Vec::new();
            while values.len() < count {
                let message = tokio::time::timeout(READ_TIMEOUT, messages.next()).await?;
                let message = message.context("the consumer has ended")??;
                values.push(convert(&message));
            }
            anyhow::Ok(values)
        };

        wait_for("the messages of a stream", || self.block_on(read()))
    }

    fn leader(&self, stream: &str) -> String {
        wait_for("a leader", || {
            self.info(stream).cluster.unwrap().leader.ok_or(())
        })
    }

    fn info(&self, stream: &str) -> Info {
        let get = || self.block_on(self.inspector.get_stream(stream));
        wait_for("the state of a stream", get).cached_info().clone()
    }

    fn owners(&self) -> Vec<PartitionOwner> {
        wait_for("the owners", || {
            self.block_on(self.publisher.group.owners_async())
        })
    }

    #[track_caller]
    fn block_on<F: IntoFuture>(&self, future: F) -> F::Output {
        let limited = async { tokio::time::timeout(WATCHDOG, future).await };
        self.publisher
            .runtime
            .block_on(limited)
            .expect("an operation timed out")
    }
}

/// Checks that each departure was processed, and that each key was first processed in order.
fn audit_log(entries: &[Entry], streams: &[Vec<u32>], departures: &[Departure]) {
    let mut seen = HashSet::new();
    let mut last_rows = HashMap::new();
    for entry in entries {
        let stored = streams[entry.partition as usize].get(entry.offset as usize);
        assert_eq!(
            stored,
            Some(&entry.row),
            "the stream differs from {entry:?}"
        );
        let is_first = seen.insert(entry.row);
        if let (true, Some(key)) = (is_first, &departures[entry.row as usize].tail_number) {
            let last = last_rows.insert(key, entry.row);
            assert!(
                last < Some(entry.row),
                "{key} is out of order: {entry:?} after row {last:?}"
            );
        }
    }
    assert_eq!(seen.len(), departures.len());
}

fn connect_inspector(runtime: &Runtime, urls: &[String]) -> jetstream::Context {
    let client = wait_for("a connection", || {
        runtime.block_on(async_nats::connect(urls))
    });

    let _runtime = runtime.enter();
    let mut context = jetstream::new(client);
    context.set_timeout(Duration::from_secs(2));
    context
}

fn publish(topic: &RemoteTopic<Departure>, departures: &[Departure]) {
    for departure in departures {
        drop(topic.publish(departure.clone()).unwrap());
    }
}

fn partition_stream(partition: u32) -> String {
    format!("ringlog_departures_{partition}")
}

/// Repeats `attempt` until it succeeds. Any request can fail while the servers elect a leader.
fn wait_for<T, E: std::fmt::Debug>(what: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => assert!(start.elapsed() < WATCHDOG, "timed out on {what}: {error:?}"),
        }
        thread::sleep((start.elapsed() / 20).clamp(Duration::from_millis(1), SESSION_TIMEOUT / 20));
    }
}

fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(what, || condition().then_some(()).ok_or(()));
}
