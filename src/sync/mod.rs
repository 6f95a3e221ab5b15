//! Synchronization primitives.
//!
//! Every atomic, lock and cell that takes part in a protocol comes from this module. Building with
//! `--cfg ringlog_loom` replaces them with loom's, so the loom models run the real code.

mod barrier;
mod boxed;
mod futex;
pub(crate) mod prefetch;
mod queue;
mod slab;
mod snapshot;
pub(crate) mod unwind;

pub(crate) use barrier::AsymmetricBarrier;
pub(crate) use boxed::try_box;
pub(crate) use crossbeam_utils::CachePadded;
pub(crate) use futex::Futex;
#[cfg(ringlog_loom)]
pub use futex::PortableFutex;
pub(crate) use queue::{BlockingQueue, Node};
pub(crate) use slab::Slab;
pub(crate) use snapshot::ArcCell;

#[cfg(ringlog_loom)]
use loom as imp;
#[cfg(not(ringlog_loom))]
use std as imp;

pub(crate) use imp::hint::spin_loop;
pub(crate) use imp::sync::{Condvar, MutexGuard};
pub(crate) use imp::thread::yield_now;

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
        self.0.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    pub(crate) fn try_lock(&self) -> Option<MutexGuard<'_, T>> {
        #[cfg(test)]
        LOCKS_TAKEN.set(LOCKS_TAKEN.get() + 1);
        self.0.try_lock().ok()
    }
}

#[cfg(test)]
thread_local! {
    /// The number of times that this thread has locked a [`Mutex`], or tried to.
    pub(crate) static LOCKS_TAKEN: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// Reports accesses to memory that is reached through a raw pointer, so that loom can check them
/// for data races. It has no size and does nothing in other builds.
#[derive(Debug, Default)]
pub(crate) struct RaceDetector(#[cfg(ringlog_loom)] loom::cell::UnsafeCell<()>);

// SAFETY: The cell contains no data.
#[cfg(ringlog_loom)]
#[allow(unsafe_code)]
unsafe impl Sync for RaceDetector {}

impl RaceDetector {
    #[inline(always)]
    pub(crate) fn read(&self) {
        #[cfg(ringlog_loom)]
        self.0.with(|_| ());
    }

    #[inline(always)]
    pub(crate) fn write(&self) {
        #[cfg(ringlog_loom)]
        self.0.with_mut(|_| ());
    }
}

/// Marks a point at which loom must try switching threads. It does nothing in other builds.
///
/// Loom remembers only the last access to each atomic, so it can miss schedules in which a thread
/// is suspended between a load and the compare-and-swap that depends on it.
#[inline(always)]
pub(crate) fn preemption_point() {
    #[cfg(ringlog_loom)]
    {
        loom::lazy_static! {
            static ref POINT: atomic::AtomicUsize = atomic::AtomicUsize::new(0);
        }
        POINT.fetch_add(1, atomic::Ordering::Relaxed);
    }
}
