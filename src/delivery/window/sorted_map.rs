//! An ordered map that is cheap while it is small.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

/// The most entries that are kept outside the tree. The unit tests have small windows, and must
/// reach the tree too.
const MAX_HIGH: usize = if cfg!(test) { 2 } else { 16 };

/// An ordered map whose operations take logarithmic time.
///
/// A window usually has about one entry for each member, and adds entries at its end. The highest
/// entries are therefore in a short vector, which takes a fraction of a tree's instructions.
#[derive(Clone, Debug)]
pub(super) struct SortedMap<K, V> {
    /// Allocated on first use, because the window of an idle group should take little memory.
    entries: Option<Box<Parts<K, V>>>,
}

/// Every key in `low` is less than every key in `high`. Either may be empty.
#[derive(Clone, Debug)]
struct Parts<K, V> {
    low: BTreeMap<K, V>,
    /// Sorted by key.
    high: Vec<(K, V)>,
}

impl<K: Copy + Ord, V> Parts<K, V> {
    #[cold]
    fn new() -> Box<Self> {
        Box::new(Self {
            low: BTreeMap::new(),
            // A healthy window has one span, and a vector would start with space for four.
            high: Vec::with_capacity(1),
        })
    }

    /// Returns `true` if `low` has an entry at or above `key`.
    #[inline]
    fn is_low(&self, key: K) -> bool {
        !self.low.is_empty() && self.low_reaches(key)
    }

    #[inline]
    fn position_in_high(&self, key: K) -> Option<usize> {
        self.high.iter().position(|&(other, _)| other == key)
    }
}

/// The operations on the tree. They are out of line, so that those on a small map can be inlined.
impl<K: Copy + Ord, V> Parts<K, V> {
    #[inline(never)]
    fn low_reaches(&self, key: K) -> bool {
        let last = self.low.last_key_value();
        last.is_some_and(|(&last, _)| key <= last)
    }

    #[inline(never)]
    fn first_low_above(&self, key: K) -> Option<&V> {
        let (_, value) = self.low.range((Excluded(key), Unbounded)).next()?;
        Some(value)
    }

    #[inline(never)]
    fn get_low_mut(&mut self, key: K) -> Option<&mut V> {
        self.low.get_mut(&key)
    }

    #[inline(never)]
    fn insert_low(&mut self, key: K, value: V) {
        self.low.insert(key, value);
    }

    #[inline(never)]
    fn remove_low(&mut self, key: K) -> Option<V> {
        self.low.remove(&key)
    }

    /// Moves the lowest entry of `high` to the tree.
    #[inline(never)]
    fn shrink_high(&mut self) {
        let (key, value) = self.high.remove(0);
        self.low.insert(key, value);
    }
}

impl<K: Copy + Ord, V> SortedMap<K, V> {
    pub(super) fn new() -> Self {
        Self { entries: None }
    }

    /// Allocates now what the first entry would.
    pub(super) fn prepare(&mut self) {
        self.entries.get_or_insert_with(Parts::new);
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        match &self.entries {
            Some(entries) => entries.low.len() + entries.high.len(),
            None => 0,
        }
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub(super) fn clear(&mut self) {
        if let Some(entries) = &mut self.entries {
            entries.low.clear();
            entries.high.clear();
        }
    }

    /// Returns the values in the order of their keys.
    pub(super) fn values(&self) -> impl Iterator<Item = &V> {
        self.entries.iter().flat_map(|entries| {
            let high = entries.high.iter().map(|(_, value)| value);
            entries.low.values().chain(high)
        })
    }

    /// Returns the entry with the lowest key.
    #[inline]
    pub(super) fn first(&self) -> Option<(&K, &V)> {
        let entries = self.entries.as_deref()?;
        if !entries.low.is_empty() {
            return entries.low.first_key_value();
        }

        entries.high.first().map(|(key, value)| (key, value))
    }

    /// Returns the value with the lowest key that is greater than `key`.
    #[inline]
    pub(super) fn first_above(&self, key: K) -> Option<&V> {
        let entries = self.entries.as_deref()?;

        if entries.is_low(key)
            && let Some(value) = entries.first_low_above(key)
        {
            return Some(value);
        }

        let (_, value) = entries.high.iter().find(|&&(other, _)| other > key)?;
        Some(value)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, key: K) -> Option<&mut V> {
        let entries = self.entries.as_deref_mut()?;

        match entries.position_in_high(key) {
            Some(index) => Some(&mut entries.high[index].1),
            None => entries.get_low_mut(key),
        }
    }

    /// Adds an entry, whose key must not be in the map.
    // Inlined, this does not copy the value through the stack.
    #[inline(always)]
    pub(super) fn insert(&mut self, key: K, value: V) {
        debug_assert!(self.get_mut(key).is_none());
        let entries = self.entries.get_or_insert_with(Parts::new);

        if entries.is_low(key) {
            return entries.insert_low(key, value);
        }

        let lower = entries.high.iter().rposition(|&(other, _)| other < key);
        let index = lower.map_or(0, |lower| lower + 1);
        entries.high.insert(index, (key, value));

        if entries.high.len() > MAX_HIGH {
            entries.shrink_high();
        }
    }

    /// Changes the key of an entry to `new_key`, which must be greater than all keys. Returns the
    /// entry's value.
    #[inline]
    pub(super) fn move_to_end(&mut self, key: K, new_key: K) -> Option<&mut V> {
        debug_assert!(key < new_key && self.first_above(new_key).is_none());

        // If the entry is the last one already, only its key changes.
        let last = self.entries.as_deref()?.high.last();
        if last.is_none_or(|&(last, _)| last != key) {
            self.reinsert(key, new_key)?;
        }

        let (last, value) = self.entries.as_deref_mut()?.high.last_mut()?;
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

        if entries.is_low(key) {
            return entries.remove_low(key);
        }

        // `Vec::remove` calls `memmove` even for the last entry.
        let index = entries.position_in_high(key)?;
        if index + 1 == entries.high.len() {
            return entries.high.pop().map(|(_, value)| value);
        }
        Some(entries.high.remove(index).1)
    }
}
