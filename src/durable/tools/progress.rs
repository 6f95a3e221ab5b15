//! Reporting how far a long operation has got.

use std::sync::mpsc;
use std::{panic, thread};

use crate::error::{Error, StorageError};

/// How far a backup, a verification, a salvage or a compaction has got.
///
/// The unit is bytes, and the total is an estimate. If the operation succeeds, `done` equals `total`
/// in its last report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Progress {
    /// The work that is done. It never decreases, and never exceeds the total.
    pub done: u64,
    /// All of the work.
    pub total: u64,
}

/// The work between two reports.
const REPORT_INTERVAL: u64 = 1 << 20;

/// Counts the work of an operation, and sends reports to the thread that waits for it.
pub(super) struct Reporter {
    sender: mpsc::Sender<Progress>,
    progress: Progress,
    reported: u64,
}

impl Reporter {
    pub(super) fn set_total(&mut self, total: u64) {
        self.progress.total = total;
    }

    pub(super) fn advance(&mut self, bytes: u64) {
        self.advance_to(self.progress.done + bytes);
    }

    pub(super) fn advance_to(&mut self, done: u64) {
        self.progress.done = done.min(self.progress.total);

        if self.progress.done >= self.reported + REPORT_INTERVAL {
            self.report();
        }
    }

    fn report(&mut self) {
        self.reported = self.progress.done;

        // The receiver is gone only if the callback has panicked.
        _ = self.sender.send(self.progress);
    }
}

/// Runs `operation` on a thread of its own, and passes its reports to `callback` on this one. The
/// callback is user code, so it must not run inside a transaction of the store.
pub(super) fn with_progress<R: Send>(
    mut callback: impl FnMut(Progress),
    operation: impl FnOnce(&mut Reporter) -> Result<R, StorageError> + Send,
) -> Result<R, Error> {
    let (sender, reports) = mpsc::channel();
    let mut reporter = Reporter {
        sender,
        progress: Progress { done: 0, total: 0 },
        reported: 0,
    };

    let run = move || {
        let result = operation(&mut reporter)?;
        reporter.progress.done = reporter.progress.total;
        reporter.report();
        Ok(result)
    };

    thread::scope(|scope| {
        let builder = thread::Builder::new().name("ringlog-tool".into());
        let worker = builder.spawn_scoped(scope, run);
        let worker = worker.map_err(|error| Error::Spawn(error.into()))?;

        for progress in reports {
            callback(progress);
        }
        worker
            .join()
            .unwrap_or_else(|payload| panic::resume_unwind(payload))
    })
}
