//! Telling the writer which topics have changed, so that it need not visit the others.
//!
//! # Protocol
//!
//! 1. Before the writer makes a topic idle, it arms the topic's [`Activity`] in the wait lists of
//!    all partitions, and then checks for new records and commits, as any waiter does.
//! 2. A later publish or commit wakes the activity, which sets its flag and wakes the writer.
//! 3. The writer arms its own waker before it reads the flags. So it either sees the flag or is
//!    woken, and then makes the topic active again.
//!
//! A publish can return before the flag is set, because another thread may be waking the activity.
//! A round that must include every earlier publish therefore looks at the idle topics too.

use std::sync::Arc;
use std::task::Wake;

use crate::sync::atomic::AtomicBool;
use crate::sync::atomic::Ordering::Relaxed;
use crate::wait::WaitList;

pub(super) struct Activity {
    /// The fences of the writer's list order the accesses.
    is_woken: AtomicBool,
    /// The list in which the writer sleeps.
    writer: Arc<WaitList>,
}

impl Activity {
    pub(super) fn new(writer: Arc<WaitList>) -> Arc<Self> {
        Arc::new(Self {
            is_woken: AtomicBool::new(false),
            writer,
        })
    }

    /// Returns `true` if the activity has been woken since this last returned `true`.
    pub(super) fn take(&self) -> bool {
        self.is_woken.load(Relaxed) && self.is_woken.swap(false, Relaxed)
    }
}

impl Wake for Activity {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.is_woken.swap(true, Relaxed);
        self.writer.fence_and_wake();
    }
}
