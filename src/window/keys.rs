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

    /// Forgets the records among `offsets` that are Done, and unblocks their successors.
    pub(super) fn remove_done(&mut self, offsets: Range<u64>, spans: &mut Spans) {
        let mut index = self.records.partition_point(|&(offset, _)| offset < offsets.start);
        while let Some(&(offset, key)) = self.records.get(index).filter(|r| r.0 < offsets.end) {
            if spans.state_of(offset) != Some(State::Done) {
                index += 1;
                continue;
            }
            self.records.remove(index);
            match self.counts.entry(key) {
                Entry::Occupied(mut count) if *count.get() > 1 => *count.get_mut() -= 1,
                Entry::Occupied(count) => {
                    count.remove();
                    continue;
                }
                Entry::Vacant(_) => unreachable!("every record is counted"),
            }
            let oldest = self.records.iter().find(|record| record.1 == key).map(|record| record.0);
            if let Some(oldest) = oldest.filter(|&at| spans.state_of(at) == Some(State::Blocked)) {
                spans.isolate(oldest..oldest + 1).for_each(|span| span.state = State::Pending);
            }
        }
    }
}
