//! The table of latest values. `tests/process/table.rs` has the tests that suspend its readers.

use std::collections::BTreeMap;
use std::hash::{Hash, Hasher};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use ringlog::config::{RetentionPolicy, WaitStrategy};
use ringlog::executor::Pool;
use ringlog::table::{Changes, Table, TableConfig};
use ringlog::testing::Simulator;
use ringlog::{Error, Failure, GroupConfig, RecvError, StartAt, Topic, TopicConfig};

#[cfg(feature = "local")]
use crate::support::local_backends::Backend;
use crate::support::{
    CAPACITIES, CloseResultExt, CountingWaker, TestResult, invalid_field, problems, secs,
    threaded_broker, wait_until,
};

/// A key and its value.
type Pair = (u64, u64);

fn by_key(max_keys: usize) -> TableConfig<u64, Pair> {
    TableConfig::new(max_keys, |pair: &Pair| pair.0)
}

fn keyed(capacity: u64, partitions: u32) -> TopicConfig<Pair> {
    let config = TopicConfig::<Pair>::new().capacity(capacity as usize);
    config.partitions(partitions).key(|pair| &pair.0)
}

/// Returns a simulator and a topic with one partition.
fn simulated() -> (Simulator, Topic<Pair>) {
    let simulator = Simulator::new(0);
    let topic = simulator
        .broker()
        .create_topic("t", keyed(100, 1).retention(RetentionPolicy::Recent))
        .unwrap();

    (simulator, topic)
}

fn contents(table: &Table<u64, Pair>) -> Vec<Pair> {
    let sorted = BTreeMap::from_iter(table.iter());
    assert_eq!(sorted.len(), table.len());

    sorted.into_values().collect()
}

fn received(changes: &mut Changes<u64, Pair>) -> Vec<Pair> {
    changes.try_iter().map(|(_, pair)| pair).collect()
}

#[test]
fn table_keeps_the_last_value_of_each_key() -> TestResult {
    for capacity in CAPACITIES {
        for partitions in [1, 3] {
            let simulator = Simulator::new(capacity);
            let config = keyed(capacity, partitions);
            let topic = simulator.broker().create_topic("t", config)?;
            let (table, mut changes) = Table::new(&topic, "table", by_key(5))?;
            assert!(table.is_empty());

            // The handler runs only while a publish waits for it.
            for value in 0..100 {
                topic.publish((value % 5, value))?;
            }
            simulator.run_until_idle();

            let expected = [(0, 95), (1, 96), (2, 97), (3, 98), (4, 99)];
            assert_eq!(contents(&table), expected);
            assert_eq!((table.get(&2), table.get(&5)), (Some((2, 97)), None));
            assert_eq!(table.skipped(), 0);

            let mut changed = received(&mut changes);
            changed.sort();
            assert_eq!(changed, expected);
        }
    }
    Ok(())
}

#[test]
fn receiver_gets_a_key_once_until_it_changes_again() -> TestResult {
    let (simulator, topic) = simulated();
    let (_table, mut changes) = Table::new(&topic, "table", by_key(10))?;

    for pair in [(7, 1), (3, 2), (7, 3)] {
        topic.publish(pair)?;
        simulator.run_until_idle();
    }
    assert_eq!(received(&mut changes), [(7, 3), (3, 2)]);
    assert_eq!(changes.try_recv(), Err(RecvError::Empty));

    topic.publish((3, 4))?;
    assert_eq!(changes.recv()?, (3, (3, 4)));
    assert_eq!(changes.recv_timeout(secs(1)), Err(RecvError::TimedOut));
    Ok(())
}

#[test]
fn try_iter_ends_although_keys_keep_changing() -> TestResult {
    let (simulator, topic) = simulated();
    let (_table, mut changes) = Table::new(&topic, "table", by_key(10))?;
    topic.publish_batch(&mut vec![(0, 0), (1, 0)])?;
    simulator.run_until_idle();

    let mut keys = Vec::new();
    for (key, _) in changes.try_iter().take(10) {
        keys.push(key);
        topic.publish((key, 1))?;
        simulator.run_until_idle();
    }

    assert_eq!(keys, [0, 1]);
    assert_eq!(received(&mut changes), [(0, 1), (1, 1)]);
    Ok(())
}

#[test]
fn full_table_skips_and_counts_the_records_of_other_keys() -> TestResult {
    for capacity in CAPACITIES {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", keyed(capacity, 1))?;
        let (table, mut changes) = Table::new(&topic, "table", by_key(2))?;

        topic.publish_batch(&mut vec![(0, 0), (1, 1), (2, 2), (0, 3), (2, 4), (3, 5)])?;
        simulator.run_until_idle();

        assert_eq!(contents(&table), [(0, 3), (1, 1)]);
        assert_eq!(received(&mut changes), [(0, 3), (1, 1)]);
        assert_eq!(table.skipped(), 3);
    }
    Ok(())
}

/// Returns a topic of plain numbers on each backend that these tests are built with.
fn on_each_backend(config: fn() -> TopicConfig<u64>) -> Vec<(Simulator, Topic<u64>)> {
    let with_topic = |simulator: Simulator, config| {
        let topic = simulator.broker().create_topic("t", config).unwrap();
        (simulator, topic)
    };

    vec![
        with_topic(Simulator::new(1), config()),
        #[cfg(feature = "local")]
        with_topic(Backend::Disk.simulator(), config().durable()),
    ]
}

#[test]
fn record_that_a_full_table_has_rejected_fails_the_close() -> TestResult {
    for is_dropped_first in [false, true] {
        for (simulator, topic) in on_each_backend(TopicConfig::new) {
            let (table, _) = Table::new(&topic, "table", TableConfig::new(2, |n: &u64| *n))?;
            topic.publish_batch(&mut vec![1, 2, 3, 1])?;
            simulator.broker().drain(secs(1))?;

            if is_dropped_first {
                drop(table);
            }
            assert_eq!(
                problems(simulator.broker().close()),
                "t/table has 1 dead letter, and last failed at offset 2 of partition 0: \
                 \"the table is full; pass a `max_keys` above 2 to `TableConfig::new`\""
            );
        }
    }
    Ok(())
}

#[test]
fn table_is_refused_on_a_topic_with_several_partitions_and_no_key() {
    for (_simulator, topic) in on_each_backend(|| TopicConfig::new().partitions(2)) {
        let refused = Table::new(&topic, "table", TableConfig::new(2, |n: &u64| *n));

        let message = refused.unwrap_err().to_string();
        assert!(message.contains("`TopicConfig::key`"), "{message}");
        assert!(topic.group_names().is_empty());
    }
}

#[test]
fn update_of_a_key_from_a_second_partition_is_rejected_and_fails_the_close() -> TestResult {
    let config = || TopicConfig::new().partitions(2).key_with(|n: &u64| *n);

    for (simulator, topic) in on_each_backend(config) {
        let (table, _) = Table::new(&topic, "table", TableConfig::new(2, |n: &u64| n % 10))?;

        for (partition, value) in [(0, 7), (1, 17)] {
            topic.publish_to(partition, value)?;
            simulator.broker().drain(secs(1))?;
        }
        assert_eq!((table.get(&7), table.skipped()), (Some(7), 1));

        let problems = problems(simulator.broker().close());
        assert!(problems.contains("also in partition 0"), "{problems}");
    }
    Ok(())
}

#[test]
fn bad_settings_are_rejected_and_leave_no_group() -> TestResult {
    let (_simulator, topic) = simulated();
    let rejected = |name, config| invalid_field(Table::new(&topic, name, config));

    assert_eq!(rejected("table", by_key(0)), "max_keys");
    assert_eq!(rejected("table", by_key(1).after(["missing"])), "after");

    let spinning_on_pool = by_key(1).executor(Pool::new(1)?);
    let spinning_on_pool = spinning_on_pool.wait_strategy(WaitStrategy::Yield);
    assert_eq!(rejected("table", spinning_on_pool), "wait_strategy");
    assert_eq!(topic.group_names(), [""; 0]);

    let _first = Table::new(&topic, "table", by_key(1))?;
    assert_eq!(rejected("table", by_key(1)), "table name");
    assert_eq!(topic.group_names(), ["table"]);
    Ok(())
}

#[test]
fn table_catches_up_when_every_partition_has() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", keyed(100, 3))?;
    topic.publish_to(0, (0, 0))?;
    topic.publish_to(2, (2, 0))?;

    let (table, _) = Table::new(&topic, "table", by_key(10))?;
    let waker = Arc::new(CountingWaker::default());
    let task = Waker::from(waker.clone());
    let mut context = Context::from_waker(&task);
    let mut loaded = pin!(table.wait_until_loaded_async());

    while table.len() < 2 {
        assert!(loaded.as_mut().poll(&mut context).is_pending());
        waker.take();
        assert!(simulator.step());
    }

    assert!(waker.take());
    assert!(matches!(loaded.poll(&mut context), Poll::Ready(Ok(()))));
    Ok(())
}

#[test]
fn table_that_starts_at_the_end_has_caught_up() -> TestResult {
    let (simulator, topic) = simulated();
    topic.publish((0, 0))?;

    let (table, _) = Table::new(&topic, "table", by_key(10).start(StartAt::Latest))?;
    table.wait_until_loaded(Duration::ZERO)?;

    topic.publish((1, 1))?;
    simulator.run_until_idle();
    assert_eq!(contents(&table), [(1, 1)]);
    Ok(())
}

#[test]
fn table_catches_up_with_a_topic_whose_records_have_expired() -> TestResult {
    let simulator = Simulator::new(0);
    let config = keyed(100, 1).max_age(secs(1));
    let topic = simulator.broker().create_topic("t", config)?;
    topic.publish((0, 0))?;
    simulator.advance(secs(2));

    let (table, _) = Table::new(&topic, "table", by_key(10))?;
    table.wait_until_loaded(secs(1))?;

    assert!(table.is_empty());
    Ok(())
}

#[test]
fn wait_fails_if_the_table_does_not_catch_up() -> TestResult {
    let (_simulator, topic) = simulated();
    topic.publish((0, 0))?;
    let (table, _) = Table::new(&topic, "table", by_key(10))?;
    let group = topic.find_group("table")?;

    group.pause();
    let result = table.wait_until_loaded(secs(1));
    assert!(matches!(result, Err(Error::TimedOut)), "{result:?}");

    group.delete()?;
    let result = table.wait_until_loaded(secs(1));
    assert!(matches!(result, Err(Error::Closed)), "{result:?}");
    Ok(())
}

#[test]
fn table_takes_only_what_its_upstream_group_has_processed() -> TestResult {
    let (simulator, topic) = simulated();
    let mut risk = topic
        .group("risk", GroupConfig::earliest())?
        .consumer("m")?;
    topic.publish_batch(&mut vec![(0, 1), (0, 2)])?;
    let (table, _) = Table::new(&topic, "table", by_key(10).after(["risk"]))?;

    simulator.run_until_idle();
    assert!(table.is_empty());

    risk.recv(1)?.ack()?;
    risk.recv(1)?.nack(Failure::reject("too large"))?;
    simulator.run_until_idle();
    assert_eq!(contents(&table), [(0, 1)]);

    // The handler never sees the last record, which is withheld.
    table.wait_until_loaded(Duration::ZERO)
}

#[test]
fn table_is_loaded_when_its_last_record_expires_before_it_is_read() -> TestResult {
    let simulator = Simulator::new(0);
    let config = keyed(100, 1).max_age(secs(1));
    let topic = simulator.broker().create_topic("t", config)?;
    topic.publish((0, 0))?;

    let (table, _) = Table::new(&topic, "table", by_key(10))?;
    topic.find_group("table")?.pause();

    table.wait_until_loaded(secs(60))?;
    assert!(table.is_empty());
    Ok(())
}

#[test]
fn wait_returns_the_halt_of_an_upstream_group() -> TestResult {
    let (_simulator, topic) = simulated();
    let risk = topic.group("risk", GroupConfig::stage())?;
    topic.publish((0, 1))?;

    let (table, _) = Table::new(&topic, "table", by_key(10).after(["risk"]))?;
    risk.subscribe("m", |_| Err("no limits are known".into()))?;

    let result = table.wait_until_loaded(secs(60));
    assert!(matches!(result, Err(Error::Halted(_))), "{result:?}");
    Ok(())
}

#[cfg(feature = "local")]
#[test]
fn table_rebuilds_its_state_from_a_durable_topic() -> TestResult {
    use ringlog::config::BrokerConfig;
    use ringlog::testing::SimulatedDisk;

    let disk = SimulatedDisk::new(0);
    let open = || -> Result<_, Error> {
        let simulator = Simulator::open(0, disk.storage(), BrokerConfig::new())?;
        let config = keyed(4, 2).durable();
        let topic = simulator.broker().create_topic("t", config)?;
        let (table, _) = Table::new(&topic, "table", by_key(10))?;

        Ok((simulator, topic, table))
    };
    let expected = [(0, 1000), (1, 97), (2, 98), (3, 99)];

    {
        let (simulator, topic, table) = open()?;
        topic.publish((0, 1000))?;
        for value in 0..100 {
            topic.publish((1 + (value + 2) % 3, value))?;
        }
        assert!(simulator.broker().close().report().is_drained());
        assert_eq!(contents(&table), expected);
    }

    let (_simulator, _topic, table) = open()?;
    assert!(table.is_empty());
    table.wait_until_loaded(secs(60))?;
    assert_eq!(contents(&table), expected);
    Ok(())
}

#[test]
fn close_delivers_the_last_changes_and_ends_the_receiver() -> TestResult {
    let (simulator, topic) = simulated();
    let (table, mut changes) = Table::new(&topic, "table", by_key(10))?;
    topic.publish_batch(&mut vec![(0, 1), (0, 2)])?;

    assert!(simulator.broker().close().report().is_drained());

    assert_eq!(changes.try_recv()?, (0, (0, 2)));
    assert_eq!(changes.try_recv(), Err(RecvError::Closed));
    assert_eq!(contents(&table), [(0, 2)]);
    Ok(())
}

#[test]
fn dropping_the_table_frees_the_publishers_and_ends_the_receiver() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", keyed(1, 1))?;
    let (table, mut changes) = Table::new(&topic, "table", by_key(10))?;
    topic.publish((0, 1))?;
    topic.publish((0, 2))?;
    assert!(topic.try_publish((0, 3)).is_err());

    drop(table);

    topic.try_publish((0, 3))?;
    assert_eq!(topic.group_names(), [""; 0]);
    assert_eq!(changes.recv()?, (0, (0, 1)));
    assert_eq!(changes.recv(), Err(RecvError::Closed));
    Ok(())
}

#[test]
fn task_is_woken_by_a_change_and_by_the_close() -> TestResult {
    let (simulator, topic) = simulated();
    let (_table, mut changes) = Table::new(&topic, "table", by_key(10))?;
    let waker = Arc::new(CountingWaker::default());
    let task = Waker::from(waker.clone());

    // Each poll drops its future, which must lose nothing.
    let mut poll = || pin!(changes.recv_async()).poll(&mut Context::from_waker(&task));

    assert!(poll().is_pending());
    topic.publish((0, 1))?;
    simulator.run_until_idle();
    assert!(waker.take());
    assert_eq!(poll(), Poll::Ready(Ok((0, (0, 1)))));

    assert!(poll().is_pending());
    simulator.broker().close()?;
    assert!(waker.take());
    assert_eq!(poll(), Poll::Ready(Err(RecvError::Closed)));
    Ok(())
}

/// Where the user's code panics for a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    KeyFunction,
    KeyHash,
    KeyClone,
    ValueClone,
}

#[derive(Debug)]
struct FaultyKey(u64, Fault);

impl PartialEq for FaultyKey {
    fn eq(&self, other: &Self) -> bool {
        self.0 == other.0
    }
}

impl Eq for FaultyKey {}

impl Hash for FaultyKey {
    fn hash<H: Hasher>(&self, hasher: &mut H) {
        assert!(self.1 != Fault::KeyHash, "injected");
        self.0.hash(hasher);
    }
}

impl Clone for FaultyKey {
    fn clone(&self) -> Self {
        assert!(self.1 != Fault::KeyClone, "injected");
        Self(self.0, self.1)
    }
}

#[derive(Debug)]
struct FaultyValue(Pair, Fault);

impl Clone for FaultyValue {
    fn clone(&self) -> Self {
        assert!(self.1 != Fault::ValueClone, "injected");
        Self(self.0, self.1)
    }
}

#[test]
fn panic_in_the_handler_skips_only_its_record() -> TestResult {
    // The key 0 is in the table when the faulty record arrives, and the key 1 is new.
    for (key, fault) in [
        (0, Fault::KeyFunction),
        (0, Fault::KeyHash),
        (0, Fault::ValueClone),
        (1, Fault::KeyClone),
        (1, Fault::ValueClone),
    ] {
        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
        let config = TableConfig::new(2, |value: &FaultyValue| {
            assert!(value.1 != Fault::KeyFunction, "injected");
            FaultyKey(value.0.0, value.1)
        });
        let (table, mut changes) = Table::new(&topic, "table", config)?;

        topic.publish(FaultyValue((0, 1), Fault::None))?;
        topic.publish(FaultyValue((key, 2), fault))?;
        topic.publish(FaultyValue((2, 3), Fault::None))?;
        simulator.run_until_idle();

        let changed = Vec::from_iter(changes.try_iter().map(|(_, value)| value.0));
        assert_eq!(changed, [(0, 1), (2, 3)], "{fault:?}");
        assert_eq!((table.len(), table.skipped()), (2, 1), "{fault:?}");

        let group = topic.find_group("table")?;
        let dead_letters = group.dead_letters(None, 10)?;
        assert_eq!((dead_letters.len(), group.stats().counters.acked), (1, 2));
        assert!(format!("{:?}", dead_letters[0]).contains("injected"));
    }
    Ok(())
}

#[test]
fn panic_in_a_receive_does_not_hide_the_next_change() -> TestResult {
    struct Value(Arc<AtomicBool>);

    impl Clone for Value {
        fn clone(&self) -> Self {
            assert!(!self.0.swap(false, Relaxed), "injected");
            Self(self.0.clone())
        }
    }

    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let (_table, mut changes) = Table::new(&topic, "table", TableConfig::new(1, |_: &Value| 7))?;
    let panics = Arc::new(AtomicBool::new(false));
    topic.publish(Value(panics.clone()))?;
    simulator.run_until_idle();

    panics.store(true, Relaxed);
    assert!(catch_unwind(AssertUnwindSafe(|| changes.try_recv())).is_err());
    assert_eq!(changes.try_iter().count(), 0);

    topic.publish(Value(panics.clone()))?;
    simulator.run_until_idle();
    assert_eq!(Vec::from_iter(changes.try_iter().map(|(key, _)| key)), [7]);
    Ok(())
}

#[test]
fn stored_values_are_dropped_although_their_destructors_panic() -> TestResult {
    /// Counts the clones that have been dropped.
    struct Value {
        is_clone: bool,
        drops: Arc<AtomicUsize>,
    }

    impl Clone for Value {
        fn clone(&self) -> Self {
            Self {
                is_clone: true,
                drops: self.drops.clone(),
            }
        }
    }

    impl Drop for Value {
        fn drop(&mut self) {
            if self.is_clone {
                self.drops.fetch_add(1, Relaxed);
                panic!("injected");
            }
        }
    }

    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", TopicConfig::new())?;
    let (table, _) = Table::new(&topic, "table", TableConfig::new(1, |_: &Value| 0))?;
    let drops = Arc::new(AtomicUsize::new(0));
    for _ in 0..3 {
        topic.publish(Value {
            is_clone: false,
            drops: drops.clone(),
        })?;
        simulator.run_until_idle();
    }

    // This is what any other user of the collector does.
    wait_until(|| {
        crossbeam_epoch::pin().flush();
        drops.load(Relaxed) == 2
    });

    let _ = simulator.broker().close();
    assert_eq!(table.skipped(), 0);
    drop(table);
    assert_eq!(drops.load(Relaxed), 3);
    Ok(())
}

mod threads {
    use std::thread;

    use super::*;
    use crate::support::fixtures::with_watchdog;
    use crate::support::{WATCHDOG, shortened};

    const PUBLISHERS: u64 = 2;
    const KEYS: u64 = 6;

    /// A key and its version, which is on the heap so that a sanitizer notices a late read.
    type Update = (u64, Box<u64>);

    /// The last version that a reader has seen of each key.
    #[derive(Default)]
    struct Versions([u64; KEYS as usize]);

    impl Versions {
        fn see(&mut self, (key, update): (u64, Update)) {
            assert_eq!(key, update.0);

            let last = &mut self.0[key as usize];
            assert!(*update.1 >= *last, "{update:?} has followed version {last}");
            *last = *update.1;
        }
    }

    type Receive = fn(&mut Changes<u64, Update>) -> Result<(u64, Update), RecvError>;

    /// Each key belongs to one publisher. One thread receives the changes, and another iterates.
    fn publish_against_readers(capacity: u64, partitions: u32, receive: Receive) -> TestResult {
        let last_version = shortened(2_000);
        let broker = threaded_broker();
        let config = TopicConfig::<Update>::new().capacity(capacity as usize);
        let config = config.partitions(partitions).key(|update| &update.0);
        let topic = broker.create_topic("t", config.block_when_full(WATCHDOG))?;

        let config = TableConfig::new(KEYS as usize, |update: &Update| update.0);
        let (table, mut changes) = Table::new(&topic, "table", config)?;

        let publish = |publisher| {
            for version in 1..=last_version {
                for key in (0..KEYS).filter(|key| key % PUBLISHERS == publisher) {
                    topic.publish((key, Box::new(version))).unwrap();
                }
            }
        };
        let iterate = || {
            let mut seen = Versions::default();
            wait_until(|| {
                table.iter().for_each(|entry| seen.see(entry));
                seen.0 == [last_version; KEYS as usize]
            });
        };
        let receive_all = || {
            let mut seen = Versions::default();
            loop {
                match receive(&mut changes) {
                    Ok(change) => seen.see(change),
                    Err(RecvError::Empty) => thread::yield_now(),
                    Err(error) => return (seen.0, error),
                }
            }
        };

        thread::scope(|scope| {
            let receiver = scope.spawn(receive_all);
            scope.spawn(iterate);

            thread::scope(|publishers| {
                for publisher in 0..PUBLISHERS {
                    publishers.spawn(move || publish(publisher));
                }
            });
            assert!(broker.close().report().is_drained());

            let expected = ([last_version; KEYS as usize], RecvError::Closed);
            assert_eq!(receiver.join().unwrap(), expected);
        });
        Ok(())
    }

    /// Each case has its own watchdog, because together they can take minutes under a sanitizer.
    fn stress(receive: Receive) {
        for capacity in CAPACITIES {
            for partitions in [1, 3] {
                with_watchdog(WATCHDOG, move || {
                    publish_against_readers(capacity, partitions, receive)
                });
            }
        }
    }

    #[test]
    fn polling_receiver_ends_with_the_last_values_and_never_goes_back() {
        stress(Changes::try_recv);
    }

    #[test]
    fn blocking_receiver_ends_with_the_last_values_and_never_goes_back() {
        stress(Changes::recv);
    }

    #[test]
    fn async_receiver_ends_with_the_last_values_and_never_goes_back() {
        stress(|changes| futures::executor::block_on(changes.recv_async()));
    }

    /// Unlike the tests above, this has no later change that could make up for a lost wake-up.
    #[test]
    fn each_change_wakes_a_task_with_the_handler_on_a_pool() {
        with_watchdog(WATCHDOG, || {
            let broker = threaded_broker();
            let topic = broker.create_topic("t", keyed(2, 1))?;
            let config = by_key(1).executor(Pool::new(1)?);
            let (_table, mut changes) = Table::new(&topic, "table", config)?;

            let runtime = tokio::runtime::Builder::new_multi_thread().build().unwrap();
            let task = runtime.spawn(async move {
                for value in 0..shortened(5_000) {
                    topic.publish_async((0, value)).await?;
                    while changes.recv_async().await?.1 != (0, value) {}
                }
                Ok(())
            });
            runtime.block_on(task).unwrap()
        });
    }
}
