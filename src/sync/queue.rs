//! An unbounded queue whose producers never wait, and whose consumers sleep while it is empty.
//!
//! Producers do not use a `SegQueue`, because its `push` waits for any thread that is installing
//! the next block. They link their items into a lock-free stack instead, which allocates nothing,
//! and consumers move the items from there to a `SegQueue`.
//!
//! ```text
//! push -> incoming (newest first) -> ready (oldest first) -> pop
//! ```
//!
//! A semaphore counts the items in both places. A push makes a system call only to wake a consumer
//! that no other push has woken yet.
//!
//! # Protocol
//!
//! 1. A producer links its item by compare-and-swap and increments `balance`. If that was negative,
//!    a consumer is waiting, so the producer adds a permit and wakes one consumer.
//! 2. A consumer decrements `balance`. Unless that was positive, it sleeps until it can take a
//!    permit.
//! 3. It then removes an item from `ready`. If there is none, it swaps the whole stack out, appends
//!    it to `ready` in reverse, and tries again.
//!
//! Both sides modify `balance`, so exactly one of them sees the other. The counters are relaxed,
//! because the stack and `ready` publish the items.
//!
//! # Invariants
//!
//! 1. A node is in at most one stack, which owns one of its strong references. Only the thread that
//!    links the node, and then the one that swaps that stack out, change its link.
//! 2. No node is removed from the stack alone, so there is no ABA problem.
#![allow(unsafe_code)]

use std::ops::Deref;
use std::ptr;
use std::sync::Arc;

#[cfg(not(ringlog_loom))]
use crossbeam_queue::SegQueue;
use crossbeam_utils::Backoff;

use super::futex::Futex;
use super::primitives::atomic::Ordering::{Acquire, Relaxed, Release};
use super::primitives::atomic::{AtomicIsize, AtomicPtr};
use super::primitives::spin_loop;

/// A value with the link that a [`BlockingQueue`] needs.
pub(crate) struct Node<T> {
    /// The next node of a stack, null at its end, or [`UNLINKED`](Self::UNLINKED).
    next: AtomicPtr<Self>,
    value: T,
}

impl<T> Node<T> {
    /// The link of a node that is in no stack. No node has this address, because it is not aligned.
    const UNLINKED: *mut Self = ptr::without_provenance_mut(1);

    pub(crate) fn new(value: T) -> Arc<Self> {
        Arc::new(Self {
            next: AtomicPtr::new(Self::UNLINKED),
            value,
        })
    }
}

impl<T> Deref for Node<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.value
    }
}

pub(crate) struct BlockingQueue<T> {
    /// The top of the stack, or null.
    incoming: AtomicPtr<Node<T>>,
    /// `None` ends a call to [`pop`](Self::pop) without an item.
    ready: SegQueue<Option<Arc<Node<T>>>>,
    /// The number of items minus the number of consumers that have asked for one.
    balance: AtomicIsize,
    /// The number of waiting consumers that may go on.
    permits: Futex,
}

impl<T> BlockingQueue<T> {
    pub(crate) fn new() -> Self {
        Self {
            incoming: AtomicPtr::new(ptr::null_mut()),
            ready: SegQueue::new(),
            balance: AtomicIsize::new(0),
            permits: Futex::new(0),
        }
    }

    /// Adds an item. This takes no lock, allocates nothing and waits for no other thread. The item
    /// is leaked unless it is popped.
    ///
    /// # Panics
    ///
    /// May panic unless this call happens after the `pop` that last returned the item.
    pub(crate) fn push(&self, item: Arc<Node<T>>) {
        // Invariant 1 must not depend on the caller, because this function is safe.
        let claimed = item
            .next
            .compare_exchange(Node::UNLINKED, ptr::null_mut(), Relaxed, Relaxed);
        assert!(claimed.is_ok(), "the item is already in a queue");

        let item = Arc::into_raw(item).cast_mut();
        let mut top = self.incoming.load(Relaxed);
        loop {
            // SAFETY: This thread owns the strong reference until the exchange succeeds.
            unsafe { &*item }.next.store(top, Relaxed);

            // Release: the consumer sees the item and its link. Pairs with `move_incoming`.
            match self
                .incoming
                .compare_exchange_weak(top, item, Release, Relaxed)
            {
                Ok(_) => break,
                Err(actual) => top = actual,
            }
        }

        self.count_item();
    }

    /// Makes one call to [`pop`](Self::pop) return `None`. Unlike a push, this can wait briefly.
    pub(crate) fn stop_one(&self) {
        self.ready.push(None);
        self.count_item();
    }

    /// Counts a new item, and wakes a consumer if one is waiting.
    fn count_item(&self) {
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
    pub(crate) fn pop(&self) -> Option<Arc<Node<T>>> {
        let backoff = Backoff::new();
        while cfg!(not(ringlog_loom)) && !backoff.is_completed() && !self.has_backlog() {
            backoff.snooze();
        }

        // Ask for an item, and sleep if there is none that another consumer has not asked for.
        if self.balance.fetch_sub(1, Relaxed) <= 0 {
            self.take_permit();
        }

        // An item has been pushed for this thread, but another consumer may be moving it.
        backoff.reset();
        loop {
            if let Some(item) = self.ready.pop() {
                return item;
            }
            if self.move_incoming() {
                continue;
            }

            if cfg!(ringlog_loom) {
                spin_loop();
            } else {
                backoff.snooze();
            }
        }
    }

    /// Moves the items of the stack to `ready`. Returns `false` if there were none.
    fn move_incoming(&self) -> bool {
        // Acquire: this thread sees the items and their links. Pairs with `push`.
        let mut newest = self.incoming.swap(ptr::null_mut(), Acquire);
        if newest.is_null() {
            return false;
        }

        // Reverse the links, so that the items leave in the order in which they were pushed.
        let mut oldest = ptr::null_mut();
        while !newest.is_null() {
            // SAFETY: This thread has swapped the stack out, and so owns its nodes (invariant 1).
            let older = unsafe { &*newest }.next.swap(oldest, Relaxed);
            debug_assert_ne!(older, Node::UNLINKED, "invariant 1");

            oldest = newest;
            newest = older;
        }

        while !oldest.is_null() {
            // SAFETY: This is the reference that `push` has given to the stack (invariant 1).
            let item = unsafe { Arc::from_raw(oldest) };
            oldest = item.next.swap(Node::UNLINKED, Relaxed);
            self.ready.push(Some(item));
        }

        true
    }

    /// Sleeps until there is a permit, and takes it.
    fn take_permit(&self) {
        let mut permits = self.permits.load(Relaxed);
        loop {
            if permits == 0 {
                self.permits.wait(0, None);
                permits = self.permits.load(Relaxed);
                continue;
            }

            match self
                .permits
                .compare_exchange(permits, permits - 1, Relaxed, Relaxed)
            {
                Ok(_) => return,
                Err(actual) => permits = actual,
            }
        }
    }
}

/// Loom cannot see inside crossbeam-queue.
#[cfg(ringlog_loom)]
struct SegQueue<T>(super::primitives::Mutex<std::collections::VecDeque<T>>);

#[cfg(ringlog_loom)]
impl<T> SegQueue<T> {
    fn new() -> Self {
        Self(super::primitives::Mutex::new(Default::default()))
    }

    fn push(&self, item: T) {
        self.0.lock().push_back(item);
    }

    fn pop(&self) -> Option<T> {
        self.0.lock().pop_front()
    }
}
