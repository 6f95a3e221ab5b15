//! A task that keeps a suspended waiter from holding up others.
//!
//! A future that has been woken may never be polled again, and nothing reports that. The watchdog
//! therefore inspects each [`WaitQueue`] that has several waiters, and each [`ExclusiveList`]. It starts
//! when it is first needed, and sleeps while no waiter is overdue.
//!
//! Its [`INTERVAL`] is real time, because a manual clock may never advance. The timer cannot do
//! this work: a commit or a publish has to start the interval, and setting an alarm takes a lock.

use std::mem;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use super::task::{Job, Step};
use crate::error::Error;
use crate::sync::Mutex;
use crate::time::Clock;
use crate::wait::{ExclusiveList, Registration, Sleep, WaitList, WaitQueue, Watched};

/// The time between two inspections. A busy topic keeps the watchdog inspecting, and one
/// millisecond would add half to the CPU time of a work queue with 1,000 records a second.
const INTERVAL: Duration = Duration::from_millis(10);

/// The most queues and lists that the watchdog inspects for each interval. With more, it inspects
/// them less often, so that idle ones do not add to the cost of a busy one.
const INSPECTIONS_PER_INTERVAL: usize = 1024;

/// Passes queues and lists to the watchdog's task. Dropping this stops the task.
pub(super) struct Watchdog {
    clock: Arc<dyn Clock>,
    requests: Arc<Mutex<Requests>>,
    /// The list in which the task sleeps.
    list: Arc<WaitList>,
    /// Whether the task has started. No user code runs while a thread starts it.
    is_started: Mutex<bool>,
}

#[derive(Default)]
struct Requests {
    to_watch: Vec<Box<dyn Watched>>,
    stop: bool,
}

impl Watchdog {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            requests: Arc::default(),
            list: Arc::default(),
            is_started: Mutex::new(false),
        }
    }

    /// Watches `queue` until it is empty. This passes the watchdog's job to `spawn`, unless
    /// an earlier call has started it.
    pub(super) fn watch(
        &self,
        queue: &Arc<WaitQueue>,
        spawn: impl FnOnce(WatchdogJob) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // Other waiters rely on a queue that is watched, so the task must exist by then.
        self.start(spawn)?;

        if queue.watch(&self.list) {
            self.add(queue.clone());
        }
        Ok(())
    }

    /// Creates a list that is watched until it is dropped. `spawn` is as in [`watch`](Self::watch).
    pub(super) fn new_exclusive_list(
        &self,
        spawn: impl FnOnce(WatchdogJob) -> Result<(), Error>,
    ) -> Result<Arc<ExclusiveList>, Error> {
        self.start(spawn)?;

        let list = ExclusiveList::new(self.list.clone());
        self.add(Arc::downgrade(&list));
        Ok(list)
    }

    fn add(&self, watched: impl Watched + 'static) {
        let watched = Box::new(watched);
        self.requests.lock().to_watch.push(watched);
        self.list.fence_and_wake();
    }

    fn start(&self, spawn: impl FnOnce(WatchdogJob) -> Result<(), Error>) -> Result<(), Error> {
        let mut is_started = self.is_started.lock();
        if *is_started {
            return Ok(());
        }

        spawn(WatchdogJob {
            clock: self.clock.clone(),
            requests: self.requests.clone(),
            list: self.list.clone(),
            registration: None,
            watched: Vec::new(),
            has_armed_waker: false,
            intervals_to_skip: 0,
        })?;
        *is_started = true;
        Ok(())
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.requests.lock().stop = true;
        self.list.fence_and_wake();
    }
}

/// The job that inspects the queues and lists.
pub(super) struct WatchdogJob {
    clock: Arc<dyn Clock>,
    requests: Arc<Mutex<Requests>>,
    list: Arc<WaitList>,
    registration: Option<Registration>,
    watched: Vec<Box<dyn Watched>>,
    /// Whether the last poll has armed the job's waker.
    has_armed_waker: bool,
    /// The number of polls that pass before the next inspection.
    intervals_to_skip: usize,
}

impl WatchdogJob {
    /// Inspects each queue and list once.
    fn inspect(&mut self) -> Step {
        let mut requests = self.requests.lock();
        if requests.stop {
            return Step::Done;
        }
        self.watched.append(&mut requests.to_watch);
        drop(requests);

        let now = self.clock.now();
        let mut sleep = Sleep::UNTIL_WOKEN;

        self.watched.retain(|watched| {
            let Some(needed) = watched.inspect(now) else {
                return false;
            };

            sleep = sleep.earlier(needed);
            true
        });

        Step::Idle(sleep)
    }
}

impl Job for WatchdogJob {
    fn recheck_interval(&self) -> Duration {
        INTERVAL
    }

    #[cfg(feature = "tokio")]
    fn stops_time_for_recheck(&self) -> bool {
        false
    }

    fn poll(&mut self, waker: Option<&Waker>) -> Step {
        if self.intervals_to_skip > 0 {
            self.intervals_to_skip -= 1;
            return Step::Idle(Sleep::UNTIL_RECHECK);
        }

        let has_armed_waker = mem::take(&mut self.has_armed_waker);
        let Step::Idle(sleep) = self.inspect() else {
            return Step::Done;
        };

        // The waker stays disarmed for one interval after a wake-up. Otherwise each record of a
        // busy topic would make a system call.
        if sleep.recheck || has_armed_waker {
            self.intervals_to_skip = self.watched.len() / INSPECTIONS_PER_INTERVAL;
            return Step::Idle(Sleep::UNTIL_RECHECK);
        }

        // A waiter may have become overdue before the waker was armed, so inspect again.
        if let Some(waker) = waker {
            self.list.arm_and_fence(&mut self.registration, waker);
            self.has_armed_waker = true;
        }
        self.inspect()
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::time::{ManualClock, Timestamp};

    /// Counts its inspections, and always asks for another one.
    struct Busy(Arc<AtomicUsize>);

    impl Watched for Busy {
        fn inspect(&self, _: Timestamp) -> Option<Sleep> {
            self.0.fetch_add(1, Relaxed);
            Some(Sleep::UNTIL_RECHECK)
        }
    }

    #[test]
    fn inspections_per_interval_are_bounded() {
        const LISTS: usize = 10 * INSPECTIONS_PER_INTERVAL - 1;

        let watchdog = Watchdog::new(Arc::new(ManualClock::new()));
        let mut job = None;
        let started = watchdog.start(|new| {
            job = Some(new);
            Ok(())
        });
        started.unwrap();

        let inspections = Arc::new(AtomicUsize::new(0));
        for _ in 0..LISTS {
            watchdog.add(Busy(inspections.clone()));
        }

        let mut job = job.unwrap();
        for _ in 0..30 {
            assert_eq!(job.poll(None), Step::Idle(Sleep::UNTIL_RECHECK));
        }
        assert_eq!(inspections.load(Relaxed), 3 * LISTS);
    }
}
