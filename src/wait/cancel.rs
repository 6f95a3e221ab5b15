//! Cancellation of calls that wait.
//!
//! A waiter adds its waker under the token's lock, and then reads the flag. `cancel` sets the flag,
//! and then takes the wakers under that lock, so one of the two sees the other.
//!
//! Every wait adds and removes a waker, and most tokens are never cancelled. A
//! [`WaitList`](super::WaitList) has the opposite costs, because it is copied on each change.

use std::sync::Arc;
use std::task::Waker;
use std::{fmt, mem};

use super::linked_slab::{Key, LinkedSlab};
use crate::sync::atomic::AtomicBool;
use crate::sync::atomic::Ordering::{Acquire, Release};
use crate::sync::{Mutex, unwind};

/// The number of waiters for which a token can allocate in advance.
const RESERVED_WAITERS: usize = 12;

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
    /// Allocated on first use, because each idle subscription has three tokens.
    waiters: Mutex<Option<Box<Waiters>>>,
}

/// Wakers are user code, so they are cloned, woken and dropped without the lock.
#[derive(Default)]
struct Waiters {
    wakers: LinkedSlab<Waker>,
    /// The number of times that `cancel` has taken `wakers`, which invalidates their keys.
    generation: u64,
}

/// A waker that a token wakes when it is cancelled, until this is dropped.
pub(crate) struct TokenRegistration {
    state: Arc<State>,
    key: Key,
    generation: u64,
    waker: Waker,
}

impl Drop for TokenRegistration {
    fn drop(&mut self) {
        let registered = match &mut *self.state.waiters.lock() {
            Some(waiters) if waiters.generation == self.generation => {
                Some(waiters.wakers.remove(self.key))
            }
            _ => None,
        };

        unwind::drop_contained(registered);
        unwind::drop_contained(mem::replace(&mut self.waker, Waker::noop().clone()));
    }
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

        let mut wakers = match &mut *self.0.waiters.lock() {
            Some(waiters) => {
                waiters.generation += 1;
                mem::take(&mut waiters.wakers)
            }
            None => return,
        };
        while let Some(key) = wakers.first() {
            let waker = wakers.remove(key);
            unwind::contain(|| waker.wake());
        }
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
        registration: &mut Option<TokenRegistration>,
        waker: Option<&Waker>,
    ) -> bool {
        if let Some(waker) = waker {
            registration.take_if(|old| !old.waker.will_wake(waker));
            registration.get_or_insert_with(|| self.register(waker));
        }
        self.is_cancelled()
    }

    /// Allocates what the first few registrations would.
    pub(crate) fn reserve(&self) {
        let mut waiters = self.0.waiters.lock();
        let waiters = waiters.get_or_insert_default();

        waiters.wakers.reserve(RESERVED_WAITERS);
    }

    fn register(&self, waker: &Waker) -> TokenRegistration {
        let own = waker.clone();
        let registered = waker.clone();

        let mut waiters = self.0.waiters.lock();
        let waiters = waiters.get_or_insert_default();
        let key = waiters.wakers.push(registered);

        TokenRegistration {
            state: self.0.clone(),
            key,
            generation: waiters.generation,
            waker: own,
        }
    }
}

impl fmt::Debug for CancellationToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CancellationToken")
            .field("is_cancelled", &self.is_cancelled())
            .finish()
    }
}
