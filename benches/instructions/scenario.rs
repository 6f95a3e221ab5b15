//! A workload with a limit.

use anyhow::Result;
use ringlog::Broker;

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) workload: Workload,
    /// The highest result that is not a regression.
    pub(crate) limit: f64,
}

/// The code of a scenario. It returns the number of records that it has measured.
pub(crate) enum Workload {
    /// The result is the instructions per record.
    Fixed(fn(&Broker) -> Result<u64>),
    /// Takes a number of tasks, members, calls or partitions. The result is the instructions per
    /// record with 1,000 of them, divided by those with one.
    Growing(fn(&Broker, usize) -> Result<u64>),
}

impl Scenario {
    pub(crate) const fn new(
        name: &'static str,
        limit: f64,
        run: fn(&Broker) -> Result<u64>,
    ) -> Self {
        Self {
            name,
            workload: Workload::Fixed(run),
            limit,
        }
    }

    pub(crate) const fn growth(
        name: &'static str,
        limit: f64,
        run: fn(&Broker, usize) -> Result<u64>,
    ) -> Self {
        Self {
            name,
            workload: Workload::Growing(run),
            limit,
        }
    }
}
