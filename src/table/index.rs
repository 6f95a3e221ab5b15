//! A hash table of a table's entries, to which one thread adds while others read it.
//!
//! A table never removes a key, so each slot is written once, and a lookup needs no lock. To grow, the
//! writer builds a larger index and replaces the readers' one. That calls no user code, because each
//! slot has the hash of its key.
//!
//! # Invariants
//!
//! 1. At most half of the slots are occupied, so each search ends at an empty one.
//! 2. An entry is in the first slot, from that of its hash on, that was empty when it was added.
//! 3. An entry counts once the length is above its number, so all readers agree on the keys.

use std::borrow::Borrow;
use std::hash::{BuildHasher, Hash};
use std::sync::{Arc, OnceLock};

use rustc_hash::FxBuildHasher;

use super::entry::Entry;
use crate::sync::atomic::AtomicUsize;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};

const MIN_SLOTS: usize = 8;

/// The fractional part of the golden ratio, the usual factor of multiplicative hashing.
const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;

/// The hash of a key, and its entry.
type Slot<K, T> = OnceLock<(usize, Arc<Entry<K, T>>)>;

pub(super) struct Index<K, T> {
    /// Their number is a power of two.
    slots: Box<[Slot<K, T>]>,
    len: AtomicUsize,
}

impl<K, T> Default for Index<K, T> {
    fn default() -> Self {
        Self::with_slots(MIN_SLOTS)
    }
}

/// This runs user code.
pub(super) fn hash_of(key: &(impl Hash + ?Sized)) -> usize {
    // A slot depends on the low bits of the hash, which Fx leaves equal for keys that differ only in their
    // top bits. The two halves of a wide product spread every bit over the result.
    let product = u128::from(FxBuildHasher.hash_one(key)) * u128::from(GOLDEN_RATIO);

    (product >> u64::BITS ^ product) as usize
}

impl<K, T> Index<K, T> {
    fn with_slots(count: usize) -> Self {
        Self {
            slots: (0..count).map(|_| Slot::new()).collect(),
            len: AtomicUsize::new(0),
        }
    }

    pub(super) fn len(&self) -> usize {
        // Acquire: the caller finds that many entries. Pairs with `insert`.
        self.len.load(Acquire)
    }

    /// Returns the slots in the order in which a search for `hash` visits them.
    #[inline]
    fn probe(&self, hash: usize) -> impl Iterator<Item = &Slot<K, T>> {
        let mask = self.slots.len() - 1;

        (0..=mask).map(move |step| &self.slots[hash.wrapping_add(step) & mask])
    }

    #[inline]
    pub(super) fn get<Q>(&self, hash: usize, key: &Q) -> Option<&Entry<K, T>>
    where
        K: Borrow<Q>,
        Q: Eq + ?Sized,
    {
        let len = self.len();
        let occupied = self.probe(hash).map_while(Slot::get);

        occupied
            .filter(|slot| slot.0 == hash)
            .map(|slot| &*slot.1)
            .find(|entry| entry.number < len && entry.key.borrow() == key)
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = &Arc<Entry<K, T>>> {
        let len = self.len();
        let entries = self.slots.iter().filter_map(Slot::get).map(|slot| &slot.1);

        entries.filter(move |entry| entry.number < len)
    }

    pub(super) fn is_full(&self) -> bool {
        self.len() == self.slots.len() / 2
    }

    /// Adds the entry of a new key. Only one thread may call this, and the index must not be full. If
    /// there are readers, the entry's number must be the length.
    pub(super) fn insert(&self, hash: usize, entry: Arc<Entry<K, T>>) {
        let vacant = self.probe(hash).find(|slot| slot.get().is_none());
        vacant.expect("invariant 1").get_or_init(|| (hash, entry));

        // Release: pairs with `len`. Relaxed: only this thread changes the length.
        self.len.store(self.len.load(Relaxed) + 1, Release);
    }

    /// Returns an index with the same entries, and twice the room.
    pub(super) fn grown(&self) -> Self {
        let grown = Self::with_slots(2 * self.slots.len());

        for (hash, entry) in self.slots.iter().filter_map(Slot::get) {
            grown.insert(*hash, entry.clone());
        }
        grown
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use super::*;

    #[test]
    fn keys_that_differ_in_any_bits_are_found_after_few_slots() {
        for count in [100, 1000, 30_000_u64] {
            for shift in 0..=48 {
                let keys = (0..count).map(|key| key << shift);
                let mut index = Index::default();

                for (number, key) in keys.clone().enumerate() {
                    if index.is_full() {
                        index = index.grown();
                    }
                    index.insert(hash_of(&key), Entry::new(key, number, ()));
                }

                let visited = keys.map(|key| {
                    let is_entry = |slot: &Slot<u64, ()>| slot.get().unwrap().1.key == key;
                    1 + index.probe(hash_of(&key)).position(is_entry).unwrap() as u64
                });
                let visited: u64 = visited.sum();
                assert!(visited < 3 * count, "{visited} for {count} << {shift}");
            }
        }
    }
}
