//! A clock that moves only when an operation says so.

use std::mem;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::Waker;
use std::time::Duration;

use ringlog::time::{Clock, Timestamp};

use crate::scenario::ADVANCE;

/// The length of every lease, backoff, delay, timeout and age limit.
pub(super) const PERIOD: Duration = Duration::from_secs(10);

/// Its atomic and its lock are the standard library's, so no other actor runs while it is read.
#[derive(Clone, Default)]
pub(super) struct ModelClock(Arc<State>);

#[derive(Default)]
struct State {
    nanos: AtomicU64,
    /// The threads that sleep with a timeout.
    sleepers: Mutex<Vec<Waker>>,
}

impl ModelClock {
    pub(super) fn advance(&self) {
        self.0.nanos.fetch_add(ADVANCE.as_nanos() as u64, Relaxed);

        let sleepers = mem::take(&mut *self.0.sleepers.lock().unwrap());
        sleepers.into_iter().for_each(Waker::wake);
    }
}

impl Clock for ModelClock {
    fn now(&self) -> Timestamp {
        Timestamp::from_nanos(self.0.nanos.load(Relaxed))
    }

    fn wake_at(&self, deadline: Timestamp, waker: &Waker) -> Option<Duration> {
        if deadline <= self.now() {
            return Some(Duration::ZERO);
        }

        self.0.sleepers.lock().unwrap().push(waker.clone());
        None
    }
}
