//! The cost of a record must not depend on what else is waiting.

use std::time::Duration;

use ringlog_benches::Payload;

use super::common::{CROSSBEAM, TOKIO, TOPIC, UNPINNED, against, both_budgets, crossbeam, ringlog};
use crate::fan_out::{self, Limit};
use crate::runner::harness::{Receivers, Setup, Traffic};
use crate::scenario::Metric::{Cpu, Time};
use crate::scenario::{Queue, Scenario, compare, scenario};
use crate::waiters;

pub(super) fn all() -> Vec<Scenario> {
    vec![
        publisher_tasks("1,000 publisher tasks, a receiver with work", 1_000),
        publisher_tasks("5,000 publisher tasks, a receiver with work", 5_000),
        blocked_tasks("1,000 blocked tasks, one slot freed at a time", 1_000),
        blocked_tasks("5,000 blocked tasks, one slot freed at a time", 5_000),
        streams_that_keep_up(),
        sleeping_workers(),
        idle_members(),
        idle_partitions(),
    ]
}

fn publisher_tasks(name: &str, senders: usize) -> Scenario {
    const BATCHES: &str = "ringlog, batches";

    // A receiver that takes batches frees many slots at once, which hides the cost of a wake-up.
    let ours = |name, max| {
        Queue::new(name, move |setup| {
            waiters::ringlog(setup).many_senders(setup, max)
        })
    };
    let mut queues = vec![ours("ringlog", 1), ours(BATCHES, usize::MAX)];

    queues.extend(both_budgets(
        ["tokio mpsc", "tokio mpsc, no budget"],
        |setup, budget| waiters::mpsc::<Payload>(setup, budget).many_senders(setup, 1),
    ));
    queues.extend(both_budgets(
        ["tokio mpsc, batches", "tokio mpsc, batches, no budget"],
        |setup, budget| waiters::mpsc::<Payload>(setup, budget).many_senders(setup, 256),
    ));

    scenario(
        name,
        Setup {
            senders,
            records: 100_000,
            ..UNPINNED
        },
        queues,
        [compare(Time, TOKIO), compare(Time, TOKIO).of(BATCHES)],
    )
}

fn blocked_tasks(name: &str, senders: usize) -> Scenario {
    let peers = both_budgets(["tokio mpsc", "tokio mpsc, no budget"], |setup, budget| {
        waiters::mpsc::<Payload>(setup, budget).blocked_senders(setup)
    });

    // With a single slot, the receiver cannot free a second one before a task has filled the first.
    scenario(
        name,
        Setup {
            senders,
            capacity: 1,
            records: 500,
            ..UNPINNED
        },
        against(peers, |setup| {
            waiters::ringlog(setup).blocked_senders(setup)
        }),
        [compare(Time, TOKIO)],
    )
}

fn streams_that_keep_up() -> Scenario {
    const DROP_OLDEST: &str = "ringlog, DropOldest(256)";
    const OVERWRITE_OLDEST: &str = "ringlog, overwrite_oldest";

    let ours = |name, limit| Queue::new(name, move |setup| fan_out::ringlog(setup, limit));
    let mut queues = vec![
        ours(DROP_OLDEST, Limit::DropOldest),
        ours(OVERWRITE_OLDEST, Limit::OverwriteOldest),
    ];
    queues.extend(both_budgets(
        ["tokio broadcast", "tokio broadcast, no budget"],
        fan_out::broadcast,
    ));

    scenario(
        "1,000 streams that keep up",
        Setup {
            receivers: Receivers::FanOut(1_000),
            capacity: 256,
            records: 1_000,
            ..UNPINNED
        },
        queues,
        [
            compare(Time, TOKIO).of(DROP_OLDEST),
            compare(Time, TOKIO).of(OVERWRITE_OLDEST),
        ],
    )
}

fn sleeping_workers() -> Scenario {
    scenario(
        "CPU time with 16 sleeping workers",
        Setup {
            traffic: Traffic::Sparse(Duration::from_millis(1)),
            receivers: Receivers::Competing(16),
            records: 1_000,
            ..UNPINNED
        },
        [ringlog(TOPIC), crossbeam()],
        [compare(Cpu, CROSSBEAM)],
    )
}

fn idle_members() -> Scenario {
    scenario(
        "64 idle async members, one record at a time",
        Setup {
            receivers: Receivers::Competing(64),
            records: 40_000,
            ..UNPINNED
        },
        [
            Queue::new("ringlog", |setup| {
                waiters::ringlog(setup).one_at_a_time(setup)
            }),
            Queue::new("flume", |setup| waiters::flume(setup).one_at_a_time(setup)),
        ],
        [compare(Time, &["flume"])],
    )
}

fn idle_partitions() -> Scenario {
    const ONE_PARTITION: &str = "ringlog, 1 partition";

    let with_partitions = |name, partitions| {
        Queue::new(name, move |setup| {
            let setup = &Setup {
                partitions,
                ..*setup
            };
            waiters::ringlog(setup).one_at_a_time(setup)
        })
    };

    scenario(
        "An idle member of 1,024 partitions",
        Setup {
            records: 20_000,
            ..UNPINNED
        },
        [
            with_partitions("ringlog", 1_024),
            with_partitions(ONE_PARTITION, 1),
        ],
        [compare(Time, &[ONE_PARTITION])],
    )
}
