//! Limiting the time for which a task keeps a pool thread while other tasks wait.
//!
//! A count of records cannot do that, because a call may take nanoseconds or seconds. Reading the
//! clock for every call would dominate a fast handler, so a turn is timed only from the moment that
//! another task waits, and the clock is read less often while the calls turn out to be fast.

use std::time::Duration;

use super::scheduler::Scheduler;
use crate::time::{Clock, Timestamp};

/// How long a task may continue once another one waits. Switching tasks takes about a thousandth
/// of this.
const TIME_SLICE: Duration = Duration::from_micros(500);
/// The most calls between two readings of the clock.
const MAX_UNTIMED_CALLS: u64 = 8;

/// One task's use of a pool thread.
pub(crate) struct Turn<'a> {
    scheduler: &'a Scheduler,
    state: State,
}

enum State {
    /// No other task has been seen waiting.
    Uncontended,
    /// Another task waits. `calls` counts the calls since that was noticed.
    Contended {
        deadline: Timestamp,
        calls: u64,
    },
    Over,
}

impl<'a> Turn<'a> {
    pub(super) fn new(scheduler: &'a Scheduler) -> Self {
        Self {
            scheduler,
            state: State::Uncontended,
        }
    }

    /// Returns `true` if the task may call its handler once more. Call this between two calls.
    #[inline]
    pub(crate) fn may_continue(&mut self, clock: &dyn Clock) -> bool {
        match &mut self.state {
            State::Uncontended => {
                if self.scheduler.has_waiting_task() {
                    let deadline = clock.now().saturating_add(TIME_SLICE);
                    self.state = State::Contended { deadline, calls: 0 };
                }
            }
            State::Contended { deadline, calls } => {
                *calls += 1;

                let is_timed = calls.is_power_of_two() || *calls % MAX_UNTIMED_CALLS == 0;
                if is_timed && clock.now() >= *deadline {
                    // Another thread may have taken the task that was waiting.
                    let is_needed = self.scheduler.has_waiting_task();
                    self.state = if is_needed {
                        State::Over
                    } else {
                        State::Uncontended
                    };
                }
            }
            State::Over => {}
        }

        !self.is_over()
    }

    /// Notes the end of a call that has handled a whole batch, and began at `start`. Timing every
    /// such call is cheap, so a slow one ends the turn even if the other task arrived during it.
    pub(crate) fn end_batch_call(&mut self, start: Timestamp, clock: &dyn Clock) {
        if self.scheduler.has_waiting_task() && clock.now() >= start.saturating_add(TIME_SLICE) {
            self.state = State::Over;
        }
    }

    /// Returns `true` if the task has used up its time.
    pub(super) fn is_over(&self) -> bool {
        matches!(self.state, State::Over)
    }
}
