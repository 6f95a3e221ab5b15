//! Running a function that blocks, such as one that reads a disk, on behalf of a task.

use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::task::Waker;
use std::thread;
use std::time::Duration;

use super::mode::{Mode, Waits};
use super::task::{Job, Step};
use crate::error::Error;
use crate::sync::Mutex;
use crate::wait::CancellationToken;

/// Returns the result of `call`, which may block.
///
/// A blocking caller runs it itself. For a task, it runs in one of the broker's own jobs, which
/// continues if the future is dropped. In both cases, a panic of `call` unwinds the caller.
///
/// `payload_size` is the size of the payloads that `call` keeps on its stack, if any.
pub(crate) async fn offload<R: Send + 'static>(
    waits: Waits<'_>,
    payload_size: usize,
    call: impl FnOnce() -> Result<R, Error> + Send + 'static,
) -> Result<R, Error> {
    if waits.mode == Mode::Block {
        return call();
    }

    let result = Arc::new(Mutex::new(None));
    let done = CancellationToken::new();
    let job = Offloaded {
        call: Some(call),
        payload_size,
        result: result.clone(),
        done: done.clone(),
    };
    waits.runtime.spawn("ringlog-io", job)?;

    // The deadline is ignored, as it is for a blocking caller, which cannot interrupt `call`.
    let waits = waits.for_at_least(Duration::MAX);
    waits.until_cancelled(&done).await;

    let result = result.lock().take();
    match result {
        Some(Ok(result)) => result,
        Some(Err(payload)) => panic::resume_unwind(payload),
        None => {
            let error = io::Error::other("the executor has dropped the task");
            Err(Error::Spawn(error.into()))
        }
    }
}

struct Offloaded<F, R> {
    call: Option<F>,
    payload_size: usize,
    result: Arc<Mutex<Option<thread::Result<R>>>>,
    /// Cancelled when the job is dropped, whether or not it has run.
    done: CancellationToken,
}

impl<F: FnOnce() -> R + Send, R: Send> Job for Offloaded<F, R> {
    fn poll(&mut self, _: Option<&Waker>) -> Step {
        if let Some(call) = self.call.take() {
            let result = panic::catch_unwind(AssertUnwindSafe(call));
            *self.result.lock() = Some(result);
        }

        Step::Done
    }

    fn payload_size(&self) -> usize {
        self.payload_size
    }
}

impl<F, R> Drop for Offloaded<F, R> {
    fn drop(&mut self) {
        self.done.cancel();
    }
}
