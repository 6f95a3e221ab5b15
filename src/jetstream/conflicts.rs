//! The limit on repeating a compare-and-set.
//!
//! A write wins only if the key has not changed since it was read, one round trip earlier. A process
//! on a slow link can therefore lose every time to one that is near the server and writes often.

use async_nats::Subject;

use crate::error::{StorageError, StorageErrorKind};

const MAX_CONFLICTS: u32 = 64;

/// Counts how often one change of a key has lost to the write of another process.
pub(super) struct Conflicts<'a> {
    key: &'a Subject,
    count: u32,
}

impl<'a> Conflicts<'a> {
    pub(super) fn new(key: &'a Subject) -> Self {
        Self { key, count: 0 }
    }

    /// Counts a conflict, and fails if the caller should not try again.
    pub(super) fn add(&mut self) -> Result<(), StorageError> {
        self.count += 1;
        if self.count < MAX_CONFLICTS {
            return Ok(());
        }

        let details = format!(
            "failed to write `{}`: other processes have changed it first, {MAX_CONFLICTS} times in \
             a row; try again, or connect nearer to the server",
            self.key
        );
        Err(StorageError::new(StorageErrorKind::Unreachable, details))
    }
}
