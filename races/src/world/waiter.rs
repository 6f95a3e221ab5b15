//! What an executor knows about a task: whether it sleeps, and whether it has been woken.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, Wake, Waker};

use ringlog::executor::{Step, Task};
use ringlog::time::Timestamp;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Status {
    /// An executor would poll it now.
    Due,
    /// It has been promised a wake-up if there is anything to do.
    Asleep,
    /// It is not waiting for anything.
    Busy,
}

#[derive(Default)]
pub(super) struct Waiter {
    woken: Arc<Woken>,
    /// Present if the last poll has asked for another one, at this time or after a wake-up.
    next_poll: Option<Timestamp>,
}

#[derive(Default)]
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Relaxed);
    }
}

impl Waiter {
    /// Returns the waiter of a task that has just been spawned.
    pub(super) fn due() -> Self {
        Self {
            next_poll: Some(Timestamp::ZERO),
            ..Self::default()
        }
    }

    pub(super) fn status(&self, now: Timestamp) -> Status {
        match self.next_poll {
            _ if self.woken.0.load(Relaxed) => Status::Due,
            Some(time) if time <= now => Status::Due,
            Some(_) => Status::Asleep,
            None => Status::Busy,
        }
    }

    /// Notes that the owner has done something other than a poll, which ends its wait.
    pub(super) fn stop_sleeping(&mut self) {
        self.next_poll.take_if(|time| *time != Timestamp::ZERO);
    }

    /// Polls a future or a stream. If that is ready, it is due again.
    pub(super) fn poll<R>(&mut self, poll: impl FnOnce(&mut Context<'_>) -> Poll<R>) -> Poll<R> {
        let result = poll(&mut Context::from_waker(&self.new_waker()));

        self.next_poll = Some(match result {
            Poll::Ready(_) => Timestamp::ZERO,
            Poll::Pending => Timestamp::MAX,
        });
        result
    }

    pub(super) fn poll_task(&mut self, task: &mut Task) -> Step {
        let step = task.poll(Some(&self.new_waker()));

        self.next_poll = Some(match step {
            Step::Idle(sleep) if !sleep.recheck => sleep.until,
            _ => Timestamp::ZERO,
        });
        step
    }

    fn new_waker(&self) -> Waker {
        self.woken.0.store(false, Relaxed);
        self.woken.clone().into()
    }
}
