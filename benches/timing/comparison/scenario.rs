//! A scenario: a workload, the queues that run it, and the targets for ringlog.

use crate::harness::{Sample, Setup};

pub(crate) struct Scenario {
    pub(crate) name: String,
    pub(crate) setup: Setup,
    pub(crate) queues: Vec<Queue>,
    /// Without any, the report has the throughput of each queue instead of ratios.
    pub(crate) targets: Vec<Target>,
}

pub(crate) fn scenario<const N: usize>(
    name: impl Into<String>,
    setup: Setup,
    queues: impl Into<Vec<Queue>>,
    targets: [Target; N],
) -> Scenario {
    Scenario {
        name: name.into(),
        setup,
        queues: queues.into(),
        targets: targets.into(),
    }
}

impl Scenario {
    /// Removes the queues that no required ratio needs, and the rows that depend on them.
    pub(crate) fn keep_required(&mut self) {
        self.queues.retain(|queue| {
            let mut required = self.targets.iter().filter(|t| t.required.is_some());
            required.any(|target| target.ours == queue.name || target.is_peer(queue.name))
        });

        self.targets.retain(|target| {
            let names = || self.queues.iter().map(|queue| queue.name);
            names().any(|name| name == target.ours) && names().any(|name| target.is_peer(name))
        });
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
pub(crate) struct Target {
    /// The name of the queue that is judged.
    pub(crate) ours: &'static str,
    /// It is compared with the best queue whose name starts with one of these.
    pub(crate) peers: &'static [&'static str],
    pub(crate) metric: Metric,
    pub(crate) required: Option<f64>,
    pub(crate) goal: Option<f64>,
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

impl Target {
    pub(crate) fn of(self, ours: &'static str) -> Self {
        Self { ours, ..self }
    }

    /// Sets the highest acceptable ratio, and the one that ringlog aims for.
    pub(crate) fn required(self, ratio: f64, goal: f64) -> Self {
        Self {
            required: Some(ratio),
            goal: Some(goal),
            ..self
        }
    }

    pub(crate) fn is_peer(&self, queue: &str) -> bool {
        self.peers.iter().any(|peer| queue.starts_with(peer))
    }
}

pub(crate) fn compare(metric: Metric, peers: &'static [&'static str]) -> Target {
    Target {
        ours: "ringlog",
        peers,
        metric,
        required: None,
        goal: None,
    }
}
