//! The worker whose handler is running on the current thread.
//!
//! Calls that wait use this to recognize a handler. It may publish while the broker drains, and it
//! must not wait for its own member.

use std::cell::Cell;
use std::mem::ManuallyDrop;
use std::sync::Arc;

use crate::executor::Runtime;
use crate::group::{GroupWorker, Member, Worker};

/// A worker, or none. It has no destructor, so an access need not check whether the thread-local
/// variable has been destroyed.
type Slot = Cell<ManuallyDrop<Option<Arc<GroupWorker>>>>;

#[cfg(not(ringlog_loom))]
thread_local! {
    static CURRENT: Slot = const { Cell::new(ManuallyDrop::new(None)) };
}

#[cfg(ringlog_loom)]
loom::thread_local! {
    static CURRENT: Slot = Cell::default();
}

#[inline]
fn replace_current(worker: Option<Arc<GroupWorker>>) -> Option<Arc<GroupWorker>> {
    let old = CURRENT.with(|current| current.replace(ManuallyDrop::new(worker)));
    ManuallyDrop::into_inner(old)
}

/// Returns the worker whose handler is running on this thread, whichever broker it belongs to.
pub(crate) fn running_worker() -> Option<GroupWorker> {
    // A `Cell` cannot be borrowed, so this takes the worker out and puts it back.
    let worker = replace_current(None);
    let copy = worker.as_deref().cloned();
    replace_current(worker);

    copy
}

/// Returns the [running worker](running_worker) if it belongs to the broker of `runtime`.
pub(crate) fn current_worker(runtime: &Arc<Runtime>) -> Option<Arc<Worker>> {
    let worker = running_worker()?.worker;
    Arc::ptr_eq(&worker.member.runtime, runtime).then_some(worker)
}

/// Returns the member of the [current worker](current_worker).
pub(crate) fn current_member(runtime: &Arc<Runtime>) -> Option<Arc<Member>> {
    current_worker(runtime).map(|worker| worker.member.clone())
}

/// Makes a worker the current one for as long as it lives.
///
/// It swaps the caller's variable with the thread's, and swaps them back when it is dropped. Scopes
/// can therefore nest, and entering one changes no reference count.
pub(super) struct Scope<'a>(&'a mut Option<Arc<GroupWorker>>);

impl<'a> Scope<'a> {
    #[inline]
    pub(super) fn enter(worker: &'a mut Option<Arc<GroupWorker>>) -> Self {
        *worker = replace_current(worker.take());
        Self(worker)
    }
}

impl Drop for Scope<'_> {
    #[inline]
    fn drop(&mut self) {
        *self.0 = replace_current(self.0.take());
    }
}
