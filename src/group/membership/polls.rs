//! Whether a worker receives for a task, which must not wait for the disk.

// Only hints pass through these atomics. They synchronize nothing, so loom need not see them.
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

/// What a worker knows about the task that polls it. Only that task changes it.
#[derive(Default)]
pub(crate) struct Polls {
    is_in_poll: AtomicBool,
    has_been_polled: AtomicBool,
    awaits_load: AtomicBool,
}

impl Polls {
    /// Starts a fetch for a task.
    #[inline]
    pub(crate) fn begin(&self) {
        self.is_in_poll.store(true, Relaxed);
    }

    /// Ends that fetch.
    #[inline]
    pub(crate) fn end(&self) {
        self.is_in_poll.store(false, Relaxed);
        self.has_been_polled.store(true, Relaxed);
    }

    pub(crate) fn is_in_poll(&self) -> bool {
        self.is_in_poll.load(Relaxed)
    }

    /// Returns `true` if a task has ever polled the worker, and so may settle its records too.
    pub(crate) fn has_task(&self) -> bool {
        self.is_in_poll() || self.has_been_polled.load(Relaxed)
    }

    /// Notes that a fetch has missed a record which is being loaded.
    pub(crate) fn set_awaits_load(&self) {
        self.awaits_load.store(true, Relaxed);
    }

    /// Returns `true` if a fetch has missed such a record since the last call.
    pub(crate) fn take_awaits_load(&self) -> bool {
        self.awaits_load.swap(false, Relaxed)
    }
}
