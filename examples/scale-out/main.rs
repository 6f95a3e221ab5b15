//! A pipeline on several machines: a remote group feeds a graph of stages in each process.
//!
//! ```text
//!                   ┌─► journal ─┐
//!   NATS ─► feed ───┤            ├─► engine
//!                   └─► pricer ──┘
//! ```
//!
//! Download nats-server 2.10.27 or later from <https://nats.io/download/>. On Debian,
//! `scripts/install-nats` puts it in `target/nats`. Start `nats-server --jetstream`. Then run any
//! number of workers, and publish lines with an account, a trade's number and its shares:
//!
//! ```sh
//! cargo run -p scale-out -- localhost:4222 work journal.txt   # Enter stops it
//! echo "7 1 100" | cargo run -p scale-out -- localhost:4222 publish
//! ```
//!
//! A worker acknowledges only what its last stage has finished. If it dies or halts, another one
//! repeats the rest, so the stages must be idempotent. Here, a reader of the journal or the output
//! can recognize a repeated trade by its number. `docs/guides/scaling-out.md` has the other limits.
#![forbid(unsafe_code)]

use std::fs::File;
use std::io::{self, Write};
use std::sync::{OnceLock, mpsc};
use std::time::Duration;
use std::{env, thread};

use anyhow::{Context, Result, bail};
use ringlog::jetstream::{JetStreamConfig, RemoteTopic};
use ringlog::{
    Batch, Broker, CancellationToken, DeadLetter, Failure, Group, GroupConfig, Producer, RecvError,
    TopicConfig,
};

/// The most trades in a batch. The stages' ring has this capacity, so a publish never waits.
const BATCH_SIZE: usize = 256;
const PRICE: u64 = 25;

#[derive(Clone, serde::Serialize, serde::Deserialize)]
struct Trade {
    account: u64,
    number: u64,
    shares: u64,
    /// The pricer writes this, and the engine reads it. It never leaves the process.
    #[serde(skip)]
    cost: OnceLock<u64>,
}

fn main() -> Result<()> {
    let arguments = Vec::from_iter(env::args().skip(1));

    match &arguments[..] {
        [server, command] if command == "publish" => publish(server),
        [server, command, journal] if command == "work" => work(server, journal),
        _ => bail!("usage: scale-out SERVER publish, or scale-out SERVER work JOURNAL"),
    }
}

fn connect(server: &str) -> Result<(Broker, RemoteTopic<Trade>)> {
    let broker = Broker::new();
    broker.connect(server, JetStreamConfig::new())?;

    // The publisher flushes once at its end, instead of waiting for the server after each line.
    let config = TopicConfig::<Trade>::new()
        .partitions(4)
        .key(|trade| &trade.account)
        .durable()
        .manual_confirm();
    let trades = broker.remote_topic("trades", config)?;
    Ok((broker, trades))
}

/// Publishes a trade for each line of the standard input.
fn publish(server: &str) -> Result<()> {
    let (broker, trades) = connect(server)?;

    let published = io::stdin().lines().try_for_each(|line| {
        let trade = parse(&line?)?;
        let _confirmation = trades.publish(trade)?;
        Ok(())
    });

    // This waits for all confirmations, also for those of the trades before a bad line.
    trades.flush()?;
    broker.close()?;
    published
}

fn parse(line: &str) -> Result<Trade> {
    let fields = Vec::from_iter(line.split_whitespace().map(str::parse));
    let [Ok(account), Ok(number), Ok(shares)] = fields[..] else {
        bail!("expected an account, a number and shares, but found {line:?}");
    };

    Ok(Trade {
        account,
        number,
        shares,
        cost: OnceLock::new(),
    })
}

/// Processes this worker's share of the partitions, until the user presses Enter or a stage halts.
fn work(server: &str, journal: &str) -> Result<()> {
    let file = File::options().create(true).append(true).open(journal);
    let mut stages = Stages::start(file.with_context(|| format!("cannot open {journal}"))?)?;

    let (remote, trades) = connect(server)?;

    // Other clients can publish to the topic, and one malformed record must not stop every worker.
    let config = GroupConfig::earliest().dead_letter_undecodable();
    let group = trades.group("pipeline", config)?;
    let fed = stages.feed_from(&group, &cancel_on_enter());

    // Even after a halt, the close commits the finished trades and hands the partitions over.
    let closed = remote.close();
    fed?;
    closed?;

    stages.broker.close()?;
    Ok(())
}

fn cancel_on_enter() -> CancellationToken {
    let token = CancellationToken::new();
    let on_enter = token.clone();

    thread::spawn(move || {
        if let Some(Ok(_)) = io::stdin().lines().next() {
            on_enter.cancel();
        }
    });
    token
}

/// The graph of stages in this process.
struct Stages {
    /// The stages have a broker of their own, because `drain` would also wait for the remote group.
    broker: Broker,
    feed: Producer<Trade>,
    /// The offset that the next trade gets in the stages' ring.
    next_offset: u64,
    /// The stage that runs after all others.
    last: Group<Trade>,
    rejections: mpsc::Receiver<DeadLetter<Trade>>,
}

impl Stages {
    fn start(mut file: File) -> Result<Self> {
        let broker = Broker::new();
        let config = TopicConfig::<Trade>::new().capacity(BATCH_SIZE);
        let (ring, feed) = broker.create_single_producer("stages", config)?;

        let (sender, rejections) = mpsc::channel();
        let stage = GroupConfig::stage().on_dead_letter(move |rejection| {
            let _ = sender.send(rejection);
        });

        let journal = ring.group("journal", stage.clone())?;
        journal.subscribe("worker", move |trade| {
            let line = format!("{} {} {}\n", trade.account, trade.number, trade.shares);
            file.write_all(line.as_bytes())?;
            Ok(())
        })?;

        let pricer = ring.group("pricer", stage.clone())?;
        pricer.subscribe("worker", |trade| {
            if trade.shares == 0 {
                return Err(Failure::reject("the trade has no shares"));
            }

            // Unlike a rejection, this error halts the stage, and so stops the worker.
            let cost = PRICE
                .checked_mul(trade.shares)
                .ok_or("the cost overflows")?;
            trade.cost.set(cost).or(Err("it has a price already"))?;
            Ok(())
        })?;

        let engine = ring.group("engine", stage.after(["journal", "pricer"]))?;
        engine.subscribe("worker", |trade| {
            let cost = trade.cost.get().ok_or("the trade has no price")?;
            writeln!(io::stdout(), "{} {} {cost}", trade.account, trade.number)?;
            Ok(())
        })?;

        Ok(Self {
            broker,
            feed,
            next_offset: 0,
            last: engine,
            rejections,
        })
    }

    /// Processes the batches of the remote group, until `stop` is cancelled or a stage halts.
    fn feed_from(&mut self, group: &Group<Trade>, stop: &CancellationToken) -> Result<()> {
        let mut consumer = group.consumer("feed")?.with_cancellation(stop.clone());

        // The token only ends a wait, so a worker with a backlog has to check it.
        while !stop.is_cancelled() {
            let batch = match consumer.recv(BATCH_SIZE) {
                Ok(batch) => batch,
                Err(RecvError::Cancelled) => break,
                Err(error) => return Err(error.into()),
            };
            let processed = self.process(&batch);

            // Dropping the unfinished trades would use an attempt of each, and after a few halts
            // turn healthy ones into dead letters. This fails only if the partition has moved.
            let _ = batch.release();
            processed?;
        }
        Ok(())
    }

    /// Sends a batch through the stages, and settles the trades that they have finished.
    fn process(&mut self, batch: &Batch<Trade>) -> Result<()> {
        let first_in_ring = self.next_offset;
        for trade in batch {
            self.feed.publish(trade.value().clone())?;
            self.next_offset += 1;
        }

        let drained = self.broker.drain(Duration::MAX);
        if drained.is_err() {
            // A stage has halted. The others must stop before another worker gets these trades.
            let _ = self.broker.close_timeout(Duration::MAX);
        }

        let offsets = batch.offsets();
        let first_unfinished = offsets.end - self.last.lag()?;

        // Settling fails if the trade is settled already, or if the partition has moved. Its new
        // owner then repeats the trade, so both errors are harmless.
        for rejection in self.rejections.try_iter() {
            let offset = offsets.start + (rejection.position().offset - first_in_ring);

            // After a halt, the journal may lack a trade that the pricer has already rejected.
            if offset < first_unfinished {
                let failure = Failure::reject(rejection.error().to_string());
                let _ = batch.settle(offset, Err(failure));
            }
        }

        if first_unfinished > offsets.start {
            let _ = batch.ack_through(first_unfinished - 1);
        }

        let partition = batch.partition();
        drained
            .with_context(|| format!("stopped at offset {first_unfinished} of trades/{partition}"))
    }
}
