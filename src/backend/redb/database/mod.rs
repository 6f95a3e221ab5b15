//! A [`Store`] in one redb file.
//!
//! # Detecting damage
//!
//! redb keeps a checksum of every page, but does not verify it when it reads the page. Three
//! checks fill that gap:
//!
//! 1. When the file is opened, redb verifies every page.
//! 2. While it is open, [`DataFile`] verifies the start of each page, which has the structure of
//!    the B-tree.
//! 3. Each row ends with a checksum of its key and value, which a scan verifies.
//!
//! A commit takes one sync, so recovery cannot distinguish a damaged last commit from one that a
//! power failure interrupted. It rolls both back. A clean close adds an empty two-phase commit,
//! so that damage to a closed file never rolls back a row.
//!
//! A transaction can also look complete although its sync has failed; see [`unsynced`].

mod file;
#[cfg(all(test, feature = "testing"))]
mod tests;
mod unsynced;

use std::fs::{self, File, TryLockError};
use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock};

use redb::backends::FileBackend;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use self::file::{BLOCK_LEN, DataFile, io_error};
use super::store::{Change, Store, Visitor};
use crate::types::storage::{StorageError, StorageErrorKind};

const DATA_FILE: &str = "ringlog.redb";
/// The name of the data file until it has been initialized.
const NEW_FILE: &str = "ringlog.redb.new";
const LOCK_FILE: &str = "ringlog.lock";

/// The version of the format, which includes the contents of the rows.
const FORMAT_VERSION: u32 = 1;
const VERSION: TableDefinition<'_, (), u32> = TableDefinition::new("ringlog.version");
const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("ringlog.rows");

const CHECKSUM_LEN: usize = size_of::<u64>();
/// The bytes that a row needs besides its key and value: two offsets and the checksum.
const ROW_OVERHEAD: usize = 2 * size_of::<u32>() + CHECKSUM_LEN;
const LEAF_HEADER_LEN: usize = 4;
const CHUNK_PAGE_LEN: usize = 64 * 1024;

pub(crate) struct RedbStore {
    /// Scans and commits share this lock, and `close` replaces the database with their error.
    open: RwLock<Result<OpenDatabase, StorageError>>,
}

/// The fields are in the order in which they must be dropped.
struct OpenDatabase {
    database: Database,
    file: Arc<DataFile>,
    _lock: Option<DirectoryLock>,
}

impl RedbStore {
    /// Opens the store in `dir`, and creates both if they do not exist.
    pub(crate) fn open(dir: &Path, cache_bytes: usize) -> Result<Self, StorageError> {
        let dir_error = |error| io_error(dir.display(), &error);
        let dir = std::path::absolute(dir).map_err(dir_error)?;
        create_dir(&dir).map_err(dir_error)?;
        let lock = DirectoryLock::acquire(&dir.join(LOCK_FILE))?;

        let path = dir.join(DATA_FILE);
        if !path.try_exists().map_err(dir_error)? {
            // An earlier attempt may have created directories and failed to sync them.
            sync_ancestors(&dir).map_err(dir_error)?;

            // The file gets its name only when it is complete, so an incomplete data file is
            // always a damaged one.
            let new_path = dir.join(NEW_FILE);
            initialize(&open_file(&new_path, true)?)?;
            fs::rename(new_path, &path).map_err(dir_error)?;
        }

        // An earlier process may have crashed between the rename and this sync.
        sync_dir(&dir).map_err(dir_error)?;

        Self::load(open_file(&path, false)?, Some(lock), cache_bytes)
    }

    /// Opens the store in `backend`, and creates it if the backend is empty. The caller must
    /// discard the contents of the backend if creation is interrupted.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn with_backend(
        backend: impl redb::StorageBackend,
        cache_bytes: usize,
    ) -> Result<Self, StorageError> {
        let file = DataFile::new(DATA_FILE.to_owned(), backend);
        if file.len()? == 0 {
            initialize(&file)?;
        }

        Self::load(file, None, cache_bytes)
    }

    /// Verifies and opens an initialized file. It changes nothing unless it accepts the file.
    fn load(
        file: Arc<DataFile>,
        lock: Option<DirectoryLock>,
        cache_bytes: usize,
    ) -> Result<Self, StorageError> {
        let len = file.len()?;
        if len < BLOCK_LEN as u64 {
            return Err(file.error(StorageErrorKind::Truncated, format!("it has {len} bytes")));
        }

        file.rewrite_last_transaction()?;

        file.defer_writes();
        let database = file.run(|| {
            let mut builder = Database::builder();
            builder
                .set_cache_size(cache_bytes)
                .set_check_integrity_on_open(true);
            Ok(builder.create_with_backend(file.backend())?)
        })?;

        let open = OpenDatabase {
            database,
            file: Arc::clone(&file),
            _lock: lock,
        };
        let store = Self {
            open: RwLock::new(Ok(open)),
        };

        store.check_version(&file)?;
        file.apply_deferred_writes()?;
        Ok(store)
    }

    fn check_version(&self, file: &DataFile) -> Result<(), StorageError> {
        let version = self.with_database(|database| {
            let transaction = database.begin_read()?;

            match transaction.open_table(VERSION) {
                Ok(table) => Ok(table.get(())?.map(|version| version.value())),
                Err(redb::TableError::Storage(error)) => Err(error.into()),
                // The table is missing, or has other types.
                Err(_) => Ok(None),
            }
        })?;

        let details = match version {
            Some(FORMAT_VERSION) => return Ok(()),
            Some(version) => format!("found version {version}, expected {FORMAT_VERSION}"),
            None => "the database was not created by ringlog".to_owned(),
        };
        Err(file.error(StorageErrorKind::UnknownVersion, details))
    }

    fn with_database<R>(
        &self,
        operation: impl FnOnce(&Database) -> Result<R, redb::Error>,
    ) -> Result<R, StorageError> {
        let open = self.open.read().unwrap_or_else(PoisonError::into_inner);
        let open = open.as_ref().map_err(Clone::clone)?;

        open.file.run(|| operation(&open.database))
    }
}

impl Store for RedbStore {
    fn scan(&self, keys: Range<&[u8]>, visit: &mut Visitor<'_>) -> Result<(), StorageError> {
        self.with_database(|database| {
            let table = database.begin_read()?.open_table(ROWS)?;

            for row in table.range(keys)? {
                let (key, stored) = row?;
                let key = key.value();
                let value = verify_row(key, stored.value())?;

                if visit(key, value).is_break() {
                    break;
                }
            }
            Ok(())
        })
    }

    fn commit(&self, changes: Vec<Change>) -> Result<(), StorageError> {
        self.with_database(|database| {
            let transaction = database.begin_write()?;
            let mut table = transaction.open_table(ROWS)?;

            for change in changes {
                match change {
                    Change::Put(key, mut value) => {
                        let checksum = checksum(&key, &value);
                        value.reserve_exact(CHECKSUM_LEN);
                        value.extend_from_slice(&checksum);
                        table.insert(&*key, &*value)?;
                    }
                    Change::Remove(keys) => {
                        table.retain_in(&*keys.start..&*keys.end, |_, _| false)?;
                    }
                }
            }

            drop(table);
            Ok(transaction.commit()?)
        })
    }

    fn chunk_len(&self, key_len: usize) -> usize {
        CHUNK_PAGE_LEN.saturating_sub(LEAF_HEADER_LEN + ROW_OVERHEAD + key_len)
    }

    fn footprint(&self, key_len: usize, value_len: usize) -> u64 {
        let row_len = ROW_OVERHEAD + key_len + value_len;
        let leaf_bytes = if LEAF_HEADER_LEN + row_len <= BLOCK_LEN {
            // Small rows share a page. A full page is split in half, and appends fill only one.
            2 * row_len
        } else {
            // A large row has its own page, so the next row starts a page however small it is.
            (LEAF_HEADER_LEN + row_len).next_power_of_two() + BLOCK_LEN
        };

        // redb doubles a file that has no free page, so the pages in use must stay within the
        // retention limit. The margin is for branch pages, fragmentation and the rows that a
        // commit removes, whose pages become free only afterwards.
        //
        // The margin suffices if a commit adds at most a fifth of the limit. If rows become much
        // larger, the scattered pages of the earlier ones can make the file double once more.
        leaf_bytes as u64 * 5 / 4
    }

    fn close(&self, cause: Option<&StorageError>) -> Result<(), StorageError> {
        let mut guard = self.open.write().unwrap_or_else(PoisonError::into_inner);

        let error = match cause {
            Some(cause) => cause.clone(),
            None => StorageError::new(StorageErrorKind::Closed, "the data file has been released"),
        };
        let Ok(open) = std::mem::replace(&mut *guard, Err(error)) else {
            return Ok(());
        };

        open.file.run(|| Ok(open.database.close()?))
    }
}

impl Drop for RedbStore {
    fn drop(&mut self) {
        // Every commit is already on disk, so an error loses nothing.
        _ = self.close(None);
    }
}

fn checksum(key: &[u8], value: &[u8]) -> [u8; CHECKSUM_LEN] {
    xxh3_64_with_seed(value, xxh3_64(key)).to_le_bytes()
}

/// Returns the value of a stored row without its checksum, if that matches.
fn verify_row<'a>(key: &[u8], stored: &'a [u8]) -> Result<&'a [u8], redb::Error> {
    match stored.split_last_chunk() {
        Some((value, expected)) if checksum(key, value) == *expected => Ok(value),
        _ => {
            let details = format!("the checksum of row {key:02x?} does not match");
            Err(redb::Error::Corrupted(details))
        }
    }
}

/// Writes a database without rows to an empty file.
fn initialize(file: &Arc<DataFile>) -> Result<(), StorageError> {
    file.run(|| {
        let database = Database::builder().create_with_backend(file.backend())?;

        let transaction = database.begin_write()?;
        transaction
            .open_table(VERSION)?
            .insert((), FORMAT_VERSION)?;
        // Opening a table for writing creates it, which a scan cannot do.
        transaction.open_table(ROWS)?;
        transaction.commit()?;

        Ok(database.close()?)
    })
}

fn open_file(path: &Path, is_new: bool) -> Result<Arc<DataFile>, StorageError> {
    let file = File::options()
        .read(true)
        .write(true)
        .create(is_new)
        .truncate(is_new)
        .open(path)
        .map_err(|error| io_error(path.display(), &error))?;

    let name = path.display().to_string();
    Ok(DataFile::new(name, FileBackend::new(file)))
}

/// Creates a directory and its missing ancestors.
fn create_dir(dir: &Path) -> io::Result<()> {
    if dir.exists() && !dir.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }
    fs::create_dir_all(dir)
}

/// Makes the path to `dir` permanent.
fn sync_ancestors(dir: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, ReadOnlyFilesystem, Unsupported};

    for ancestor in dir.ancestors().skip(1) {
        let Err(error) = sync_dir(ancestor) else {
            continue;
        };

        // An ancestor can belong to another user, or be on a file system without syncs.
        let cannot_be_synced = matches!(
            error.kind(),
            PermissionDenied | ReadOnlyFilesystem | InvalidInput | Unsupported
        );
        if !cannot_be_synced {
            return Err(error);
        }
    }

    Ok(())
}

fn sync_dir(dir: &Path) -> io::Result<()> {
    // Only Unix can open a directory as a file.
    if cfg!(unix) {
        File::open(dir)?.sync_all()
    } else {
        Ok(())
    }
}

/// An exclusive lock, which the operating system releases if the process dies.
#[derive(Debug)]
struct DirectoryLock(File);

#[clippy::msrv = "1.90"]
impl DirectoryLock {
    fn acquire(path: &Path) -> Result<Self, StorageError> {
        let file = File::options()
            .write(true)
            .create(true)
            .truncate(false)
            .open(path);
        let file = file.map_err(|error| io_error(path.display(), &error))?;

        match file.try_lock() {
            Ok(()) => Ok(Self(file)),
            Err(TryLockError::Error(error)) => Err(io_error(path.display(), &error)),
            Err(TryLockError::WouldBlock) => {
                let details = format!("{} is locked", path.display());
                Err(StorageError::new(StorageErrorKind::Locked, details))
            }
        }
    }
}

#[clippy::msrv = "1.90"]
impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing the file is not enough, because a child process shares the lock between its
        // `fork` and its `exec`.
        _ = self.0.unlock();
    }
}
