//! Bounds the recursion through user code that publishers run.
//!
//! A publisher may have to call a group's filter, clone its records or drop finished payloads. Each of
//! those calls can publish, and that publish can need to make the same calls again.

use std::cell::Cell;

#[cfg(ringlog_loom)]
use loom::thread_local;

/// How deeply those calls may nest.
const MAX_DEPTH: u32 = 2;

thread_local! {
    #[allow(clippy::missing_const_for_thread_local, reason = "loom has no `const` form")]
    static DEPTH: Cell<u32> = Cell::new(0);
}

/// Calls `f`, which must not unwind, with `false` if it is nested too deeply to run user code.
pub(crate) fn limit_nesting<R>(f: impl FnOnce(bool) -> R) -> R {
    let depth = DEPTH.with(Cell::get);

    DEPTH.with(|current| current.set(depth + 1));
    let result = f(depth < MAX_DEPTH);
    DEPTH.with(|current| current.set(depth));

    result
}
