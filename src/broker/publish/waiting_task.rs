//! A task that waits for capacity, in the steps of [`slow`](super::slow).
//!
//! The log's queue wakes a task at its deadline, and a close sends that queue a signal. Most tasks therefore
//! need nothing but their place, and their waits allocate nothing.

use std::ops::ControlFlow;
use std::task::{Poll, Waker};
use std::time::Duration;

use super::durable::Checked;
use super::publisher::Publisher;
use super::queue_alarm;
use super::slow::{Call, FirstAttempt, Outcome};
use crate::executor::TaskWait;
use crate::group::BlockedCaller;
use crate::group::current::RunningHandler;
use crate::log::NewRecord;
use crate::time::Timestamp;
use crate::wait::{Interrupted, Place, Registration, Sleep, Wait, WaiterKind};

/// What a task keeps while it waits for capacity.
pub(super) struct WaitingTask {
    /// Present while the task is in the log's queue.
    place: Option<Place>,
    deadline: Timestamp,
    details: Option<Box<Details>>,
}

/// What only some tasks keep.
struct Details {
    /// The task's own tokens and alarm. Outside the queue, it also has the deadline.
    wait: TaskWait,
    /// Present once the task has waited outside the queue.
    registration: Option<Registration>,
    timestamp: Option<Timestamp>,
    checked: Option<Checked>,
    _caller: Option<BlockedCaller>,
}

/// Appends a record, or begins to wait for capacity if the call may.
#[inline]
pub(super) fn append(
    call: &Call<'_>,
    record: &mut NewRecord<'_>,
    waker: &Waker,
) -> ControlFlow<Outcome, WaitingTask> {
    let may_queue = match call.first_attempt(record) {
        FirstAttempt::Finished(outcome) => return ControlFlow::Break(outcome),
        FirstAttempt::Full => call.may_queue(record.reached_limit),
        FirstAttempt::Behind => true,
    };
    let deadline = match call.deadline(record.reached_limit) {
        Ok(deadline) => deadline,
        Err(code) => return ControlFlow::Break(Err(code)),
    };

    let mut waiting = WaitingTask {
        place: None,
        deadline,
        details: needs_details(call, record).then(|| Details::of_call(call, record)),
    };
    call.note_blocked(record.reached_limit);

    let must_check = !may_queue || waiting.enter_queue(call, waker);
    let poll = if must_check {
        waiting.poll(call, record, waker)
    } else {
        waiting.sleep(call, record, Sleep::UNTIL_WOKEN, waker)
    };

    match poll {
        Poll::Ready(outcome) => ControlFlow::Break(outcome),
        Poll::Pending => ControlFlow::Continue(waiting),
    }
}

/// Returns `true` if the task has a timestamp to keep, tokens of its own, or a caller with leases.
#[inline]
fn needs_details(call: &Call<'_>, record: &NewRecord<'_>) -> bool {
    let Publisher { token, output, .. } = call.publisher;

    record.timestamp().is_some()
        || token.is_some()
        || output.is_some()
        || RunningHandler::is_any_running()
}

impl WaitingTask {
    /// Returns `false` if the task has entered the queue, and can sleep without a check.
    #[inline]
    fn enter_queue(&mut self, call: &Call<'_>, waker: &Waker) -> bool {
        let deadline = self.deadline;
        let Some(entered) = call.enter_queue(WaiterKind::Task { deadline }, waker) else {
            return true;
        };

        let topic = &call.publisher.state;
        if entered.needs_alarm && queue_alarm::request(topic, call.partition, deadline).is_err() {
            return true;
        }

        self.place = Some(entered.place);
        entered.has_turn
    }

    /// Tries to append the record. If the task has to go on waiting, `waker` will be woken when it should try
    /// again.
    // Inlined for the same reason as the steps of a `Call`.
    #[inline(always)]
    pub(super) fn poll(
        &mut self,
        call: &Call<'_>,
        record: &mut NewRecord<'_>,
        waker: &Waker,
    ) -> Poll<Outcome> {
        match call.check_in_queue(record, &mut self.place, waker) {
            Some(Ok(outcome)) => Poll::Ready(outcome),
            Some(Err(sleep)) => self.sleep_again(call, record, sleep, waker),
            None => self.poll_alone(call, record, waker),
        }
    }

    /// Sleeps in the queue, unless the deadline has passed. The queue's alarm skips a task that is awake.
    fn sleep_again(
        &mut self,
        call: &Call<'_>,
        record: &mut NewRecord<'_>,
        sleep: Sleep,
        waker: &Waker,
    ) -> Poll<Outcome> {
        let poll = self.sleep(call, record, sleep, waker);

        let clock = &call.publisher.runtime().clock;
        if poll.is_pending() && self.deadline != Timestamp::MAX && clock.now() >= self.deadline {
            return Poll::Ready(call.give_up(record, Interrupted::TimedOut));
        }
        poll
    }

    /// Sleeps in the queue, unless one of the task's own tokens has been cancelled.
    #[inline]
    fn sleep(
        &mut self,
        call: &Call<'_>,
        record: &mut NewRecord<'_>,
        sleep: Sleep,
        waker: &Waker,
    ) -> Poll<Outcome> {
        if self.details.is_none() && sleep == Sleep::UNTIL_WOKEN {
            return Poll::Pending;
        }

        self.details(call.publisher)
            .poll(call, record, Err(sleep), waker)
    }

    #[cold]
    fn poll_alone(
        &mut self,
        call: &Call<'_>,
        record: &mut NewRecord<'_>,
        waker: &Waker,
    ) -> Poll<Outcome> {
        let wait = call.wait_until(self.deadline);
        let details = self.details(call.publisher);

        if details.registration.is_none() {
            details.wait = TaskWait::new(call.publisher.runtime(), wait);
        }

        let attempt = call.check_alone(record, &mut details.registration, Some(waker));
        details.poll(call, record, attempt, waker)
    }

    /// A task that has tokens of its own has had its details from the start.
    fn details(&mut self, publisher: &Publisher) -> &mut Details {
        self.details.get_or_insert_with(|| {
            let wait = publisher.runtime().wait(Duration::MAX);

            Box::new(Details::new(publisher, wait))
        })
    }

    /// Returns the timestamp that the record had when the wait began.
    pub(super) fn timestamp(&self) -> Option<Timestamp> {
        self.details.as_ref()?.timestamp
    }

    /// Keeps what a publish to a durable topic has found out, for its next poll.
    pub(super) fn keep_checked(&mut self, publisher: &Publisher, checked: Checked) {
        self.details(publisher).checked = Some(checked);
    }

    pub(super) fn take_checked(&mut self) -> Option<Checked> {
        self.details.as_mut()?.checked.take()
    }
}

impl Details {
    /// Returns the details of a call that begins to wait, and blocks its caller.
    fn of_call(call: &Call<'_>, record: &NewRecord<'_>) -> Box<Self> {
        // The queue looks after the deadline.
        let wait = call.wait_until(Timestamp::MAX);

        Box::new(Self {
            timestamp: record.timestamp(),
            _caller: Some(call.block_caller()),
            ..Self::new(call.publisher, wait)
        })
    }

    fn new(publisher: &Publisher, wait: Wait<'_>) -> Self {
        Self {
            wait: TaskWait::new(publisher.runtime(), wait),
            registration: None,
            timestamp: None,
            checked: None,
            _caller: None,
        }
    }

    /// Continues the wait after an `attempt` to append.
    fn poll(
        &mut self,
        call: &Call<'_>,
        record: &mut NewRecord<'_>,
        attempt: Result<Outcome, Sleep>,
        waker: &Waker,
    ) -> Poll<Outcome> {
        let waited = self.wait.poll(waker, attempt);

        waited.map(|waited| waited.unwrap_or_else(|cause| call.give_up(record, cause)))
    }
}
