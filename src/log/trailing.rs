//! When a publisher that is right behind a reader of a full log pauses.
//!
//! Such a publisher finds only the few slots that the reader has just freed. It uses them up at once, and loads
//! the reader's offset again, which takes the cache line that the reader writes after each record. That can make
//! the reader, and so the whole pipeline, twice as slow.
//!
//! After a scan that finds so little room, a blocking publish therefore spins for a moment before it returns. It
//! has published its record by then, and the reader has a whole backlog to handle before that.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::state::Log;
use crate::wait::spin_for;

const PAUSE: Duration = Duration::from_micros(2);

/// A publisher trails a reader if it has less room than this.
const MIN_ROOM: u64 = 64;

/// Even the quickest handler needs longer than a pause for this many records.
const MIN_BACKLOG: u64 = 1024 - MIN_ROOM;

impl Log {
    /// Notes the `room` and the `backlog` that a scan of the gating sequences has found.
    #[inline]
    pub(super) fn note_room(&self, room: u64, backlog: u64) {
        let is_trailing = room < MIN_ROOM && backlog >= MIN_BACKLOG;

        // The load avoids a write to a shared cache line in the common case.
        if self.is_trailing() != is_trailing {
            self.counters.is_trailing.store(is_trailing, Relaxed);
        }
    }

    /// Returns `true` if the last scan has found little room, and no publisher has paused since.
    #[inline]
    pub(crate) fn is_trailing(&self) -> bool {
        self.counters.is_trailing.load(Relaxed)
    }

    /// Pauses, so that the next scan finds more room.
    #[cold]
    pub(crate) fn let_readers_advance(&self) {
        self.counters.is_trailing.store(false, Relaxed);
        spin_for(PAUSE);
    }
}
