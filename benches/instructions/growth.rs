//! The cost of one record while many push members or partitions are idle, or many records are in
//! flight.

use std::future::poll_fn;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, mpsc};
use std::task::Poll;
use std::time::Duration;

use anyhow::{Result, ensure};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::executor::Step;
use ringlog::time::{Clock, Timestamp};
use ringlog::{Broker, DeliveryOrder, Group, GroupConfig, Topic, TopicConfig};

use crate::callgrind::measured;
use crate::executor::Executor;
use crate::payload::{Checker, Sequence, Trade, keyed_arrays};
use crate::rounds::Rounds;

/// A work queue has `workers` handlers, which all sleep when a record arrives.
pub(crate) fn sleeping_workers(broker: &Broker, workers: usize) -> Result<u64> {
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let group = topic.group(
        "group",
        GroupConfig::earliest().order(DeliveryOrder::Shared),
    )?;
    let sequence = Sequence::default();

    let mut executor = Executor::default();
    for index in 0..workers {
        subscribe(&group, index, sequence.checker(), &mut executor)?;
    }

    one_record_at_a_time(&topic, &group, sequence, executor)
}

/// One handler has all `partitions`, of which only the first receives records.
pub(crate) fn idle_partitions(broker: &Broker, partitions: usize) -> Result<u64> {
    let config = TopicConfig::new().partitions(partitions as u32);
    let topic = broker.create_topic("topic", config)?;
    let group = topic.group("group", GroupConfig::earliest())?;
    let sequence = Sequence::default();

    let mut executor = Executor::default();
    subscribe(&group, 0, sequence.checker(), &mut executor)?;

    one_record_at_a_time(&topic, &group, sequence, executor)
}

/// A consumer in key order has a number of `keys` in flight, each with a lease of its own. In
/// each round it acknowledges one of them, in no particular order, and receives the record that was
/// waiting for that key. Publishing is not measured.
pub(crate) fn leased_keys(broker: &Broker, keys: usize) -> Result<u64> {
    /// A prime, so that the rounds visit every key.
    const STRIDE: usize = 389;

    let config = keyed_arrays().partitions(1).capacity(1 << 14);
    let topic = broker.create_topic("topic", config)?;
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Key)
        .lease(Duration::from_secs(3600))
        .max_in_flight(4 * keys);
    let group = topic.group("group", config)?;
    let mut consumer = group.consumer("member")?;

    let mut receipts = Vec::new();
    for key in 0..keys as u64 {
        topic.publish([key; 4])?;
        receipts.push(Some(consumer.try_recv(1)?.detach()));
    }

    let mut key = 0;
    Rounds::short(1).run(|measure| {
        key = (key + STRIDE) % keys;
        topic.publish([key as u64; 4])?;
        ensure!(consumer.try_recv(1).is_err(), "a busy key was delivered");

        measure(&mut || {
            receipts[key].take().unwrap().ack().unwrap();

            let batch = consumer.try_recv(1).unwrap();
            assert!(batch.iter().all(|record| record[0] == key as u64));
            receipts[key] = Some(batch.detach());
        });
        Ok(())
    })
}

/// A clock that only the benchmark advances. It wakes no timer, so a receive notices each expiry.
#[derive(Clone, Default)]
struct SilentClock(Arc<AtomicU64>);

impl Clock for SilentClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_nanos(self.0.load(Relaxed))
    }
}

/// The leases of `count` records in shared order expire together.
pub(crate) fn expiring_leases(_: &Broker, count: usize) -> Result<u64> {
    const LEASE: Duration = Duration::from_secs(3600);

    let clock = SilentClock::default();
    let broker = Broker::with_config(BrokerConfig::new().clock(clock.clone()));
    let topic = broker.create_topic("topic", TopicConfig::new())?;
    let config = GroupConfig::earliest().order(DeliveryOrder::Shared);
    let group = topic.group("group", config.lease(LEASE))?;
    let mut consumer = group.consumer("member")?;

    let mut receipts = Vec::new();
    for id in 0..count as u64 {
        topic.publish(id)?;
        receipts.push(consumer.try_recv(1)?.detach());
    }

    clock.0.store(LEASE.as_nanos() as u64, Relaxed);
    measured(&mut || drop(consumer.try_recv(1)));

    let are_fenced = receipts.into_iter().all(|receipt| receipt.ack().is_err());
    ensure!(are_fenced, "a lease has not expired");

    // A close would wait for the retries on a clock that stands still.
    group.delete()?;
    Ok(count as u64)
}

/// On a topic with a `max_age`, `count` records wait for one key, with a settled record after each.
/// Receiving those that have waited is measured.
pub(crate) fn busy_key(broker: &Broker, count: usize) -> Result<u64> {
    let config = keyed_arrays().partitions(1).capacity(1 << 14);
    let topic = broker.create_topic("topic", config.max_age(Duration::from_secs(3600)))?;
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Key)
        .max_in_flight(4 * count);
    let group = topic.group("group", config)?;
    let mut consumer = group.consumer("member")?;

    topic.publish([0; 4])?;
    let busy = consumer.try_recv(1)?.detach();
    for _ in 0..count {
        topic.publish_batch(&mut vec![[0; 4], [1; 4]])?;
        consumer.try_recv(1)?.ack()?;
    }
    busy.ack()?;

    measured(&mut || {
        for _ in 0..count {
            consumer.try_recv(1).unwrap().ack().unwrap();
        }
    });

    ensure!(group.lag()? == 0, "a record was not acknowledged");
    Ok(count as u64)
}

/// Measures a publish to the first partition, and all that the members do until they sleep again.
pub(crate) fn one_record_at_a_time(
    topic: &Topic<Trade>,
    group: &Group<Trade>,
    mut sequence: Sequence,
    mut executor: Executor,
) -> Result<u64> {
    executor.run_until_idle();

    Rounds::short(1).run(|measure| {
        let trade = Trade::new(sequence.next_ids(1).start);

        measure(&mut || {
            topic.publish_to(0, trade).unwrap();
            executor.run_until_idle();
        });

        ensure!(group.lag()? == 0, "the record was not acknowledged");
        sequence.ensure_all_received()
    })
}

/// Adds a push member that runs on `executor`, and passes its records to `checker`.
fn subscribe(
    group: &Group<Trade>,
    index: usize,
    checker: Checker,
    executor: &mut Executor,
) -> Result<()> {
    let (sender, tasks) = mpsc::channel();
    let member = MemberConfig::new(format!("member-{index}")).executor(sender);

    group.subscribe(member, move |trade| {
        checker.receive(&trade);
        Ok(())
    })?;

    let mut task = tasks.recv()?;
    executor.spawn(poll_fn(move |cx| {
        loop {
            match task.poll(Some(cx.waker())) {
                Step::Progress => {}
                Step::Idle(_) => return Poll::Pending,
                Step::Done => return Poll::Ready(()),
            }
        }
    }));

    Ok(())
}
