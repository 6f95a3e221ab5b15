//! A promise is recalled when a gate comes that lets fewer records wait than producers have been promised room for.
//!
//! ```text
//!                    tail    tail + 2                 granted = recalled
//!   ───────────────────┼────────┼────────────────────────┼───────────▶
//!     a gate that lets 2 wait ──┘  each claim asks the gates   from here on promises know of it
//! ```
//! `granted` itself never goes back: what is retained is counted from it, and a claim under way may still use it.
//!
//! # Invariants
//!
//! 1. Who admits such a gate raises `recalled` to where `granted` stood at its stamp, before the gate is given to anybody.
//! 2. A shared producer claims below `recalled` only what the gates leave room for. So a publish that begins after the gate came
//!    keeps to it; one that was under way may not. An exclusive producer does not ask: it has its room in hand.
//!
//! # Orderings
//!
//! | label    | operation        | order   | why this much, and why no more                                                   |
//! |----------|------------------|---------|----------------------------------------------------------------------------------|
//! | recall:A | `recalled`, max  | Relaxed | a publish that comes after the join sees it by coherence; memory goes by `granted` |
//! | recall:B | `recalled`, load | Relaxed | the same                                                                         |
#![forbid(unsafe_code)]

use crate::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The position below which what was promised does not count.
#[derive(Debug, Default)]
pub(super) struct Recalled(AtomicU64);

impl Recalled {
    pub(super) fn up_to(&self, promised: u64) {
        // ORD(recall:A) Relaxed: see the table.
        self.0.fetch_max(promised, Relaxed);
    }

    /// Whether a claim at `nth` has to ask the gates.
    #[inline(always)]
    pub(super) fn covers(&self, nth: u64) -> bool {
        // ORD(recall:B) Relaxed: see the table.
        nth < self.0.load(Relaxed)
    }
}
