//! The broker for the payloads of most of this project's own tests, compiled once.
//!
//! Generic code is compiled where it is used, so each of a hundred test programs would compile the whole broker again. An
//! unoptimised build uses what a dependency has compiled already. Nothing here is ever called.
#![forbid(unsafe_code)]

use crate::broker::{Broker, TopicConfig};
use crate::group::{Failure, GroupConfig, SeekTo};
use std::time::Duration;

/// Names the instances.
#[inline(never)]
pub fn prebuilt(broker: &Broker) {
    uses(broker, 0_u64);
    uses(broker, String::new());
}

fn uses<T: Clone + Send + Sync + 'static>(broker: &Broker, value: T) -> Option<()> {
    let (topic, mut producer) = broker.create_exclusive("", TopicConfig::new()).ok()?;
    broker.create_topic("", TopicConfig::<T>::mailbox()).ok()?;
    producer.publish(value.clone()).ok()?;
    topic.publish_batch([value.clone()]).ok()?;
    topic.publish(value).ok()?;
    let group = topic.group("", GroupConfig::handbook()).ok()?;
    group.subscribe("", |_| ()).ok()?;
    group.seek(0, SeekTo::Earliest).ok()?;
    let mut consumer = group.consumer("").ok()?;
    consumer.poll(1, Duration::ZERO).ok()?.ack().ok()?;
    consumer.try_poll(1).ok()?.detach().nack(Failure::new("")).ok()
}
