//! A record that is older than the topic's `max_age` reaches no handler.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::pin::pin;
use std::sync::mpsc;
use std::task::{Context, Waker};

use ringlog::config::{BrokerConfig, MemberConfig, RetentionPolicy};
use ringlog::executor::Step;
use ringlog::testing::{SimulatedDisk, Simulator};
use ringlog::time::{Clock, ManualClock, Timestamp};
use ringlog::{
    Broker, DeliveryOrder, Failure, GroupConfig, Overflow, RetryPolicy, StartAt, TopicConfig,
};

use crate::support::*;

#[test]
fn prefetched_records_expire_while_the_handler_is_busy() {
    each_order(|order| {
        for (drops_eagerly, prefetch) in [(false, None), (false, Some(64)), (true, Some(64))] {
            let clock = ManualClock::new();
            let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
            let mut config = TopicConfig::<u64>::new()
                .key_with(|value| *value)
                .max_age(secs(1));
            if drops_eagerly {
                config = config.retention(RetentionPolicy::Unacked);
            }
            let topic = broker.create_topic("t", config)?;
            let group = topic.group("g", GroupConfig::latest().order(order))?;

            let (executor, tasks) = mpsc::channel();
            let mut member = MemberConfig::new("m").executor(executor);
            if let Some(prefetch) = prefetch {
                member = member.prefetch(prefetch);
            }
            let (sender, received) = mpsc::channel();
            group.subscribe(member, move |record| {
                clock.advance(millis(100));
                Ok(sender.send((*record, record.gap()))?)
            })?;
            let mut task = tasks.recv().unwrap();

            topic.publish_batch(&mut (0..50).collect())?;
            while matches!(task.poll(None), Step::Progress) {}
            topic.publish(50)?;
            task.poll(None);

            // A record that is exactly `max_age` old is kept.
            let expected = (0..=10).map(|value| (value, 0)).chain([(50, 39)]);
            assert_eq!(
                Vec::from_iter(received.try_iter()),
                Vec::from_iter(expected)
            );
            let counters = group.stats().counters;
            assert_eq!((counters.expired, counters.retried), (39, 0));
        }
        Ok(())
    });
}

/// The age of a record includes the time for which its publisher has waited, so a record can be
/// older than the one before it.
#[test]
fn old_record_behind_a_newer_one_expires() {
    each_driver_and_order(|f| {
        let topic = f.topic(
            TopicConfig::new()
                .max_age(secs(10))
                .block_when_full(secs(60)),
        );
        let group = f.group(&topic, "g", GroupConfig::latest())?;
        let gate = topic.group("gate", GroupConfig::latest().overflow(Overflow::Block(1)))?;
        let mut context = Context::from_waker(Waker::noop());

        topic.publish(0)?;
        let mut overtaken = pin!(topic.publish_async(2));
        assert!(overtaken.as_mut().poll(&mut context).is_pending());

        f.simulator.advance(secs(6));
        gate.delete()?;
        topic.publish(1)?;
        assert!(overtaken.poll(&mut context).is_ready());
        topic.publish(3)?;
        f.simulator.advance(secs(6));

        let (sender, received) = mpsc::channel();
        f.join_with(&group, "m", move |record| {
            Ok(sender.send((*record, record.gap()))?)
        });
        f.run();

        assert_eq!(Vec::from_iter(received.try_iter()), [(1, 1), (3, 1)]);
        assert_eq!(
            (group.stats().counters.expired, group.lag().unwrap()),
            (2, 0)
        );
        Ok(())
    });
}

/// The storage removes a chunk only when its newest record is too old.
#[test]
fn old_records_of_a_stored_chunk_expire() {
    each_order(|order| {
        // With the smaller capacity, the old records are read from the disk.
        for capacity in [4, 1000] {
            let simulator =
                Simulator::open(0, SimulatedDisk::new(0).storage(), BrokerConfig::new())?;
            let config = TopicConfig::<u64>::new().durable().key_with(|value| *value);
            let config = config
                .manual_confirm()
                .capacity(capacity)
                .max_age(secs(10))
                .block_when_full(secs(60));
            let topic = simulator.broker().create_topic("t", config)?;
            let group = topic.group("g", GroupConfig::latest().order(order))?;
            let gate = topic.group("gate", GroupConfig::latest().overflow(Overflow::Block(1)))?;
            let mut context = Context::from_waker(Waker::noop());

            // The blocked publish puts an old record in the same chunk as a newer one.
            topic.publish(0)?;
            let mut old = pin!(topic.publish_async(1));
            assert!(old.as_mut().poll(&mut context).is_pending());
            simulator.advance(secs(6));
            gate.delete()?;
            assert!(old.poll(&mut context).is_ready());
            topic.publish(2)?;
            topic.flush()?;
            topic.publish_batch(&mut vec![3, 4, 5, 6])?;
            simulator.advance(secs(6));

            assert_eq!(consume(&mut group.consumer("m")?), [2, 3, 4, 5, 6]);
            let stats = group.stats();
            assert_eq!(stats.counters.expired, 2);
            assert!(stats.is_consistent(), "{stats:?}");
        }
        Ok(())
    });
}

#[test]
fn waiting_record_expires_after_its_slot_is_overwritten() -> TestResult {
    let simulator = Simulator::new(0);
    let config = TopicConfig::<u64>::new().capacity(1).max_age(secs(10));
    let topic = simulator.broker().create_topic("t", config)?;
    let group = topic.group("g", GroupConfig::earliest().order(DeliveryOrder::Shared))?;
    let mut consumer = group.consumer("m")?;

    topic.publish(0)?;
    let failure = Failure::retry_after(secs(3600), "failed");
    consumer.try_recv(1)?.nack(failure)?;

    simulator.advance(secs(6));
    topic.try_publish(1)?;
    simulator.advance(secs(6));

    let stats = group.stats();
    assert_eq!((stats.counters.expired, stats.unacked), (1, 1));
    Ok(())
}

thread_local! {
    /// How many more times this thread reads a `JumpingClock` before it jumps, if it ever does.
    static READS_BEFORE_JUMP: Cell<Option<u32>> = const { Cell::new(None) };
}

/// A clock that advances by two seconds between two reads of the test's thread.
struct JumpingClock(ManualClock);

impl Clock for JumpingClock {
    fn now(&self) -> Timestamp {
        let remaining = READS_BEFORE_JUMP.get();
        READS_BEFORE_JUMP.set(remaining.and_then(|reads| reads.checked_sub(1)));

        if remaining == Some(0) {
            self.0.advance(secs(2));
        }
        self.0.now()
    }
}

#[test]
fn gap_is_reported_whenever_the_record_after_it_expires() -> TestResult {
    let mut outcomes = BTreeSet::new();

    for reads in 0..32 {
        let clock = ManualClock::new();
        let broker = Broker::with_config(BrokerConfig::new().clock(JumpingClock(clock.clone())));
        let topic = broker.create_topic("t", TopicConfig::<u64>::new().max_age(secs(1)))?;
        let group = topic.group("g", GroupConfig::latest())?;

        let (executor, tasks) = mpsc::channel();
        let (sender, received) = mpsc::channel();
        group.subscribe(MemberConfig::new("m").executor(executor), move |record| {
            Ok(sender.send((*record, record.gap()))?)
        })?;
        let mut task = tasks.recv().unwrap();

        topic.publish_batch(&mut vec![0, 1, 2])?;
        clock.advance(secs(2));
        topic.publish(3)?;

        READS_BEFORE_JUMP.set(Some(reads));
        while matches!(task.poll(None), Step::Progress) {}
        READS_BEFORE_JUMP.set(None);

        topic.publish(4)?;
        while matches!(task.poll(None), Step::Progress) {}
        outcomes.insert(Vec::from_iter(received.try_iter()));
    }

    let expected = [vec![(3, 3), (4, 0)], vec![(4, 4)]];
    assert_eq!(outcomes, BTreeSet::from(expected));
    Ok(())
}

/// A group lists only its first settled ranges for the publishers. Each count of retries must free
/// the same room, on either side of the end of that list.
#[test]
fn settled_records_behind_any_number_of_expired_retries_use_no_capacity() -> TestResult {
    const SETTLED: u64 = 40;

    for retries in 1..=20 {
        let simulator = Simulator::new(0);
        let capacity = 2 * retries + SETTLED;
        let config = TopicConfig::<u64>::new()
            .capacity(capacity as usize)
            .max_age(secs(10));
        let topic = simulator.broker().create_topic("t", config)?;

        // Without copies, the records that wait for a retry keep their place in the log.
        let config = GroupConfig::without_clone(StartAt::Earliest)
            .order(DeliveryOrder::Shared)
            .retry(RetryPolicy::fixed(2, secs(1000)));
        let mut consumer = topic.group("g", config)?.consumer("m")?;

        topic.publish_batch(&mut (0..2 * retries).collect())?;
        simulator.advance(secs(5));
        topic.publish_batch(&mut (2 * retries..capacity).collect())?;

        for value in 0..capacity {
            let batch = consumer.try_recv(1)?;
            if value < 2 * retries && value % 2 == 1 {
                batch.nack("failed")?;
            } else {
                batch.ack()?;
            }
        }

        simulator.advance(secs(6));
        let accepted = (0..2 * capacity).take_while(|&value| topic.try_publish(value).is_ok());
        assert_eq!(accepted.count() as u64, capacity, "{retries} retries");
    }
    Ok(())
}
