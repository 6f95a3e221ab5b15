//! Reading the records and the dead letters of a running broker.

use std::fmt::{self, Write};
use std::ops::Range;

use super::payload::Payload;
use super::views::{DeadLetterView, RecordPage, RecordView};
use crate::backend::encoded::EncodedRecords;
use crate::broker::topic_state::Entry;
use crate::ring::Reader;
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::types::Position;
use crate::types::causes::WithCauses;
use crate::types::dead_letter::AnyDeadLetter;
use crate::types::error::Error;

/// The most bytes of a dead letter's error that its view has.
const MAX_ERROR_LEN: usize = 4096;

/// Collects the records of a page, from as many reads as that takes.
pub(super) struct PageBuilder {
    partition: u32,
    page: RecordPage,
    end: u64,
    /// An earlier record has expired. Storage can still have it, because it removes whole chunks.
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

    fn push(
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

    pub(super) fn finish(self) -> RecordPage {
        self.page
    }
}

/// Returns the offsets of the records that each partition retains.
pub(super) fn retained_offsets(topic: &Entry) -> Result<Vec<Range<u64>>, Error> {
    let mut partitions = Vec::new();
    for log in topic.state.topic.logs.iter() {
        let (start, end) = log.bounds();
        partitions.push(start.offset..end);
    }
    Ok(partitions)
}

pub(super) fn read_page(
    topic: &Entry,
    partition: u32,
    from: Option<u64>,
    limit: usize,
) -> Result<RecordPage, Error> {
    let log = topic.state.topic.logs.get(partition as usize);
    let log = log.ok_or(Error::PartitionNotFound(partition))?;

    let (start, end) = log.bounds();
    let mut page = PageBuilder::new(partition, start.offset..end, from, limit, Timestamp::ZERO);

    while let Some(Range { start: next, .. }) = page.missing() {
        // A reader keeps its page and the values on it alive, so each one borrows a single record,
        // and only until the formatter returns.
        let mut reader = Reader::new(log.ring().clone());
        let record = match reader.fetch(next, 1) {
            // The record is still being published, so the next page must start with it.
            Some(0) => break,
            Some(_) => {
                let formatted = topic.presenter.format_record(&reader, next);
                Some((reader.timestamp(next), formatted))
            }
            None => None,
        };

        // The borrow may have kept a record alive that was acknowledged in the meantime.
        if reader.release() {
            log.reclaim();
        }
        drop(reader);

        if let Some((timestamp, formatted)) = record {
            page.push(next, timestamp, || formatted.into_payload());
        }
        page.page.next += 1;
    }

    Ok(page.finish())
}

pub(super) fn view_dead_letter(topic: &Entry, dead_letter: &AnyDeadLetter) -> DeadLetterView {
    let presenter = &topic.presenter;

    let payload = match (dead_letter.payload(), dead_letter.bytes()) {
        (Some(value), _) if presenter.has_formatter() => presenter.format(value).into_payload(),
        (_, Some(bytes)) => Payload::from_stored("", bytes),
        (Some(value), None) => presenter.format(value).into_payload(),
        (None, None) => Payload::of_empty_dead_letter(),
    };

    DeadLetterView {
        id: dead_letter.id().expect("a listed dead letter has an id"),
        position: dead_letter.position(),
        key: dead_letter.payload().and_then(|value| presenter.key(value)),
        attempts: dead_letter.attempts(),
        error_kind: dead_letter.kind().into(),
        error: shorten_error(WithCauses(dead_letter.error())),
        failed_at: dead_letter.failed_at(),
        payload,
    }
}

/// Returns the start of an error's text. Its `Display` is user code, which may panic or never end.
pub(super) fn shorten_error(error: impl fmt::Display) -> String {
    struct Limited(String);

    impl Write for Limited {
        fn write_str(&mut self, text: &str) -> fmt::Result {
            for character in text.chars() {
                if self.0.len() + character.len_utf8() > MAX_ERROR_LEN {
                    return Err(fmt::Error);
                }
                self.0.push(character);
            }
            Ok(())
        }
    }

    let mut text = Limited(String::new());
    unwind::contain(|| write!(text, "{error}"));
    text.0
}
