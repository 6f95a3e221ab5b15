//! The calls that observe or control a broker. An item is one call.

use std::hint::black_box;

use ringlog::{DeliveryOrder, Failure, Group, GroupConfig, RetryPolicy, TopicConfig};

use crate::support::{Fixture, HOUR, once, publish, repeat, room_for};

/// Calls `observe` on a group in which `count` records are in flight, each with a receipt.
fn with_receipts(count: u64, observe: impl Fn(&Group<u64>)) -> f64 {
    let fixture = Fixture::new();
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .max_in_flight(count as usize);
    let (topic, group) = fixture.group(room_for(count), config);
    let mut consumer = group.consumer("member").unwrap();

    publish(&topic, 0..count);
    let receipts = Vec::from_iter((0..count).map(|_| consumer.try_recv(1).unwrap().detach()));

    let time = repeat(1, || observe(&group));
    for receipt in receipts {
        receipt.ack().unwrap();
    }
    time
}

/// Calls `observe` on a group in which `count` records wait for a retry.
fn with_retries(count: u64, observe: impl Fn(&Group<u64>)) -> f64 {
    let fixture = Fixture::new();
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .retry(RetryPolicy::fixed(3, HOUR));
    let (topic, group) = fixture.group(room_for(2 * count), config);
    let mut consumer = group.consumer("member").unwrap();

    publish(&topic, 0..count);
    for _ in 0..count {
        consumer.try_recv(1).unwrap().nack("failed").unwrap();
    }

    repeat(1, || observe(&group))
}

pub(crate) fn stats_with_receipts(count: u64) -> f64 {
    with_receipts(count, |group| assert_eq!(group.stats().unacked, count))
}

pub(crate) fn lag_with_receipts(count: u64) -> f64 {
    with_receipts(count, |group| _ = black_box(group.lag().unwrap()))
}

pub(crate) fn diagnose_with_receipts(count: u64) -> f64 {
    with_receipts(count, |group| _ = black_box(group.diagnose(0).unwrap()))
}

pub(crate) fn stats_with_retries(count: u64) -> f64 {
    with_retries(count, |group| assert_eq!(group.stats().unacked, count))
}

pub(crate) fn pause_with_retries(count: u64) -> f64 {
    with_retries(count, |group| {
        group.pause();
        group.resume();
    })
}

/// Reads the first ten dead letters.
pub(crate) fn page_of_dead_letters(count: u64) -> f64 {
    let fixture = Fixture::new();
    let config = GroupConfig::earliest().dead_letter_capacity(count as usize);
    let (topic, group) = fixture.group(room_for(count), config);
    let mut consumer = group.consumer("member").unwrap();

    publish(&topic, 0..count);
    for _ in 0..count {
        let batch = consumer.try_recv(1).unwrap();
        batch.nack(Failure::reject("invalid")).unwrap();
    }

    repeat(1, || {
        assert_eq!(group.dead_letters(None, 10).unwrap().len(), 10)
    })
}

/// An item is one group of the report.
pub(crate) fn broker_stats(groups: u64) -> f64 {
    let fixture = Fixture::new();
    for index in 0..groups {
        let topic = fixture
            .broker
            .create_topic(&index.to_string(), TopicConfig::<u64>::new());
        topic
            .unwrap()
            .group("group", GroupConfig::earliest())
            .unwrap();
    }

    repeat(groups, || {
        assert_eq!(fixture.broker.stats().topics.len() as u64, groups)
    })
}

/// An item is a wildcard and the one topic that it matches.
pub(crate) fn wildcards(count: u64) -> f64 {
    let fixture = Fixture::new();
    let broker = &fixture.broker;
    let mut wildcards = Vec::new();

    once(count, || {
        for index in 0..count {
            let (pattern, config) = (format!("t{index}.*"), GroupConfig::<u64>::latest());
            let wildcard = broker.group_matching(&pattern, "group", config, |_| Ok(()));
            wildcards.push(wildcard.unwrap());

            let topic = broker.create_topic(&format!("t{index}.a"), TopicConfig::<u64>::new());
            assert_eq!(topic.unwrap().group_names(), ["group"]);
        }
    })
}
