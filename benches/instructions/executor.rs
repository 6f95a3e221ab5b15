//! An executor that runs on the calling thread, and polls tasks in the order of their wake-ups.
//!
//! It polls only the tasks that have been woken, at a constant cost for each. Any cost that grows
//! with the number of tasks is therefore ringlog's.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::task::{Context, Wake, Waker};

/// The indices of the tasks that have been woken.
type RunQueue = Arc<Mutex<VecDeque<usize>>>;

#[derive(Default)]
pub(crate) struct Executor {
    tasks: Vec<Task>,
    queue: RunQueue,
}

struct Task {
    future: Pin<Box<dyn Future<Output = ()>>>,
    state: Arc<WakeState>,
    waker: Waker,
}

impl Executor {
    /// Adds a task, which must never finish.
    pub(crate) fn spawn(&mut self, future: impl Future<Output = ()> + 'static) {
        let state = Arc::new(WakeState {
            index: self.tasks.len(),
            is_queued: AtomicBool::new(false),
            queue: self.queue.clone(),
        });

        let waker = Waker::from(state.clone());
        waker.wake_by_ref();

        self.tasks.push(Task {
            future: Box::pin(future),
            state,
            waker,
        });
    }

    /// Polls tasks until all of them wait for a wake-up.
    pub(crate) fn run_until_idle(&mut self) {
        while let Some(index) = self.next_woken() {
            let task = &mut self.tasks[index];

            // A wake-up during the poll must queue the task again.
            task.state.is_queued.store(false, Relaxed);

            let mut cx = Context::from_waker(&task.waker);
            let poll = task.future.as_mut().poll(&mut cx);
            assert!(poll.is_pending(), "task {index} has finished");
        }
    }

    fn next_woken(&self) -> Option<usize> {
        self.queue.lock().unwrap().pop_front()
    }
}

/// Only one thread uses this. It is synchronized because a waker must be `Sync`.
struct WakeState {
    index: usize,
    is_queued: AtomicBool,
    queue: RunQueue,
}

impl Wake for WakeState {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        let was_queued = self.is_queued.swap(true, Relaxed);

        if !was_queued {
            self.queue.lock().unwrap().push_back(self.index);
        }
    }
}
