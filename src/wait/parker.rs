//! Parking a thread on a futex.

use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use super::spin::WaitHistory;
use crate::sync::Futex;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// The state without flags.
const EMPTY: u32 = 0;
/// Set by a wake-up, and cleared when `park` returns.
const NOTIFIED: u32 = 1;
/// Set while the thread is in `park`. Only that thread clears it, so a waker that is suspended
/// before its system call does not keep other wakers from making theirs.
const PARKED: u32 = 2;

/// Parks a thread until its [`Waker`] is woken. It allocates when it is first used.
#[derive(Default)]
pub(crate) struct Parker {
    allocated: Option<Allocated>,
    pub(super) history: WaitHistory,
}

struct Allocated {
    state: Arc<State>,
    /// The waker of `state`.
    waker: Waker,
}

struct State {
    flags: Futex,
}

impl Parker {
    fn allocated(&mut self) -> &Allocated {
        self.allocated.get_or_insert_with(|| {
            let state = Arc::new(State {
                flags: Futex::new(EMPTY),
            });
            let waker = Waker::from(state.clone());
            Allocated { state, waker }
        })
    }

    pub(crate) fn waker(&mut self) -> &Waker {
        &self.allocated().waker
    }

    /// Blocks until the waker is woken or the timeout passes, and may return earlier. Returns
    /// `true` if the waker has been woken since the last call.
    pub(crate) fn park(&mut self, timeout: Option<Duration>) -> bool {
        let flags = &self.allocated().state.flags;
        if flags.fetch_or(PARKED, Relaxed) & NOTIFIED == 0 {
            // A wake-up in between sets `NOTIFIED`, which makes this return at once.
            flags.wait(PARKED, timeout);
        }

        // Acquire: this thread sees the change that it was woken for. Pairs with `wake_by_ref`.
        flags.swap(EMPTY, Acquire) & NOTIFIED != 0
    }
}

impl Wake for State {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Release: the woken thread sees what this thread has changed. Pairs with `Parker::park`.
        if self.flags.fetch_or(NOTIFIED, Release) & PARKED != 0 {
            self.flags.wake_one();
        }
    }
}
