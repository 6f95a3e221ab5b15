//! Scenarios whose operations arrive between the advances of a healthy work queue.
//!
//! Such advances change only the cursor's cache, which the next operation must fold into the
//! window. A random scenario rarely has the backlog and the busy handlers that this needs.

use ringlog::{DeliveryOrder, StartAt};

use super::scenario::{Driver, Fault, GroupSpec, MemberSpec, Operation, Scenario, Script, Step};

/// The number of the original steps that follow each backlog.
const STEPS_PER_BACKLOG: usize = 5;

/// The handler of every third record runs one step. Before that, the next idle handler starts, so
/// the step finds a record in flight for each of them, and the last one has advanced at least twice.
const BACKLOG: Operation = Operation::PublishBatch {
    len: 3 * STEPS_PER_BACKLOG as u64,
    keys: 7,
    script: Script {
        key: None,
        failures: 0,
        fault: Fault::Retry,
        steps: 1,
    },
};

/// Gives the first group one to three handlers and a consumer, and makes the other steps run while
/// those handlers work through a backlog.
pub(super) fn with_busy_handlers(scenario: Scenario) -> Scenario {
    let [create_group, _join, rest @ ..] = &scenario.steps[..] else {
        return scenario;
    };
    let Operation::CreateGroup(group) = create_group.operation else {
        return scenario;
    };

    let mut group = GroupSpec {
        start: StartAt::Earliest,
        max_in_flight: 1024,
        ..group
    };
    if group.policy.is_some() {
        // The log is still empty, and a group that keeps copies must start at its end.
        group.start = StartAt::Latest;

        // Some of these limits are below the length of a backlog, and some are above it.
        group.capacity = 8 + (scenario.seed % 11) as usize;
    }

    let mut steps = vec![Step::new(Operation::CreateGroup(group)), join(Driver::Pull)];
    for _ in 0..=scenario.seed % 3 {
        steps.push(join(Driver::PushRecords));
    }

    // In partition order, the member that joins first gets the partition.
    if group.order == DeliveryOrder::Partition {
        steps.swap(1, 2);
    }

    for chunk in rest.chunks(STEPS_PER_BACKLOG) {
        steps.push(Step::new(BACKLOG));
        steps.extend(chunk);
    }

    Scenario { steps, ..scenario }
}

fn join(driver: Driver) -> Step {
    let spec = MemberSpec {
        driver,
        fixed_partition: None,
        prefetch: None,
        linger: None,
        tick: None,
    };

    Step::new(Operation::Join { group: 0, spec })
}
