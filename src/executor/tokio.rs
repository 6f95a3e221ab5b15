//! A clock and a timer that follow a tokio runtime's time.

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Poll, Waker};
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};

use super::{Executor, Step, Task};
use crate::time::{Clock, SystemClock, Timestamp};
use crate::trace::{DELAY_THREAD, TIMER_THREAD};

/// How often a blocked thread reads the clock. Tokio reports a jump in time only to its own timers.
const THREAD_CHECK_INTERVAL: Duration = Duration::from_millis(1);

#[derive(Clone)]
pub(crate) struct TokioClock {
    handle: Handle,
    /// The same moment on the runtime's clock and on the wall clock.
    origin: (Instant, Timestamp),
}

impl TokioClock {
    pub(crate) fn new(handle: Handle) -> Self {
        let _context = handle.enter();
        // If the runtime has no time driver, this panics here and not later in the timer's task.
        let start = sleep_until(Instant::now()).deadline();
        Self { handle: handle.clone(), origin: (start, SystemClock::new().now()) }
    }

    /// Polls `task` until it finishes. It sleeps on a tokio timer, so that a paused runtime
    /// advances its time to the task's deadline and no further.
    async fn run(self, mut task: Task) {
        let (start, start_time) = self.origin;
        let mut timer = pin!(sleep_until(start));
        poll_fn(|cx| {
            let may_sleep = match task.poll(Some(cx.waker())) {
                Step::Done => return Poll::Ready(()),
                // A recheck is due after a millisecond of real time, which tokio cannot measure.
                Step::Idle(sleep) if !sleep.recheck => {
                    let end = start.checked_add(sleep.until.saturating_duration_since(start_time));
                    let end = end.filter(|_| sleep.until != Timestamp::MAX);
                    end.is_none_or(|end| {
                        timer.as_mut().reset(end);
                        timer.as_mut().poll(cx).is_pending()
                    })
                }
                _ => false,
            };
            if !may_sleep {
                cx.waker().wake_by_ref();
            }
            Poll::Pending
        })
        .await;
    }
}

impl Clock for TokioClock {
    fn now(&self) -> Timestamp {
        let _context = self.handle.enter();
        self.origin.1.saturating_add(self.origin.0.elapsed())
    }

    fn wake_at(&self, deadline: Timestamp, _: &Waker) -> Option<Duration> {
        Some(deadline.saturating_duration_since(self.now()).min(THREAD_CHECK_INTERVAL))
    }
}

impl Executor for TokioClock {
    fn spawn(&self, task: Task) -> io::Result<()> {
        if matches!(task.name(), TIMER_THREAD | DELAY_THREAD) {
            self.handle.spawn(self.clone().run(task));
        } else {
            // A paused runtime does not advance its time while a blocking task is running.
            self.handle.spawn_blocking(|| task.run());
        }
        Ok(())
    }
}
