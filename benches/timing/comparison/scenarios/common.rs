//! The setups and the queues that several sections use.

use std::time::Duration;

use ringlog_benches::Payload;
use ringlog_benches::workload::Receive;

use crate::runner::harness::{Placement, Receivers, Sample, Setup, Traffic};
use crate::runner::queues::ringlog::Options;
use crate::runner::queues::{self, Wait};
use crate::scenario::Metric::{self, Percentile, Time};
use crate::scenario::{Comparison, Queue, compare};
use crate::tasks::Budget;

pub(super) const P50: Metric = Percentile(50.0);
pub(super) const DISRUPTOR: &[&str] = &["disruptor"];
pub(super) const STOCK: &[&str] = &["disruptor, stock"];
pub(super) const CROSSBEAM: &[&str] = &["crossbeam-channel"];
pub(super) const TOKIO: &[&str] = &["tokio"];
pub(super) const FOR_EACH: &str = "ringlog, for_each";
pub(super) const NEVER_SLEEPING: &str = "ringlog, never sleeping";
pub(super) const PULL: &str = "ringlog, recv + ack";
pub(super) const PUBLISH_BATCH: &str = "ringlog, publish_batch";
pub(super) const BATCH_HANDLER: &str = "ringlog, batch handler";

pub(super) const THROUGHPUT: Setup = Setup {
    traffic: Traffic::Throughput,
    records: 4_000_000,
    capacity: 1024,
    senders: 1,
    receivers: Receivers::FanOut(1),
    batch: 1,
    work: 0,
    handler_work: Duration::ZERO,
    partitions: 1,
    placement: Placement::TwoCores,
    is_lossy: false,
};
pub(super) const ROUND_TRIP: Setup = Setup {
    traffic: Traffic::RoundTrip,
    records: 200_000,
    ..THROUGHPUT
};

/// The capacity that a topic has by default. The peers get the same.
pub(super) const DEFAULTS: Setup = Setup {
    capacity: 8192,
    ..THROUGHPUT
};
/// For more threads than cores, and for tasks.
pub(super) const UNPINNED: Setup = Setup {
    placement: Placement::Unpinned,
    ..DEFAULTS
};

pub(super) const TOPIC: Options = Options::TOPIC;
pub(super) const PRODUCER: Options = Options::PRODUCER;

pub(super) fn ringlog(options: Options) -> Queue {
    let name = match options.driver {
        Receive::Handler => "ringlog",
        Receive::BatchHandler => BATCH_HANDLER,
        Receive::ForEach => FOR_EACH,
        Receive::Pull => PULL,
    };
    named(name, options)
}

/// ringlog under a name that tells it from the other variants in its scenario.
pub(super) fn named(name: &'static str, options: Options) -> Queue {
    Queue::new(name, move |setup| queues::ringlog::run(setup, options))
}

pub(super) fn with_batch_handler(options: Options) -> Options {
    Options {
        driver: Receive::BatchHandler,
        ..options
    }
}

/// ringlog with a per-record handler and with a batch handler.
pub(super) fn both_handlers(options: Options) -> Vec<Queue> {
    vec![ringlog(options), ringlog(with_batch_handler(options))]
}

/// Compares the time of each of [`both_handlers`] with the same peers.
pub(super) fn compare_both_handlers(peers: &'static [&'static str]) -> [Comparison; 2] {
    [compare(Time, peers), compare(Time, peers).of(BATCH_HANDLER)]
}

/// One of the functions in [`queues::disruptor`].
pub(super) type Topology = fn(&Setup, queues::disruptor::Options) -> Sample;

/// The disruptor with readers that never pause.
pub(super) fn disruptor(run: Topology, wait: Wait) -> Queue {
    let name = match wait {
        Wait::Busy => STOCK[0],
        Wait::Spin => "disruptor, hinted",
        Wait::Backoff => "disruptor, backing off",
        Wait::Yield => "disruptor, yielding",
    };
    let options = queues::disruptor::Options { wait, pause: None };
    Queue::new(name, move |setup| run(setup, options))
}

pub(super) fn rtrb(wait: Wait) -> Queue {
    let name = match wait {
        Wait::Busy | Wait::Spin => "rtrb, spinning",
        Wait::Backoff => "rtrb, backing off",
        Wait::Yield => "rtrb, yielding",
    };
    Queue::new(name, move |setup| queues::rtrb::run(setup, wait))
}

pub(super) fn photon_ring(wait: Wait, drop_oldest: bool) -> Queue {
    let name = match wait {
        Wait::Busy | Wait::Spin => "photon-ring, spinning",
        Wait::Backoff => "photon-ring, backing off",
        Wait::Yield => "photon-ring, yielding",
    };
    Queue::new(name, move |setup| {
        queues::photon_ring::run(setup, wait, drop_oldest)
    })
}

pub(super) fn crossbeam() -> Queue {
    Queue::new("crossbeam-channel", queues::crossbeam::run::<Payload>)
}

pub(super) fn tokio_broadcast() -> Queue {
    Queue::new("tokio broadcast", queues::tokio::broadcast)
}

pub(super) fn noise_floor() -> Queue {
    Queue::new("noise floor", queues::noise_floor::run)
}

/// The queues that can spin, with a `Producer` for ringlog.
pub(super) fn spinning() -> [Queue; 6] {
    [
        ringlog(Options::SPINNING),
        disruptor(queues::disruptor::single, Wait::Busy),
        disruptor(queues::disruptor::single, Wait::Spin),
        rtrb(Wait::Spin),
        photon_ring(Wait::Spin, false),
        noise_floor(),
    ]
}

/// A tokio channel with and without its cooperative budget, under the two names.
pub(super) fn both_budgets(
    [default, unconstrained]: [&'static str; 2],
    run: impl Fn(&Setup, Budget) -> Sample + Copy + 'static,
) -> [Queue; 2] {
    [
        Queue::new(default, move |setup| run(setup, Budget::Default)),
        Queue::new(unconstrained, move |setup| {
            run(setup, Budget::Unconstrained)
        }),
    ]
}

/// ringlog, followed by its peers.
pub(super) fn against(
    peers: impl IntoIterator<Item = Queue>,
    ours: impl Fn(&Setup) -> Sample + 'static,
) -> Vec<Queue> {
    let mut queues = vec![Queue::new("ringlog", ours)];
    queues.extend(peers);
    queues
}
