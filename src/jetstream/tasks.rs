//! The thread that runs the backend's tasks, and waiting for them from any other thread.
//!
//! The NATS client runs on that thread too. The backend therefore needs none of the user's
//! runtimes, which could be blocked, idle or shut down.

use std::hash::{BuildHasher, RandomState};
use std::pin::pin;
use std::sync::mpsc;
use std::task::{Context, Poll, Waker};
use std::thread::{self, ThreadId};
use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinHandle;

use crate::error::{Error, StorageError, StorageErrorKind};
use crate::executor::mode::{Mode, Waits};
use crate::sync::Mutex;
use crate::trace;
use crate::wait::Sleep;

/// The time between commits, and between attempts after a failure.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The runtime on which all requests to the server run. It has one thread.
pub(crate) struct Tasks {
    pub(super) runtime: Handle,
    thread: ThreadId,
    /// Dropping this ends the thread, which drops the remaining tasks.
    _stop: oneshot::Sender<()>,
}

impl Tasks {
    /// Starts the thread.
    pub(super) fn start() -> Result<Self, Error> {
        let (stop, stopped) = oneshot::channel();

        // The thread starts before the runtime is built. Otherwise a failed spawn would drop the
        // runtime here, which panics if the caller is async.
        let (sender, receiver) = mpsc::channel::<Runtime>();
        let thread = thread::Builder::new()
            .name("ringlog-nats".into())
            .spawn(move || {
                if let Ok(runtime) = receiver.recv() {
                    let _ = runtime.block_on(stopped);
                }
            })
            .map_err(|error| Error::Spawn(error.into()))?;

        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| Error::Spawn(error.into()))?;
        let handle = runtime.handle().clone();
        sender.send(runtime).expect("the thread is waiting");

        Ok(Self {
            runtime: handle,
            thread: thread.thread().id(),
            _stop: stop,
        })
    }

    /// Returns `false` if the caller is user code that a task runs, such as a codec or a waker.
    pub(super) fn can_block(&self) -> bool {
        thread::current().id() != self.thread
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
        let mut task = AbortOnDrop(self.runtime.spawn(operation));

        self.join(waits, &mut task).await
    }

    /// Waits for the result of a task.
    pub(super) async fn join<T>(
        &self,
        waits: Waits<'_>,
        task: &mut AbortOnDrop<Result<T, Error>>,
    ) -> Result<T, Error> {
        match self.wait(waits, &mut task.0).await? {
            Ok(result) => result,
            // The message of a panic could quote a record, which this kind of error must not.
            Err(_) => {
                let details = "a task has panicked or has been cancelled";
                Err(StorageError::new(StorageErrorKind::Closed, details).into())
            }
        }
    }

    /// Waits for a future that the tasks complete. Fails with `WouldDeadlock` instead of blocking
    /// their own thread.
    pub(crate) async fn wait<F: Future>(
        &self,
        waits: Waits<'_>,
        future: F,
    ) -> Result<F::Output, Error> {
        // The caller may be a task, whose cooperative budget is not renewed while it blocks.
        let mut future = pin!(tokio::task::unconstrained(future));
        let mut output = None;
        let mut check = |waker: Option<&Waker>| {
            let mut cx = Context::from_waker(waker.unwrap_or(Waker::noop()));
            let Poll::Ready(value) = future.as_mut().poll(&mut cx) else {
                return Err(Sleep::UNTIL_WOKEN);
            };

            output = Some(value);
            Ok(())
        };

        if waits.mode == Mode::Block && !self.can_block() {
            check(None).map_err(|_| Error::WouldDeadlock)?;
        } else {
            let _ = waits.until_backend(check).await;
        }

        output.ok_or(Error::TimedOut)
    }
}

/// A tokio task that is aborted when this is dropped.
pub(super) struct AbortOnDrop<T = ()>(pub(super) JoinHandle<T>);

impl<T> Drop for AbortOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// The failure of the last attempt of an operation that is repeated in the background.
#[derive(Default)]
pub(super) struct BackgroundError(Mutex<Option<StorageError>>);

impl BackgroundError {
    /// Stores the result of an attempt, and reports the first failure of a series.
    pub(super) fn record<T>(&self, result: Result<T, StorageError>) -> Result<T, StorageError> {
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

/// Returns the error for work that the server had not stored when the broker closed.
pub(super) fn unfinished(what: String, cause: Option<StorageError>) -> StorageError {
    match cause {
        Some(cause) => StorageError::new(cause.kind(), format_args!("{what}: {}", cause.details())),
        None => StorageError::new(StorageErrorKind::Closed, what),
    }
}
