//! Fetching the lines of the next slots all at once, before records are written to them one by one.
//!
//! ```text
//!   slots   [T][T][T][T]│[·][ ][·][ ][·][ ][·][ ]│[ ][ ]..      ·: a byte that is read and stored again
//!            published  │<────── a stretch ─────>│
//! ```
//!
//! A slot's line was last read on another core, which has to give it up. A processor asks for the lines of those stores that
//! wait in its store buffer, and a few publishes fill that: so lines come one after the other, a round trip each. One store to
//! each line of a stretch, back to back, makes them come together. A prefetch does not do that everywhere
//! (`docs/ring-layout.md`).
//!
//! No mark or value changes, so nothing is ordered here. The function is as sound as those of `slot`: for the one producer of
//! an exclusive ring, on slots that it has neither published nor staged (inv. 1).

use std::mem::MaybeUninit;

use crate::ring::slot::Page;
use crate::ring::storage::LINE;

/// The longest stretch. Further on the processor has noticed the stream and fetches ahead by itself.
const MOST_BYTES: usize = 64 * LINE;
/// Of a shorter stretch, a reader that keeps up takes most lines back before they are written. Checkers see every stretch.
const LEAST_BYTES: usize = if cfg!(any(ringlog_loom, miri)) { 1 } else { 32 * LINE };

impl<T> Page<T> {
    /// Brings the lines of `count` slots of a bare page, from slot `from` on, to this core, where that pays.
    #[inline]
    pub(super) fn warm(self, from: usize, count: usize) {
        let size = size_of::<T>();
        // A larger record asks for several lines by itself, or is published in place and written in part only.
        if size == 0 || size > LINE || count * size < LEAST_BYTES {
            return;
        }
        let step = if cfg!(ringlog_loom) { 1 } else { LINE / size };
        for i in (from..from + count.min(MOST_BYTES / size)).step_by(step) {
            // SAFETY: a cell of this page, alive as long as the ring (inv. 6).
            let cell = unsafe { &*self.bare_cell(i) };
            cell.with_mut(|value| {
                let first = value.cast::<MaybeUninit<u8>>();
                // SAFETY: inv. 1: the slot is the exclusive producer's alone and has a size; any byte is a `MaybeUninit`.
                let byte = unsafe { first.read_volatile() };
                // SAFETY: as above; an old value that lies there stays what it was.
                unsafe { first.write_volatile(byte) }
            });
        }
    }
}
