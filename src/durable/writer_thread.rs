//! Telling whether a thread is running the writer of a directory.

use std::cell::Cell;

#[cfg(ringlog_loom)]
use loom::thread_local;

thread_local! {
    #[allow(clippy::missing_const_for_thread_local, reason = "loom has no `const` form")]
    static IS_WRITING: Cell<bool> = Cell::new(false);
}

/// Returns `true` if the caller is user code that a writer runs. It must not wait for the writer.
pub(super) fn is_writer_thread() -> bool {
    IS_WRITING.with(Cell::get)
}

/// Marks the thread as a writer until it is dropped. After a poll that unwinds, the thread may run
/// other code.
pub(super) struct Writing {
    was_writing: bool,
}

impl Writing {
    pub(super) fn begin() -> Self {
        let was_writing = IS_WRITING.with(|is_writing| is_writing.replace(true));

        Self { was_writing }
    }
}

impl Drop for Writing {
    fn drop(&mut self) {
        IS_WRITING.with(|is_writing| is_writing.set(self.was_writing));
    }
}
