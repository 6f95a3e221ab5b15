//! The cost of receiving and acknowledging records. Publishing them is not measured.

use std::hint::black_box;
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Result, ensure};
use ringlog::config::MemberConfig;
use ringlog::executor::Step;
use ringlog::{Broker, GroupConfig, Order, Topic, TopicConfig};

use crate::payload::{Array, Sequence, Trade, keyed_arrays};
use crate::rounds::Rounds;

/// The number of records that are available in the scenarios with default settings.
pub(crate) const BACKLOG: u64 = 64;

/// A consumer takes all `available` records with one `try_recv`.
pub(crate) fn consumer(broker: &Broker, order: Order, available: u64) -> Result<u64> {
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

/// A handler takes all `available` records in one poll, with a prefetch if `order` needs one.
pub(crate) fn handler(broker: &Broker, order: Order, available: u64) -> Result<u64> {
    let topic = array_topic(broker, order)?;

    let mut member = MemberConfig::new("member");
    if order != Order::Partition {
        member = member.prefetch(available as usize);
    }

    let config = GroupConfig::earliest().order(order);
    poll_once_per_round(&topic, config, member, available)
}

/// A handler takes one record, whose lease never expires.
pub(crate) fn handler_with_lease(broker: &Broker) -> Result<u64> {
    let topic = array_topic(broker, Order::Partition)?;
    let config = GroupConfig::earliest().lease(Duration::from_secs(3600));

    poll_once_per_round(&topic, config, MemberConfig::new("member"), 1)
}

/// A handler with the default settings takes a backlog of trades, in as many polls as it needs.
pub(crate) fn default_handler(broker: &Broker, order: Order) -> Result<u64> {
    let mut config = TopicConfig::new();
    if order == Order::Key {
        config = config.key(|trade: &Trade| &trade.id);
    }

    let topic = broker.create_topic("topic", config)?;
    let group = topic.group("group", GroupConfig::earliest().order(order))?;
    let mut sequence = Sequence::default();

    let (sender, tasks) = mpsc::channel();
    let checker = sequence.checker();
    group.subscribe(MemberConfig::new("member").executor(sender), move |trade| {
        checker.receive(&trade);
        Ok(())
    })?;
    let mut task = tasks.recv()?;

    Rounds::short(BACKLOG).run(|measure| {
        sequence.publish(&topic, BACKLOG);
        measure(&mut || while task.poll(None) == Step::Progress {});

        ensure!(group.lag()? == 0, "a record was not acknowledged");
        sequence.ensure_all_received()
    })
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
fn array_topic(broker: &Broker, order: Order) -> Result<Topic<Array>> {
    let config = if order == Order::Key {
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
