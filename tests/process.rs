//! Tests that need a global allocator, signals, a seccomp filter or a process of their own.
#![cfg(all(target_os = "linux", not(miri), not(ringlog_loom)))]

#[path = "process/table.rs"]
mod table;

#[path = "process/dropped_broker.rs"]
mod dropped_broker;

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

mod allocation {
    use super::*;

    const CAPACITY: u64 = 600;

    fn config() -> TopicConfig<u64> {
        TopicConfig::new().capacity(CAPACITY as usize)
    }

    /// Delivers what `publish` produces to a consumer and to both kinds of handler, for many laps.
    #[track_caller]
    fn assert_allocates_nothing(topic: &Topic<u64>, mut publish: impl FnMut(u64)) {
        let groups =
            ["pull", "record", "batch"].map(|n| topic.group(n, GroupConfig::latest()).unwrap());
        let (sender, tasks) = mpsc::channel();
        let member = MemberConfig::new("m").executor(sender);
        let mut consumer = groups[0].consumer("m").unwrap();
        groups[1].subscribe(member.clone(), |_| Ok(())).unwrap();
        groups[2].subscribe_batch(member, |_| Ok(())).unwrap();
        let mut tasks: Vec<_> = tasks.try_iter().collect();
        let waker = Waker::noop().clone();
        let mut allocations_in = |rounds| {
            let before = ALLOCATIONS.get();
            for value in 0..rounds {
                publish(value);
                consumer.recv(1).unwrap().ack().unwrap();
                while let Ok(batch) = consumer.try_recv(64) {
                    batch
                        .iter()
                        .for_each(|record| batch.settle(record.offset(), Ok(())).unwrap());
                }
                for task in &mut tasks {
                    while task.poll(Some(&waker)) == Step::Progress {}
                }
            }
            ALLOCATIONS.get() - before
        };
        assert!(allocations_in(6 * CAPACITY) > 0, "the warm-up allocates");
        assert_eq!(allocations_in(20 * CAPACITY), 0);
        for stats in groups.map(|group| group.stats()) {
            assert!(stats.lag == 0 && stats.counters.acked >= 26 * CAPACITY);
        }
    }

    #[track_caller]
    fn assert_leaks_nothing(cycle: impl FnMut()) {
        // A leaked `Arc` has at least 16 bytes.
        assert_grows_by_at_most(4, cycle);
    }

    /// Repeats `cycle`, and checks by how much the least memory in use grows. The least is
    /// compared because the use varies from one cycle to the next.
    #[track_caller]
    fn assert_grows_by_at_most(bytes_per_cycle: isize, mut cycle: impl FnMut()) {
        const CYCLES: isize = 200;
        let mut least_in_use = || {
            let in_use = |_| {
                cycle();
                LIVE_BYTES.get()
            };
            (0..CYCLES).map(in_use).min().unwrap()
        };
        let [_warm_up, early, _, late] = [(); 4].map(|()| least_in_use());
        assert!(
            late - early <= bytes_per_cycle * 2 * CYCLES,
            "{early} bytes grew to {late}"
        );
    }

    #[test]
    fn pending_futures_use_no_more_memory_when_polled_again_or_recreated() {
        struct NewWaker;

        impl Wake for NewWaker {
            fn wake(self: Arc<Self>) {}
        }

        isolated(|| {
            let (simulator, token) = (Simulator::new(0), CancellationToken::new());
            let broker = simulator.broker();
            let topic = broker.create_topic("t", config().capacity(1)).unwrap();
            let topic = topic.with_cancellation(token.clone());
            topic.publish(1).unwrap();
            // Each consumer waits for a retry, so that it needs the timer as well as its token.
            let [mut first, mut second, streamed, running] = ["a", "b", "c", "d"].map(|name| {
                let group = topic.group(name, GroupConfig::earliest()).unwrap();
                let mut consumer = group
                    .consumer("m")
                    .unwrap()
                    .with_cancellation(token.clone());
                consumer.recv(1).unwrap().nack("failed").unwrap();
                consumer
            });
            let mut kept = [
                topic.publish_async(2).map(drop).boxed(),
                broker.drain_async(Duration::from_secs(1)).map(drop).boxed(),
                first.recv_async(1).map(drop).boxed(),
                streamed.into_stream().into_future().map(drop).boxed(),
                running.run(2, async |_| Ok(())).map(drop).boxed(),
            ];
            assert_leaks_nothing(|| {
                let waker = Waker::from(Arc::new(NewWaker));
                let mut recreated = [
                    topic.publish_async(2).map(drop).boxed(),
                    broker.drain_async(Duration::from_secs(1)).map(drop).boxed(),
                    second.recv_async(1).map(drop).boxed(),
                ];
                let mut cx = Context::from_waker(&waker);
                assert!(
                    kept.iter_mut()
                        .all(|future| future.poll_unpin(&mut cx).is_pending())
                );
                assert!(
                    recreated
                        .iter_mut()
                        .all(|future| future.poll_unpin(&mut cx).is_pending())
                );
            });
        });
    }

    #[test]
    fn brokers_topics_groups_and_members_leave_no_memory_behind() {
        isolated(|| {
            let create = |simulator: &Simulator, name| {
                let config = TopicConfig::new().partitions(2).capacity(4);
                simulator.broker().create_topic(name, config).unwrap()
            };
            // Partition 1 stays empty, so only leaving removes the members from its wait list.
            let join_and_leave = |simulator: &Simulator, topic: &Topic<u64>| {
                let config = GroupConfig::latest().lease(Duration::from_secs(1));
                let group = topic.group("g", config.dead_letter_capacity(1)).unwrap();
                let member = group
                    .subscribe("m", |_| Err(Failure::reject("failed")))
                    .unwrap();
                topic.publish_to(0, 7).unwrap();
                simulator.advance(Duration::from_secs(2));
                member.stop();
                let mut consumer = group.consumer("m").unwrap();
                assert!(consumer.recv_timeout(1, Duration::from_secs(2)).is_err());
                group
            };
            assert_leaks_nothing(|| {
                let simulator = Simulator::new(0);
                join_and_leave(&simulator, &create(&simulator, "t"));
            });
            let simulator = Simulator::new(0);
            assert_leaks_nothing(|| {
                join_and_leave(&simulator, &create(&simulator, "t"));
                simulator.broker().delete_topic("t").unwrap();
            });
            let topic = create(&simulator, "lasting");
            assert_leaks_nothing(|| _ = join_and_leave(&simulator, &topic).delete().unwrap());
            assert_leaks_nothing(|| _ = join_and_leave(&simulator, &topic));
        });
    }

    #[test]
    fn deleted_groups_leave_no_lease_checks_in_the_timer() {
        isolated(|| {
            let simulator = Simulator::new(0);
            let topic = simulator
                .broker()
                .create_topic("t", config().capacity(4))
                .unwrap();

            assert_leaks_nothing(|| {
                let config = GroupConfig::latest().lease(Duration::from_secs(3600));
                let group = topic.group("g", config).unwrap();
                topic.publish(7).unwrap();
                group.consumer("m").unwrap().recv(1).unwrap().ack().unwrap();
                let _ = group.delete();
            });
        });
    }

    #[test]
    fn generated_names_wildcards_and_outputs_leave_no_memory_behind() {
        isolated(|| {
            let simulator = Simulator::new(0);
            let broker = simulator.broker();
            let topic = broker.create_topic("t", config().capacity(4)).unwrap();
            let group = topic.group("g", GroupConfig::latest()).unwrap();
            broker
                .subscribe_matching::<u64>("replies.*", |_| Ok(()))
                .unwrap();

            let mut names = (0..).map(|index| format!("replies.{index}"));
            assert_leaks_nothing(|| {
                let name = names.next().unwrap();
                let replies = broker.create_topic(&name, config().capacity(4)).unwrap();
                group.output(&replies).unwrap().publish(7).unwrap();
                replies.publish_after(8, Duration::from_secs(3600)).unwrap();
                simulator.run_until_idle();
                broker.delete_topic(&name).unwrap();

                drop((
                    group.consumer(&*name).unwrap(),
                    topic.consumer(GroupConfig::latest()).unwrap(),
                ));
                let _ = broker
                    .subscribe_matching::<u64>("t", |_| Ok(()))
                    .unwrap()
                    .stop();
                simulator.run_until_idle();
            });
        });
    }

    #[test]
    fn stopped_wildcards_leave_no_groups_in_the_storage_writer() {
        isolated(|| {
            // The rows stay in the file, so they must not be in memory.
            let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
            let directory = directory.unwrap();
            let storage = StorageConfig::new(&directory).cache_bytes(0);
            let simulator = Simulator::open(0, storage, BrokerConfig::new()).unwrap();
            let broker = simulator.broker();
            broker.create_topic("t", config().durable()).unwrap();

            // The maps of the file's pages grow with it. A group would take about 600 bytes.
            let mut names = (0..).map(|index| format!("g{index}"));
            assert_grows_by_at_most(50, || {
                let (name, config) = (names.next().unwrap(), GroupConfig::<u64>::latest());
                let _ = broker
                    .group_matching("t", &name, config, |_| Ok(()))
                    .unwrap()
                    .stop();
            });
        });
    }

    #[test]
    fn stored_delayed_records_use_no_memory() {
        isolated(|| {
            let directory = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir());
            let directory = directory.unwrap();
            let storage = StorageConfig::new(&directory).cache_bytes(0);
            let simulator = Simulator::open(0, storage, BrokerConfig::new()).unwrap();
            let broker = simulator.broker();
            let topic = broker.create_topic("t", config().durable()).unwrap();

            // The maps of the file's pages grow with it. Ten keys alone would take 160 bytes.
            assert_grows_by_at_most(50, || {
                for value in 0..10 {
                    let delay = Duration::from_secs(1 + value);
                    topic.publish_after(value, delay).unwrap();
                }
                topic.flush().unwrap();
            });
            assert_eq!(topic.stats().delayed, 8000);
        });
    }

    #[test]
    fn dead_letters_leave_no_withheld_ranges_behind() {
        isolated(|| {
            let simulator = Simulator::new(0);
            let topic = simulator
                .broker()
                .create_topic("t", config().capacity(4))
                .unwrap();
            let first = topic
                .group("a", GroupConfig::latest().dead_letter_capacity(1))
                .unwrap();
            let stage = topic
                .group("b", GroupConfig::latest().after(["a"]))
                .unwrap();
            let reject_one = |value| {
                if value == 1 {
                    Err(Failure::reject("no"))
                } else {
                    Ok(())
                }
            };
            first
                .subscribe("m", move |record| reject_one(*record))
                .unwrap();
            stage.subscribe("m", |_| Ok(())).unwrap();

            assert_leaks_nothing(|| {
                topic.publish_batch(&mut vec![0, 1]).unwrap();
                simulator.run_until_idle();
            });
        });
    }

    #[test]
    fn run_and_a_stream_allocate_nothing_for_a_record() {
        isolated(|| {
            let broker = Broker::new();
            let topic = broker.create_topic("t", config()).unwrap();
            let groups = ["ready", "waiting", "stream"]
                .map(|name| topic.group(name, GroupConfig::latest()).unwrap());
            let [ready, waiting, stream] = groups.each_ref().map(|g| g.consumer("m").unwrap());

            let wait_once = |_| {
                let mut polls = [Poll::Pending, Poll::Ready(Ok(()))].into_iter();
                std::future::poll_fn(move |_| polls.next().unwrap())
            };
            let deliveries = stream.into_stream();
            let mut tasks = [
                ready.run(1, async |_| Ok(())).map(drop).boxed(),
                waiting.run(1, wait_once).map(drop).boxed(),
                deliveries.for_each(async |d| d.ack().unwrap()).boxed(),
            ];

            // A clone of `Waker::noop` need not compare equal, so each poll would replace it.
            let mut cx = Context::from_waker(futures::task::noop_waker_ref());
            let mut allocations_in = |rounds| {
                let before = ALLOCATIONS.get();
                for value in 0..rounds {
                    (0..3).for_each(|_| assert!(topic.publish(value).is_ok()));
                    for task in &mut tasks {
                        (0..5).for_each(|_| assert!(task.poll_unpin(&mut cx).is_pending()));
                    }
                }
                ALLOCATIONS.get() - before
            };

            assert!(allocations_in(2 * CAPACITY) > 0, "the warm-up allocates");
            assert_eq!(allocations_in(2 * CAPACITY), 0);
            for group in groups {
                assert_eq!(group.stats().counters.acked, 12 * CAPACITY);
            }
        });
    }

    // R9
    #[test]
    fn healthy_publish_and_delivery_allocate_nothing() {
        isolated(|| {
            let broker = Broker::new();
            let topic = broker.create_topic("single", config()).unwrap();
            assert_allocates_nothing(&topic, |value| assert!(topic.publish(value).is_ok()));

            let (topic, mut values) = (broker.create_topic("batch", config()).unwrap(), Vec::new());
            assert_allocates_nothing(&topic, |value| {
                values.extend([value; 3]);
                topic.publish_batch(&mut values).unwrap();
            });

            let topic = broker
                .create_topic("keyed", config().partitions(2).key(|v| v))
                .unwrap();
            assert_allocates_nothing(&topic, |value| assert!(topic.publish(value).is_ok()));

            let topic = broker
                .create_topic("keys", config().partitions(2).key(|v| v))
                .unwrap();
            assert_allocates_nothing(&topic, |value| {
                values.extend(value..value + 3);
                topic.publish_batch(&mut values).unwrap();
            });

            let (topic, mut producer) = broker.create_single_producer("one", config()).unwrap();
            assert_allocates_nothing(&topic, |value| assert!(producer.publish(value).is_ok()));

            let (topic, mut producer) = broker.create_single_producer("many", config()).unwrap();
            assert_allocates_nothing(&topic, |value| {
                values.extend([value; 3]);
                producer.publish_batch(&mut values).unwrap();
            });
        });
    }

    #[test]
    fn single_producer_allocates_nothing_from_its_first_publish() {
        isolated(|| {
            let broker = Broker::new();
            let (topic, mut producer) = broker.create_single_producer("t", config()).unwrap();
            topic.group("g", GroupConfig::earliest()).unwrap();
            let before = ALLOCATIONS.get();
            (0..CAPACITY).for_each(|value| assert!(producer.publish(value).is_ok()));
            assert_eq!(ALLOCATIONS.get(), before);
        });
    }

    #[test]
    fn publish_frees_no_memory_of_another_broker() {
        isolated(|| {
            let broker = Broker::new();
            let config = TopicConfig::<u64>::new().capacity(2);
            let (topic, mut producer) = broker.create_single_producer("t", config).unwrap();
            let mut consumer = topic.consumer(GroupConfig::latest()).unwrap();
            let mut deallocations_in = |rounds| {
                let before = DEALLOCATIONS.get();
                for value in 0..rounds {
                    producer.try_publish(value).unwrap();
                    consumer.try_recv(1).unwrap().ack().unwrap();
                }
                DEALLOCATIONS.get() - before
            };
            deallocations_in(1_000);

            // Each join and each deletion replaces a list of gating sequences.
            let other = thread::spawn(|| {
                let broker = Broker::new();
                let topic = broker.create_topic("t", TopicConfig::<u64>::new()).unwrap();
                for _ in 0..100 {
                    let _ = topic.group("g", GroupConfig::latest()).unwrap().delete();
                }
            });
            other.join().unwrap();

            assert_eq!(deallocations_in(1_000), 0);
        });
    }

    /// A queue that grows in blocks makes a publisher wait for one that is installing a block.
    #[test]
    fn publish_that_wakes_a_pool_allocates_nothing() {
        isolated(|| {
            let broker = Broker::with_config(BrokerConfig::new().executor(Pool::new(1).unwrap()));
            let (topic, mut producer) = broker.create_single_producer("t", config()).unwrap();
            for _ in 0..8 {
                topic.subscribe(|_| Ok(())).unwrap();
            }

            let mut allocations = 0;
            for value in 0..100 {
                let before = ALLOCATIONS.get();
                producer.publish(value).unwrap();
                allocations += ALLOCATIONS.get() - before;
                broker.drain(Duration::MAX).unwrap();
            }
            assert_eq!(allocations, 0);
        });
    }

    #[test]
    fn allocator_that_publishes_during_page_allocation_gets_its_own_offsets() {
        static TOPIC: OnceLock<Topic<u64>> = OnceLock::new();
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        static NESTED: AtomicUsize = AtomicUsize::new(0);

        fn publish() -> (u64, u64) {
            let value = NEXT.fetch_add(1, SeqCst) as u64;
            (
                TOPIC.get().unwrap().try_publish(value).unwrap().offset,
                value,
            )
        }

        let broker = Broker::new();
        let topic = TOPIC.get_or_init(|| broker.create_topic("t", TopicConfig::new()).unwrap());
        let mut consumer = topic
            .group("g", GroupConfig::latest())
            .unwrap()
            .consumer("m")
            .unwrap();
        let mut published = Vec::with_capacity(1_000);
        HOOK.set(Some(|layout| {
            // Only the slots of a page are this large. Every other call fills more than that page.
            if layout.size() >= 4096 {
                for _ in 0..[1, 300][NESTED.fetch_add(1, SeqCst) % 2] {
                    publish();
                }
            }
        }));
        published.extend((0..1_000).map(|_| publish()));
        HOOK.set(None);

        let mut values = Vec::new();
        while let Ok(batch) = consumer.try_recv(usize::MAX) {
            values.extend(batch.iter().map(|record| *record));
            batch.ack().unwrap();
        }
        assert!(NESTED.load(SeqCst) >= 2);
        assert!(
            published
                .iter()
                .all(|&(offset, value)| values[offset as usize] == value)
        );
        values.sort_unstable();
        assert_eq!(values, Vec::from_iter(0..NEXT.load(SeqCst) as u64));
    }
}

#[path = "process/prepared.rs"]
mod prepared;
#[path = "process/real_time.rs"]
mod real_time;

mod out_of_memory {
    use ringlog::{Error, Overflow};

    use super::*;

    /// A payload that is larger than any allocation that the library makes for itself.
    type Large = [u8; 8192];

    const LARGE: Large = [7; 8192];

    /// Calls `f` while this thread can allocate nothing as large as a payload.
    fn without_memory<R>(f: impl FnOnce() -> R) -> R {
        MAX_ALLOCATION.set(size_of::<Large>() - 1);
        let result = f();
        MAX_ALLOCATION.set(usize::MAX);
        result
    }

    #[test]
    fn creating_a_topic_beyond_the_memory_limit_fails() {
        isolated(|| {
            let limit = libc::rlimit {
                rlim_cur: 1 << 30,
                rlim_max: 1 << 30,
            };
            // SAFETY: The pointer refers to a valid limit.
            assert_eq!(unsafe { libc::setrlimit(libc::RLIMIT_AS, &limit) }, 0);
            let broker = Broker::new();

            for (partitions, capacity) in [(1, 1 << 30), (1 << 16, 1 << 14)] {
                let config = TopicConfig::<u64>::new()
                    .partitions(partitions)
                    .capacity(capacity);
                let result = broker.create_single_producer("t", config);
                assert!(matches!(result, Err(Error::InvalidConfig { .. })));
            }

            // With several producers, only the page tables are allocated in advance.
            let config = TopicConfig::<u64>::new()
                .partitions(1 << 16)
                .capacity(1 << 30);
            assert!(matches!(
                broker.create_topic("t", config),
                Err(Error::InvalidConfig { .. })
            ));

            assert!(
                broker
                    .create_single_producer("t", TopicConfig::<u64>::new())
                    .is_ok()
            );
        });
    }

    #[test]
    fn publish_returns_the_value_if_a_page_cannot_be_allocated() {
        isolated(|| {
            let new = TopicConfig::<Large>::new;
            for config in [new(), new().timestamps()] {
                let simulator = Simulator::new(0);
                let topic = simulator.broker().create_topic("t", config).unwrap();
                let mut batch = vec![LARGE; 2];

                without_memory(|| {
                    let expected = Err(PublishError {
                        value: LARGE,
                        kind: OutOfMemory,
                    });
                    assert_eq!(topic.try_publish(LARGE), expected);
                    assert_eq!(topic.publish(LARGE), expected);
                    assert_eq!(topic.publish_async(LARGE).now_or_never().unwrap(), expected);
                    assert_eq!(
                        topic.publish_after(LARGE, Duration::ZERO),
                        expected.map(drop)
                    );

                    let result = topic.publish_batch(&mut batch);
                    assert_eq!(
                        result,
                        Err(PublishError {
                            value: (),
                            kind: OutOfMemory
                        })
                    );
                });

                assert_eq!(batch.len(), 2);
                assert_eq!(topic.try_publish(LARGE).unwrap().offset, 0);
            }
        });
    }

    #[test]
    fn publish_can_be_repeated_while_every_allocation_fails() {
        isolated(|| {
            let broker = Broker::new();
            let topic = broker.create_topic("t", TopicConfig::new()).unwrap();
            let is_refused = |_| topic.try_publish([0_u8; 200]).unwrap_err().kind == OutOfMemory;

            MAX_ALLOCATION.set(0);
            let are_all_refused = (0..2000).all(is_refused);
            MAX_ALLOCATION.set(usize::MAX);

            assert!(are_all_refused);
        });
    }

    #[test]
    fn single_producer_fails_only_while_it_cannot_replace_a_borrowed_page() {
        isolated(|| {
            let broker = Broker::new();
            let config = TopicConfig::<Large>::new().capacity(1).overwrite_oldest();
            let (topic, mut producer) = broker.create_single_producer("t", config).unwrap();
            let mut consumer = topic.consumer(GroupConfig::latest()).unwrap();
            producer.publish(LARGE).unwrap();
            let batch = consumer.try_recv(1).unwrap();

            let error = without_memory(|| (0..4).find_map(|_| producer.publish(LARGE).err()));
            assert_eq!(
                error,
                Some(PublishError {
                    value: LARGE,
                    kind: OutOfMemory
                })
            );

            drop(batch);
            drop(consumer);
            without_memory(|| assert!(producer.publish(LARGE).is_ok()));
        });
    }

    #[test]
    fn due_record_waits_until_a_page_can_be_allocated() {
        isolated(|| {
            let simulator = Simulator::new(0);
            let topic = simulator
                .broker()
                .create_topic("t", TopicConfig::new())
                .unwrap();
            let mut consumer = topic.consumer(GroupConfig::latest()).unwrap();
            topic.publish_after(LARGE, Duration::ZERO).unwrap();

            assert!(without_memory(|| simulator.step()));
            assert_eq!(topic.stats().delayed, 1);

            simulator.advance(Duration::from_secs(1));
            assert_eq!(consumer.try_recv(1).unwrap().len(), 1);
        });
    }

    #[test]
    fn record_that_cannot_be_copied_is_counted_as_dropped() {
        isolated(|| {
            let broker = Broker::new();
            let config = TopicConfig::<Large>::new().capacity(2);
            let (topic, mut producer) = broker.create_single_producer("t", config).unwrap();
            let config = GroupConfig::latest().overflow(Overflow::DropNewest(1));
            let group = topic.group("g", config).unwrap();

            without_memory(|| (0..8).for_each(|_| assert!(producer.publish(LARGE).is_ok())));

            assert!(group.consumer("m").unwrap().try_recv(1).is_err());
            assert_eq!(group.stats().counters.dropped, 8);
        });
    }
}

/// A stack overflow aborts the process, so each test has its own.
mod large_payloads {
    use ringlog::codec::{Codec, CodecError};
    use ringlog::executor::{Executor, Threads};
    use ringlog::testing::SimulatedDisk;
    use ringlog::{Error, Overflow};

    use super::*;

    const SIZE: usize = 1 << 20;

    type Huge = [u8; SIZE];

    /// Runs `test` on a thread with enough stack to pass the payload by value.
    fn with_large_stack(test: fn() -> Result<(), Error>) {
        isolated(|| {
            let thread = thread::Builder::new()
                .stack_size(512 << 20)
                .spawn(test)
                .unwrap();
            thread.join().unwrap().unwrap();
        });
    }

    /// Creates a topic whose publishers soon have to clone the first record for an idle group.
    fn topic_with_copies(broker: &Broker) -> Result<Topic<Huge>, Error> {
        let topic = broker.create_topic("copied", TopicConfig::new().capacity(2))?;
        topic.group(
            "idle",
            GroupConfig::latest().overflow(Overflow::DropNewest(1)),
        )?;
        Ok(topic)
    }

    fn assert_first_record_is_delivered(topic: &Topic<Huge>) -> Result<(), Error> {
        let mut consumer = topic.find_group("idle")?.consumer("m")?;
        let batch = consumer.try_recv(1)?;
        assert_eq!(batch.offsets(), 0..1);
        assert_eq!(batch.iter().next().unwrap()[SIZE - 1], 7);
        Ok(())
    }

    #[test]
    fn delay_thread_publishes_and_copies() {
        with_large_stack(|| {
            let broker = Broker::new();
            let topic = topic_with_copies(&broker)?;

            for _ in 0..8 {
                topic.publish_after([7; SIZE], Duration::ZERO)?;
            }
            while topic.stats().delayed > 0 {
                thread::yield_now();
            }

            assert_first_record_is_delivered(&topic)
        });
    }

    #[test]
    fn small_stack_of_a_runtime_or_a_close_does_not_hold_delayed_payloads() {
        with_large_stack(|| {
            for closes in [false, true] {
                let runtime = tokio::runtime::Builder::new_current_thread()
                    .enable_time()
                    .build();
                let runtime = runtime.unwrap();
                let config = BrokerConfig::new().tokio_clock(runtime.handle().clone());
                let broker = Broker::with_config(config);
                let topic = topic_with_copies(&broker)?;
                for _ in 0..8 {
                    topic.publish_after([7; SIZE], Duration::ZERO)?;
                }

                let append_due_records = || {
                    if closes {
                        let _ = broker.close_timeout(Duration::ZERO);
                        return;
                    }
                    while topic.stats().delayed > 0 {
                        runtime.block_on(tokio::task::yield_now());
                    }
                };
                thread::scope(|scope| _ = scope.spawn(append_due_records));

                assert_eq!(topic.stats().partitions[0].end, 8);
            }
            Ok(())
        });
    }

    #[test]
    fn handler_publishes_and_copies() {
        fn forward_on(executor: impl Executor) -> Result<(), Error> {
            let broker = Broker::with_config(BrokerConfig::new().executor(executor));
            let config = TopicConfig::<Huge>::new()
                .capacity(2)
                .block_when_full(Duration::MAX);
            let input = broker.create_topic("input", config)?;
            let topic = topic_with_copies(&broker)?;
            let group = input.group("g", GroupConfig::latest())?;
            let output = group.output(&topic)?;
            group.subscribe("m", move |record| {
                output.publish(*record.value())?;
                Ok(())
            })?;

            for _ in 0..8 {
                input.publish([7; SIZE])?;
            }
            while group.lag().unwrap() > 0 {
                thread::yield_now();
            }

            assert_first_record_is_delivered(&topic)
        }

        with_large_stack(|| {
            forward_on(Threads)?;
            forward_on(Pool::new(1)?)
        });
    }

    #[test]
    fn storage_thread_encodes_and_handler_thread_decodes() {
        /// Stores the byte that fills the payload.
        struct Fill;

        impl Codec<Huge> for Fill {
            fn name(&self) -> &str {
                "test"
            }

            fn encode(&self, value: &Huge, buffer: &mut Vec<u8>) -> Result<(), CodecError> {
                buffer.push(value[0]);
                Ok(())
            }

            fn decode(&self, bytes: &[u8]) -> Result<Huge, CodecError> {
                Ok([bytes[0]; SIZE])
            }
        }

        with_large_stack(|| {
            let disk = SimulatedDisk::new(0);
            let broker = Broker::open_with_config(disk.storage(), BrokerConfig::new())?;
            let config = TopicConfig::new()
                .durable_with(Fill)
                .capacity(1)
                .block_when_full(Duration::MAX);
            let topic = broker.create_topic("t", config)?;
            for _ in 0..4 {
                topic.publish([7; SIZE])?;
            }

            let group = topic.group("g", GroupConfig::earliest().on_dead_letter(drop))?;
            group.subscribe("m", |_| Err(Failure::reject("failed")))?;
            assert!(broker.close_timeout(Duration::MAX).is_drained());

            assert_eq!(
                group.dead_letters(None, usize::MAX).unwrap()[0]
                    .payload()
                    .unwrap()[SIZE - 1],
                7
            );
            Ok(())
        });
    }
}

mod suspension {
    use super::*;

    const RUNNING: u8 = 0;
    const SUSPENDED: u8 = 1;
    const DECLINED: u8 = 2;
    const RESUMING: u8 = 3;
    static STATE: AtomicU8 = AtomicU8::new(RUNNING);

    fn wait_until(condition: impl Fn(u8) -> bool) {
        while !condition(STATE.load(SeqCst)) {
            // A sleep gives the core up for a shorter time than a yield does on a busy machine.
            thread::sleep(Duration::from_micros(1));
        }
    }

    extern "C" fn suspend(_: libc::c_int) {
        // SAFETY: The pointer refers to this thread's `errno`.
        let errno = unsafe { *libc::__errno_location() };
        // The system allocator has locks of its own, which are not under test.
        let declines = IN_SYSTEM_ALLOCATOR.with(|flag| flag.load(SeqCst));
        STATE.store(if declines { DECLINED } else { SUSPENDED }, SeqCst);
        wait_until(|state| state == RESUMING);
        STATE.store(RUNNING, SeqCst);
        // SAFETY: As above.
        unsafe { *libc::__errno_location() = errno };
    }

    /// Repeats `work` on a thread, suspends it at arbitrary instructions, and calls `probe`
    /// each time. If `probe` blocks, the process's alarm fails the test.
    fn while_suspended(mut work: impl FnMut() + Send + 'static, mut probe: impl FnMut()) {
        // SAFETY: The handler only uses atomics and sleeps, which is safe in a signal handler.
        unsafe {
            libc::signal(
                libc::SIGUSR1,
                suspend as extern "C" fn(_) as libc::sighandler_t,
            )
        };
        let (done, calls) = (
            Arc::new(AtomicBool::new(false)),
            Arc::new(AtomicUsize::new(0)),
        );
        let worker = thread::spawn({
            let (done, calls) = (done.clone(), calls.clone());
            move || {
                while !done.load(SeqCst) {
                    work();
                    calls.fetch_add(1, SeqCst);
                }
            }
        });
        let mut probes = 0;
        while probes < 100 {
            // Let the thread move on, so that it is not suspended at the same instruction again.
            let before = calls.load(SeqCst);
            wait_until(|_| calls.load(SeqCst) > before);
            // SAFETY: The thread has not been joined.
            let status = unsafe { libc::pthread_kill(worker.as_pthread_t() as _, libc::SIGUSR1) };
            assert_eq!(status, 0);
            wait_until(|state| state != RUNNING);
            if STATE.load(SeqCst) == SUSPENDED {
                probe();
                probes += 1;
            }
            STATE.store(RESUMING, SeqCst);
            wait_until(|state| state == RUNNING);
        }
        done.store(true, SeqCst);
        worker.join().unwrap();
    }

    #[test]
    fn try_publish_succeeds_while_another_publisher_is_suspended() {
        isolated(|| {
            for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
                let broker = Broker::new();
                let config = TopicConfig::new().capacity(4).retention(retention);
                let topic = broker.create_topic("t", config).unwrap();
                let publish = move || assert!(topic.try_publish(Box::new(0)).is_ok());
                // The probe laps the ring, passing any slot that the other thread has claimed.
                while_suspended(publish.clone(), || (0..20).for_each(|_| publish()));
            }
        });
    }

    #[test]
    fn try_publish_returns_while_a_waiting_publisher_is_suspended() {
        isolated(|| {
            let broker = Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park));
            let topic = broker
                .create_topic("t", TopicConfig::new().capacity(1))
                .unwrap();
            topic.group("idle", GroupConfig::earliest()).unwrap();
            topic.publish(0).unwrap();
            let other = topic.clone();
            while_suspended(
                move || assert!(other.publish_timeout(1, Duration::from_nanos(1)).is_err()),
                || {
                    assert!(matches!(
                        topic.try_publish(2),
                        Err(PublishError {
                            kind: Full { .. },
                            ..
                        })
                    ))
                },
            );
        });
    }

    #[test]
    fn try_publish_laps_the_ring_while_a_screen_that_polls_a_table_is_suspended() {
        isolated(|| {
            let broker = Broker::new();
            let config = TopicConfig::new().capacity(4);
            let (topic, mut producer) = broker.create_single_producer("t", config).unwrap();
            let config = TableConfig::new(3, |value: &u64| value % 3);
            let (table, mut changes) = Table::new(&topic, "table", config).unwrap();

            let mut values = 0..;
            let publish_laps = || {
                for value in values.by_ref().take(12) {
                    // The ring has room again once the handler's thread has run.
                    wait_until(|_| topic.stats().partitions[0].backlog == 0);
                    producer.try_publish(value).unwrap();
                    wait_until(|_| table.get(&(value % 3)) == Some(value));
                }
            };
            while_suspended(move || changes.try_iter().for_each(drop), publish_laps);
        });
    }

    #[test]
    fn try_publish_succeeds_while_a_consumer_is_suspended_on_its_way_to_sleep() {
        fn sleeper(topic: &Topic<u64>) -> impl FnMut() + Send + use<> {
            let group = topic.group("g", GroupConfig::earliest()).unwrap();
            // A new consumer registers its waker, arms it and deregisters it.
            move || {
                let member = MemberConfig::new("m").wait_strategy(WaitStrategy::Park);
                let mut consumer = group.consumer(member).unwrap();
                for _ in 0..4 {
                    if let Ok(batch) = consumer.recv_timeout(64, Duration::ZERO) {
                        batch.ack().unwrap();
                    }
                }
            }
        }
        isolated(|| {
            let (broker, config) = (Broker::new(), TopicConfig::new().capacity(16));
            let topic = broker.create_topic("multi", config.clone()).unwrap();
            while_suspended(sleeper(&topic), || assert!(topic.try_publish(1).is_ok()));
            let (topic, mut producer) = broker.create_single_producer("single", config).unwrap();
            while_suspended(sleeper(&topic), || assert!(producer.try_publish(1).is_ok()));
        });
    }
}

mod seccomp {
    use libc::{SECCOMP_RET_ALLOW, SECCOMP_RET_KILL_PROCESS};
    use ringlog::config::WaitStrategy::{BusySpin, Park};

    use super::*;

    /// Makes the kernel kill the process if this thread, or one that it starts, calls `membarrier`.
    fn forbid_membarrier() {
        install_filter(
            libc::SYS_membarrier,
            SECCOMP_RET_KILL_PROCESS,
            SECCOMP_RET_ALLOW,
        );
    }

    /// Makes the kernel kill the process if this thread makes a system call. Reading the clock is
    /// allowed, because it is a system call on machines without a vDSO clock.
    pub(super) fn forbid_system_calls() {
        install_filter(
            libc::SYS_clock_gettime,
            SECCOMP_RET_ALLOW,
            SECCOMP_RET_KILL_PROCESS,
        );
    }

    /// Applies `action` to one system call of this thread, and `otherwise` to all others.
    fn install_filter(call: libc::c_long, action: u32, otherwise: u32) {
        use libc::{BPF_ABS, BPF_JEQ, BPF_JMP, BPF_LD, BPF_RET, BPF_W, c_ulong};

        let step = |code: u32, k, jf| libc::sock_filter {
            code: code as u16,
            jt: 0,
            jf,
            k,
        };
        let mut filter = [
            step(BPF_LD | BPF_W | BPF_ABS, 0, 0),
            step(BPF_JMP | BPF_JEQ, call as u32, 1),
            step(BPF_RET, action, 0),
            step(BPF_RET, otherwise, 0),
        ];
        let program = libc::sock_fprog {
            len: filter.len() as u16,
            filter: filter.as_mut_ptr(),
        };
        let (off, on, mode): (c_ulong, c_ulong, c_ulong) = (0, 1, libc::SECCOMP_MODE_FILTER.into());
        // SAFETY: The arguments are those that `setrlimit` and `prctl` document.
        unsafe {
            libc::setrlimit(
                libc::RLIMIT_CORE,
                &libc::rlimit {
                    rlim_cur: 0,
                    rlim_max: 0,
                },
            );
            assert_eq!(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, on, off, off, off), 0);
            assert_eq!(
                libc::prctl(libc::PR_SET_SECCOMP, mode, &raw const program),
                0
            );
        }
    }

    #[test]
    fn default_topics_and_those_without_membarrier_never_call_it() {
        isolated(|| {
            forbid_membarrier();
            let broker = Broker::with_config(BrokerConfig::new().wait_strategy(Park));
            let config = TopicConfig::new()
                .capacity(4)
                .block_when_full(Duration::MAX);
            let multi = broker.create_topic("multi", config.clone()).unwrap();
            let (single, mut producer) = broker
                .create_single_producer("single", config.without_membarrier())
                .unwrap();
            for topic in [&multi, &single] {
                let group = topic.group("g", GroupConfig::earliest()).unwrap();
                assert!(
                    group
                        .consumer("pull")
                        .unwrap()
                        .recv_timeout(1, Duration::ZERO)
                        .is_err()
                );
                group.subscribe("push", |_| Ok(())).unwrap();
                group.seek_all(StartAt::Earliest).unwrap();
            }
            for value in 0..100 {
                multi.publish(value).unwrap();
                producer.publish(value).unwrap();
            }
            assert!(broker.close_timeout(Duration::MAX).is_drained());
        });
    }

    // This also shows that the filter works.
    #[test]
    fn single_producer_topic_registers_membarrier_when_it_is_created() {
        let output = run_in_child(|| {
            forbid_membarrier();
            let broker = Broker::new();
            let created = broker.create_single_producer("t", TopicConfig::<u8>::new());
            std::mem::forget((broker, created));
        });
        assert_eq!(output.status.signal(), Some(libc::SIGSYS), "{output:?}");
    }

    #[test]
    fn single_producer_never_calls_membarrier_to_publish() {
        isolated(|| {
            let broker = Broker::new();
            let config = TopicConfig::new()
                .capacity(4)
                .block_when_full(Duration::MAX);
            let (topic, mut producer) = broker.create_single_producer("t", config).unwrap();
            topic.subscribe(|_| Ok(())).unwrap();
            let publisher = thread::spawn(move || {
                forbid_membarrier();
                (0..100).for_each(|value| assert!(producer.publish(value).is_ok()));

                // Dropping the producer ends the topic, which may call `membarrier`.
                producer
            });
            publisher.join().unwrap();
        });
    }

    enum Publisher {
        Topic,
        Producer,
    }

    enum Member {
        Pull,
        Push,
    }

    /// Sends records from one thread to another, and forbids system calls on both after a warm-up.
    /// Every round makes the publisher wait for a full ring and the member for an empty one. If
    /// `RINGLOG_STRESS` is set, the rounds continue for two seconds.
    ///
    /// A thread cannot exit without a system call, so both spin until the process exits.
    fn exchange_without_system_calls(strategy: WaitStrategy, publisher: Publisher, member: Member) {
        const CAPACITY: usize = 256;
        const ROUNDS: usize = 4;
        /// Long enough for any strategy other than `BusySpin` to yield or park.
        const WAIT: Duration = Duration::from_millis(2);
        const WATCHDOG: Duration = Duration::from_secs(60);
        static IS_WARM: AtomicBool = AtomicBool::new(false);
        static IS_MEMBER_STALLED: AtomicBool = AtomicBool::new(false);
        static IS_DONE: AtomicBool = AtomicBool::new(false);
        static RECEIVED: AtomicUsize = AtomicUsize::new(0);

        fn spin_until(condition: impl Fn() -> bool) {
            while !condition() {
                hint::spin_loop();
            }
        }

        let broker = Broker::with_config(BrokerConfig::new().wait_strategy(strategy));
        let config = TopicConfig::new()
            .capacity(CAPACITY)
            .block_when_full(WATCHDOG);
        let (topic, mut producer) = match publisher {
            Publisher::Topic => (broker.create_topic("t", config).unwrap(), None),
            Publisher::Producer => {
                let (topic, producer) = broker.create_single_producer("t", config).unwrap();
                (topic, Some(producer))
            }
        };

        let mut is_filtered = false;
        let mut receive = move |value: usize| {
            if !is_filtered && IS_WARM.load(SeqCst) {
                forbid_system_calls();
                is_filtered = true;
            }
            spin_until(|| !IS_MEMBER_STALLED.load(SeqCst));
            assert_eq!(value, RECEIVED.fetch_add(1, SeqCst));
        };
        let group = topic.group("g", GroupConfig::earliest()).unwrap();
        match member {
            Member::Pull => {
                let mut consumer = group.consumer("m").unwrap();
                thread::spawn(move || {
                    while let Ok(batch) = consumer.recv(16) {
                        batch.iter().for_each(|record| receive(*record));
                        batch.ack().unwrap();
                    }
                });
            }
            Member::Push => {
                let subscription = group.subscribe("m", move |record| {
                    receive(*record);
                    Ok(())
                });
                subscription.unwrap();
            }
        }

        let mut publish = move |value, timeout| match &mut producer {
            Some(producer) => producer.publish_timeout(value, timeout).is_ok(),
            None => topic.publish_timeout(value, timeout).is_ok(),
        };
        let mut sent = 0;
        let mut round = move || {
            IS_MEMBER_STALLED.store(true, SeqCst);
            while publish(sent, WAIT) {
                sent += 1;
            }
            IS_MEMBER_STALLED.store(false, SeqCst);
            (sent..sent + 2 * CAPACITY).for_each(|value| assert!(publish(value, WATCHDOG)));
            sent += 2 * CAPACITY;
            spin_until(|| RECEIVED.load(SeqCst) == sent);
            let idle = Instant::now();
            spin_until(|| idle.elapsed() >= WAIT);
        };
        let duration = Duration::from_secs(env::var_os("RINGLOG_STRESS").map_or(0, |_| 2));
        thread::spawn(move || {
            (0..ROUNDS).for_each(|_| round());
            IS_WARM.store(true, SeqCst);
            forbid_system_calls();
            let start = Instant::now();
            (0..ROUNDS).for_each(|_| round());
            while start.elapsed() < duration {
                round();
            }
            IS_DONE.store(true, SeqCst);
            spin_until(|| false);
        });
        while !IS_DONE.load(SeqCst) {
            thread::sleep(Duration::from_millis(1));
        }
        // Closing the broker would end the member's thread.
        std::mem::forget(broker);
    }

    // If one of these tests fails with SIGSYS, `strace -f` shows the system call.
    #[test]
    fn busy_spin_topic_and_consumer_make_no_system_calls() {
        isolated(|| exchange_without_system_calls(BusySpin, Publisher::Topic, Member::Pull));
    }

    #[test]
    fn busy_spin_topic_and_handler_make_no_system_calls() {
        isolated(|| exchange_without_system_calls(BusySpin, Publisher::Topic, Member::Push));
    }

    #[test]
    fn busy_spin_producer_and_consumer_make_no_system_calls() {
        isolated(|| exchange_without_system_calls(BusySpin, Publisher::Producer, Member::Pull));
    }

    #[test]
    fn busy_spin_producer_and_handler_make_no_system_calls() {
        isolated(|| exchange_without_system_calls(BusySpin, Publisher::Producer, Member::Push));
    }

    // This shows that the filter works.
    #[test]
    fn parking_is_detected_as_a_system_call() {
        let exchange = || exchange_without_system_calls(Park, Publisher::Topic, Member::Pull);
        let output = run_in_child(exchange);
        assert_eq!(output.status.signal(), Some(libc::SIGSYS), "{output:?}");
    }
}

mod idle {
    use super::*;

    /// A clock and an offset store that count the calls that they receive.
    #[derive(Clone, Default)]
    struct Counting {
        clock: ManualClock,
        calls: Arc<AtomicUsize>,
    }

    impl Counting {
        fn count<R>(&self, result: R) -> R {
            self.calls.fetch_add(1, SeqCst);
            result
        }
    }

    impl Clock for Counting {
        fn now(&self) -> Timestamp {
            self.count(self.clock.now())
        }

        fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
            self.count(self.clock.wake_at(deadline, waker))
        }

        // Every thread calls this before it sleeps, so this counts wake-ups.
        fn simulate_wait(&self, _: Timestamp, _: &mut u32) -> bool {
            self.count(false)
        }
    }

    impl OffsetStore for Counting {
        fn load(&self, _: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
            self.count(Ok(None))
        }

        fn save(&self, _: &OffsetKey, _: StoredOffset) -> Result<(), StoreError> {
            self.count(Ok(()))
        }
    }

    /// Waits until all other threads are asleep, and returns the number of calls.
    fn calls_when_asleep(counting: &Counting) -> usize {
        let awake_threads = || {
            let tasks = fs::read_dir("/proc/self/task").unwrap();
            let stats = tasks.map(|task| fs::read_to_string(task.unwrap().path().join("stat")));
            stats
                .filter(|stat| !stat.as_ref().unwrap().contains(") S "))
                .count()
        };
        loop {
            // One scan can miss a thread that another one wakes, but the latter then counts a call.
            let calls = counting.calls.load(SeqCst);
            if awake_threads() == 1 && awake_threads() == 1 && counting.calls.load(SeqCst) == calls
            {
                return calls;
            }
            thread::yield_now();
        }
    }

    #[test]
    fn idle_groups_with_leases_and_a_store_read_no_clock_and_wake_no_thread() {
        isolated(|| {
            let (counting, lease) = (Counting::default(), Duration::from_secs(1));
            let config = BrokerConfig::new().clock(counting.clone());
            let broker = Broker::with_config(config.wait_strategy(WaitStrategy::Park));
            let topic = broker.create_topic("t", TopicConfig::new()).unwrap();
            topic.publish(1).unwrap();
            let config = GroupConfig::new(StartAt::Committed)
                .lease(lease)
                .offset_store(counting.clone());
            let mut consumers = Vec::new();
            for index in 0..1_000 {
                let group = topic.group(&index.to_string(), config.clone()).unwrap();
                if index < 16 {
                    group.subscribe("m", |_| Ok(())).unwrap();
                } else {
                    let mut consumer = group.consumer("m").unwrap();
                    consumer.recv(1).unwrap().ack().unwrap();
                    consumers.push(consumer);
                }
            }
            broker.drain(Duration::MAX).unwrap();

            // The timer checks the lease of each group's last delivery once.
            let busy = calls_when_asleep(&counting);
            counting.clock.advance(lease);
            let idle = calls_when_asleep(&counting);
            assert!(idle > busy);

            for _ in 0..100 {
                counting.clock.advance(100 * lease);
                assert_eq!(calls_when_asleep(&counting), idle);
            }
        });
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
    topic.publish(0_u64)?;

    let before = LIVE_BYTES.get();
    for _ in 0..SUBSCRIPTIONS {
        topic.subscribe_with_config(GroupConfig::earliest(), |_| Ok(()))?;
    }
    simulator.run_until_idle();
    let bytes = (LIVE_BYTES.get() - before) / SUBSCRIPTIONS;

    println!("{bytes} bytes for each subscription");
    assert!(bytes <= 4000, "{bytes} bytes");

    // The subscriptions must still exist, or the measurement would have missed them.
    assert_eq!(topic.group_names().len(), SUBSCRIPTIONS as usize);
    Ok(())
}
