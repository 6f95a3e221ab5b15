//! ringlog against the `disruptor` crate.
//!
//! The *stock* disruptor spins, as its users write it. That is not always its best setting, because it
//! slows the other thread down. So it also runs with other ways to wait and with a hand-written pause,
//! and the best of those is the *tuned* one. Its readers always take batches, and are the peer of both
//! kinds of handler.

use std::time::Duration;

use ringlog::config::WaitStrategy;

use super::common::{
    BATCH_HANDLER, DISRUPTOR, P50, PRODUCER, ROUND_TRIP, THROUGHPUT, TOPIC, Topology, against,
    both_handlers, compare_both_handlers, crossbeam, disruptor, named, photon_ring, ringlog, rtrb,
    spinning, with_batch_handler,
};
use crate::runner::harness::Placement::Unpinned;
use crate::runner::harness::{Receivers, Setup, Traffic};
use crate::runner::queues::disruptor::{self as peer, multi, single};
use crate::runner::queues::ringlog::{Options, Publish};
use crate::runner::queues::{self, Wait};
use crate::scenario::Metric::{Percentile, Time};
use crate::scenario::{Queue, Scenario, compare, scenario};

const STOCK: &[&str] = &["disruptor, spinning"];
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
        burst_and_reply(),
        round_trip_through_topic(),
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
fn peers_on_own_cores(run: Topology) -> [Queue; 5] {
    [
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
            compare(P50, DISRUPTOR),
            compare(Percentile(99.0), DISRUPTOR),
            compare(Percentile(99.8), DISRUPTOR),
            compare(Percentile(99.9), DISRUPTOR),
            compare(Percentile(99.99), DISRUPTOR),
            compare(P50, &["rtrb", "photon-ring"]),
        ],
    )
}

fn burst_and_reply() -> Scenario {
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
        ],
        [compare(P50, STOCK), compare(P50, STOCK).of(BUSY_SPIN)],
    )
}

/// The peer is the disruptor's single producer, although a `Topic` allows several publishers.
fn round_trip_through_topic() -> Scenario {
    let options = Options {
        publish: Publish::Topic,
        ..Options::SPINNING
    };

    scenario(
        "Round trip through Topic, spinning",
        Setup {
            records: 80_000,
            ..ROUND_TRIP
        },
        [ringlog(options), disruptor(single, Wait::Spin)],
        [
            compare(P50, DISRUPTOR),
            compare(Percentile(99.0), DISRUPTOR),
            compare(Percentile(99.8), DISRUPTOR),
            compare(Percentile(99.9), DISRUPTOR),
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
            compare(P50, DISRUPTOR),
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
