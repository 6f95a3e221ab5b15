//! Hints for the loom models, which compile to nothing in other builds.

#[cfg(ringlog_loom)]
use super::primitives::atomic;

/// Reports accesses to memory that is reached through a raw pointer, so that loom can check them
/// for data races. It has no size and does nothing in other builds.
#[derive(Debug, Default)]
pub(crate) struct RaceDetector(#[cfg(ringlog_loom)] loom::cell::UnsafeCell<()>);

// SAFETY: The cell contains no data.
#[cfg(ringlog_loom)]
#[allow(unsafe_code)]
unsafe impl Sync for RaceDetector {}

impl RaceDetector {
    #[inline]
    pub(crate) fn read(&self) {
        #[cfg(ringlog_loom)]
        self.0.with(|_| ());
    }

    #[inline]
    pub(crate) fn write(&self) {
        #[cfg(ringlog_loom)]
        self.0.with_mut(|_| ());
    }
}

/// Marks a point at which loom must try switching threads. It does nothing in other builds.
///
/// Loom remembers only the last access to each atomic, so it can miss schedules in which a thread
/// is suspended between a load and the compare-and-swap that depends on it.
#[inline]
pub(crate) fn preemption_point() {
    #[cfg(ringlog_loom)]
    {
        loom::lazy_static! {
            static ref POINT: atomic::AtomicUsize = atomic::AtomicUsize::new(0);
        }
        POINT.fetch_add(1, atomic::Ordering::Relaxed);
    }
}
