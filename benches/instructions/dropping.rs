//! The cost of a record whose payload has a destructor, on a topic that drops its finished payloads.

use std::hint::black_box;
use std::sync::{OnceLock, mpsc};

use anyhow::{Result, ensure};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::executor::Step;
use ringlog::time::ManualClock;
use ringlog::{Broker, DeliveryOrder, GroupConfig, Overflow, TopicConfig};

use crate::rounds::Rounds;

/// This has a destructor, which frees nothing.
type Payload = (u64, OnceLock<u64>);

pub(crate) fn payload(id: u64) -> Payload {
    (id, OnceLock::new())
}

/// A handler takes the `available` records. Publishing them is not measured.
pub(crate) fn handler(_: &Broker, order: DeliveryOrder, available: u64) -> Result<u64> {
    // On the real clock, every call would count as slow under callgrind.
    let broker = Broker::with_config(BrokerConfig::new().clock(ManualClock::new()));
    let topic = broker.create_topic("topic", TopicConfig::<Payload>::new())?;
    let group = topic.group("group", GroupConfig::earliest().order(order))?;

    let (sender, tasks) = mpsc::channel();
    group.subscribe(MemberConfig::new("member").executor(sender), |record| {
        black_box(record.0);
        Ok(())
    })?;
    let mut task = tasks.recv()?;

    Rounds::one_lap(available).run(|measure| {
        for id in 0..available {
            topic.publish(payload(id))?;
        }

        while group.lag()? > 0 {
            measure(&mut || assert!(matches!(task.poll(None), Step::Progress)));
        }
        Ok(())
    })
}

/// Measures a publish, a receive and an ack, while `groups` others have yet to receive the record.
pub(crate) fn beside_idle_groups(broker: &Broker, groups: usize) -> Result<u64> {
    let topic = broker.create_topic("topic", TopicConfig::<Payload>::new())?;

    let mut consumer = topic.consumer(GroupConfig::latest())?;
    let mut idle = Vec::new();
    for _ in 0..groups {
        idle.push(topic.consumer(GroupConfig::latest())?);
    }

    Rounds::short(1).run(|measure| {
        let mut count = 0;

        measure(&mut || {
            assert!(topic.publish(payload(7)).is_ok());

            let batch = consumer.try_recv(1).unwrap();
            count = batch.len();
            batch.ack().unwrap();
        });

        ensure!(count == 1, "received {count} records");
        Ok(())
    })
}

/// Measures a publish, a receive and an ack in shared order, by each of the `members` in turn.
pub(crate) fn among_members(broker: &Broker, members: usize) -> Result<u64> {
    let topic = broker.create_topic("topic", TopicConfig::<Payload>::new())?;
    let group = topic.group("group", GroupConfig::latest().order(DeliveryOrder::Shared))?;

    let mut consumers = Vec::new();
    for index in 0..members {
        let mut consumer = group.consumer(format!("member-{index}"))?;
        ensure!(consumer.try_recv(1).is_err(), "the topic is not empty");
        consumers.push(consumer);
    }

    let mut turns = (0..members).cycle();
    Rounds::short(1).run(|measure| {
        let consumer = &mut consumers[turns.next().unwrap_or(0)];

        measure(&mut || {
            assert!(topic.publish(payload(7)).is_ok());
            consumer.try_recv(1).unwrap().ack().unwrap();
        });
        Ok(())
    })
}

/// Measures the publishes to a topic whose only group drops the oldest of `limit` records, and is idle.
pub(crate) fn publish_past_idle_group(broker: &Broker, limit: usize) -> Result<u64> {
    let topic = broker.create_topic("topic", TopicConfig::<Payload>::new())?;
    let _idle = topic.consumer(GroupConfig::latest().overflow(Overflow::DropOldest(limit)))?;

    Rounds::one_lap(64).run(|measure| {
        measure(&mut || {
            for id in 0..64 {
                assert!(topic.publish(payload(id)).is_ok());
            }
        });
        Ok(())
    })
}
