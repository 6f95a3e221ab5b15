//! Records that wait for a retry must not slow the others down.

use std::time::Duration;

use ringlog::{Broker, DeliveryOrder, GroupConfig, RetryPolicy, TopicConfig};
use ringlog_benches::{Payload, payload};

use super::common::UNPINNED;
use crate::runner::harness::{Sample, Setup, Stopwatch};
use crate::scenario::Metric::Time;
use crate::scenario::{Queue, Scenario, compare, scenario};

const WITH_ONE: &str = "the same, 1 waiting";
const WITH_THOUSAND: &str = "ringlog, 1,000 waiting";
const WITH_MANY: &str = "ringlog, 100,000 waiting";

/// The records that are published before each receive.
const BURST: u64 = 64;

pub(super) fn all() -> Vec<Scenario> {
    vec![
        beside_waiting("A healthy record in shared order", DeliveryOrder::Shared),
        beside_waiting("A healthy record in key order", DeliveryOrder::Key),
    ]
}

fn beside_waiting(name: &str, order: DeliveryOrder) -> Scenario {
    let with = |name, waiting| Queue::new(name, move |setup| run(setup, order, waiting));

    scenario(
        name,
        Setup {
            records: 500_000,
            ..UNPINNED
        },
        [
            with(WITH_THOUSAND, 1_000),
            with(WITH_MANY, 100_000),
            with(WITH_ONE, 1),
        ],
        [
            compare(Time, &[WITH_ONE]).of(WITH_THOUSAND),
            compare(Time, &[WITH_ONE]).of(WITH_MANY),
        ],
    )
}

/// Fails `waiting` records, each with a key of its own, and then measures healthy ones. One thread
/// publishes, receives each record alone and acknowledges it.
fn run(setup: &Setup, order: DeliveryOrder, waiting: u64) -> Sample {
    let broker = Broker::new();
    let config = TopicConfig::<(u64, Payload)>::new().key(|(key, _)| key);
    let topic = broker.create_topic("topic", config).unwrap();

    let config = GroupConfig::earliest()
        .order(order)
        .retry(RetryPolicy::fixed(2, Duration::from_secs(3600)))
        .max_waiting(1 << 20);
    let group = topic.group("group", config).unwrap();
    let mut consumer = group.consumer("member").unwrap();

    for n in 0..waiting {
        topic.publish((u64::MAX - n, payload(n))).unwrap();
        consumer.try_recv(1).unwrap().nack("unavailable").unwrap();
    }

    let stopwatch = Stopwatch::start();
    for first in (0..setup.records).step_by(BURST as usize) {
        let burst = first..setup.records.min(first + BURST);

        for n in burst.clone() {
            topic.publish((n % 10_000, payload(n))).unwrap();
        }
        for n in burst {
            let batch = consumer.try_recv(1).unwrap();
            assert!(batch.iter().all(|record| record.1 == payload(n)));
            batch.ack().unwrap();
        }
    }
    let sample = stopwatch.stop(setup.records);

    assert_eq!(group.stats().unacked, waiting);

    // Dropping the broker would report the waiting records on stderr.
    group.delete().unwrap();
    sample
}
