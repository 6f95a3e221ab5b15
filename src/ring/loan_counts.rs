//! The number of [loans](super::loan) of each record on a page of an eager-drop ring.

use std::sync::OnceLock;

use crate::sync::atomic::AtomicUsize;

pub(super) struct LoanCounts {
    /// One count for each slot. The first loan allocates them, because most pages never have one.
    counts: OnceLock<Box<[AtomicUsize]>>,
}

impl LoanCounts {
    pub(super) fn new(len: usize) -> Self {
        let counts = Self {
            counts: OnceLock::new(),
        };

        // Loom does not see that a `OnceLock` orders its value's creation before its use.
        if cfg!(ringlog_loom) {
            counts.get_or_allocate(len);
        }
        counts
    }

    /// Returns `None` if the page has never had a loan.
    #[inline]
    pub(super) fn get(&self) -> Option<&[AtomicUsize]> {
        self.counts.get().map(|counts| &**counts)
    }

    #[inline]
    pub(super) fn get_or_allocate(&self, len: usize) -> &[AtomicUsize] {
        self.counts
            .get_or_init(|| (0..len).map(|_| AtomicUsize::new(0)).collect())
    }
}
