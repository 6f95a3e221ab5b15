//! [Chains](crate::chain) of stages, each on a thread that is not pinned.

use std::time::Duration;

use super::common::{CROSSBEAM, DISRUPTOR, P50, UNPINNED};
use super::disruptor::peers_on_shared_cores;
use crate::harness::{Setup, Traffic};
use crate::queues;
use crate::scenario::Metric::{Cpu, Time};
use crate::scenario::{Queue, Scenario, compare, scenario};

pub(super) fn all() -> Vec<Scenario> {
    vec![full_speed(), paced(3), paced(10)]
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
fn paced(stages: u64) -> Scenario {
    scenario(
        format!("Single producer, {stages} stages at 500 records/s"),
        Setup {
            traffic: Traffic::Sleeping(Duration::from_millis(2)),
            records: 150,
            ..UNPINNED
        },
        ringlog_and_channels(stages),
        [compare(P50, CROSSBEAM), compare(Cpu, CROSSBEAM)],
    )
}
