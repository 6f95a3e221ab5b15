//! Parking a thread on a futex.

use std::sync::Arc;
use std::task::{Wake, Waker};
use std::time::Duration;

use crate::sync::Futex;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};

const NOTIFIED: u32 = 1;
/// Only the parked thread clears this flag. A waker that is suspended before its system call
/// therefore does not keep other wakers from making theirs.
const PARKED: u32 = 2;

/// Parks a thread until its [`Waker`] is woken. It allocates when it is first used.
#[derive(Default)]
pub(crate) struct Parker(Option<(Arc<State>, Waker)>);

struct State(Futex);

impl Parker {
    fn parts(&mut self) -> &(Arc<State>, Waker) {
        self.0.get_or_insert_with(|| {
            let state = Arc::new(State(Futex::new(0)));
            (state.clone(), state.into())
        })
    }

    pub(crate) fn waker(&mut self) -> &Waker {
        &self.parts().1
    }

    /// Blocks until the waker is woken or the timeout passes, and may return earlier. Returns
    /// `true` if the waker has been woken since the last call.
    pub(crate) fn park(&mut self, timeout: Option<Duration>) -> bool {
        let futex = &self.parts().0.0;
        if futex.fetch_or(PARKED, Relaxed) & NOTIFIED == 0 {
            futex.wait(PARKED, timeout);
        }
        // Acquire: this thread sees the change that it was woken for. Pairs with `wake_by_ref`.
        futex.swap(0, Acquire) & NOTIFIED != 0
    }
}

impl Wake for State {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        // Release: the woken thread sees what this thread has changed. Pairs with `Parker::park`.
        if self.0.fetch_or(NOTIFIED, Release) & PARKED != 0 {
            self.0.wake_one();
        }
    }
}
