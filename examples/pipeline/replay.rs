//! Measures latency by publishing the first rows again at a fixed rate.
//!
//! At full speed a backlog builds up, and a latency would mostly measure its length.

use std::thread;
use std::time::{Duration, Instant};

use anyhow::Result;
use flights::Departure;

use crate::progress::Progress;
use crate::report::Summary;
use crate::{Args, pipeline};

/// The rate of the replay, in records per second.
pub(crate) const RATE: u32 = 2_000;

/// The maximum number of rows in the replay, which are enough for one second.
pub(crate) const MAX_ROWS: usize = RATE as usize;

/// Sends `departures` through a new pipeline at [`RATE`].
pub(crate) fn run(
    args: &Args,
    departures: Vec<Departure>,
    wait_until: impl FnMut(Instant),
) -> Result<Summary> {
    // The data directory already has these rows, and a slow audit would build up a backlog.
    let in_memory = Args {
        data_dir: None,
        slow_audit: None,
        ..args.clone()
    };
    let paced = pace(departures, wait_until).map(Ok);
    let hidden = Progress::new(None, false);

    pipeline::run(&in_memory, paced, &hidden)
}

/// Sets the time at which each departure is due, and yields it at that time.
///
/// The schedule does not move if the publisher falls behind. A stall therefore counts in the
/// latency of every record that it delays, which avoids coordinated omission.
fn pace(
    departures: Vec<Departure>,
    mut wait_until: impl FnMut(Instant),
) -> impl Iterator<Item = Departure> {
    let interval = Duration::from_secs(1) / RATE;
    let mut previous = None;

    departures.into_iter().map(move |mut departure| {
        // The schedule starts at the first call, so that it excludes the setup of the broker.
        let due = previous.unwrap_or_else(Instant::now) + interval;
        previous = Some(due);

        wait_until(due);
        departure.due = Some(due);
        departure
    })
}

/// Waits without sleeping. A sleep ends tens of microseconds late, which would count as latency.
pub(crate) fn busy_wait_until(deadline: Instant) {
    while Instant::now() < deadline {
        thread::yield_now();
    }
}
