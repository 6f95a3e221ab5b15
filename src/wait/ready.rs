//! A lock-free set of the partitions for which a worker has been woken.
//!
//! # Protocol
//!
//! 1. A thread changes a partition, inserts it into the set, and wakes the worker.
//! 2. The worker takes the partitions out of the set, and then looks at them.
//!
//! Both steps modify the partition's word, so one of them is first. If the insertion is, the worker
//! sees the change. Otherwise the partition stays in the set, and the wake-up that follows makes
//! the worker repeat step 2.

use crate::sync::atomic::AtomicU64;
use crate::sync::atomic::Ordering::{Acquire, Relaxed, Release};

/// A bitmap with one bit for each partition of a topic.
pub(crate) struct ReadySet {
    words: Box<[AtomicU64]>,
}

impl ReadySet {
    pub(crate) fn new(partition_count: usize) -> Self {
        let word_count = partition_count.div_ceil(u64::BITS as usize);

        Self {
            words: (0..word_count).map(|_| AtomicU64::new(0)).collect(),
        }
    }

    pub(crate) fn insert(&self, partition: u32) {
        let word = &self.words[(partition / u64::BITS) as usize];

        // Release: the worker sees the change that this reports. Pairs with `take_each`.
        word.fetch_or(1 << (partition % u64::BITS), Release);
    }

    /// Empties the set, and calls `visit` for each partition that it had.
    // Whether the compiler inlines this otherwise changes with unrelated code, at 32 instructions.
    #[inline]
    pub(crate) fn take_each(&self, mut visit: impl FnMut(u32)) {
        for (index, word) in (0..).zip(&self.words) {
            // Relaxed: an insertion that this misses is followed by a wake-up.
            if word.load(Relaxed) == 0 {
                continue;
            }

            // Acquire: pairs with `insert`.
            let mut bits = word.swap(0, Acquire);

            while bits != 0 {
                visit(index * u64::BITS + bits.trailing_zeros());
                bits &= bits - 1;
            }
        }
    }
}
