//! The keys of the unsettled records in a window with key order.
//!
//! Every record here is `Blocked`, except for the oldest one of each key.

use std::collections::VecDeque;
use std::collections::hash_map::Entry;
use std::ops::Range;

use rustc_hash::FxHashMap;

use super::spans::{Spans, State};

#[derive(Clone, Debug, Default)]
pub(super) struct Keys {
    /// The offset and the key hash of each record, in offset order.
    records: VecDeque<(u64, u64)>,
    /// The number of records with each key hash.
    counts: FxHashMap<u64, u64>,
}

impl Keys {
    pub(super) fn is_busy(&self, key: u64) -> bool {
        self.counts.contains_key(&key)
    }

    pub(super) fn has_blocked_records(&self) -> bool {
        self.records.len() > self.counts.len()
    }

    pub(super) fn push(&mut self, offset: u64, key: u64) {
        self.records.push_back((offset, key));
        *self.counts.entry(key).or_default() += 1;
    }

    /// Adds a record and returns `true`, unless its key is busy.
    pub(super) fn push_if_free(&mut self, offset: u64, key: u64) -> bool {
        let Entry::Vacant(count) = self.counts.entry(key) else {
            return false;
        };
        count.insert(1);
        self.records.push_back((offset, key));
        true
    }

    /// Forgets the records among `offsets` that are Done, and unblocks their successors.
    pub(super) fn remove_done(&mut self, offsets: Range<u64>, spans: &mut Spans) {
        let mut index = self
            .records
            .partition_point(|&(offset, _)| offset < offsets.start);
        while let Some(&(offset, key)) = self.records.get(index).filter(|r| r.0 < offsets.end) {
            if spans.state_of(offset) == Some(State::Done) {
                self.remove_at(index);
                self.release_key(key, spans);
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
    #[inline(never)]
    pub(super) fn remove(&mut self, offset: u64, spans: &mut Spans) {
        let record = match self.records.front() {
            Some(first) if first.0 == offset => self.records.pop_front(),
            _ => self
                .records
                .remove(self.records.partition_point(|record| record.0 < offset)),
        };
        if self.release_key(record.expect("the record is in the window").1, spans) {
            spans.normalize();
        }
    }

    /// Counts one record less for `key`. If any remain, unblocks the oldest and returns `true`.
    #[inline(always)]
    fn release_key(&mut self, key: u64, spans: &mut Spans) -> bool {
        let remaining = self.counts.remove(&key).expect("every record is counted") - 1;
        if remaining > 0 {
            self.unblock_oldest(key, remaining, spans);
        }
        remaining > 0
    }

    #[inline(never)]
    fn unblock_oldest(&mut self, key: u64, remaining: u64, spans: &mut Spans) {
        self.counts.insert(key, remaining);
        let oldest = self
            .records
            .iter()
            .find(|record| record.1 == key)
            .map(|record| record.0);
        if let Some(oldest) = oldest.filter(|&at| spans.state_of(at) == Some(State::Blocked)) {
            spans
                .isolate(oldest..oldest + 1)
                .for_each(|span| span.state = State::Pending);
        }
    }
}
