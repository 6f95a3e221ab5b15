//! Running tasks on the user's tokio runtime, and waiting for them from any thread.

use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::thread::{self, ThreadId};
use std::time::{Duration, Instant};

use futures_util::future::{Either, select};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinHandle;

use crate::executor::mode::{Mode, Waits};
use crate::sync::Mutex;
use crate::trace;
use crate::types::error::Error;
use crate::types::storage::{StorageError, StorageErrorKind};
use crate::wait::{Interrupted, Recheck, Sleep};

/// The time between commits, and between attempts after a failure.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The runtime on which all requests to the server run.
pub(crate) struct Tasks {
    pub(super) runtime: Handle,
    /// On a current-thread runtime, the thread that was last seen to run the tasks. Another thread
    /// takes its place by calling `Runtime::block_on`.
    only_thread: Option<Arc<Mutex<ThreadId>>>,
    /// The time after which a runtime that runs no task is considered to be blocked.
    stall_timeout: Duration,
}

impl Tasks {
    /// Uses the runtime of the calling task.
    pub(super) fn current(stall_timeout: Duration) -> Result<Self, Error> {
        let runtime = Handle::try_current()
            .map_err(|_| Error::invalid("runtime", "`connect` must run on a tokio runtime"))?;
        let is_single = runtime.runtime_flavor() == RuntimeFlavor::CurrentThread;

        Ok(Self {
            runtime,
            only_thread: is_single.then(|| Arc::new(Mutex::new(thread::current().id()))),
            stall_timeout,
        })
    }

    /// Spawns a task that first notes which thread runs it.
    fn spawn<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let only_thread = self.only_thread.clone();

        self.runtime.spawn(async move {
            if let Some(only_thread) = only_thread {
                *only_thread.lock() = thread::current().id();
            }
            future.await
        })
    }

    /// Returns `true` if the calling thread is known to be the only one that runs the tasks.
    fn is_only_thread(&self) -> bool {
        let Some(only_thread) = &self.only_thread else {
            return false;
        };

        // A thread that has left the runtime may have passed it on since a task last ran.
        let flavor = Handle::try_current().map(|current| current.runtime_flavor());
        let is_in_runtime = matches!(flavor, Ok(RuntimeFlavor::CurrentThread));

        is_in_runtime && *only_thread.lock() == thread::current().id()
    }

    /// Lets other threads run the tasks that the calling thread has spawned or woken. Returns
    /// `false` if the runtime has no other threads.
    pub(super) fn prepare_to_block(&self) -> bool {
        // A worker keeps the last such task in its LIFO slot, from which no other worker can steal.
        // An empty task displaces it. Unlike `block_in_place`, this works in any context.
        self.spawn(async {});

        !self.is_only_thread()
    }

    /// Runs an operation in a task, and waits for its result. The task ends when the wait does.
    ///
    /// Even an async caller needs a task. An operation may take a lock that commits need, and the
    /// caller may stop polling without dropping its future.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        waits: Waits<'_>,
        operation: impl Future<Output = Result<T, Error>> + Send + 'static,
    ) -> Result<T, Error> {
        let mut task = AbortOnDrop(self.spawn(operation));

        match self.wait(waits, &mut task.0).await? {
            Ok(result) => result,
            // The runtime has shut down, or the task has panicked.
            Err(error) => Err(StorageError::new(StorageErrorKind::Closed, error).into()),
        }
    }

    /// Waits for a future that the runtime's tasks complete.
    ///
    /// Fails with `WouldDeadlock` if the caller blocks and the runtime cannot run those tasks. That
    /// is known at once on the thread of a current-thread runtime. Tokio does not reveal the other
    /// cases, such as a caller on the last free worker, so they are detected by time.
    ///
    /// Fails with a storage error if the runtime shuts down first.
    pub(crate) async fn wait<F: Future>(
        &self,
        waits: Waits<'_>,
        future: F,
    ) -> Result<F::Output, Error> {
        let future = pin!(future);
        let shutdown = pin!(self.until_shutdown());

        // The caller may be a task, whose cooperative budget is not renewed while it blocks.
        let mut future = pin!(tokio::task::unconstrained(select(future, shutdown)));
        let mut output = None;
        let check = |waker: Option<&Waker>| {
            let mut cx = Context::from_waker(waker.unwrap_or(Waker::noop()));
            let Poll::Ready(value) = future.as_mut().poll(&mut cx) else {
                return Err(Sleep::UNTIL_WOKEN);
            };

            output = Some(value);
            Ok(())
        };

        let _ = self.until(waits, check).await?;

        match output {
            Some(Either::Left((output, _))) => Ok(output),
            Some(Either::Right((error, _))) => Err(error.into()),
            None => Err(Error::TimedOut),
        }
    }

    /// Waits until the runtime has shut down, and returns that as an error.
    async fn until_shutdown(&self) -> StorageError {
        // Only a shutdown ends this task while the handle exists.
        let mut task = AbortOnDrop(self.runtime.spawn(std::future::pending::<()>()));
        let _ = (&mut task.0).await;

        shutdown_error()
    }

    /// Does what [`Waits::until`] does, for a condition that the runtime's tasks bring about. Fails
    /// with `WouldDeadlock` as [`wait`](Self::wait) does.
    pub(crate) async fn until(
        &self,
        waits: Waits<'_>,
        mut check: impl FnMut(Option<&Waker>) -> Result<(), Sleep>,
    ) -> Result<Result<(), Interrupted>, Error> {
        if waits.mode != Mode::Block {
            return Ok(waits.until(check).await);
        }

        let mut probe = Probe::start(&self.runtime);
        if !self.prepare_to_block() {
            return check(None).map(Ok).map_err(|_| Error::WouldDeadlock);
        }

        // The broker's clock may stand still or jump, so a stall is measured in real time.
        let mut is_stalled = false;
        let check_or_stall = |waker: Option<&Waker>| {
            let result = check(waker);
            if result.is_ok() || probe.started.elapsed() < self.stall_timeout {
                return result;
            }

            if !probe.task.is_finished() {
                is_stalled = true;
                return Ok(());
            }

            // The runtime can still stall later.
            probe = Probe::start(&self.runtime);
            self.prepare_to_block();
            result
        };

        let waits = waits.with_rechecks(Recheck::Occasionally);
        let result = waits.until_backend(check_or_stall).await;

        if is_stalled {
            return Err(Error::WouldDeadlock);
        }
        Ok(result)
    }
}

/// An empty task, which shows whether the runtime has run anything since it was started.
struct Probe {
    task: JoinHandle<()>,
    started: Instant,
}

impl Probe {
    fn start(runtime: &Handle) -> Self {
        Self {
            task: runtime.spawn(async {}),
            started: Instant::now(),
        }
    }
}

/// A tokio task that is aborted when this is dropped.
pub(super) struct AbortOnDrop<T = ()>(pub(super) JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Calls a function when it is dropped. In a task, that also happens if the runtime shuts down.
pub(super) struct OnDrop<F: FnMut()>(pub(super) F);

impl<F: FnMut()> Drop for OnDrop<F> {
    fn drop(&mut self) {
        self.0();
    }
}

/// The failure of the last attempt of an operation that is repeated in the background.
#[derive(Default)]
pub(super) struct LastError(Mutex<Option<StorageError>>);

impl LastError {
    /// Stores the result of an attempt, and reports the first failure of a series.
    pub(super) fn update<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
        let error = result.as_ref().err();
        let previous = std::mem::replace(&mut *self.0.lock(), error.cloned());

        if let (None, Some(error)) = (previous, error) {
            trace::storage_failed(error);
        }
        result
    }

    pub(super) fn get(&self) -> Option<StorageError> {
        self.0.lock().clone()
    }
}

/// Returns a random 64-bit id in hexadecimal.
pub(super) fn unique_id() -> String {
    format!("{:016x}", RandomState::new().hash_one(()))
}

/// Returns the error of a wait that needs the tasks of a runtime that has shut down.
pub(super) fn shutdown_error() -> StorageError {
    StorageError::new(StorageErrorKind::Closed, "the tokio runtime has shut down")
}

/// Returns the error for work that the server had not stored when the broker closed.
pub(super) fn unfinished(what: String, cause: Option<StorageError>) -> StorageError {
    match cause {
        Some(cause) => StorageError::new(cause.kind(), format_args!("{what}: {}", cause.details())),
        None => StorageError::new(StorageErrorKind::Closed, what),
    }
}
