//! The number of [loans](super::loan) of each record on a page of an eager-drop ring.

use std::sync::OnceLock;

use crate::sync::atomic::AtomicUsize;

/// One count for each slot. The first loan allocates them, because most pages never have one.
pub(super) struct LoanCounts(OnceLock<Box<[AtomicUsize]>>);

impl LoanCounts {
    pub(super) fn new(len: usize) -> Self {
        let counts = Self(OnceLock::new());

        // Loom does not see that a `OnceLock` orders its value's creation before its use.
        if cfg!(ringlog_loom) {
            counts.get_or_allocate(len);
        }
        counts
    }

    /// Returns `None` if the page has never had a loan.
    #[inline]
    pub(super) fn get(&self) -> Option<&[AtomicUsize]> {
        self.0.get().map(|counts| &**counts)
    }

    #[inline]
    pub(super) fn get_or_allocate(&self, len: usize) -> &[AtomicUsize] {
        self.0
            .get_or_init(|| (0..len).map(|_| AtomicUsize::new(0)).collect())
    }
}
