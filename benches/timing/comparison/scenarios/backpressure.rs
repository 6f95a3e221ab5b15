//! Tasks that wait for room for each record, against tokio's `mpsc` without its budget.

use ringlog_benches::Payload;

use super::common::{TOKIO, UNPINNED, against};
use crate::runner::harness::Setup;
use crate::scenario::Metric::Time;
use crate::scenario::{Queue, Scenario, compare, scenario};
use crate::tasks::{Budget, Scheduler};
use crate::waiters::{self, Held};

const CAPACITY: usize = 1024;

pub(super) fn all() -> Vec<Scenario> {
    let mut all = Vec::new();

    for scheduler in [Scheduler::CurrentThread, Scheduler::MultiThread] {
        for (name, senders) in [("1 task", 1), ("8 tasks", 8), ("1,000 tasks", 1_000)] {
            let setup = setup(senders, CAPACITY);
            let boxed = format!("{name}, boxed");

            all.push(row::<Payload>(name, setup, scheduler, 1.8));
            all.push(row::<Box<Payload>>(&boxed, setup, scheduler, 2.0));
        }

        let name = "1,000 tasks, capacity 1";
        all.push(row::<Payload>(name, setup(1_000, 1), scheduler, 2.1));
    }
    all
}

fn setup(senders: usize, capacity: usize) -> Setup {
    Setup {
        senders,
        capacity,
        records: 50_000,
        ..UNPINNED
    }
}

fn row<H: Held>(name: &str, setup: Setup, scheduler: Scheduler, limit: f64) -> Scenario {
    let peer = Queue::new("tokio mpsc, no budget", move |setup| {
        waiters::mpsc::<H>(setup, Budget::Unconstrained).under_backpressure(setup, scheduler)
    });

    scenario(
        format!("{name}, {scheduler}"),
        setup,
        against([peer], move |setup| {
            waiters::ringlog_of::<H>(setup).under_backpressure(setup, scheduler)
        }),
        [compare(Time, TOKIO).at_most(limit)],
    )
}
