//! A persistent collection with stable keys, used for copy-on-write lists.

// The default pointer of `rpds` frees a node after a fence. ThreadSanitizer does not model fences,
// so it would report a race whenever a value that was in a collection is freed. `ArcK` selects the
// standard library's `Arc`, which the sanitizer understands.
use archery::ArcK;
use rpds::{RedBlackTreeSet, Vector};

/// An immutable set. Inserting or removing a value returns a new set in amortized O(log n) time.
///
/// Iterating takes time in proportion to the highest key in use, so low keys are reused first.
pub(crate) struct Slab<T> {
    /// The values by key. The last entry is never vacant.
    entries: Vector<Option<T>, ArcK>,
    /// The keys of the entries that are `None`.
    vacant: RedBlackTreeSet<usize, ArcK>,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self {
            entries: Vector::new_with_ptr_kind(),
            vacant: RedBlackTreeSet::new_with_ptr_kind(),
        }
    }
}

impl<T> Slab<T> {
    /// Returns a set that also contains `value`, and the key of that value.
    pub(crate) fn insert(&self, value: T) -> (Self, usize) {
        if let Some(&key) = self.vacant.first() {
            let slab = Self {
                entries: self.replace(key, Some(value)),
                vacant: self.vacant.remove(&key),
            };
            return (slab, key);
        }

        let key = self.entries.len();
        let slab = Self {
            entries: self.entries.push_back(Some(value)),
            vacant: self.vacant.clone(),
        };
        (slab, key)
    }

    /// Returns a set without the value at `key`, which must be occupied.
    pub(crate) fn remove(&self, key: usize) -> Self {
        debug_assert!(self.entries[key].is_some(), "the key is vacant");

        if self.len() == 1 {
            return Self::default();
        }

        let mut entries = self.replace(key, None);
        let mut vacant = self.vacant.insert(key);

        // Vacant entries at the end would slow down every iteration.
        while let Some(None) = entries.last() {
            entries.drop_last_mut();
            vacant.remove_mut(&entries.len());
        }

        Self { entries, vacant }
    }

    pub(crate) fn len(&self) -> usize {
        self.entries.len() - self.vacant.size()
    }

    fn replace(&self, key: usize, entry: Option<T>) -> Vector<Option<T>, ArcK> {
        self.entries
            .set(key, entry)
            .expect("the key came from `insert`")
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.iter_from(0).map(|(_, value)| value)
    }

    /// Visits every key and value once, starting at key `first` modulo the length and wrapping
    /// around.
    pub(crate) fn iter_from(&self, first: usize) -> impl Iterator<Item = (usize, &T)> {
        let len = self.entries.len();
        let first = if first < len {
            first
        } else {
            first % len.max(1)
        };

        // Indexing is slower than the vector's own iterator, but that iterator allocates.
        (first..len)
            .chain(0..first)
            .filter_map(|key| Some((key, self.entries[key].as_ref()?)))
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use super::Slab;

    #[test]
    fn shrinks_to_the_highest_key_in_use() {
        let slab = (0..100).fold(Slab::default(), |slab, value| slab.insert(value).0);
        let slab = (1..100)
            .filter(|&key| key != 3)
            .fold(slab, |slab, key| slab.remove(key));
        assert_eq!(slab.entries.len(), 4);
        let (slab, key) = slab.insert(7);
        assert_eq!(
            (key, Vec::from_iter(slab.iter().copied())),
            (1, vec![0, 7, 3])
        );
    }
}
