//! Tests that need a global allocator, signals, a seccomp filter or a process of their own.
#![cfg(all(target_os = "linux", not(miri), not(ringlog_loom)))]

mod allocation;
mod dropped_broker;
mod idle;
mod large_payloads;
mod out_of_memory;
mod prepared;
mod real_time;
mod seccomp;
mod suspension;
mod table;
mod timers;

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::os::unix::process::ExitStatusExt;
use std::os::unix::thread::JoinHandleExt;
use std::process::{Command, Output};
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicUsize};
use std::sync::{Arc, OnceLock, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};
use std::{env, fs, hint, thread};

use futures::{FutureExt, StreamExt};
use ringlog::PublishErrorKind::{Full, OutOfMemory};
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
use ringlog::durable::StorageConfig;
use ringlog::executor::{Pool, Step};
use ringlog::store::{OffsetKey, OffsetStore, StoreError, StoredOffset};
use ringlog::table::{Table, TableConfig};
use ringlog::testing::Simulator;
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{
    Broker, CancellationToken, Failure, GroupConfig, PublishError, StartAt, Topic, TopicConfig,
};

/// Runs the calling test again in a child process, which calls `body` and has 60 seconds to do so.
fn run_in_child(body: impl FnOnce()) -> Output {
    const IS_CHILD: &str = "RINGLOG_TEST_CHILD";
    if env::var_os(IS_CHILD).is_some() {
        // SAFETY: `alarm` has no preconditions.
        unsafe { libc::alarm(60) };
        body();
        println!("the child has finished");
        std::process::exit(0);
    }
    let test = thread::current()
        .name()
        .expect("a test thread has the test's name")
        .to_owned();
    let mut child = Command::new(env::current_exe().unwrap());
    child
        .args([&test, "--exact", "--nocapture"])
        .env(IS_CHILD, "1")
        .output()
        .unwrap()
}

fn isolated(body: impl FnOnce()) {
    let Output {
        status,
        stdout,
        stderr,
    } = run_in_child(body);
    let finished = String::from_utf8_lossy(&stdout).contains("the child has finished");
    assert!(
        status.success() && finished,
        "{status}\n{}",
        String::from_utf8_lossy(&stderr)
    );
}

/// Counts the allocations of each thread, and can call a hook before each of them.
struct Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

thread_local! {
    static ALLOCATIONS: Cell<u64> = const { Cell::new(0) };
    /// The bytes that this thread has allocated, minus those that it has freed.
    static LIVE_BYTES: Cell<isize> = const { Cell::new(0) };
    static DEALLOCATIONS: Cell<u64> = const { Cell::new(0) };
    /// The size above which this thread's allocations fail.
    static MAX_ALLOCATION: Cell<usize> = const { Cell::new(usize::MAX) };
    static HOOK: Cell<Option<fn(Layout)>> = const { Cell::new(None) };
    static IN_SYSTEM_ALLOCATOR: AtomicBool = const { AtomicBool::new(false) };
}

fn in_system_allocator<R>(call: impl FnOnce() -> R) -> R {
    IN_SYSTEM_ALLOCATOR.with(|flag| flag.store(true, SeqCst));
    let result = call();
    IN_SYSTEM_ALLOCATOR.with(|flag| flag.store(false, SeqCst));
    result
}

// SAFETY: Both methods forward to the system allocator.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        if layout.size() > MAX_ALLOCATION.get() {
            return std::ptr::null_mut();
        }
        ALLOCATIONS.set(ALLOCATIONS.get() + 1);
        LIVE_BYTES.set(LIVE_BYTES.get() + layout.size() as isize);
        if let Some(hook) = HOOK.take() {
            hook(layout);
            HOOK.set(Some(hook));
        }
        // SAFETY: The caller upholds the same contract.
        in_system_allocator(|| unsafe { System.alloc(layout) })
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        DEALLOCATIONS.set(DEALLOCATIONS.get() + 1);
        LIVE_BYTES.set(LIVE_BYTES.get() - layout.size() as isize);
        // SAFETY: The caller upholds the same contract.
        in_system_allocator(|| unsafe { System.dealloc(pointer, layout) });
    }
}

#[test]
fn waiting_record_of_a_durable_topic_takes_at_most_256_bytes() -> Result<(), ringlog::Error> {
    const RECORDS: u64 = 10_000;

    for order in [ringlog::DeliveryOrder::Shared, ringlog::DeliveryOrder::Key] {
        let directory = tempfile::tempdir().unwrap();
        let storage = StorageConfig::new(directory.path());
        let simulator = Simulator::open(0, storage, BrokerConfig::new())?;

        let config = TopicConfig::<u64>::new().capacity(1 << 14).durable();
        let topic = simulator
            .broker()
            .create_topic("t", config.key(|key| key))?;
        let config = GroupConfig::earliest()
            .order(order)
            .max_in_flight(2 * RECORDS as usize)
            .retry(ringlog::RetryPolicy::fixed(2, Duration::from_secs(3600)));
        let mut consumer = topic.group("g", config)?.consumer("m")?;

        topic.publish_batch(&mut Vec::from_iter(0..RECORDS))?;
        topic.flush()?;

        // The storage does not run meanwhile, so this includes the note that each is unsaved.
        let before = LIVE_BYTES.get();
        for _ in 0..RECORDS {
            consumer.try_recv(1).unwrap().nack("unavailable").unwrap();
        }
        let bytes = (LIVE_BYTES.get() - before) / RECORDS as isize;

        println!("{order:?} order: {bytes} bytes for each waiting record");
        assert!(bytes <= 256, "{order:?} order: {bytes} bytes");
    }
    Ok(())
}

/// The limit is slightly above the present size, so that a new field is a deliberate decision.
#[test]
fn idle_subscription_takes_at_most_4000_bytes() -> Result<(), ringlog::Error> {
    const SUBSCRIPTIONS: isize = 1000;

    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;

    let before = LIVE_BYTES.get();
    for _ in 0..SUBSCRIPTIONS {
        topic.subscribe_with_config(GroupConfig::earliest(), |_| Ok(()))?;
    }
    topic.publish(0_u64)?;
    simulator.run_until_idle();
    let bytes = (LIVE_BYTES.get() - before) / SUBSCRIPTIONS;

    println!("{bytes} bytes for each subscription");
    assert!(bytes <= 4000, "{bytes} bytes");

    // The subscriptions must still exist, or the measurement would have missed them.
    assert_eq!(topic.group_names().len(), SUBSCRIPTIONS as usize);
    Ok(())
}
