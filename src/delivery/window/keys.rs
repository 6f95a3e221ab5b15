//! The keys of the unsettled records in a window with key order.
//!
//! Every record here is `Blocked`, except for the oldest one of each key.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::ops::Range;

use rustc_hash::FxHashMap;

use super::spans::{Spans, State};

#[derive(Clone, Copy, Debug)]
struct KeyedRecord {
    offset: u64,
    /// The hash of the record's key.
    key: u64,
}

#[derive(Clone, Debug, Default)]
pub(super) struct Keys {
    /// The records in offset order.
    records: VecDeque<KeyedRecord>,
    /// The number of records with each key hash. No count is zero.
    counts: FxHashMap<u64, u64>,
}

impl Keys {
    pub(super) fn has_blocked_records(&self) -> bool {
        // Each key has exactly one record that is not blocked.
        self.records.len() > self.counts.len()
    }

    /// Adds a record and returns `true`, if its key is busy.
    pub(super) fn push_if_busy(&mut self, offset: u64, key: u64) -> bool {
        let Some(count) = self.counts.get_mut(&key) else {
            return false;
        };

        *count += 1;
        self.push(offset, key);
        true
    }

    /// Adds a record and returns `true`, unless its key is busy.
    pub(super) fn push_if_free(&mut self, offset: u64, key: u64) -> bool {
        let Entry::Vacant(count) = self.counts.entry(key) else {
            return false;
        };

        count.insert(1);
        self.push(offset, key);
        true
    }

    fn push(&mut self, offset: u64, key: u64) {
        debug_assert!(self.records.back().is_none_or(|last| last.offset < offset));

        self.records.push_back(KeyedRecord { offset, key });
    }

    /// Returns the index of the first record at or after `offset`.
    fn index_of(&self, offset: u64) -> usize {
        self.records
            .partition_point(|record| record.offset < offset)
    }

    /// Forgets the records among `offsets` that are Done, and unblocks their successors.
    pub(super) fn remove_done(&mut self, offsets: Range<u64>, spans: &mut Spans) {
        let mut index = self.index_of(offsets.start);

        while let Some(&record) = self.records.get(index) {
            if record.offset >= offsets.end {
                break;
            }

            if spans.state_of(record.offset) == Some(State::Done) {
                self.remove_at(index);
                self.release_key(record.key, spans);
            } else {
                index += 1;
            }
        }
    }

    fn remove_at(&mut self, index: usize) {
        // Records are usually settled in order, and `remove` is much slower even for the first one.
        if index == 0 {
            self.records.pop_front();
        } else {
            self.records.remove(index);
        }
    }

    /// Forgets a record that has been in flight, and unblocks its successor.
    pub(super) fn remove(&mut self, offset: u64, spans: &mut Spans) {
        // The first record needs no search.
        let record = match self.records.front() {
            Some(first) if first.offset == offset => self.records.pop_front(),
            _ => self.records.remove(self.index_of(offset)),
        };
        let record = record.expect("the record is in the window");
        debug_assert_eq!(record.offset, offset);

        let has_successor = self.release_key(record.key, spans);
        if has_successor {
            spans.normalize();
        }
    }

    /// Counts one record less for `key`. If any remain, unblocks the oldest and returns `true`.
    // A call for each record would add about 25 instructions in key order.
    #[inline(always)]
    fn release_key(&mut self, key: u64, spans: &mut Spans) -> bool {
        // Removing the entry takes one lookup if this is the key's only record.
        let remaining = self.counts.remove(&key).expect("every record is counted") - 1;
        if remaining == 0 {
            return false;
        }

        self.unblock_oldest(key, remaining, spans);
        true
    }

    // Out of line, because `release_key` is inlined and most keys have one record.
    #[inline(never)]
    fn unblock_oldest(&mut self, key: u64, remaining: u64, spans: &mut Spans) {
        self.counts.insert(key, remaining);

        let Some(oldest) = self.records.iter().find(|record| record.key == key) else {
            return;
        };

        // A skip can finish a blocked record, or several records of a key at once. The oldest one
        // is then not blocked.
        if spans.state_of(oldest.offset) == Some(State::Blocked) {
            spans.set_state(oldest.offset, State::Pending);
        }
    }
}
