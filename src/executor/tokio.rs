//! A clock and an executor for the broker's own jobs that follow a tokio runtime's time.
//!
//! A paused runtime skips ahead to its next timer when all of its tasks are idle and no blocking
//! task is running. Each job must therefore keep it from skipping while the job has work, and give
//! it a timer while the job sleeps:
//!
//! - The timer and the delay queues never block, so they are tasks.
//! - The other jobs do I/O. A task runs each of their turns as a blocking task. A thread runs them
//!   too, because a caller may block the runtime's only thread while it waits for the job.
//! - The watchdog also has a task and a thread. It lets the time pass while it waits for a recheck,
//!   because each record of a work queue would otherwise stop the time for two intervals.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};

use super::spawn::Executor;
use super::stack::with_stack_for;
use super::task::{Step, Task};
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use crate::sync::{Mutex, unwind};
use crate::time::{Clock, SystemClock, Timestamp};
use crate::trace::{DELAY_THREAD, TIMER_THREAD};
use crate::wait::Parker;

/// How often a blocked thread reads the clock. Tokio reports a jump in time only to its own timers.
const THREAD_CHECK_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Clone)]
pub(crate) struct TokioClock {
    handle: Handle,
    /// The runtime's time when this clock was created.
    start: Instant,
    /// The wall-clock time at `start`.
    start_time: Timestamp,
    blocked_time: Arc<BlockedTime>,
}

/// The real time for which threads of the runtime have blocked while its time stood still.
///
/// Such a thread keeps a paused runtime from skipping ahead, so its timeout would never come. The
/// broker's clock therefore adds this time to the runtime's.
#[derive(Default)]
struct BlockedTime {
    /// The total in nanoseconds. It synchronizes nothing, so loom need not see it.
    total: portable_atomic::AtomicU64,
    /// The runtime's time and the real time when such a thread last began to sleep.
    last_sleep: Mutex<Option<(Instant, std::time::Instant)>>,
}

impl BlockedTime {
    fn total(&self) -> Duration {
        Duration::from_nanos(self.total.load(Relaxed))
    }

    /// Records that a thread of the runtime begins to sleep when the runtime's time is `now`.
    fn before_sleep(&self, now: Instant) {
        let real_now = std::time::Instant::now();
        let last_sleep = self.last_sleep.lock().replace((now, real_now));
        let Some((then, real_then)) = last_sleep else {
            return;
        };

        // The runtime's time has stood still since the previous sleep began.
        if then == now {
            // That sleep may have belonged to an earlier wait, so count only its own length.
            let slept = real_now
                .saturating_duration_since(real_then)
                .min(THREAD_CHECK_INTERVAL);
            self.total.fetch_add(slept.as_nanos() as u64, Relaxed);
        }
    }
}

impl TokioClock {
    pub(crate) fn new(handle: Handle) -> Self {
        let _context = handle.enter();

        // If the runtime has no time driver, this panics here and not later in the timer's task.
        let start = sleep_until(Instant::now()).deadline();

        // A paused runtime is ahead of real time or behind it. Applying that difference gives all
        // brokers on one runtime the same time, so that a test can restart a durable one.
        let real_time = SystemClock::new().now();
        let real_start = std::time::Instant::now();
        let start_time = real_time
            .saturating_add(start.into_std().saturating_duration_since(real_start))
            .saturating_sub(real_start.saturating_duration_since(start.into_std()));

        Self {
            handle: handle.clone(),
            start,
            start_time,
            blocked_time: Arc::default(),
        }
    }

    fn runtime_now(&self) -> Instant {
        let _context = self.handle.enter();
        Instant::now()
    }

    /// Returns `Ready` if the broker's clock has reached `time`. Otherwise it sets `timer`, so that
    /// a paused runtime advances to that time and no further.
    fn poll_time(
        &self,
        time: Timestamp,
        mut timer: Pin<&mut tokio::time::Sleep>,
        cx: &mut Context<'_>,
    ) -> Poll<()> {
        if time == Timestamp::MAX {
            return Poll::Pending;
        }

        // The broker's clock is ahead of the runtime's by the blocked time.
        let start_time = self.start_time.saturating_add(self.blocked_time.total());
        let Some(end) = self
            .start
            .checked_add(time.saturating_duration_since(start_time))
        else {
            return Poll::Pending;
        };

        timer.as_mut().reset(end);
        timer.poll(cx)
    }

    /// Polls a job that never blocks until it finishes.
    async fn run(self, mut task: Task) {
        let mut timer = pin!(sleep_until(self.start));

        poll_fn(|cx| {
            let waker = cx.waker();
            let step = with_stack_for(task.payload_size, || {
                let _context = self.handle.enter();
                task.poll(Some(waker))
            });

            let may_sleep = match step {
                Step::Done => return Poll::Ready(()),
                Step::Progress => false,
                // A recheck is due after a millisecond of real time, which tokio cannot measure.
                Step::Idle(sleep) if sleep.recheck => false,
                Step::Idle(sleep) => self.poll_time(sleep.until, timer.as_mut(), cx).is_pending(),
            };

            if !may_sleep {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;
    }

    /// Runs a turn of `job` as a blocking task whenever it is woken or its sleep ends.
    async fn run_blocking(self, job: Weak<BlockingJob>, signal: Arc<Signal>) {
        loop {
            let job = job.clone();
            let turn = self
                .handle
                .spawn_blocking(move || job.upgrade()?.run_until_idle());
            let Ok(Some((until, recheck))) = turn.await else {
                return;
            };
            let until = recheck.map_or(until, |after| until.min(self.now().saturating_add(after)));

            let mut timer = pin!(sleep_until(self.start));
            poll_fn(|cx| {
                if signal.poll_woken(cx).is_ready() {
                    return Poll::Ready(());
                }
                self.poll_time(until, timer.as_mut(), cx)
            })
            .await;
        }
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Timestamp {
        let elapsed = self.runtime_now().saturating_duration_since(self.start);
        self.start_time
            .saturating_add(elapsed + self.blocked_time.total())
    }

    fn can_step(&self) -> bool {
        false
    }

    fn wake_at(&self, deadline: Timestamp, _: &Waker) -> Option<Duration> {
        if Handle::try_current().is_ok() {
            self.blocked_time.before_sleep(self.runtime_now());
        }

        let remaining = deadline.saturating_duration_since(self.now());
        Some(remaining.min(THREAD_CHECK_INTERVAL))
    }
}

impl Executor for TokioClock {
    fn spawn(&self, task: Task) -> io::Result<()> {
        if matches!(task.name(), TIMER_THREAD | DELAY_THREAD) {
            self.handle.spawn(self.clone().run(task));
            return Ok(());
        }

        let mut parker = Parker::default();
        let signal = Arc::new(Signal {
            thread: parker.waker().clone(),
            task: AtomicWaker::new(),
            is_woken: AtomicBool::new(false),
        });

        let builder = task.thread_builder();
        let job = Arc::new(BlockingJob {
            task: Mutex::new(Some(task)),
            next_recheck: Mutex::default(),
            waker: signal.clone().into(),
        });
        let weak = Arc::downgrade(&job);

        builder.spawn(move || {
            while let Some((_, recheck)) = job.run_until_idle() {
                parker.park(recheck);
            }
        })?;
        self.handle.spawn(self.clone().run_blocking(weak, signal));
        Ok(())
    }
}

/// A job that a thread and a tokio task take turns to run. The thread owns it.
struct BlockingJob {
    /// `None` once the job has finished. Only that thread and that task wait for this lock.
    task: Mutex<Option<Task>>,
    /// The end of the recheck interval in real time and on the job's clock. The thread and the task
    /// are both woken, and the second one must not begin the next turn before either has passed.
    next_recheck: Mutex<Option<(std::time::Instant, Timestamp)>>,
    waker: Waker,
}

impl BlockingJob {
    /// Returns the end of the job's next sleep and the interval of its recheck, if any. Returns
    /// `None` if the job has finished.
    fn run_until_idle(&self) -> Option<(Timestamp, Option<Duration>)> {
        let mut slot = self.task.lock();
        let mut task = slot.take()?;
        let interval = task.job.recheck_interval();
        let stops_time = task.job.stops_time_for_recheck();

        let next_recheck = *self.next_recheck.lock();
        if let Some((real_time, time)) = next_recheck
            && std::time::Instant::now() < real_time
            && task.clock.now() < time
        {
            *slot = Some(task);
            return Some((time, Some(interval)));
        }

        loop {
            // A job that panics has finished.
            let step = unwind::contain(|| task.poll(Some(&self.waker)));
            match step.unwrap_or(Step::Done) {
                Step::Progress => {}
                Step::Idle(sleep) if sleep.recheck && stops_time => std::thread::sleep(interval),
                Step::Idle(sleep) => {
                    let real_time = std::time::Instant::now() + interval;
                    let time = task.clock.now().saturating_add(interval);
                    *self.next_recheck.lock() = sleep.recheck.then_some((real_time, time));

                    *slot = Some(task);
                    return Some((sleep.until, sleep.recheck.then_some(interval)));
                }
                Step::Done => break,
            }
        }

        // The thread and the task must both notice that the job has finished.
        self.waker.wake_by_ref();
        None
    }
}

/// Wakes both the thread and the task of a [`BlockingJob`]. Publishers do that, so this cannot use
/// tokio's `Notify`, which has a lock.
struct Signal {
    thread: Waker,
    task: AtomicWaker,
    /// Whether the task has been woken since it last began a turn.
    is_woken: AtomicBool,
}

impl Signal {
    fn poll_woken(&self, cx: &Context<'_>) -> Poll<()> {
        // Either a later wake-up finds the waker, or this call finds the flag.
        self.task.register(cx.waker());

        // Acquire: the next turn sees what the task was woken for. Pairs with `wake_by_ref`.
        if self.is_woken.swap(false, Acquire) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

impl Wake for Signal {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Release: pairs with `poll_woken`.
        self.is_woken.swap(true, Release);
        self.task.wake();
        self.thread.wake_by_ref();
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::executor::Job;
    use crate::time::ManualClock;
    use crate::wait::{Sleep, WaitStrategy};

    const HOUR: Duration = Duration::from_secs(3600);

    /// Reports each poll, and always asks for a recheck.
    struct Rechecking(mpsc::Sender<()>);

    impl Job for Rechecking {
        fn poll(&mut self, _: Option<&Waker>) -> Step {
            self.0.send(()).unwrap();
            Step::Idle(Sleep::UNTIL_RECHECK)
        }

        fn recheck_interval(&self) -> Duration {
            HOUR
        }

        fn stops_time_for_recheck(&self) -> bool {
            false
        }
    }

    #[test]
    fn thread_and_task_together_poll_once_for_each_interval() {
        let clock = ManualClock::new();
        let (sender, polls) = mpsc::channel();
        let task = Task {
            name: String::new(),
            payload_size: 0,
            clock: Arc::new(clock.clone()),
            strategy: WaitStrategy::Park,
            job: Box::new(Rechecking(sender)),
        };
        let job = BlockingJob {
            task: Mutex::new(Some(task)),
            next_recheck: Mutex::default(),
            waker: Waker::noop().clone(),
        };

        for _ in 0..2 {
            job.run_until_idle();
            job.run_until_idle();
            assert_eq!(polls.try_iter().count(), 1);
            clock.advance(HOUR);
        }
    }
}
