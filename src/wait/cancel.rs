//! Cancellation of calls that wait.

use std::fmt;
use std::sync::Arc;
use std::task::Waker;

use super::list::{Registration, WaitList};
use crate::sync::atomic::AtomicBool;
use crate::sync::atomic::Ordering::{Acquire, Release};

/// Interrupts blocking and async calls from another thread or task.
///
/// Attach a token to a handle with [`Topic::with_cancellation`](crate::Topic::with_cancellation) or
/// [`Consumer::with_cancellation`](crate::Consumer::with_cancellation). Once the token is
/// cancelled, calls on that handle return a `Cancelled` error instead of waiting. Calls that do not
/// need to wait still succeed, but a stream and `Consumer::run` stop even if records are available.
/// Clones share one state, and cancellation is permanent.
///
/// # Examples
///
/// ```
/// use ringlog::{Broker, CancellationToken, GroupConfig, RecvError, TopicConfig};
///
/// let broker = Broker::new();
/// let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
/// let token = CancellationToken::new();
/// let group = jobs.group("workers", GroupConfig::earliest())?;
/// let mut consumer = group.consumer("worker")?.with_cancellation(token.clone());
///
/// std::thread::spawn(move || token.cancel());
/// assert_eq!(consumer.recv(1).unwrap_err(), RecvError::Cancelled);
/// # Ok::<(), ringlog::Error>(())
/// ```
#[derive(Clone, Default)]
pub struct CancellationToken(Arc<State>);

#[derive(Default)]
struct State {
    cancelled: AtomicBool,
    waiters: Arc<WaitList>,
}

impl CancellationToken {
    /// Creates a token that is not cancelled.
    pub fn new() -> Self {
        Self::default()
    }

    /// Cancels the token and wakes the calls that are waiting with it.
    pub fn cancel(&self) {
        // Release: a thread that sees the flag also sees what preceded it. Pairs with
        // `is_cancelled`.
        self.0.cancelled.store(true, Release);
        self.0.waiters.fence_and_wake();
    }

    /// Returns `true` if [`cancel`](Self::cancel) has been called.
    #[inline]
    pub fn is_cancelled(&self) -> bool {
        // Acquire: the caller sees what preceded the cancellation. Pairs with `cancel`.
        self.0.cancelled.load(Acquire)
    }

    /// Returns `true` if the token is cancelled, and otherwise arranges for `cancel` to wake
    /// `waker`, if there is one.
    pub(crate) fn check(
        &self,
        registration: &mut Option<Registration>,
        waker: Option<&Waker>,
    ) -> bool {
        if let Some(waker) = waker {
            self.0.waiters.arm_and_fence(registration, waker);
        }
        self.is_cancelled()
    }
}

impl fmt::Debug for CancellationToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CancellationToken")
            .field("is_cancelled", &self.is_cancelled())
            .finish()
    }
}
