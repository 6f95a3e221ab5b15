//! End-to-end throughput with criterion: records per second from the first publish until every
//! group has committed the last one.
//!
//! Run it with `cargo bench -p ringlog-benches --bench throughput [FILTER]`, which takes about five
//! minutes without a filter. Every sample uses a new broker with the default wait strategy, and
//! verifies what the members received. To compare two commits, add `-- --save-baseline NAME` for
//! the first and `-- --baseline NAME` for the second.

use std::env;
use std::time::Duration;

use criterion::{Criterion, SamplingMode, Throughput};
use ringlog_benches::workload::{Publish, Receive, Workload};

const BASE: Workload = Workload::BASE;

const WORKLOADS: &[(&str, Workload)] = &[
    (
        "producer/single/handler",
        producer(Publish::SingleProducer, Receive::Handler),
    ),
    (
        "producer/single/batch_handler",
        producer(Publish::SingleProducer, Receive::BatchHandler),
    ),
    (
        "producer/in_place/handler",
        producer(Publish::InPlace, Receive::Handler),
    ),
    (
        "producer/in_place/batch_handler",
        producer(Publish::InPlace, Receive::BatchHandler),
    ),
    (
        "producer/batch_of_64/handler",
        producer(Publish::ProducerBatches, Receive::Handler),
    ),
    (
        "producer/batch_of_64/batch_handler",
        producer(Publish::ProducerBatches, Receive::BatchHandler),
    ),
    ("publish/1_thread", BASE),
    (
        "publish/4_threads",
        Workload {
            producers: 4,
            ..BASE
        },
    ),
    (
        "publish/keyed",
        Workload {
            publish: Publish::Keyed,
            partitions: 4,
            ..BASE
        },
    ),
    (
        "publish/batch_of_64",
        Workload {
            publish: Publish::Batches,
            ..BASE
        },
    ),
    (
        "receive/push",
        Workload {
            receive: Receive::Handler,
            ..BASE
        },
    ),
    (
        "receive/pull",
        Workload {
            receive: Receive::Pull,
            ..BASE
        },
    ),
    ("receive/fan_out_to_3", Workload { groups: 3, ..BASE }),
    ("receive/work_queue_of_2", Workload { members: 2, ..BASE }),
    (
        "receive/drop_oldest",
        Workload {
            drop_oldest: true,
            ..BASE
        },
    ),
];

const fn producer(publish: Publish, receive: Receive) -> Workload {
    Workload {
        publish,
        receive,
        ..BASE
    }
}

fn main() {
    // An iteration has enough records to make starting threads and closing negligible. Under
    // `cargo test` it only has to wrap around the small ring.
    let records: u64 = if env::args().any(|arg| arg == "--bench") {
        1 << 18
    } else {
        1 << 12
    };
    let mut criterion = Criterion::default()
        .sample_size(20)
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(4))
        .configure_from_args();
    for &(name, workload) in WORKLOADS {
        let mut group = criterion.benchmark_group(name);
        group
            .throughput(Throughput::Elements(records))
            .sampling_mode(SamplingMode::Flat);
        for capacity in [1024, 65_536] {
            let workload = Workload {
                capacity,
                ..workload
            };
            group.bench_function(format!("capacity_{capacity}/32_bytes"), |bencher| {
                bencher.iter_custom(|n| workload.run::<1>(n * records));
            });
            group.bench_function(format!("capacity_{capacity}/256_bytes"), |bencher| {
                bencher.iter_custom(|n| workload.run::<8>(n * records));
            });
        }
        group.finish();
    }
    criterion.final_summary();
}
