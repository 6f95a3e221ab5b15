//! The lock of a cursor, which hides whether advances have yet to be applied to its window.
//!
//! While the [`AdvanceCache`] is open, the window is out of date. The state is private to this
//! module, so that no caller can reach it without folding the cache first.

use std::ops::{Deref, DerefMut};

use crossbeam_utils::Backoff;

use super::progress::Progress;
use super::window::AdvanceCache;
use crate::sync::{Mutex, MutexGuard};

/// A mutex around a state `S` that contains a window.
pub(super) struct StateLock<S>(Mutex<Locked<S>>);

// The cache comes first, so that it is next to the word of the mutex. Padding would ensure that
// they share a cache line, but would make every subscription a tenth larger.
#[repr(C)]
struct Locked<S> {
    cache: AdvanceCache,
    state: S,
}

/// Access to the cache alone.
pub(super) struct CacheGuard<'a, S>(MutexGuard<'a, Locked<S>>);

/// Access to the up-to-date state.
pub(super) struct StateGuard<'a, S>(MutexGuard<'a, Locked<S>>);

impl<S: AsMut<Progress>> StateLock<S> {
    pub(super) fn new(state: S) -> Self {
        let cache = AdvanceCache::default();

        Self(Mutex::new(Locked { cache, state }))
    }

    #[inline]
    pub(super) fn lock(&self) -> StateGuard<'_, S> {
        CacheGuard(self.0.lock()).fold()
    }

    /// Locks without folding, for an advance.
    // Inlined for the same reason as `Cursor::try_advance`.
    #[inline(always)]
    pub(super) fn lock_cache(&self) -> CacheGuard<'_, S> {
        // Retrying changes only the timing, and would multiply the executions of a model.
        if cfg!(ringlog_loom) {
            return CacheGuard(self.0.lock());
        }

        if let Some(guard) = self.0.try_lock() {
            return CacheGuard(guard);
        }

        // Another advance holds the lock for a few nanoseconds. But once a member has slept on the
        // mutex, both keep making system calls, so this retries briefly first.
        let backoff = Backoff::new();
        while snooze(&backoff) {
            if let Some(guard) = self.0.try_lock() {
                return CacheGuard(guard);
            }
        }
        CacheGuard(self.0.lock())
    }
}

/// Spins or yields once. Returns `false` if it is time to sleep instead.
#[cold]
fn snooze(backoff: &Backoff) -> bool {
    if backoff.is_completed() {
        return false;
    }

    backoff.snooze();
    true
}

impl<'a, S: AsMut<Progress>> CacheGuard<'a, S> {
    /// Returns the cache if it is open.
    #[inline]
    pub(super) fn cache(&mut self) -> Option<&mut AdvanceCache> {
        let cache = &mut self.0.cache;

        cache.is_open().then_some(cache)
    }

    /// Brings the state up to date, and gives access to it.
    #[inline]
    pub(super) fn fold(mut self) -> StateGuard<'a, S> {
        let Locked { cache, state } = &mut *self.0;
        if cache.is_open() {
            state.as_mut().fold(cache);
        }

        StateGuard(self.0)
    }
}

impl<S: AsMut<Progress>> StateGuard<'_, S> {
    /// Calls [`Progress::open_cache`], and unlocks.
    #[inline(always)]
    pub(super) fn open_cache(mut self) {
        let Locked { cache, state } = &mut *self.0;

        state.as_mut().open_cache(cache);
    }
}

impl<S> Deref for StateGuard<'_, S> {
    type Target = S;

    #[inline]
    fn deref(&self) -> &S {
        &self.0.state
    }
}

impl<S> DerefMut for StateGuard<'_, S> {
    #[inline]
    fn deref_mut(&mut self) -> &mut S {
        &mut self.0.state
    }
}
