//! Runs the pipeline of `lib.rs` on random orders, and reports the latency of each stage.
//!
//! Run it with `cargo run --release -p market`, and append `-- --help` for the options.
#![forbid(unsafe_code)]

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};
use std::{hint, thread};

use anyhow::Result;
use clap::{Parser, value_parser};
use market::book::{LEVELS, Order, SYMBOLS};
use market::{Feed, Latency, Market, Placement, STAGES, Timers, Updates, wire};
use ringlog::RecvError;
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

    /// Microseconds for which an order may wait to share a flush. 0 gives the lowest latency
    #[arg(long, value_name = "MICROSECONDS", default_value_t = 200)]
    linger: u64,

    /// Milliseconds between the heartbeats in the journal. 0 writes none
    #[arg(long, value_name = "MILLISECONDS", default_value_t = 100)]
    heartbeat: u64,

    /// Make the last order one that halts the engine
    #[arg(long)]
    halt: bool,
}

fn main() -> Result<()> {
    let args = Args::parse();
    let wait = wait_strategy(&args)?;
    let journal: Box<dyn Write + Send> = match &args.journal {
        Some(path) => Box::new(File::create(path)?),
        None => Box::new(io::sink()),
    };

    let timers = Timers {
        linger: (args.linger > 0).then(|| Duration::from_micros(args.linger)),
        heartbeat: (args.heartbeat > 0).then(|| Duration::from_millis(args.heartbeat)),
    };

    let cpus = args.pin.clone();
    let (market, updates) = Market::open(Placement { cpus, wait }, timers, journal)?;
    let latencies = market.latencies.clone();

    let (rate, seconds) = (args.rate, args.seconds);
    println!("{rate} orders per second for {seconds} s, waiting with {wait:?}");
    if let Some(linger) = timers.linger {
        println!("The journal delays its flush by up to {linger:?}. `--linger 0` turns that off.");
    }
    println!();

    // The screen starts before this thread is pinned, so that it does not share the engine's CPU.
    let books = thread::scope(|scope| {
        let screen = scope.spawn(|| run_screen(updates));
        let books = market.run(|feed| run_feed(feed, &args, wait))?;

        screen.join().expect("the screen has panicked")?;
        anyhow::Ok(books)
    })?;

    let volume: u64 = books.iter().map(|book| book.quote.volume).sum();
    println!("\n{volume} shares were traded.");
    print_latencies(&latencies);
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

/// Sends random orders on a fixed schedule.
fn run_feed(mut feed: Feed, args: &Args, wait: WaitStrategy) -> Result<()> {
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
    Ok(())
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

/// Prints the newest quote of each symbol that has changed, until the quotes end.
fn run_screen(mut updates: Updates) -> Result<()> {
    loop {
        let first = match updates.recv() {
            Err(RecvError::Closed) => return Ok(()),
            received => received?,
        };

        thread::sleep(REFRESH_INTERVAL);
        let mut quotes = BTreeMap::from([first]);
        quotes.extend(updates.try_iter());

        for (symbol, quote) in quotes {
            let (name, price, volume) = (SYMBOLS[symbol], quote.price, quote.volume);
            print!("{name} ${price:<3} {volume:>8} shares   ");
        }
        println!();
    }
}

fn print_latencies(latencies: &[Latency]) {
    println!("\nMicroseconds from the time an order was due to the end of each stage:\n");
    println!("stage       orders       p50       p99     p99.9       max");

    for (name, latency) in STAGES.iter().zip(latencies) {
        print!("{name:<8}{:>10}", latency.count());
        for percent in [50.0, 99.0, 99.9, 100.0] {
            print!("{:>10.1}", latency.percentile(percent).as_secs_f64() * 1e6);
        }
        println!();
    }
}
