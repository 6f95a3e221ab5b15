//! The time by which a consumer must ask for records in order to keep its partitions.
//!
//! The lease of a delivery ends with its ack, so it cannot detect a consumer that stops between two
//! receives. In partition order, such a consumer would keep its partitions forever. The group's
//! lease therefore also limits the time between receives, as Kafka's `max.poll.interval.ms` does.
//!
//! The deadline is one lease after the consumer last asked, or the end of a lease that it has
//! extended. A consumer counts as asking while it blocks in a receive, and while it has left a
//! waker that has not been woken. It has no deadline while a publish has suspended its leases.
//!
//! A push member asks whenever its handler returns, so the lease of its delivery normally detects a
//! handler that hangs. But a seek ends that delivery and its lease. The member therefore has a
//! deadline from a seek until it next asks, and is exempt at all other times.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

// Publishers wake consumers, so this state has no lock. It synchronizes nothing, so loom need not
// see it. At worst, a stale value stalls a consumer until its next fetch.
use portable_atomic::{AtomicBool, AtomicU32, AtomicU64};

use crate::time::{Clock, Timestamp};

/// The value of `sleeps_until` if the consumer's last fetch has left no waker.
const NOT_SLEEPING: u64 = 0;

/// The poll deadline of one worker.
pub(crate) struct PollDeadline {
    clock: Arc<dyn Clock>,
    lease: Duration,
    /// The deadline in nanoseconds, unless the consumer is blocked or sleeping. It only rises.
    deadline: AtomicU64,
    /// When the consumer's sleep ends unless it is woken, in nanoseconds.
    sleeps_until: AtomicU64,
    /// Whether the consumer has been woken since its last fetch began.
    is_woken: AtomicBool,
    /// Whether there is no deadline, as for a blocked consumer and normally for a push member.
    is_exempt: AtomicBool,
    /// The number of waits for capacity that have suspended the deadline.
    suspensions: AtomicU32,
}

impl PollDeadline {
    /// Returns a deadline that has passed. The caller must [`raise_to`](Self::raise_to) it.
    pub(super) fn new(clock: Arc<dyn Clock>, lease: Duration, is_exempt: bool) -> Self {
        Self {
            clock,
            lease,
            deadline: AtomicU64::new(0),
            sleeps_until: AtomicU64::new(NOT_SLEEPING),
            is_woken: AtomicBool::new(false),
            is_exempt: AtomicBool::new(is_exempt),
            suspensions: AtomicU32::new(0),
        }
    }

    /// Moves the deadline to at least `time`.
    pub(super) fn raise_to(&self, time: Timestamp) {
        self.deadline.fetch_max(time.as_nanos(), Relaxed);
    }

    /// Moves the deadline to at least `by` from now.
    pub(crate) fn extend(&self, by: Duration) {
        self.raise_to(self.clock.now().saturating_add(by));
    }

    /// Records that a fetch begins.
    pub(crate) fn renew(&self) {
        self.extend(self.lease);

        self.sleeps_until.store(NOT_SLEEPING, Relaxed);
        self.is_woken.store(false, Relaxed);
    }

    /// Records that the fetch has found no records and has left a waker.
    pub(crate) fn sleep_until(&self, time: Timestamp) {
        self.sleeps_until.store(time.as_nanos(), Relaxed);
    }

    /// Records that the consumer is being woken, after which it has one lease to fetch again.
    #[cold]
    pub(super) fn wake(&self) {
        if let Some(until) = self.sleep_end() {
            // If the sleep has already ended, the lease began then.
            let awake_since = self.clock.now().min(until);
            self.raise_to(awake_since.saturating_add(self.lease));
        }

        self.is_woken.store(true, Relaxed);
    }

    /// Turns the deadline off or on again.
    pub(super) fn set_exempt(&self, is_exempt: bool) {
        self.is_exempt.store(is_exempt, Relaxed);
    }

    /// Turns the deadline off until a matching call of [`resume`](Self::resume).
    pub(super) fn suspend(&self) {
        self.suspensions.fetch_add(1, Relaxed);
    }

    /// Ends one suspension, after which the worker has one lease to fetch again.
    pub(super) fn resume(&self, now: Timestamp) {
        self.raise_to(now.saturating_add(self.lease));

        let suspensions = self.suspensions.fetch_sub(1, Relaxed);
        debug_assert!(suspensions > 0);
    }

    pub(super) fn is_suspended(&self) -> bool {
        self.suspensions.load(Relaxed) > 0
    }

    /// Returns the deadline, or `None` while the worker is exempt or the deadline is suspended.
    ///
    /// A sleeping consumer has until one lease after its sleep ends. If it is woken earlier, a
    /// later call therefore returns an earlier time.
    pub(super) fn get(&self) -> Option<Timestamp> {
        if self.is_exempt.load(Relaxed) || self.is_suspended() {
            return None;
        }

        let sleep_end = self.sleep_end();
        let deadline = Timestamp::from_nanos(self.deadline.load(Relaxed));

        match sleep_end {
            Some(end) => Some(deadline.max(end.saturating_add(self.lease))),
            None => Some(deadline),
        }
    }

    /// Returns when the consumer's sleep ends, if it is sleeping.
    fn sleep_end(&self) -> Option<Timestamp> {
        let until = self.sleeps_until.load(Relaxed);
        let is_sleeping = until != NOT_SLEEPING && !self.is_woken.load(Relaxed);

        is_sleeping.then_some(Timestamp::from_nanos(until))
    }
}
