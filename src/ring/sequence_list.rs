//! The lists in which a ring keeps its gating sequences and its readers' hazard offsets.

use std::sync::Arc;
// This atomic holds only a hint that orders nothing, so loom does not model it.
use std::sync::atomic::AtomicUsize;

use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::{ArcCell, Slab};

/// A copy-on-write list that producers can scan without locking or allocating.
pub(crate) struct SequenceList<S>(ArcCell<Slab<Arc<S>>>);

impl<S> Default for SequenceList<S> {
    fn default() -> Self {
        // An empty slab allocates, so a scan must not have to create one.
        Self(ArcCell::new(Slab::default()))
    }
}

impl<S: Send + Sync + 'static> SequenceList<S> {
    /// Adds a sequence and returns the key with which to remove it.
    pub(crate) fn insert(&self, sequence: &Arc<S>) -> usize {
        self.0.update(|list| list.insert(sequence.clone()))
    }

    pub(crate) fn remove(&self, key: usize) {
        self.0.update(|list| (list.remove(key), ()));
    }

    pub(crate) fn for_each(&self, mut f: impl FnMut(&S)) {
        self.0.read(|list| {
            for sequence in list.iter() {
                f(sequence);
            }
        });
    }

    /// Returns the lowest value that `f` gives for any sequence.
    pub(crate) fn min<V: Ord>(&self, mut f: impl FnMut(&S) -> Option<V>) -> Option<V> {
        self.0
            .read(|list| list.iter().filter_map(|sequence| f(sequence)).min())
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
        self.0.read(|list| {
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
        })
    }
}

/// The key at which a scan of a [`SequenceList`] starts. It affects only the speed of the scan.
#[derive(Default)]
pub(crate) struct ScanStart(AtomicUsize);
