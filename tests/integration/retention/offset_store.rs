//! Offset stores that fail, block, or contain unusual offsets.

use std::sync::{Arc, Barrier, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use futures::executor::block_on;
use ringlog::config::{BrokerConfig, RetentionPolicy};
use ringlog::store::{MemoryOffsetStore, OffsetKey, OffsetStore, StoreError, StoredOffset};
use ringlog::time::ManualClock;
use ringlog::{AnyTopic, Broker, Error, Group, GroupConfig, StartAt, Topic, TopicConfig};

use crate::support::fixtures::with_watchdog;
use crate::support::*;

type Fault = Box<dyn FnOnce() -> Result<(), StoreError> + Send>;

/// A store that runs a function at the start of its next call.
#[derive(Clone, Default)]
struct FaultyStore {
    inner: MemoryOffsetStore,
    fault: Arc<Mutex<Option<Fault>>>,
}

impl FaultyStore {
    fn fail_next_call(&self) {
        *self.fault.lock().unwrap() = Some(Box::new(|| Err("disk full".into())));
    }

    /// The next call waits at the barrier twice: when it has started, and before it continues.
    fn block_next_call(&self) -> Arc<Barrier> {
        let barrier = Arc::new(Barrier::new(2));
        let own = barrier.clone();
        let block = move || {
            own.wait();
            own.wait();
            Ok(())
        };
        *self.fault.lock().unwrap() = Some(Box::new(block));
        barrier
    }

    /// Runs `call`, and returns whether it makes the store's next call on this thread.
    fn runs_on_this_thread(&self, call: impl FnOnce() -> TestResult) -> bool {
        let (sender, threads) = mpsc::channel();
        let report = move || Ok(sender.send(thread::current().id())?);
        *self.fault.lock().unwrap() = Some(Box::new(report));

        call().unwrap();
        threads.try_recv().unwrap() == thread::current().id()
    }

    fn inject(&self) -> Result<(), StoreError> {
        let fault = self.fault.lock().unwrap().take();
        fault.map_or(Ok(()), |fault| fault())
    }

    fn group(&self, topic: &Topic<u64>, name: &str) -> Result<Group<u64>, Error> {
        topic.group(
            name,
            GroupConfig::new(StartAt::Committed).offset_store(self.clone()),
        )
    }

    fn offset(&self, group: &str) -> u64 {
        self.inner.offset(&OffsetKey::new(group, "t", 0))
    }
}

impl OffsetStore for FaultyStore {
    fn load(&self, key: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
        self.inject().and_then(|()| self.inner.load(key))
    }

    fn save(&self, key: &OffsetKey, offset: StoredOffset) -> Result<(), StoreError> {
        self.inject().and_then(|()| self.inner.save(key, offset))
    }
}

// A-7, X1, X33
#[test]
fn stored_offsets_are_clamped_and_a_missing_one_means_the_earliest() -> TestResult {
    let (broker, store) = (Broker::new(), FaultyStore::default());
    let topic = broker.create_topic("t", TopicConfig::new().partitions(4).capacity(3))?;
    topic.publish_batch(&mut vec![0; 4 * 5])?;
    for (partition, offset) in [(1, 1), (2, 4), (3, u64::MAX)] {
        let stored = StoredOffset {
            epoch: topic.epoch(crate::support::at(partition, 0)),
            offset,
        };
        store
            .save(&OffsetKey::new("g", "t", partition), stored)
            .unwrap();
    }
    let group = store.group(&topic, "g")?;
    let committed = || Vec::from_iter(group.stats().partitions.iter().map(|p| p.committed));
    assert_eq!(committed(), [2, 2, 4, 5]);
    group.seek_all(StartAt::Latest)?;
    group.seek_all(StartAt::Committed)?;
    assert_eq!(committed(), [2, 2, 4, 5]);
    Ok(())
}

//
#[test]
fn store_error_is_reported_and_affects_nothing_else() -> TestResult {
    let (broker, store) = (threaded_broker(), FaultyStore::default());
    let topic = broker.create_topic("t", TopicConfig::new().capacity(2))?;
    store.fail_next_call();
    let error = store.group(&topic, "a").unwrap_err();
    assert_eq!(error.to_string(), "the offset store failed: disk full");
    // The group that was not created applies no backpressure.
    (0..3).try_for_each(|value| topic.try_publish(value).map(drop))?;

    let groups = [store.group(&topic, "a")?, store.group(&topic, "b")?];
    store.fail_next_call();
    assert!(matches!(
        groups[0].seek(0, StartAt::Committed),
        Err(Error::OffsetStore(_))
    ));
    for group in groups {
        assert_eq!(consume(&mut group.consumer("m")?), [1, 2]);
    }
    store.fail_next_call();
    assert!(matches!(
        broker.close().report().store_errors[..],
        [Error::OffsetStore(_)]
    ));
    assert_eq!((store.offset("a"), store.offset("b")), (0, 3));
    Ok(())
}

#[test]
fn dropping_the_broker_saves_offsets() -> TestResult {
    let (broker, store) = (threaded_broker(), FaultyStore::default());
    let topic = broker.create_topic("t", TopicConfig::new())?;
    store.group(&topic, "g")?.subscribe("m", |_| Ok(()))?;
    topic.publish_batch(&mut vec![0, 1, 2])?;
    drop(broker);
    assert_eq!(store.offset("g"), 3);
    Ok(())
}

// X28
#[test]
fn blocked_store_does_not_keep_close_from_returning() {
    with_watchdog(WATCHDOG, || {
        let (clock, store) = (ManualClock::new(), FaultyStore::default());
        let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
        store.group(&broker.create_topic("t", TopicConfig::new())?, "g")?;
        let barrier = store.block_next_call();
        let closer = thread::spawn(move || broker.close_timeout(Duration::ZERO).into_report());
        barrier.wait();
        clock.wait_for_sleepers(1);
        clock.advance(millis(100));
        let report = closer.join().unwrap().to_string();
        assert!(
            report.ends_with("the offset store failed: the operation timed out"),
            "{report}"
        );
        barrier.wait();
        Ok(())
    });
}

#[test]
fn store_that_closes_the_broker_does_not_wait_for_the_close_that_called_it() {
    with_watchdog(WATCHDOG, || {
        let broker = Broker::new();
        let store = FaultyStore::default();
        let topic = broker.create_topic("t", TopicConfig::new())?;
        store.group(&topic, "g")?.subscribe("m", |_| Ok(()))?;
        topic.publish(0)?;

        let own = broker.clone();
        *store.fault.lock().unwrap() = Some(Box::new(move || {
            let _ = own.close_timeout(Duration::MAX);
            Ok(())
        }));

        assert!(
            broker
                .close_timeout(Duration::MAX)
                .report()
                .store_errors
                .is_empty()
        );
        assert_eq!(store.offset("g"), 1);
        Ok(())
    });
}

//
#[test]
fn slow_save_does_not_replace_a_later_one() {
    with_watchdog(WATCHDOG, || {
        let (broker, store) = (threaded_broker(), FaultyStore::default());
        let topic = broker.create_topic("t", TopicConfig::new())?;
        let group = store.group(&topic, "g")?;
        let (barrier, mut consumer) = (store.block_next_call(), group.consumer("m")?);
        let saver = thread::spawn(move || group.save_offsets());
        barrier.wait();

        topic.publish_batch(&mut vec![0, 1, 2])?;
        assert_eq!(consume(&mut consumer), [0, 1, 2]);
        assert!(broker.close().report().store_errors.is_empty());
        barrier.wait();
        saver.join().unwrap()?;
        assert_eq!(store.offset("g"), 3);
        Ok(())
    });
}

//
#[test]
fn records_lost_since_the_stored_offset_are_counted_and_reported() -> TestResult {
    let (broker, store) = (Broker::new(), FaultyStore::default());
    let topic = broker.create_topic(
        "t",
        TopicConfig::new()
            .retention(RetentionPolicy::Recent)
            .capacity(2),
    )?;
    topic.publish(0)?;
    let first = store.group(&topic, "g")?;
    consume(&mut first.consumer("m")?);
    first.save_offsets()?;
    first.delete().unwrap();
    topic.publish_batch(&mut (1..6).collect())?;

    let second = store.group(&topic, "g")?;
    let stats = second.stats();
    assert!(stats.is_consistent());
    assert_eq!((stats.counters.skipped, stats.lag), (3, 2));
    assert_eq!(second.consumer("m")?.try_recv(1)?.gap(), 3);
    Ok(())
}

#[test]
fn async_calls_use_the_store_on_another_thread() -> TestResult {
    let broker = threaded_broker();
    let store = FaultyStore::default();
    let topic = broker.create_topic("t", TopicConfig::new())?;
    topic.publish_batch(&mut vec![0, 1, 2])?;

    let config = GroupConfig::new(StartAt::Committed).offset_store(store.clone());
    let declare = || block_on(topic.declare_group_async("g", config)).map(drop);
    let declare_blocks = store.runs_on_this_thread(declare);

    let group = topic.find_group("g")?;
    group.seek(0, StartAt::Offset(2))?;
    let save_blocks = store.runs_on_this_thread(|| block_on(group.save_offsets_async()));
    assert_eq!(store.offset("g"), 2);

    group.seek(0, StartAt::Earliest)?;
    let seek = || block_on(group.seek_async(0, StartAt::Committed)).map(drop);
    let seek_blocks = store.runs_on_this_thread(seek);
    assert_eq!(group.lag()?, 1);

    assert_eq!([declare_blocks, save_blocks, seek_blocks], [false; 3]);
    assert!(store.runs_on_this_thread(|| group.save_offsets()));

    store.fail_next_call();
    let result = block_on(group.save_offsets_async());
    assert!(matches!(result, Err(Error::OffsetStore(_))), "{result:?}");
    Ok(())
}
