//! The blocking ways to receive. An item is a record that is published, received and acknowledged.

use std::thread;

use ringlog::config::MemberConfig;
use ringlog::select::{Select, Selectable};
use ringlog::{Consumer, DeliveryOrder, GroupConfig, Topic, TopicConfig};

use crate::support::{Adder, Fixture, HOUR, publish, repeat, room_for, scattered, take};

pub(crate) fn bytes(len: u64) -> f64 {
    let fixture = Fixture::new();
    let (topic, group) = fixture.group(TopicConfig::new(), GroupConfig::earliest());
    let mut consumer = group.consumer("member").unwrap();

    repeat(1, || {
        topic.publish(vec![1_u8; len as usize]).unwrap();

        let batch = consumer.try_recv(1).unwrap();
        assert!(batch.iter().all(|bytes| bytes.len() == len as usize));
        batch.ack().unwrap();
    })
}

pub(crate) fn one_by_one(records: u64) -> f64 {
    let fixture = Fixture::new();
    let (topic, group) = fixture.group(room_for(records), GroupConfig::earliest());
    let mut consumer = group.consumer("member").unwrap();

    repeat(records, || {
        publish(&topic, 0..records);
        assert!((0..records).all(|value| take(&mut consumer) == value));
    })
}

pub(crate) fn batches(records: u64) -> f64 {
    let fixture = Fixture::new();
    let (topic, group) = fixture.group(room_for(records), GroupConfig::earliest());
    let mut consumer = group.consumer("member").unwrap();
    let mut values = Vec::new();

    repeat(records, || {
        values.extend(0..records);
        topic.publish_batch(&mut values).unwrap();

        let batch = consumer.try_recv(records as usize).unwrap();
        assert!(batch.iter().map(|record| *record).eq(0..records));
        batch.ack().unwrap();
    })
}

/// The consumer waits for a full batch, and asks for it after each publish.
pub(crate) fn linger(records: u64) -> f64 {
    let fixture = Fixture::new();
    let (topic, group) =
        fixture.group(room_for(records), GroupConfig::earliest().halt_on_failure());
    let member = MemberConfig::new("member").linger(HOUR).tick(HOUR);
    let mut consumer = group.consumer(member).unwrap();

    repeat(records, || {
        for value in 1..records {
            topic.publish(value).unwrap();
            assert!(consumer.try_recv(records as usize).is_err());
        }
        topic.publish(records).unwrap();

        let batch = consumer.try_recv(records as usize).unwrap();
        assert!(batch.iter().map(|record| *record).eq(1..=records));
        batch.ack().unwrap();
    })
}

/// Passes `records` to a handler, which must receive those that add up to `sum`.
fn handle(records: u64, topic: TopicConfig<u64>, group: GroupConfig<u64>, sum: u64) -> f64 {
    let fixture = Fixture::new();
    let (topic, group) = fixture.group(topic, group);
    let mut adder = Adder::new(&group);

    repeat(records, || {
        publish(&topic, 0..records);
        assert_eq!(adder.run(), sum);
    })
}

pub(crate) fn handler(records: u64) -> f64 {
    handle(
        records,
        room_for(records),
        GroupConfig::earliest(),
        (0..records).sum(),
    )
}

pub(crate) fn shared_handler(records: u64) -> f64 {
    let group = GroupConfig::earliest().order(DeliveryOrder::Shared);

    handle(records, room_for(records), group, (0..records).sum())
}

pub(crate) fn keys(keys: u64) -> f64 {
    let topic = room_for(keys).partitions(1).key_with(|value: &u64| *value);
    let group = GroupConfig::earliest().order(DeliveryOrder::Key);

    handle(keys, topic, group, (0..keys).sum())
}

pub(crate) fn filter(records: u64) -> f64 {
    let group = GroupConfig::earliest().filter(|value| value % 2 == 0);

    handle(
        records,
        room_for(records),
        group,
        (0..records).step_by(2).sum(),
    )
}

/// The receipts are acknowledged in reverse order.
pub(crate) fn receipts(records: u64) -> f64 {
    let fixture = Fixture::new();
    let config = GroupConfig::earliest()
        .order(DeliveryOrder::Shared)
        .max_in_flight(records as usize);
    let (topic, group) = fixture.group(room_for(records), config);
    let mut consumer = group.consumer("member").unwrap();

    repeat(records, || {
        publish(&topic, 0..records);

        let receipts = Vec::from_iter((0..records).map(|_| consumer.try_recv(1).unwrap().detach()));
        for receipt in receipts.into_iter().rev() {
            receipt.ack().unwrap();
        }
    })
}

/// Each record goes to another partition, and is received before the next one.
pub(crate) fn quiet_partitions(partitions: u64) -> f64 {
    let fixture = Fixture::new();
    let config = TopicConfig::new().partitions(partitions as u32);
    let (topic, group) = fixture.group(config, GroupConfig::earliest());
    let mut consumer = group.consumer("member").unwrap();
    let mut next_partition = scattered(partitions);

    repeat(partitions, || {
        for _ in 0..partitions {
            let partition = next_partition();
            topic.publish_to(partition as u32, partition).unwrap();
            assert_eq!(take(&mut consumer), partition);
        }
    })
}

/// Each record has another priority, and is received before the next one.
pub(crate) fn priorities(levels: u64) -> f64 {
    let fixture = Fixture::new();
    let config = TopicConfig::new().priorities(1..=levels as u32, |level: &u64| *level as u32);
    let (topic, group) = fixture.group(config, GroupConfig::earliest());
    let mut consumer = group.consumer("member").unwrap();
    let mut next_level = scattered(levels);

    repeat(1, || {
        let level = next_level();
        topic.publish(level).unwrap();
        assert_eq!(take(&mut consumer), level);
    })
}

/// Creates `count` topics, each with a consumer.
fn topics_with_consumers(fixture: &Fixture, count: u64) -> (Vec<Topic<u64>>, Vec<Consumer<u64>>) {
    let create = |index: u64| {
        let topic = fixture
            .broker
            .create_topic(&index.to_string(), TopicConfig::new());
        let topic = topic.unwrap();
        let consumer = topic.consumer(GroupConfig::earliest()).unwrap();

        (topic, consumer)
    };
    (0..count).map(create).unzip()
}

/// Receives a record from any of the `consumers`. Returns `None` once all of them are closed.
fn take_any(select: &mut Select, consumers: &mut [Consumer<u64>]) -> Option<u64> {
    let mut all = Vec::from_iter(consumers.iter_mut().map(|c| c as &mut dyn Selectable));
    let ready = select.ready(&mut all).ok()?;

    Some(take(&mut consumers[ready]))
}

/// Each record goes to another topic, and is received before the next one.
pub(crate) fn select(count: u64) -> f64 {
    let fixture = Fixture::new();
    let (topics, mut consumers) = topics_with_consumers(&fixture, count);
    let mut select = Select::new();
    let mut next_topic = scattered(count);

    repeat(1, || {
        let index = next_topic();
        topics[index as usize].publish(index).unwrap();

        assert_eq!(take_any(&mut select, &mut consumers), Some(index));
    })
}

/// Another thread selects, and sends each record back.
pub(crate) fn select_round_trip(count: u64) -> f64 {
    let fixture = Fixture::new();
    let (topics, mut consumers) = topics_with_consumers(&fixture, count);
    let (replies, group) = fixture.group(TopicConfig::new(), GroupConfig::earliest());
    let mut reader = group.consumer("member").unwrap();

    let server = thread::spawn(move || {
        let mut select = Select::new();
        while let Some(value) = take_any(&mut select, &mut consumers) {
            replies.publish(value).unwrap();
        }
    });

    let mut next_topic = scattered(count);
    let time = repeat(1, || {
        let index = next_topic();
        topics[index as usize].publish(index).unwrap();

        let batch = reader.recv(1).unwrap();
        assert!(batch.iter().all(|record| *record == index));
        batch.ack().unwrap();
    });

    drop(fixture);
    server.join().unwrap();
    time
}
