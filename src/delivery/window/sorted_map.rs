//! An ordered map that is cheap near both of its ends.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound::{Excluded, Unbounded};

/// The most entries that an insertion or a removal shifts. The unit tests have small windows, and must
/// reach the tree too.
const MAX_SHIFT: usize = if cfg!(test) { 1 } else { 16 };

/// An ordered map whose operations take amortized logarithmic time.
///
/// A window adds entries at its end, and usually removes them near its start. They are therefore in a
/// vector, which takes a fraction of a tree's instructions. A change in the middle of a long vector moves
/// the entries before it to a tree.
#[derive(Clone)]
pub(super) struct SortedMap<K, V> {
    /// Allocated on first use, because the window of an idle group should take little memory.
    entries: Option<Box<Parts<K, V>>>,
}

/// Every key in `low` is less than every key in the vector. Either may be empty.
#[derive(Clone)]
struct Parts<K, V> {
    low: BTreeMap<K, V>,
    /// From `removed` on, the other entries in order. A `VecDeque` would add 100 instructions to a delivery.
    vector: Vec<(K, V)>,
    /// The number of removed entries at the start of `vector`. It is zero if there are no others.
    removed: usize,
}

/// The operations at the ends of the vector.
impl<K: Copy + Ord, V: Clone> Parts<K, V> {
    #[cold]
    fn new() -> Box<Self> {
        Box::new(Self {
            low: BTreeMap::new(),
            // A healthy window has one entry, and a vector would start with space for four.
            vector: Vec::with_capacity(1),
            removed: 0,
        })
    }

    #[inline]
    fn front(&self) -> Option<&(K, V)> {
        self.vector.get(self.removed)
    }

    #[inline]
    fn starts_with(&self, key: K) -> bool {
        self.front().is_some_and(|&(first, _)| first == key)
    }

    #[inline]
    fn pop_front(&mut self) -> V {
        let value = self.vector[self.removed].1.clone();

        self.removed += 1;
        if self.removed == self.vector.len() {
            self.clear_vector();
        }
        value
    }

    #[inline]
    fn clear_vector(&mut self) {
        self.vector.clear();
        self.removed = 0;
    }

    /// Frees the space of the removed entries, if the vector is full and they are at least half of it.
    #[inline]
    fn make_room(&mut self) {
        if self.vector.len() == self.vector.capacity() && 2 * self.removed >= self.vector.len() {
            self.compact();
        }
    }

    #[cold]
    fn compact(&mut self) {
        self.vector.drain(..self.removed);
        self.removed = 0;
    }
}

/// The operations at any key. They are out of line, so that those at the ends can be inlined.
impl<K: Copy + Ord, V: Clone> Parts<K, V> {
    fn high(&self) -> &[(K, V)] {
        &self.vector[self.removed..]
    }

    /// Returns `true` if `low` has an entry at or above `key`.
    fn is_low(&self, key: K) -> bool {
        let last = self.low.last_key_value();
        last.is_some_and(|(&last, _)| key <= last)
    }

    /// Returns the index of `key` in the vector, or else the index at which it belongs.
    fn search(&self, key: K) -> Result<usize, usize> {
        match self.high().binary_search_by_key(&key, |&(other, _)| other) {
            Ok(index) => Ok(self.removed + index),
            Err(index) => Err(self.removed + index),
        }
    }

    #[inline(never)]
    fn first_above(&self, key: K) -> Option<&V> {
        if self.is_low(key)
            && let Some((_, value)) = self.low.range((Excluded(key), Unbounded)).next()
        {
            return Some(value);
        }

        let index = self.high().partition_point(|&(other, _)| other <= key);
        self.high().get(index).map(|(_, value)| value)
    }

    #[inline(never)]
    fn get(&self, key: K) -> Option<&V> {
        match self.search(key) {
            Ok(index) => Some(&self.vector[index].1),
            Err(_) => self.low.get(&key),
        }
    }

    #[inline(never)]
    fn get_mut(&mut self, key: K) -> Option<&mut V> {
        match self.search(key) {
            Ok(index) => Some(&mut self.vector[index].1),
            Err(_) => self.low.get_mut(&key),
        }
    }

    #[inline(never)]
    fn insert(&mut self, key: K, value: V) {
        if !self.is_low(key) {
            self.make_room();

            let index = self.search(key).expect_err("the key is new");
            if self.vector.len() - index <= MAX_SHIFT {
                return self.vector.insert(index, (key, value));
            }
            self.move_to_tree(index);
        }

        self.low.insert(key, value);
    }

    #[inline(never)]
    fn remove(&mut self, key: K) -> Option<V> {
        let Ok(index) = self.search(key) else {
            return self.low.remove(&key);
        };

        let before = index - self.removed;
        let after = self.vector.len() - index - 1;

        if after < before && after <= MAX_SHIFT {
            return Some(self.vector.remove(index).1);
        }

        if before <= MAX_SHIFT {
            self.vector[self.removed..=index].rotate_right(1);
        } else {
            self.move_to_tree(index);
        }
        Some(self.pop_front())
    }

    /// Moves the entries before the one at `index` to the tree.
    fn move_to_tree(&mut self, index: usize) {
        let moved = &self.vector[self.removed..index];

        self.low.extend(moved.iter().cloned());
        self.removed = index;
    }
}

/// Shows only the entries, so that tests can compare two windows that have reached one state in different ways.
impl<K: Copy + Ord + fmt::Debug, V: Clone + fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.iter()).finish()
    }
}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self { entries: None }
    }
}

impl<K: Copy + Ord, V: Clone> SortedMap<K, V> {
    /// Allocates now what the first entry would.
    pub(super) fn prepare(&mut self) {
        self.entries.get_or_insert_with(Parts::new);
    }

    pub(super) fn len(&self) -> usize {
        let entries = self.entries.as_deref();

        entries.map_or(0, |entries| entries.low.len() + entries.high().len())
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        let entries = self.entries.as_deref();

        entries.is_none_or(|entries| entries.vector.is_empty() && entries.low.is_empty())
    }

    pub(super) fn clear(&mut self) {
        if let Some(entries) = &mut self.entries {
            entries.low.clear();
            entries.clear_vector();
        }
    }

    /// Returns the entries in the order of their keys.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (K, &V)> {
        self.entries.iter().flat_map(|entries| {
            let low = entries.low.iter().map(|(&key, value)| (key, value));
            low.chain(entries.high().iter().map(|(key, value)| (*key, value)))
        })
    }

    /// Returns the values in the order of their keys.
    pub(super) fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// Returns the entry with the lowest key.
    #[inline]
    pub(super) fn first(&self) -> Option<(&K, &V)> {
        let entries = self.entries.as_deref()?;
        if !entries.low.is_empty() {
            return entries.low.first_key_value();
        }

        entries.front().map(|(key, value)| (key, value))
    }

    /// Returns the value with the lowest key that is greater than `key`.
    #[inline]
    pub(super) fn first_above(&self, key: K) -> Option<&V> {
        let entries = self.entries.as_deref()?;

        if entries.low.is_empty() {
            let (first, value) = entries.front()?;
            if *first > key {
                return Some(value);
            }
        }
        entries.first_above(key)
    }

    #[inline]
    pub(super) fn get(&self, key: K) -> Option<&V> {
        let entries = self.entries.as_deref()?;

        match entries.front() {
            Some((first, value)) if *first == key => Some(value),
            _ => entries.get(key),
        }
    }

    #[inline]
    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let entries = self.entries.as_deref_mut()?;

        if entries.starts_with(key) {
            return Some(&mut entries.vector[entries.removed].1);
        }
        entries.get_mut(key)
    }

    /// Adds an entry, whose key must not be in the map.
    // Inlined, this does not copy the value through the stack.
    #[inline(always)]
    pub(super) fn insert(&mut self, key: K, value: V) {
        debug_assert!(self.get(key).is_none());
        let entries = self.entries.get_or_insert_with(Parts::new);

        let is_last = match entries.vector.last() {
            Some(&(last, _)) => last < key,
            None => entries.low.is_empty(),
        };
        if !is_last {
            return entries.insert(key, value);
        }

        entries.make_room();
        entries.vector.push((key, value));
    }

    /// Changes the key of an entry to `new_key`, which must be greater than all keys. Returns the
    /// entry's value.
    #[inline]
    pub(super) fn move_to_end(&mut self, key: K, new_key: K) -> Option<&mut V> {
        debug_assert!(key < new_key && self.first_above(new_key).is_none());

        // If the entry is the last one already, only its key changes.
        let last = self.entries.as_deref()?.vector.last();
        if last.is_none_or(|&(last, _)| last != key) {
            self.reinsert(key, new_key)?;
        }

        let (last, value) = self.entries.as_deref_mut()?.vector.last_mut()?;
        *last = new_key;
        Some(value)
    }

    fn reinsert(&mut self, key: K, new_key: K) -> Option<()> {
        let value = self.remove(key)?;
        self.insert(new_key, value);
        Some(())
    }

    // Inlined for the same reason as `insert`.
    #[inline(always)]
    pub(super) fn remove(&mut self, key: K) -> Option<V> {
        let entries = self.entries.as_deref_mut()?;

        if entries.starts_with(key) {
            return Some(entries.pop_front());
        }
        entries.remove(key)
    }
}
