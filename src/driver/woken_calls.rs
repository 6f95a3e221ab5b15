//! Which calls of an async handler have been woken.
//!
//! Each slot for a call has one waker, which all of its calls use. The waker of a finished call can
//! therefore wake the next one in its slot, which is a spurious wake-up.
//!
//! # Protocol
//!
//! 1. A waker sets the flag of its slot. If that was clear, it pushes the slot to a lock-free stack.
//! 2. The task takes the whole stack at once. It clears the flag of each slot, and then polls its call.
//! 3. Before the task sleeps, it stores its waker, and then marks the empty stack as [`ASLEEP`]. The push that
//!    replaces that mark wakes the task. If the stack is not empty, the task wakes itself.
//! 4. A task that is polled for another reason removes that mark, so that its calls can wake each other
//!    without causing a further poll.
//!
//! # Invariants
//!
//! 1. A slot is in the stack or has been collected only while its flag is set, and then only once. Only the
//!    thread that has set the flag writes the slot's link.
//! 2. Each wake-up is followed by a poll that sees what preceded it. A waker that finds the flag set has
//!    changed it before the task clears it.
//! 3. A push that finds the mark takes the task's latest waker, or else the task sees that push. The lock
//!    around the waker decides which.

use std::sync::Arc;
use std::task::{Wake, Waker};

use crate::sync::atomic::Ordering::{AcqRel, Acquire, Relaxed, Release};
use crate::sync::atomic::{AtomicBool, AtomicUsize};
use crate::sync::{Mutex, preemption_point};

/// The top of an empty stack whose task will look at it again.
const AWAKE: usize = usize::MAX;
/// The top of an empty stack whose task must be woken.
const ASLEEP: usize = usize::MAX - 1;

struct Stack {
    /// The index of a slot, or one of the two marks.
    top: AtomicUsize,
    /// No waker is cloned, woken or dropped under this lock.
    task: Mutex<Option<Waker>>,
}

struct SlotWaker {
    stack: Arc<Stack>,
    index: usize,
    is_woken: AtomicBool,
    /// The top of the stack before this slot was pushed.
    below: AtomicUsize,
}

impl Wake for SlotWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Acquire: the task has read the old link. Release: invariant 2. These pair with `WokenCalls::pop`.
        if self.is_woken.swap(true, AcqRel) {
            return;
        }

        let mut below = self.stack.top.load(Relaxed);
        loop {
            self.below.store(below, Relaxed);
            preemption_point();

            // Release: the task sees the link and the flag. Pairs with `WokenCalls::collect`.
            match self
                .stack
                .top
                .compare_exchange(below, self.index, Release, Relaxed)
            {
                Ok(_) => break,
                Err(current) => below = current,
            }
        }

        if below == ASLEEP {
            let task = self.stack.task.lock().take();
            task.into_iter().for_each(Waker::wake);
        }
    }
}

/// The task's side of the protocol.
pub(super) struct WokenCalls {
    stack: Arc<Stack>,
    slots: Vec<Arc<SlotWaker>>,
    /// The slots that have been taken from the stack. The first one that was woken is last.
    collected: Vec<usize>,
}

impl WokenCalls {
    pub(super) fn new() -> Self {
        Self {
            stack: Arc::new(Stack {
                top: AtomicUsize::new(AWAKE),
                task: Mutex::new(None),
            }),
            slots: Vec::new(),
            collected: Vec::new(),
        }
    }

    /// Returns the waker of a new slot. The slots are numbered from zero.
    pub(super) fn add_slot(&mut self) -> Waker {
        let slot = Arc::new(SlotWaker {
            stack: self.stack.clone(),
            index: self.slots.len(),
            is_woken: AtomicBool::new(false),
            below: AtomicUsize::new(AWAKE),
        });

        self.slots.push(slot.clone());
        slot.into()
    }

    /// Returns `true` if a slot has been woken since it was last popped. This is only a hint.
    #[inline]
    pub(super) fn is_woken(&self, index: usize) -> bool {
        self.slots[index].is_woken.load(Relaxed)
    }

    /// Makes [`pop`](Self::pop) return the slots that have been woken until now.
    #[inline]
    pub(super) fn collect(&mut self) {
        // Relaxed: `sleep` notices a push that this misses.
        if self.stack.top.load(Relaxed) >= ASLEEP {
            return;
        }

        // Acquire: pairs with `SlotWaker::wake_by_ref`.
        let mut index = self.stack.top.swap(AWAKE, Acquire);

        while let Some(slot) = self.slots.get(index) {
            self.collected.push(index);
            index = slot.below.load(Relaxed);
        }
    }

    /// Returns the next slot that the task must poll, in the order of their wake-ups.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<usize> {
        let index = self.collected.pop()?;

        // Acquire: invariant 2. Release: this thread has read the link. These pair with
        // `SlotWaker::wake_by_ref`.
        self.slots[index].is_woken.swap(false, AcqRel);
        Some(index)
    }

    /// Wakes `task` as soon as a slot has been woken, which may be now.
    pub(super) fn sleep(&self, task: &Waker) {
        let top = &self.stack.top;

        if top.load(Relaxed) >= ASLEEP {
            self.set_task(Some(task.clone()));
            preemption_point();

            // Relaxed: invariant 3.
            if let Ok(_) | Err(ASLEEP) = top.compare_exchange(AWAKE, ASLEEP, Relaxed, Relaxed) {
                return;
            }
        }
        task.wake_by_ref();
    }

    /// Keeps the slots from waking the task until its next [`sleep`](Self::sleep).
    #[inline]
    pub(super) fn end_sleep(&self) {
        let top = &self.stack.top;

        // Relaxed: if this misses the mark or a push has replaced it, the task is only polled once more.
        if top.load(Relaxed) == ASLEEP {
            let _ = top.compare_exchange(ASLEEP, AWAKE, Relaxed, Relaxed);
        }
    }

    fn set_task(&self, task: Option<Waker>) {
        let old = std::mem::replace(&mut *self.stack.task.lock(), task);
        drop(old);
    }
}

impl Drop for WokenCalls {
    fn drop(&mut self) {
        // The wakers of the slots can outlive the task, and must not keep it alive.
        self.set_task(None);
    }
}
