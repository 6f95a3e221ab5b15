//! A scenario: a workload, the queues that run it, and the comparisons between them.

use crate::runner::harness::{Sample, Setup};

pub(crate) struct Scenario {
    pub(crate) name: String,
    pub(crate) setup: Setup,
    pub(crate) queues: Vec<Queue>,
    /// Without any, the report has the throughput of each queue instead of ratios.
    pub(crate) comparisons: Vec<Comparison>,
}

pub(crate) fn scenario<const N: usize>(
    name: impl Into<String>,
    setup: Setup,
    queues: impl Into<Vec<Queue>>,
    comparisons: [Comparison; N],
) -> Scenario {
    Scenario {
        name: name.into(),
        setup,
        queues: queues.into(),
        comparisons: comparisons.into(),
    }
}

/// An implementation with its settings.
pub(crate) struct Queue {
    pub(crate) name: &'static str,
    run: Box<dyn Fn(&Setup) -> Sample>,
}

impl Queue {
    pub(crate) fn new(name: &'static str, run: impl Fn(&Setup) -> Sample + 'static) -> Self {
        Self {
            name,
            run: Box::new(run),
        }
    }

    pub(crate) fn run(&self, setup: &Setup) -> Sample {
        (self.run)(setup)
    }
}

/// One row of the report.
pub(crate) struct Comparison {
    /// The name of the queue that is compared.
    pub(crate) ours: &'static str,
    /// It is compared with the best queue whose name starts with one of these.
    pub(crate) peers: &'static [&'static str],
    pub(crate) metric: Metric,
    /// The highest acceptable median ratio. The report says whether the row meets it.
    pub(crate) limit: Option<f64>,
}

#[derive(Clone, Copy)]
pub(crate) enum Metric {
    Time,
    TimePerDelivery,
    Cpu,
    Percentile(f64),
    /// The mean latency. The report also counts the rounds that were slow throughout.
    Mean,
}

impl Comparison {
    pub(crate) fn of(self, ours: &'static str) -> Self {
        Self { ours, ..self }
    }

    pub(crate) fn at_most(self, limit: f64) -> Self {
        Self {
            limit: Some(limit),
            ..self
        }
    }

    pub(crate) fn is_peer(&self, queue: &str) -> bool {
        self.peers.iter().any(|peer| queue.starts_with(peer))
    }
}

pub(crate) fn compare(metric: Metric, peers: &'static [&'static str]) -> Comparison {
    Comparison {
        ours: "ringlog",
        peers,
        metric,
        limit: None,
    }
}
