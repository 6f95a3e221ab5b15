//! Writing a new data file, for a backup, a salvage or a compaction.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use super::directory::{Access, LockedDirectory, LockedFile, PARTIAL_FILE, has_data_file};
use super::redb_store::{RedbStore, initialize};
use crate::durable::store::{Change, Store};
use crate::error::{StorageError, StorageErrorKind};

/// The bytes of rows in each transaction, and the size of the cache.
const BATCH_BYTES: usize = 8 << 20;

/// A file that becomes the data file of its directory when it is complete.
pub(crate) struct NewFile {
    store: RedbStore,
    batch: Vec<Change>,
    batch_bytes: usize,
    directory: Arc<LockedDirectory>,
}

impl NewFile {
    /// Begins a file in `directory`, which is created if necessary and must have no data file.
    pub(crate) fn create(directory: &Path) -> Result<Self, StorageError> {
        let directory = LockedDirectory::acquire(directory)?;

        if has_data_file(&directory.path)? {
            let path = directory.path.display();
            return Err(StorageError::new(StorageErrorKind::AlreadyExists, path));
        }
        Self::begin(directory)
    }

    /// Begins a file that is to replace the data file of `directory`. Also returns the present one
    /// for reading, which the caller must close before it calls [`finish`](Self::finish).
    pub(crate) fn replacing(directory: &Path) -> Result<(Self, RedbStore), StorageError> {
        let file = LockedFile::open(directory, Access::Write)?;
        let directory = file.directory.clone();
        let present = RedbStore::load(file, Access::Read, BATCH_BYTES)?;

        let new = Self::begin(directory.expect("a writer locks the directory"))?;
        new.directory.copy_permissions(PARTIAL_FILE)?;
        Ok((new, present))
    }

    fn begin(directory: Arc<LockedDirectory>) -> Result<Self, StorageError> {
        let file = directory.create_file(PARTIAL_FILE)?;
        let store = initialize(&file)
            .and_then(|()| RedbStore::load(file, Access::Write, BATCH_BYTES))
            // There is no `Self` yet whose destructor would do this.
            .inspect_err(|_| _ = fs::remove_file(directory.path.join(PARTIAL_FILE)))?;

        Ok(Self {
            store,
            batch: Vec::new(),
            batch_bytes: 0,
            directory,
        })
    }

    pub(crate) fn footprint(&self, key_len: usize, value_len: usize) -> u64 {
        self.store.footprint(key_len, value_len)
    }

    pub(crate) fn apply(&mut self, change: Change) -> Result<(), StorageError> {
        if let Change::Put(key, value) = &change {
            self.batch_bytes += key.len() + value.len();
        }
        self.batch.push(change);

        if self.batch_bytes >= BATCH_BYTES {
            self.store.commit(&self.batch)?;
            self.batch.clear();
            self.batch_bytes = 0;
        }
        Ok(())
    }

    /// Makes the file the directory's data file, and returns its size in bytes.
    pub(crate) fn finish(self) -> Result<u64, StorageError> {
        self.store.commit(&self.batch)?;
        self.store.close(None)?;

        self.directory.install(PARTIAL_FILE)?;
        Ok(self.store.stats().file_bytes)
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        // After a failure, the file could be what fills the disk. After a success, it is gone.
        _ = self.store.close(None);
        _ = fs::remove_file(self.directory.path.join(PARTIAL_FILE));
    }
}
