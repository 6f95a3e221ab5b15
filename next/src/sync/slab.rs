//! A persistent collection with stable keys, used for copy-on-write lists.

use rpds::{ListSync, VectorSync};

/// An immutable set of values. Inserting or removing one returns a new set in O(log n) time.
pub(crate) struct Slab<T> {
    entries: VectorSync<Option<T>>,
    vacant: ListSync<usize>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { entries: VectorSync::new_sync(), vacant: ListSync::new_sync() }
    }
}

impl<T> Slab<T> {
    /// Returns a set that also contains `value`, and the key of that value.
    pub(crate) fn insert(&self, value: T) -> (Self, usize) {
        let Some((&key, vacant)) = self.vacant.first().zip(self.vacant.drop_first()) else {
            let entries = self.entries.push_back(Some(value));
            return (Self { entries, vacant: self.vacant.clone() }, self.entries.len());
        };
        (Self { entries: self.replace(key, Some(value)), vacant }, key)
    }

    /// Returns a set without the value at `key`, which must be occupied.
    pub(crate) fn remove(&self, key: usize) -> Self {
        if self.vacant.len() + 1 == self.entries.len() {
            return Self::default();
        }
        Self { entries: self.replace(key, None), vacant: self.vacant.push_front(key) }
    }

    fn replace(&self, key: usize, entry: Option<T>) -> VectorSync<Option<T>> {
        self.entries.set(key, entry).expect("the key came from `insert`")
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.iter_from(0)
    }

    /// Visits every value once, starting at key `first` modulo the length and wrapping around.
    pub(crate) fn iter_from(&self, first: usize) -> impl Iterator<Item = &T> {
        // Indexing is slower than the vector's own iterator, but that iterator allocates.
        let len = self.entries.len();
        let first = if first < len { first } else { first % len.max(1) };
        (first..len).chain(0..first).filter_map(|key| self.entries[key].as_ref())
    }
}
