//! The cost of a record whose payload has a destructor, on a topic that drops its finished payloads.

use std::hint::black_box;
use std::sync::{OnceLock, mpsc};

use anyhow::{Result, ensure};
use ringlog::config::{BrokerConfig, MemberConfig};
use ringlog::executor::Step;
use ringlog::time::ManualClock;
use ringlog::{Broker, DeliveryOrder, GroupConfig, TopicConfig};

use crate::rounds::Rounds;

/// This has a destructor, which frees nothing.
type Payload = (u64, OnceLock<u64>);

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
            topic.publish((id, OnceLock::new()))?;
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
            assert!(topic.publish((7, OnceLock::new())).is_ok());

            let batch = consumer.try_recv(1).unwrap();
            count = batch.len();
            batch.ack().unwrap();
        });

        ensure!(count == 1, "received {count} records");
        Ok(())
    })
}
