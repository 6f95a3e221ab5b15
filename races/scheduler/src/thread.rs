//! Spawning, joining and yielding.

use std::io;
use std::marker::PhantomData;
// The portable futex refers to these. It is compiled, but no race uses it.
pub use std::thread::{Thread, current, park};

use crate::scheduler;

pub fn yield_now() {
    scheduler::yield_now();
}

#[derive(Debug, Default)]
pub struct Builder(());

impl Builder {
    pub fn new() -> Self {
        Self::default()
    }

    /// Does nothing, because every thread has a large stack.
    pub fn stack_size(self, _: usize) -> Self {
        self
    }

    pub fn spawn(self, job: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
        Ok(JoinHandle {
            thread: scheduler::spawn(Box::new(job)),
            result: PhantomData,
        })
    }
}

#[derive(Debug)]
pub struct JoinHandle<T> {
    thread: usize,
    result: PhantomData<T>,
}

impl JoinHandle<()> {
    pub fn join(self) -> std::thread::Result<()> {
        scheduler::join(self.thread);
        Ok(())
    }
}
