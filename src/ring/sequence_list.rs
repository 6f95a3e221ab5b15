//! The lists in which a ring keeps its gating sequences, and what its lossy groups keep.
//!
//! # Caches
//!
//! Finding the current list takes longer than scanning a short one. A thread that scans for each
//! batch therefore keeps a [`ScanCache`], which is valid until the list's version changes. A change
//! raises the version before it returns, so the cache misses only changes that are still in progress.

use std::sync::Arc;
// This atomic holds only a hint that orders nothing, so loom does not model it.
use std::sync::atomic::AtomicUsize;

use crate::sync::atomic::AtomicU64;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use crate::sync::{ArcCell, Slab};

/// The longest list that a cache holds whole. Copying a longer one for each of its members would take
/// quadratic time and memory.
const CACHE_LEN: usize = 8;

/// A copy-on-write list that producers can scan without locking or allocating.
pub(crate) struct SequenceList<S> {
    sequences: ArcCell<Slab<Arc<S>>>,
    /// One more than the number of changes, so that a new cache is not valid.
    version: AtomicU64,
}

impl<S> Default for SequenceList<S> {
    fn default() -> Self {
        Self {
            // An empty slab allocates, so a scan must not have to create one.
            sequences: ArcCell::new(Slab::default()),
            version: AtomicU64::new(1),
        }
    }
}

impl<S: Send + Sync + 'static> SequenceList<S> {
    /// Adds a sequence and returns the key with which to remove it.
    pub(crate) fn insert(&self, sequence: &Arc<S>) -> usize {
        self.update(|list| list.insert(sequence.clone()))
    }

    pub(crate) fn remove(&self, key: usize) {
        self.update(|list| (list.remove(key), ()));
    }

    fn update<R>(&self, change: impl FnMut(&Slab<Arc<S>>) -> (Slab<Arc<S>>, R)) -> R {
        let result = self.sequences.update(change);

        // Release: a thread that sees this version also sees the change. Pairs with `version`.
        self.version.fetch_add(1, Release);
        result
    }

    /// Returns a number that rises with each change. A later scan includes the changes that it counts.
    #[inline]
    pub(crate) fn version(&self) -> u64 {
        // Acquire: pairs with `update`.
        self.version.load(Acquire)
    }

    /// Calls `f` with the current list.
    pub(crate) fn read<R>(&self, f: impl FnOnce(&Slab<Arc<S>>) -> R) -> R {
        self.sequences.read(f)
    }

    pub(crate) fn for_each(&self, mut f: impl FnMut(&S)) {
        self.read(|list| list.iter().for_each(|sequence| f(sequence)));
    }

    /// Returns the lowest value that `f` gives for any sequence.
    pub(crate) fn min<V: Ord>(&self, mut f: impl FnMut(&S) -> Option<V>) -> Option<V> {
        self.read(|list| list.iter().filter_map(|sequence| f(sequence)).min())
    }

    /// As [`min`](Self::min), but stops early and returns any value that is at most `floor`.
    ///
    /// The next scan starts at the sequence that gave that value. While many groups advance past
    /// the floor one after another, all scans together therefore visit each of them about once.
    pub(crate) fn min_or_floor(
        &self,
        floor: u64,
        start: &ScanStart,
        mut f: impl FnMut(&S) -> Option<u64>,
    ) -> Option<u64> {
        self.sequences
            .read(|list| scan(list, floor, start, |sequence| f(sequence)))
    }

    /// Does what [`min_or_floor`](Self::min_or_floor) does, and uses the caller's `cache` if there is
    /// one. That must have been used with no other list.
    #[inline]
    pub(crate) fn min_or_floor_cached(
        &self,
        cache: Option<&mut ScanCache<S>>,
        floor: u64,
        start: &ScanStart,
        f: impl Fn(&S) -> Option<u64>,
    ) -> Option<u64> {
        let Some(cache) = cache else {
            return self.min_or_floor(floor, start, f);
        };

        let version = self.version();
        if cache.version == version {
            let min = cache.sequences.iter().filter_map(|cached| f(cached)).min();

            if cache.is_whole || min.is_some_and(|min| min <= floor) {
                return min;
            }
        }

        cache.version = version;
        self.scan_and_fill(cache, floor, start, f)
    }

    #[cold]
    fn scan_and_fill(
        &self,
        cache: &mut ScanCache<S>,
        floor: u64,
        start: &ScanStart,
        f: impl Fn(&S) -> Option<u64>,
    ) -> Option<u64> {
        self.sequences.read(|list| {
            cache.sequences.clear();
            cache.is_whole = list.len() <= CACHE_LEN;
            if cache.is_whole {
                cache.sequences.extend(list.iter().cloned());
            }

            scan(list, floor, start, |sequence| {
                let value = f(sequence)?;

                if value <= floor && !cache.is_whole {
                    cache.sequences.push(sequence.clone());
                }
                Some(value)
            })
        })
    }
}

/// Does the work of [`SequenceList::min_or_floor`].
#[inline]
fn scan<S>(
    list: &Slab<Arc<S>>,
    floor: u64,
    start: &ScanStart,
    mut f: impl FnMut(&Arc<S>) -> Option<u64>,
) -> Option<u64> {
    let first = start.0.load(Relaxed);
    let mut min = None;

    for (key, sequence) in list.iter_from(first) {
        let Some(value) = f(sequence) else { continue };

        if value <= floor {
            // An unchanged key is not stored, because other threads read its cache line.
            if key != first {
                start.0.store(key, Relaxed);
            }
            return Some(value);
        }

        min = Some(value.min(min.unwrap_or(value)));
    }
    min
}

/// One thread's [copy](self#caches) of a short list, or of the sequence at which its last scan of a
/// long one has stopped.
pub(crate) struct ScanCache<S> {
    version: u64,
    sequences: Vec<Arc<S>>,
    is_whole: bool,
}

impl<S> Default for ScanCache<S> {
    fn default() -> Self {
        Self {
            version: 0,
            sequences: Vec::with_capacity(CACHE_LEN),
            is_whole: false,
        }
    }
}

/// The key at which a scan of a [`SequenceList`] starts. It affects only the speed of the scan.
#[derive(Default)]
pub(crate) struct ScanStart(AtomicUsize);
