use std::collections::BTreeMap;
use std::ops::ControlFlow;

use super::*;
use crate::testing::SimulatedDisk;

type Rows = BTreeMap<Vec<u8>, Vec<u8>>;

const CACHE_BYTES: usize = 1 << 20;

fn read_all(store: &RedbStore) -> Result<Rows, StorageError> {
    let mut rows = Rows::new();
    store.scan(&[][..]..&[0xff][..], &mut |key, value| {
        assert!(rows.last_key_value().is_none_or(|(last, _)| **last < *key));
        rows.insert(key.to_vec(), value.to_vec());
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}

fn key(index: u64) -> Vec<u8> {
    [&[1; 17][..], &index.to_be_bytes()].concat()
}

fn put(index: u64, len: usize) -> Change {
    Change::Put(key(index), vec![index as u8; len])
}

fn kind<T>(result: Result<T, StorageError>) -> Option<StorageErrorKind> {
    result.err().map(|error| error.kind())
}

#[test]
fn reopen_returns_committed_rows() {
    let root = tempfile::tempdir().unwrap();
    let dir = root.path().join("a/b");
    let store = RedbStore::open(&dir, CACHE_BYTES).unwrap();
    store.commit(vec![put(1, 5), put(2, 5), Change::Remove(key(0)..key(2)), put(0, 0)]).unwrap();
    assert_eq!(kind(RedbStore::open(&dir, CACHE_BYTES)), Some(StorageErrorKind::Locked));
    store.close().unwrap();
    assert_eq!(kind(read_all(&store)), Some(StorageErrorKind::Closed));

    let rows = read_all(&RedbStore::open(&dir, CACHE_BYTES).unwrap()).unwrap();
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
                store.commit(vec![put(2 * index, 20_000), put(2 * index + 1, 40)])?;
                confirmed += 2;
            }
            store.close()
        });
        // The power also fails during the first recovery.
        let disk = disk.restart();
        disk.cut_power_after(operations % 11);
        drop(disk.open(CACHE_BYTES));
        let rows = disk.restart().open(CACHE_BYTES).and_then(|store| read_all(&store));
        if !rows.is_ok_and(|rows| [confirmed, confirmed + 2].contains(&rows.len())) {
            return false;
        }
        match kind(result) {
            Some(kind) => assert_eq!(kind, StorageErrorKind::Io),
            None => break,
        }
    }
    true
}

#[test]
fn power_failure_keeps_confirmed_commits() {
    assert!(survives_power_failures(|_| {}));
    assert!(!survives_power_failures(SimulatedDisk::ignore_syncs));
}

#[test]
fn full_disk_is_reported_by_every_later_commit() {
    let disk = SimulatedDisk::new(0);
    let store = disk.open(CACHE_BYTES).unwrap();
    assert_eq!(kind(disk.open(CACHE_BYTES)), Some(StorageErrorKind::Locked));
    store.commit(vec![put(0, 10)]).unwrap();
    disk.fail_with(io::ErrorKind::StorageFull);
    for index in 1..3 {
        assert_eq!(kind(store.commit(vec![put(index, 10)])), Some(StorageErrorKind::DiskFull));
    }
    assert_eq!(kind(store.close()), Some(StorageErrorKind::DiskFull));
    assert_eq!(kind(disk.open(CACHE_BYTES)), Some(StorageErrorKind::DiskFull));
    assert_eq!(read_all(&disk.restart().open(CACHE_BYTES).unwrap()).unwrap().len(), 1);
}
