//! Runs the pipeline of `lib.rs` on random orders, and reports the latency of each stage.
//!
//! Run it with `cargo run --release -p market`, and append `-- --help` for the options.
#![forbid(unsafe_code)]

use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{hint, thread};

use anyhow::{Result, ensure};
use clap::{Parser, value_parser};
use market::book::{LEVELS, Order, SYMBOLS};
use market::{Feed, Market, Placement, STAGES, wire};
use ringlog::config::WaitStrategy;

const REFRESH_INTERVAL: Duration = Duration::from_millis(500);

/// Sends random orders through a journal, a decoder and a matching engine.
#[derive(Parser)]
#[command(name = "market")]
struct Args {
    /// Duration of the feed
    #[arg(short, long, default_value_t = 3, value_parser = value_parser!(u32).range(1..=60))]
    seconds: u32,

    /// Orders per second
    #[arg(short, long, default_value_t = 20_000)]
    #[arg(value_parser = value_parser!(u32).range(1..=10_000_000))]
    rate: u32,

    /// CPUs that the feed, the journal, the decoder and the engine take in turn (Linux only)
    #[arg(long, value_name = "CPU,...", value_delimiter = ',')]
    pin: Vec<usize>,

    /// Never sleep. Threads that must share a CPU yield it instead
    #[arg(long)]
    spin: bool,

    /// File to which the journal writes. By default it discards the messages
    #[arg(long, value_name = "FILE")]
    journal: Option<PathBuf>,

    /// Make the last order one that halts the engine
    #[arg(long)]
    halt: bool,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let placement = Placement {
        cpus: args.pin.clone(),
        wait: wait_strategy(&args)?,
    };
    let journal: Box<dyn Write + Send> = match &args.journal {
        Some(path) => Box::new(File::create(path)?),
        None => Box::new(io::sink()),
    };

    let (mut market, feed) = Market::open(&placement, journal)?;
    let (rate, seconds, wait) = (args.rate, args.seconds, placement.wait);
    let mut out = io::stdout();
    writeln!(
        out,
        "{rate} orders per second for {seconds} s, waiting with {wait:?}\n"
    )?;

    let sent = thread::scope(|scope| {
        let feed = scope.spawn(|| run_feed(feed, &args, wait));
        while !feed.is_finished() {
            thread::sleep(REFRESH_INTERVAL);
            refresh_screen(&mut market, &mut out)?;
        }
        feed.join().expect("the feed has panicked")
    });

    // If a stage has halted, the report says why, and the feed's error only says that it is full.
    let report = market.broker.close();
    print_latencies(&market, &mut out)?;
    ensure!(report.is_drained(), "{report}");

    let sent = sent?;
    let has_handled_all = market.latencies.iter().all(|stage| stage.count() == sent);
    ensure!(has_handled_all, "a stage has missed orders");
    Ok(())
}

fn wait_strategy(args: &Args) -> Result<WaitStrategy> {
    if !args.spin {
        return Ok(WaitStrategy::default());
    }

    let cpus = match args.pin.len() {
        0 => thread::available_parallelism()?.get(),
        pinned => pinned,
    };

    // A thread that spins on a shared CPU keeps the one that it waits for from running.
    Ok(if cpus >= STAGES.len() {
        WaitStrategy::BusySpin
    } else {
        WaitStrategy::Yield
    })
}

/// Sends random orders on a fixed schedule, and returns their number.
fn run_feed(mut feed: Feed, args: &Args, wait: WaitStrategy) -> Result<u64> {
    feed.prepare_thread()?;

    let mut rng = fastrand::Rng::with_seed(1);
    let count = args.seconds * args.rate;
    let start = Instant::now();

    for number in 1..=count {
        let mut order = Order::random(&mut rng);
        if args.halt && number == count {
            order.price = LEVELS;
        }

        // Latency is measured from this time. The time of the publish would hide the delay of a
        // feed that is behind (coordinated omission).
        let due = start + Duration::from_secs(number.into()) / args.rate;
        wait_until(due, wait);
        feed.send(&order, rng.usize(wire::MIN_LEN..=wire::MAX_LEN), due)?;
    }
    Ok(count.into())
}

fn wait_until(time: Instant, wait: WaitStrategy) {
    while let Some(remaining) = time.checked_duration_since(Instant::now()) {
        match wait {
            WaitStrategy::BusySpin => hint::spin_loop(),
            WaitStrategy::Yield => thread::yield_now(),
            _ => thread::sleep(remaining),
        }
    }
}

/// Prints the newest quote of each symbol that has changed.
fn refresh_screen(market: &mut Market, out: &mut impl Write) -> io::Result<()> {
    let mut quotes = Vec::from_iter(market.changes.try_iter());
    quotes.sort_by_key(|&(symbol, _)| symbol);

    for (symbol, quote) in quotes {
        let (name, price, volume) = (SYMBOLS[symbol], quote.price, quote.volume);
        write!(out, "{name} ${price:<3} {volume:>8} shares   ")?;
    }
    writeln!(out)
}

fn print_latencies(market: &Market, out: &mut impl Write) -> io::Result<()> {
    writeln!(
        out,
        "\nMicroseconds from the time an order was due to the end of each stage:\n"
    )?;
    writeln!(
        out,
        "stage       orders       p50       p99     p99.9       max"
    )?;

    for (name, latency) in STAGES.iter().zip(&market.latencies) {
        write!(out, "{name:<8}{:>10}", latency.count())?;
        for percent in [50.0, 99.0, 99.9, 100.0] {
            write!(
                out,
                "{:>10.1}",
                latency.percentile(percent).as_secs_f64() * 1e6
            )?;
        }
        writeln!(out)?;
    }
    Ok(())
}
