//! Measuring deliveries for a group's histograms.
//!
//! Every driver is measured in the same way. A delivery starts a stopwatch when it is acquired, and
//! each settle reads and restarts it. The stopwatch has copies of the timestamps, because a receipt
//! outlives the borrow of its records.
//!
//! The records of a group for which `Settings::is_measured` holds are settled only by
//! `InFlightBatch::settle` and `Consumer::ack_through`, so no other code reads a stopwatch.
//!
//! # Invariants
//!
//! 1. A record is measured at most once in each delivery, because that removes it from `unsettled`.
//! 2. It counts as acknowledged only if the window had it in flight with that delivery just before
//!    an ack that succeeded.
//! 3. The clock and the histograms are user code, and are called with no lock held.
//!
//! Without the `metrics` feature, the types that callers use have no size and do nothing.
#![cfg_attr(
    not(feature = "metrics"),
    allow(unused, reason = "nothing starts a stopwatch")
)]

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Weak};

use crate::delivery::window::{DeliveryId, SettleErrorKind, Settled};
use crate::group::{Action, GroupState, Payloads};
use crate::position::Position;
use crate::ring::Reader;
use crate::sync::Mutex;
use crate::time::Timestamp;

/// The stopwatch of a delivery. It runs only if the group has histograms.
#[derive(Default)]
pub(super) struct Stopwatch {
    #[cfg(feature = "metrics")]
    running: Option<Arc<Running>>,
}

impl Stopwatch {
    #[inline]
    fn running(&self) -> Option<&Running> {
        #[cfg(feature = "metrics")]
        return self.running.as_deref();
        #[cfg(not(feature = "metrics"))]
        None
    }

    #[inline]
    pub(super) fn is_running(&self) -> bool {
        self.running().is_some()
    }

    /// Calls [`GroupState::settle`] for the stopwatch's delivery, and measures the records.
    #[cold]
    pub(super) fn settle(
        &self,
        group: &GroupState,
        offsets: Range<u64>,
        action: Action,
        payloads: Payloads<'_>,
    ) -> Result<Settled, SettleErrorKind> {
        let running = self.running().expect("the stopwatch is running");

        // With the other actions, the member has not processed the records or has not finished.
        let is_ack = matches!(action, Action::Ack);
        let is_processed = is_ack || matches!(action, Action::Fail(_));

        let reading = is_processed.then(|| running.read(group, offsets.clone()));
        let result = group.settle(running.partition, running.id, offsets, action, payloads);

        // A fenced settle also has a handler time, or the slowest calls would be missing.
        if let Some(reading) = reading {
            running.record(group, reading, is_ack && result.is_ok());
        }
        result
    }
}

/// The stopwatches of a worker. A cumulative ack settles records without their receipts, and finds
/// their stopwatches here.
#[derive(Default)]
pub(super) struct Stopwatches {
    #[cfg(feature = "metrics")]
    started: Mutex<Vec<Weak<Running>>>,
}

impl Stopwatches {
    /// Starts the stopwatch of the delivery `id`, whose records `reader` borrows.
    pub(super) fn start(
        &self,
        group: &GroupState,
        partition: u32,
        id: DeliveryId,
        offsets: Range<u64>,
        reader: &Reader,
    ) -> Stopwatch {
        let timestamps = offsets.map(|offset| (offset, reader.timestamp(offset)));
        let state = State {
            unsettled: timestamps.collect(),
            since: group.runtime().clock.now(),
        };
        let running = Arc::new(Running {
            partition,
            id,
            state: Mutex::new(state),
        });

        #[cfg(feature = "metrics")]
        self.add(&running);

        Stopwatch {
            #[cfg(feature = "metrics")]
            running: Some(running),
        }
    }

    #[cfg(feature = "metrics")]
    fn add(&self, running: &Arc<Running>) {
        let mut started = self.started.lock();

        // A stopwatch does not remove itself, so the ended ones are removed when the list is full.
        // At least half of the list is then left free, which keeps the amortized cost constant.
        if started.len() == started.capacity() {
            started.retain(|running| running.strong_count() > 0);

            let alive = started.len();
            started.reserve(alive);
        }
        started.push(Arc::downgrade(running));
    }

    /// Calls `ack` to acknowledge the worker's records up to `last`, and measures those records.
    #[inline]
    pub(super) fn measure_ack_through<E>(
        &self,
        group: &GroupState,
        last: Position,
        ack: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        #[cfg(feature = "metrics")]
        if group.settings.is_measured() {
            // Afterwards, the window no longer knows which delivery had these records.
            let readings = self.read_through(group, last);
            ack()?;

            for (running, reading) in readings {
                running.record(group, reading, true);
            }
            return Ok(());
        }

        ack()
    }

    /// Reads the stopwatches of the deliveries that have a record in flight at or before `last`.
    #[cfg(feature = "metrics")]
    fn read_through(&self, group: &GroupState, last: Position) -> Vec<(Arc<Running>, Reading)> {
        // A reading calls the clock, so the list must not stay locked (invariant 3).
        let started = Vec::from_iter(self.started.lock().iter().filter_map(Weak::upgrade));
        let offsets = 0..last.offset.saturating_add(1);

        let mut readings = Vec::new();
        for running in started {
            if running.partition != last.partition {
                continue;
            }

            // A receipt that is fenced has no record in flight, and the ack does not concern it.
            let reading = running.read(group, offsets.clone());
            if !reading.in_flight.is_empty() {
                readings.push((running, reading));
            }
        }
        readings
    }
}

/// A stopwatch that has been started.
struct Running {
    partition: u32,
    id: DeliveryId,
    /// Several threads can settle the records of one receipt.
    state: Mutex<State>,
}

struct State {
    /// The records that no settle has covered, with their timestamps.
    unsettled: BTreeMap<u64, Option<Timestamp>>,
    /// When the previous settle ended or, before the first one, when the delivery was acquired.
    since: Timestamp,
}

/// The state just before a settle. The settle can run a dead-letter hook, whose time must not count
/// as the handler's.
struct Reading {
    offsets: Range<u64>,
    /// Those of `offsets` that the group has not taken back.
    in_flight: Vec<Range<u64>>,
    now: Timestamp,
    /// The same moment on the clock of the timestamps. That is the wall clock for a stored topic.
    timestamp: Timestamp,
}

impl Running {
    fn read(&self, group: &GroupState, offsets: Range<u64>) -> Reading {
        let clock = group.log(self.partition).read_clock();
        let in_flight = group.cursor(self.partition).inspect(|progress| {
            Vec::from_iter(progress.window.in_flight_with(self.id, offsets.clone()))
        });

        Reading {
            offsets,
            in_flight,
            now: clock.now,
            timestamp: clock.timestamp,
        }
    }

    /// Adds the samples of a settle to the histograms, and restarts the stopwatch.
    fn record(&self, group: &GroupState, reading: Reading, is_acked: bool) {
        let histograms = &group.settings.histograms;

        let (settled, since) = self.state.lock().take(reading.offsets);
        if settled.is_empty() {
            return;
        }

        histograms.record_handler_time(reading.now.saturating_duration_since(since));

        if is_acked {
            let acked = reading.in_flight.into_iter().flatten();

            for published in acked.filter_map(|offset| *settled.get(&offset)?) {
                let age = reading.timestamp.saturating_duration_since(published);
                histograms.record_publish_to_ack(age);
            }
        }

        // The time that the settle and the recorder have taken belongs to no record.
        let now = group.runtime().clock.now();
        self.state.lock().since = now;
    }
}

impl State {
    /// Removes the unsettled records among `offsets`, and returns them together with `since`.
    fn take(&mut self, offsets: Range<u64>) -> (BTreeMap<u64, Option<Timestamp>>, Timestamp) {
        let mut taken = BTreeMap::new();

        while let Some((&offset, &timestamp)) = self.unsettled.range(offsets.clone()).next() {
            self.unsettled.remove(&offset);
            taken.insert(offset, timestamp);
        }
        (taken, self.since)
    }
}
