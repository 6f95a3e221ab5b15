//! The interface to the embedded database.

use std::ops::{ControlFlow, Range};

use crate::error::StorageError;
use crate::stats::StorageStats;

/// One change in a transaction.
pub(crate) enum Change {
    /// Inserts or replaces the row with this key and value.
    Put(Vec<u8>, Vec<u8>),
    /// Removes the rows with these keys.
    Remove(Range<Vec<u8>>),
}

/// A row that a scan has found.
pub(crate) struct Row<'a> {
    pub(crate) key: &'a [u8],
    /// An error if the value is damaged.
    pub(crate) value: Result<&'a [u8], StorageError>,
    /// The length of the value, even if it is damaged.
    pub(crate) len: usize,
}

/// Receives each row of a scan.
pub(crate) type Visitor<'a> = dyn FnMut(Row<'_>) -> Result<ControlFlow<()>, StorageError> + 'a;

/// An ordered map of byte strings with atomic, durable transactions. Keys are not empty.
///
/// No method panics, and a scan never returns a row that differs from what was stored.
pub(crate) trait Store: Send + Sync {
    /// Visits the rows of one transaction among `keys` in order, until `visit` breaks or fails.
    /// This does not wait for a commit that is in progress.
    fn scan(&self, keys: Range<Vec<u8>>, visit: &mut Visitor<'_>) -> Result<(), StorageError>;

    /// Applies the changes in order and atomically, and returns when they are on disk.
    fn commit(&self, changes: &[Change]) -> Result<(), StorageError>;

    /// Returns the largest value that a row with a key of this length stores efficiently.
    fn chunk_len(&self, key_len: usize) -> usize;

    /// Returns the disk space that retention charges for a row of this size.
    fn footprint(&self, key_len: usize, value_len: usize) -> u64;

    /// Returns `true` if the store is using the space that it had reserved for a full disk. It must
    /// then get no new records.
    fn is_disk_full(&self) -> bool {
        false
    }

    /// Tries to reserve that space again.
    fn restore_reserve(&self) {}

    /// Returns the counters of the store's file.
    fn stats(&self) -> StorageStats;

    /// Waits for the calls in progress, and releases the file. Later scans and commits fail with
    /// `cause`, or with `Closed` if there is none.
    fn close(&self, cause: Option<&StorageError>) -> Result<(), StorageError>;
}

impl dyn Store + '_ {
    /// Passes the first row among `keys` to `read`, if there is one.
    pub(super) fn first<R>(
        &self,
        keys: Range<Vec<u8>>,
        mut read: impl FnMut(Row<'_>) -> Result<R, StorageError>,
    ) -> Result<Option<R>, StorageError> {
        let mut result = None;
        self.scan(keys, &mut |row| {
            result = Some(read(row)?);
            Ok(ControlFlow::Break(()))
        })?;

        Ok(result)
    }

    /// Passes each row among `keys` to `read`, and collects the results.
    pub(super) fn collect<R>(
        &self,
        keys: Range<Vec<u8>>,
        mut read: impl FnMut(Row<'_>) -> Result<R, StorageError>,
    ) -> Result<Vec<R>, StorageError> {
        let mut results = Vec::new();
        self.scan(keys, &mut |row| {
            results.push(read(row)?);
            Ok(ControlFlow::Continue(()))
        })?;

        Ok(results)
    }
}
