//! A cell whose value one thread can replace while others clone it, without either waiting.
//!
//! A reader pins its thread with crossbeam-epoch, loads the pointer and clones the value. A writer
//! swaps the pointer, and leaves the old value to the collector, which drops it once every thread
//! that was pinned at that time has unpinned.
//!
//! Pinning runs destructors that other threads and libraries have deferred, so publishers must not
//! use this cell. [`ArcCell`](super::ArcCell) has no such cost, but its updates are slower.
//!
//! # Invariants
//!
//! 1. The pointer is never null, and the cell owns the value that it points to.
//! 2. A value that has been swapped out is dropped only by the collector.

pub(crate) use imp::EpochCell;

#[cfg(not(ringlog_loom))]
#[allow(unsafe_code)]
mod imp {
    use std::mem;
    use std::sync::atomic::Ordering::{AcqRel, Acquire};

    use crossbeam_epoch::{Atomic, Owned};

    /// A cell that frees old values late, on any thread that pins. They should therefore have no destructor.
    pub(crate) struct EpochCell<T>(Atomic<T>);

    impl<T: Clone + Send + Sync + 'static> EpochCell<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(Atomic::new(value))
        }

        /// Returns a clone of the current value.
        pub(crate) fn get(&self) -> T {
            let guard = crossbeam_epoch::pin();

            // Acquire: this thread sees the value initialized. Pairs with `set`.
            let current = self.0.load(Acquire, &guard);

            // SAFETY: The pointer is not null (invariant 1), and the collector does not drop the
            // value while this thread is pinned (invariant 2).
            unsafe { current.deref() }.clone()
        }

        /// Replaces the value.
        pub(crate) fn set(&self, value: T) {
            let new = Owned::new(value);

            // Only pinning collects garbage, so a guard is not kept for several updates.
            let guard = crossbeam_epoch::pin();

            // Release: a reader sees the new value initialized. Pairs with `get`.
            // Acquire: the destructor sees the old one, even if another thread has set it.
            let old = self.0.swap(new, AcqRel, &guard);

            // SAFETY: The swap has made this thread the owner of `old`, which is not null
            // (invariant 1). Only threads that are pinned now can still read it, and the collector
            // frees it after they have unpinned. `T` is `Send` and `'static`, so any thread may drop it
            // at any later time.
            unsafe { guard.defer_destroy(old) };
        }
    }

    impl<T> Drop for EpochCell<T> {
        fn drop(&mut self) {
            let current = mem::replace(&mut self.0, Atomic::null());

            // SAFETY: The cell owns the value (invariant 1). A reader borrows the cell for as long
            // as it uses the value, so there is none.
            drop(unsafe { current.into_owned() });
        }
    }
}

/// Loom cannot see inside crossbeam-epoch. This replacement keeps every value, and publishes it
/// with the same orderings.
#[cfg(ringlog_loom)]
mod imp {
    use crate::sync::snapshot::ArcCell;

    pub(crate) struct EpochCell<T>(ArcCell<T>);

    impl<T: Clone> EpochCell<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(ArcCell::new(value))
        }

        pub(crate) fn get(&self) -> T {
            self.0.read(T::clone)
        }

        pub(crate) fn set(&self, value: T) {
            self.0.update(|_| (value.clone(), ()));
        }
    }
}
