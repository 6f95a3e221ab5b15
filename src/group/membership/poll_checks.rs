//! Enforcing the [poll deadlines](super::poll_deadline) of a group's workers.
//!
//! The group has one entry in the timer, for its earliest deadline. That check stalls each worker
//! that has missed its deadline.

use std::sync::{Arc, Weak};
use std::task::Wake;

use super::coordinator::Membership;
use super::poll_deadline::PollDeadline;
use super::worker::Worker;
use crate::delivery::MemberId;
use crate::time::Timestamp;

impl Membership {
    /// Returns the poll deadline of a worker that asks for records now, if the group has those.
    pub(super) fn poll_deadline_from_now(&self) -> Option<Timestamp> {
        let interval = self.max_poll_interval?;
        Some(self.runtime.clock.now().saturating_add(interval))
    }

    /// Sets the timer for the earliest poll deadline, unless it is set.
    ///
    /// The check is never more than a lease away, and no deadline moves to less than a lease from
    /// now. A check that is already scheduled is therefore early enough.
    pub(super) fn schedule_poll_check(self: &Arc<Self>) {
        let Some(interval) = self.max_poll_interval else {
            return;
        };

        let mut state = self.state.lock();
        if state.has_poll_check {
            return;
        }

        let Some(earliest) = state.poll_deadlines().iter().map(|&(_, time)| time).min() else {
            return;
        };
        state.has_poll_check = true;
        drop(state);

        let now = self.runtime.clock.now();
        let time = earliest.min(now.saturating_add(interval));
        if time != Timestamp::MAX {
            self.set_alarm(time, PollCheck(Arc::downgrade(self)));
        }
    }

    /// Stalls the workers that have missed their poll deadlines. This runs on the timer.
    fn check_poll_deadlines(self: &Arc<Self>) {
        let now = self.runtime.clock.now();

        // The rebalance schedules the next check.
        self.rebalance(|state, changed| {
            state.has_poll_check = false;

            for (worker, deadline) in state.poll_deadlines() {
                if deadline <= now && deadline != Timestamp::MAX {
                    worker.set_stalled(true);
                    changed.push(worker.clone());
                }
            }
        });
    }

    /// Gives the push members of a partition one lease in which to ask for records. A seek has
    /// ended their deliveries, so no lease would detect a handler that hangs.
    pub(crate) fn start_poll_deadlines(self: &Arc<Self>, partition: u32) {
        let Some(time) = self.poll_deadline_from_now() else {
            return;
        };

        self.rebalance(|state, changed| {
            for worker in state.workers() {
                let Some(deadline) = &worker.poll_deadline else {
                    continue;
                };

                if !worker.member.is_consumer() && worker.covers(partition) {
                    deadline.raise_to(time);
                    deadline.set_exempt(false);

                    // An idle worker wakes up and asks for its assignment, which exempts it again.
                    changed.push(worker.clone());
                }
            }
        });
    }

    /// Suspends the poll deadlines of those of `members` that are consumers, and returns their
    /// workers for [`resume_poll_deadlines`](Self::resume_poll_deadlines).
    pub(crate) fn suspend_poll_deadlines(&self, members: &[MemberId]) -> Vec<Arc<Worker>> {
        let state = self.state.lock();
        let mut suspended = Vec::new();

        for worker in state.consumers() {
            let Some(deadline) = &worker.poll_deadline else {
                continue;
            };

            if members.contains(&worker.member.id) {
                deadline.suspend();
                suspended.push(worker.clone());
            }
        }

        suspended
    }

    /// Ends the suspensions that [`suspend_poll_deadlines`](Self::suspend_poll_deadlines) began.
    pub(crate) fn resume_poll_deadlines(self: &Arc<Self>, workers: &[Arc<Worker>], now: Timestamp) {
        for worker in workers {
            if let Some(deadline) = &worker.poll_deadline {
                deadline.resume(now);
                self.schedule_poll_check();
            }
        }
    }

    /// Runs `wait`, which blocks until the worker has records. It has no poll deadline meanwhile.
    #[inline]
    pub(crate) fn while_blocked<R>(
        self: &Arc<Self>,
        worker: &Worker,
        wait: impl FnOnce() -> R,
    ) -> R {
        // A guard ends the exemption even if `wait` unwinds, because a waker has panicked.
        let _exemption = worker
            .poll_deadline
            .as_deref()
            .map(|deadline| Exemption::begin(self, deadline));

        wait()
    }
}

/// Exempts a blocked consumer from its poll deadline until it is dropped.
struct Exemption<'a> {
    membership: &'a Arc<Membership>,
    deadline: &'a PollDeadline,
}

impl<'a> Exemption<'a> {
    fn begin(membership: &'a Arc<Membership>, deadline: &'a PollDeadline) -> Self {
        deadline.set_exempt(true);

        Self {
            membership,
            deadline,
        }
    }
}

impl Drop for Exemption<'_> {
    fn drop(&mut self) {
        // The old deadline may have passed during the wait, so it is renewed before it applies
        // again.
        self.deadline.renew();
        self.deadline.set_exempt(false);
        self.membership.schedule_poll_check();
    }
}

/// The timer's entry for the poll deadlines of a group.
struct PollCheck(Weak<Membership>);

impl Wake for PollCheck {
    fn wake(self: Arc<Self>) {
        if let Some(membership) = self.0.upgrade() {
            membership.check_poll_deadlines();
        }
    }
}
