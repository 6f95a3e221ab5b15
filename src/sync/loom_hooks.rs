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

/// Keeps the number of schedules finite for a spin loop in which several threads may wait at once.
/// It has no size and does nothing in other builds.
///
/// Loom does not count a yield as a preemption, so it would let two waiting threads yield to each
/// other any number of times before it runs the thread that they wait for. After a few iterations,
/// loom therefore finishes the execution with one fair schedule. A loop that cannot end still fails
/// the model.
#[derive(Debug, Default)]
pub(crate) struct SpinBound {
    #[cfg(ringlog_loom)]
    iterations: u32,
}

impl SpinBound {
    /// Counts an iteration of the loop. The iteration must not write to shared memory, so that the
    /// schedules that loom skips reach no state that shorter ones do not.
    #[inline]
    pub(crate) fn count_iteration(&mut self) {
        #[cfg(ringlog_loom)]
        {
            const EXPLORED_ITERATIONS: u32 = 3;

            self.iterations += 1;
            if self.iterations > EXPLORED_ITERATIONS {
                loom::skip_branch();
            }
        }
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
