//! Gating sequences, and the claim limit that caches their minimum.
//!
//! A producer may claim offsets below the slowest gating sequence plus the capacity. Scanning the
//! sequences on each publish would be slow, so producers cache the result in a [`ClaimLimit`].
//!
//! # Invalidating the limit
//!
//! A join or a backward seek lowers the minimum, and no producer may cache the result of an older
//! scan afterwards. The limit word therefore holds either a limit or a unique token:
//!
//! 1. A producer makes sure that the word holds a token, scans the sequences, and replaces that
//!    token with the new limit by compare-and-swap.
//! 2. A join or seek adds a gating sequence and then stores a new token.
//!
//! If the producer read the new token, its scan includes the new sequence. Otherwise its
//! compare-and-swap fails or is overwritten. Tokens are never reused, so there is no ABA problem.

use std::sync::Arc;

use crate::sync::atomic::AtomicU64;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use crate::sync::{CachePadded, EpochCell, Slab, preemption_point};

/// An offset that producers must not overwrite, stored with two flag bits for its owner's use.
///
/// Every write must be a read-modify-write; see [`GatingSequence::synchronize`].
pub(crate) struct GatingSequence {
    pub(crate) word: CachePadded<AtomicU64>,
    /// The group whose committed offset this is, or `None` for a temporary sequence.
    pub(crate) group: Option<Arc<str>>,
}

impl GatingSequence {
    pub(crate) const FLAG_BITS: u32 = 2;

    pub(crate) fn new(offset: u64, group: Option<Arc<str>>) -> Arc<Self> {
        Arc::new(Self { word: CachePadded::new(AtomicU64::new(offset << Self::FLAG_BITS)), group })
    }

    #[inline]
    pub(crate) fn offset(&self) -> u64 {
        // Acquire: a drain that sees the offset also sees what the handlers did. Pairs with
        // `FastBatch::try_ack` and `Cursor::finish`.
        self.word.load(Acquire) >> Self::FLAG_BITS
    }

    /// Returns the latest offset. A thread that commits later sees everything that the caller did
    /// before its last fence, so a waiter that has called `arm_and_fence` cannot miss a commit.
    pub(crate) fn synchronize(&self) -> u64 {
        // Acquire: as in `offset`. The caller's fence makes this write a release, which pairs with
        // `FastBatch::try_ack` and `Cursor::finish`.
        self.word.fetch_or(0, Acquire) >> Self::FLAG_BITS
    }
}

/// A copy-on-write list that producers can scan without locking or allocating.
pub(crate) struct SequenceList<S>(EpochCell<Slab<Arc<S>>>);

impl<S> Default for SequenceList<S> {
    fn default() -> Self {
        Self(EpochCell::default())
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

    /// Returns the lowest value that `f` gives for any sequence.
    pub(crate) fn min<V: Ord>(&self, mut f: impl FnMut(&S) -> Option<V>) -> Option<V> {
        self.0.read(|list| list.iter().filter_map(|sequence| f(sequence)).min())
    }
}

/// The first offset that producers may not claim, or a token while that offset is unknown.
pub(super) struct ClaimLimit {
    word: AtomicU64,
    next_token: AtomicU64,
}

/// Tokens are negative when read as `i64`, so that they compare below every offset.
const FIRST_TOKEN: u64 = 1 << 63;

impl ClaimLimit {
    pub(super) fn new() -> Self {
        Self { word: AtomicU64::new(FIRST_TOKEN), next_token: AtomicU64::new(FIRST_TOKEN + 1) }
    }

    /// Returns how many offsets from `tail` on may be claimed, or `None` if there are none.
    #[inline(always)]
    pub(super) fn available(&self, tail: u64) -> Option<u64> {
        let limit = self.word.load(Relaxed);
        (limit as i64 > tail as i64).then(|| limit - tail)
    }

    /// Returns the token that a scan must present to [`set`](Self::set), or `None` if another
    /// thread has just changed the limit or raised it above `end`.
    pub(super) fn begin_scan(&self, end: u64) -> Option<u64> {
        // Acquire: the scan includes the sequence that was added before this token was stored.
        // Pairs with `invalidate`.
        let word = self.word.load(Acquire);
        if word >= FIRST_TOKEN {
            return Some(word);
        }
        if word > end {
            return None;
        }
        let token = self.next_token.fetch_add(1, Relaxed);
        // Acquire: as above, because the limit may have been invalidated and set to the same value.
        self.word.compare_exchange(word, token, Acquire, Relaxed).ok().map(|_| token)
    }

    /// Caches the result of a scan, unless the limit has changed since the scan began.
    pub(super) fn set(&self, token: u64, limit: u64) {
        preemption_point();
        let _ = self.word.compare_exchange(token, limit, Relaxed, Relaxed);
    }

    pub(super) fn invalidate(&self) {
        // Release: the caller's new gating sequence is visible to later scans. Pairs with
        // `begin_scan`.
        self.word.swap(self.next_token.fetch_add(1, Relaxed), Release);
    }
}
