//! Building pages of records, retries and delayed keys, for either kind of target.

use std::cmp::Reverse;
use std::ops::Range;

use super::payload::Payload;
use super::views::{DelayedKey, RecordPage, RecordView};
use crate::backend::encoded::EncodedRecords;
use crate::error::Error;
use crate::position::Position;
use crate::stats::Retry;
use crate::time::Timestamp;

/// Collects the records of a page, from as many reads as that takes.
pub(super) struct PageBuilder {
    partition: u32,
    page: RecordPage,
    end: u64,
    /// A record with an earlier timestamp has expired, and is left out. Storage can still have it,
    /// because it removes whole chunks.
    oldest_time: Timestamp,
}

impl PageBuilder {
    /// Begins a page of `limit` offsets from `from` on, or else of the last ones.
    pub(super) fn new(
        partition: u32,
        retained: Range<u64>,
        from: Option<u64>,
        limit: usize,
        oldest_time: Timestamp,
    ) -> Self {
        let limit = limit as u64;
        let start = from.unwrap_or(retained.end.saturating_sub(limit));
        let start = start.clamp(retained.start, retained.end);

        Self {
            partition,
            end: start.saturating_add(limit).min(retained.end),
            oldest_time,
            page: RecordPage {
                retained,
                records: Vec::new(),
                next: start,
            },
        }
    }

    /// Returns the offsets that have yet to be read, if there are any.
    pub(super) fn missing(&self) -> Option<Range<u64>> {
        (self.page.next < self.end).then_some(self.page.next..self.end)
    }

    /// Adds the result of a read. `convert` receives the offset and the bytes of each record.
    pub(super) fn extend(&mut self, read: EncodedRecords, convert: impl Fn(&[u8]) -> Payload) {
        debug_assert!(read.next > self.page.next, "a read makes progress");

        for record in read.records {
            self.push(record.offset, record.timestamp, || match record.bytes {
                Ok(bytes) => convert(&bytes),
                Err(reason) => Payload::Unavailable(reason),
            });
        }
        self.page.next = read.next;
    }

    pub(super) fn push(
        &mut self,
        offset: u64,
        timestamp: Option<Timestamp>,
        payload: impl FnOnce() -> Payload,
    ) {
        if timestamp.is_some_and(|time| time < self.oldest_time) {
            return;
        }

        let partition = self.partition;
        self.page.records.push(RecordView {
            position: Position { partition, offset },
            timestamp,
            payload: payload(),
        });
    }

    /// Moves to the next offset.
    pub(super) fn advance(&mut self) {
        self.page.next += 1;
    }

    pub(super) fn finish(self) -> RecordPage {
        self.page
    }
}

/// Returns up to `limit` retries from a position on, continuing in the later of `partitions`.
///
/// `read` returns up to the given number of retries from a position on, within that partition.
pub(super) fn collect_retries(
    partitions: Range<u32>,
    from: Position,
    limit: usize,
    read: impl Fn(Position, usize) -> Result<Vec<Retry>, Error>,
) -> Result<Vec<Retry>, Error> {
    // This read also rejects a partition that does not exist.
    let mut retries = read(from, limit)?;

    for partition in from.partition + 1..partitions.end {
        if retries.len() == limit {
            break;
        }

        let start = Position {
            partition,
            offset: 0,
        };
        retries.extend(read(start, limit - retries.len())?);
    }
    Ok(retries)
}

/// Returns the `limit` keys of all `partitions` that have the most waiting records.
///
/// `read` returns the keys of a partition, each as its oldest record and the number of its records.
pub(super) fn collect_delayed_keys(
    partitions: Range<u32>,
    limit: usize,
    read: impl Fn(u32) -> Result<Vec<(Retry, u64)>, Error>,
) -> Result<Vec<DelayedKey>, Error> {
    let mut keys = Vec::new();

    for partition in partitions {
        for (oldest, waiting) in read(partition)? {
            keys.push(DelayedKey { oldest, waiting });
        }

        // Cutting the list after each partition bounds its memory.
        keys.sort_by_key(|key| (Reverse(key.waiting), key.oldest.position));
        keys.truncate(limit);
    }
    Ok(keys)
}
