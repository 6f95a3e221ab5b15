//! A [`Store`] in memory, for the loom models and for Miri.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use super::config::StorageConfig;
use super::format::{GroupField, Key, PartitionRow, parse};
use super::store::{Change, Store, Visitor};
use crate::sync::preemption_point;
use crate::types::storage::StorageError;

/// A store whose contents a loom model can inspect. Its lock is the standard library's, so it adds
/// no synchronization to a model.
#[derive(Clone, Debug, Default)]
pub struct MemoryStore(Arc<Mutex<BTreeMap<Vec<u8>, Vec<u8>>>>);

impl MemoryStore {
    /// Returns the settings of a broker that uses this store.
    pub fn config(&self) -> StorageConfig {
        let store = self.clone();
        StorageConfig::with_store(move |_| Ok(Arc::new(store.clone())))
    }

    /// Returns the end of the stored records of a topic's first partition.
    pub fn end(&self, topic: &str) -> u64 {
        let rows = self.0.lock().unwrap();
        let row = rows.get(&Key::partition(topic, 0).0);
        row.map_or(0, |row| parse::<PartitionRow>(row).unwrap().end)
    }

    /// Returns the stored offset of a group in a topic's first partition.
    pub fn offset(&self, topic: &str, group: &str) -> u64 {
        let key = Key::group(topic, group)
            .field(GroupField::Offset)
            .number(0_u32);
        parse(&self.0.lock().unwrap()[&key.0]).unwrap()
    }
}

impl Store for MemoryStore {
    fn scan(&self, keys: Range<&[u8]>, visit: &mut Visitor<'_>) -> Result<(), StorageError> {
        preemption_point();

        let rows = self.0.lock().unwrap();
        for (key, value) in rows.range(keys.start.to_vec()..keys.end.to_vec()) {
            if visit(key, value).is_break() {
                break;
            }
        }
        Ok(())
    }

    fn commit(&self, changes: Vec<Change>) -> Result<(), StorageError> {
        preemption_point();

        let mut rows = self.0.lock().unwrap();
        for change in changes {
            match change {
                Change::Put(key, value) => drop(rows.insert(key, value)),
                Change::Remove(keys) => rows.retain(|key, _| !keys.contains(key)),
            }
        }
        Ok(())
    }

    /// Each record gets a chunk of its own.
    fn chunk_len(&self, _: usize) -> usize {
        0
    }

    fn footprint(&self, key_len: usize, value_len: usize) -> u64 {
        (key_len + value_len) as u64
    }

    fn close(&self, _: Option<&StorageError>) -> Result<(), StorageError> {
        Ok(())
    }
}
