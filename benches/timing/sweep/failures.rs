//! Records that fail or have to wait.

use std::time::Duration;

use ringlog::dedup::Deduplicator;
use ringlog::{DeadLetter, DeliveryOrder, Failure, GroupConfig, RetryPolicy, TopicConfig};

use crate::support::{Fixture, HOUR, SilentClock, once, publish, repeat, room_for, take};

const SECOND: Duration = Duration::from_secs(1);

fn shared() -> GroupConfig<u64> {
    GroupConfig::earliest().order(DeliveryOrder::Shared)
}

/// Every other record fails once. An item is one such record, and the healthy one after it.
fn retry(count: u64, config: TopicConfig<u64>) -> f64 {
    let clock = SilentClock::default();
    let fixture = Fixture::with_clock(clock.clone());
    let (topic, group) = fixture.group(config, shared().retry(RetryPolicy::fixed(3, SECOND)));
    let mut consumer = group.consumer("member").unwrap();

    repeat(count, || {
        publish(&topic, 0..2 * count);
        for pair in 0..count {
            consumer.try_recv(1).unwrap().nack("failed").unwrap();
            assert_eq!(take(&mut consumer), 2 * pair + 1);
        }

        clock.advance(SECOND);
        assert!((0..count).all(|pair| take(&mut consumer) == 2 * pair));
    })
}

pub(crate) fn retries(count: u64) -> f64 {
    retry(count, room_for(2 * count))
}

pub(crate) fn retries_with_max_age(count: u64) -> f64 {
    retry(count, room_for(2 * count).max_age(HOUR))
}

/// Every other record waits for one key, whose first record is in flight. An item is one such record,
/// and the one after it.
pub(crate) fn busy_key(count: u64) -> f64 {
    let fixture = Fixture::new();
    let config = room_for(2 * count + 1)
        .partitions(1)
        .key_with(|value: &u64| value % 2)
        .max_age(HOUR);
    let by_key = GroupConfig::earliest()
        .order(DeliveryOrder::Key)
        .max_in_flight(4 * count as usize);
    let (topic, group) = fixture.group(config, by_key);
    let mut consumer = group.consumer("member").unwrap();

    repeat(count, || {
        publish(&topic, 0..2 * count + 1);

        let busy = consumer.try_recv(1).unwrap().detach();
        assert!((0..count).all(|pair| take(&mut consumer) == 2 * pair + 1));

        busy.ack().unwrap();
        assert!((1..=count).all(|pair| take(&mut consumer) == 2 * pair));
    })
}

pub(crate) fn expired_leases(count: u64) -> f64 {
    let clock = SilentClock::default();
    let fixture = Fixture::with_clock(clock.clone());
    let config = shared()
        .lease(SECOND)
        .retry(RetryPolicy::immediate(3))
        .max_in_flight(count as usize);
    let (topic, group) = fixture.group(room_for(count), config);
    let mut consumer = group.consumer("member").unwrap();

    repeat(count, || {
        publish(&topic, 0..count);
        let receipts = Vec::from_iter((0..count).map(|_| consumer.try_recv(1).unwrap().detach()));

        clock.advance(SECOND);
        let sum: u64 = (0..count).map(|_| take(&mut consumer)).sum();
        assert_eq!(sum, (0..count).sum::<u64>());
        drop(receipts);
    })
}

pub(crate) fn dead_letters(count: u64) -> f64 {
    let fixture = Fixture::new();
    let config = shared().dead_letter_capacity(count as usize);
    let (topic, group) = fixture.group(room_for(count), config);
    let mut consumer = group.consumer("member").unwrap();

    repeat(count, || {
        publish(&topic, 0..count);
        for _ in 0..count {
            let batch = consumer.try_recv(1).unwrap();
            batch.nack(Failure::reject("rejected")).unwrap();
        }

        let dead_letters = group.dead_letters(None, count as usize).unwrap();
        for part in dead_letters.chunks(100) {
            let ids = part.iter().filter_map(DeadLetter::id);
            assert_eq!(group.redrive(ids).unwrap().accepted, part.len());

            assert!(part.iter().all(|_| take(&mut consumer) < count));
        }
    })
}

pub(crate) fn deduplicator(keys: u64) -> f64 {
    let deduplicator = Deduplicator::new(keys as usize);

    once(keys, || {
        assert!((0..keys).all(|key| deduplicator.run(key, || Ok(())).unwrap()));
    })
}
