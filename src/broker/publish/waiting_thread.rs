//! A thread that waits for capacity, in the steps of [`slow`](super::slow).
//!
//! It enters the log's queue when it has finished spinning. That can allocate, so on a prepared topic a thread
//! takes one of the log's spare sleepers if it can, and stays out of the queue.

use std::task::Waker;

use super::slow::{Call, FirstAttempt, Outcome};
use crate::log::NewRecord;
use crate::wait::{Parker, Place, Registration, Sleep, WaitStrategy, WaiterKind};

/// Appends a record, and waits for capacity if the call may.
#[inline]
pub(super) fn append(call: &Call<'_>, record: &mut NewRecord<'_>) -> Outcome {
    match call.first_attempt(record) {
        FirstAttempt::Finished(outcome) => outcome,
        FirstAttempt::Full => wait(call, record, None),
        // Spinning would take the slots of those ahead, and cannot bring the thread's turn closer.
        FirstAttempt::Behind => wait(call, record, Some(WaitStrategy::Park)),
    }
}

/// Waits with the broker's strategy, unless there is another `strategy`.
fn wait(call: &Call<'_>, record: &mut NewRecord<'_>, strategy: Option<WaitStrategy>) -> Outcome {
    let mut wait = call.wait_until(call.deadline(record.reached_limit)?);
    wait.strategy = strategy.unwrap_or(wait.strategy);

    let _caller = call.block_caller();
    call.note_blocked(record.reached_limit);

    let mut entries = Entries::default();
    let waited = match call.log.spare_sleepers().take() {
        Some(mut sleeper) => sleeper.block_on(&wait, |registration, waker| {
            call.check_alone(record, registration, waker)
        }),
        None => wait.block_on(&mut Parker::default(), |waker| {
            entries.check(call, record, waker)
        }),
    };
    let outcome = waited.unwrap_or_else(|cause| call.give_up(record, cause));

    call.leave_queue(&mut entries.place, None);
    outcome
}

/// The entries through which a commit wakes a thread.
#[derive(Default)]
struct Entries {
    has_stopped_spinning: bool,
    /// Present while the thread is in the log's queue.
    place: Option<Place>,
    /// Present once it has waited outside the queue.
    registration: Option<Registration>,
}

impl Entries {
    /// Tries to append the record. If the thread has to go on waiting, `waker` will be woken when it should
    /// try again.
    fn check(
        &mut self,
        call: &Call<'_>,
        record: &mut NewRecord<'_>,
        waker: Option<&Waker>,
    ) -> Result<Outcome, Sleep> {
        let Some(waker) = waker else {
            return call.check_alone(record, &mut None, None);
        };

        if !self.has_stopped_spinning {
            self.has_stopped_spinning = true;

            if call.may_queue(record.reached_limit)
                && let Some(entered) = call.enter_queue(WaiterKind::Thread, waker)
            {
                self.place = Some(entered.place);
                if !entered.has_turn {
                    return Err(Sleep::UNTIL_WOKEN);
                }
            }
        }

        call.check_in_queue(record, &mut self.place, waker)
            .unwrap_or_else(|| call.check_alone(record, &mut self.registration, Some(waker)))
    }
}
