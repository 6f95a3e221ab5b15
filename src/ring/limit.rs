//! The claim limit, which caches how far the [gating sequences](super::gating) let producers go.
//!
//! Scanning the sequences on each publish would be slow, so producers scan them only when they
//! reach the limit.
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

use crate::sync::atomic::AtomicU64;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use crate::sync::preemption_point;

/// Tokens are negative when read as `i64`, so that they compare below every offset.
const FIRST_TOKEN: u64 = 1 << 63;

/// The first offset that producers may not claim, or a token while that offset is unknown.
pub(super) struct ClaimLimit {
    word: AtomicU64,
    next_token: AtomicU64,
}

impl ClaimLimit {
    pub(super) fn new() -> Self {
        Self {
            word: AtomicU64::new(FIRST_TOKEN),
            next_token: AtomicU64::new(FIRST_TOKEN + 1),
        }
    }

    /// Returns how many offsets from `tail` on may be claimed, or `None` if there are none.
    #[inline]
    pub(super) fn available(&self, tail: u64) -> Option<u64> {
        let limit = self.word.load(Relaxed);

        // The signed comparison also rejects a token, without a second branch.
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
        let replaced = self.word.compare_exchange(word, token, Acquire, Relaxed);
        replaced.is_ok().then_some(token)
    }

    /// Caches the result of a scan, unless the limit has changed since the scan began.
    pub(super) fn set(&self, token: u64, limit: u64) {
        debug_assert!(token >= FIRST_TOKEN);

        preemption_point();
        let _ = self.word.compare_exchange(token, limit, Relaxed, Relaxed);
    }

    /// Discards the cached limit, and the results of the scans that are in progress.
    pub(super) fn invalidate(&self) {
        let token = self.next_token.fetch_add(1, Relaxed);

        // Release: the caller's new gating sequence is visible to later scans. Pairs with
        // `begin_scan`.
        self.word.swap(token, Release);
    }
}
