//! The pipeline of `examples/market`, against the same one on the disruptor.

use std::time::Duration;

use market::STAGES;
use ringlog::config::WaitStrategy;

use super::common::{DISRUPTOR, NEVER_SLEEPING, P50, UNPINNED};
use crate::pipeline;
use crate::runner::harness::{Setup, Traffic, cores};
use crate::runner::queues::Wait;
use crate::scenario::Metric::{Percentile, Time};
use crate::scenario::{Queue, Scenario, compare, scenario};

pub(super) fn all() -> Vec<Scenario> {
    vec![full_speed(), paced()]
}

fn queues() -> Vec<Queue> {
    let ours = |name, wait| Queue::new(name, move |setup| pipeline::ringlog(setup, wait));
    let peer = |name, wait| Queue::new(name, move |setup| pipeline::disruptor(setup, wait));

    let mut queues = vec![
        ours("ringlog", WaitStrategy::default()),
        peer("disruptor, yielding", Wait::Yield),
        peer("disruptor, backing off", Wait::Backoff),
    ];

    // As with the example's `--spin`, the stages spin only if each of them has a core.
    if cores().len() >= STAGES.len() {
        queues.push(ours(NEVER_SLEEPING, WaitStrategy::BusySpin));
        queues.push(peer("disruptor, hinted", Wait::Spin));
    } else {
        queues.push(ours(NEVER_SLEEPING, WaitStrategy::Yield));
    }
    queues
}

fn full_speed() -> Scenario {
    scenario(
        "Orders at full speed",
        Setup {
            records: 200_000,
            ..UNPINNED
        },
        queues(),
        [
            compare(Time, DISRUPTOR),
            compare(Time, DISRUPTOR).of(NEVER_SLEEPING),
        ],
    )
}

/// The example's default rate.
fn paced() -> Scenario {
    scenario(
        "20,000 orders/s",
        Setup {
            traffic: Traffic::Paced(Duration::from_micros(50)),
            records: 10_000,
            ..UNPINNED
        },
        queues(),
        [
            compare(P50, DISRUPTOR).at_most(1.05),
            compare(Percentile(99.0), DISRUPTOR),
            compare(P50, DISRUPTOR).of(NEVER_SLEEPING),
            compare(Percentile(99.0), DISRUPTOR).of(NEVER_SLEEPING),
        ],
    )
}
