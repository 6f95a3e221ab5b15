//! Storage for the committed offsets of groups.
//!
//! A group keeps its offsets in memory while it exists. An [`OffsetStore`] keeps them for longer,
//! so that a group that is created again can resume where its predecessor stopped.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;

use crate::sync::Mutex;

/// Identifies the offset of one group in one partition.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OffsetKey {
    /// The name of the group.
    pub group: String,
    /// The name of the topic.
    pub topic: String,
    /// The index of the partition.
    pub partition: u32,
}

impl OffsetKey {
    /// Creates a key from its fields.
    pub fn new(group: impl Into<String>, topic: impl Into<String>, partition: u32) -> Self {
        Self {
            group: group.into(),
            topic: topic.into(),
            partition,
        }
    }
}

/// A committed offset and the identity of the records that it refers to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct StoredOffset {
    /// The [epoch](crate::Topic::epoch) of the record before `offset`.
    ///
    /// If a topic in memory has another epoch, it was created again, and the group starts at its
    /// earliest record. If a durable topic has lost the last records of the epoch, the group resumes
    /// after those that it still has. If it does not know the epoch, creating the group or seeking
    /// fails with [`UnknownEpoch`](crate::error::StorageErrorKind::UnknownEpoch).
    pub epoch: u64,
    /// The offset of the next record that the group will read.
    pub offset: u64,
}

/// The error type of an [`OffsetStore`].
pub type StoreError = Box<dyn Error + Send + Sync>;

/// Loads and saves the committed offsets of groups.
///
/// The broker loads offsets when a group starts at or seeks to
/// [`StartAt::Committed`](crate::StartAt::Committed). It saves them in
/// [`Group::save_offsets`](crate::Group::save_offsets) and while it closes. Acknowledging a record
/// never calls the store, so an implementation may block on I/O.
pub trait OffsetStore: Send + Sync + 'static {
    /// Returns the entry for `key`, or `None` if there is none.
    ///
    /// # Errors
    ///
    /// Returns an error if the entry cannot be read or is corrupt.
    fn load(&self, key: &OffsetKey) -> Result<Option<StoredOffset>, StoreError>;

    /// Replaces the entry for `key`. After a seek, the new offset can be lower than the old one.
    ///
    /// # Errors
    ///
    /// Returns an error if the entry cannot be written.
    fn save(&self, key: &OffsetKey, offset: StoredOffset) -> Result<(), StoreError>;
}

/// An [`OffsetStore`] that keeps its entries in memory and never fails.
///
/// Clones share the same entries.
///
/// # Examples
///
/// ```
/// use ringlog::store::{MemoryOffsetStore, OffsetKey, OffsetStore, StoredOffset};
///
/// let store = MemoryOffsetStore::new();
/// let key = OffsetKey::new("billing", "orders", 0);
/// assert_eq!(store.offset(&key), 0);
///
/// store.save(&key, StoredOffset { epoch: 1, offset: 42 })?;
/// assert_eq!(store.offset(&key), 42);
/// # Ok::<(), ringlog::store::StoreError>(())
/// ```
#[derive(Clone, Debug, Default)]
pub struct MemoryOffsetStore {
    entries: Arc<Mutex<BTreeMap<OffsetKey, StoredOffset>>>,
}

impl MemoryOffsetStore {
    /// Creates an empty store.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the stored offset for `key`, or 0 if there is no entry.
    pub fn offset(&self, key: &OffsetKey) -> u64 {
        self.entries
            .lock()
            .get(key)
            .map_or(0, |stored| stored.offset)
    }

    /// Atomically stores `new` if the current [`offset`](Self::offset) equals `expected`.
    ///
    /// Returns `false` and changes nothing otherwise. Epochs are not compared.
    ///
    /// # Examples
    ///
    /// ```
    /// # use ringlog::store::{MemoryOffsetStore, OffsetKey, StoredOffset};
    /// let store = MemoryOffsetStore::new();
    /// let key = OffsetKey::new("billing", "orders", 0);
    ///
    /// assert!(store.advance(&key, 0, StoredOffset { epoch: 1, offset: 5 }));
    /// assert!(!store.advance(&key, 0, StoredOffset { epoch: 1, offset: 9 }));
    /// assert_eq!(store.offset(&key), 5);
    /// ```
    #[must_use = "the offset is not stored if the result is false"]
    pub fn advance(&self, key: &OffsetKey, expected: u64, new: StoredOffset) -> bool {
        let mut entries = self.entries.lock();
        let current = entries.get(key).map_or(0, |stored| stored.offset);
        if current != expected {
            return false;
        }

        entries.insert(key.clone(), new);
        true
    }

    /// Returns a copy of all entries.
    pub fn snapshot(&self) -> BTreeMap<OffsetKey, StoredOffset> {
        self.entries.lock().clone()
    }
}

impl OffsetStore for MemoryOffsetStore {
    fn load(&self, key: &OffsetKey) -> Result<Option<StoredOffset>, StoreError> {
        Ok(self.entries.lock().get(key).copied())
    }

    fn save(&self, key: &OffsetKey, offset: StoredOffset) -> Result<(), StoreError> {
        self.entries.lock().insert(key.clone(), offset);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(offset: u64) -> StoredOffset {
        StoredOffset { epoch: 9, offset }
    }

    #[test]
    fn entries_are_per_group_topic_and_partition() {
        let store = MemoryOffsetStore::new();
        store
            .clone()
            .save(&OffsetKey::new("g", "t", 0), at(3))
            .unwrap();
        assert_eq!(
            store.load(&OffsetKey::new("g", "t", 0)).unwrap(),
            Some(at(3))
        );
        for other in [
            OffsetKey::new("h", "t", 0),
            OffsetKey::new("g", "u", 0),
            OffsetKey::new("g", "t", 1),
        ] {
            assert_eq!(
                (store.load(&other).unwrap(), store.offset(&other)),
                (None, 0)
            );
        }
    }

    #[test]
    fn advance_is_compare_and_set() {
        let store = MemoryOffsetStore::new();
        let key = OffsetKey::new("g", "t", 0);
        assert!(!store.advance(&key, 1, at(2)));
        assert!(store.snapshot().is_empty());
        assert!(store.advance(&key, 0, at(5)));

        // A late commit does not overwrite a seek.
        store.save(&key, at(2)).unwrap();
        assert!(!store.advance(&key, 5, at(6)));
        assert_eq!(store.offset(&key), 2);
    }

    #[test]
    fn snapshot_is_a_copy() {
        let store = MemoryOffsetStore::new();
        let key = OffsetKey::new("g", "t", 0);
        store.save(&key, at(1)).unwrap();
        let snapshot = store.snapshot();
        store.save(&key, at(2)).unwrap();
        assert_eq!(snapshot, BTreeMap::from([(key, at(1))]));
    }
}
