//! A set of offsets that mostly grows at its back and shrinks at its front.
//!
//! A `RangeSet` would remove and insert an entry of its B-tree for each such change, so this set
//! keeps its ranges in a `VecDeque`. A `VecDeque` needs linear time to remove a record from the
//! middle, as a purge of stored retries does for each one. Such a removal therefore first moves the
//! ranges to a B-tree.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;

use rangemap::RangeSet;

/// Sorted ranges that are neither empty nor adjacent.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges {
    /// Maps the end of each range to its start, which can therefore change in place. It has the
    /// ranges that were in the set at the last removal from the middle, so it is usually empty.
    earlier: BTreeMap<u64, u64>,
    /// The ranges that have been added since.
    later: VecDeque<Range<u64>>,
}

impl Ranges {
    #[inline]
    pub(super) fn first(&self) -> Option<Range<u64>> {
        if self.earlier.is_empty() {
            return self.later.front().cloned();
        }
        self.iter().next()
    }

    pub(super) fn last(&self) -> Option<Range<u64>> {
        self.iter().next_back()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = Range<u64>> {
        let earlier = self.earlier.iter().map(|(&end, &start)| start..end);

        earlier.chain(self.later.iter().cloned())
    }

    pub(super) fn contains(&self, offset: u64) -> bool {
        let range = self.ending_after(offset).next();

        range.is_some_and(|range| range.start <= offset)
    }

    /// Returns how many of `offsets` are in the set.
    pub(super) fn count(&self, offsets: Range<u64>) -> u64 {
        self.ending_after(offsets.start)
            .take_while(|range| range.start < offsets.end)
            .map(|range| range.end.min(offsets.end) - range.start.max(offsets.start))
            .sum()
    }

    /// Returns the ranges that contain `offset` or a later one, in order.
    fn ending_after(&self, offset: u64) -> impl Iterator<Item = Range<u64>> {
        let earlier = self.earlier.range((Excluded(offset), Unbounded));
        let index = self.later.partition_point(|range| range.end <= offset);
        let later = self.later.range(index..).cloned();

        earlier.map(|(&end, &start)| start..end).chain(later)
    }

    /// Adds `offsets`, which must come after all others.
    pub(super) fn push(&mut self, offsets: Range<u64>) {
        if offsets.is_empty() {
            return;
        }

        debug_assert!(self.last().is_none_or(|last| last.end <= offsets.start));

        match self.later.back_mut() {
            Some(last) if last.end == offsets.start => last.end = offsets.end,
            Some(_) => self.later.push_back(offsets),
            None => {
                // The last range of the tree may be adjacent, and must then be joined to this one.
                let start = self.earlier.remove(&offsets.start).unwrap_or(offsets.start);
                self.later.push_back(start..offsets.end);
            }
        }
    }

    /// Removes the offsets below `end`, and returns their number.
    pub(super) fn remove_below(&mut self, end: u64) -> u64 {
        let mut count = 0;

        while let Some(mut first) = self.earlier.first_entry() {
            if *first.key() > end {
                return count + advance(first.get_mut(), end);
            }

            let (first_end, first_start) = first.remove_entry();
            count += first_end - first_start;
        }

        while let Some(first) = self.later.front_mut() {
            if first.end > end {
                return count + advance(&mut first.start, end);
            }

            count += first.end - first.start;
            self.later.pop_front();
        }

        count
    }

    /// Removes `offsets`, which must not be empty, from anywhere in the set.
    pub(super) fn remove(&mut self, offsets: Range<u64>) {
        debug_assert!(!offsets.is_empty());

        let later = self.later.drain(..).map(|range| (range.end, range.start));
        self.earlier.extend(later);

        loop {
            let next = self.ending_after(offsets.start).next();
            let Some(range) = next.filter(|range| range.start < offsets.end) else {
                return;
            };

            // The part before `offsets` has a different end, so it needs an entry of its own.
            if range.start < offsets.start {
                self.earlier.insert(offsets.start, range.start);
            }

            if range.end > offsets.end {
                self.earlier.insert(range.end, offsets.end);
                return;
            }
            self.earlier.remove(&range.end);
        }
    }
}

impl From<RangeSet<u64>> for Ranges {
    fn from(set: RangeSet<u64>) -> Self {
        Self {
            earlier: BTreeMap::new(),
            later: set.into_iter().collect(),
        }
    }
}

/// Moves `start` to `offset` if that is later, and returns how far it has moved.
fn advance(start: &mut u64, offset: u64) -> u64 {
    let distance = offset.saturating_sub(*start);
    *start += distance;

    distance
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    /// Each position is relative to the set, so that most operations change it.
    #[derive(Clone, Copy, Debug)]
    enum Operation {
        Push { after_end: u64, len: u64 },
        Remove { before_end: u64, len: u64 },
        RemoveBelow { before_end: u64 },
        ConvertFromSet,
    }

    fn operation() -> impl Strategy<Value = Operation> {
        prop_oneof![
            4 => (0..3_u64, 0..5_u64)
                .prop_map(|(after_end, len)| Operation::Push { after_end, len }),
            2 => (0..20_u64, 1..8_u64)
                .prop_map(|(before_end, len)| Operation::Remove { before_end, len }),
            1 => (0..30_u64).prop_map(|before_end| Operation::RemoveBelow { before_end }),
            1 => Just(Operation::ConvertFromSet),
        ]
    }

    fn count(set: &RangeSet<u64>, offsets: Range<u64>) -> u64 {
        offsets.filter(|offset| set.contains(offset)).count() as u64
    }

    fn apply(operation: Operation, ranges: &mut Ranges, expected: &mut RangeSet<u64>) {
        let end = expected.last().map_or(0, |last| last.end);

        match operation {
            Operation::Push { after_end, len } => {
                let offsets = end + after_end..end + after_end + len;
                ranges.push(offsets.clone());

                // A `RangeSet` panics on an empty range.
                if len > 0 {
                    expected.insert(offsets);
                }
            }
            Operation::Remove { before_end, len } => {
                let start = end.saturating_sub(before_end);
                let offsets = start..start + len;
                assert_eq!(
                    ranges.count(offsets.clone()),
                    count(expected, offsets.clone())
                );

                ranges.remove(offsets.clone());
                expected.remove(offsets);
            }
            Operation::RemoveBelow { before_end } => {
                let limit = end.saturating_sub(before_end) + 1;

                assert_eq!(ranges.remove_below(limit), count(expected, 0..limit));
                expected.remove(0..limit);
            }
            Operation::ConvertFromSet => *ranges = expected.clone().into(),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            rng_seed: RngSeed::Fixed(0),
            ..ProptestConfig::default()
        })]

        #[test]
        fn ranges_equal_a_range_set_after_each_operation(operations in vec(operation(), 0..60)) {
            let mut ranges = Ranges::default();
            let mut expected = RangeSet::new();

            for operation in operations {
                apply(operation, &mut ranges, &mut expected);

                prop_assert_eq!(Vec::from_iter(ranges.iter()), Vec::from_iter(expected.clone()));
                prop_assert_eq!(ranges.first(), expected.first().cloned());
                prop_assert_eq!(ranges.last(), expected.last().cloned());

                for offset in 0..=expected.last().map_or(0, |last| last.end) {
                    prop_assert_eq!(ranges.contains(offset), expected.contains(&offset));
                }
            }
        }
    }
}
