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

/// A waiter's scheduled wake-up, if it has one. Dropping this cancels the wake-up.
#[derive(Default)]
pub(crate) struct Alarm(Option<(Arc<Mutex<State>>, Key)>);

impl Alarm {
    fn is_scheduled(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|(state, key)| state.lock().alarms.contains_key(key))
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        if let Some((state, key)) = &self.0 {
            let wakers = state.lock().remove(*key);
            wakers.into_iter().for_each(unwind::drop_contained);
        }
    }
}

/// Several scheduled wake-ups of one owner. Dropping this cancels those that have not happened.
#[derive(Default)]
pub(crate) struct AlarmSet(Mutex<Vec<Alarm>>);

impl AlarmSet {
    fn insert(&self, alarm: Alarm) {
        let mut alarms = self.0.lock();

        // Cleaning up only a full vector keeps the amortized cost constant. An alarm that has gone
        // off has no waker, so dropping it runs no user code.
        if alarms.len() == alarms.capacity() {
            alarms.retain(Alarm::is_scheduled);
            let scheduled = alarms.len();
            alarms.reserve(scheduled);
        }

        alarms.push(alarm);
    }
}

/// Identifies a wake-up. Keys are ordered by time, and then by the order of scheduling.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// A time on the broker's clock.
    time: Timestamp,
    sequence: u64,
}

/// Wakers are user code, so they are cloned, woken and dropped without the lock on this state.
#[derive(Default)]
struct State {
    alarms: BTreeMap<Key, Waker>,
    scheduled: u64,
    /// Wakers for [`Sleep::recheck`], and the real time at which they are due.
    rechecks: Option<(Instant, BTreeMap<Key, Waker>)>,
    /// The waker of the timer's own task while that is idle, and the end of its sleep.
    task: Option<(Waker, Sleep)>,
    started: bool,
    stopped: bool,
}

impl State {
    fn new_key(&mut self, time: Timestamp) -> Key {
        self.scheduled += 1;
        Key {
            time,
            sequence: self.scheduled,
        }
    }

    fn remove(&mut self, key: Key) -> [Option<Waker>; 2] {
        [
            self.alarms.remove(&key),
            self.rechecks.as_mut().and_then(|(_, all)| all.remove(&key)),
        ]
    }

    /// Returns the sleep after which the timer's task has work to do.
    fn next_sleep(&self) -> Sleep {
        let until = self
            .alarms
            .keys()
            .next()
            .map_or(Timestamp::MAX, |key| key.time);
        Sleep {
            until,
            recheck: self.rechecks.is_some(),
        }
    }
}

impl Timer {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            state: Arc::default(),
        }
    }

    pub(super) fn start(
        &self,
        spawn: impl FnOnce(TimerJob) -> Result<(), Error>,
    ) -> Result<(), Error> {
        if mem::replace(&mut self.state.lock().started, true) {
            return Ok(());
        }
        let job = TimerJob {
            clock: self.clock.clone(),
            state: self.state.clone(),
        };
        spawn(job).inspect_err(|_| self.state.lock().started = false)
    }

    /// Wakes `waker` when the clock reaches `time`, unless `owner` is dropped first.
    pub(crate) fn wake_at(&self, owner: &AlarmSet, time: Timestamp, waker: Waker) {
        let key = self.change(|state| {
            let key = state.new_key(time);
            state.alarms.insert(key, waker);
            key
        });

        owner.insert(Alarm(Some((self.state.clone(), key))));
    }

    /// Replaces `alarm` with one that wakes `waker` at the end of `sleep`.
    pub(super) fn reset(&self, alarm: &mut Alarm, sleep: Sleep, waker: &Waker) {
        let on_time = (sleep.until != Timestamp::MAX).then(|| waker.clone());
        let on_recheck = sleep.recheck.then(|| waker.clone());
        let old = alarm.0.as_ref().map(|&(_, key)| key);
        let (key, replaced) = self.change(|state| {
            let replaced = old.map(|key| state.remove(key));
            // Polling again does not change the order of alarms that have the same time.
            let key = old.filter(|key| key.time == sleep.until);
            let key = key.unwrap_or_else(|| state.new_key(sleep.until));
            state.alarms.extend(on_time.map(|waker| (key, waker)));
            if let Some(waker) = on_recheck {
                let due = Instant::now() + Sleep::RECHECK_INTERVAL;
                state
                    .rechecks
                    .get_or_insert((due, BTreeMap::new()))
                    .1
                    .insert(key, waker);
            }
            (key, replaced)
        });
        alarm.0.get_or_insert_with(|| (self.state.clone(), key)).1 = key;
        replaced
            .into_iter()
            .flatten()
            .for_each(unwind::drop_contained);
    }

    /// Applies a change, and wakes the timer's task if that would now sleep for too long.
    fn change<R>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let (next, stopped) = (state.next_sleep(), state.stopped);
        let task = state.task.take_if(|(_, sleep)| {
            stopped || next.until < sleep.until || (next.recheck && !sleep.recheck)
        });
        drop(state);
        task.into_iter().for_each(|(waker, _)| waker.wake());
        result
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.change(|state| state.stopped = true);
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
        let mut due = Vec::from_iter(rechecks.into_iter().flat_map(|(_, all)| all.into_values()));
        while let Some(alarm) = state
            .alarms
            .first_entry()
            .filter(|alarm| alarm.key().time <= now)
        {
            due.push(alarm.remove());
        }
        if due.is_empty() {
            let sleep = state.next_sleep();
            state.task = waker.map(|waker| (waker.clone(), sleep));
            return Step::Idle(sleep);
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
    fn alarm_has_at_most_one_wake_up_of_each_kind() {
        let (timer, mut alarm) = (Timer::new(Arc::new(ManualClock::new())), Alarm::default());
        let scheduled = || {
            let state = timer.state.lock();
            let times = Vec::from_iter(state.alarms.keys().map(|key| key.time));
            (
                times,
                state.rechecks.as_ref().map_or(0, |(_, all)| all.len()),
            )
        };
        for (nanos, recheck) in [(5, true), (5, true), (9, false), (2, true)] {
            let until = Timestamp::from_nanos(nanos);
            timer.reset(&mut alarm, Sleep { until, recheck }, Waker::noop());
            assert_eq!(scheduled(), (vec![until], usize::from(recheck)));
        }
        drop(alarm);
        assert_eq!(scheduled(), (vec![], 0));
    }
}
