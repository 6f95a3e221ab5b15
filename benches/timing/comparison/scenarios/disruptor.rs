//! ringlog against the `disruptor` crate, with a small and a large ring.
//!
//! Spinning is not always the disruptor's best setting, because it slows the other thread down. So
//! it also runs yielding, and only yielding where there are more threads than cores.

use std::time::Duration;

use ringlog_benches::workload::Receive;

use super::common::{
    BATCH_HANDLER, DISRUPTOR, P50, PAUSING, PRODUCER, ROUND_TRIP, THROUGHPUT, TOPIC, crossbeam,
    disruptor, photon_ring, ringlog, rtrb, spinning,
};
use crate::harness::Placement::Unpinned;
use crate::harness::{Receivers, Sample, Setup, Traffic};
use crate::queues::Wait;
use crate::queues::disruptor::{self as peer, multi, single};
use crate::queues::ringlog::Options;
use crate::scenario::Metric::{Percentile, Time};
use crate::scenario::{Scenario, compare, scenario};

const YIELDING: Options = Options {
    wait: Wait::Yield,
    ..PRODUCER
};

pub(super) fn all() -> Vec<Scenario> {
    let mut all = Vec::new();
    for (capacity, label) in [(1_024, "1,024"), (65_536, "65,536")] {
        let scenarios = [
            round_trip(),
            one_way(),
            single_producer(),
            one_publisher(),
            four_publishers(),
            batches("Batches of 64, single producer", PRODUCER, single),
            batches("Batches of 64, multi-producer", TOPIC, multi),
            fan_out(),
            diamond(),
        ];

        for mut scenario in scenarios {
            scenario.name = format!("{}, capacity {label}", scenario.name);
            scenario.setup.capacity = capacity;
            all.push(scenario);
        }
    }
    all
}

fn round_trip() -> Scenario {
    scenario(
        "Round trip, spinning",
        ROUND_TRIP,
        spinning(),
        [
            compare(P50, DISRUPTOR).required(1.2).goal(0.9),
            compare(Percentile(99.0), DISRUPTOR).required(1.4).goal(0.9),
            compare(Percentile(99.9), DISRUPTOR),
            compare(Percentile(99.99), DISRUPTOR),
            compare(P50, &["rtrb", "photon-ring"]),
        ],
    )
}

fn one_way() -> Scenario {
    scenario(
        "One way at 1 M records/s, spinning",
        Setup {
            traffic: Traffic::Paced(Duration::from_micros(1)),
            records: 200_000,
            ..THROUGHPUT
        },
        spinning(),
        [
            compare(P50, DISRUPTOR).required(1.2).goal(0.9),
            compare(Percentile(99.0), DISRUPTOR),
        ],
    )
}

fn single_producer() -> Scenario {
    scenario(
        "Single producer",
        THROUGHPUT,
        [
            ringlog(PRODUCER),
            disruptor(single, Wait::Spin),
            disruptor(single, Wait::Yield),
            disruptor(single, Wait::Pause),
            rtrb(Wait::Yield),
            photon_ring(Wait::Yield, false),
        ],
        [
            compare(Time, DISRUPTOR).required(1.1).goal(0.8),
            compare(Time, PAUSING).required(1.5).goal(0.9),
        ],
    )
}

fn one_publisher() -> Scenario {
    scenario(
        "Topic::publish from one thread",
        THROUGHPUT,
        [
            ringlog(TOPIC),
            disruptor(multi, Wait::Spin),
            disruptor(multi, Wait::Yield),
            disruptor(multi, Wait::Pause),
        ],
        [
            compare(Time, DISRUPTOR).required(0.75).goal(0.4),
            compare(Time, PAUSING),
        ],
    )
}

fn four_publishers() -> Scenario {
    scenario(
        "Topic::publish from 4 threads",
        Setup {
            senders: 4,
            records: 2_000_000,
            placement: Unpinned,
            ..THROUGHPUT
        },
        [
            ringlog(TOPIC),
            disruptor(multi, Wait::Yield),
            disruptor(multi, Wait::Pause),
            crossbeam(),
        ],
        [
            compare(Time, DISRUPTOR).required(1.0).goal(0.4),
            compare(Time, PAUSING),
        ],
    )
}

fn batches(name: &str, options: Options, peer: fn(&Setup, Wait) -> Sample) -> Scenario {
    scenario(
        name,
        Setup {
            batch: 64,
            records: 16_000_000,
            ..THROUGHPUT
        },
        [
            ringlog(Options {
                driver: Receive::BatchHandler,
                ..options
            }),
            disruptor(peer, Wait::Spin),
            disruptor(peer, Wait::Yield),
            rtrb(Wait::Spin),
            rtrb(Wait::Yield),
        ],
        [
            compare(Time, DISRUPTOR)
                .of(BATCH_HANDLER)
                .required(1.25)
                .goal(0.9),
            compare(Time, &["rtrb"]).of(BATCH_HANDLER),
        ],
    )
}

fn fan_out() -> Scenario {
    scenario(
        "Fan-out to 3 groups",
        Setup {
            receivers: Receivers::FanOut(3),
            placement: Unpinned,
            ..THROUGHPUT
        },
        [
            ringlog(YIELDING),
            disruptor(peer::fan_out_to_3, Wait::Yield),
        ],
        [compare(Time, DISRUPTOR).required(1.4).goal(0.9)],
    )
}

fn diamond() -> Scenario {
    scenario(
        "Diamond of 3 stages",
        Setup {
            receivers: Receivers::Diamond,
            placement: Unpinned,
            ..THROUGHPUT
        },
        [
            ringlog(YIELDING),
            ringlog(Options {
                driver: Receive::BatchHandler,
                ..YIELDING
            }),
            disruptor(peer::diamond, Wait::Yield),
        ],
        [
            compare(Time, DISRUPTOR).required(1.4).goal(0.9),
            compare(Time, DISRUPTOR).of(BATCH_HANDLER),
        ],
    )
}
