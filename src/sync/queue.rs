//! An unbounded queue whose consumers sleep while it is empty.
//!
//! It is a `SegQueue` with a semaphore that counts its items. Pushing takes no lock, and makes a
//! system call only to wake a consumer that no other push has woken yet.
//!
//! # Protocol
//!
//! 1. A producer adds an item and increments `balance`. If that was negative, a consumer is
//!    waiting, so the producer adds a permit and wakes one consumer.
//! 2. A consumer decrements `balance`. Unless that was positive, it sleeps until it can take a
//!    permit. Then it removes an item.
//!
//! Both sides modify `balance`, so exactly one of them sees the other. The counters are relaxed,
//! because the queue itself publishes the items.

#[cfg(not(ringlog_loom))]
use crossbeam_queue::SegQueue;
use crossbeam_utils::Backoff;

use super::atomic::AtomicIsize;
use super::atomic::Ordering::Relaxed;
use super::{Futex, spin_loop};

pub(crate) struct BlockingQueue<T> {
    items: SegQueue<T>,
    /// The number of items minus the number of consumers that have asked for one.
    balance: AtomicIsize,
    /// The number of waiting consumers that may go on.
    permits: Futex,
}

impl<T> BlockingQueue<T> {
    pub(crate) fn new() -> Self {
        Self { items: SegQueue::new(), balance: AtomicIsize::new(0), permits: Futex::new(0) }
    }

    pub(crate) fn push(&self, item: T) {
        self.items.push(item);
        if self.balance.fetch_add(1, Relaxed) < 0 {
            self.permits.fetch_add(1, Relaxed);
            self.permits.wake_one();
        }
    }

    /// Returns `true` if there is an item that no consumer has asked for.
    pub(crate) fn has_backlog(&self) -> bool {
        self.balance.load(Relaxed) > 0
    }

    /// Removes the oldest item. If there is none, this spins briefly and then sleeps.
    pub(crate) fn pop(&self) -> T {
        let backoff = Backoff::new();
        while cfg!(not(ringlog_loom)) && !backoff.is_completed() && !self.has_backlog() {
            backoff.snooze();
        }
        if self.balance.fetch_sub(1, Relaxed) <= 0 {
            self.take_permit();
        }
        // An item has been pushed for this thread, but it may not be visible yet.
        loop {
            match self.items.pop() {
                Some(item) => return item,
                None => spin_loop(),
            }
        }
    }

    fn take_permit(&self) {
        let mut permits = self.permits.load(Relaxed);
        loop {
            if permits == 0 {
                self.permits.wait(0, None);
                permits = self.permits.load(Relaxed);
                continue;
            }
            match self.permits.compare_exchange(permits, permits - 1, Relaxed, Relaxed) {
                Ok(_) => return,
                Err(actual) => permits = actual,
            }
        }
    }
}

/// Loom cannot see inside crossbeam-queue.
#[cfg(ringlog_loom)]
struct SegQueue<T>(super::Mutex<std::collections::VecDeque<T>>);

#[cfg(ringlog_loom)]
impl<T> SegQueue<T> {
    fn new() -> Self {
        Self(super::Mutex::new(Default::default()))
    }

    fn push(&self, item: T) {
        self.0.lock().push_back(item);
    }

    fn pop(&self) -> Option<T> {
        self.0.lock().pop_front()
    }
}
