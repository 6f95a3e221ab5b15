//! Tests that the feed and the three stages neither allocate nor touch new memory.
//!
//! This is the only test in its program, because it finds the threads by their names.
#![cfg(target_os = "linux")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::process::Command;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI32, AtomicU64};
use std::sync::{Arc, Barrier};
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use anyhow::Result;
use market::book::{Order, Quote};
use market::{CAPACITY, Event, Feed, Market, Placement, STAGES, Timers, wire};
use ringlog::config::WaitStrategy;
use ringlog::{Consumer, GroupConfig};

/// The orders of five laps.
const ORDERS: usize = 5 * CAPACITY;
const MAX_PAGE_FAULTS: u64 = 10;

const BOTH_TIMERS: Timers = Timers {
    linger: Some(Duration::from_micros(200)),
    heartbeat: Some(Duration::from_millis(1)),
};

/// How many processes may try to count the page faults while the kernel migrates pages.
const MAX_ATTEMPTS: u32 = 10;
const ATTEMPT_VARIABLE: &str = "FIRST_USE_ATTEMPT";

/// The id of each stage's thread, and the allocations that the thread has made.
static THREADS: [(AtomicI32, AtomicU64); STAGES.len()] =
    [const { (AtomicI32::new(0), AtomicU64::new(0)) }; STAGES.len()];

struct CountingAllocator;

// SAFETY: The system's allocator does all the work.
unsafe impl GlobalAlloc for CountingAllocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        let current = rustix::thread::gettid().as_raw_nonzero().get();
        for (id, allocations) in &THREADS {
            if id.load(Relaxed) == current {
                allocations.fetch_add(1, Relaxed);
            }
        }

        // SAFETY: Guaranteed by the caller.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        // SAFETY: Guaranteed by the caller.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: CountingAllocator = CountingAllocator;

/// A file that only counts the writes that consist of a heartbeat.
struct Heartbeats(Arc<AtomicU64>);

impl io::Write for Heartbeats {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0
            .fetch_add(u64::from(bytes == wire::HEARTBEAT), Relaxed);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Maps the program's code and constants, as `mlockall` does for a process that may call it.
fn map_program() -> Result<()> {
    for line in fs::read_to_string("/proc/self/maps")?.lines() {
        let fields = Vec::from_iter(line.split_whitespace());
        let is_file = fields.get(5).is_some_and(|path| path.starts_with('/'));
        if !is_file || !fields[1].starts_with("r-") {
            continue;
        }

        let (start, end) = fields[0].split_once('-').unwrap();
        let addresses = usize::from_str_radix(start, 16)?..usize::from_str_radix(end, 16)?;
        for address in addresses.step_by(4096) {
            // SAFETY: The address is in a readable mapping, which no thread writes or removes.
            unsafe { std::ptr::with_exposed_provenance::<u8>(address).read_volatile() };
        }
    }
    Ok(())
}

/// Returns the number of pages that the kernel has migrated in all processes, if it reports that.
fn migrated_pages() -> Option<u64> {
    let counters = fs::read_to_string("/proc/vmstat").ok()?;
    let count = counters
        .lines()
        .find_map(|line| line.strip_prefix("pgmigrate_success "))?;

    count.parse().ok()
}

/// Runs the test again. This process would hide faults, because it has already used its memory.
fn repeat_in_new_process() -> Result<()> {
    let attempt = env::var(ATTEMPT_VARIABLE).map_or(Ok(1), |text| text.parse::<u32>())?;
    assert!(attempt < MAX_ATTEMPTS, "every attempt had too many faults");

    let status = Command::new(env::current_exe()?)
        .env(ATTEMPT_VARIABLE, (attempt + 1).to_string())
        .status()?;
    assert!(status.success(), "the repeated test has failed");
    Ok(())
}

/// Returns the id of the newest thread whose name starts with `stage`.
fn thread_id(stage: &str) -> Result<i32> {
    let mut found = None;

    // The kernel lists threads in the order of their creation.
    for entry in fs::read_dir("/proc/self/task")? {
        let entry = entry?;
        let name = fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
        if name.starts_with(stage) {
            found = Some(entry.file_name().to_string_lossy().parse()?);
        }
    }
    Ok(found.expect("the stage has a thread"))
}

/// Returns the fields that follow the name in the status of a stage's thread, unless it has exited.
fn stat(stage: usize) -> Option<Vec<String>> {
    let path = format!("/proc/self/task/{}/stat", THREADS[stage].0.load(Relaxed));
    let stat = fs::read_to_string(path).ok()?;
    let (_, after_name) = stat.rsplit_once(')')?;

    Some(after_name.split_whitespace().map(String::from).collect())
}

/// Returns the allocations and the minor page faults of a stage so far.
fn costs(stage: usize) -> (u64, u64) {
    let faults = stat(stage).unwrap()[7].parse().unwrap();

    (THREADS[stage].1.load(Relaxed), faults)
}

/// Returns `true` if a stage sleeps, or has used far more clock ticks than its start needs.
fn is_waiting(stage: usize) -> bool {
    let stat = stat(stage).unwrap();
    let ticks = |field: usize| stat[field].parse::<u64>().unwrap();

    stat[0] == "S" || ticks(11) + ticks(12) >= 5
}

fn wait_until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < deadline, "the pipeline is stuck");
        thread::yield_now();
    }
}

fn receive(reader: &mut Consumer<Quote>, mut count: usize) -> Result<()> {
    while count > 0 {
        let batch = reader.recv_timeout(count.min(100), Duration::from_secs(60))?;
        count -= batch.len();
        batch.ack()?;
    }
    Ok(())
}

/// Sends all orders. The barrier is passed when the feed is ready, may start, and may exit.
fn run_feed(mut feed: Feed, barrier: &Barrier) -> Result<()> {
    barrier.wait();
    barrier.wait();

    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..ORDERS {
        let len = rng.usize(wire::MIN_LEN..=wire::MAX_LEN);
        feed.send(&Order::random(&mut rng), len, Instant::now())?;
    }
    barrier.wait();
    Ok(())
}

/// Checks that no stage allocates, and returns the most page faults that a stage has had.
fn run_pipeline(wait: WaitStrategy, timers: Timers) -> Result<u64> {
    let cpus = Vec::new();
    let heartbeats = Arc::new(AtomicU64::new(0));
    let file = Box::new(Heartbeats(heartbeats.clone()));
    let (market, _) = Market::open(Placement { cpus, wait }, timers, file)?;
    let orders = market.broker.topic::<Event>("orders")?;
    let quotes = market.broker.topic::<Quote>("quotes")?;
    let mut slow_reader = quotes.consumer(GroupConfig::earliest())?;
    let latencies = market.latencies.clone();

    let barrier = Arc::new(Barrier::new(2));
    let feed_barrier = barrier.clone();
    let builder = thread::Builder::new().name("engine".into());
    let run = builder.spawn(move || market.run(|feed| run_feed(feed, &feed_barrier)))?;
    barrier.wait();

    // `for_each` allocates when it starts. It is last, so it cannot sleep on another stage's lock.
    let stages @ [feed, journal, decoder, engine] = [0, 1, 2, 3];
    for stage in stages {
        THREADS[stage].0.store(thread_id(STAGES[stage])?, Relaxed);
        wait_until(|| is_waiting(stage));
    }
    let before = stages.map(costs);

    // Of two more heartbeats, at least one has been made entirely within the measurement.
    if timers.heartbeat.is_some() {
        let earlier = heartbeats.load(Relaxed);
        wait_until(|| heartbeats.load(Relaxed) >= earlier + 2);
    }
    barrier.wait();

    // The reader holds up the engine, which holds up the feed, until both rings are full.
    wait_until(|| latencies[feed].count() >= 2 * CAPACITY as u64);
    wait_until(|| orders.stats().partitions[0].blocked > 0);

    // The other stages finish, and the engine is left with a backlog of half a ring.
    let has_finished = |stage: usize| latencies[stage].count() == ORDERS as u64;
    receive(&mut slow_reader, ORDERS - CAPACITY - CAPACITY / 2)?;
    wait_until(|| [feed, journal, decoder].into_iter().all(has_finished));
    let mut after = stages.map(costs);

    // The topic ends. The engine processes its backlog, and waits to publish the last quote.
    barrier.wait();
    wait_until(|| stat(feed).is_none());
    receive(&mut slow_reader, CAPACITY / 2 - 1)?;
    wait_until(|| has_finished(engine));
    after[engine] = costs(engine);

    assert!(quotes.stats().partitions[0].blocked > 0);
    drop(slow_reader);
    run.join().unwrap()?;

    let mut most_faults = 0;
    for (stage, (before, after)) in STAGES.iter().zip(before.iter().zip(after)) {
        let (allocations, faults) = (after.0 - before.0, after.1 - before.1);
        println!("{wait:?} {timers:?} {stage}: {allocations} allocations, {faults} page faults");

        assert_eq!(allocations, 0, "{wait:?} {timers:?} {stage}");
        most_faults = most_faults.max(faults);
    }
    Ok(most_faults)
}

#[test]
fn pipeline_neither_allocates_nor_faults_from_its_first_message_on() -> Result<()> {
    let migrated_at_start = migrated_pages();
    map_program()?;

    // A later run can reuse the memory of an earlier one, so the example's default comes first.
    for (wait, timers) in [
        (WaitStrategy::Adaptive, BOTH_TIMERS),
        (WaitStrategy::Park, BOTH_TIMERS),
        (WaitStrategy::Yield, BOTH_TIMERS),
        (WaitStrategy::Adaptive, Timers::default()),
        (WaitStrategy::Park, Timers::default()),
        (WaitStrategy::Yield, Timers::default()),
    ] {
        let faults = run_pipeline(wait, timers)?;

        // The kernel migrates pages to compact memory. An access to such a page causes a fault even
        // if it is not the first, so the count then says nothing about the pipeline.
        if faults > MAX_PAGE_FAULTS && migrated_pages() != migrated_at_start {
            return repeat_in_new_process();
        }
        assert!(faults <= MAX_PAGE_FAULTS, "{wait:?}: {faults} page faults");
    }
    Ok(())
}
