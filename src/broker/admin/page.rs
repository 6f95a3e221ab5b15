//! Building a page of records.

use std::ops::Range;

use super::payload::Payload;
use super::views::{RecordPage, RecordView};
use crate::backend::encoded::EncodedRecords;
use crate::time::Timestamp;
use crate::types::Position;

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
    pub(super) fn extend(&mut self, read: EncodedRecords, convert: impl Fn(u64, &[u8]) -> Payload) {
        debug_assert!(read.next > self.page.next, "a read makes progress");

        for record in read.records {
            self.push(record.offset, record.timestamp, || match record.bytes {
                Ok(bytes) => convert(record.offset, &bytes),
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
