//! A task that wakes wakers at given times.
//!
//! The timer checks leases, and wakes consumers and tasks that have no thread of their own. It
//! starts when it is first needed, and sleeps without a timeout while nothing is scheduled.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::task::Waker;
use std::time::Instant;

use super::{Job, Sleep, Step};
use crate::sync::{Mutex, unwind};
use crate::time::{Clock, Timestamp};
use crate::types::error::Error;

pub(crate) struct Timer {
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<State>>,
}

/// A scheduled wake-up. Alarms are ordered by time, and then by the order of scheduling.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Alarm {
    /// A time on the broker's clock.
    time: Timestamp,
    sequence: u64,
}

impl Alarm {
    pub(super) const UNSET: Self = Self { time: Timestamp::MAX, sequence: 0 };
}

#[derive(Default)]
struct State {
    alarms: BTreeMap<Alarm, Waker>,
    scheduled: u64,
    /// Wakers for [`Sleep::recheck`], and the real time at which they are due.
    rechecks: Option<(Instant, Vec<Waker>)>,
    /// The waker of the timer's own task, while that is idle.
    task: Option<Waker>,
    started: bool,
    stopped: bool,
}

impl State {
    /// Returns the new alarm, and `true` if it is the earliest.
    fn schedule(&mut self, time: Timestamp, waker: Waker) -> (Alarm, bool) {
        self.scheduled += 1;
        let alarm = Alarm { time, sequence: self.scheduled };
        self.alarms.insert(alarm, waker);
        (alarm, self.alarms.keys().next() == Some(&alarm))
    }
}

impl Timer {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, state: Arc::default() }
    }

    pub(super) fn start(
        &self,
        spawn: impl FnOnce(TimerJob) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if mem::replace(&mut self.state.lock().started, true) {
            return Ok(());
        }
        let job = TimerJob { clock: self.clock.clone(), state: self.state.clone() };
        spawn(job).inspect_err(|_| self.state.lock().started = false)
    }

    /// Wakes `waker` when the clock reaches `time`.
    pub(crate) fn wake_at(&self, time: Timestamp, waker: Waker) {
        self.change(|state| state.schedule(time, waker).1);
    }

    /// Cancels `alarm` and replaces it with one at `time`, or with none if that is
    /// [`Timestamp::MAX`]. The waker is used under a lock, so it must not run user code.
    pub(super) fn reset(&self, alarm: &mut Alarm, time: Timestamp, waker: &Waker) {
        if *alarm == Alarm::UNSET && time == Timestamp::MAX {
            return;
        }
        self.change(|state| {
            if alarm.time == time && state.alarms.contains_key(alarm) {
                return false;
            }
            state.alarms.remove(alarm);
            let is_earliest;
            (*alarm, is_earliest) = match time {
                Timestamp::MAX => (Alarm::UNSET, false),
                _ => state.schedule(time, waker.clone()),
            };
            is_earliest
        });
    }

    /// Wakes `waker` within about [`Sleep::RECHECK_INTERVAL`] of real time.
    pub(crate) fn wake_for_recheck(&self, waker: Waker) {
        self.change(|state| {
            let due = Instant::now() + Sleep::RECHECK_INTERVAL;
            let (_, wakers) = state.rechecks.get_or_insert((due, Vec::new()));
            wakers.push(waker);
            wakers.len() == 1
        });
    }

    /// Applies a change, and wakes the timer's task if the change returns `true`.
    fn change(&self, change: impl FnOnce(&mut State) -> bool) {
        let mut state = self.state.lock();
        let task = if change(&mut state) { state.task.take() } else { None };
        drop(state);
        task.into_iter().for_each(Waker::wake);
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.change(|state| !mem::replace(&mut state.stopped, true));
    }
}

pub(super) struct TimerJob {
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<State>>,
}

impl Job for TimerJob {
    fn poll(&mut self, waker: Option<&Waker>) -> Step {
        let now = self.clock.now();
        let mut state = self.state.lock();
        if state.stopped {
            return Step::Done;
        }
        let rechecks = state.rechecks.take_if(|(due, _)| *due <= Instant::now());
        let mut due = rechecks.map_or(Vec::new(), |(_, wakers)| wakers);
        while let Some(alarm) = state.alarms.first_entry().filter(|alarm| alarm.key().time <= now) {
            due.push(alarm.remove());
        }
        if due.is_empty() {
            state.task = waker.cloned();
            let until = state.alarms.keys().next().map_or(Timestamp::MAX, |alarm| alarm.time);
            return Step::Idle(Sleep { until, recheck: state.rechecks.is_some() });
        }
        drop(state);
        for waker in due {
            unwind::contain(|| waker.wake());
        }
        Step::Progress
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use super::*;
    use crate::time::ManualClock;

    #[test]
    fn reset_keeps_at_most_one_alarm() {
        let (timer, mut alarm) = (Timer::new(Arc::new(ManualClock::new())), Alarm::UNSET);
        let times = || Vec::from_iter(timer.state.lock().alarms.keys().map(|alarm| alarm.time));
        for time in [5, 5, 9, 2].map(Timestamp::from_nanos) {
            timer.reset(&mut alarm, time, Waker::noop());
            assert_eq!(times(), [time]);
        }
        timer.reset(&mut alarm, Timestamp::MAX, Waker::noop());
        assert_eq!(times(), []);
    }
}
