//! Further features and conditions: other rates, keys, dropping records, and too few cores.

use std::time::Duration;

use super::common::{
    CROSSBEAM, DISRUPTOR, P50, PRODUCER, ROUND_TRIP, THROUGHPUT, TOPIC, crossbeam, disruptor,
    photon_ring, ringlog, spinning, tokio_broadcast,
};
use crate::runner::harness::Placement::{BusyMachine, OneCore};
use crate::runner::harness::{Setup, Traffic};
use crate::runner::queues::Wait;
use crate::runner::queues::disruptor::single;
use crate::runner::queues::ringlog::Options;
use crate::scenario::Metric::{Cpu, Time, TimePerDelivery};
use crate::scenario::{Scenario, compare, scenario};

pub(super) fn all() -> Vec<Scenario> {
    [low_rates(), features(), few_cores()]
        .into_iter()
        .flatten()
        .collect()
}

fn low_rates() -> Vec<Scenario> {
    vec![
        scenario(
            "One way at 100,000 records/s, spinning",
            Setup {
                traffic: Traffic::Paced(Duration::from_micros(10)),
                records: 20_000,
                ..THROUGHPUT
            },
            spinning(),
            [compare(P50, DISRUPTOR)],
        ),
        scenario(
            "CPU time at 1,000 records/s",
            Setup {
                traffic: Traffic::Sleeping(Duration::from_millis(1)),
                records: 300,
                ..THROUGHPUT
            },
            [ringlog(TOPIC), crossbeam()],
            [compare(Cpu, CROSSBEAM)],
        ),
    ]
}

fn features() -> Vec<Scenario> {
    vec![
        scenario(
            "Single producer with work of its own",
            Setup {
                work: 32,
                records: 1_000_000,
                ..THROUGHPUT
            },
            [
                ringlog(PRODUCER),
                disruptor(single, Wait::Spin),
                disruptor(single, Wait::Backoff),
            ],
            [compare(Time, DISRUPTOR)],
        ),
        scenario(
            "Topic::publish by key to 4 partitions",
            Setup {
                partitions: 4,
                ..THROUGHPUT
            },
            [ringlog(TOPIC), crossbeam()],
            [compare(Time, CROSSBEAM)],
        ),
        scenario(
            "Drop-oldest with one reader",
            Setup {
                records: 2_000_000,
                is_lossy: true,
                ..THROUGHPUT
            },
            [
                ringlog(Options {
                    drop_oldest: true,
                    ..TOPIC
                }),
                tokio_broadcast(),
                photon_ring(Wait::Spin, true),
                photon_ring(Wait::Backoff, true),
            ],
            [
                compare(Time, &["tokio"]),
                compare(TimePerDelivery, &["tokio"]),
                compare(Time, &["photon-ring"]),
            ],
        ),
    ]
}

/// More threads than cores.
fn few_cores() -> Vec<Scenario> {
    let defaults = |name: &str, setup, metric| {
        scenario(
            name,
            setup,
            [ringlog(TOPIC), crossbeam()],
            [compare(metric, CROSSBEAM)],
        )
    };
    let round_trip = Setup {
        records: 10_000,
        ..ROUND_TRIP
    };
    let throughput = Setup {
        records: 1_000_000,
        ..THROUGHPUT
    };
    vec![
        defaults(
            "Round trip on one core",
            Setup {
                placement: OneCore,
                ..round_trip
            },
            P50,
        ),
        defaults(
            "Throughput on one core",
            Setup {
                placement: OneCore,
                ..throughput
            },
            Time,
        ),
        defaults(
            "Throughput beside busy threads",
            Setup {
                placement: BusyMachine,
                records: 250_000,
                ..throughput
            },
            Time,
        ),
    ]
}
