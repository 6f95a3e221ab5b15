//! A job that calls one function, and then finishes.
//!
//! An executor can refuse a job, or drop it without polling it. Whatever another thread waits for
//! therefore belongs in [`OneShot::on_drop`], which runs in those cases too.

use std::task::Waker;

use super::task::{Job, Step};

/// A job that does all of its work in its first poll.
pub(crate) struct OneShot<W, D: FnOnce() = fn()> {
    work: Option<W>,
    on_drop: Option<D>,
    payload_size: usize,
    #[cfg_attr(
        not(feature = "testing"),
        allow(dead_code, reason = "only the simulator asks")
    )]
    is_disk_read: bool,
}

impl<W: FnOnce() + Send> OneShot<W> {
    /// Creates a job that calls `work`, unless the executor drops it first.
    pub(crate) fn new(work: W) -> Self {
        Self {
            work: Some(work),
            on_drop: None,
            payload_size: 0,
            is_disk_read: false,
        }
    }

    /// Makes the job call `on_drop` when it is dropped, whether or not it has done its work.
    pub(crate) fn on_drop<D: FnOnce() + Send>(mut self, on_drop: D) -> OneShot<W, D> {
        OneShot {
            work: self.work.take(),
            on_drop: Some(on_drop),
            payload_size: self.payload_size,
            is_disk_read: self.is_disk_read,
        }
    }

    /// Sets the size of the payloads that the work keeps on its stack.
    pub(crate) fn with_payload_size(mut self, payload_size: usize) -> Self {
        self.payload_size = payload_size;
        self
    }

    /// Marks the job as one that only waits for the disk.
    pub(crate) fn disk_read(mut self) -> Self {
        self.is_disk_read = true;
        self
    }
}

impl<W: FnOnce() + Send, D: FnOnce() + Send> Job for OneShot<W, D> {
    fn poll(&mut self, _: Option<&Waker>) -> Step {
        if let Some(work) = self.work.take() {
            work();
        }

        Step::Done
    }

    fn payload_size(&self) -> usize {
        self.payload_size
    }

    #[cfg(feature = "testing")]
    fn is_disk_read(&self) -> bool {
        self.is_disk_read
    }
}

impl<W, D: FnOnce()> Drop for OneShot<W, D> {
    fn drop(&mut self) {
        if let Some(on_drop) = self.on_drop.take() {
            on_drop();
        }
    }
}
