//! A thread that is suspended at any point does not stop the others.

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

/// Creates a topic whose payloads are dropped early, and returns a function that publishes to it.
fn boxes(broker: &Broker, has_producer: bool) -> (Topic<Box<u64>>, Box<dyn FnMut() + Send>) {
    let config = TopicConfig::new().capacity(64);

    if has_producer {
        let (topic, mut producer) = broker.create_single_producer("t", config).unwrap();
        (
            topic,
            Box::new(move || _ = producer.try_publish(Box::new(0))),
        )
    } else {
        let topic = broker.create_topic("t", config).unwrap();
        (
            topic.clone(),
            Box::new(move || _ = topic.try_publish(Box::new(0))),
        )
    }
}

fn receive_all(consumer: &mut ringlog::Consumer<Box<u64>>) {
    while let Ok(batch) = consumer.try_recv(8) {
        assert!(batch.iter().all(|value| **value == 0));
        batch.ack().unwrap();
    }
}

#[test]
fn readers_go_on_while_a_publisher_is_suspended() {
    isolated(|| {
        for has_producer in [false, true] {
            for config in [
                GroupConfig::latest(),
                GroupConfig::latest().overflow(ringlog::Overflow::DropOldest(1)),
                GroupConfig::latest().overflow(ringlog::Overflow::DropOldest(20)),
            ] {
                let broker = Broker::new();
                let (topic, publish) = boxes(&broker, has_producer);
                let group = topic.group("g", config).unwrap();
                let mut consumer = group.consumer("m").unwrap();

                while_suspended(publish, || {
                    // These pass a slot that the other thread has claimed. A single producer refuses them.
                    for _ in 0..3 {
                        let _ = topic.try_publish(Box::new(0));
                    }

                    receive_all(&mut consumer);
                    let _ = (group.stats(), topic.stats());
                });
            }
        }
    });
}

#[test]
fn groups_come_seek_and_go_while_one_of_several_publishers_is_suspended() {
    isolated(|| {
        let broker = Broker::new();
        let (topic, publish) = boxes(&broker, false);

        while_suspended(publish, || {
            let group = topic.group("g", GroupConfig::latest()).unwrap();
            let mut consumer = group.consumer("m").unwrap();
            topic.try_publish(Box::new(0)).unwrap();

            group.seek(0, ringlog::StartAt::Latest).unwrap();
            receive_all(&mut consumer);
            group.delete().unwrap();
        });
    });
}

#[test]
fn publishers_and_readers_go_on_while_a_lossy_reader_is_suspended() {
    isolated(|| {
        let broker = Broker::new();
        let (topic, mut publish) = boxes(&broker, false);
        let lossy = GroupConfig::latest().overflow(ringlog::Overflow::DropOldest(2));
        let mut suspended = topic.consumer(lossy.clone()).unwrap();
        let mut other = topic.consumer(lossy).unwrap();

        let work = move || {
            (0..5).for_each(|_| publish());
            receive_all(&mut suspended);
        };
        while_suspended(work, || {
            for _ in 0..200 {
                topic.try_publish(Box::new(0)).unwrap();
            }
            receive_all(&mut other);
        });
    });
}
