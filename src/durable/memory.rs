//! A [`Store`] in memory, for the loom models and for Miri.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use serde::de::DeserializeOwned;

use super::config::StorageConfig;
use super::format::{GroupField, Key, PartitionRow, TopicField, TopicRow, parse};
use super::store::{Change, Row, Store, Visitor};
use crate::error::StorageError;
use crate::stats::StorageStats;
use crate::sync::preemption_point;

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
        let key = self.log_id(topic).map(|log_id| Key::partition(log_id, 0));
        let row = key.and_then(|key| self.get::<PartitionRow>(&key));

        row.map_or(0, |row| row.end)
    }

    /// Returns the stored offset of a group in a topic's first partition.
    pub fn offset(&self, topic: &str, group: &str) -> u64 {
        let key = Key::group(self.log_id(topic).unwrap(), group);

        self.get(&key.field(GroupField::Offset).number(0_u32))
            .unwrap()
    }

    fn get<R: DeserializeOwned>(&self, key: &Key) -> Option<R> {
        Some(parse(self.0.lock().unwrap().get(&key.0)?).unwrap())
    }

    // A scan would be a point at which loom switches threads.
    fn log_id(&self, topic: &str) -> Option<u64> {
        let keys = Vec::from_iter(self.0.lock().unwrap().keys().cloned());

        keys.iter().find_map(|key| {
            let key = Key::of_topic(Key::log_id_in(key)?, TopicField::Row);
            let row = self.get::<Option<TopicRow>>(&key)??;
            (row.name == topic).then_some(row.log_id)
        })
    }
}

impl Store for MemoryStore {
    fn scan(&self, keys: Range<Vec<u8>>, visit: &mut Visitor<'_>) -> Result<(), StorageError> {
        preemption_point();

        let rows = self.0.lock().unwrap();
        for (key, value) in rows.range(keys) {
            let row = Row {
                key,
                value: Ok(value),
                len: value.len(),
            };
            if visit(row)?.is_break() {
                break;
            }
        }
        Ok(())
    }

    fn commit(&self, changes: &[Change]) -> Result<(), StorageError> {
        preemption_point();

        let mut rows = self.0.lock().unwrap();
        for change in changes {
            match change {
                Change::Put(key, value) => drop(rows.insert(key.clone(), value.clone())),
                Change::Remove(keys) => rows.retain(|key, _| !keys.contains(key)),
            }
        }
        Ok(())
    }

    fn stats(&self) -> StorageStats {
        StorageStats::default()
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
