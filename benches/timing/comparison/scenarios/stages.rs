//! [Chains](crate::runner::chain) of stages, and a pipeline with a
//! [slow journal](crate::runner::slow_journal). Each stage is on a thread that is not pinned.

use std::time::Duration;

use super::common::{CROSSBEAM, DISRUPTOR, P50, UNPINNED};
use super::disruptor::peers_on_shared_cores;
use crate::runner::harness::{Setup, Traffic};
use crate::runner::queues;
use crate::scenario::Metric::{Cpu, Time};
use crate::scenario::{Comparison, Queue, Scenario, compare, scenario};

pub(super) fn all() -> Vec<Scenario> {
    vec![
        full_speed(),
        paced(3, None),
        paced(10, Some(1.3)),
        slow_journal("50,000", Duration::from_micros(20), 15_000),
        slow_journal("10,000", Duration::from_micros(100), 4_096),
    ]
}

fn ringlog_and_channels(stages: u64) -> Vec<Queue> {
    vec![
        Queue::new("ringlog", move |setup| {
            queues::ringlog::chain(setup, stages)
        }),
        Queue::new("crossbeam-channel each", move |setup| {
            queues::crossbeam::chain(setup, stages)
        }),
    ]
}

fn full_speed() -> Scenario {
    let mut queues = ringlog_and_channels(2);
    queues.extend(peers_on_shared_cores(queues::disruptor::chain_of_2));

    scenario(
        "Single producer, one stage changes a record, the next reads it",
        Setup {
            records: 2_000_000,
            ..UNPINNED
        },
        queues,
        [compare(Time, CROSSBEAM), compare(Time, DISRUPTOR)],
    )
}

/// At this rate, every stage is asleep when a record arrives.
fn paced(stages: u64, latency_limit: Option<f64>) -> Scenario {
    scenario(
        format!("Single producer, {stages} stages at 500 records/s"),
        Setup {
            traffic: Traffic::Sleeping(Duration::from_millis(2)),
            records: 150,
            ..UNPINNED
        },
        ringlog_and_channels(stages),
        [
            Comparison {
                limit: latency_limit,
                ..compare(P50, CROSSBEAM)
            },
            compare(Cpu, CROSSBEAM),
        ],
    )
}

fn slow_journal(rate: &str, period: Duration, records: u64) -> Scenario {
    let queues = [
        Queue::new("ringlog", move |setup| {
            queues::ringlog::slow_journal(setup, period)
        }),
        Queue::new("crossbeam-channel each", move |setup| {
            queues::crossbeam::slow_journal(setup, period)
        }),
    ];
    let engine_cpu = Comparison {
        limit: Some(2.5),
        ..compare(Cpu, CROSSBEAM)
    };

    scenario(
        format!("Slow journal at {rate} records/s (engine's CPU, pricer's latency)"),
        Setup {
            traffic: Traffic::Paced(period),
            records,
            ..UNPINNED
        },
        queues,
        [engine_cpu, compare(P50, CROSSBEAM)],
    )
}
