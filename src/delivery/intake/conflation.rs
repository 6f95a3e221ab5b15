//! The newest record of each key in a group that conflates.
//!
//! A record that replaces another goes to the back of the queue, so a key that changes faster than
//! the others would never reach the front. A record is therefore not replaced once its key has
//! waited for more deliveries than the queue has ever held records.

use rustc_hash::FxHashMap;

/// The number of settled records that are never worth a pass over the map.
const PRUNE_SLACK: usize = 64;

#[derive(Clone, Debug, Default)]
pub(super) struct Conflation {
    /// The newest record of each key digest. It may be settled already.
    newest: FxHashMap<u128, Newest>,
    /// The number of records that have left the queue for the window.
    admitted: u64,
    /// The most records that the queue has held.
    peak_len: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Newest {
    pub(super) offset: u64,
    /// The value of `Conflation::admitted` when the key began to wait.
    since: u64,
}

impl Conflation {
    pub(super) fn newest(&self, key: u128) -> Option<Newest> {
        self.newest.get(&key).copied()
    }

    pub(super) fn count_admitted(&mut self, count: u64) {
        self.admitted += count;
    }

    /// Returns `true` if the record's key has waited too long for the record to be replaced.
    pub(super) fn is_starving(&self, record: Newest) -> bool {
        self.admitted - record.since > self.peak_len
    }

    /// Returns the record as if its key had just begun to wait.
    pub(super) fn restart(&self, record: Newest) -> Newest {
        Newest {
            since: self.admitted,
            ..record
        }
    }

    /// Adds a record, with which the queue has `len` records.
    pub(super) fn insert(&mut self, key: u128, offset: u64, replaced: Option<Newest>, len: u64) {
        // A replacement continues the wait of its key.
        let since = replaced.map_or(self.admitted, |old| old.since);

        self.newest.insert(key, Newest { offset, since });
        self.peak_len = self.peak_len.max(len);
    }

    /// Forgets the settled records, if they clearly outnumber the `unsettled` ones.
    pub(super) fn prune(&mut self, unsettled: u64, is_settled: impl Fn(u64) -> bool) {
        // Each pass removes at least half of the entries, so the cost per record is constant.
        if self.newest.len() as u64 <= 2 * unsettled + PRUNE_SLACK as u64 {
            return;
        }

        self.newest.retain(|_, newest| !is_settled(newest.offset));
        self.newest.shrink_to(2 * (self.newest.len() + PRUNE_SLACK));
    }
}
