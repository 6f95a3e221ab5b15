//! ringlog with its default settings, against what a user would otherwise write.

use std::time::Duration;

use ringlog_benches::workload::Receive;

use super::common::{
    CROSSBEAM, DEFAULTS, P50, PUBLISH_BATCH, PULL, TOKIO, TOPIC, UNPINNED, against, both_budgets,
    both_handlers, compare_both_handlers, crossbeam, noise_floor, ringlog, tokio_broadcast,
};
use crate::runner::harness::{Placement, Receivers, Setup, Traffic};
use crate::runner::queues;
use crate::runner::queues::ringlog::Options;
use crate::scenario::Metric::{Cpu, Mean, Percentile, Time};
use crate::scenario::{Comparison, Queue, Scenario, compare, scenario};
use crate::subscriptions;
use crate::tasks::{self, Scheduler};

pub(super) fn all() -> Vec<Scenario> {
    let mut all = vec![one_handler(), round_trip()];
    all.extend(mean_round_trip());
    all.extend(work_queue());
    all.extend(key_order());

    for scheduler in [Scheduler::CurrentThread, Scheduler::MultiThread] {
        all.extend([run(scheduler), run_in_8_groups(scheduler)]);
    }
    for scheduler in [
        Scheduler::CurrentThread,
        Scheduler::MultiThread,
        Scheduler::TwoRuntimes,
    ] {
        all.extend([recv_async(scheduler), recv_async_in_8_groups(scheduler)]);
    }

    all.extend([
        streams_on_two_workers(),
        wake_up(),
        cpu_time(),
        many_subscriptions(),
    ]);
    all
}

fn one_handler() -> Scenario {
    scenario(
        "One handler",
        Setup {
            records: 800_000,
            ..DEFAULTS
        },
        [ringlog(TOPIC), crossbeam()],
        [compare(Time, CROSSBEAM)],
    )
}

fn round_trip() -> Scenario {
    let pull = Options {
        driver: Receive::Pull,
        ..TOPIC
    };

    scenario(
        "Round trip",
        Setup {
            traffic: Traffic::RoundTrip,
            records: 200_000,
            ..DEFAULTS
        },
        [ringlog(TOPIC), ringlog(pull), crossbeam(), noise_floor()],
        [
            compare(P50, CROSSBEAM),
            compare(Percentile(99.9), CROSSBEAM),
            compare(P50, CROSSBEAM).of(PULL),
        ],
    )
}

/// A percentile can hide that both threads went to sleep for every record during part of a run.
fn mean_round_trip() -> [Scenario; 2] {
    let setup = |traffic| Setup {
        traffic,
        records: 20_000,
        ..DEFAULTS
    };

    [
        scenario(
            "20,000 round trips",
            setup(Traffic::RoundTrip),
            [ringlog(TOPIC), crossbeam()],
            [compare(Mean, CROSSBEAM)],
        ),
        // On a machine that wakes threads quickly, this takes the place of the scenario above.
        scenario(
            "20,000 round trips with slow wake-ups",
            setup(Traffic::DelayedRoundTrip),
            [ringlog(TOPIC), crossbeam()],
            [compare(Mean, CROSSBEAM)],
        ),
    ]
}

fn with_work(setup: Setup) -> Setup {
    Setup {
        handler_work: Duration::from_micros(1),
        records: 300_000,
        ..setup
    }
}

/// Here and in key order, a round lasts about 200 ms, because the kernel can leave both members on
/// one core for the whole of a shorter one.
fn work_queue() -> [Scenario; 4] {
    // The publisher runs beside the two members, and no thread is pinned.
    let empty_handler = Setup {
        receivers: Receivers::Competing(2),
        records: 4_000_000,
        ..UNPINNED
    };
    let short_work = Setup {
        handler_work: Duration::from_nanos(300),
        records: 600_000,
        ..empty_handler
    };
    let backlog = Setup {
        traffic: Traffic::Backlog,
        records: 260_000,
        capacity: 262_144,
        placement: Placement::CoreForEachReceiver,
        ..with_work(empty_handler)
    };

    let variants = [
        ("empty handler", empty_handler),
        ("0.3 µs of work", short_work),
        ("1 µs of work", with_work(empty_handler)),
        ("1 µs of work, backlog", backlog),
    ];
    variants.map(|(variant, setup)| {
        let mut queues = both_handlers(TOPIC);
        queues.push(crossbeam());

        scenario(
            format!("Work queue, 2 members, {variant}"),
            setup,
            queues,
            compare_both_handlers(CROSSBEAM),
        )
    })
}

fn key_order() -> [Scenario; 4] {
    let with_keys = |keys| Setup {
        receivers: Receivers::ByKey { count: 2, keys },
        records: 2_000_000,
        ..UNPINNED
    };

    let variants = [
        ("10,000 keys", with_keys(10_000), Some(2.5)),
        (
            "10,000 keys, 1 µs of work",
            with_work(with_keys(10_000)),
            Some(1.45),
        ),
        ("100 keys, 1 µs of work", with_work(with_keys(100)), None),
        ("16 keys, 1 µs of work", with_work(with_keys(16)), None),
    ];
    variants.map(|(variant, setup, limit)| {
        let channels = Queue::new(
            "crossbeam-channel each",
            queues::crossbeam::channel_for_each_thread,
        );

        scenario(
            format!("Key order, 2 members, {variant}"),
            setup,
            [ringlog(TOPIC), channels],
            [Comparison {
                limit,
                ..compare(Time, CROSSBEAM)
            }],
        )
    })
}

const BY_RECORD: Setup = Setup {
    records: 1 << 19,
    ..UNPINNED
};
const EIGHT_GROUPS: Setup = Setup {
    receivers: Receivers::FanOut(8),
    ..BY_RECORD
};

fn mpsc_recv(scheduler: Scheduler) -> [Queue; 2] {
    both_budgets(
        ["tokio mpsc, recv", "tokio mpsc, recv, no budget"],
        move |setup, budget| tasks::mpsc(setup, scheduler, budget, tasks::recv),
    )
}

fn broadcast(scheduler: Scheduler) -> impl Iterator<Item = Queue> {
    let paced = both_budgets(
        [
            "tokio broadcast, paced",
            "tokio broadcast, paced, no budget",
        ],
        move |setup, budget| tasks::broadcast(setup, scheduler, budget, setup.capacity),
    );

    // This channel holds all records of a run.
    let large = both_budgets(
        [
            "tokio broadcast, large",
            "tokio broadcast, large, no budget",
        ],
        move |setup, budget| tasks::broadcast(setup, scheduler, budget, setup.records as usize),
    );

    paced.into_iter().chain(large)
}

fn run(scheduler: Scheduler) -> Scenario {
    scenario(
        format!("Async run(1), {scheduler}"),
        BY_RECORD,
        against(mpsc_recv(scheduler), move |setup| {
            tasks::ringlog(setup, scheduler, tasks::run)
        }),
        [compare(Time, TOKIO)],
    )
}

fn run_in_8_groups(scheduler: Scheduler) -> Scenario {
    scenario(
        format!("Async run(1) in 8 groups, {scheduler}"),
        Setup {
            records: 1 << 17,
            ..EIGHT_GROUPS
        },
        against(broadcast(scheduler), move |setup| {
            tasks::ringlog(setup, scheduler, tasks::run)
        }),
        [compare(Time, TOKIO)],
    )
}

/// The groups of a topic must not share anything that they write for each record, because a second
/// worker would then slow them down.
fn streams_on_two_workers() -> Scenario {
    const ONE_THREAD: &str = "the same on one thread";

    let streams = |name, scheduler| {
        Queue::new(name, move |setup| {
            tasks::ringlog(setup, scheduler, tasks::stream)
        })
    };

    scenario(
        "Async streams in 8 groups, two workers",
        EIGHT_GROUPS,
        [
            streams("ringlog", Scheduler::MultiThread),
            streams(ONE_THREAD, Scheduler::CurrentThread),
        ],
        [compare(Time, &[ONE_THREAD]).at_most(1.0)],
    )
}

fn recv_async(scheduler: Scheduler) -> Scenario {
    let peers = both_budgets(
        ["tokio mpsc, recv_many", "tokio mpsc, recv_many, no budget"],
        move |setup, budget| tasks::mpsc(setup, scheduler, budget, tasks::recv_many),
    );

    scenario(
        format!("Async 1 to 1, {scheduler}"),
        Setup {
            records: 1 << 21,
            ..UNPINNED
        },
        against(peers, move |setup| {
            tasks::ringlog(setup, scheduler, tasks::recv_async)
        }),
        [compare(Time, TOKIO)],
    )
}

fn recv_async_in_8_groups(scheduler: Scheduler) -> Scenario {
    scenario(
        format!("Async 1 to 8, {scheduler}"),
        EIGHT_GROUPS,
        against(broadcast(scheduler), move |setup| {
            tasks::ringlog(setup, scheduler, tasks::recv_async)
        }),
        [compare(Time, TOKIO)],
    )
}

fn wake_up() -> Scenario {
    scenario(
        "Wake-up after 5 ms asleep",
        Setup {
            traffic: Traffic::Sleeping(Duration::from_millis(5)),
            records: 120,
            ..DEFAULTS
        },
        [
            ringlog(TOPIC),
            crossbeam(),
            tokio_broadcast(),
            noise_floor(),
        ],
        [compare(P50, CROSSBEAM)],
    )
}

fn cpu_time() -> Scenario {
    scenario(
        "CPU time at 10,000 records/s",
        Setup {
            traffic: Traffic::Sleeping(Duration::from_micros(100)),
            records: 3_000,
            ..DEFAULTS
        },
        [ringlog(TOPIC), crossbeam()],
        [compare(Cpu, CROSSBEAM)],
    )
}

fn many_subscriptions() -> Scenario {
    // With the default capacity, the topics would still be allocating during the measurement.
    scenario(
        "10,000 subscriptions, bursts of 16",
        Setup {
            records: 10_000 * subscriptions::RECORDS_EACH,
            capacity: 64,
            batch: 16,
            ..DEFAULTS
        },
        [
            Queue::new("ringlog", |setup| subscriptions::ringlog(setup, false)),
            Queue::new(PUBLISH_BATCH, |setup| subscriptions::ringlog(setup, true)),
            Queue::new("tokio mpsc", subscriptions::tokio),
        ],
        [compare(Time, TOKIO), compare(Time, TOKIO).of(PUBLISH_BATCH)],
    )
}
