//! Opening a redb database, and scanning and changing its rows.

use std::cell::Cell;
use std::ops::{ControlFlow, Range};
use std::path::Path;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::directory::{Access, LockedDirectory, LockedFile, NEW_FILE, has_data_file};
use super::file::{BLOCK_LEN, DataFile, FileStats};
use super::frame::{self, Frame};
use super::history::{self, History};
use super::reserve::Reserve;
use crate::durable::store::{Change, Row, Store, Visitor};
use crate::error::{StorageError, StorageErrorKind};
use crate::stats::StorageStats;
use crate::sync::Mutex;

/// The version of the format, which includes the contents of the rows.
pub(super) const FORMAT_VERSION: u32 = 6;
/// The oldest version whose rows are all valid in the current one.
const OLDEST_VERSION: u32 = 5;
pub(super) const VERSION: TableDefinition<'_, (), u32> = TableDefinition::new("ringlog.version");
pub(super) const ROWS: TableDefinition<'_, &[u8], &[u8]> = TableDefinition::new("ringlog.rows");

const LEAF_HEADER_LEN: usize = 4;
pub(super) const CHUNK_PAGE_LEN: usize = 64 * 1024;

pub(crate) struct RedbStore {
    access: Access,
    cache_bytes: usize,
    stats: Arc<FileStats>,
    /// Whether the first opening has discarded a transaction.
    rolled_back: bool,
    /// Present if the store is that of a directory that may be changed.
    reserve: Option<Reserve>,
    /// Scans and commits share this lock. Opening the database again and closing it do not.
    state: RwLock<State>,
}

/// The fields are in the order in which they must be dropped.
struct State {
    /// The database, or the reason why it is closed.
    database: Result<OpenDatabase, StorageError>,
    /// Present until the store is closed, or can no longer be opened again.
    file: Option<LockedFile>,
    /// The last transaction that was committed before the database had to be opened again.
    committed: u64,
}

struct OpenDatabase {
    database: Database,
    file: Arc<DataFile>,
    /// Only a commit takes this lock, and redb runs one at a time.
    history: Mutex<History>,
    /// The version that the file has. It is locked after the history.
    version: Mutex<u32>,
}

impl RedbStore {
    pub(crate) fn open(
        directory: &Path,
        access: Access,
        cache_bytes: usize,
    ) -> Result<Self, StorageError> {
        let file = if access == Access::Create {
            let directory = LockedDirectory::acquire(directory)?;
            if !has_data_file(&directory.path)? {
                initialize(&directory.create_file(NEW_FILE)?)?;
                directory.install(NEW_FILE)?;
            }
            directory.open_data_file()?
        } else {
            LockedFile::open(directory, access)?
        };

        // Recovery may need the space of the reserve, so that comes first.
        let reserve = match &file.directory {
            Some(directory) => Some(Reserve::new(directory.open_reserve()?)),
            None => None,
        };

        let mut store = Self::load(file, access, cache_bytes)?;
        store.reserve = reserve;
        Ok(store)
    }

    /// Opens the store in `backend`, and creates it if the backend is empty. The caller must
    /// discard the contents of the backend if creation is interrupted.
    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn with_backend(
        backend: impl redb::StorageBackend,
        reserve: Option<Arc<dyn redb::StorageBackend>>,
        cache_bytes: usize,
    ) -> Result<Self, StorageError> {
        let file = LockedFile {
            name: super::directory::DATA_FILE.to_owned(),
            backend: Arc::new(backend),
            directory: None,
        };
        if file.backend.len().is_ok_and(|len| len == 0) {
            initialize(&file)?;
        }

        let reserve = reserve.map(Reserve::new);
        let mut store = Self::load(file, Access::Write, cache_bytes)?;
        store.reserve = reserve;
        Ok(store)
    }

    /// Verifies and opens an initialized file. It changes nothing unless it accepts the file.
    pub(super) fn load(
        file: LockedFile,
        access: Access,
        cache_bytes: usize,
    ) -> Result<Self, StorageError> {
        let stats = Arc::default();
        let (database, rolled_back) = OpenDatabase::open(&file, access, cache_bytes, &stats, 0)?;

        Ok(Self {
            access,
            cache_bytes,
            stats,
            rolled_back,
            reserve: None,
            state: RwLock::new(State {
                database: Ok(database),
                file: Some(file),
                committed: 0,
            }),
        })
    }

    /// Runs `operation`. redb refuses every call after an error, so after a failed read this opens
    /// the database again. It then runs the operation once more, if `may_repeat` returns `true`.
    fn with_database<R>(
        &self,
        mut operation: impl FnMut(&OpenDatabase) -> Result<R, StorageError>,
        may_repeat: impl Fn() -> bool,
    ) -> Result<R, StorageError> {
        let state = self.read_state();
        let result = state.run(&mut operation);
        if result.is_ok() || !state.needs_reopening() {
            return result;
        }
        drop(state);

        self.reopen();
        if !may_repeat() {
            return result;
        }
        self.read_state().run(operation)
    }

    fn read_state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    #[cfg(test)]
    pub(super) fn with_redb<R>(&self, read: impl Fn(&Database) -> Result<R, redb::Error>) -> R {
        let run = |open: &OpenDatabase| open.file.run(|| read(&open.database));

        self.with_database(run, || false).unwrap()
    }

    fn reopen(&self) {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);
        if !state.needs_reopening() {
            return;
        }

        if let Ok(open) = &state.database {
            let last = open.history.lock().last;
            state.committed = last;
        }

        // The old database must be gone before the new one writes.
        state.database = Err(released());
        let file = state.file.as_ref().expect("the store is not closed");
        let opened = OpenDatabase::open(
            file,
            self.access,
            self.cache_bytes,
            &self.stats,
            state.committed,
        );

        // Each opening verifies the whole file, so try again later only if a read has failed.
        let is_permanent = matches!(&opened, Err(error) if error.kind() != StorageErrorKind::Io);
        if is_permanent {
            state.file = None;
        }
        state.database = opened.map(|(database, _)| database);
    }
}

impl State {
    fn run<R>(
        &self,
        operation: impl FnOnce(&OpenDatabase) -> Result<R, StorageError>,
    ) -> Result<R, StorageError> {
        match &self.database {
            Ok(open) => operation(open),
            Err(reason) => Err(reason.clone()),
        }
    }

    fn needs_reopening(&self) -> bool {
        match &self.database {
            Ok(open) => open.file.has_only_failed_reads(),
            Err(_) => self.file.is_some(),
        }
    }
}

impl OpenDatabase {
    /// Opens the database, and also returns whether recovery has discarded the last transaction.
    /// Fails if that is the transaction `committed`, on which the caller already relies.
    fn open(
        locked: &LockedFile,
        access: Access,
        cache_bytes: usize,
        stats: &Arc<FileStats>,
        committed: u64,
    ) -> Result<(Self, bool), StorageError> {
        let file = DataFile::new(locked.name.clone(), locked.backend.clone(), stats.clone());

        let len = file.len()?;
        if len < BLOCK_LEN as u64 {
            return Err(file.error(StorageErrorKind::Truncated, format!("it has {len} bytes")));
        }

        let header = file.read_header()?;
        if access != Access::Read {
            file.rewrite(&header.unsynced)?;
        }

        file.defer_writes();
        let database = file.run(|| {
            let mut builder = Database::builder();
            builder
                .set_cache_size(cache_bytes)
                .set_check_integrity_on_open(true);
            Ok(builder.create_with_backend(file.backend())?)
        })?;

        let open = Self {
            version: Mutex::new(Self::read_version(&database, &file)?),
            database,
            file,
            history: Mutex::default(),
        };

        let mut history = open.read_history()?;
        if history.last < committed {
            let details = "the last transaction is damaged";
            return Err(open.file.error(StorageErrorKind::Corrupt, details));
        }

        let rolled_back = header.transaction > history.last;
        if access == Access::Read {
            return Ok((open, rolled_back));
        }

        open.file.apply_deferred_writes()?;
        if header.was_left_open {
            history.abort_next();
        }
        *open.history.lock() = history;

        // If a crash interrupts the commit that stores this history, the next opening uses that
        // commit's number again. The commit must therefore have no other rows.
        if header.was_left_open {
            open.commit(&[])?;
        }
        Ok((open, rolled_back))
    }

    /// Fails unless this program can read the file's version.
    fn read_version(database: &Database, file: &DataFile) -> Result<u32, StorageError> {
        let version = file.run(|| {
            let transaction = database.begin_read()?;

            match transaction.open_table(VERSION) {
                Ok(table) => Ok(table.get(())?.map(|version| version.value())),
                Err(redb::TableError::Storage(error)) => Err(error.into()),
                // The table is missing, or has other types.
                Err(_) => Ok(None),
            }
        })?;

        let details = match version {
            Some(version @ OLDEST_VERSION..=FORMAT_VERSION) => return Ok(version),
            Some(version) => {
                format!("found version {version}, expected {OLDEST_VERSION} to {FORMAT_VERSION}")
            }
            None => "the database was not created by ringlog".to_owned(),
        };
        Err(file.error(StorageErrorKind::UnknownVersion, details))
    }

    fn read_history(&self) -> Result<History, StorageError> {
        let mut found = History::default();

        self.scan(history::KEY.to_vec()..vec![0], &mut |row| {
            let malformed = || {
                self.file
                    .error(StorageErrorKind::Corrupt, "a row is malformed")
            };
            found = History::decode(row.value?).ok_or_else(malformed)?;
            Ok(ControlFlow::Break(()))
        })?;
        Ok(found)
    }

    fn scan(&self, keys: Range<Vec<u8>>, visit: &mut Visitor<'_>) -> Result<(), StorageError> {
        self.file.run(|| {
            let table = self.database.begin_read()?.open_table(ROWS)?;

            for row in table.range(&*keys.start..&*keys.end)? {
                let (key, stored) = row?;

                match visit(self.verify_row(key.value(), stored.value())) {
                    Ok(flow) if flow.is_continue() => {}
                    result => return Ok(result.map(drop)),
                }
            }
            Ok(Ok(()))
        })?
    }

    fn verify_row<'a>(&self, key: &'a [u8], stored: &'a [u8]) -> Row<'a> {
        let value = match Frame::decode(stored) {
            Some(frame) if frame.key == key => Ok(frame.value),
            _ => Err(self
                .file
                .record_damage("the checksum of a row does not match")),
        };

        Row {
            key,
            value,
            len: stored.len().saturating_sub(frame::OVERHEAD + key.len()),
        }
    }

    fn commit(&self, changes: &[Change]) -> Result<(), StorageError> {
        let mut committed = self.history.lock();
        let mut version = self.version.lock();
        let mut history = committed.clone();
        history.last += 1;
        self.file.begin_transaction(history.last);

        self.file.run(|| {
            let transaction = self.database.begin_write()?;
            let mut table = transaction.open_table(ROWS)?;

            let own_row = Change::Put(history::KEY.to_vec(), history.encode());
            let mut bytes = Vec::new();

            for change in changes.iter().chain([&own_row]) {
                match change {
                    Change::Put(key, value) => {
                        let frame = Frame {
                            transaction: history.last,
                            key,
                            value,
                        };
                        frame.encode(&mut bytes);
                        table.insert(&**key, &*bytes)?;
                    }
                    Change::Remove(keys) => {
                        table.retain_in(&*keys.start..&*keys.end, |_, _| false)?;
                    }
                }
            }

            drop(table);

            // No row of the current version may be committed under an older one.
            if *version < FORMAT_VERSION {
                transaction
                    .open_table(VERSION)?
                    .insert((), FORMAT_VERSION)?;
            }
            Ok(transaction.commit()?)
        })?;

        *committed = history;
        *version = FORMAT_VERSION;
        Ok(())
    }
}

/// Returns the bytes that a row takes in a leaf, which has two offsets, the key and the frame.
fn row_len(key_len: usize, value_len: usize) -> usize {
    2 * size_of::<u32>() + key_len + frame::OVERHEAD + key_len + value_len
}

impl Store for RedbStore {
    fn scan(&self, keys: Range<Vec<u8>>, visit: &mut Visitor<'_>) -> Result<(), StorageError> {
        // The rows of one scan must come from one transaction, so it cannot be continued.
        let has_visited = Cell::new(false);
        let scan = |open: &OpenDatabase| {
            open.scan(keys.clone(), &mut |row| {
                has_visited.set(true);
                visit(row)
            })
        };

        self.with_database(scan, || !has_visited.get())
    }

    fn commit(&self, changes: &[Change]) -> Result<(), StorageError> {
        debug_assert!(self.access != Access::Read);

        // Applying the same changes twice has the same result.
        self.with_database(|open| open.commit(changes), || true)
    }

    fn chunk_len(&self, key_len: usize) -> usize {
        CHUNK_PAGE_LEN.saturating_sub(LEAF_HEADER_LEN + row_len(key_len, 0))
    }

    fn footprint(&self, key_len: usize, value_len: usize) -> u64 {
        let row_len = row_len(key_len, value_len);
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

    fn is_disk_full(&self) -> bool {
        self.reserve.as_ref().is_some_and(Reserve::is_released)
    }

    fn restore_reserve(&self) {
        if let Some(reserve) = &self.reserve {
            reserve.restore();
        }
    }

    fn stats(&self) -> StorageStats {
        StorageStats {
            rolled_back: self.rolled_back,
            ..self.stats.read()
        }
    }

    fn close(&self, cause: Option<&StorageError>) -> Result<(), StorageError> {
        let mut state = self.state.write().unwrap_or_else(PoisonError::into_inner);

        // The locks are released after the database has been closed.
        let Some(_file) = state.file.take() else {
            return Ok(());
        };

        let error = cause.cloned().unwrap_or_else(released);
        let open = std::mem::replace(&mut state.database, Err(error))?;
        let closed = open.file.run(|| Ok(open.database.close()?));

        // A reader's file refuses the writes with which redb marks it as closed.
        if self.access == Access::Read {
            Ok(())
        } else {
            closed
        }
    }
}

impl Drop for RedbStore {
    fn drop(&mut self) {
        // Every commit is already on disk, so an error loses nothing.
        _ = self.close(None);
    }
}

fn released() -> StorageError {
    let details = "the data file has been released; read before the close, or open it again";
    StorageError::new(StorageErrorKind::Closed, details)
}

/// Writes a database without rows to an empty file.
pub(super) fn initialize(locked: &LockedFile) -> Result<(), StorageError> {
    let file = DataFile::new(locked.name.clone(), locked.backend.clone(), Arc::default());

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
