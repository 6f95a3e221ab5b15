//! Telling the futures of a handler from the other tasks of an executor that the handler blocks on.
//!
//! A handler that blocks on a single-threaded executor polls all tasks of that executor, although
//! it need not wait for any of them. Only tokio says which task is being polled. On other
//! executors, every future that is polled during a handler's call counts as a part of that call.

#[cfg(feature = "tokio")]
use std::cell::Cell;

#[cfg(feature = "tokio")]
use tokio::task;

#[cfg(feature = "tokio")]
thread_local! {
    /// The task that has called the innermost handler or hook of this thread.
    static CALLING_TASK: Cell<Option<task::Id>> = const { Cell::new(None) };
}

/// Notes the current task as the caller of a handler or hook, for as long as it lives.
pub(crate) struct TaskScope {
    #[cfg(feature = "tokio")]
    outer: Option<task::Id>,
}

impl TaskScope {
    #[inline]
    pub(crate) fn enter() -> Self {
        Self {
            #[cfg(feature = "tokio")]
            outer: CALLING_TASK.replace(task::try_id()),
        }
    }
}

#[cfg(feature = "tokio")]
impl Drop for TaskScope {
    #[inline]
    fn drop(&mut self) {
        CALLING_TASK.set(self.outer);
    }
}

/// Returns `true` if this thread is polling a task other than the one that has called its innermost
/// handler or hook.
#[cfg(feature = "tokio")]
pub(crate) fn is_in_other_task() -> bool {
    task::try_id().is_some_and(|task| Some(task) != CALLING_TASK.get())
}

#[cfg(not(feature = "tokio"))]
pub(crate) fn is_in_other_task() -> bool {
    false
}
