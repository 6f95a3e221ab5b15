//! The layer between redb and its file, which verifies reads and translates errors.

use std::fmt::{self, Display};
use std::sync::{Arc, OnceLock};
use std::{io, mem};

use redb::{BackendError, StorageBackend};
use xxhash_rust::xxh3::xxh3_64;

use super::unsynced::{UnsyncedPages, ranges_to_rewrite};
use crate::sync::Mutex;
use crate::sync::unwind::contain;
use crate::types::storage::{StorageError, StorageErrorKind};

/// The size of redb's smallest page. Every page is a power of two of these blocks, and redb reads
/// and writes whole pages. The first block of the file has the file header.
pub(super) const BLOCK_LEN: usize = 4096;

/// The stored checksum of a page that has been neither read nor written.
const UNKNOWN_CHECKSUM: u32 = 0;

/// The most bytes that opening reads and writes again at once.
const MAX_REWRITE_LEN: usize = 1 << 20;

pub(super) struct DataFile {
    name: String,
    backend: Box<dyn StorageBackend>,
    /// The first failed operation. redb fails all later ones without giving the cause.
    failure: OnceLock<StorageError>,
    /// For each page that has been read or written, the checksum of its first block, indexed by
    /// block number. This takes 1 MiB per GiB of the file. Unless keys are several kilobytes long,
    /// the other blocks contain only values, which have row checksums.
    checksums: Mutex<Vec<u32>>,
    deferred: Mutex<Deferred>,
    unsynced: Mutex<UnsyncedPages>,
}

/// Operations that redb has requested and that have not reached the backend yet.
#[derive(Default)]
struct Deferred {
    /// Whether the file must remain unchanged, because it has not been accepted yet.
    is_read_only: bool,
    /// The versions of the file header. Each one is synced before the next one is written.
    headers: Vec<Vec<u8>>,
    /// Whether a sync must precede the first of `headers`.
    needs_sync: bool,
}

impl DataFile {
    pub(super) fn new(name: String, backend: impl StorageBackend) -> Arc<Self> {
        Arc::new(Self {
            name,
            backend: Box::new(backend),
            failure: OnceLock::new(),
            checksums: Mutex::default(),
            deferred: Mutex::default(),
            unsynced: Mutex::default(),
        })
    }

    pub(super) fn backend(self: &Arc<Self>) -> impl StorageBackend {
        Backend(Arc::clone(self))
    }

    pub(super) fn len(&self) -> Result<u64, StorageError> {
        self.check(self.backend.len())
    }

    /// Makes sure that the disk has everything that reads return for the last transaction, even if
    /// its sync has failed. This changes no byte. The file must have at least one block.
    ///
    /// It must precede the verification of the file, because the cache can drop a page that the
    /// disk does not have at any time.
    pub(super) fn rewrite_last_transaction(&self) -> Result<(), StorageError> {
        let mut buffer = vec![0; BLOCK_LEN];
        self.check(self.backend.read(0, &mut buffer))?;

        let ranges = ranges_to_rewrite(&buffer);
        if ranges.is_empty() {
            return Ok(());
        }

        let file_len = self.len()?;
        for range in ranges {
            let end = range.end.min(file_len);
            for offset in (range.start..end).step_by(MAX_REWRITE_LEN) {
                let len = (end - offset).min(MAX_REWRITE_LEN as u64);
                buffer.resize(len as usize, 0);
                self.check(self.backend.read(offset, &mut buffer))?;
                self.check(self.backend.write(offset, &buffer))?;
            }
        }

        self.check(self.backend.sync_data())
    }

    /// Keeps the file unchanged until `apply_deferred_writes`. This is needed while redb opens
    /// the file, because it rewrites the header before it verifies the pages.
    pub(super) fn defer_writes(&self) {
        self.deferred.lock().is_read_only = true;
    }

    pub(super) fn apply_deferred_writes(&self) -> Result<(), StorageError> {
        self.deferred.lock().is_read_only = false;
        self.sync()
    }

    /// Writes and syncs the deferred headers.
    ///
    /// Only a new header makes changes durable, so a sync without one can wait for the next
    /// header. redb requests such a sync when it grows the file, under a lock that scans need.
    fn sync(&self) -> Result<(), StorageError> {
        let mut deferred = self.deferred.lock();
        if deferred.is_read_only {
            return Ok(());
        }
        if deferred.headers.is_empty() {
            deferred.needs_sync = true;
            return Ok(());
        }

        let Deferred {
            headers,
            needs_sync,
            ..
        } = mem::take(&mut *deferred);
        drop(deferred);

        let mut unsynced = mem::take(&mut *self.unsynced.lock());
        if needs_sync {
            self.check(self.backend.sync_data())?;
            unsynced = UnsyncedPages::default();
        }

        for mut header in headers {
            // The pages are on disk after the first header's sync, so later lists are empty.
            mem::take(&mut unsynced).append_to(&mut header);
            debug_assert!(header.len() <= BLOCK_LEN);

            self.check(self.backend.write(0, &header))?;
            self.check(self.backend.sync_data())?;
        }

        Ok(())
    }

    /// Passes the stored and the actual checksum of a page's first block to `f`.
    fn with_checksum<R>(&self, offset: u64, page: &[u8], f: impl FnOnce(&mut u32, u32) -> R) -> R {
        let first_block = &page[..page.len().min(BLOCK_LEN)];
        let actual = (xxh3_64(first_block) as u32).max(UNKNOWN_CHECKSUM + 1);
        let block = (offset / BLOCK_LEN as u64) as usize;

        let mut checksums = self.checksums.lock();
        if block >= checksums.len() {
            checksums.resize(block + 1, UNKNOWN_CHECKSUM);
        }

        f(&mut checksums[block], actual)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), StorageError> {
        self.check(self.backend.read(offset, out))?;

        // The file header is not a page.
        if offset == 0 {
            return Ok(());
        }

        let is_intact = self.with_checksum(offset, out, |stored, actual| {
            // This happens only while the file is being opened, when redb verifies the page.
            if *stored == UNKNOWN_CHECKSUM {
                *stored = actual;
            }
            *stored == actual
        });
        if is_intact {
            return Ok(());
        }

        let details = format!("the checksum of the page at byte {offset} does not match");
        Err(self.fail(self.error(StorageErrorKind::Corrupt, details)))
    }

    /// Calls redb, and translates its errors and panics.
    pub(super) fn run<R>(
        &self,
        operation: impl FnOnce() -> Result<R, redb::Error>,
    ) -> Result<R, StorageError> {
        let error = match contain(operation) {
            Some(Ok(result)) => return Ok(result),
            Some(Err(error)) => self.error(classify(&error), error),
            None => self.error(StorageErrorKind::Corrupt, "the database panicked"),
        };

        Err(self.failure.get().cloned().unwrap_or(error))
    }

    pub(super) fn error(&self, kind: StorageErrorKind, details: impl Display) -> StorageError {
        StorageError::new(kind, format_args!("{}: {details}", self.name))
    }

    /// Records the error of a backend operation.
    fn check<R>(&self, result: Result<R, BackendError>) -> Result<R, StorageError> {
        result.map_err(|error| self.fail(io_error(&self.name, &error.into())))
    }

    fn fail(&self, error: StorageError) -> StorageError {
        self.failure.get_or_init(|| error).clone()
    }
}

/// The view that redb has of a [`DataFile`].
struct Backend(Arc<DataFile>);

impl StorageBackend for Backend {
    fn len(&self) -> Result<u64, BackendError> {
        self.0.len().map_err(backend_error)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.0.read(offset, out).map_err(backend_error)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let file = &self.0;
        if file.deferred.lock().is_read_only {
            return Err(BackendError::Unsupported);
        }

        file.check(file.backend.set_len(len)).map_err(backend_error)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.0.sync().map_err(backend_error)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let file = &self.0;

        let mut deferred = file.deferred.lock();
        if offset == 0 {
            // The next sync writes the header, together with the list of the unsynced pages.
            deferred.headers.push(data.to_vec());
            return Ok(());
        }

        // redb writes a page at this point only when a rejected database is closed.
        if deferred.is_read_only {
            return Err(BackendError::Unsupported);
        }
        drop(deferred);

        file.with_checksum(offset, data, |stored, actual| *stored = actual);
        file.check(file.backend.write(offset, data))
            .map_err(backend_error)?;

        // Listing the page earlier would let a concurrent sync remove it before it is written.
        let page = offset..offset + data.len() as u64;
        file.unsynced.lock().insert(page);
        Ok(())
    }
}

impl fmt::Debug for Backend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.name)
    }
}

fn backend_error(error: StorageError) -> BackendError {
    BackendError::Other(Box::new(error))
}

/// Classifies an error that did not come from the backend.
fn classify(error: &redb::Error) -> StorageErrorKind {
    match error {
        redb::Error::UpgradeRequired(_) => StorageErrorKind::UnknownVersion,
        redb::Error::ValueTooLarge(_) => StorageErrorKind::Encode,
        // redb distinguishes these cases only in its messages.
        redb::Error::Corrupted(message) if message.starts_with("Expected file format version") => {
            StorageErrorKind::UnknownVersion
        }
        redb::Error::Corrupted(message)
            if message.starts_with("File truncated")
                || message.starts_with("File length does not correspond") =>
        {
            StorageErrorKind::Truncated
        }
        _ => StorageErrorKind::Corrupt,
    }
}

pub(super) fn io_error(path: impl Display, error: &io::Error) -> StorageError {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull, UnexpectedEof};

    let kind = match error.kind() {
        StorageFull | QuotaExceeded | FileTooLarge => StorageErrorKind::DiskFull,
        UnexpectedEof => StorageErrorKind::Truncated,
        _ => StorageErrorKind::Io,
    };
    StorageError::new(kind, format_args!("{path}: {error}"))
}
