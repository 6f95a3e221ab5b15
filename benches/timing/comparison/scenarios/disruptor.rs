//! ringlog against the `disruptor` crate.
//!
//! The *stock* disruptor waits with the crate's own `BusySpin`, as its users write it. That is not its best
//! setting, because it slows the other thread down. So it also runs with a spin-loop hint, with other ways
//! to wait and with a hand-written pause, and the best of all is the *tuned* one. Its readers always take
//! batches, and are the peer of both kinds of handler.

use std::time::Duration;

use ringlog::config::WaitStrategy;
use ringlog_benches::workload::Receive;

use super::common::{
    BATCH_HANDLER, DISRUPTOR, FOR_EACH, P50, PRODUCER, PULL, ROUND_TRIP, STOCK, THROUGHPUT, TOPIC,
    Topology, against, both_handlers, compare_both_handlers, crossbeam, disruptor, named,
    photon_ring, ringlog, rtrb, spinning, with_batch_handler,
};
use crate::runner::harness::Placement::Unpinned;
use crate::runner::harness::{Receivers, Setup, Traffic};
use crate::runner::message::WithDestructor;
use crate::runner::queues::disruptor::{self as peer, multi, single};
use crate::runner::queues::ringlog::{Options, Publish, by_producer};
use crate::runner::queues::{self, Wait};
use crate::scenario::Metric::{self, Percentile, Time};
use crate::scenario::{Comparison, Queue, Scenario, compare, scenario};

const BUSY_SPIN: &str = "ringlog, BusySpin";
const IN_PLACE: &str = "ringlog, in place";

const RESERVING: Options = Options {
    publish: Publish::InPlace,
    ..PRODUCER
};

pub(super) fn all(capacity: usize) -> Vec<Scenario> {
    let mut all = vec![
        single_publishes(),
        single_publishes_with_prices(),
        batches(),
        three_readers(
            "Fan-out to 3 groups",
            Receivers::FanOut(3),
            peer::fan_out_to_3,
        ),
        three_readers("Diamond of 3 stages", Receivers::Diamond, peer::diamond),
        round_trip(),
        round_trip_by_interface(),
        round_trip_through_two_stages(),
        burst_and_reply(),
        one_way(),
        first_record(),
        one_publisher(),
        four_publishers(),
        batches_through_topic(),
    ];

    for scenario in &mut all {
        scenario.setup.capacity = capacity;
    }
    all
}

/// The disruptor's settings if each thread has a core.
fn peers_on_own_cores(run: Topology) -> [Queue; 6] {
    [
        disruptor(run, Wait::Busy),
        disruptor(run, Wait::Spin),
        disruptor(run, Wait::Backoff),
        pausing("disruptor, pausing 1 µs", run, Wait::Spin, 1),
        pausing("disruptor, pausing 4 µs", run, Wait::Spin, 4),
        pausing("disruptor, backing off, pausing", run, Wait::Backoff, 1),
    ]
}

/// The disruptor's settings if there may be more threads than cores, which rules out spinning.
pub(super) fn peers_on_shared_cores(run: Topology) -> [Queue; 4] {
    [
        disruptor(run, Wait::Yield),
        disruptor(run, Wait::Backoff),
        pausing("disruptor, pausing 1 µs", run, Wait::Yield, 1),
        pausing("disruptor, pausing 4 µs", run, Wait::Yield, 4),
    ]
}

fn pausing(name: &'static str, run: Topology, wait: Wait, microseconds: u64) -> Queue {
    let options = peer::Options {
        wait,
        pause: Some(Duration::from_micros(microseconds)),
    };
    Queue::new(name, move |setup| run(setup, options))
}

fn single_publishes() -> Scenario {
    const IN_PLACE_BATCH_HANDLER: &str = "ringlog, in place, batch handler";

    let mut queues = both_handlers(PRODUCER);
    queues.push(named(BUSY_SPIN, Options::SPINNING));
    queues.push(named(IN_PLACE, RESERVING));
    queues.push(named(IN_PLACE_BATCH_HANDLER, with_batch_handler(RESERVING)));
    queues.extend(peers_on_own_cores(single));
    queues.extend([rtrb(Wait::Backoff), photon_ring(Wait::Backoff, false)]);

    scenario(
        "Single publishes",
        THROUGHPUT,
        queues,
        [
            compare(Time, STOCK),
            compare(Time, DISRUPTOR),
            compare(Time, STOCK).of(BUSY_SPIN),
            compare(Time, DISRUPTOR).of(BUSY_SPIN),
            compare(Time, DISRUPTOR).of(BATCH_HANDLER),
            compare(Time, DISRUPTOR).of(IN_PLACE),
            compare(Time, DISRUPTOR).of(IN_PLACE_BATCH_HANDLER),
        ],
    )
}

fn single_publishes_with_prices() -> Scenario {
    scenario(
        "Single publishes, prices handler",
        THROUGHPUT,
        against(peers_on_own_cores(peer::prices), queues::ringlog::prices),
        [compare(Time, STOCK), compare(Time, DISRUPTOR)],
    )
}

fn batches() -> Scenario {
    let mut queues = both_handlers(PRODUCER);
    queues.push(named(IN_PLACE, with_batch_handler(RESERVING)));
    queues.extend(peers_on_own_cores(single));
    queues.extend([rtrb(Wait::Spin), rtrb(Wait::Backoff)]);

    let [per_record, by_batch] = compare_both_handlers(DISRUPTOR);
    scenario(
        "Batches of 64",
        Setup {
            batch: 64,
            records: 5_000_000,
            ..THROUGHPUT
        },
        queues,
        [
            per_record,
            compare(Time, STOCK).of(BATCH_HANDLER),
            by_batch,
            compare(Time, STOCK).of(IN_PLACE),
            compare(Time, DISRUPTOR).of(IN_PLACE),
            compare(Time, &["rtrb"]).of(BATCH_HANDLER),
        ],
    )
}

fn three_readers(name: &str, receivers: Receivers, peer: Topology) -> Scenario {
    const YIELDING: &str = "ringlog, yielding";

    let yielding = Options {
        wait: WaitStrategy::Yield,
        ..PRODUCER
    };
    let mut queues = both_handlers(PRODUCER);
    queues.push(named(YIELDING, yielding));
    queues.extend(peers_on_shared_cores(peer));

    let [per_record, by_batch] = compare_both_handlers(DISRUPTOR);
    scenario(
        name,
        Setup {
            receivers,
            records: 2_000_000,
            placement: Unpinned,
            ..THROUGHPUT
        },
        queues,
        [per_record, by_batch, compare(Time, DISRUPTOR).of(YIELDING)],
    )
}

fn round_trip() -> Scenario {
    scenario(
        "Round trip, spinning",
        Setup {
            records: 80_000,
            ..ROUND_TRIP
        },
        spinning(),
        [
            compare(P50, STOCK),
            compare(P50, DISRUPTOR).at_most(1.05),
            compare(Percentile(99.0), STOCK),
            compare(Percentile(99.0), DISRUPTOR).at_most(1.1),
            compare(Percentile(99.9), STOCK),
            compare(Percentile(99.9), DISRUPTOR),
            compare(Percentile(99.99), DISRUPTOR),
            compare(P50, &["rtrb", "photon-ring"]),
        ],
    )
}

/// The peer is always the disruptor's single producer, with a payload that has no destructor.
fn round_trip_by_interface() -> Scenario {
    const DEFAULT_WAIT: &str = "ringlog, default wait";
    const DESTRUCTOR: &str = "ringlog, destructor";
    const THROUGH_TOPIC: &str = "ringlog, Topic";

    let with_driver = |driver| {
        ringlog(Options {
            driver,
            ..Options::SPINNING
        })
    };
    let through_topic = Options {
        publish: Publish::Topic,
        ..Options::SPINNING
    };
    let with_destructor = |setup: &_| by_producer::<WithDestructor>(setup, Options::SPINNING);

    let queues = [
        named(DEFAULT_WAIT, PRODUCER),
        Queue::new(DESTRUCTOR, with_destructor),
        with_driver(Receive::ForEach),
        disruptor(single, Wait::Busy),
        disruptor(single, Wait::Spin),
        with_driver(Receive::BatchHandler),
        with_driver(Receive::Pull),
        named(THROUGH_TOPIC, through_topic),
    ];
    let limits = [
        (DEFAULT_WAIT, 1.05),
        (DESTRUCTOR, 1.05),
        (FOR_EACH, 1.05),
        (BATCH_HANDLER, 1.15),
        (PULL, 1.15),
        (THROUGH_TOPIC, 1.2),
    ];

    let setup = Setup {
        records: 40_000,
        ..ROUND_TRIP
    };
    let comparisons = limits.map(|(ours, limit)| stock_and_tuned(P50, ours, limit));
    Scenario {
        comparisons: comparisons.into_iter().flatten().collect(),
        ..scenario("Round trip", setup, queues, [])
    }
}

/// Compares `ours` with the stock disruptor, and with the tuned one, whose ratio has a `limit`.
fn stock_and_tuned(metric: Metric, ours: &'static str, limit: f64) -> [Comparison; 2] {
    [
        compare(metric, STOCK).of(ours),
        compare(metric, DISRUPTOR).of(ours).at_most(limit),
    ]
}

/// The second stage is on the thread that publishes, so that each thread has a core.
fn round_trip_through_two_stages() -> Scenario {
    let ours =
        |name, options| Queue::new(name, move |setup| queues::ringlog::chain(setup, 2, options));
    let chain: Topology = |setup, options| peer::chain(setup, 2, options);

    let [to_stock, to_tuned] = stock_and_tuned(P50, BUSY_SPIN, 1.1);
    scenario(
        "Round trip through two stages",
        Setup {
            traffic: Traffic::ThroughStages,
            records: 80_000,
            ..ROUND_TRIP
        },
        [
            ours("ringlog", PRODUCER),
            ours(BUSY_SPIN, Options::SPINNING),
            disruptor(chain, Wait::Spin),
            disruptor(chain, Wait::Busy),
        ],
        [
            to_stock,
            to_tuned,
            compare(Percentile(99.0), STOCK).of(BUSY_SPIN),
            compare(Percentile(99.0), DISRUPTOR).of(BUSY_SPIN),
            compare(P50, STOCK),
            compare(P50, DISRUPTOR),
        ],
    )
}

fn burst_and_reply() -> Scenario {
    let [to_stock, to_tuned] = stock_and_tuned(P50, BUSY_SPIN, 1.2);

    scenario(
        "Eight records and a reply",
        Setup {
            batch: 8,
            records: 50_000,
            ..ROUND_TRIP
        },
        [
            ringlog(PRODUCER),
            named(BUSY_SPIN, Options::SPINNING),
            disruptor(single, Wait::Spin),
            disruptor(single, Wait::Busy),
        ],
        [to_stock, to_tuned, compare(P50, DISRUPTOR)],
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
            compare(P50, STOCK),
            compare(P50, DISRUPTOR).at_most(1.0),
            compare(Percentile(99.0), DISRUPTOR),
        ],
    )
}

fn first_record() -> Scenario {
    const UNPREPARED: &str = "ringlog, no factory";

    let prepared = Options {
        publish: Publish::InPlace,
        ..Options::SPINNING
    };
    let queues = [
        ringlog(prepared),
        named(UNPREPARED, Options::SPINNING),
        disruptor(single, Wait::Spin),
    ];

    scenario(
        "First record of a new topic, spinning",
        Setup {
            traffic: Traffic::FirstRecord,
            records: 25,
            ..THROUGHPUT
        },
        queues,
        [
            compare(P50, DISRUPTOR),
            compare(P50, DISRUPTOR).of(UNPREPARED),
        ],
    )
}

fn one_publisher() -> Scenario {
    let spinning = Options {
        wait: WaitStrategy::BusySpin,
        ..TOPIC
    };
    let mut queues = both_handlers(TOPIC);
    queues.push(named(BUSY_SPIN, spinning));
    queues.extend(peers_on_own_cores(multi));

    scenario(
        "Topic::publish from one thread",
        Setup {
            records: 500_000,
            ..THROUGHPUT
        },
        queues,
        [
            compare(Time, STOCK),
            compare(Time, DISRUPTOR),
            compare(Time, STOCK).of(BUSY_SPIN),
            compare(Time, DISRUPTOR).of(BUSY_SPIN),
            compare(Time, DISRUPTOR).of(BATCH_HANDLER),
        ],
    )
}

fn four_publishers() -> Scenario {
    let mut queues = both_handlers(TOPIC);
    queues.extend(peers_on_shared_cores(multi));
    queues.push(crossbeam());

    scenario(
        "Topic::publish from 4 threads",
        Setup {
            senders: 4,
            records: 600_000,
            placement: Unpinned,
            ..THROUGHPUT
        },
        queues,
        compare_both_handlers(DISRUPTOR),
    )
}

fn batches_through_topic() -> Scenario {
    let mut queues = both_handlers(TOPIC);
    queues.extend(peers_on_own_cores(multi));

    scenario(
        "Batches of 64 through Topic",
        Setup {
            batch: 64,
            records: 3_000_000,
            ..THROUGHPUT
        },
        queues,
        [
            compare(Time, DISRUPTOR),
            compare(Time, STOCK).of(BATCH_HANDLER),
            compare(Time, DISRUPTOR).of(BATCH_HANDLER),
        ],
    )
}
