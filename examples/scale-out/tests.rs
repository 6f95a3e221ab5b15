//! Runs the example's processes against a real server. `docs/testing.md` says how to install one.
#![cfg(target_os = "linux")]

#[path = "../cluster/nats.rs"]
mod nats;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Write};
use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::{AnyTopic, Broker, Group, GroupConfig, StartAt, TopicConfig};
use tempfile::NamedTempFile;

#[test]
fn other_worker_finishes_the_batch_of_a_killed_one() -> Result<()> {
    let cluster = Cluster::start()?;
    let trades = trades();

    // The victim's engine blocks at its first trade, so the kill finds it within a batch.
    let (_unread, output) = full_socket()?;
    let victim = cluster.worker_with(cluster.journal.path(), output)?;
    let survivor = cluster.worker()?;
    cluster.wait_until_shared_by([&victim, &survivor])?;
    cluster.publish(&trades)?;

    // While the survivor commits its own share, the victim has time to commit too much.
    let partitions = cluster.partitions_of(&victim)?;
    let is_victims = |trade: &&Trade| partitions.contains(&cluster.partition_of(trade));
    let share = Vec::from_iter(trades.iter().filter(is_victims));
    wait_until(|| Ok(cluster.group.lag()? <= share.len() as u64))?;
    wait_until(|| {
        let journal = fs::read_to_string(&cluster.journal)?;
        let lines = BTreeSet::from_iter(journal.lines());
        Ok(share.iter().any(|trade| lines.contains(&*trade.line())))
    })?;
    drop(victim);

    cluster.finish(survivor, &trades)
}

#[test]
fn other_worker_finishes_the_batch_of_a_halted_one() -> Result<()> {
    let cluster = Cluster::start()?;
    let trades = trades();

    let faulty = cluster.worker_with(Path::new("/dev/full"), Stdio::null())?;
    let healthy = cluster.worker()?;
    cluster.wait_until_shared_by([&faulty, &healthy])?;
    cluster.publish(&trades)?;

    let error = faulty.wait().unwrap_err().to_string();
    assert!(error.contains("No space left on device"), "{error}");

    cluster.finish(healthy, &trades)
}

#[test]
fn trade_that_always_halts_stops_each_worker_until_a_seek() -> Result<()> {
    const BAD: usize = 1300;
    /// This exceeds the number of attempts that the remote group gives a record.
    const RESTARTS: usize = 7;

    let cluster = Cluster::start()?;
    let mut trades = trades();
    trades[BAD].shares = u64::MAX;

    // Trades of different accounts can overtake each other, so the bad one is published alone.
    cluster.publish(&trades[..BAD])?;
    let position = cluster.topic.publish_confirmed(trades.remove(BAD))?;
    cluster.publish(&trades[BAD..])?;

    let (partition, offset) = (position.partition, position.offset);
    for _ in 0..RESTARTS {
        let error = cluster.worker()?.wait().unwrap_err().to_string();
        let place = format!("offset {offset} of trades/{partition}");
        assert!(error.contains(&place), "{error}");
        assert!(error.contains("the cost overflows"), "{error}");
        assert_eq!(
            cluster.group.owners()?[partition as usize].committed,
            offset
        );
    }

    cluster.group.seek(partition, StartAt::Offset(offset + 1))?;
    cluster.finish(cluster.worker()?, &trades)
}

#[test]
fn rejected_trade_is_journaled_although_the_first_journal_halts() -> Result<()> {
    let cluster = Cluster::start()?;
    let rejected = &trades()[..1];
    cluster.publish(rejected)?;

    let faulty = cluster.worker_with(Path::new("/dev/full"), Stdio::null())?;
    let error = faulty.wait().unwrap_err().to_string();
    assert!(error.contains("No space left on device"), "{error}");

    cluster.finish(cluster.worker()?, rejected)
}

#[test]
fn malformed_record_of_another_client_becomes_a_dead_letter() -> Result<()> {
    let cluster = Cluster::start()?;
    let trade = &trades()[1];

    let mut client = TcpStream::connect(cluster.server.url().trim_start_matches("nats://"))?;
    let subject = format!("ringlog.trades.{}", cluster.partition_of(trade));
    write!(client, "CONNECT {{}}\r\nPUB {subject} 2\r\nxx\r\n")?;
    wait_until(|| Ok(cluster.group.lag()? == 1))?;
    cluster.topic.publish_confirmed(trade.clone())?;

    let mut worker = cluster.worker()?;
    wait_until(|| {
        ensure!(worker.0.try_wait()?.is_none(), "the worker has exited");
        Ok(cluster.group.lag()? == 0)
    })?;
    worker.enter("")?;
    worker.wait()?;

    let dead_letters = cluster.group.dead_letters(None, usize::MAX)?;
    assert_eq!(dead_letters.len(), 1);
    assert_eq!(dead_letters[0].bytes(), Some(&b"xx"[..]));
    assert_eq!(fs::read_to_string(&cluster.output)?, "1 1 25\n");
    Ok(())
}

/// What the example stores on the server.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Trade {
    account: u64,
    number: u64,
    shares: u64,
}

impl Trade {
    /// Returns the trade as a line of the input or of the journal.
    fn line(&self) -> String {
        format!("{} {} {}", self.account, self.number, self.shares)
    }
}

/// Returns several batches for each partition. The pricer rejects one trade in 97.
fn trades() -> Vec<Trade> {
    let trade = |number| Trade {
        account: number % 64,
        number,
        shares: number % 97,
    };
    (0..2400).map(trade).collect()
}

/// A server, a connection that only observes the group, and the files that all workers append to.
struct Cluster {
    topic: RemoteTopic<Trade>,
    group: Group<Trade>,
    journal: NamedTempFile,
    output: NamedTempFile,
    _broker: Broker,
    server: nats::Server,
}

impl Cluster {
    fn start() -> Result<Self> {
        let server = nats::Server::start();
        let broker = Broker::new();
        broker.connect(server.url(), JetStreamConfig::new())?;

        let config = TopicConfig::<Trade>::new()
            .partitions(4)
            .key(|trade| &trade.account)
            .durable();
        let topic = broker.remote_topic("trades", config)?;

        Ok(Self {
            group: topic.group("pipeline", GroupConfig::earliest())?,
            topic,
            journal: NamedTempFile::new()?,
            output: NamedTempFile::new()?,
            _broker: broker,
            server,
        })
    }

    fn command(&self, name: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_scale-out"));
        command.args([&self.server.url(), name]);
        command.stdin(Stdio::piped()).stderr(Stdio::piped());
        command
    }

    fn publish(&self, trades: &[Trade]) -> Result<()> {
        let mut publisher = Process(self.command("publish").spawn()?);
        for trade in trades {
            publisher.enter(&trade.line())?;
        }
        publisher.wait()
    }

    fn worker(&self) -> Result<Process> {
        let output = File::options().append(true).open(&self.output)?;
        self.worker_with(self.journal.path(), output)
    }

    fn worker_with(&self, journal: &Path, output: impl Into<Stdio>) -> Result<Process> {
        let child = self.command("work").arg(journal).stdout(output).spawn()?;
        Ok(Process(child))
    }

    fn partition_of(&self, trade: &Trade) -> u32 {
        self.topic.partition_for(trade).expect("it has a key")
    }

    fn partitions_of(&self, worker: &Process) -> Result<Vec<u32>> {
        let name = Some(format!("pid-{}", worker.0.id()));
        let owners = (0..).zip(self.group.owners()?);
        let owned = owners.filter(|(_, owner)| owner.process == name);
        Ok(owned.map(|(partition, _)| partition).collect())
    }

    fn wait_until_shared_by(&self, [first, second]: [&Process; 2]) -> Result<()> {
        wait_until(|| {
            Ok(self.partitions_of(first)?.len() == 2 && self.partitions_of(second)?.len() == 2)
        })
    }

    /// Lets `worker` finish the backlog, stops it, and checks the outcome of each trade.
    fn finish(&self, mut worker: Process, trades: &[Trade]) -> Result<()> {
        wait_until(|| Ok(self.group.lag()? == 0))?;
        worker.enter("")?;
        worker.wait()?;

        let (healthy, rejected): (Vec<_>, Vec<_>) = trades.iter().partition(|t| t.shares > 0);

        let journal = fs::read_to_string(&self.journal)?;
        let journal = BTreeSet::from_iter(journal.lines());
        for trade in trades {
            assert!(journal.contains(&*trade.line()), "{} is lost", trade.line());
        }

        let mut expected = String::new();
        for trade in healthy {
            expected += &format!("{} {} {}\n", trade.account, trade.number, trade.shares * 25);
        }

        let output = fs::read_to_string(&self.output)?;
        assert_eq!(first_deliveries(&output), first_deliveries(&expected));

        let mut dead_letters = BTreeSet::new();
        for dead_letter in self.group.dead_letters(None, usize::MAX)? {
            assert_eq!(dead_letter.error().to_string(), "the trade has no shares");
            dead_letters.insert(dead_letter.payload().expect("it is stored").number);
        }
        assert_eq!(dead_letters, rejected.iter().map(|t| t.number).collect());
        Ok(())
    }
}

/// Returns the lines of each account in their order, without those that repeat an earlier one.
fn first_deliveries(output: &str) -> BTreeMap<&str, Vec<&str>> {
    let mut seen = BTreeSet::new();
    let mut accounts = BTreeMap::<_, Vec<_>>::new();

    for line in output.lines().filter(|&line| seen.insert(line)) {
        let (account, rest) = line.split_once(' ').expect("a line has three fields");
        accounts.entry(account).or_default().push(rest);
    }
    accounts
}

/// A process of the example, which is killed when this is dropped.
struct Process(Child);

impl Process {
    fn enter(&mut self, line: &str) -> io::Result<()> {
        writeln!(self.0.stdin.as_mut().expect("stdin is piped"), "{line}")
    }

    /// Ends the input and waits for the exit. If the process has failed, the error has its stderr.
    fn wait(mut self) -> Result<()> {
        drop(self.0.stdin.take());
        wait_until(|| Ok(self.0.try_wait()?.is_some()))?;

        let stderr = io::read_to_string(self.0.stderr.take().expect("stderr is piped"))?;
        ensure!(self.0.wait()?.success(), "{stderr}");
        assert_eq!(stderr, "");
        Ok(())
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns both ends of a socket. A write to the second blocks while the first is open.
fn full_socket() -> io::Result<(UnixStream, OwnedFd)> {
    let (reader, mut writer) = UnixStream::pair()?;

    writer.set_nonblocking(true)?;
    while writer.write(b"\n").is_ok() {}
    writer.set_nonblocking(false)?;

    Ok((reader, writer.into()))
}

/// Polls the state of other processes. The time limit only turns a hang into a failure.
#[track_caller]
fn wait_until(mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    let deadline = Instant::now() + Duration::from_secs(120);

    while !condition()? {
        assert!(Instant::now() < deadline, "the condition was never met");
        thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
