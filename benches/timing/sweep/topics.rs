//! What a topic does for its publishers, and for many groups.

use std::hint::black_box;
use std::time::Duration;

use ringlog::config::RetentionPolicy;
use ringlog::table::{Table, TableConfig};
use ringlog::time::{ManualClock, Timestamp};
use ringlog::{Broker, Consumer, GroupConfig, StartAt, Topic, TopicConfig};
use ringlog_benches::WATCHDOG;

use crate::support::{Fixture, SilentClock, once, publish, repeat, room_for, scattered, take};

fn consumers(topic: &Topic<u64>, count: u64) -> Vec<Consumer<u64>> {
    let join = |_| topic.consumer(GroupConfig::latest()).unwrap();

    (0..count).map(join).collect()
}

/// The records become due in another order than that of their publishes.
pub(crate) fn delayed(count: u64) -> f64 {
    let clock = ManualClock::new();
    let fixture = Fixture::with_clock(clock.clone());
    let config = room_for(count).delay_capacity(count as usize);
    let (topic, group) = fixture.group(config, GroupConfig::earliest());
    let mut consumer = group.consumer("member").unwrap();

    repeat(count, || {
        let mut next = scattered(count);
        for _ in 0..count {
            let value = next();
            topic
                .publish_after(value, Duration::from_nanos(1 + value))
                .unwrap();
        }
        clock.advance(Duration::from_nanos(count));

        let mut expected = 0..count;
        while !expected.is_empty() {
            let batch = consumer.recv(usize::MAX).unwrap();
            assert!(batch.iter().all(|record| Some(*record) == expected.next()));
            batch.ack().unwrap();
        }
    })
}

/// An item is the delivery of a record to one group.
pub(crate) fn fan_out(groups: u64) -> f64 {
    let fixture = Fixture::new();
    let topic = fixture
        .broker
        .create_topic("topic", TopicConfig::new())
        .unwrap();
    let mut consumers = consumers(&topic, groups);

    repeat(groups, || {
        topic.publish(7).unwrap();
        assert!(consumers.iter_mut().all(|consumer| take(consumer) == 7));
    })
}

pub(crate) fn full(groups: u64) -> f64 {
    let fixture = Fixture::new();
    let config = TopicConfig::new().capacity(64);
    let topic = fixture.broker.create_topic("topic", config).unwrap();
    let _consumers = consumers(&topic, groups);
    publish(&topic, 0..64);

    repeat(100, || {
        assert!((0..100).all(|value| topic.try_publish(value).is_err()))
    })
}

/// Before each client leaves, all others have received a new record. That is not measured.
pub(crate) fn client_churn(others: u64) -> f64 {
    const CLIENTS: u32 = 10;

    let fixture = Fixture::new();
    let topic = fixture
        .broker
        .create_topic("topic", TopicConfig::new())
        .unwrap();
    let mut consumers = consumers(&topic, others);

    let replace_client = |_| {
        topic.publish(7).unwrap();
        assert!(consumers.iter_mut().all(|consumer| take(consumer) == 7));

        once(1, || {
            consumers.pop();
            consumers.push(topic.consumer(GroupConfig::latest()).unwrap());
        })
    };
    (0..CLIENTS).map(replace_client).sum::<f64>() / f64::from(CLIENTS)
}

/// The wildcard gives each topic a group.
pub(crate) fn create(count: u64) -> f64 {
    let fixture = Fixture::new();
    let broker = &fixture.broker;
    let wildcard = broker.group_matching("t.*", "group", GroupConfig::<u64>::latest(), |_| Ok(()));
    let _wildcard = wildcard.unwrap();

    once(count, || {
        for index in 0..count {
            let topic = broker.create_topic(&format!("t.{index}"), TopicConfig::<u64>::new());
            assert_eq!(topic.unwrap().group_names(), ["group"]);
        }
    })
}

/// Each record's timestamp is its offset.
pub(crate) fn seek_to_time(records: u64) -> f64 {
    let clock = SilentClock::default();
    let fixture = Fixture::with_clock(clock.clone());
    let config = room_for(records)
        .timestamps()
        .retention(RetentionPolicy::Recent);
    let (topic, group) = fixture.group(config, GroupConfig::earliest());

    for value in 0..records {
        topic.publish(value).unwrap();
        clock.advance(Duration::from_nanos(1));
    }

    let mut next = scattered(records);
    repeat(1, || {
        let offset = next();
        let time = StartAt::Time(Timestamp::from_nanos(offset));
        assert_eq!(group.seek(0, time).unwrap(), offset);
    })
}

/// Returns a table with `keys`, and the time for loading each of them.
fn load_table(fixture: &Fixture, keys: u64) -> (Table<u64, u64>, f64) {
    let topic = fixture
        .broker
        .create_topic("topic", room_for(keys))
        .unwrap();
    publish(&topic, 0..keys);

    let mut loaded = None;
    let time = once(keys, || {
        let config = TableConfig::new(keys as usize, |value: &u64| *value);
        let (table, changes) = Table::new(&topic, "table", config).unwrap();

        table.wait_until_loaded(WATCHDOG).unwrap();
        loaded = Some((table, changes));
    });

    let (table, _) = loaded.unwrap();
    assert_eq!(table.len() as u64, keys);
    (table, time)
}

pub(crate) fn table_load(keys: u64) -> f64 {
    load_table(&Fixture::new(), keys).1
}

pub(crate) fn table_get(keys: u64) -> f64 {
    let fixture = Fixture::new();
    let (table, _) = load_table(&fixture, keys);
    let mut next = scattered(keys);

    repeat(100, || {
        for _ in 0..100 {
            let key = next();
            assert_eq!(table.get(black_box(&key)), Some(key));
        }
    })
}

/// An item is a record of a batch that is on disk when its publish returns.
pub(crate) fn durable(records: u64) -> f64 {
    let directory = tempfile::tempdir().unwrap();
    let broker = Broker::open(directory.path()).unwrap();
    let topic = broker
        .create_topic("topic", TopicConfig::<u64>::new().durable())
        .unwrap();
    let mut values = Vec::new();

    let time = repeat(records, || {
        values.extend(0..records);
        topic.publish_batch(&mut values).unwrap();
    });
    broker.close().unwrap();
    time
}
