//! The records for which a filter or a key function has failed.
//!
//! Such a record waits in the window like any other, so that order, retries and dead letters apply
//! to it. When its turn comes, a member acquires it alone, and carries out its [`Check`] instead of
//! passing it to a handler. It leaves this set when a check succeeds or the record is settled.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

/// What a member does with an unchecked record. The strings describe the failure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Check {
    /// Fail the record, because its filter has failed. This is its first attempt.
    Fail(Arc<str>),
    /// Call the filter again.
    Repeat,
    /// Reject the record, because its key is unknown. Later records of that key may have overtaken
    /// it by the time of a retry, so it must not be retried.
    Reject(Arc<str>),
}

#[derive(Clone, Debug, Default)]
pub(super) struct Unchecked(BTreeMap<u64, Check>);

impl Unchecked {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn insert(&mut self, offset: u64, check: Check) {
        self.0.insert(offset, check);
    }

    pub(super) fn remove(&mut self, offset: u64) {
        self.0.remove(&offset);
    }

    pub(super) fn retain(&mut self, keep: impl Fn(u64) -> bool) {
        self.0.retain(|&offset, _| keep(offset));
    }

    /// Returns the first of `offsets` that is unchecked.
    #[inline]
    pub(super) fn first_in(&self, offsets: Range<u64>) -> Option<u64> {
        if self.is_empty() {
            return None;
        }

        self.0.range(offsets).next().map(|(&offset, _)| offset)
    }

    /// Returns the end of the longest prefix of `offsets` that may be delivered together.
    #[inline]
    pub(super) fn end_of_delivery(&self, offsets: Range<u64>) -> u64 {
        // An unchecked record is delivered alone.
        match self.first_in(offsets.clone()) {
            None => offsets.end,
            Some(offset) => offset.max(offsets.start + 1),
        }
    }

    /// Returns the check for this attempt of a record, or `None` if a handler may receive it.
    #[inline]
    pub(super) fn next_check(&mut self, offset: u64) -> Option<Check> {
        let stored = self.0.get_mut(&offset)?;
        let check = stored.clone();

        // The stored failure was the first attempt. Each later one calls the filter again.
        if matches!(check, Check::Fail(_)) {
            *stored = Check::Repeat;
        }

        Some(check)
    }

    /// Forgets the settled records, if they clearly outnumber the `unsettled` ones.
    pub(super) fn prune(&mut self, unsettled: u64, is_settled: impl Fn(u64) -> bool) {
        // Each pass removes at least half of the entries, so the cost per record is constant.
        if self.0.len() as u64 > 2 * unsettled {
            self.retain(|offset| !is_settled(offset));
        }
    }
}
