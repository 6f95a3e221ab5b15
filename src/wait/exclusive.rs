//! A list of interchangeable waiters, of which an event wakes only one.
//!
//! The list is itself a waker, and has one *shared entry* in the [`WaitList`] of the event. Like
//! any entry, that is woken once for each arming. The waiter that it wakes is then responsible for
//! the others, and passes the wake-up on if work remains.
//!
//! # Protocol
//!
//! 1. A waiter that has found no work calls [`ExclusiveWaiter::wait`]. That arms its own entry,
//!    and *renews* the shared one: it clears the state, arms the shared entry, and checks for work.
//! 2. An event wakes the shared entry, which sets the state to `PENDING` and wakes one waiter.
//! 3. A waiter that stops waiting, whatever the reason, calls [`ExclusiveWaiter::leave`]. If a
//!    wake-up is pending and others wait, it renews the shared entry, and repeats step 2 if there
//!    is work.
//! 4. A future that has been woken may never be polled. If the same wake-up is pending in two
//!    consecutive inspections, the watchdog therefore wakes all waiters.
//!
//! # Invariants
//!
//! 1. While a waiter sleeps, either the shared entry is armed and there was no work when it was
//!    renewed, or a wake-up is pending.
//! 2. While a waiter sleeps and a wake-up is pending, the watchdog is about to inspect the list.
//! 3. A waiter that is chosen while it leaves sees the pending wake-up. Both sides execute a fence
//!    between their store and their load.
//!
//! Steps 1 and 3 may overwrite the `PENDING` of an event. That event then precedes their check for
//! work, because one that follows the check has synchronized with it.

use std::mem;
use std::sync::{Arc, Weak};
use std::task::{Wake, Waker};

use super::list::{Registration, WaitList};
use super::sleep::Sleep;
use super::watched::Watched;
use crate::sync::atomic::Ordering::{Relaxed, SeqCst};
use crate::sync::atomic::{AtomicU8, fence};
use crate::time::Timestamp;

/// No wake-up is pending.
const CLEAR: u8 = 0;
/// There may be work for which the shared entry will not be woken.
const PENDING: u8 = 1;
/// The watchdog has inspected the list since the wake-up became pending.
const INSPECTED: u8 = 2;

pub(crate) struct ExclusiveList {
    waiters: Arc<WaitList>,
    /// All accesses are `Relaxed`. The fences and the check for work order them.
    state: AtomicU8,
    /// The list in which the watchdog sleeps.
    watchdog: Arc<WaitList>,
}

impl ExclusiveList {
    /// Creates a list. The caller must have the watchdog watch it.
    pub(crate) fn new(watchdog: Arc<WaitList>) -> Arc<Self> {
        Arc::new(Self {
            waiters: Arc::default(),
            state: AtomicU8::new(CLEAR),
            watchdog,
        })
    }

    /// Adds a waiter, which is not waiting yet.
    pub(crate) fn register(self: &Arc<Self>, waker: Waker) -> ExclusiveWaiter {
        ExclusiveWaiter {
            list: self.clone(),
            entry: self.waiters.register(waker),
            is_waiting: false,
        }
    }

    /// Carries out step 2.
    fn wake_one(&self) {
        // A waiter that this misses has armed its entry after the event, and has seen the work.
        if !self.waiters.has_armed() {
            return;
        }

        self.set_pending();

        // The watchdog comes first, because the waiter's waker is user code and may block.
        self.watchdog.wake();
        self.waiters.wake_one();
    }

    fn set_pending(&self) {
        self.state.store(PENDING, Relaxed);

        // Pairs with the fence in `ExclusiveWaiter::leave` (invariant 3), and with the one that
        // follows the watchdog's arming (invariant 2).
        fence(SeqCst);
    }
}

impl Wake for ExclusiveList {
    fn wake(self: Arc<Self>) {
        self.wake_one();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.wake_one();
    }
}

impl Watched for Weak<ExclusiveList> {
    fn inspect(&self, _: Timestamp) -> Option<Sleep> {
        let list = self.upgrade()?;

        let (current, next) = match list.state.load(Relaxed) {
            CLEAR => return Some(Sleep::UNTIL_WOKEN),
            PENDING => (PENDING, INSPECTED),
            _ => (INSPECTED, CLEAR),
        };

        // Step 4. The exchange fails if a waiter has run in the meantime.
        let changed = list.state.compare_exchange(current, next, Relaxed, Relaxed);
        if changed.is_ok() && next == CLEAR {
            list.waiters.fence_and_wake();
        }

        Some(Sleep::UNTIL_RECHECK)
    }
}

/// A waiter's entry in an [`ExclusiveList`]. It must [`leave`](Self::leave) before it is dropped.
pub(crate) struct ExclusiveWaiter {
    list: Arc<ExclusiveList>,
    entry: Registration,
    is_waiting: bool,
}

impl ExclusiveWaiter {
    pub(crate) fn waker(&self) -> &Waker {
        self.entry.waker()
    }

    /// Returns `true` from [`wait`](Self::wait) until [`leave`](Self::leave).
    pub(crate) fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Carries out step 1. Returns `true` if the waiter must look for work again before it sleeps.
    ///
    /// `renew` must arm the shared entry, synchronize, and return whether there may be work.
    pub(crate) fn wait(&mut self, renew: impl FnOnce() -> bool) -> bool {
        self.is_waiting = true;
        self.entry.arm();

        self.list.state.store(CLEAR, Relaxed);
        let may_have_work = renew();

        // The other waiters now depend on this one, as if it had been woken.
        if may_have_work {
            self.list.set_pending();
            self.list.watchdog.wake();
        }
        may_have_work
    }

    /// Carries out step 3, unless the waiter is not waiting. `renew` is as in [`wait`](Self::wait).
    pub(crate) fn leave(&mut self, renew: impl FnOnce() -> bool) {
        if !mem::take(&mut self.is_waiting) {
            return;
        }
        self.entry.disarm();

        // Invariant 3. Pairs with the fence in `ExclusiveList::set_pending`.
        fence(SeqCst);

        let list = &self.list;
        if list.state.load(Relaxed) == CLEAR || !list.waiters.has_armed() {
            return;
        }

        list.state.store(CLEAR, Relaxed);
        if renew() {
            list.wake_one();
        }
    }
}
