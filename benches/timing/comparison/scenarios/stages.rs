//! [Chains](crate::runner::chain) of stages, and a pipeline with a
//! [slow journal](crate::runner::slow_journal). Each stage is on a thread that is not pinned.

use std::time::Duration;

use ringlog::config::WaitStrategy;

use super::common::{
    CROSSBEAM, DISRUPTOR, NEVER_SLEEPING, P50, PRODUCER, Topology, UNPINNED, disruptor,
};
use super::disruptor::peers_on_shared_cores;
use crate::runner::harness::{Setup, Traffic};
use crate::runner::queues::ringlog::Options;
use crate::runner::queues::{self, Wait};
use crate::scenario::Metric::{Cpu, Time};
use crate::scenario::{Comparison, Queue, Scenario, compare, scenario};

pub(super) fn all() -> Vec<Scenario> {
    vec![
        full_speed(),
        round_trip(),
        paced(3, None),
        paced(10, Some(1.3)),
        slow_journal("50,000", Duration::from_micros(20), 15_000),
        slow_journal("10,000", Duration::from_micros(100), 4_096),
    ]
}

fn ringlog_and_channels(stages: u64) -> Vec<Queue> {
    vec![
        Queue::new("ringlog", move |setup| {
            queues::ringlog::chain(setup, stages, PRODUCER)
        }),
        Queue::new("crossbeam-channel each", move |setup| {
            queues::crossbeam::chain(setup, stages)
        }),
    ]
}

fn full_speed() -> Scenario {
    let yielding = Options {
        wait: WaitStrategy::Yield,
        ..PRODUCER
    };
    let mut queues = ringlog_and_channels(2);
    queues.push(Queue::new(NEVER_SLEEPING, move |setup| {
        queues::ringlog::chain(setup, 2, yielding)
    }));
    queues.extend(peers_on_shared_cores(|setup, options| {
        queues::disruptor::chain(setup, 2, options)
    }));

    scenario(
        "Single producer, one stage changes a record, the next reads it",
        Setup {
            records: 2_000_000,
            ..UNPINNED
        },
        queues,
        [
            compare(Time, CROSSBEAM),
            compare(Time, DISRUPTOR).at_most(1.2),
            compare(Time, DISRUPTOR).of(NEVER_SLEEPING),
        ],
    )
}

/// The last stage is on the thread that publishes, so there are three threads.
fn round_trip() -> Scenario {
    let chain: Topology = |setup, options| queues::disruptor::chain(setup, 3, options);

    let mut queues = ringlog_and_channels(3);
    queues.extend([Wait::Yield, Wait::Backoff].map(|wait| disruptor(chain, wait)));

    scenario(
        "Round trip through three stages",
        Setup {
            traffic: Traffic::ThroughStages,
            records: 20_000,
            ..UNPINNED
        },
        queues,
        [
            compare(P50, CROSSBEAM),
            compare(P50, DISRUPTOR).at_most(1.2),
        ],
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
    let engine_cpu = compare(Cpu, CROSSBEAM).at_most(2.5);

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
