//! The layer between redb and its file, which verifies reads and translates errors.

use std::fmt::{self, Display};
use std::io;
use std::sync::{Arc, OnceLock};

use redb::{BackendError, StorageBackend};

use crate::sync::Mutex;
use crate::sync::unwind::contain;
use crate::types::storage::{StorageError, StorageErrorKind};

/// The size of redb's smallest page. Every page is a power of two of these blocks, and redb reads
/// and writes whole pages. The first block has the file header.
pub(super) const BLOCK_LEN: usize = 4096;

pub(super) struct DataFile {
    name: String,
    backend: Box<dyn StorageBackend>,
    /// The first failed operation. redb fails all later ones without giving the cause.
    failure: OnceLock<StorageError>,
    /// The versions of the file header that redb has written since `defer_writes`.
    deferred_headers: Mutex<Option<Vec<Vec<u8>>>>,
}

impl DataFile {
    pub(super) fn new(name: String, backend: impl StorageBackend) -> Arc<Self> {
        Arc::new(Self {
            name,
            backend: Box::new(backend),
            failure: OnceLock::new(),
            deferred_headers: Mutex::new(None),
        })
    }

    pub(super) fn backend(self: &Arc<Self>) -> impl StorageBackend {
        Backend(Arc::clone(self))
    }

    pub(super) fn len(&self) -> Result<u64, StorageError> {
        self.check(self.backend.len())
    }

    /// Keeps the file unchanged until `apply_deferred_writes`. This is needed while redb opens
    /// the file, because it rewrites the header before it verifies the pages.
    pub(super) fn defer_writes(&self) {
        *self.deferred_headers.lock() = Some(Vec::new());
    }

    pub(super) fn apply_deferred_writes(&self) -> Result<(), StorageError> {
        let headers = self.deferred_headers.lock().take();
        headers.into_iter().flatten().try_for_each(|header| {
            self.check(self.backend.write(0, &header))?;
            self.check(self.backend.sync_data())
        })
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
        self.0.check(self.0.backend.read(offset, out)).map_err(backend_error)
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        if self.0.deferred_headers.lock().is_some() {
            return Err(BackendError::Unsupported);
        }
        self.0.check(self.0.backend.set_len(len)).map_err(backend_error)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        if self.0.deferred_headers.lock().is_some() {
            return Ok(());
        }
        self.0.check(self.0.backend.sync_data()).map_err(backend_error)
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if let Some(headers) = &mut *self.0.deferred_headers.lock() {
            // redb writes a page at this stage only when a rejected database is closed.
            if offset != 0 {
                return Err(BackendError::Unsupported);
            }
            headers.push(data.to_vec());
            return Ok(());
        }
        self.0.check(self.0.backend.write(offset, data)).map_err(backend_error)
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
