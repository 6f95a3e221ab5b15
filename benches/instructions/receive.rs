//! The cost of receiving and acknowledging records. Publishing them is not measured.

use std::hint::black_box;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Result, ensure};
use ringlog::config::MemberConfig;
use ringlog::executor::Step;
use ringlog::{Broker, DeliveryOrder, GroupConfig, Topic, TopicConfig};

use crate::callgrind::measured;
use crate::payload::{Array, Sequence, Trade, keyed_arrays};
use crate::rounds::Rounds;

/// A consumer takes all `available` records with one `try_recv`.
pub(crate) fn consumer(broker: &Broker, order: DeliveryOrder, available: u64) -> Result<u64> {
    let topic = array_topic(broker, order)?;
    let group = topic.group("group", GroupConfig::earliest().order(order))?;
    let mut consumer = group.consumer("member")?;

    Rounds::long(available).run(|measure| {
        publish_distinct_keys(&topic, available)?;

        let mut sum = 0;
        measure(&mut || {
            let batch = consumer.try_recv(64).unwrap();
            sum = batch.iter().map(|record| record[1]).sum();
            batch.ack().unwrap();
        });

        ensure!(
            sum == available,
            "received {sum} records instead of {available}"
        );
        Ok(())
    })
}

/// A handler takes 64 records in one poll, in an order that needs a prefetch for that.
pub(crate) fn handler_with_prefetch(broker: &Broker, order: DeliveryOrder) -> Result<u64> {
    let topic = array_topic(broker, order)?;
    let config = GroupConfig::earliest().order(order);

    poll_once_per_round(&topic, config, MemberConfig::new("member").prefetch(64), 64)
}

/// A handler takes one record, whose lease never expires.
pub(crate) fn handler_with_lease(broker: &Broker) -> Result<u64> {
    let topic = array_topic(broker, DeliveryOrder::Partition)?;
    let config = GroupConfig::earliest().lease(Duration::from_secs(3600));

    poll_once_per_round(&topic, config, MemberConfig::new("member"), 1)
}

/// A handler with the default settings takes the `available` trades.
///
/// This counts the polls that deliver them. A worker then repeats empty polls for as long as it
/// spins, however few records there were, so those are not part of a record's cost.
pub(crate) fn handler(broker: &Broker, order: DeliveryOrder, available: u64) -> Result<u64> {
    let mut config = TopicConfig::new();
    if order == DeliveryOrder::Key {
        config = config.key(|trade: &Trade| &trade.id);
    }

    let topic = broker.create_topic("topic", config)?;
    let group = topic.group("group", GroupConfig::earliest().order(order))?;
    let mut sequence = Sequence::default();

    let (sender, tasks) = mpsc::channel();
    group.subscribe(MemberConfig::new("member").executor(sender), |trade| {
        black_box(trade.id);
        Ok(())
    })?;
    let mut task = tasks.recv()?;

    Rounds::one_lap(available).run(|measure| {
        sequence.publish(&topic, available);

        while group.lag()? > 0 {
            measure(&mut || assert!(matches!(task.poll(None), Step::Progress)));
        }
        Ok(())
    })
}

/// `for_each` takes the backlog of a topic that has ended.
pub(crate) fn for_each_after_finish(broker: &Broker, order: DeliveryOrder) -> Result<u64> {
    const RECORDS: u64 = 16_384;

    let config = TopicConfig::new().capacity(RECORDS as usize);
    let topic = broker.create_topic("topic", config)?;
    let group = topic.group("group", GroupConfig::earliest().order(order))?;
    let mut consumer = Some(group.consumer("member")?);

    Sequence::default().publish(&topic, RECORDS);
    topic.finish();

    measured(&mut || {
        let result = consumer.take().unwrap().for_each(|trade| {
            black_box(trade.id);
            Ok(())
        });
        result.unwrap();
    });

    ensure!(group.lag()? == 0, "the handler did not get all records");
    Ok(RECORDS)
}

fn poll_once_per_round(
    topic: &Topic<Array>,
    config: GroupConfig<Array>,
    member: MemberConfig,
    available: u64,
) -> Result<u64> {
    let group = topic.group("group", config)?;

    let (sender, tasks) = mpsc::channel();
    group.subscribe(member.executor(sender), |record| {
        black_box(record[0]);
        Ok(())
    })?;

    // The first poll takes the member's assignment.
    let mut task = tasks.recv()?;
    task.poll(None);

    Rounds::long(available).run(|measure| {
        publish_distinct_keys(topic, available)?;
        measure(&mut || assert!(matches!(task.poll(None), Step::Progress)));

        ensure!(group.lag()? == 0, "the handler did not get all records");
        Ok(())
    })
}

/// Creates a topic with one partition, and with a key function if `order` needs one.
fn array_topic(broker: &Broker, order: DeliveryOrder) -> Result<Topic<Array>> {
    let config = if order == DeliveryOrder::Key {
        keyed_arrays().partitions(1)
    } else {
        TopicConfig::new()
    };

    Ok(broker.create_topic("topic", config)?)
}

/// Publishes arrays whose second words add up to `count`. It publishes them one by one, because a
/// consumer finds the records of a batch with fewer instructions.
fn publish_distinct_keys(topic: &Topic<Array>, count: u64) -> Result<()> {
    for key in 0..count {
        topic.publish([key, 1, 1, 1])?;
    }

    Ok(())
}
