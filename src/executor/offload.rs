//! Running a function that blocks, such as one that reads a disk, on behalf of a task.

use std::io;
use std::panic::{self, AssertUnwindSafe};
use std::sync::Arc;
use std::time::Duration;

use super::mode::{Mode, Waits};
use super::one_shot::OneShot;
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
    let job_result = result.clone();
    let run = move || {
        let outcome = panic::catch_unwind(AssertUnwindSafe(call));
        *job_result.lock() = Some(outcome);
    };

    let done = CancellationToken::new();
    let job_done = done.clone();
    let job = OneShot::new(run)
        .with_payload_size(payload_size)
        .on_drop(move || job_done.cancel());
    waits.runtime.spawn("ringlog-io", job)?;

    // The deadline and the tokens are ignored, as they are for a blocking caller, which cannot
    // interrupt `call`.
    let waits = waits.for_at_least(Duration::MAX).without_tokens();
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
