//! The interface to the embedded database.

use std::ops::{ControlFlow, Range};

use crate::types::storage::StorageError;

/// One change in a transaction.
pub(crate) enum Change {
    /// Inserts or replaces the row with this key and value.
    Put(Vec<u8>, Vec<u8>),
    /// Removes the rows with these keys.
    Remove(Range<Vec<u8>>),
}

/// Receives the key and the value of each row of a scan.
pub(crate) type Visitor<'a> = dyn FnMut(&[u8], &[u8]) -> ControlFlow<()> + 'a;

/// An ordered map of byte strings with atomic, durable transactions.
///
/// No method panics, and a scan never returns a row that differs from what was stored.
pub(crate) trait Store: Send + Sync {
    /// Visits the committed rows among `keys` in order, until `visit` breaks. This does not wait
    /// for a commit that is in progress.
    fn scan(&self, keys: Range<&[u8]>, visit: &mut Visitor<'_>) -> Result<(), StorageError>;

    /// Applies the changes in order and atomically, and returns when they are on disk.
    fn commit(&self, changes: Vec<Change>) -> Result<(), StorageError>;

    /// Returns the largest value that a row with a key of this length stores efficiently.
    fn chunk_len(&self, key_len: usize) -> usize;

    /// Returns the disk space that retention charges for a row of this size.
    fn footprint(&self, key_len: usize, value_len: usize) -> u64;

    /// Waits for the calls in progress, and releases the file. Later scans and commits fail with
    /// `cause`, or with `Closed` if there is none.
    fn close(&self, cause: Option<&StorageError>) -> Result<(), StorageError>;
}
