//! Tasks that take one record at a time, against tokio's `mpsc`.

use ringlog_benches::Payload;

use super::common::{TOKIO, UNPINNED, against, both_budgets};
use crate::runner::harness::Setup;
use crate::scenario::Metric::Time;
use crate::scenario::{Scenario, compare, scenario};
use crate::single_records::Receiver::{Calls, Loop, Stream};
use crate::single_records::Settings::{
    AfterStage, KeyOrder, Lease, PartitionOrder, SharedOrder, WaitingRetry,
};
use crate::single_records::{self, Case, Value};
use crate::tasks::Scheduler;

pub(super) fn all() -> Vec<Scenario> {
    let mut all = Vec::new();

    for scheduler in [Scheduler::CurrentThread, Scheduler::MultiThread] {
        let backlog = |receiver, settings| Case {
            receiver,
            settings,
            keeps_up: false,
            scheduler,
        };
        let keeping_up = |receiver| Case {
            keeps_up: true,
            ..backlog(receiver, SharedOrder)
        };

        let with_both_payloads = [
            ("run(16)", backlog(Calls(16), SharedOrder)),
            ("Stream", backlog(Stream, PartitionOrder)),
        ];
        for (name, case) in with_both_payloads {
            all.push(row::<Payload>(name, case));
            all.push(row::<Box<Payload>>(&format!("{name}, boxed"), case));
        }

        let others = [
            ("run(16) that keeps up", keeping_up(Calls(16))),
            ("run(1000)", backlog(Calls(1000), SharedOrder)),
            ("run(16) with a lease", backlog(Calls(16), Lease)),
            (
                "run(16) while a retry waits",
                backlog(Calls(16), WaitingRetry),
            ),
            ("run(16) in key order", backlog(Calls(16), KeyOrder)),
            ("run(16) after a stage", backlog(Calls(16), AfterStage)),
            ("recv_async(1) that keeps up", keeping_up(Loop)),
            ("Stream in shared order", backlog(Stream, SharedOrder)),
        ];
        all.extend(others.map(|(name, case)| row::<Payload>(name, case)));
    }
    all
}

fn row<T: Value>(name: &str, case: Case) -> Scenario {
    let peers = both_budgets(
        ["tokio mpsc", "tokio mpsc, no budget"],
        move |setup, budget| single_records::mpsc::<T>(setup, case, budget),
    );

    scenario(
        format!("{name}, {}", case.scheduler),
        Setup {
            records: 1 << 17,
            ..UNPINNED
        },
        against(peers, move |setup| {
            single_records::ringlog::<T>(setup, case)
        }),
        [compare(Time, TOKIO)],
    )
}
