//! The trait that starts tasks, and its simplest implementations.

use std::io;
use std::sync::{Arc, mpsc};

use super::task::Task;
use crate::wait::WaitStrategy;

/// Runs tasks. The [module's documentation](super) has an example.
pub trait Executor: Send + Sync + 'static {
    /// Starts running `task` and returns without waiting for it.
    ///
    /// The executor either calls [`Task::run`] on a thread of its own, or calls [`Task::poll`]
    /// until that returns [`Step::Done`](super::Step::Done) and then drops the task. Dropping a
    /// task earlier removes its member from the group.
    ///
    /// During this call, the thread has the CPU affinity with which the broker was created, so that
    /// a new thread does not share the CPU of a [pinned](super::pin_thread) one.
    ///
    /// # Errors
    ///
    /// The caller that subscribed receives an error as [`Error::Spawn`](crate::Error::Spawn).
    fn spawn(&self, task: Task) -> io::Result<()>;

    /// Returns `false` if this executor cannot make an idle task wait as `strategy` says. A member
    /// that [asks for it](crate::config::MemberConfig::wait_strategy) is then rejected.
    ///
    /// The default returns `true`, because [`Task::run`] applies every strategy.
    fn supports_wait_strategy(&self, strategy: WaitStrategy) -> bool {
        let _ = strategy;
        true
    }
}

impl<E: Executor + ?Sized> Executor for Arc<E> {
    fn spawn(&self, task: Task) -> io::Result<()> {
        (**self).spawn(task)
    }

    fn supports_wait_strategy(&self, strategy: WaitStrategy) -> bool {
        (**self).supports_wait_strategy(strategy)
    }
}

/// Sends each task to the channel's receiver, which must run or poll it.
impl Executor for mpsc::Sender<Task> {
    fn spawn(&self, task: Task) -> io::Result<()> {
        self.send(task)
            .map_err(|_| io::ErrorKind::BrokenPipe.into())
    }
}

/// The default executor, which starts a named thread for each task.
#[derive(Clone, Copy, Debug, Default)]
pub struct Threads;

impl Executor for Threads {
    fn spawn(&self, task: Task) -> io::Result<()> {
        if task.job.needs_preparation() {
            return task.start_thread(|| Ok(()));
        }

        task.thread_builder().spawn(|| task.run())?;
        Ok(())
    }
}
