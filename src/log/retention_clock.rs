//! The time from which the ages of stored records are computed.
//!
//! A stored record has a wall time, and the wall clock can step. After a step forward, every record
//! would look older than it is. The broker's own clock does not step, so comparing the two clocks
//! shows each step.
//!
//! Retention ignores a step forward for `max_age`, until the records from before the step have
//! expired. It follows a step back at once. A step can therefore keep a record for too long, but it
//! cannot remove one early.

use std::collections::VecDeque;
use std::time::Duration;

use crate::sync::Mutex;
use crate::time::Timestamp;

/// A smaller step is ignored. The two clocks are never read at exactly the same time.
const MIN_STEP: Duration = Duration::from_millis(10);

/// Returns when a record that was published at `time` is removed. A record that is exactly
/// `max_age` old is kept.
pub(crate) fn expiry(time: Timestamp, max_age: Duration) -> Timestamp {
    time.saturating_add(max_age)
        .saturating_add(Duration::from_nanos(1))
}

/// The broker's clock, and the clock for the timestamps of a log, at one moment.
#[derive(Clone, Copy, Default)]
pub(crate) struct ClockReading {
    pub(crate) now: Timestamp,
    pub(crate) timestamp: Timestamp,
}

impl ClockReading {
    /// Returns the timestamp that a record would get at `now` if the clock had not stepped since.
    fn timestamp_at(self, now: Timestamp) -> Timestamp {
        let elapsed = now.saturating_duration_since(self.now);

        self.timestamp.saturating_add(elapsed)
    }

    /// Returns the time on the broker's clock that is `duration` after the timestamp `since`.
    pub(crate) fn time_after(self, since: Timestamp, duration: Duration) -> Timestamp {
        let age = self.timestamp.saturating_duration_since(since);

        self.now.saturating_add(duration).saturating_sub(age)
    }
}

/// Remembers the recent steps of the wall clock.
#[derive(Default)]
pub(crate) struct RetentionClock {
    /// For each step forward, what the earlier clock would have shown when the step was noticed.
    /// The oldest is first, and the latest reading follows them.
    readings: Mutex<VecDeque<ClockReading>>,
}

/// The result of [`RetentionClock::observe`].
pub(crate) struct RetentionTime {
    now: Timestamp,
    /// A record has expired if its timestamp is more than `max_age` before this time.
    pub(crate) time: Timestamp,
    /// When `time` steps forward, on the broker's clock, or `Timestamp::MAX`.
    next_step: Timestamp,
}

impl RetentionClock {
    /// Takes note of a new reading, and returns the time for retention.
    pub(super) fn observe(&self, reading: ClockReading, max_age: Duration) -> RetentionTime {
        let now = reading.now;
        let is_behind =
            |old: &ClockReading| old.timestamp_at(now).saturating_add(MIN_STEP) < reading.timestamp;

        // By then, all records that were published before the reading have expired.
        let obsolete_at = |old: &ClockReading| expiry(old.now, max_age);

        // The new reading replaces the earlier ones, unless the wall clock has stepped forward.
        let mut readings = self.readings.lock();

        // The earlier clock may have given timestamps until now, however old its last reading is.
        if let Some(latest) = readings.back_mut().filter(|latest| is_behind(latest)) {
            latest.timestamp = latest.timestamp_at(now);
            latest.now = latest.now.max(now);
        }

        while readings.back().is_some_and(|old| !is_behind(old)) {
            readings.pop_back();
        }
        while readings.front().is_some_and(|old| obsolete_at(old) <= now) {
            readings.pop_front();
        }

        let earliest = readings.front().copied();
        readings.push_back(reading);

        match earliest {
            Some(earliest) => RetentionTime {
                now,
                time: earliest.timestamp_at(now),
                next_step: obsolete_at(&earliest),
            },
            None => RetentionTime::without_steps(reading),
        }
    }
}

impl RetentionTime {
    pub(super) fn without_steps(reading: ClockReading) -> Self {
        Self {
            now: reading.now,
            time: reading.timestamp,
            next_step: Timestamp::MAX,
        }
    }

    pub(crate) fn has_reached(&self, expiry: Timestamp) -> bool {
        expiry <= self.time
    }

    /// Returns the earliest time on the broker's clock at which `expiry` may have been reached.
    pub(crate) fn deadline(&self, expiry: Timestamp) -> Timestamp {
        if self.has_reached(expiry) {
            return Timestamp::ZERO;
        }

        let remaining = expiry.saturating_duration_since(self.time);
        self.now.saturating_add(remaining).min(self.next_step)
    }
}
