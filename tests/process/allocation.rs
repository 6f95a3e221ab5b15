//! Which operations allocate.

use ringlog::config::RetentionPolicy;
use std::sync::Mutex;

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

    #[expect(
        clippy::manual_noop_waker,
        reason = "each waker must be a different one"
    )]
    impl Wake for NewWaker {
        fn wake(self: Arc<Self>) {}
    }

    isolated(|| {
        let (simulator, token) = (Simulator::new(0), CancellationToken::new());
        let broker = simulator.broker();
        let topic = broker
            .create_topic("t", config().capacity(1).retention(RetentionPolicy::Recent))
            .unwrap();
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
            std::future::poll_fn(move |cx| {
                cx.waker().wake_by_ref();
                polls.next().unwrap()
            })
        };
        let deliveries = stream.into_stream().map(Result::unwrap);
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
fn stages_that_change_and_take_a_buffer_allocate_nothing() {
    isolated(|| {
        let broker = Broker::new();
        let config = TopicConfig::<Mutex<Option<Vec<u64>>>>::new();
        let config = config.capacity(CAPACITY as usize).factory(Mutex::default);
        let (topic, mut feed) = broker.create_single_producer("t", config).unwrap();

        let first = topic.group("first", GroupConfig::stage()).unwrap();
        let mut changer = first.consumer("m").unwrap();
        let mut taker = topic
            .consumer(GroupConfig::stage().after(["first"]))
            .unwrap();

        let mut buffer = Some(vec![0]);
        ringlog::executor::prepare_thread();
        let before = ALLOCATIONS.get();

        for _ in 0..5 * CAPACITY {
            feed.publish(Mutex::new(buffer.take())).unwrap();

            let batch = changer.recv(1).unwrap();
            for record in &batch {
                record.try_lock().unwrap().as_mut().unwrap()[0] += 1;
            }
            assert!(taker.try_recv(1).is_err());
            batch.ack().unwrap();

            let batch = taker.recv(1).unwrap();
            for record in &batch {
                buffer = record.try_lock().unwrap().take();
            }
            batch.ack().unwrap();
        }

        assert_eq!(ALLOCATIONS.get(), before);
        assert_eq!(buffer, Some(vec![5 * CAPACITY]));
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

/// Returns the mean number of bytes that a publish allocates beside a stalled drop-oldest group,
/// whose filter accepts one record in four. The group's records then span two laps of the ring.
fn bytes_per_publish_beside_a_stalled_filter(limit: usize) -> usize {
    thread_local! {
        static BYTES: Cell<usize> = const { Cell::new(0) };
    }

    let capacity = 2 * limit;
    let simulator = Simulator::new(0);
    let config = TopicConfig::new().capacity(capacity);
    let topic = simulator.broker().create_topic("t", config).unwrap();

    let config = GroupConfig::latest()
        .overflow(ringlog::Overflow::DropOldest(limit))
        .filter(|value: &usize| value.is_multiple_of(4));
    let group = topic.group("g", config).unwrap();

    let records = 3 * capacity;
    let publish = || (0..records).for_each(|value| _ = topic.try_publish(value).unwrap());
    publish();

    BYTES.set(0);
    HOOK.set(Some(|layout| BYTES.set(BYTES.get() + layout.size())));
    publish();
    HOOK.set(None);

    assert!(group.stats().counters.dropped > 0);
    BYTES.get() / records
}

/// Each rebuild of a group's list of copies allocates the whole list, so the bytes show that work.
#[test]
fn cost_of_cloning_for_a_stalled_filter_does_not_grow_with_its_limit() {
    let [small, large] = [256, 4096].map(bytes_per_publish_beside_a_stalled_filter);

    println!("{small} and {large} bytes for each publish");
    assert!(small > 0, "publishers clone the records");
    assert!(large <= 2 * small, "{small} bytes grew to {large}");
}
