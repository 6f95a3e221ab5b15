//! The rest of a publish whose plain push has failed, for threads and for tasks.
//!
//! The log first gets a chance to raise its claim limit. If it is really full, the publisher
//! suspends the leases of its caller, and then repeats these steps:
//!
//! 1. It arms its waker and tries again, in [`Log::poll_append`].
//! 2. It checks whether it is waiting for itself, or during a close for a group without members.
//! 3. It sleeps. This is the only step in which a thread and a task differ; see [`Waiter`].
//!
//! Publishers that wait for the same thing share the log's [queue](crate::wait::WaitQueue), so only
//! the first of them arms its waker. A publisher that turns out to have a condition of its own
//! leaves the queue for good, and is then woken by every commit; see [`Refused::may_queue`].

use std::cell::Cell;
use std::sync::Arc;
use std::task::{Poll, Waker, ready};
use std::time::Duration;

use super::error_code::ErrorCode;
use super::publisher::Publisher;
use crate::driver::current::running_handlers;
use crate::executor::Runtime;
use crate::group::deadlock::{Awaited, Blocked, BlockedCall, Deadlock, Hold, until_next_check};
use crate::group::{Member, SuspendedLeases};
use crate::log::{Attempt, Limit, Log, NewRecord, Pending};
use crate::time::Timestamp;
use crate::trace;
use crate::types::refusal::Backpressure;
use crate::wait::{CancellationToken, Interrupted, Place, Registration, Sleep, Wait};

/// The way in which a publisher waits: by blocking its thread, or by suspending its task.
pub(super) trait Waiter<'a> {
    fn begin(runtime: &Arc<Runtime>, wait: Wait<'a>) -> Self;

    /// Returns what cannot proceed while the publisher waits.
    fn holds() -> Vec<Hold>;

    /// Replaces the tokens that end the wait.
    fn set_tokens(&mut self, tokens: [Option<&'a CancellationToken>; 3]);

    /// Waits until `check` succeeds, as [`Wait::block_on`] does. Only a task gets `Pending`.
    fn until<R>(
        &mut self,
        task: Option<&Waker>,
        check: impl FnMut(Option<&Waker>) -> Result<R, Sleep>,
    ) -> Poll<Result<R, Interrupted>>;
}

/// Who is publishing, and where to.
pub(super) struct Call<'a> {
    pub(super) publisher: &'a Publisher,
    pub(super) partition: u32,
    pub(super) timeout: Duration,
    /// The member whose handler is publishing, if any.
    pub(super) member: Option<&'a Member>,
    /// Present if the publish is async.
    pub(super) task: Option<&'a Waker>,
}

/// What a publish keeps from one poll to the next.
pub(super) struct SlowAppend<W> {
    pub(super) timestamp: Option<Timestamp>,
    weight: Option<u64>,
    /// Present once the publish has found its partition full.
    waiting: Option<Waiting<W>>,
}

struct Waiting<W> {
    waiter: W,
    entries: PublisherEntries,
    /// The entry for deadlock detection, while the task is suspended.
    blocked: Option<Blocked>,
    _leases: SuspendedLeases,
}

/// The entries through which a commit wakes a publisher.
struct PublisherEntries {
    /// The entry in the log's wait list. A follower in the queue has none.
    registration: Option<Registration>,
    /// Present while the publisher may wait in the log's queue.
    place: Option<Place>,
}

/// The result of an attempt after which the publisher has to sleep.
struct Refused {
    sleep: Sleep,
    /// Whether another publisher can watch the log for this one. It cannot if the limit depends on
    /// the record, or if a commit could make this call fail, as in a close or a deadlock.
    may_queue: bool,
}

impl<W> SlowAppend<W> {
    pub(super) fn new(timestamp: Option<Timestamp>, weight: Option<u64>) -> Self {
        Self {
            timestamp,
            weight,
            waiting: None,
        }
    }

    /// Makes deadlock detection ignore this publish until it is polled again.
    #[cfg(feature = "async")]
    pub(super) fn unblock(&mut self) {
        if let Some(waiting) = &mut self.waiting {
            waiting.blocked = None;
        }
    }

    /// Appends what is `pending`, waiting for capacity if the call may, and returns its offset.
    pub(super) fn poll<'a>(
        &mut self,
        call: &Call<'a>,
        pending: &mut dyn Pending,
    ) -> Poll<Result<u64, ErrorCode>>
    where
        W: Waiter<'a>,
    {
        let blocked = Cell::new(None);
        let mut pending = UnblockOnPush {
            pending,
            blocked: &blocked,
        };
        let mut record = NewRecord::new(&mut pending, self.timestamp, self.weight);

        let result = match call.log().try_append(&mut record) {
            Attempt::Appended(offset) => Ok(offset),
            Attempt::Failed(error) => Err(error.into()),
            Attempt::Full(_) => ready!(self.poll_capacity(call, &mut record, &blocked)),
        };

        if let Err(code) = result {
            call.note_failure(code);
        }
        Poll::Ready(result)
    }

    /// Waits until a record that has found the log full is appended.
    fn poll_capacity<'a>(
        &mut self,
        call: &Call<'a>,
        record: &mut NewRecord<'_>,
        blocked: &Cell<Option<Blocked>>,
    ) -> Poll<Result<u64, ErrorCode>>
    where
        W: Waiter<'a>,
    {
        if self.waiting.is_none() {
            self.waiting = call.begin_wait(record.reached_limit);
        }
        let Some(waiting) = &mut self.waiting else {
            return Poll::Ready(Err(ErrorCode::Full(record.reached_limit)));
        };
        debug_assert!(waiting.blocked.is_none(), "the caller has unblocked");

        loop {
            let check = |waker: Option<&Waker>| {
                call.check_capacity::<W>(record, &mut waiting.entries, waker, blocked)
            };

            let Poll::Ready(waited) = waiting.waiter.until(call.task, check) else {
                waiting.blocked = blocked.take();
                return Poll::Pending;
            };

            // The token may no longer apply. A close looks for consumers without a lease only after
            // it has begun, and a future can outlive the handler that first polled it.
            if matches!(waited, Err(Interrupted::Cancelled)) {
                let tokens = call.publisher.tokens(call.member, call.task);
                if !tokens.iter().flatten().any(|token| token.is_cancelled()) {
                    // The same wait continues, with its deadline and its suspended leases.
                    waiting.waiter.set_tokens(tokens);
                    continue;
                }
            }

            let code = match waited {
                Ok(result) => return Poll::Ready(result),
                Err(Interrupted::TimedOut) => ErrorCode::Full(record.reached_limit),
                Err(Interrupted::Cancelled) if call.publisher.is_cancelled() => {
                    ErrorCode::Cancelled
                }
                Err(Interrupted::Cancelled) => ErrorCode::Closed,
            };
            return Poll::Ready(Err(code));
        }
    }
}

impl<'a> Call<'a> {
    fn log(&self) -> &'a Log {
        &self.publisher.logs[self.partition as usize]
    }

    /// Prepares to wait for capacity. Returns `None` if the call may not wait.
    fn begin_wait<W: Waiter<'a>>(&self, limit: Limit) -> Option<Waiting<W>> {
        let publisher = self.publisher;
        let log = self.log();
        let wait = publisher.wait(log, self.timeout, self.member, self.task)?;

        trace::publisher_blocked(&publisher.state.topic.name, self.partition, || {
            let group = log.gating_group(limit)?;
            Some((group.name, group.status))
        });
        let leases = self.suspend_leases();
        log.count_blocked();

        Some(Waiting {
            waiter: W::begin(publisher.runtime(), wait),
            entries: PublisherEntries {
                registration: None,
                place: (limit == Limit::Capacity).then(|| log.publisher_queue().place()),
            },
            blocked: None,
            _leases: leases,
        })
    }

    /// Tries to append the record. If the call has to go on waiting, `waker` will be woken when it
    /// should try again.
    fn check_capacity<W: Waiter<'a>>(
        &self,
        record: &mut NewRecord<'_>,
        entries: &mut PublisherEntries,
        waker: Option<&Waker>,
        blocked: &Cell<Option<Blocked>>,
    ) -> Result<Result<u64, ErrorCode>, Sleep> {
        let registration = &mut entries.registration;

        if let (Some(place), Some(waker)) = (&mut entries.place, waker) {
            let leader_waker = place.enter(waker);
            let is_leader = leader_waker.is_some();
            if !is_leader {
                // A leader that has been replaced is still in the wait list.
                *registration = None;
            }

            let refused = match self.attempt::<W>(record, registration, leader_waker, blocked) {
                Ok(result) => return Ok(result),
                Err(refused) => refused,
            };

            if refused.may_queue {
                if is_leader {
                    place.report_sleep(refused.sleep);
                    return Err(refused.sleep);
                }

                // Without the watchdog, a follower could wait for a suspended leader forever.
                let runtime = self.publisher.runtime();
                if runtime.watch_queue(self.log().publisher_queue()).is_ok() {
                    return Err(Sleep::UNTIL_WOKEN);
                }
            }

            entries.place = None;
        }

        self.attempt::<W>(record, registration, waker, blocked)
            .map_err(|refused| refused.sleep)
    }

    /// Arms `waker` in the log's wait list, and returns the result of the call if it has one now.
    fn attempt<W: Waiter<'a>>(
        &self,
        record: &mut NewRecord<'_>,
        registration: &mut Option<Registration>,
        waker: Option<&Waker>,
        blocked: &Cell<Option<Blocked>>,
    ) -> Result<Result<u64, ErrorCode>, Refused> {
        let sleep = match self.log().poll_append(record, registration, waker) {
            Ok(result) => return Ok(result.map_err(ErrorCode::from)),
            Err(sleep) => sleep,
        };

        let awaited = Awaited::Capacity {
            weight: record.weight,
        };
        let is_closing = self.publisher.closing.is_cancelled();
        if is_closing && self.would_delay_close(awaited) {
            return Ok(self.append_or_refuse(record));
        }

        match self.check_deadlock::<W>(awaited, blocked) {
            Deadlock::No => Err(Refused {
                sleep,
                may_queue: record.reached_limit == Limit::Capacity && !is_closing,
            }),
            Deadlock::Possible => {
                let next_check = until_next_check(self.publisher.runtime(), self.task.is_some());
                Err(Refused {
                    sleep: sleep.earlier(next_check),
                    may_queue: false,
                })
            }
            Deadlock::Certain => Ok(Err(ErrorCode::WouldDeadlock)),
        }
    }

    /// Suspends the leases of the records that the caller is processing.
    fn suspend_leases(&self) -> SuspendedLeases {
        let Publisher { state, output, .. } = self.publisher;
        let group = output.as_ref().and_then(|output| output.group.upgrade());

        let consumers = &state.context.consumers;
        consumers.suspend_leases(
            running_handlers(),
            self.task,
            group,
            &Backpressure::new(state),
        )
    }

    /// Returns `true` if the call waits for a group without members.
    ///
    /// A close does not wait for such a group, but it would wait for the caller's record.
    fn would_delay_close(&self, awaited: Awaited) -> bool {
        let state = &self.publisher.state;

        state.waits_for_new_member(self.partition, awaited)
    }

    /// Makes a last attempt, because a group may have freed capacity just before it was deleted.
    fn append_or_refuse(&self, record: &mut NewRecord<'_>) -> Result<u64, ErrorCode> {
        match self.log().try_append(record) {
            Attempt::Appended(offset) => Ok(offset),
            Attempt::Failed(error) => Err(error.into()),
            Attempt::Full(_) => Err(ErrorCode::Closed),
        }
    }

    /// Checks whether the call waits for itself, and leaves it registered in `blocked`.
    fn check_deadlock<W: Waiter<'a>>(
        &self,
        awaited: Awaited,
        blocked: &Cell<Option<Blocked>>,
    ) -> Deadlock {
        // An earlier registration is outdated if the record now waits for another queue.
        let mut entry = blocked.take().filter(|entry| entry.awaited() == awaited);
        if entry.is_none() {
            entry = self.register_blocked(awaited, W::holds());
        }
        let Some(entry) = entry else {
            return Deadlock::No;
        };

        let deadlock = entry.check();
        blocked.set(Some(entry));
        deadlock
    }

    /// Registers the call as blocked, if it has `holds` and so could deadlock.
    fn register_blocked(&self, awaited: Awaited, holds: Vec<Hold>) -> Option<Blocked> {
        if holds.is_empty() {
            return None;
        }

        let state = &self.publisher.state;
        Some(Blocked::register(BlockedCall {
            topic: state.topic.clone(),
            partition: self.partition,
            awaited,
            time_limit: self.publisher.max_wait(self.log(), self.timeout),
            holds,
            cancelled_by: self.member.map(|member| member.stopping.clone()),
            backpressure: Some(Backpressure::new(state)),
        }))
    }

    /// Records a failure in the log's stats, or in the members whose handlers are publishing.
    fn note_failure(&self, code: ErrorCode) {
        match code {
            ErrorCode::Full(_) | ErrorCode::WouldDeadlock => self.log().count_rejected(),
            ErrorCode::Closed | ErrorCode::Cancelled => self.publisher.state.interrupt_handlers(),
            _ => {}
        }
    }
}

/// Unregisters a blocked call before each push, because the push may succeed.
struct UnblockOnPush<'a> {
    pending: &'a mut dyn Pending,
    blocked: &'a Cell<Option<Blocked>>,
}

impl Pending for UnblockOnPush<'_> {
    fn push(&mut self, timestamp: Option<Timestamp>) -> Option<u64> {
        self.blocked.set(None);
        self.pending.push(timestamp)
    }
}
