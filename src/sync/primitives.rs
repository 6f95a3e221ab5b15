//! Atomics, locks and threads, from the standard library or from loom.

use std::sync::{PoisonError, TryLockError};

#[cfg(ringlog_loom)]
use loom as imp;
#[cfg(not(ringlog_loom))]
use std as imp;

pub(crate) use imp::hint::spin_loop;
/// An `Arc` whose count is part of a protocol, so that loom must see what it orders.
#[cfg(feature = "async")]
pub(crate) use imp::sync::Arc as ModeledArc;
pub(crate) use imp::sync::{Condvar, MutexGuard};
pub(crate) use imp::thread::yield_now;

/// What only the portable futex needs.
#[cfg(any(not(target_os = "linux"), ringlog_loom, miri, test))]
pub(super) use imp::{sync::atomic::AtomicU32, thread};

pub(crate) mod atomic {
    pub(crate) use super::imp::sync::atomic::{
        AtomicBool, AtomicIsize, AtomicPtr, AtomicU8, AtomicUsize, Ordering, fence,
    };
    #[cfg(ringlog_loom)]
    pub(crate) use loom::sync::atomic::AtomicU64;
    #[cfg(not(ringlog_loom))]
    pub(crate) use portable_atomic::AtomicU64;
}

/// A mutex without poisoning. No user code runs under a lock, so user code cannot poison one.
#[derive(Debug, Default)]
pub(crate) struct Mutex<T>(imp::sync::Mutex<T>);

impl<T> Mutex<T> {
    pub(crate) fn new(value: T) -> Self {
        Self(imp::sync::Mutex::new(value))
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, T> {
        #[cfg(test)]
        LOCKS_TAKEN.set(LOCKS_TAKEN.get() + 1);

        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        #[cfg(test)]
        LOCKS_TAKEN.set(LOCKS_TAKEN.get() + 1);

        match self.0.try_lock() {
            Ok(guard) => Some(guard),
            Err(TryLockError::Poisoned(error)) => Some(error.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }
}

#[cfg(test)]
thread_local! {
    /// The number of times that this thread has locked a [`Mutex`], or tried to.
    pub(crate) static LOCKS_TAKEN: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}
