//! A copy-on-write cell. Reads and updates are lock-free.
//!
//! `update` calls its closure again if another thread replaced the value in the meantime. It
//! publishes the new value with a Release compare-and-swap, which pairs with the Acquire loads, so
//! a thread that finds a value sees it initialized.
//!
//! A reader frees at most the value that it has read. Epoch-based reclamation would not suit
//! publishers, because it makes any reader free what other threads and libraries have retired.

pub(crate) use imp::ArcCell;

#[cfg(not(ringlog_loom))]
mod imp {
    use std::sync::Arc;

    use arc_swap::ArcSwapOption;

    /// A cell whose old value is dropped as soon as its last reader finishes. A default cell
    /// allocates nothing, and instead creates a default value for each read until it is updated.
    #[derive(Default)]
    pub(crate) struct ArcCell<T>(ArcSwapOption<T>);

    impl<T: Default> ArcCell<T> {
        pub(crate) fn new(value: T) -> Self {
            Self(ArcSwapOption::from_pointee(value))
        }

        /// Calls `f` with the current value.
        pub(crate) fn read<R>(&self, f: impl FnOnce(&T) -> R) -> R {
            with_value(&self.0.load(), f)
        }

        /// Replaces the value with the first result of `f`, and returns the second.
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
}

/// Loom cannot see inside arc-swap. This replacement keeps every version and offers only
/// release/acquire publication, which is no stronger than what that library guarantees.
#[cfg(ringlog_loom)]
mod imp {
    use std::sync::{Arc, Mutex};

    use crate::sync::primitives::atomic::{AtomicUsize, Ordering};

    pub(crate) struct ArcCell<T> {
        versions: Mutex<Vec<Arc<T>>>,
        current: AtomicUsize,
    }

    impl<T: Default> Default for ArcCell<T> {
        fn default() -> Self {
            Self::new(T::default())
        }
    }

    impl<T> ArcCell<T> {
        pub(crate) fn new(value: T) -> Self {
            Self {
                versions: Mutex::new(vec![Arc::new(value)]),
                current: AtomicUsize::new(0),
            }
        }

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

                let exchanged = self.current.compare_exchange(
                    index,
                    new_index,
                    Ordering::Release,
                    Ordering::Relaxed,
                );
                if exchanged.is_ok() {
                    return result;
                }
            }
        }
    }
}
