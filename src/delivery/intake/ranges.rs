//! A set of offsets that mostly grows at its back and shrinks at its front.
//!
//! A `RangeSet` would remove and insert an entry of its B-tree for each such change. This set
//! changes the first or the last range in place. A `VecDeque` could do that too, but would need
//! linear time to remove a record from the middle, as a purge of stored retries does for each one.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};
use std::ops::Range;

use rangemap::RangeSet;

/// Sorted ranges that are neither empty nor adjacent.
#[derive(Clone, Debug, Default)]
pub(super) struct Ranges {
    /// Maps the end of each range but the last to its start, which can therefore change in place.
    earlier: BTreeMap<u64, u64>,
    /// This is outside the map, because its end changes too. It is `None` only if the set is empty.
    last: Option<Range<u64>>,
}

impl Ranges {
    pub(super) fn first(&self) -> Option<Range<u64>> {
        match self.earlier.first_key_value() {
            Some((&end, &start)) => Some(start..end),
            None => self.last(),
        }
    }

    pub(super) fn last(&self) -> Option<Range<u64>> {
        self.last.clone()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = Range<u64>> {
        let earlier = self.earlier.iter().map(|(&end, &start)| start..end);

        earlier.chain(self.last())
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
        let last = self.last().filter(|last| last.end > offset);

        earlier.map(|(&end, &start)| start..end).chain(last)
    }

    /// Adds `offsets`, which must come after all others.
    pub(super) fn push(&mut self, offsets: Range<u64>) {
        if offsets.is_empty() {
            return;
        }

        match &mut self.last {
            Some(last) if last.end == offsets.start => last.end = offsets.end,
            Some(last) => {
                debug_assert!(last.end < offsets.start);
                self.earlier.insert(last.end, last.start);
                *last = offsets;
            }
            None => self.last = Some(offsets),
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

        if let Some(last) = &mut self.last {
            count += advance(&mut last.start, end.min(last.end));

            if last.is_empty() {
                self.last = None;
            }
        }

        count
    }

    /// Removes `offsets`, which must not be empty, from anywhere in the set.
    pub(super) fn remove(&mut self, offsets: Range<u64>) {
        debug_assert!(!offsets.is_empty());

        loop {
            let next = self.ending_after(offsets.start).next();
            let Some(range) = next.filter(|range| range.start < offsets.end) else {
                return;
            };

            // The part before `offsets` has a different end, so it needs an entry of its own.
            if range.start < offsets.start {
                self.earlier.insert(offsets.start, range.start);
            }
            self.shorten(offsets.end..range.end);

            if range.end >= offsets.end {
                return;
            }
        }
    }

    /// Replaces the range that has the same end as `rest`, or removes it if `rest` starts at or
    /// after that end.
    fn shorten(&mut self, rest: Range<u64>) {
        let is_last = self.last().is_some_and(|last| last.end == rest.end);

        if is_last && rest.is_empty() {
            self.last = self.earlier.pop_last().map(|(end, start)| start..end);
        } else if is_last {
            self.last = Some(rest);
        } else if rest.is_empty() {
            self.earlier.remove(&rest.end);
        } else {
            self.earlier.insert(rest.end, rest.start);
        }
    }
}

impl From<RangeSet<u64>> for Ranges {
    fn from(set: RangeSet<u64>) -> Self {
        let mut ranges = set.into_iter();
        let last = ranges.next_back();

        // Collecting builds the map in bulk, which is much faster than a `push` for each range.
        let earlier = ranges.map(|range| (range.end, range.start)).collect();

        Self { earlier, last }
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
