//! Tests of the store against power failures, failing disks and damaged files.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{fs, io, thread};

use redb::backends::InMemoryBackend;
use redb::{
    BackendError, Database, ReadableDatabase, ReadableTable, ReadableTableMetadata, StorageBackend,
};

use super::directory::{Access, DATA_FILE, NEW_FILE};
use super::file::BLOCK_LEN;
use super::redb_store::{CHUNK_PAGE_LEN, FORMAT_VERSION, ROWS, RedbStore, VERSION};
use super::unsynced::FileHeader;
use crate::durable::store::{Change, Store};
use crate::error::{StorageError, StorageErrorKind};
use crate::testing::SimulatedDisk;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

const CACHE_BYTES: usize = 1 << 20;

/// The size of redb's file header.
const HEADER_LEN: usize = 320;

fn read_all(store: &RedbStore) -> Result<Rows, StorageError> {
    let mut rows = Rows::new();
    store.scan(vec![0]..vec![0xff], &mut |row| {
        let key = row.key;
        assert!(rows.last_key_value().is_none_or(|(last, _)| **last < *key));
        rows.insert(key.to_vec(), row.value?.to_vec());
        Ok(ControlFlow::Continue(()))
    })?;
    Ok(rows)
}

fn key(index: u64) -> Vec<u8> {
    [&[1; 17][..], &index.to_be_bytes()].concat()
}

fn put(index: u64, len: usize) -> Change {
    Change::Put(key(index), vec![index as u8; len])
}

fn error_kind<T>(result: Result<T, StorageError>) -> Option<StorageErrorKind> {
    result.err().map(|error| error.kind())
}

#[test]
fn reopen_returns_committed_rows() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("a/b");
    let store = RedbStore::open(&dir, Access::Create, CACHE_BYTES).unwrap();
    store
        .commit(&[
            put(1, 5),
            put(2, 5),
            Change::Remove(key(0)..key(2)),
            put(0, 0),
        ])
        .unwrap();

    assert_eq!(
        error_kind(RedbStore::open(&dir, Access::Create, CACHE_BYTES)),
        Some(StorageErrorKind::Locked)
    );

    store.close(None).unwrap();
    assert_eq!(error_kind(read_all(&store)), Some(StorageErrorKind::Closed));

    let rows = read_all(&RedbStore::open(&dir, Access::Create, CACHE_BYTES).unwrap()).unwrap();
    assert_eq!(rows, Rows::from([(key(0), vec![]), (key(2), vec![2; 5])]));
}

/// Cuts the power at every operation of a run that creates, fills and closes a store. Returns
/// whether every confirmed commit survived.
fn survives_power_failures(prepare: fn(&SimulatedDisk)) -> bool {
    for operations in 0.. {
        let disk = SimulatedDisk::new(operations);
        disk.cut_power_after(operations);

        let mut confirmed = 0;
        let result = disk.open(CACHE_BYTES).and_then(|store| {
            prepare(&disk);
            for index in 0..6 {
                store.commit(&[put(2 * index, 20_000), put(2 * index + 1, 40)])?;
                confirmed += 2;
            }
            store.close(None)
        });

        // The power also fails during the first recovery.
        let disk = disk.restart();
        disk.cut_power_after(operations % 11);
        drop(disk.open(CACHE_BYTES));

        let rows = disk
            .restart()
            .open(CACHE_BYTES)
            .and_then(|store| read_all(&store));

        // The commit that the failure has interrupted is either complete or absent.
        if !rows.is_ok_and(|rows| [confirmed, confirmed + 2].contains(&rows.len())) {
            return false;
        }

        match error_kind(result) {
            Some(kind) => assert_eq!(kind, StorageErrorKind::Io),
            None => break,
        }
    }

    true
}

#[test]
fn power_failure_keeps_confirmed_commits() {
    assert!(survives_power_failures(|_| {}));

    // This shows that the check can fail.
    assert!(!survives_power_failures(SimulatedDisk::ignore_syncs));
}

#[test]
fn power_failure_while_the_file_grows_is_not_reported_as_truncation() {
    for seed in 0..50 {
        let disk = SimulatedDisk::new(seed);
        let store = disk.open(CACHE_BYTES).unwrap();

        disk.pause_syncs();
        thread::scope(|scope| {
            scope.spawn(|| store.commit(&[put(0, 100_000)]));
            disk.wait_for_paused_sync();
            disk.cut_power();
        });

        assert_eq!(
            error_kind(disk.restart().open(CACHE_BYTES)),
            None,
            "seed {seed}"
        );
    }
}

#[test]
fn reopening_after_a_failed_sync_stores_a_transaction_of_scattered_pages() {
    const ROWS: u64 = 1200;

    let disk = SimulatedDisk::new(0);
    let store = disk.open(CACHE_BYTES).unwrap();
    let remove = |index| Change::Remove(key(index)..key(index + 1));
    store
        .commit(&(0..ROWS).map(|index| put(index, 3000)).collect::<Vec<_>>())
        .unwrap();
    store
        .commit(&(0..ROWS).step_by(2).map(remove).collect::<Vec<_>>())
        .unwrap();
    store.commit(&[put(ROWS, 10)]).unwrap();

    // These rows fill more gaps than a header can list.
    disk.fail_sync_after(0);
    store
        .commit(
            &(0..ROWS)
                .step_by(3)
                .map(|index| put(index, 2900))
                .collect::<Vec<_>>(),
        )
        .unwrap_err();
    drop(store);

    let store = disk.open(CACHE_BYTES).unwrap();
    let rows = read_all(&store).unwrap();
    assert_eq!(rows[&key(0)].len(), 2900);
    store.close(None).unwrap();

    assert!(read_all(&disk.restart().open(CACHE_BYTES).unwrap()).unwrap() == rows);
}

#[test]
fn open_rewrites_only_the_last_transaction_unless_its_list_is_damaged() {
    let file = MemoryFile::default();
    let store = file.open().unwrap();
    store
        .commit(&(0..20).map(|index| put(index, 60_000)).collect::<Vec<_>>())
        .unwrap();
    store.commit(&[put(20, 10)]).unwrap();

    let rewritten_bytes = |block: &[u8]| -> u64 {
        FileHeader::parse(block)
            .unsynced
            .iter()
            .map(|range| range.end - range.start)
            .sum()
    };

    let mut block = file.bytes()[..BLOCK_LEN].to_vec();
    assert!((2 * BLOCK_LEN as u64..100_000).contains(&rewritten_bytes(&block)));

    block[HEADER_LEN..].fill(0);
    assert_eq!(rewritten_bytes(&block), u64::MAX);

    store.close(None).unwrap();
    assert_eq!(rewritten_bytes(&file.bytes()[..BLOCK_LEN]), 0);
}

#[test]
fn full_disk_is_reported_by_every_later_commit() {
    let disk = SimulatedDisk::new(0);
    let store = disk.open(CACHE_BYTES).unwrap();
    assert_eq!(
        error_kind(disk.open(CACHE_BYTES)),
        Some(StorageErrorKind::Locked)
    );
    store.commit(&[put(0, 10)]).unwrap();

    disk.fail_with(io::ErrorKind::StorageFull);
    for index in 1..3 {
        assert_eq!(
            error_kind(store.commit(&[put(index, 10)])),
            Some(StorageErrorKind::DiskFull)
        );
    }

    assert_eq!(
        error_kind(store.close(None)),
        Some(StorageErrorKind::DiskFull)
    );
    assert_eq!(
        error_kind(disk.open(CACHE_BYTES)),
        Some(StorageErrorKind::DiskFull)
    );

    let store = disk.restart().open(CACHE_BYTES).unwrap();
    assert_eq!(read_all(&store).unwrap().len(), 1);
}

#[test]
fn scan_does_not_wait_for_a_commit_that_grows_the_file() {
    let disk = SimulatedDisk::new(0);
    let store = disk.open(CACHE_BYTES).unwrap();
    store.commit(&[put(0, 10)]).unwrap();

    disk.pause_syncs();
    thread::scope(|scope| {
        let commit = scope.spawn(|| store.commit(&[put(1, 1 << 20)]));
        disk.wait_for_paused_sync();

        let (sender, receiver) = mpsc::channel();
        let store = &store;
        scope.spawn(move || sender.send(read_all(store).unwrap().len()));

        // The timeout only turns a deadlock into a failure.
        let rows = receiver.recv_timeout(Duration::from_secs(30));
        disk.resume_syncs();
        assert_eq!(rows, Ok(1));
        commit.join().unwrap().unwrap();
    });
}

#[test]
fn commit_syncs_once() {
    let disk = SimulatedDisk::new(0);
    let store = disk.open(CACHE_BYTES).unwrap();

    // This leaves free pages, so that the file does not have to grow.
    store.commit(&[put(0, 100_000)]).unwrap();

    let before = disk.syncs();
    store.commit(&[put(1, 10)]).unwrap();
    assert_eq!(disk.syncs() - before, 1);
}

#[test]
fn open_discards_an_interrupted_creation() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join(NEW_FILE), [1; 5000]).unwrap();
    assert_eq!(
        read_all(&RedbStore::open(dir.path(), Access::Create, CACHE_BYTES).unwrap()),
        Ok(Rows::new())
    );
}

#[test]
fn open_rejects_other_formats_without_modifying_them() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(DATA_FILE);
    let assert_rejected = |expected| {
        let before = fs::read(&path).unwrap();
        let error = RedbStore::open(dir.path(), Access::Create, CACHE_BYTES)
            .err()
            .unwrap();
        assert_eq!(error.kind(), expected, "{error}");
        assert!(error.to_string().contains(DATA_FILE), "{error}");
        assert!(fs::read(&path).unwrap() == before);
    };

    // A redb file of another program.
    drop(Database::create(&path).unwrap());
    assert_rejected(StorageErrorKind::UnknownVersion);

    // A later version of our format.
    let database = Database::create(&path).unwrap();
    let transaction = database.begin_write().unwrap();
    transaction
        .open_table(VERSION)
        .unwrap()
        .insert((), FORMAT_VERSION + 1)
        .unwrap();
    transaction.commit().unwrap();
    drop(database);
    assert_rejected(StorageErrorKind::UnknownVersion);

    // Other versions of redb's format.
    fs::remove_file(&path).unwrap();
    drop(RedbStore::open(dir.path(), Access::Create, CACHE_BYTES).unwrap());
    let mut bytes = fs::read(&path).unwrap();
    for redb_version in [2, 4] {
        // Each of redb's two commit slots starts with the version.
        bytes[64] = redb_version;
        bytes[192] = redb_version;
        fs::write(&path, &bytes).unwrap();
        assert_rejected(StorageErrorKind::UnknownVersion);
    }

    // Files that are not redb's.
    fs::write(&path, [1; 2 * BLOCK_LEN]).unwrap();
    assert_rejected(StorageErrorKind::Corrupt);
    fs::write(&path, []).unwrap();
    assert_rejected(StorageErrorKind::Truncated);
}

/// A file in memory that a test can damage. Clones share the contents.
#[derive(Clone, Debug, Default)]
struct MemoryFile {
    contents: Arc<InMemoryBackend>,
    /// How many of the next reads fail.
    failing_reads: Arc<AtomicUsize>,
}

impl MemoryFile {
    fn new(bytes: &[u8]) -> Self {
        let file = Self::default();
        file.replace(bytes);
        file
    }

    fn replace(&self, bytes: &[u8]) {
        self.set_len(bytes.len() as u64).unwrap();
        self.write(0, bytes).unwrap();
    }

    fn bytes(&self) -> Vec<u8> {
        let mut bytes = vec![0; self.len().unwrap() as usize];
        self.read(0, &mut bytes).unwrap();
        bytes
    }

    /// Opens a store without a cache, so that every read reaches the file.
    fn open(&self) -> Result<RedbStore, StorageError> {
        RedbStore::with_backend(self.clone(), None, 0)
    }
}

impl StorageBackend for MemoryFile {
    fn len(&self) -> Result<u64, BackendError> {
        self.contents.len()
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let count_down = |reads: usize| reads.checked_sub(1);
        if self
            .failing_reads
            .try_update(SeqCst, SeqCst, count_down)
            .is_ok()
        {
            return Err(io::Error::other("the read fails").into());
        }

        self.contents
            .read(offset, out)
            .map_err(|_| io::Error::from(io::ErrorKind::UnexpectedEof).into())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.contents.set_len(len)
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        // A write after the end extends a real file.
        self.set_len(self.len()?.max(offset + data.len() as u64))?;
        self.contents.write(offset, data)
    }
}

/// A store with small and large rows, as a clean close and a crash leave it.
struct Sample {
    closed: Vec<u8>,
    crashed: Vec<u8>,
    rows: Rows,
    rows_before_last_commit: Rows,
}

impl Sample {
    fn new() -> Self {
        let file = MemoryFile::default();
        let store = file.open().unwrap();
        let mut rows_before_last_commit = Rows::new();

        for commit in 0..4 {
            rows_before_last_commit = read_all(&store).unwrap();
            let mut changes = Vec::from_iter((1..30).map(|row| put(30 * commit + row, 200)));
            changes.extend([
                put(30 * commit, 7000),
                Change::Remove(key(0)..key(5 * commit)),
            ]);
            store.commit(&changes).unwrap();
        }

        let rows = read_all(&store).unwrap();
        let crashed = file.bytes();
        store.close(None).unwrap();

        Self {
            closed: file.bytes(),
            crashed,
            rows,
            rows_before_last_commit,
        }
    }
}

/// Truncates the file or changes a few bytes, and returns the errors that may report it.
fn damage(bytes: &mut Vec<u8>, rng: &mut fastrand::Rng) -> &'static [StorageErrorKind] {
    use StorageErrorKind::{Corrupt, Truncated, UnknownVersion};

    if rng.u8(..5) == 0 {
        let len = rng.usize(1..bytes.len());
        let whole_blocks = (len - len % BLOCK_LEN).max(1);
        bytes.truncate(if rng.bool() { len } else { whole_blocks });
        return &[Truncated];
    }

    for _ in 0..rng.u8(1..4) {
        // Most of the structure is in the file header and at the start of each page.
        let block = if rng.u8(..8) == 0 {
            0
        } else {
            rng.usize(..bytes.len() / BLOCK_LEN)
        };
        let range = [16, HEADER_LEN, BLOCK_LEN][rng.usize(..3)];
        let mask = if rng.bool() {
            1 << rng.u8(..8)
        } else {
            rng.u8(1..)
        };
        bytes[block * BLOCK_LEN + rng.usize(..range)] ^= mask;
    }

    // The file header has a length and a version that no checksum protects.
    &[Corrupt, Truncated, UnknownVersion]
}

/// Runs `case` with `RINGLOG_CORRUPTIONS` seeds. Each call returns the result of reading a damaged
/// file, and the errors that are allowed.
fn check_corruptions(
    allowed_rows: &[&Rows],
    case: impl Fn(&mut fastrand::Rng) -> (Result<Rows, StorageError>, &'static [StorageErrorKind]),
) {
    let seeds = std::env::var("RINGLOG_CORRUPTIONS").map_or(200, |seeds| seeds.parse().unwrap());
    let mut errors = 0;

    for seed in 0..seeds {
        match case(&mut fastrand::Rng::with_seed(seed)) {
            (Ok(rows), _) => assert!(allowed_rows.contains(&&rows), "seed {seed}: wrong rows"),
            (Err(error), kinds) => {
                // A caught panic would abort a program that is built with `panic = "abort"`.
                let panicked = error.to_string().contains("panicked");
                assert!(
                    kinds.contains(&error.kind()) && !panicked,
                    "seed {seed}: {error}"
                );
                errors += 1;
            }
        }
    }

    assert!(
        errors > seeds / 10,
        "only {errors} corruptions had an effect"
    );
}

fn check_corruptions_before_open(original: &[u8], allowed_rows: &[&Rows]) {
    check_corruptions(allowed_rows, |rng| {
        let mut bytes = original.to_vec();
        let kinds = damage(&mut bytes, rng);

        let file = MemoryFile::new(&bytes);
        let store = file.open();
        assert!(
            store.is_ok() || file.bytes() == bytes,
            "a failed open modified the file"
        );

        (store.map(|store| read_all(&store).unwrap()), kinds)
    });
}

#[test]
fn corruption_after_close_loses_no_rows_silently() {
    let sample = Sample::new();
    check_corruptions_before_open(&sample.closed, &[&sample.rows]);
}

#[test]
fn corruption_after_crash_rolls_back_at_most_one_commit() {
    let sample = Sample::new();
    let allowed_rows = [&sample.rows, &sample.rows_before_last_commit];
    check_corruptions_before_open(&sample.crashed, &allowed_rows);
}

#[test]
fn error_of_a_damaged_file_describes_the_damage() {
    let closed = Sample::new().closed;
    let error_of = |bytes: &[u8]| MemoryFile::new(bytes).open().err().unwrap().to_string();

    // This changes both of redb's commit slots, and its own message would be about those.
    let mut changed = closed.clone();
    changed[100] ^= 1;
    changed[228] ^= 1;
    let error = error_of(&changed);
    assert!(error.contains("a checksum does not match"), "{error}");

    let error = error_of(&closed[..closed.len() - BLOCK_LEN]);
    assert!(error.contains("File truncated"), "{error}");
}

/// Returns an open store with two commits, and its file with the second one damaged.
fn with_damaged_last_commit() -> (RedbStore, MemoryFile) {
    // Without a cache, redb overwrites the pages of a commit as soon as the next one is on disk.
    let file = MemoryFile::default();
    let store = RedbStore::with_backend(file.clone(), None, CACHE_BYTES).unwrap();

    // These do not fit in the cache.
    let rows = Vec::from_iter((10..50).map(|index| put(index, 60_000)));
    store.commit(&rows).unwrap();
    store.commit(&[put(2, 7000)]).unwrap();

    let mut bytes = file.bytes();
    let start = bytes.windows(7000).position(|row| row == [2; 7000]);
    bytes[start.unwrap() + 5000] ^= 1;
    file.replace(&bytes);

    (store, file)
}

#[test]
fn rollback_after_a_crash_is_reported_once() {
    let (_crashed, file) = with_damaged_last_commit();

    let file = MemoryFile::new(&file.bytes());
    let store = file.open().unwrap();
    assert!(store.stats().rolled_back);
    assert_eq!(read_all(&store).unwrap().len(), 40);

    let store = MemoryFile::new(&file.bytes()).open().unwrap();
    assert!(!store.stats().rolled_back);
}

#[test]
fn opening_again_after_a_failed_read_does_not_discard_a_commit() {
    let (store, file) = with_damaged_last_commit();
    file.failing_reads.store(3, SeqCst);

    // The scan has begun, so it is not repeated.
    assert_eq!(error_kind(read_all(&store)), Some(StorageErrorKind::Io));

    let error = read_all(&store).unwrap_err().to_string();
    assert!(error.contains("the last transaction is damaged"), "{error}");
}

#[test]
fn corruption_while_open_loses_no_rows_silently() {
    let sample = Sample::new();
    check_corruptions(&[&sample.rows], |rng| {
        let file = MemoryFile::new(&sample.closed);
        let store = file.open().unwrap();

        let mut bytes = file.bytes();
        let mut kinds = damage(&mut bytes, rng);
        file.replace(&bytes);

        let mut result = Ok(());
        if rng.bool() {
            // A commit copies pages, and must not give damaged ones a valid checksum.
            let (key, value) = sample
                .rows
                .iter()
                .nth(rng.usize(..sample.rows.len()))
                .unwrap();
            result = store.commit(&[Change::Put(key.clone(), value.clone())]);

            // Its writes can extend a truncated file, whose missing pages then read as zeros.
            kinds = &[StorageErrorKind::Corrupt, StorageErrorKind::Truncated];
        }

        (result.and_then(|()| read_all(&store)), kinds)
    });
}

#[test]
fn chunk_fills_one_page() {
    let store = MemoryFile::default().open().unwrap();
    let chunk_len = store.chunk_len(key(0).len());
    let unused_bytes = |len| {
        store
            .commit(&[Change::Remove(key(0)..key(1)), put(0, len)])
            .unwrap();
        store.with_redb(|database| {
            let stats = database.begin_read()?.open_table(ROWS)?.stats()?;
            Ok(stats.fragmented_bytes() as usize)
        })
    };

    // The store's own row has a leaf, and the two leaves have a branch.
    assert!(unused_bytes(chunk_len) < 2 * BLOCK_LEN);
    assert!(unused_bytes(chunk_len + 1) >= CHUNK_PAGE_LEN);
}

#[test]
fn retention_by_footprint_keeps_the_file_within_twice_the_limit() {
    // Alternating sizes waste the most space.
    for lens in [[300, 300], [3000, 1100], [4100, 40], [33_000, 33_000]] {
        let file = MemoryFile::default();
        let store = RedbStore::with_backend(file.clone(), None, CACHE_BYTES).unwrap();
        let len_of = |index: u64| lens[index as usize % 2];
        let footprint = |index| store.footprint(key(index).len(), len_of(index));

        // The store has the rows `start..end`. The other numbers are sums of footprints.
        let mut start = 0;
        let mut end = 0;
        let mut retained = 0;
        let mut written = 0;
        let mut limit = None;

        while limit.is_none_or(|limit| written < 3 * limit) {
            // This row follows the others, as those of another partition do.
            let mut changes = vec![put(u64::MAX, 8)];
            let before = written;
            while written - before < 32 * 1024 {
                changes.push(put(end, len_of(end)));
                retained += footprint(end);
                written += footprint(end);
                end += 1;
            }

            while limit.is_some_and(|limit| retained > limit) {
                retained -= footprint(start);
                start += 1;
            }
            changes.push(Change::Remove(key(0)..key(start)));
            store.commit(&changes).unwrap();

            // The worst limit is just below a length that the file takes as it grows.
            let len = file.len().unwrap();
            if limit.is_none() && len > 1 << 20 {
                limit = Some(len - BLOCK_LEN as u64);
            }

            assert!(
                limit.is_none_or(|limit| len <= 2 * limit),
                "{lens:?}: {len} for {limit:?}"
            );
        }
    }
}

#[test]
fn first_commit_raises_an_older_version_and_reading_does_not() {
    let dir = tempfile::tempdir().unwrap();
    let open = |access| RedbStore::open(dir.path(), access, CACHE_BYTES).unwrap();
    let version = || {
        open(Access::Read).with_redb(|database| {
            let table = database.begin_read()?.open_table(VERSION)?;
            Ok(table.get(())?.unwrap().value())
        })
    };

    let store = open(Access::Create);
    store.with_redb(|database| {
        let transaction = database.begin_write()?;
        transaction.open_table(VERSION)?.insert((), 5)?;
        Ok(transaction.commit()?)
    });
    store.close(None).unwrap();
    assert_eq!([version(), version()], [5, 5]);

    let store = open(Access::Write);
    store.commit(&[]).unwrap();
    store.close(None).unwrap();
    assert_eq!(version(), FORMAT_VERSION);
}
