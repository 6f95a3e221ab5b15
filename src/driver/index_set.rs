//! An ordered set of small numbers.

use std::iter;

const BITS: usize = u64::BITS as usize;

/// A bitmap that knows how many of its bits are set.
pub(super) struct IndexSet {
    words: Box<[u64]>,
    len: usize,
}

impl IndexSet {
    /// Returns the set of all numbers below `end`. No higher one may be inserted.
    pub(super) fn full(end: usize) -> Self {
        let words = vec![0; end.div_ceil(BITS)].into();
        let mut set = Self { words, len: 0 };

        (0..end).for_each(|index| set.insert(index));
        set
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn insert(&mut self, index: usize) {
        let word = &mut self.words[index / BITS];
        let bit = 1 << (index % BITS);

        self.len += usize::from(*word & bit == 0);
        *word |= bit;
    }

    pub(super) fn remove(&mut self, index: usize) {
        let word = &mut self.words[index / BITS];
        let bit = 1 << (index % BITS);

        self.len -= usize::from(*word & bit != 0);
        *word &= !bit;
    }

    /// Returns the lowest number in the set that is at least `start`.
    pub(super) fn first_from(&self, start: usize) -> Option<usize> {
        let mut position = start / BITS;
        let mut word = self.words.get(position)? & (u64::MAX << (start % BITS));

        while word == 0 {
            position += 1;
            word = *self.words.get(position)?;
        }
        Some(position * BITS + word.trailing_zeros() as usize)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = usize> {
        iter::successors(self.first_from(0), |index| self.first_from(index + 1))
    }
}

#[cfg(all(test, not(ringlog_loom)))]
mod tests {
    use super::IndexSet;

    #[test]
    fn finds_and_counts_numbers_on_both_sides_of_a_word() {
        let kept = [0, 63, 64, 191];
        let mut set = IndexSet::full(192);

        for index in (0..192).chain([5]).filter(|index| !kept.contains(index)) {
            set.remove(index);
        }
        set.insert(63);

        assert_eq!((set.len(), Vec::from_iter(set.iter())), (4, kept.into()));
        assert_eq!(
            [65, 192].map(|start| set.first_from(start)),
            [Some(191), None]
        );
    }
}
