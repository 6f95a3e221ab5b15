//! An unbounded queue from one producer to one consumer, in which the producer never waits.
//!
//! This is a `SegQueue`. Its `push` waits only for another `push`, so a single producer is not
//! delayed by a consumer that is suspended. (The `push` of an `ArrayQueue` would be.) Its `pop`
//! spins while the `push` of the next item is in progress.

#[cfg(not(ringlog_loom))]
pub(crate) type SpscQueue<T> = crossbeam_queue::SegQueue<T>;

#[cfg(ringlog_loom)]
pub(crate) use model::SpscQueue;

/// Loom cannot see inside crossbeam-queue. This replacement offers only release/acquire publication
/// of the items, so that it does not hide a missing ordering in its user.
#[cfg(ringlog_loom)]
mod model {
    use std::sync::Mutex;

    use crate::sync::primitives::atomic::{AtomicUsize, Ordering};

    pub(crate) struct SpscQueue<T> {
        /// Every item that has been pushed, or `None` once it has been popped.
        items: Mutex<Vec<Option<T>>>,
        pushed: AtomicUsize,
    }

    impl<T> SpscQueue<T> {
        pub(crate) fn new() -> Self {
            Self {
                items: Mutex::default(),
                pushed: AtomicUsize::new(0),
            }
        }

        pub(crate) fn push(&self, item: T) {
            self.items.lock().unwrap().push(Some(item));
            self.pushed.fetch_add(1, Ordering::Release);
        }

        pub(crate) fn pop(&self) -> Option<T> {
            let pushed = self.pushed.load(Ordering::Acquire);
            let mut items = self.items.lock().unwrap();

            items[..pushed].iter_mut().find_map(Option::take)
        }

        pub(crate) fn len(&self) -> usize {
            let pushed = self.pushed.load(Ordering::Relaxed);
            let items = self.items.lock().unwrap();

            items[..pushed].iter().flatten().count()
        }
    }
}
