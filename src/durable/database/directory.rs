//! The files of a directory, and their locks.
//!
//! A broker locks the lock file, which exists before the data file does. It also takes redb's own
//! lock on the data file, so that no other program that uses redb opens it. A reader takes only that
//! one, as a shared lock, and creates nothing.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io;
use std::ops::Bound::Unbounded;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use redb::backends::FileBackend;
use redb::{BackendError, StorageBackend};

use super::file::io_error;
use crate::error::{StorageError, StorageErrorKind};

pub(super) const DATA_FILE: &str = "ringlog.redb";
/// The name of an empty data file until it has been initialized.
pub(super) const NEW_FILE: &str = "ringlog.redb.new";
/// The name of a copy of a data file until it is complete.
pub(super) const PARTIAL_FILE: &str = "ringlog.redb.partial";
pub(super) const RESERVE_FILE: &str = "ringlog.reserve";
const LOCK_FILE: &str = "ringlog.lock";

/// What the caller may do to a directory.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Access {
    /// Nothing is changed, and other readers may have it open.
    Read,
    /// The data file is written, and must exist.
    Write,
    /// The directory and its data file are also created if they do not exist.
    Create,
}

/// An open data file, and the locks that keep other processes from it.
pub(super) struct LockedFile {
    pub(super) name: String,
    pub(super) backend: Arc<dyn StorageBackend>,
    /// It is shared with a file that is to replace this one.
    pub(super) directory: Option<Arc<LockedDirectory>>,
}

impl LockedFile {
    /// Opens the data file of `directory`, which must exist.
    pub(super) fn open(directory: &Path, access: Access) -> Result<Self, StorageError> {
        let path = directory.join(DATA_FILE);
        if !has_data_file(directory)? {
            return Err(StorageError::new(
                StorageErrorKind::NotFound,
                path.display(),
            ));
        }

        if access == Access::Read {
            return Self::open_path(&path, access, None);
        }
        LockedDirectory::acquire(directory)?.open_data_file()
    }

    /// With [`Access::Create`], this empties the file.
    fn open_path(
        path: &Path,
        access: Access,
        directory: Option<Arc<LockedDirectory>>,
    ) -> Result<Self, StorageError> {
        let file = private_file()
            .read(true)
            .write(access != Access::Read)
            .create(access == Access::Create)
            .truncate(access == Access::Create)
            .open(path)
            .map_err(|error| io_error(path.display(), &error))?;
        let backend = FileBackend::new(file);

        let locked = if access == Access::Read {
            backend.try_lock_shared_range(Unbounded, Unbounded)
        } else {
            backend.try_lock_range(Unbounded, Unbounded)
        };

        match locked {
            // Without such locks, only the lock file keeps brokers apart.
            Ok(true) | Err(BackendError::Unsupported) => Ok(Self {
                name: path.display().to_string(),
                backend: Arc::new(backend),
                directory,
            }),
            Ok(false) => Err(locked_error(path)),
            Err(error) => Err(io_error(path.display(), &error.into())),
        }
    }
}

impl Drop for LockedFile {
    fn drop(&mut self) {
        // This releases the file's lock at once, as the destructor of the directory does.
        _ = self.backend.close();
    }
}

/// Returns `true` if `directory` has a data file. Fails if it has only the start of a copy of one.
pub(super) fn has_data_file(directory: &Path) -> Result<bool, StorageError> {
    let exists = |name| {
        let exists = directory.join(name).try_exists();
        exists.map_err(|error| io_error(directory.display(), &error))
    };

    if exists(DATA_FILE)? {
        return Ok(true);
    }
    if exists(PARTIAL_FILE)? {
        let details = format!(
            "{}: a backup or a salvage has not finished; remove the directory and repeat it",
            directory.display()
        );
        return Err(StorageError::new(StorageErrorKind::Truncated, details));
    }
    Ok(false)
}

/// A directory with an exclusive lock, which the operating system releases if the process dies.
pub(super) struct LockedDirectory {
    pub(super) path: PathBuf,
    lock_file: File,
}

impl LockedDirectory {
    /// Creates the directory if it does not exist, and locks it.
    pub(super) fn acquire(directory: &Path) -> Result<Arc<Self>, StorageError> {
        let directory_error = |error| io_error(directory.display(), &error);
        let directory = std::path::absolute(directory).map_err(directory_error)?;
        create_dir(&directory).map_err(directory_error)?;

        let path = directory.join(LOCK_FILE);
        let lock_file = private_file()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(|error| io_error(path.display(), &error))?;

        match lock_file.try_lock() {
            Ok(()) => Ok(Arc::new(Self {
                path: directory,
                lock_file,
            })),
            Err(TryLockError::Error(error)) => Err(io_error(path.display(), &error)),
            Err(TryLockError::WouldBlock) => Err(locked_error(&path)),
        }
    }

    pub(super) fn open_data_file(self: &Arc<Self>) -> Result<LockedFile, StorageError> {
        // An earlier process may have crashed between the rename and its sync.
        sync_dir(&self.path).map_err(|error| self.error(&error))?;

        LockedFile::open_path(
            &self.path.join(DATA_FILE),
            Access::Write,
            Some(self.clone()),
        )
    }

    /// Opens the file of the [reserve](super::reserve), and creates it if there is none.
    pub(super) fn open_reserve(&self) -> Result<Arc<dyn StorageBackend>, StorageError> {
        let path = self.path.join(RESERVE_FILE);
        let file = private_file()
            .write(true)
            .create(true)
            .truncate(false)
            .open(&path)
            .map_err(|error| io_error(path.display(), &error))?;

        Ok(Arc::new(FileBackend::new(file)))
    }

    /// Creates an empty file, which [`install`](Self::install) can later make the data file.
    pub(super) fn create_file(self: &Arc<Self>, name: &str) -> Result<LockedFile, StorageError> {
        // An earlier attempt may have created directories and failed to sync them.
        sync_ancestors(&self.path).map_err(|error| self.error(&error))?;

        LockedFile::open_path(&self.path.join(name), Access::Create, Some(self.clone()))
    }

    /// Makes a complete file the data file. An incomplete data file is therefore always damaged.
    pub(super) fn install(&self, name: &str) -> Result<(), StorageError> {
        fs::rename(self.path.join(name), self.path.join(DATA_FILE))
            .and_then(|()| sync_dir(&self.path))
            .map_err(|error| self.error(&error))
    }

    /// Gives the file `name` the permissions and the owner of the data file.
    pub(super) fn copy_permissions(&self, name: &str) -> Result<(), StorageError> {
        let path = self.path.join(name);
        let present =
            fs::metadata(self.path.join(DATA_FILE)).map_err(|error| self.error(&error))?;

        // If an administrator compacts a service's file, the service must still own it. Other users
        // may not change the owner, so a failure is ignored.
        #[cfg(unix)]
        {
            use std::os::unix::fs::{MetadataExt, chown};
            _ = chown(&path, Some(present.uid()), Some(present.gid()));
        }

        fs::set_permissions(path, present.permissions()).map_err(|error| self.error(&error))
    }

    fn error(&self, error: &io::Error) -> StorageError {
        io_error(self.path.display(), error)
    }
}

impl Drop for LockedDirectory {
    fn drop(&mut self) {
        // Closing the file is not enough, because a child process shares the lock between its
        // `fork` and its `exec`.
        _ = self.lock_file.unlock();
    }
}

fn locked_error(path: &Path) -> StorageError {
    let details = format!("{} is locked", path.display());

    StorageError::new(StorageErrorKind::Locked, details)
}

/// Returns options with which a new file is only for its owner, because records can be confidential.
fn private_file() -> OpenOptions {
    #[cfg_attr(not(unix), allow(unused_mut, reason = "only Unix has modes"))]
    let mut options = File::options();

    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    options
}

/// Creates a directory and its missing ancestors, which are only for their owner.
fn create_dir(dir: &Path) -> io::Result<()> {
    if dir.exists() && !dir.is_dir() {
        return Err(io::ErrorKind::NotADirectory.into());
    }

    let mut builder = DirBuilder::new();
    #[cfg(unix)]
    std::os::unix::fs::DirBuilderExt::mode(&mut builder, 0o700);

    builder.recursive(true).create(dir)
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
