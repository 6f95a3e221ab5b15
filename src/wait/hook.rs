//! Lets a thread pool replace a thread that is about to block in a library call.

use std::cell::Cell;
use std::mem::{DropGuard, ManuallyDrop};
use std::sync::Arc;

/// What a thread's owner does before the thread blocks.
pub(crate) trait BlockingHook {
    /// Prepares for the calling thread to block. Returns `false` if it must not.
    fn before_block(self: Arc<Self>) -> bool;
}

/// A hook, or none. It has no destructor, so a thread can still wait while it is exiting.
type Slot = Cell<ManuallyDrop<Option<Arc<dyn BlockingHook>>>>;

#[cfg(not(ringlog_loom))]
thread_local! {
    static HOOK: Slot = const { Cell::new(ManuallyDrop::new(None)) };
}
#[cfg(ringlog_loom)]
loom::thread_local! {
    static HOOK: Slot = Cell::default();
}

/// Replaces the calling thread's hook. The thread must remove its hook before it exits.
pub(crate) fn replace(hook: Option<Arc<dyn BlockingHook>>) -> Option<Arc<dyn BlockingHook>> {
    let old = HOOK.with(|slot| slot.replace(ManuallyDrop::new(hook)));
    ManuallyDrop::into_inner(old)
}

/// Returns `true` if the calling thread has a hook. A pool thread loses its hook when it blocks.
pub(crate) fn is_set() -> bool {
    let hook = replace(None);
    let is_set = hook.is_some();
    replace(hook);
    is_set
}

/// Calls `wait` without the calling thread's hook, so that it can block even if the hook has
/// refused. The wait must not depend on any task of the pool that owns the thread.
pub(crate) fn without_hook<R>(wait: impl FnOnce() -> R) -> R {
    // The clock can make the wait unwind.
    let _restore = DropGuard::new(replace(None), |hook| drop(replace(hook)));

    wait()
}

/// Returns `true` if the calling thread may block. A hook that allows it is removed.
#[cold]
pub(super) fn may_block() -> bool {
    let Some(hook) = replace(None) else {
        return true;
    };
    if hook.clone().before_block() {
        return true;
    }

    // The thread does not block, so it must ask again the next time.
    replace(Some(hook));
    false
}
