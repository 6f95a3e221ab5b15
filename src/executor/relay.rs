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

use crate::sync::Mutex;
use crate::wait::{Registration, WaitList};

/// A pool's relays, by the address of the list that each is registered with.
#[derive(Default)]
pub(super) struct Relays(Mutex<BTreeMap<usize, Weak<Relay>>>);

impl Relays {
    /// Returns the relay of `list`, creating it if there is none.
    ///
    /// `add_task` adds an idle task to the pool and returns its waker. Each turn of that task must
    /// call [`Relay::wake`], and the task must finish once the relay is gone.
    pub(super) fn get_or_create(
        self: &Arc<Self>,
        list: &Arc<WaitList>,
        add_task: impl FnOnce(Weak<Relay>) -> Waker,
    ) -> Arc<Relay> {
        let key = Arc::as_ptr(list).addr();
        let existing = self.0.lock().get(&key).and_then(Weak::upgrade);
        if let Some(relay) = existing {
            return relay;
        }

        // Registering can drop a user's waker, so the relay is created without the lock.
        let new = Arc::new_cyclic(|relay| {
            let task = add_task(relay.clone());
            Relay {
                waiters: Arc::default(),
                registration: Mutex::new(list.register(task.clone())),
                key,
                task,
                relays: self.clone(),
            }
        });

        let mut relays = self.0.lock();
        if let Some(winner) = relays.get(&key).and_then(Weak::upgrade) {
            // Another thread was faster. Dropping the new relay takes the lock again.
            drop(relays);
            return winner;
        }

        relays.insert(key, Arc::downgrade(&new));
        new
    }

    #[cfg(all(test, not(ringlog_loom)))]
    pub(super) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}

/// One entry in a log's wait list that stands for many of a pool's waiters.
pub(super) struct Relay {
    waiters: Arc<WaitList>,
    /// Keeps the log's list alive, so its address is not reused while this relay exists.
    registration: Mutex<Registration>,
    /// The relay's key in `relays`.
    key: usize,
    /// Wakes the task that wakes `waiters`.
    task: Waker,
    relays: Arc<Relays>,
}

impl Relay {
    /// Adds a waiter to the relay's own list.
    pub(super) fn register(&self, waker: Waker) -> Registration {
        self.waiters.register(waker)
    }

    /// Arms the relay's entry in the log's list.
    pub(super) fn arm(&self) {
        self.registration.lock().arm();
    }

    /// Passes a wake-up on to the armed waiters.
    pub(super) fn wake(&self) {
        self.waiters.wake();
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let mut relays = self.relays.0.lock();

        // A newer relay may have replaced this one.
        let entry = relays.get(&self.key);
        if entry.is_some_and(|relay| relay.strong_count() == 0) {
            relays.remove(&self.key);
        }
        drop(relays);

        // The task finishes when it finds the relay gone.
        self.task.wake_by_ref();
    }
}
