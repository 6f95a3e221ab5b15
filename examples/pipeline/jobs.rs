//! The work that each of the five groups does with a departure.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use flights::{Code, Departure};
use hdrhistogram::Histogram;

/// The largest latency that a histogram records, in nanoseconds: one hour.
const MAX_LATENCY: u64 = 3_600_000_000_000;

/// The reason why a job could not process a departure.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum JobError {
    /// Another attempt may succeed.
    Transient(&'static str),
    /// No attempt can succeed.
    Permanent(&'static str),
}

/// The state and the logic of one group.
pub(crate) trait Job: Send {
    /// Processes a departure. `attempt` is 1 for the first delivery.
    fn handle(&mut self, departure: &Departure, attempt: u32) -> Result<(), JobError>;
}

/// A job and its measurements.
pub(crate) struct Worker<J: ?Sized> {
    /// The number of departures that the job processed successfully.
    pub(crate) succeeded: u64,
    /// The time from `Departure::due` to the first delivery, in nanoseconds.
    pub(crate) latency: Histogram<u64>,
    pub(crate) job: J,
}

impl<J> Worker<J> {
    /// Creates a worker that a handler updates and the main thread reads at the end.
    pub(crate) fn shared(job: J) -> Arc<Mutex<Self>> {
        let latency = Histogram::new_with_max(MAX_LATENCY, 3).expect("the bounds are valid");
        Arc::new(Mutex::new(Self {
            succeeded: 0,
            latency,
            job,
        }))
    }
}

impl<J: Job + ?Sized> Worker<J> {
    pub(crate) fn handle(&mut self, departure: &Departure, attempt: u32) -> Result<(), JobError> {
        if let (1, Some(due)) = (attempt, departure.due) {
            self.latency
                .saturating_record(due.elapsed().as_nanos() as u64);
        }
        self.job.handle(departure, attempt)?;
        self.succeeded += 1;
        Ok(())
    }
}

/// Computes the mean delay of each carrier. It rejects cancelled flights, which have no delay.
#[derive(Default)]
pub(crate) struct Delays {
    /// The number of flights and their total delay in minutes, by carrier.
    totals: BTreeMap<Code, (u64, i64)>,
}

impl Delays {
    /// Returns each carrier with its mean delay and number of flights, longest delay first.
    pub(crate) fn ranking(&self) -> Vec<(Code, f64, u64)> {
        let mut ranking = Vec::new();
        for (&carrier, &(flights, minutes)) in &self.totals {
            ranking.push((carrier, minutes as f64 / flights as f64, flights));
        }
        ranking.sort_by(|a, b| b.1.total_cmp(&a.1));
        ranking
    }
}

impl Job for Delays {
    fn handle(&mut self, departure: &Departure, _attempt: u32) -> Result<(), JobError> {
        let delay = departure
            .delay
            .ok_or(JobError::Permanent("the flight was cancelled"))?;
        let (flights, minutes) = self.totals.entry(departure.carrier).or_default();
        *flights += 1;
        *minutes += i64::from(delay);
        Ok(())
    }
}

/// Counts the scheduled flights on each route.
#[derive(Default)]
pub(crate) struct Routes {
    flights: HashMap<(Code, Code), u64>,
}

impl Routes {
    /// Returns each origin and destination with its number of flights, busiest first.
    pub(crate) fn ranking(&self) -> Vec<((Code, Code), u64)> {
        let mut ranking: Vec<_> = self.flights.clone().into_iter().collect();
        ranking.sort_by_key(|&(route, flights)| (std::cmp::Reverse(flights), route));
        ranking
    }
}

impl Job for Routes {
    fn handle(&mut self, departure: &Departure, _attempt: u32) -> Result<(), JobError> {
        *self
            .flights
            .entry((departure.origin, departure.destination))
            .or_default() += 1;
        Ok(())
    }
}

/// Simulates sending a notice for each delay of an hour or more through an unreliable mail server.
#[derive(Default)]
pub(crate) struct Notices {
    fail_every: u64,
    /// The number of notices by airport of origin.
    pub(crate) sent: BTreeMap<Code, u64>,
}

impl Notices {
    /// Creates a job that fails the first attempt of every `fail_every`th row, or never if it is 0.
    pub(crate) fn new(fail_every: u64) -> Self {
        Self {
            fail_every,
            ..Self::default()
        }
    }
}

impl Job for Notices {
    fn handle(&mut self, departure: &Departure, attempt: u32) -> Result<(), JobError> {
        if attempt == 1 && departure.row.checked_rem(self.fail_every) == Some(0) {
            return Err(JobError::Transient("the mail server did not respond"));
        }
        if departure.delay.is_some_and(|minutes| minutes >= 60) {
            *self.sent.entry(departure.origin).or_default() += 1;
        }
        Ok(())
    }
}

/// Checks that the row numbers of each key are strictly increasing.
#[derive(Default)]
pub(crate) struct Order {
    /// The highest row number of each key.
    pub(crate) last_rows: HashMap<String, u64>,
    pub(crate) in_order: u64,
    pub(crate) out_of_order: u64,
    pub(crate) without_key: u64,
}

impl Job for Order {
    fn handle(&mut self, departure: &Departure, _attempt: u32) -> Result<(), JobError> {
        let Some(key) = &departure.key else {
            self.without_key += 1;
            return Ok(());
        };
        match self.last_rows.get_mut(key) {
            Some(last_row) if departure.row <= *last_row => {
                self.out_of_order += 1;
                return Ok(());
            }
            Some(last_row) => *last_row = departure.row,
            None => _ = self.last_rows.insert(key.clone(), departure.row),
        }
        self.in_order += 1;
        Ok(())
    }
}

/// Checks that every row arrives exactly once.
#[derive(Default)]
pub(crate) struct Audit {
    sleep: Duration,
    /// Whether each row has arrived, indexed by row number.
    seen: Vec<bool>,
    /// The number of distinct rows that have arrived.
    pub(crate) received: u64,
    pub(crate) duplicated: u64,
}

impl Audit {
    /// Creates a job that sleeps for each departure to simulate a slow consumer.
    pub(crate) fn new(sleep: Duration) -> Self {
        Self {
            sleep,
            ..Self::default()
        }
    }
}

impl Job for Audit {
    fn handle(&mut self, departure: &Departure, _attempt: u32) -> Result<(), JobError> {
        if !self.sleep.is_zero() {
            std::thread::sleep(self.sleep);
        }
        let row = departure.row as usize;
        self.seen.resize(self.seen.len().max(row + 1), false);
        if std::mem::replace(&mut self.seen[row], true) {
            self.duplicated += 1;
        } else {
            self.received += 1;
        }
        Ok(())
    }
}
