//! Containing the panics of a user's clock.

use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;
use std::time::Duration;

use portable_atomic::AtomicU64;

use crate::sync::unwind;
use crate::time::{Clock, Timestamp};

/// The real time after which a thread asks again if the clock has failed to schedule its wake-up.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// How often a reading is attempted. The latest time may be old, so it is only a last resort.
const MAX_READINGS: usize = 3;

/// A clock that stands still while the one that it wraps panics.
///
/// The broker reads the time in the middle of many operations, and on threads that all topics
/// share. None of them has to deal with a panic.
pub(crate) struct ContainedClock<C> {
    clock: C,
    /// The latest time that `clock` has returned, in nanoseconds. It synchronizes nothing.
    latest: AtomicU64,
}

impl<C: Clock> ContainedClock<C> {
    pub(crate) fn new(clock: C) -> Self {
        Self {
            clock,
            latest: AtomicU64::new(0),
        }
    }
}

impl<C: Clock> Clock for ContainedClock<C> {
    fn now(&self) -> Timestamp {
        for _ in 0..MAX_READINGS {
            if let Some(now) = unwind::contain(|| self.clock.now()) {
                self.latest.fetch_max(now.as_nanos(), Relaxed);
                return now;
            }
        }

        Timestamp::from_nanos(self.latest.load(Relaxed))
    }

    fn wall_time(&self) -> Timestamp {
        unwind::contain(|| self.clock.wall_time()).unwrap_or_else(|| self.now())
    }

    fn can_step(&self) -> bool {
        unwind::contain(|| self.clock.can_step()).unwrap_or(true)
    }

    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        unwind::contain(|| self.clock.wake_at(deadline, waker)).unwrap_or(Some(RETRY_INTERVAL))
    }

    fn cancel_wake(&self, waker: &Waker) {
        unwind::contain(|| self.clock.cancel_wake(waker));
    }

    // The simulator reports a deadlock with a panic, which must reach the test.
    fn simulate_wait(&self, deadline: Timestamp, steps: &mut u32) -> bool {
        self.clock.simulate_wait(deadline, steps)
    }
}
