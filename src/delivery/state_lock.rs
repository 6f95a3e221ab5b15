//! The lock of a cursor, which hides whether advances have yet to be applied to its window.
//!
//! While the [`AdvanceCache`] is open, the window is out of date. The state is private to this
//! module, so that no caller can reach it without folding the cache first.

use std::ops::{Deref, DerefMut};

use super::window::{AdvanceCache, Window};
use crate::sync::{CachePadded, Mutex, MutexGuard};

/// A mutex around a state `S` that contains a window.
pub(super) struct StateLock<S>(CachePadded<Mutex<Locked<S>>>);

// The cache comes first, so that it shares a cache line with the word of the mutex.
#[repr(C)]
struct Locked<S> {
    cache: AdvanceCache,
    state: S,
}

/// Access to the up-to-date state.
pub(super) struct StateGuard<'a, S>(MutexGuard<'a, Locked<S>>);

impl<S: AsMut<Window>> StateLock<S> {
    pub(super) fn new(state: S) -> Self {
        let cache = AdvanceCache::default();

        Self(CachePadded::new(Mutex::new(Locked { cache, state })))
    }

    #[inline]
    pub(super) fn lock(&self) -> StateGuard<'_, S> {
        StateGuard::fold(self.0.lock())
    }

    pub(super) fn try_lock(&self) -> Option<StateGuard<'_, S>> {
        self.0.try_lock().map(StateGuard::fold)
    }

    /// Makes one advance under the lock, and returns its result. This calls `in_cache` if the cache
    /// is open. Otherwise it calls `in_window`, and then opens the cache if that is possible.
    // Inlined for the same reason as `Cursor::try_advance`.
    #[inline(always)]
    pub(super) fn advance(
        &self,
        in_cache: impl FnOnce(&mut AdvanceCache) -> Option<u64>,
        in_window: impl FnOnce(&mut S) -> Option<u64>,
    ) -> Option<u64> {
        let Locked { cache, state } = &mut *self.0.lock();
        if cache.is_open() {
            return in_cache(cache);
        }

        let next = in_window(state)?;
        state.as_mut().open_cache(cache);
        Some(next)
    }
}

impl<'a, S: AsMut<Window>> StateGuard<'a, S> {
    #[inline]
    fn fold(mut guard: MutexGuard<'a, Locked<S>>) -> Self {
        let Locked { cache, state } = &mut *guard;
        if cache.is_open() {
            state.as_mut().fold(cache);
        }

        Self(guard)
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
