//! The timer's schedule, and the handles that cancel a scheduled wake-up.
//!
//! The wakers of alarms are user code, so they are cloned, woken and dropped without the schedule's
//! lock.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::task::Waker;
use std::time::Instant;

use crate::sync::{Mutex, unwind};
use crate::time::Timestamp;
use crate::wait::Sleep;

/// Identifies a wake-up. Keys are ordered by time, and then by the order of scheduling.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    /// A time on the broker's clock.
    pub(super) time: Timestamp,
    sequence: u64,
}

/// The wake-ups that have not happened yet, and the state of the task that carries them out.
#[derive(Default)]
pub(super) struct Schedule {
    /// The wake-ups at a time on the broker's clock.
    alarms: BTreeMap<Key, Waker>,
    rechecks: Option<Rechecks>,
    last_sequence: u64,
    /// The waker of the timer's own task while that is idle, and the end of its sleep.
    pub(super) idle_task: Option<(Waker, Sleep)>,
    pub(super) is_stopped: bool,
}

/// The wake-ups for [`Sleep::recheck`]. They all happen when the first of them is due.
struct Rechecks {
    due: Instant,
    wakers: BTreeMap<Key, Waker>,
}

impl Schedule {
    pub(super) fn new_key(&mut self, time: Timestamp) -> Key {
        self.last_sequence += 1;
        Key {
            time,
            sequence: self.last_sequence,
        }
    }

    /// Schedules a wake-up at the key's time.
    pub(super) fn insert(&mut self, key: Key, waker: Waker) {
        self.alarms.insert(key, waker);
    }

    /// Schedules a wake-up within [`Sleep::RECHECK_INTERVAL`] of real time.
    pub(super) fn insert_recheck(&mut self, key: Key, waker: Waker) {
        let rechecks = self.rechecks.get_or_insert_with(|| Rechecks {
            due: Sleep::next_recheck(),
            wakers: BTreeMap::new(),
        });
        rechecks.wakers.insert(key, waker);
    }

    /// Cancels both kinds of wake-up. The caller drops the result after unlocking.
    pub(super) fn remove(&mut self, key: Key) -> RemovedWakers {
        let on_time = self.alarms.remove(&key);
        let on_recheck = match &mut self.rechecks {
            Some(rechecks) => rechecks.wakers.remove(&key),
            None => None,
        };
        RemovedWakers([on_time, on_recheck])
    }

    /// Removes the wake-ups that are due, and returns their wakers.
    pub(super) fn take_due(&mut self, now: Timestamp) -> Vec<Waker> {
        let mut due = Vec::new();
        if let Some(rechecks) = self
            .rechecks
            .take_if(|rechecks| rechecks.due <= Instant::now())
        {
            due.extend(rechecks.wakers.into_values());
        }

        while let Some(alarm) = self.alarms.first_entry() {
            if alarm.key().time > now {
                break;
            }
            due.push(alarm.remove());
        }
        due
    }

    /// Returns the sleep after which the timer's task has work to do.
    pub(super) fn next_sleep(&self) -> Sleep {
        let first = self.alarms.keys().next();
        Sleep {
            until: first.map_or(Timestamp::MAX, |key| key.time),
            recheck: self.rechecks.is_some(),
        }
    }

    /// Returns the times of the alarms, and the number of rechecks.
    #[cfg(all(test, not(ringlog_loom)))]
    pub(super) fn contents(&self) -> (Vec<Timestamp>, usize) {
        let times = self.alarms.keys().map(|key| key.time).collect();
        let rechecks = self.rechecks.as_ref().map_or(0, |all| all.wakers.len());
        (times, rechecks)
    }
}

/// The wakers of a cancelled alarm. Dropping this contains a panic in their destructors.
#[derive(Default)]
pub(super) struct RemovedWakers([Option<Waker>; 2]);

impl Drop for RemovedWakers {
    fn drop(&mut self) {
        for waker in &mut self.0 {
            unwind::drop_contained(waker.take());
        }
    }
}

/// A waiter's scheduled wake-up, if it has one. Dropping this cancels the wake-up.
#[derive(Default)]
pub(crate) struct Alarm(Option<(Arc<Mutex<Schedule>>, Key)>);

impl Alarm {
    pub(super) fn key(&self) -> Option<Key> {
        self.0.as_ref().map(|&(_, key)| key)
    }

    /// Makes this the handle of the wake-up with `key`, without cancelling its previous one.
    pub(super) fn set_key(&mut self, schedule: &Arc<Mutex<Schedule>>, key: Key) {
        match &mut self.0 {
            Some((_, current)) => *current = key,
            None => self.0 = Some((schedule.clone(), key)),
        }
    }

    fn is_scheduled(&self) -> bool {
        let Some((schedule, key)) = &self.0 else {
            return false;
        };
        schedule.lock().alarms.contains_key(key)
    }
}

impl Drop for Alarm {
    #[inline]
    fn drop(&mut self) {
        if let Some((schedule, key)) = &self.0 {
            cancel(schedule, *key);
        }
    }
}

fn cancel(schedule: &Mutex<Schedule>, key: Key) {
    // A statement of its own releases the lock before the wakers are dropped.
    let wakers = schedule.lock().remove(key);
    drop(wakers);
}

/// Several scheduled wake-ups of one owner. Dropping this cancels those that have not happened.
#[derive(Default)]
pub(crate) struct AlarmSet(Mutex<Vec<Alarm>>);

impl AlarmSet {
    pub(super) fn insert(&self, alarm: Alarm) {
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
