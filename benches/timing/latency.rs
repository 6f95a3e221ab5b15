//! Latency with criterion: p50, p99 and p99.9 of a round trip, of one way, and of a chain of stages.
//!
//! Run it with `cargo bench -p ringlog-benches --bench latency [FILTER]`, which needs two idle
//! cores and takes about two minutes without a filter. To compare two commits, add
//! `-- --save-baseline NAME` for the first and `-- --baseline NAME` for the second.
//!
//! An iteration is a run of many records through new topics. The time that criterion reports is
//! the percentile of such a run, and not how long the run took.

#[allow(dead_code, reason = "`comparison` uses the rest of this module")]
mod runner;

use std::env;
use std::time::Duration;

use criterion::{Criterion, SamplingMode};
use runner::harness::{Placement, Receivers, Setup, Traffic};
use runner::queues;
use runner::queues::ringlog::Options;

/// A million records per second.
const ONE_WAY: Traffic = Traffic::Paced(Duration::from_micros(1));

const WORKLOADS: [(&str, Traffic, Options); 6] = [
    ("round_trip/spinning", Traffic::RoundTrip, Options::SPINNING),
    ("round_trip/default", Traffic::RoundTrip, Options::TOPIC),
    ("one_way/spinning", ONE_WAY, Options::SPINNING),
    ("one_way/default", ONE_WAY, Options::TOPIC),
    (
        "two_stages/spinning",
        Traffic::ThroughStages,
        Options::SPINNING,
    ),
    (
        "two_stages/default",
        Traffic::ThroughStages,
        Options::PRODUCER,
    ),
];

const PERCENTILES: [f64; 3] = [50.0, 99.0, 99.9];

fn main() {
    // A run has 20 records above its p99.9. Under `cargo test` it only has to work.
    let is_measuring = env::args().any(|arg| arg == "--bench");
    let records = if is_measuring { 20_000 } else { 20 };

    let mut criterion = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(4))
        .configure_from_args();

    for (name, traffic, options) in WORKLOADS {
        let setup = setup(traffic, records);
        let mut group = criterion.benchmark_group(name);
        group.sampling_mode(SamplingMode::Flat);

        for percentile in PERCENTILES {
            let run = || {
                let sample = match traffic {
                    Traffic::ThroughStages => queues::ringlog::chain(&setup, 2, options),
                    _ => queues::ringlog::run(&setup, options),
                };
                Duration::from_nanos(sample.latencies.value_at_percentile(percentile))
            };

            // Criterion divides the sum by the number of iterations.
            group.bench_function(format!("p{percentile}"), |bencher| {
                bencher.iter_custom(|iterations| (0..iterations).map(|_| run()).sum());
            });
        }
        group.finish();
    }
    criterion.final_summary();
}

/// One sender and one receiver on a core each, with the default capacity.
fn setup(traffic: Traffic, records: u64) -> Setup {
    Setup {
        traffic,
        records,
        capacity: 8192,
        senders: 1,
        receivers: Receivers::FanOut(1),
        batch: 1,
        work: 0,
        handler_work: Duration::ZERO,
        partitions: 1,
        placement: Placement::TwoCores,
        is_lossy: false,
    }
}
