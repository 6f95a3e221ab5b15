//! A task that wakes wakers at given times.
//!
//! The timer checks leases, and wakes consumers that are polled without a thread of their own. It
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

#[derive(Default)]
struct State {
    /// Wakers by their time on the broker's clock, then by the order of scheduling.
    alarms: BTreeMap<(Timestamp, u64), Waker>,
    scheduled: u64,
    /// Wakers for [`Sleep::recheck`], and the real time at which they are due.
    rechecks: Option<(Instant, Vec<Waker>)>,
    /// The waker of the timer's own task, while that is idle.
    task: Option<Waker>,
    started: bool,
    stopped: bool,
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
        self.change(|state| {
            state.scheduled += 1;
            let key = (time, state.scheduled);
            state.alarms.insert(key, waker);
            state.alarms.keys().next() == Some(&key)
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
        while let Some(alarm) = state.alarms.first_entry().filter(|alarm| alarm.key().0 <= now) {
            due.push(alarm.remove());
        }
        if due.is_empty() {
            state.task = waker.cloned();
            let until = state.alarms.keys().next().map_or(Timestamp::MAX, |&(time, _)| time);
            return Step::Idle(Sleep { until, recheck: state.rechecks.is_some() });
        }
        drop(state);
        for waker in due {
            unwind::contain(|| waker.wake());
        }
        Step::Progress
    }
}
