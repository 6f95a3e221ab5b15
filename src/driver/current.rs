//! The handlers that are running on the current thread.
//!
//! Calls that wait use this to recognize a handler. It may publish while the broker drains, and it
//! must not wait for its own member. A thread runs several handlers at once if one of them calls
//! `Batch::process` or polls `Consumer::run`.

use std::cell::Cell;
use std::iter;
use std::mem::ManuallyDrop;
use std::sync::Arc;

use crate::executor::Runtime;
use crate::group::deadlock::{RunningHandler, TaskScope};
use crate::group::{GroupWorker, Member};

/// The worker whose handler a thread runs, and the handlers that wait for that one to return.
pub(super) struct Current {
    worker: GroupWorker,
    /// Innermost first.
    enclosing: Vec<RunningHandler>,
}

impl Current {
    /// For a worker that a thread or task of its own drives. A simulator may run it while another
    /// handler waits, but it is not a part of that handler.
    pub(super) fn new(worker: GroupWorker) -> Arc<Self> {
        let enclosing = Vec::new();
        Arc::new(Self { worker, enclosing })
    }

    /// For a worker whose handler is called by the code that this thread is running now.
    pub(super) fn nested(worker: GroupWorker) -> Arc<Self> {
        let enclosing = running_handlers();
        Arc::new(Self { worker, enclosing })
    }

    /// Returns this worker as a [nested](Self::nested) one, or `None` if no handler is running.
    #[cfg(feature = "async")]
    pub(super) fn nested_if_enclosed(&self) -> Option<Arc<Self>> {
        current().map(|_| Self::nested(self.worker.clone()))
    }

    /// Returns the members of the broker of `runtime` whose handlers are running, innermost first.
    fn members(&self, runtime: &Arc<Runtime>) -> impl Iterator<Item = &Arc<Member>> {
        let enclosing = self.enclosing.iter().map(|handler| &handler.owner);

        iter::once(&self.worker)
            .chain(enclosing)
            .map(|owner| &owner.worker.member)
            .filter(|member| Arc::ptr_eq(&member.runtime, runtime))
    }
}

/// A worker, or none. It has no destructor, so an access need not check whether the thread-local
/// variable has been destroyed.
type Slot = Cell<ManuallyDrop<Option<Arc<Current>>>>;

#[cfg(not(ringlog_loom))]
thread_local! {
    static CURRENT: Slot = const { Cell::new(ManuallyDrop::new(None)) };
}

#[cfg(ringlog_loom)]
loom::thread_local! {
    static CURRENT: Slot = Cell::default();
}

#[inline]
fn replace_current(worker: Option<Arc<Current>>) -> Option<Arc<Current>> {
    let old = CURRENT.with(|current| current.replace(ManuallyDrop::new(worker)));
    ManuallyDrop::into_inner(old)
}

fn current() -> Option<Arc<Current>> {
    // A `Cell` cannot be borrowed, so this takes the value out and puts a copy back.
    let current = replace_current(None);
    replace_current(current.clone());

    current
}

/// Returns the handlers that are running on this thread, innermost first, whichever broker they
/// belong to.
pub(crate) fn running_handlers() -> Vec<RunningHandler> {
    let Some(current) = current() else {
        return Vec::new();
    };

    let mut handlers = vec![RunningHandler::innermost(current.worker.clone())];
    handlers.extend_from_slice(&current.enclosing);
    handlers
}

/// Returns the members of the broker of `runtime` whose handlers are running on this thread,
/// innermost first.
pub(crate) fn current_members(runtime: &Arc<Runtime>) -> Vec<Arc<Member>> {
    match current() {
        Some(current) => current.members(runtime).cloned().collect(),
        None => Vec::new(),
    }
}

/// Returns the outermost of the [current members](current_members). Only that one can be a push
/// member, whose stop waits for the handler and must therefore interrupt it.
pub(crate) fn current_member(runtime: &Arc<Runtime>) -> Option<Arc<Member>> {
    current()?.members(runtime).last().cloned()
}

/// Makes a worker the current one, and notes the calling task, for as long as it lives.
///
/// It swaps the caller's variable with the thread's, and swaps them back when it is dropped. Scopes
/// can therefore nest, and entering one changes no reference count.
pub(super) struct Scope<'a> {
    outer: &'a mut Option<Arc<Current>>,
    _task: TaskScope,
}

impl<'a> Scope<'a> {
    #[inline]
    pub(super) fn enter(worker: &'a mut Option<Arc<Current>>) -> Self {
        *worker = replace_current(worker.take());

        Self {
            outer: worker,
            _task: TaskScope::enter(),
        }
    }
}

impl Drop for Scope<'_> {
    #[inline]
    fn drop(&mut self) {
        *self.outer = replace_current(self.outer.take());
    }
}
