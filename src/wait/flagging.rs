//! A waker that remembers whether it has been woken, and forwards each wake-up to another one.
//!
//! # Protocol
//!
//! 1. A wake-up sets the flag, and then wakes the target.
//! 2. The waiting thread clears the flag, and then checks its condition and registers again.
//!
//! Both steps modify the flag, so one of them is first. If the wake-up is, the check sees the change.
//! Otherwise the flag stays set, and waking the target makes the thread repeat step 2.

use std::sync::Arc;
use std::task::{Wake, Waker};

use crate::sync::atomic::AtomicBool;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// Tells a thread that waits for several things which of them it must check again.
pub(crate) struct FlaggingWaker {
    state: Arc<State>,
    /// The waker of `state`.
    waker: Waker,
}

struct State {
    is_woken: AtomicBool,
    target: Waker,
}

impl FlaggingWaker {
    pub(crate) fn new(target: &Waker) -> Self {
        let state = Arc::new(State {
            is_woken: AtomicBool::new(false),
            target: target.clone(),
        });
        let waker = Waker::from(state.clone());

        Self { state, waker }
    }

    pub(crate) fn waker(&self) -> &Waker {
        &self.waker
    }

    pub(crate) fn forwards_to(&self, target: &Waker) -> bool {
        self.state.target.will_wake(target)
    }

    /// Returns `true` if the waker has been woken since it was last cleared.
    pub(crate) fn is_woken(&self) -> bool {
        // Relaxed: if this misses a wake-up, the target gets it, and its thread calls this again.
        self.state.is_woken.load(Relaxed)
    }

    /// Begins step 2.
    pub(crate) fn clear(&self) {
        if self.is_woken() {
            // Acquire: the caller sees the change that it was woken for. Pairs with `wake_by_ref`.
            self.state.is_woken.swap(false, Acquire);
        }
    }
}

impl Wake for State {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Release: pairs with `clear`. A swap keeps the release of an earlier wake-up.
        self.is_woken.swap(true, Release);
        self.target.wake_by_ref();
    }
}
