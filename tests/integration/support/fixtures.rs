//! A payload that counts its drops, an executor whose threads can be joined, a watchdog, and an
//! owner for the handles that closures use.

use std::sync::atomic::AtomicI32;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, panic};

use ringlog::config::MemberConfig;
use ringlog::executor::{Executor, Task};

use crate::support::{TestResult, lengthened};

/// Runs a test on another thread, and fails if it does not finish within the [`lengthened`] `limit`.
pub(crate) fn with_watchdog(limit: Duration, test: impl FnOnce() -> TestResult + Send + 'static) {
    // Box the test, so that the code that spawns a thread is compiled only once.
    run_with_watchdog(lengthened(limit), Box::new(test));
}

fn run_with_watchdog(limit: Duration, test: Box<dyn FnOnce() -> TestResult + Send>) {
    let (sender, finished) = mpsc::channel();
    let thread = thread::spawn(move || sender.send(test()));
    match finished.recv_timeout(limit) {
        Ok(result) => result.unwrap(),
        Err(RecvTimeoutError::Timeout) => panic!("the test did not finish within {limit:?}"),
        Err(RecvTimeoutError::Disconnected) => panic::resume_unwind(thread.join().unwrap_err()),
    }
}

/// Owns a handle that a hook or a filter uses. If the closure owned the handle of its own topic or
/// broker, the reference cycle would leak, which AddressSanitizer reports.
pub(crate) struct HandleOwner<T>(Arc<T>);

impl<T: Clone + Send + Sync + 'static> HandleOwner<T> {
    pub(crate) fn new(handle: &T) -> Self {
        Self(Arc::new(handle.clone()))
    }

    /// Returns a function that returns the handle, and panics once the owner has been dropped.
    pub(crate) fn getter(&self) -> impl Fn() -> Arc<T> + Send + Sync + use<T> {
        let handle = Arc::downgrade(&self.0);
        move || {
            handle
                .upgrade()
                .expect("the owner outlives the calls of the closure")
        }
    }
}

/// The number of live copies of each payload. The counts are relaxed, so they hide no data race.
#[derive(Clone, Debug)]
pub(crate) struct LiveCounts(Arc<[AtomicI32]>);

impl LiveCounts {
    pub(crate) fn new(ids: usize) -> Self {
        Self((0..ids).map(|_| AtomicI32::new(0)).collect())
    }

    pub(crate) fn track(&self, id: usize) -> Tracked {
        self.0[id].fetch_add(1, Relaxed);
        Tracked {
            id,
            checksum: Box::new(!id),
            counts: self.clone(),
        }
    }

    /// Returns the ids that have live copies, or that were dropped more often than created.
    pub(crate) fn unbalanced(&self) -> Vec<usize> {
        (0..self.0.len())
            .filter(|&id| self.0[id].load(Relaxed) != 0)
            .collect()
    }

    #[track_caller]
    pub(crate) fn assert_all_dropped_once(&self) {
        assert_eq!(
            self.unbalanced(),
            [0; 0],
            "these payloads were leaked or dropped twice"
        );
    }
}

#[derive(Debug)]
pub(crate) struct Tracked {
    id: usize,
    /// On the heap, so that a sanitizer detects a read of a dropped payload.
    checksum: Box<usize>,
    counts: LiveCounts,
}

impl Tracked {
    /// Checks that the payload is intact, and returns its id.
    pub(crate) fn id(&self) -> usize {
        assert!(*self.checksum == !self.id && self.counts.0[self.id].load(Relaxed) > 0);
        self.id
    }
}

impl Clone for Tracked {
    fn clone(&self) -> Self {
        self.counts.track(self.id())
    }
}

impl Drop for Tracked {
    fn drop(&mut self) {
        self.counts.0[self.id].fetch_sub(1, Relaxed);
    }
}

/// Starts a thread for each task, as the default executor does, and keeps the handles.
#[derive(Clone, Default)]
pub(crate) struct JoinableThreads(Arc<Mutex<Vec<JoinHandle<()>>>>);

impl JoinableThreads {
    pub(crate) fn member(&self, name: impl Into<String>) -> MemberConfig {
        MemberConfig::new(name).executor(self.clone())
    }

    /// Waits for the threads to end, and fails if one of them panicked.
    pub(crate) fn join(&self) {
        let threads = std::mem::take(&mut *self.0.lock().unwrap());
        threads
            .into_iter()
            .for_each(|thread| assert!(thread.join().is_ok()));
    }
}

impl Executor for JoinableThreads {
    fn spawn(&self, task: Task) -> io::Result<()> {
        let thread = task.thread_builder().spawn(|| task.run())?;
        self.0.lock().unwrap().push(thread);
        Ok(())
    }
}
