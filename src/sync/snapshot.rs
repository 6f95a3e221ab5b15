//! Copy-on-write cells. Reads and updates are lock-free.
//! `update` calls its closure again if another thread replaced the value in the meantime. It
//! publishes the new value with a Release compare-and-swap, which pairs with the Acquire loads, so
//! a thread that finds a value sees it initialized.
#![allow(unsafe_code)]

pub(crate) use imp::{ArcCell, EpochCell};

#[cfg(not(ringlog_loom))]
mod imp {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use arc_swap::ArcSwapOption;
    use crossbeam_epoch::{self as epoch, Atomic, Owned};

    /// A cell whose old value is dropped as soon as its last reader finishes. It allocates nothing
    /// for its initial value.
    #[derive(Default)]
    pub(crate) struct ArcCell<T>(ArcSwapOption<T>);

    impl<T: Default> ArcCell<T> {
        pub(crate) fn read<R>(&self, f: impl FnOnce(&T) -> R) -> R {
            with_value(&self.0.load(), f)
        }

        pub(crate) fn update<R>(&self, mut f: impl FnMut(&T) -> (T, R)) -> R {
            let address = |value: &Option<Arc<T>>| value.as_ref().map(Arc::as_ptr);
            loop {
                let current = self.0.load();
                let (new, result) = with_value(&current, &mut f);
                let previous = self.0.compare_and_swap(&current, Some(Arc::new(new)));
                if address(&previous) == address(&current) {
                    return result;
                }
            }
        }
    }

    fn with_value<T: Default, R>(value: &Option<Arc<T>>, f: impl FnOnce(&T) -> R) -> R {
        match value {
            Some(value) => f(value),
            None => f(&T::default()),
        }
    }

    /// A cell whose old values are dropped later, on any thread. It must not own user values.
    pub(crate) struct EpochCell<T>(Atomic<T>);

    impl<T: Default> Default for EpochCell<T> {
        fn default() -> Self {
            Self(Atomic::new(T::default()))
        }
    }

    impl<T: Send + 'static> EpochCell<T> {
        pub(crate) fn read<R>(&self, f: impl FnOnce(&T) -> R) -> R {
            let guard = epoch::pin();
            // SAFETY: The pointer is never null, and the guard defers the value's destruction.
            f(unsafe { self.0.load(Ordering::Acquire, &guard).deref() })
        }

        pub(crate) fn update<R>(&self, mut f: impl FnMut(&T) -> (T, R)) -> R {
            let guard = epoch::pin();
            loop {
                let current = self.0.load(Ordering::Acquire, &guard);
                // SAFETY: The pointer is never null, and the guard defers the value's destruction.
                let (new, result) = f(unsafe { current.deref() });
                let (success, failure) = (Ordering::Release, Ordering::Relaxed);
                if self
                    .0
                    .compare_exchange(current, Owned::new(new), success, failure, &guard)
                    .is_ok()
                {
                    // SAFETY: This thread unlinked the value, and `T` is `Send + 'static`.
                    unsafe { guard.defer_destroy(current) };
                    return result;
                }
            }
        }
    }

    impl<T> Drop for EpochCell<T> {
        fn drop(&mut self) {
            // SAFETY: The pointer is never null, and `&mut self` excludes every reader.
            drop(unsafe { std::mem::replace(&mut self.0, Atomic::null()).into_owned() });
        }
    }
}

/// Loom cannot see inside arc-swap, and crossbeam-epoch multiplies the number of executions by
/// thousands. This replacement keeps every version and offers only release/acquire publication,
/// which is no stronger than what either library guarantees.
#[cfg(ringlog_loom)]
mod imp {
    use std::sync::{Arc, Mutex};

    use crate::sync::atomic::{AtomicUsize, Ordering};

    pub(crate) type EpochCell<T> = ArcCell<T>;

    pub(crate) struct ArcCell<T> {
        versions: Mutex<Vec<Arc<T>>>,
        current: AtomicUsize,
    }

    impl<T: Default> Default for ArcCell<T> {
        fn default() -> Self {
            Self { versions: Mutex::new(vec![Arc::default()]), current: AtomicUsize::new(0) }
        }
    }

    impl<T> ArcCell<T> {
        fn load(&self) -> (usize, Arc<T>) {
            let index = self.current.load(Ordering::Acquire);
            (index, self.versions.lock().unwrap()[index].clone())
        }

        pub(crate) fn read<R>(&self, f: impl FnOnce(&T) -> R) -> R {
            f(&self.load().1)
        }

        pub(crate) fn update<R>(&self, mut f: impl FnMut(&T) -> (T, R)) -> R {
            loop {
                let (index, current) = self.load();
                let (new, result) = f(&current);
                let mut versions = self.versions.lock().unwrap();
                let new_index = versions.len();
                versions.push(Arc::new(new));
                drop(versions);
                let (success, failure) = (Ordering::Release, Ordering::Relaxed);
                if self.current.compare_exchange(index, new_index, success, failure).is_ok() {
                    return result;
                }
            }
        }
    }
}
