//! A task that wakes wakers at given times.
//!
//! The timer checks leases, and wakes consumers and tasks that have no thread of their own. It
//! starts when it is first needed, and sleeps without a timeout while nothing is scheduled.

use std::sync::Arc;
use std::task::Waker;

use super::alarm::{Alarm, AlarmSet, RemovedWakers, Schedule};
use super::task::{Job, Step};
use crate::error::Error;
use crate::sync::{Mutex, unwind};
use crate::time::{Clock, Timestamp};
use crate::wait::Sleep;

/// Schedules wake-ups. Dropping this stops the timer's task.
pub(crate) struct Timer {
    clock: Arc<dyn Clock>,
    schedule: Arc<Mutex<Schedule>>,
    /// Whether the timer's task has started. No user code runs while a thread starts it.
    is_started: Mutex<bool>,
}

impl Timer {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            schedule: Arc::default(),
            is_started: Mutex::new(false),
        }
    }

    /// Passes the timer's job to `spawn`, unless an earlier call has started it.
    pub(super) fn start(
        &self,
        spawn: impl FnOnce(TimerJob) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // The lock is held during the spawn, because a concurrent call must not report success
        // before that has succeeded.
        let mut is_started = self.is_started.lock();
        if *is_started {
            return Ok(());
        }

        spawn(TimerJob {
            clock: self.clock.clone(),
            schedule: self.schedule.clone(),
        })?;
        *is_started = true;
        Ok(())
    }

    /// Wakes `waker` when the clock reaches `time`, unless `owner` is dropped first.
    pub(crate) fn wake_at(&self, owner: &AlarmSet, time: Timestamp, waker: Waker) {
        let key = self.change(|schedule| {
            let key = schedule.new_key(time);
            schedule.insert(key, waker);
            key
        });

        let mut alarm = Alarm::default();
        alarm.set_key(&self.schedule, key);
        owner.insert(alarm);
    }

    /// Replaces `alarm` with one that wakes `waker` at the end of `sleep`.
    pub(super) fn reset(&self, alarm: &mut Alarm, sleep: Sleep, waker: &Waker) {
        // Cloning a waker runs user code, so it must precede the lock.
        let on_time = (sleep.until != Timestamp::MAX).then(|| waker.clone());
        let on_recheck = sleep.recheck.then(|| waker.clone());

        let (key, replaced) = self.change(|schedule| {
            let replaced = match alarm.key() {
                Some(key) => schedule.remove(key),
                None => RemovedWakers::default(),
            };

            let key = match alarm.key() {
                // Polling again does not change the order of alarms that have the same time.
                Some(key) if key.time == sleep.until => key,
                _ => schedule.new_key(sleep.until),
            };
            if let Some(waker) = on_time {
                schedule.insert(key, waker);
            }
            if let Some(waker) = on_recheck {
                schedule.insert_recheck(key, waker);
            }

            (key, replaced)
        });

        alarm.set_key(&self.schedule, key);
        drop(replaced);
    }

    /// Applies a change, and wakes the timer's task if that would now sleep for too long.
    fn change<R>(&self, change: impl FnOnce(&mut Schedule) -> R) -> R {
        let mut schedule = self.schedule.lock();
        let result = change(&mut schedule);

        let needed = schedule.next_sleep();
        let is_stopped = schedule.is_stopped;
        let late_task = schedule.idle_task.take_if(|(_, sleep)| {
            let misses_recheck = needed.recheck && !sleep.recheck;
            is_stopped || needed.until < sleep.until || misses_recheck
        });
        drop(schedule);

        if let Some((waker, _)) = late_task {
            waker.wake();
        }
        result
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.change(|schedule| schedule.is_stopped = true);
    }
}

/// The job that carries out the wake-ups.
pub(super) struct TimerJob {
    clock: Arc<dyn Clock>,
    schedule: Arc<Mutex<Schedule>>,
}

impl Job for TimerJob {
    fn poll(&mut self, waker: Option<&Waker>) -> Step {
        // The clock is user code, so it is read before the lock is taken.
        let now = self.clock.now();

        let mut schedule = self.schedule.lock();
        if schedule.is_stopped {
            return Step::Done;
        }

        let due = schedule.take_due(now);
        if due.is_empty() {
            let sleep = schedule.next_sleep();
            schedule.idle_task = waker.map(|waker| (waker.clone(), sleep));
            return Step::Idle(sleep);
        }
        drop(schedule);

        for waker in due {
            unwind::contain(|| waker.wake());
        }
        Step::Progress
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use std::io;

    use super::*;
    use crate::time::ManualClock;

    #[test]
    fn start_is_not_reported_until_a_spawn_has_succeeded() {
        let timer = Timer::new(Arc::new(ManualClock::new()));

        let failed = timer.start(|_| {
            let must_wait = timer.is_started.try_lock().is_none();
            assert!(must_wait, "a concurrent call would not wait for the result");
            Err(Error::Spawn(io::Error::other("no thread").into()))
        });
        assert!(failed.is_err());

        let mut spawns = 0;
        for _ in 0..2 {
            let started = timer.start(|_| {
                spawns += 1;
                Ok(())
            });
            assert!(started.is_ok());
        }
        assert_eq!(spawns, 1);
    }

    #[test]
    fn alarm_has_at_most_one_wake_up_of_each_kind() {
        let timer = Timer::new(Arc::new(ManualClock::new()));
        let mut alarm = Alarm::default();
        let scheduled = || timer.schedule.lock().contents();

        for (nanos, recheck) in [(5, true), (5, true), (9, false), (2, true)] {
            let until = Timestamp::from_nanos(nanos);
            timer.reset(&mut alarm, Sleep { until, recheck }, Waker::noop());
            assert_eq!(scheduled(), (vec![until], usize::from(recheck)));
        }

        drop(alarm);
        assert_eq!(scheduled(), (vec![], 0));
    }
}
