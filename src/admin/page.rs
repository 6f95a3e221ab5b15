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

/// The most records that one search examines.
pub(super) const MAX_SEARCHED: usize = 5000;

/// Which records of a partition a page has.
#[derive(Clone, Copy)]
pub(super) struct Selection<'a> {
    pub(super) partition: u32,
    /// The first offset. Without it, the page has the last records.
    pub(super) from: Option<u64>,
    pub(super) limit: usize,
    /// Leaves out the records that do not have this key.
    pub(super) key: Option<&'a str>,
}

impl Selection<'_> {
    /// Returns the most records that a page examines.
    pub(super) fn span(&self) -> usize {
        match self.key {
            Some(_) if self.limit > 0 => MAX_SEARCHED,
            _ => self.limit,
        }
    }

    pub(super) fn includes(&self, key: Option<&str>) -> bool {
        self.key.is_none() || self.key == key
    }
}

/// What a page shows of a record's value.
pub(super) struct Content {
    pub(super) key: Option<String>,
    pub(super) payload: Payload,
}

impl Content {
    pub(super) fn without_key(payload: Payload) -> Self {
        Self { key: None, payload }
    }
}

/// Collects the records of a page, from as many reads as that takes.
pub(super) struct PageBuilder<'a> {
    selection: Selection<'a>,
    page: RecordPage,
    end: u64,
    /// A record with an earlier timestamp has expired, and is left out. Storage can still have it,
    /// because it removes whole chunks.
    oldest_time: Timestamp,
}

impl<'a> PageBuilder<'a> {
    pub(super) fn new(
        selection: Selection<'a>,
        retained: Range<u64>,
        oldest_time: Timestamp,
    ) -> Self {
        let span = selection.span() as u64;
        let start = selection.from.unwrap_or(retained.end.saturating_sub(span));
        let start = start.clamp(retained.start, retained.end);

        Self {
            selection,
            end: start.saturating_add(span).min(retained.end),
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

    /// Adds the result of a read. `convert` receives the bytes of each record, and returns `None` if
    /// the selection leaves it out.
    pub(super) fn extend(
        &mut self,
        read: EncodedRecords,
        convert: impl Fn(&[u8]) -> Option<Content>,
    ) {
        debug_assert!(read.next > self.page.next, "a read makes progress");
        let shows_unavailable = self.selection.includes(None);

        for record in read.records {
            if record.offset >= self.end {
                self.page.next = self.end;
                return;
            }

            self.push(record.offset, record.timestamp, || match record.bytes {
                Ok(bytes) => convert(&bytes),
                Err(reason) => {
                    shows_unavailable.then(|| Content::without_key(Payload::Unavailable(reason)))
                }
            });
        }
        self.page.next = read.next;
    }

    pub(super) fn push(
        &mut self,
        offset: u64,
        timestamp: Option<Timestamp>,
        content: impl FnOnce() -> Option<Content>,
    ) {
        // A record before the start is a group's copy, which a redrive delivers at any age.
        let is_in_log = offset >= self.page.retained.start;
        if is_in_log && timestamp.is_some_and(|time| time < self.oldest_time) {
            return;
        }
        let Some(Content { key, payload }) = content() else {
            return;
        };

        let partition = self.selection.partition;
        self.page.records.push(RecordView {
            position: Position { partition, offset },
            timestamp,
            key,
            payload,
        });

        // A search can fill its page before it has examined all of its records.
        if self.is_full() {
            self.end = offset + 1;
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.page.records.len() == self.selection.limit
    }

    /// Ends the page, so that the next one starts at `next`.
    pub(super) fn end_at(&mut self, next: u64) {
        self.page.next = next;
        self.end = next;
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
