//! Waking many of a pool's tasks through one entry in a log's wait list.
//!
//! A publisher walks the log's wait list. Once that list is long, a pool therefore adds further
//! waiters to a list of its own, and registers only a relay with the log. A publisher schedules the
//! relay's task, and that task wakes the waiters on a pool thread.
//!
//! # Protocol
//!
//! 1. A waiter arms its own entry and then the relay's entry. It synchronizes with the publishers
//!    and checks its condition, as it does without a relay.
//! 2. A publisher that the waiter has missed sees the relay's entry armed, and wakes the relay's
//!    task. The task's next poll happens after that, so it sees the waiter's entry armed.
//!
//! A waiter arms the relay's entry even if it is armed, because a publisher may have woken it
//! already and be about to disarm it. Publishers never take the locks in this module.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::task::Waker;

use super::pool::Scheduler;
use super::{Job, Sleep, Step};
use crate::sync::Mutex;
use crate::wait::{Registration, WaitList};

/// The length of a wait list up to which a pool's tasks register with it directly. A relay costs
/// memory and adds a turn to the latency. The loom models always use one.
const MAX_DIRECT_WAITERS: usize = if cfg!(ringlog_loom) { 0 } else { 16 };

/// A pool's relays, by the address of the list that each is registered with.
pub(super) type Relays = Mutex<BTreeMap<usize, Weak<Relay>>>;

/// An entry in a wait list, or in a relay of that list.
pub(crate) struct Waiter {
    registration: Registration,
    relay: Option<Arc<Relay>>,
}

impl Waiter {
    /// Registers with `list`. `scheduler` belongs to the pool that runs the waiting task, if any.
    pub(crate) fn new(
        list: &Arc<WaitList>,
        waker: Waker,
        scheduler: Option<&Arc<Scheduler>>,
    ) -> Self {
        let is_long = |_: &_| (MAX_DIRECT_WAITERS..).contains(&list.len());
        let relay = scheduler
            .filter(is_long)
            .map(|scheduler| Relay::of(list, scheduler));
        let list = relay.as_ref().map_or(list, |relay| &relay.waiters);
        Self {
            registration: list.register(waker),
            relay,
        }
    }

    /// Asks for one wake-up. The caller must then synchronize and check its condition.
    #[inline]
    pub(crate) fn arm(&mut self) {
        // In the other order, a wake-up for an older record could disarm the relay's entry and miss
        // this one.
        self.registration.arm();
        if let Some(relay) = &self.relay {
            relay.arm();
        }
    }
}

pub(super) struct Relay {
    waiters: Arc<WaitList>,
    /// Keeps the log's list alive, so its address is not reused while this relay is.
    registration: Mutex<Registration>,
    key: usize,
    task: Waker,
    scheduler: Arc<Scheduler>,
}

impl Relay {
    /// Returns the pool's relay of `list`, creating it if there is none.
    fn of(list: &Arc<WaitList>, scheduler: &Arc<Scheduler>) -> Arc<Self> {
        let key = Arc::as_ptr(list).addr();
        let find = |relays: &BTreeMap<_, _>| relays.get(&key).and_then(Weak::upgrade);
        if let Some(relay) = find(&scheduler.relays.lock()) {
            return relay;
        }
        // Registering can drop a user's waker, so it holds no lock.
        let new = Arc::new_cyclic(|relay| {
            let task = scheduler.add_idle_task(Box::new(RelayJob(relay.clone())));
            let registration = Mutex::new(list.register(task.clone()));
            Self {
                waiters: Arc::default(),
                registration,
                key,
                task,
                scheduler: scheduler.clone(),
            }
        });
        let mut relays = scheduler.relays.lock();
        let winner = find(&relays);
        if winner.is_none() {
            relays.insert(key, Arc::downgrade(&new));
        }
        drop(relays);
        winner.unwrap_or(new)
    }

    #[inline(never)]
    fn arm(&self) {
        self.registration.lock().arm();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let mut relays = self.scheduler.relays.lock();
        // A newer relay may have replaced this one.
        if relays
            .get(&self.key)
            .is_some_and(|relay| relay.strong_count() == 0)
        {
            relays.remove(&self.key);
        }
        drop(relays);
        // The task finishes when it finds the relay gone.
        self.task.wake_by_ref();
    }
}

struct RelayJob(Weak<Relay>);

impl Job for RelayJob {
    fn poll(&mut self, _: Option<&Waker>) -> Step {
        let Some(relay) = self.0.upgrade() else {
            return Step::Done;
        };
        relay.waiters.wake();
        Step::Idle(Sleep::UNTIL_WOKEN)
    }
}
