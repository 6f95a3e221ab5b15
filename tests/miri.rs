//! Very small tests for Miri, which reach the unsafe code and the code that depends on the system.
//!
//! They are a binary of their own because Miri is slow to start a large one. Each payload owns heap
//! memory, so Miri reports it if a payload is read after it was dropped, or is dropped twice.

use std::thread;
use std::time::Duration;

use futures::FutureExt;
use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy, WaitStrategy};
use ringlog::durable::StorageConfig;
use ringlog::executor::Pool;
use ringlog::table::{Table, TableConfig};
use ringlog::testing::Simulator;
use ringlog::{
    Broker, CloseError, Consumer, Error, Failure, GroupConfig, Overflow, RecvError, ReservedSlot,
    RetryPolicy, Topic, TopicConfig,
};

type Payload = Box<u8>;
type TestResult = Result<(), Error>;

fn config(capacity: usize) -> TopicConfig<Payload> {
    TopicConfig::new().capacity(capacity)
}

/// Miri needs minutes to create a redb database.
#[cfg(miri)]
fn storage() -> StorageConfig {
    ringlog::durable::MemoryStore::default().config()
}

#[cfg(not(miri))]
fn storage() -> StorageConfig {
    ringlog::testing::SimulatedDisk::new(0).storage()
}

fn publish(topic: &Topic<Payload>, values: impl IntoIterator<Item = u8>) -> TestResult {
    for value in values {
        topic.publish(Box::new(value))?;
    }
    Ok(())
}

/// Receives and acknowledges everything that is available.
fn consume(consumer: &mut Consumer<Payload>) -> Vec<u8> {
    let mut values = Vec::new();
    while let Ok(batch) = consumer.try_recv(usize::MAX) {
        values.extend(batch.iter().map(|record| **record.value()));
        batch.ack().unwrap();
    }
    values
}

/// The rejection borrows the copy again for its dead letter, and is the last to release it.
#[test]
fn receipt_rejects_a_copied_record() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", config(2))?;
    let group = topic.group("g", GroupConfig::latest().overflow(Overflow::DropNewest(1)))?;
    let mut consumer = group.consumer("m")?;
    publish(&topic, 0..8)?;

    let receipt = consumer.try_recv(1)?.detach();
    assert!(consumer.try_recv(1).is_err());
    receipt.nack(Failure::reject("failed"))?;

    assert_eq!(
        group.dead_letters(None, usize::MAX).unwrap()[0].payload(),
        Some(&Box::new(0))
    );
    Ok(())
}

/// The records come from the ring and from copies, and are the last owners of both.
#[test]
fn lent_records_outlive_their_slots_and_their_broker() -> TestResult {
    for retention in [None, Some(RetentionPolicy::Recent)] {
        let simulator = Simulator::new(0);
        let config = retention
            .into_iter()
            .fold(config(2), TopicConfig::retention);
        let topic = simulator.broker().create_topic("t", config)?;
        let lossy = GroupConfig::latest().overflow(Overflow::DropNewest(1));
        let consumer = topic.consumer(lossy)?;

        let mut records = Vec::new();
        let mut run = Box::pin(consumer.run(1, |record| {
            records.push(record);
            async { Ok(()) }
        }));

        for values in [0..1, 1..8, 8..9] {
            publish(&topic, values)?;
            assert!(run.as_mut().now_or_never().is_none());
        }
        drop((run, topic, simulator));

        let read = move || Vec::from_iter(records.into_iter().map(|record| **record));
        assert_eq!(thread::spawn(read).join().unwrap(), [0, 1, 8]);
    }
    Ok(())
}

#[test]
fn consumer_is_the_last_owner_of_a_copy() -> TestResult {
    let broker = Broker::new();
    let topic = broker.create_topic("t", config(2))?;
    let group = topic.group("g", GroupConfig::latest().overflow(Overflow::DropNewest(1)))?;
    let mut consumer = group.consumer("m")?;
    publish(&topic, 0..6)?;

    let batch = consumer.try_recv(1)?;
    broker.delete_topic("t")?;
    drop((broker, topic, group));

    assert_eq!(**batch.iter().next().unwrap().value(), 0);
    drop(batch);
    drop(consumer);
    Ok(())
}

#[test]
fn borrowed_record_outlives_its_slot_and_its_topic() -> TestResult {
    for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
        let broker = Broker::new();
        let topic = broker.create_topic("t", config(2).overwrite_oldest().retention(retention))?;
        let mut consumer = topic.consumer(GroupConfig::latest())?;
        publish(&topic, [0])?;

        let batch = consumer.try_recv(1)?;
        topic.publish_batch(&mut (1..8).map(Box::new).collect())?;
        broker.delete_topic("t")?;
        drop((broker, topic));

        assert_eq!(**batch.iter().next().unwrap().value(), 0);
    }
    Ok(())
}

#[test]
fn single_producer_reuses_values_in_place() -> TestResult {
    let broker = Broker::new();
    let (topic, mut producer) =
        broker.create_single_producer("t", config(1).factory(Box::default))?;
    let mut consumer = topic.consumer(GroupConfig::latest())?;

    for value in 0..5 {
        let mut slot = producer.reserve()?;
        **slot = value;
        slot.publish()?;

        assert_eq!(consume(&mut consumer), [value]);
    }
    Ok(())
}

/// The batches are in their slots or cross a page, and some of the plain ones are copied at once.
#[test]
fn single_producer_publishes_batches_in_place_and_by_copy() -> TestResult {
    let broker = Broker::new();
    let (topic, mut producer) =
        broker.create_single_producer("t", config(32).factory(Box::default))?;
    let (plain_topic, mut plain) =
        broker.create_single_producer("plain", TopicConfig::new().capacity(32))?;
    let mut consumer = topic.consumer(GroupConfig::latest())?;
    let mut plain_consumer = plain_topic.consumer(GroupConfig::latest())?;

    for len in [3, 9, 12, 0, 30, 11] {
        let values = Vec::from_iter(0..len);

        let mut batch = producer.reserve_batch(values.len())?;
        for (slot, value) in batch.iter_mut().zip(&values) {
            **slot = *value;
        }
        batch.publish()?;
        assert_eq!(consume(&mut consumer), values);

        plain.publish_batch(&mut values.clone())?;
        let mut received = Vec::new();
        while let Ok(batch) = plain_consumer.try_recv(32) {
            received.extend(batch.iter().map(|record| *record.value()));
            batch.ack()?;
        }
        assert_eq!(received, values);
    }
    Ok(())
}

/// Passes a filled slot to `abandon` before each publish, for a few laps and before the last drop.
#[allow(
    clippy::replace_box,
    reason = "the old value must be dropped exactly once"
)]
fn abandon_slots(abandon: fn(ReservedSlot<'_, Payload>)) -> TestResult {
    let broker = Broker::new();
    let (topic, mut producer) =
        broker.create_single_producer("t", config(2).factory(Box::default))?;
    let mut consumer = topic.consumer(GroupConfig::latest())?;

    for value in 0..9 {
        let mut slot = producer.reserve()?;
        *slot = Box::new(100 + value);
        abandon(slot);
        assert!(consume(&mut consumer).is_empty());

        // The slot still has that value, which either kind of publish must drop.
        if value % 3 == 0 {
            producer.publish(Box::new(value))?;
        } else {
            let mut slot = producer.reserve()?;
            assert_eq!(**slot, 100 + value);
            *slot = Box::new(value);
            slot.publish()?;
        }
        assert_eq!(consume(&mut consumer), [value]);
    }

    abandon(producer.reserve()?);
    drop(producer);
    assert_eq!(consumer.try_recv(1).err(), Some(RecvError::Closed));
    Ok(())
}

#[test]
fn dropped_slot_publishes_nothing() -> TestResult {
    abandon_slots(|slot| drop(slot))
}

#[test]
#[allow(
    clippy::forget_non_drop,
    reason = "this must stay sound if the guard gets a destructor"
)]
fn forgotten_slot_publishes_nothing() -> TestResult {
    abandon_slots(|slot| std::mem::forget(slot))
}

/// Publishes a few laps by value and in place, and compares each record with the value of `new`.
fn publish_laps<T>(new: fn(u8) -> T) -> TestResult
where
    T: Clone + Default + PartialEq + Send + Sync + 'static,
{
    let config = TopicConfig::<T>::new().capacity(2);

    for (config, is_prepared) in [(config.clone(), false), (config.factory(T::default), true)] {
        let broker = Broker::new();
        let (topic, mut producer) = broker.create_single_producer("t", config)?;
        let mut consumer = topic.consumer(GroupConfig::latest())?;

        for number in 0..9 {
            if is_prepared && number % 4 == 3 {
                let mut slot = producer.reserve()?;
                *slot = new(number);
                slot.publish()?;
            } else {
                producer.publish(new(number))?;
            }

            let batch = consumer.try_recv(2)?;
            assert!(*batch.iter().next().unwrap() == new(number));
            batch.ack()?;
        }
    }
    Ok(())
}

/// The batch is on two pages, which are both replaced while it is borrowed.
#[test]
fn prepared_topic_swaps_values_around_a_lapped_batch() -> TestResult {
    let broker = Broker::new();
    let config = config(2).overwrite_oldest().factory(Box::default).spares(1);
    let topic = broker.create_topic("t", config)?;
    let mut consumer = topic.consumer(GroupConfig::latest())?;
    publish(&topic, 0..3)?;

    let batch = consumer.try_recv(2)?;
    let mut value = Box::new(0);
    for number in 3..12 {
        *value = number;
        value = topic.publish_swap(value)?.1.unwrap();
    }
    assert!(batch.iter().map(|record| **record.value()).eq([1, 2]));
    batch.ack()?;

    assert_eq!(consume(&mut consumer), [10, 11]);
    Ok(())
}

#[test]
fn single_producer_stores_payloads_of_any_size() -> TestResult {
    #[derive(Clone, Default, PartialEq)]
    #[repr(align(256))]
    struct Aligned<T>(T);

    /// Larger than a page. The padding costs Miri no time.
    #[derive(Clone, Default, PartialEq)]
    #[repr(align(131072))]
    struct Large(Payload);

    publish_laps(Box::new)?;
    publish_laps(|_| Aligned(()))?;

    let large = thread::Builder::new().stack_size(64 << 20);
    let large = large.spawn(|| publish_laps(|number| Large(Box::new(number))));
    large.unwrap().join().unwrap()
}

/// The first page has no values before that offset, and is reused with values in its other slots.
#[test]
fn single_producer_starts_within_a_page() -> TestResult {
    let storage = storage();

    for values in [0..1, 1..9] {
        let simulator = Simulator::open(0, storage.clone(), BrokerConfig::new())?;
        let broker = simulator.broker();
        let (topic, mut producer) = broker.create_single_producer("t", config(2).durable())?;
        let mut consumer = topic.consumer(GroupConfig::latest().ephemeral())?;

        for value in values {
            producer.publish(Box::new(value))?;
            topic.flush()?;
            assert_eq!(consume(&mut consumer), [value]);
        }
    }
    Ok(())
}

/// The second run starts within a page whose earlier slots have values from the factory.
#[test]
fn prepared_durable_topic_reuses_its_first_page() -> TestResult {
    let storage = storage();
    let config = config(2).durable().factory(Box::default).spares(1);

    for values in [0..1, 1..8] {
        let simulator = Simulator::open(0, storage.clone(), BrokerConfig::new())?;
        let broker = simulator.broker();
        let (single, mut producer) = broker.create_single_producer("single", config.clone())?;
        let multi = broker.create_topic("multi", config.clone())?;

        for value in values {
            let mut slot = producer.reserve()?;
            **slot = value;
            slot.publish()?;

            assert!(multi.publish_swap(Box::new(value))?.1.is_some());
            single.flush()?;
            multi.flush()?;
        }
    }
    Ok(())
}

/// The stage borrows each record after a handler has, for a few laps, and skips the rejected one.
#[test]
fn stage_reads_the_records_that_a_handler_has_finished() -> TestResult {
    for retention in [RetentionPolicy::Recent, RetentionPolicy::Unacked] {
        let simulator = Simulator::new(0);
        let (topic, mut producer) = simulator
            .broker()
            .create_single_producer("t", config(4).retention(retention))?;

        let first = topic.group("first", GroupConfig::earliest())?;
        first.subscribe("m", |record| match **record.value() {
            4 => Err(Failure::reject("failed")),
            _ => Ok(()),
        })?;
        let stage = topic.group(
            "stage",
            GroupConfig::earliest().after(["first"]).order_only(),
        )?;
        let mut stage = stage.consumer("m")?;

        for values in [0..3, 3..6, 6..10, 10..14] {
            for value in values.clone() {
                producer.publish(Box::new(value))?;
            }
            assert!(consume(&mut stage).is_empty());

            simulator.run_until_idle();
            let expected = Vec::from_iter(values.filter(|&value| value != 4));
            assert_eq!(consume(&mut stage), expected);
        }
    }
    Ok(())
}

/// The spinning member finds its slot, and announces it, before each record exists.
#[test]
fn member_watches_for_records_that_another_thread_publishes() -> TestResult {
    let broker = Broker::new();
    let (topic, mut producer) = broker.create_single_producer("t", config(4))?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let consumer = group.consumer(MemberConfig::new("m").wait_strategy(WaitStrategy::BusySpin))?;

    let mut values = Vec::new();
    thread::scope(|scope| {
        scope.spawn(move || {
            for value in 0..6 {
                producer.publish(Box::new(value)).unwrap();
                while group.lag().unwrap() > 0 {
                    thread::yield_now();
                }
            }
        });

        consumer.for_each(|record| {
            values.push(**record);
            Ok(())
        })
    })?;

    assert_eq!(values, [0, 1, 2, 3, 4, 5]);
    Ok(())
}

#[test]
fn delayed_record_is_published_or_taken() -> TestResult {
    let simulator = Simulator::new(0);
    let topic = simulator.broker().create_topic("t", config(1))?;
    let mut consumer = topic.consumer(GroupConfig::latest())?;
    topic.publish_after(Box::new(0), Duration::from_secs(1))?;
    topic.publish_after(Box::new(1), Duration::from_secs(2))?;

    simulator.advance(Duration::from_secs(1));

    assert_eq!(consume(&mut consumer), [0]);
    assert_eq!(*topic.take_delayed()?[0].1, 1);
    Ok(())
}

/// The batch borrows its values to encode them, and each push then displaces earlier ones.
#[test]
fn durable_batch_encodes_the_values_that_it_then_moves() -> TestResult {
    let simulator = Simulator::open(0, storage(), BrokerConfig::new())?;
    let config = config(2).durable().retention(RetentionPolicy::Recent);
    let topic = simulator.broker().create_topic("t", config)?;

    topic.publish_batch(&mut (0..7).map(Box::new).collect())?;

    let mut consumer = topic.consumer(GroupConfig::earliest())?;
    assert_eq!(consume(&mut consumer), [0, 1, 2, 3, 4, 5, 6]);
    Ok(())
}

#[test]
fn receipt_rejects_a_record_that_was_read_from_disk() -> TestResult {
    let simulator = Simulator::open(0, storage(), BrokerConfig::new())?;
    let topic = simulator.broker().create_topic("t", config(1).durable())?;
    publish(&topic, 0..3)?;
    topic.flush()?;
    let group = topic.group("g", GroupConfig::earliest())?;
    let mut consumer = group.consumer("m")?;

    let receipt = consumer.try_recv(1)?.detach();
    assert_eq!(consume(&mut consumer), [1, 2]);
    receipt.nack(Failure::reject("failed"))?;

    assert_eq!(
        group.dead_letters(None, usize::MAX).unwrap()[0].payload(),
        Some(&Box::new(0))
    );
    Ok(())
}

/// These threads sleep instead of spinning, and have no timeout unless a test is about one. Miri
/// therefore reports a lost wake-up as a deadlock.
mod threads {
    use super::*;

    /// Miri is so slow that a shorter time would pass before the thread has gone to sleep.
    const DELAY: Duration = Duration::from_millis(if cfg!(miri) { 1000 } else { 1 });

    fn parking_broker() -> Broker {
        Broker::with_config(BrokerConfig::new().wait_strategy(WaitStrategy::Park))
    }

    #[test]
    fn pool_delivers_the_records_of_two_publishers() -> TestResult {
        let broker = parking_broker();
        let topic = broker.create_topic("t", config(2).block_when_full(Duration::MAX))?;
        let pool = Pool::new(2)?;
        for name in ["first", "second"] {
            let member = MemberConfig::new("m").executor(pool.clone());
            topic
                .group(name, GroupConfig::latest())?
                .subscribe(member, |record| {
                    assert!(**record.value() < 3);
                    Ok(())
                })?;
        }

        thread::scope(|scope| {
            scope.spawn(|| publish(&topic, 0..3).unwrap());
            publish(&topic, 0..3).unwrap();
        });

        let report = broker
            .close_timeout(Duration::MAX)
            .unwrap_or_else(CloseError::into_report);
        assert!(report.groups.iter().all(|group| group.counters.acked == 6));
        Ok(())
    }

    /// The last consumer shares its announcement, and each receives records that a sweep has passed.
    #[test]
    fn publisher_drops_the_records_around_those_that_lossy_readers_keep() -> TestResult {
        let broker = parking_broker();
        let topic = broker.create_topic("t", TopicConfig::<Payload>::new().capacity(4))?;

        let mut consumers = Vec::new();
        for overflow in [Overflow::DropOldest(1); 8]
            .into_iter()
            .chain([Overflow::DropNewest(2)])
        {
            consumers.push(topic.consumer(GroupConfig::latest().overflow(overflow))?);
        }

        publish(&topic, 0..4)?;
        thread::scope(|scope| {
            for consumer in &mut consumers[7..] {
                scope.spawn(|| {
                    let batch = consumer.recv(2).unwrap();
                    assert!(batch.iter().all(|it| u64::from(**it) == it.offset()));

                    batch.detach().release().unwrap();
                    assert!(consume(consumer).is_sorted());
                });
            }
            publish(&topic, 4..14)
        })
    }

    #[test]
    fn reserved_slot_is_published_or_dropped_on_another_thread() -> TestResult {
        let broker = parking_broker();
        let (topic, mut producer) =
            broker.create_single_producer("t", config(2).factory(Box::default))?;
        let mut consumer = topic.consumer(GroupConfig::latest())?;

        for value in 0..3 {
            let mut slot = producer.reserve()?;
            thread::scope(|scope| {
                scope.spawn(move || **slot = value);
            });

            let slot = producer.reserve()?;
            thread::scope(|scope| {
                scope.spawn(move || slot.publish().unwrap());

                let batch = consumer.recv(2)?;
                assert!(batch.iter().map(|record| **record.value()).eq([value]));
                Ok::<(), Error>(batch.ack()?)
            })?;
        }
        Ok(())
    }

    #[test]
    fn publisher_and_consumer_wake_each_other() -> TestResult {
        let broker = parking_broker();
        let topic = broker.create_topic("t", config(1).block_when_full(Duration::MAX))?;
        let mut consumer = topic.consumer(GroupConfig::latest())?;

        thread::scope(|scope| {
            scope.spawn(|| publish(&topic, 0..4).unwrap());

            for value in 0..4 {
                let batch = consumer.recv(1)?;
                assert_eq!(**batch.iter().next().unwrap().value(), value);
                batch.ack()?;
            }
            Ok(())
        })
    }

    #[test]
    fn sleep_ends_at_its_timeout() -> TestResult {
        let broker = parking_broker();
        let topic = broker.create_topic("t", config(1))?;
        let mut consumer = topic.consumer(GroupConfig::latest())?;

        let result = consumer.recv_timeout(1, DELAY);

        assert_eq!(result.unwrap_err(), RecvError::TimedOut);
        Ok(())
    }

    #[test]
    fn timer_thread_publishes_a_delayed_record_and_wakes_a_task() -> TestResult {
        let broker = parking_broker();
        let topic = broker.create_topic("t", config(1))?;
        let mut consumer = topic.consumer(GroupConfig::latest())?;
        topic.publish_after(Box::new(7), DELAY)?;

        let batch = futures::executor::block_on(consumer.recv_async(1))?;

        assert_eq!(**batch.iter().next().unwrap().value(), 7);
        Ok(())
    }

    /// This is what a first program does, with the default settings of a broker.
    #[test]
    fn handler_acks_retries_and_rejects_until_the_close() -> TestResult {
        let broker = Broker::new();
        let topic = broker.create_topic("t", config(4).partitions(2).key(|value| &**value))?;
        let retry = RetryPolicy::exponential(2, Duration::from_millis(1));
        let group = topic.group("g", GroupConfig::earliest().retry(retry))?;
        group.subscribe("m", |record| match **record.value() {
            0 if record.attempt() == 1 => Err("failed".into()),
            1 => Err(Failure::reject("failed")),
            _ => Ok(()),
        })?;
        publish(&topic, 0..2)?;

        let report = broker
            .close_timeout(Duration::MAX)
            .unwrap_or_else(CloseError::into_report);

        assert_eq!(report.groups[0].counters.acked, 1);
        assert_eq!(
            group.dead_letters(None, usize::MAX)?[0].payload(),
            Some(&Box::new(1))
        );
        Ok(())
    }
}

/// crossbeam-epoch's list of threads violates Stacked Borrows, so these run under Tree Borrows.
mod epochs {
    use super::*;

    /// The table's cell is replaced, and its old values are collected, while a thread clones them.
    #[test]
    fn table_replaces_values_that_another_thread_reads() -> TestResult {
        const LAST: u8 = 8;

        let simulator = Simulator::new(0);
        let topic = simulator.broker().create_topic("t", config(2))?;
        let (table, _) = Table::new(&topic, "table", TableConfig::new(1, |_: &Payload| ()))?;

        thread::scope(|scope| {
            scope.spawn(|| {
                while table.get(&()).is_none_or(|value| *value != LAST) {
                    thread::yield_now();
                }
            });

            for value in 0..=LAST {
                publish(&topic, [value])?;
                simulator.run_until_idle();

                // Otherwise the collector would run only after more than a hundred updates.
                crossbeam_epoch::pin().flush();
            }
            Ok(())
        })
    }
}
