//! A workload with a limit, and the verdict on its result.

use anyhow::Result;
use ringlog::Broker;

/// The highest ratio that a growth scenario may have.
const GROWTH_LIMIT: f64 = 3.0;

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) workload: Workload,
    /// The highest result that the project has set itself.
    pub(crate) limit: f64,
    /// Present if the scenario is known to miss its limit. It then fails only above this.
    tolerated: Option<f64>,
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
            tolerated: None,
        }
    }

    pub(crate) const fn growth(name: &'static str, run: fn(&Broker, usize) -> Result<u64>) -> Self {
        Self {
            name,
            workload: Workload::Growing(run),
            limit: GROWTH_LIMIT,
            tolerated: None,
        }
    }

    /// Lets the scenario miss its limit, with a result of up to `tolerated`.
    pub(crate) const fn known_miss(mut self, tolerated: f64) -> Self {
        self.tolerated = Some(tolerated);
        self
    }

    pub(crate) fn judge(&self, result: f64) -> Verdict {
        let meets_limit = result <= self.limit;

        match self.tolerated {
            None if meets_limit => Verdict::Met,
            Some(_) if meets_limit => Verdict::NoLongerMissed,
            Some(tolerated) if result <= tolerated => Verdict::KnownMiss,
            _ => Verdict::OverLimit,
        }
    }
}

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Verdict {
    Met,
    NoLongerMissed,
    KnownMiss,
    /// The only verdict that fails the run.
    OverLimit,
}

impl Verdict {
    /// Returns the text that ends the scenario's line.
    pub(crate) fn note(self) -> &'static str {
        match self {
            Self::Met => "",
            Self::NoLongerMissed => "  met; remove its `known_miss`",
            Self::KnownMiss => "  KNOWN MISS",
            Self::OverLimit => "  OVER THE LIMIT",
        }
    }
}
