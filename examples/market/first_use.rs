//! Tests that the feed and the three stages neither allocate nor touch new memory.
//!
//! This is the only test in its program, because it finds the threads by their names.
#![cfg(target_os = "linux")]

use std::alloc::{GlobalAlloc, Layout, System};
use std::sync::Barrier;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI32, AtomicU64};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use anyhow::Result;
use market::book::Order;
use market::{CAPACITY, Feed, Market, Placement, STAGES, wire};
use ringlog::GroupConfig;
use ringlog::config::WaitStrategy;

const LAPS: usize = 5;
const MAX_PAGE_FAULTS: u64 = 10;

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

/// Returns the allocations and the minor page faults of each stage so far.
fn costs() -> [(u64, u64); STAGES.len()] {
    THREADS.each_ref().map(|(id, allocations)| {
        let path = format!("/proc/self/task/{}/stat", id.load(Relaxed));
        let stat = fs::read_to_string(path).unwrap();
        let (_, after_name) = stat.rsplit_once(')').unwrap();
        let faults = after_name.split_whitespace().nth(7).unwrap();

        (allocations.load(Relaxed), faults.parse().unwrap())
    })
}

/// Sends all orders. The barrier is passed when the feed is ready, may start, and may exit.
fn run_feed(mut feed: Feed, barrier: &Barrier) {
    feed.prepare_thread().unwrap();
    barrier.wait();
    barrier.wait();

    let mut rng = fastrand::Rng::with_seed(1);
    for _ in 0..LAPS * CAPACITY {
        let len = rng.usize(wire::MIN_LEN..=wire::MAX_LEN);
        let order = Order::random(&mut rng);
        feed.send(&order, len, Instant::now()).unwrap();
    }
    barrier.wait();
}

fn run_pipeline(wait: WaitStrategy) -> Result<()> {
    let placement = Placement {
        wait,
        ..Placement::default()
    };
    let (market, feed) = Market::open(&placement, io::sink())?;
    let mut slow_reader = market.quotes.consumer(GroupConfig::earliest())?;

    let barrier = std::sync::Arc::new(Barrier::new(2));
    let feed_barrier = barrier.clone();
    let builder = thread::Builder::new().name("feed".into());
    let feed = builder.spawn(move || run_feed(feed, &feed_barrier))?;
    barrier.wait();

    for (stage, (id, _)) in STAGES.iter().zip(&THREADS) {
        id.store(thread_id(stage)?, Relaxed);
    }
    let before = costs();
    barrier.wait();

    // The reader holds up the engine, which holds up the feed, until both rings are full.
    let deadline = Instant::now() + Duration::from_secs(60);
    while market.latencies[0].count() < 2 * CAPACITY as u64 {
        assert!(Instant::now() < deadline, "the rings have not filled");
        thread::yield_now();
    }
    while market.orders.stats().partitions[0].blocked == 0 {
        thread::yield_now();
    }

    let mut received = 0;
    while received < LAPS * CAPACITY {
        let batch = slow_reader.recv_timeout(100, Duration::from_secs(60))?;
        received += batch.len();
        batch.ack()?;
    }
    market.broker.drain(Duration::from_secs(60))?;
    let after = costs();

    barrier.wait();
    feed.join().unwrap();
    assert!(market.quotes.stats().partitions[0].blocked > 0);
    assert!(market.broker.close().is_drained());

    for (stage, (before, after)) in STAGES.iter().zip(before.iter().zip(after)) {
        let (allocations, faults) = (after.0 - before.0, after.1 - before.1);
        println!("{wait:?} {stage}: {allocations} allocations, {faults} page faults");

        assert_eq!(allocations, 0, "{wait:?} {stage}");
        assert!(faults <= MAX_PAGE_FAULTS, "{wait:?} {stage}");
    }
    Ok(())
}

#[test]
fn pipeline_neither_allocates_nor_faults_from_its_first_message_on() -> Result<()> {
    map_program()?;

    // A later run can reuse the memory of an earlier one, so the default comes first.
    for wait in [
        WaitStrategy::Adaptive,
        WaitStrategy::Park,
        WaitStrategy::Yield,
    ] {
        run_pipeline(wait)?;
    }
    Ok(())
}
