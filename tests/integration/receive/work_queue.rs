//! Per-record handlers in shared or key order with a backlog.
//!
//! After one advance to the next record, the cursor keeps further ones in a cache. Anything else
//! that takes its lock, such as reading the stats, ends that. These tests therefore look at the
//! group only after several advances in a row.

use std::sync::Mutex;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, Scope};

use ringlog::config::MemberConfig;
use ringlog::executor::{Step, Task};
use ringlog::{
    Broker, DeliveryOrder, Failure, Group, GroupConfig, RetryPolicy, Topic, TopicConfig,
};

use crate::support::*;

const RECORDS: u64 = 30;

/// A handler that waits for the test in each call. Once this is dropped, its calls return at once.
struct Worker {
    results: Sender<Result<(), Failure>>,
    calls: Receiver<u64>,
}

impl Worker {
    fn join(group: &Group<u64>, name: &str) -> (Self, Task) {
        let (executor, tasks) = mpsc::channel();
        let (report, calls) = mpsc::channel();
        let (results, next_result) = mpsc::channel();

        let member = MemberConfig::new(name).executor(executor);
        let subscribed = group.subscribe(member, move |record| {
            let _ = report.send(*record);
            next_result.recv().unwrap_or(Ok(()))
        });
        subscribed.unwrap();

        (Self { results, calls }, tasks.recv().unwrap())
    }

    /// Returns two workers, which are in their calls for the records 0 and 1.
    fn start_two<'scope>(scope: &'scope Scope<'scope, '_>, group: &Group<u64>) -> [Self; 2] {
        let joined = [(0, Self::join(group, "a")), (1, Self::join(group, "b"))];

        joined.map(|(first, (worker, mut task))| {
            scope.spawn(move || while task.poll(None) == Step::Progress {});
            assert_eq!(worker.next_call(), first);
            worker
        })
    }

    fn next_call(&self) -> u64 {
        self.calls.recv_timeout(WATCHDOG).unwrap()
    }

    /// Lets the current call return, and returns the value of the next one.
    fn step(&self, result: Result<(), Failure>) -> u64 {
        self.results.send(result).unwrap();
        self.next_call()
    }
}

fn queue_with_backlog(broker: &Broker) -> (Topic<u64>, Group<u64>) {
    let topic = broker.create_topic("t", TopicConfig::new()).unwrap();
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .retry(RetryPolicy::default());
    let group = topic.group("g", config).unwrap();

    topic.publish_batch(&mut (0..RECORDS).collect()).unwrap();
    (topic, group)
}

/// Asserts that the group has acknowledged all records below `next`, except for two in flight.
#[track_caller]
fn assert_progress(group: &Group<u64>, committed: u64, next: u64) {
    let stats = group.stats();
    assert!(stats.is_consistent());
    assert_eq!(stats.counters.acked, next - 2);

    let partition = &stats.partitions[0];
    assert_eq!(partition.in_flight, 2);
    assert_eq!((partition.committed, partition.next), (committed, next));
}

#[test]
fn stage_skips_a_dead_letter_that_an_advance_in_the_cache_commits() -> TestResult {
    let broker = Broker::new();
    let (topic, group) = queue_with_backlog(&broker);
    let stage = topic.group("stage", GroupConfig::earliest().after(["g"]))?;
    let mut stage = stage.consumer("m")?;

    thread::scope(|scope| {
        let [older, newer] = Worker::start_two(scope, &group);
        assert_eq!(newer.step(Err(Failure::reject("invalid"))), 2);

        // The first advance opens the cache and commits nothing. The second commits three records.
        assert_eq!(newer.step(Ok(())), 3);
        assert_eq!(older.step(Ok(())), 4);

        assert_eq!(consume(&mut stage), [0, 2]);
    });
    Ok(())
}

#[test]
fn call_that_hangs_holds_back_only_its_record_and_the_stats_stay_exact() {
    let broker = Broker::new();
    let (topic, group) = queue_with_backlog(&broker);
    let backlog = || topic.stats().partitions[0].backlog;

    thread::scope(|scope| {
        let [hanging, other] = Worker::start_two(scope, &group);

        for value in 2..=20 {
            assert_eq!(other.step(Ok(())), value);

            if value % 4 == 0 {
                assert_eq!(backlog(), RECORDS);
                assert_progress(&group, 0, value + 1);
            }
        }

        // The end of the call commits everything below the other worker's record.
        assert_eq!(other.step(Ok(())), 21);
        assert_eq!(hanging.step(Ok(())), 22);
        assert_eq!(backlog(), RECORDS - 21);
        assert_progress(&group, 21, 23);
    });

    assert_eq!(group.stats().counters.acked, RECORDS);
}

#[test]
fn call_that_hangs_in_key_order_holds_back_only_its_key() -> TestResult {
    let broker = Broker::new();
    let config = TopicConfig::<u64>::new().key_with(|value| value % 10);
    let topic = broker.create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Key))?;
    topic.publish_batch(&mut (0..RECORDS).collect())?;

    thread::scope(|scope| {
        let [hanging, other] = Worker::start_two(scope, &group);

        for value in (2..RECORDS).filter(|value| value % 10 != 0) {
            assert_eq!(other.step(Ok(())), value);
        }

        assert_eq!(hanging.step(Ok(())), 10);
        assert_eq!(hanging.step(Ok(())), 20);
    });

    broker.close()?;
    Ok(())
}

#[test]
fn threads_handle_each_key_in_order_and_one_record_at_a_time() -> TestResult {
    for keys in [2, 16, 10_000] {
        let broker = threaded_broker();
        let config = TopicConfig::<usize>::new().key_with(|key| *key as u64);
        let topic = broker.create_topic("t", config.block_when_full(WATCHDOG))?;
        let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Key))?;

        let mut published = vec![Vec::new(); keys];
        let handled = Vec::from_iter((0..keys).map(|_| Mutex::new(Vec::new())));
        let handle = |record: ringlog::Record<'_, usize>| {
            let Ok(mut offsets) = handled[*record].try_lock() else {
                return Err(Failure::reject("the key is already in flight"));
            };

            // This makes the calls overlap even on one core.
            if record.offset().is_multiple_of(256) {
                thread::yield_now();
            }
            offsets.push(record.offset());
            Ok(())
        };

        thread::scope(|scope| {
            for name in ["a", "b", "c"] {
                let consumer = group.consumer(name).unwrap();
                scope.spawn(move || consumer.for_each(handle).unwrap());
            }

            let mut rng = fastrand::Rng::with_seed(1);
            for _ in 0..shortened(200_000) {
                let key = rng.usize(0..keys);
                published[key].push(topic.publish(key).unwrap().offset);
            }
            topic.finish();
        });
        broker.close()?;

        for (handled, published) in handled.into_iter().zip(published) {
            assert_eq!(handled.into_inner().unwrap(), published, "{keys} keys");
        }
    }
    Ok(())
}
