//! Noticing the types that serde decodes by trial.
//!
//! For `untagged` and `flatten`, serde reads the input into a buffer, and then tries types on it. It
//! hides the errors of those trials, so the result can be another value than the one that was
//! encoded. Only such values need the cost of a comparison with their decoded copy.

use std::cell::Cell;

thread_local! {
    /// A `Codec` has no way to return this count.
    static SIGNS: Cell<u64> = const { Cell::new(0) };
}

/// Records that the value which this thread is converting may be buffered.
pub(super) fn note() {
    SIGNS.set(SIGNS.get() + 1);
}

/// Returns the number of calls of [`note`] on this thread.
pub(super) fn signs() -> u64 {
    SIGNS.get()
}
