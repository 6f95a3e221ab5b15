//! Reading the records and the dead letters of a running broker.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use super::page::{Content, PageBuilder, Selection};
use super::payload::Payload;
use super::views::{DeadLetterView, RecordPage};
use crate::backend::encoded::EncodedRecords;
use crate::backend::inspection::{Inspect, InspectServer};
use crate::broker::topic::state::Entry;
use crate::config::formatter::Formatted;
use crate::dead_letter::AnyDeadLetter;
use crate::error::Error;
use crate::error::causes::WithCauses;
use crate::executor::mode::{Mode, complete};
use crate::executor::with_stack_for;
use crate::group::GroupState;
use crate::log::Log;
use crate::ring::Reader;
use crate::sync::unwind;
use crate::time::Timestamp;

/// The most bytes of a dead letter's error that its view has.
const MAX_ERROR_LEN: usize = 4096;

/// Returns the offsets of the records that each partition of a local topic retains.
pub(super) fn retained_offsets(topic: &Entry) -> Vec<Range<u64>> {
    let logs = &topic.state.topic.logs;

    logs.iter().map(|log| retained(log)).collect()
}

fn retained(log: &Log) -> Range<u64> {
    log.update_start();
    let (start, end) = log.bounds();

    start.offset..end
}

pub(super) fn read_page(topic: &Entry, selection: Selection<'_>) -> Result<RecordPage, Error> {
    let can_select = selection.key.is_none() || topic.presenter.has_keys();
    Error::require(
        can_select,
        "key",
        "the topic has none; see `TopicConfig::key`",
    )?;

    let reader = PageReader {
        topic,
        selection,
        stored: topic.state.backend.inspect(),
    };

    match reader.stored.and_then(Inspect::server) {
        Some(server) => reader.read_remote(server),
        None => reader.read_local(),
    }
}

/// Reads one page of a partition.
struct PageReader<'a> {
    topic: &'a Entry,
    selection: Selection<'a>,
    stored: Option<&'a dyn Inspect>,
}

impl PageReader<'_> {
    fn read_remote(&self, server: &dyn InspectServer) -> Result<RecordPage, Error> {
        let context = &self.topic.state.context;
        let partition = self.selection.partition;
        let retained = complete(server.retained(partition, context.waits(Mode::Block)))?;

        let oldest_time = self.oldest_time(|_| context.runtime.clock.wall_time());
        let mut page = PageBuilder::new(self.selection, retained, oldest_time);

        while let Some(offsets) = page.missing() {
            self.read_stored(offsets, &mut page)?;
        }
        Ok(page.finish())
    }

    fn read_local(&self) -> Result<RecordPage, Error> {
        let partition = self.selection.partition;
        let log = self.topic.state.topic.logs.get(partition as usize);
        let log = log.ok_or(Error::PartitionNotFound(partition))?;

        let oldest_time = self.oldest_time(|max_age| log.retention_time(max_age).time);
        let retained = retained(log);
        let mut page = PageBuilder::new(self.selection, retained.clone(), oldest_time);

        self.read_waiting(log, retained, &mut page);

        // The storage comes first, because a reader of the ring pins a page, which publishers then
        // have to replace.
        let mut storage = log.external();

        while let Some(Range { start, end }) = page.missing() {
            let stored_end = || storage.map_or(0, |storage| storage.high_watermark.offset());

            if start < stored_end() {
                let Err(error) = self.read_stored(start..end.min(stored_end()), &mut page) else {
                    continue;
                };

                // After a failed write, no read will succeed again, but the ring still has the
                // latest records. Any other failure may be temporary, so it is returned instead.
                let failure = log.storage_failure().ok_or(error)?;
                let ring_start = log.ring().start(log.ring().end());
                if start < ring_start {
                    let lost = EncodedRecords::unavailable(start..ring_start, failure.details());
                    page.extend(lost, |_| unreachable!("it has no bytes"));
                }
                storage = None;
                continue;
            }

            match self.read_ring(log, start, &mut page) {
                InRing::Read => page.advance(),
                // The next page must start with this record.
                InRing::BeingPublished => break,
                // The ring overwrites only records that are stored, if the topic stores any.
                InRing::Gone if start < stored_end() => {}
                InRing::Gone => page.advance(),
            }
        }
        Ok(page.finish())
    }

    /// Returns the timestamp below which a record has expired. `now` receives the maximum age.
    fn oldest_time(&self, now: impl FnOnce(Duration) -> Timestamp) -> Timestamp {
        match self.topic.state.topic.max_age {
            Some(max_age) => now(max_age).saturating_sub(max_age),
            None => Timestamp::ZERO,
        }
    }

    /// Adds the records that have left the log, and that a group keeps for a retry or a redrive.
    fn read_waiting(&self, log: &Log, retained: Range<u64>, page: &mut PageBuilder<'_>) {
        for (examined, (offset, group)) in (1..).zip(self.find_waiting(retained)) {
            if let Some(reader) = group
                .partition(self.selection.partition)
                .borrow_copy(offset)
            {
                self.push_borrowed(log, reader, offset, page);
            }

            if page.is_full() || examined == self.selection.span() {
                page.end_at(offset + 1);
                return;
            }
        }
    }

    /// Returns the selected offsets before the start of the log, each with a group that has a copy.
    fn find_waiting(&self, retained: Range<u64>) -> BTreeMap<u64, Arc<GroupState>> {
        let span = self.selection.span();
        let in_log = (retained.end - retained.start).min(span as u64) as usize;

        // Without a first offset, the page has room for the last ones that the log lacks.
        let (first, limit) = match self.selection.from {
            Some(from) => (from, span),
            None if in_log < span => (0, usize::MAX),
            None => return BTreeMap::new(),
        };

        let mut waiting = BTreeMap::new();
        if first >= retained.start {
            return waiting;
        }

        for group in self.topic.state.groups() {
            let view = group.partition(self.selection.partition);
            let offsets = view.copied_records(first..retained.start, limit);

            waiting.extend(offsets.into_iter().map(|offset| (offset, group.clone())));
        }

        while self.selection.from.is_none() && waiting.len() + in_log > span {
            waiting.pop_first();
        }
        waiting
    }

    fn read_ring(&self, log: &Log, offset: u64, page: &mut PageBuilder<'_>) -> InRing {
        // A borrow keeps memory from being reused, so each reader borrows a single record, and only
        // until the formatter or the codec returns.
        let mut reader = Reader::new(log.ring().clone());
        let reason = match reader.fetch(offset, 1) {
            Some(0) => InRing::BeingPublished,
            None => InRing::Gone,
            Some(_) => {
                self.push_borrowed(log, reader, offset, page);
                return InRing::Read;
            }
        };

        log.end_borrow(&mut reader);
        reason
    }

    /// Adds the record that `reader` borrows, and ends that borrow.
    fn push_borrowed(
        &self,
        log: &Log,
        mut reader: Reader,
        offset: u64,
        page: &mut PageBuilder<'_>,
    ) {
        let timestamp = reader.timestamp(offset);
        let copy = self.copy_borrowed(&reader, offset);

        log.end_borrow(&mut reader);
        drop(reader);

        page.push(offset, timestamp, || {
            let (key, copy) = copy?;
            let payload = copy.into_payload();

            Some(Content { key, payload })
        });
    }

    /// Returns the key and the value of a record, unless the selection leaves it out.
    fn copy_borrowed(&self, reader: &Reader, offset: u64) -> Option<(Option<String>, Copied<'_>)> {
        let presenter = &self.topic.presenter;

        let key = presenter.key_of_record(reader, offset);
        if !self.selection.includes(key.as_deref()) {
            return None;
        }

        let copy = match self.stored {
            Some(stored) if !presenter.has_formatter() => Copied::encode(stored, |bytes| {
                stored.codec().encode_record(reader, offset, bytes)
            }),
            _ => Copied::Formatted(presenter.format_record(reader, offset)),
        };
        Some((key, copy))
    }

    fn read_stored(&self, offsets: Range<u64>, page: &mut PageBuilder<'_>) -> Result<(), Error> {
        let stored = self.stored.expect("the topic stores its records");
        let waits = self.topic.state.context.waits(Mode::Block);

        let read = complete(stored.read(self.selection.partition, offsets, waits))?;

        page.extend(read, |bytes| self.show_stored(stored, bytes));
        Ok(())
    }

    /// Converts a stored record, unless the selection leaves it out.
    fn show_stored(&self, stored: &dyn Inspect, bytes: &[u8]) -> Option<Content> {
        let (key, formatted) = self.decode(stored, bytes).unwrap_or_default();

        self.selection.includes(key.as_deref()).then(|| Content {
            key,
            payload: formatted.unwrap_or_else(|| show_bytes(stored, bytes)),
        })
    }

    /// Returns the key of a stored record and, if the selection includes it, what the formatter makes
    /// of it. Returns `None` if the topic has neither function, or the bytes cannot be decoded.
    fn decode(
        &self,
        stored: &dyn Inspect,
        bytes: &[u8],
    ) -> Option<(Option<String>, Option<Payload>)> {
        let codec = stored.codec();
        let presenter = &self.topic.presenter;
        if !presenter.has_keys() && !presenter.has_formatter() {
            return None;
        }

        with_stack_for(codec.payload_size(), || {
            let value = codec.decode(bytes).ok()?;
            let key = presenter.key(&*value);

            let is_wanted = presenter.has_formatter() && self.selection.includes(key.as_deref());
            let formatted = is_wanted.then(|| presenter.format(&*value));

            unwind::contain(|| drop(value));
            Some((key, formatted.map(Payload::from_formatted)))
        })
    }
}

/// The result of looking for a record in the ring.
enum InRing {
    Read,
    BeingPublished,
    Gone,
}

/// What user code has made of a value. It does not borrow that value.
enum Copied<'a> {
    Formatted(Formatted),
    Encoded(&'a dyn Inspect, Result<Vec<u8>, String>),
}

impl<'a> Copied<'a> {
    /// Encodes a value that is not stored yet, so that it looks as it will then.
    fn encode(
        stored: &'a dyn Inspect,
        encode: impl FnOnce(&mut Vec<u8>) -> Result<(), String>,
    ) -> Self {
        let mut bytes = Vec::new();
        let result = encode(&mut bytes);

        Self::Encoded(stored, result.map(|()| bytes))
    }

    fn into_payload(self) -> Payload {
        match self {
            Self::Formatted(formatted) => Payload::from_formatted(formatted),
            Self::Encoded(stored, Ok(bytes)) => show_bytes(stored, &bytes),
            Self::Encoded(_, Err(reason)) => {
                let reason = shorten_error(reason);
                Payload::Unavailable(format!("the value cannot be encoded: {reason}"))
            }
        }
    }
}

/// Converts stored bytes without running user code.
fn show_bytes(stored: &dyn Inspect, bytes: &[u8]) -> Payload {
    let codec = stored.codec().name();

    let message = stored
        .split_envelope(bytes)
        .and_then(|(envelope, body)| Payload::from_stored(codec, body).with_envelope(&envelope));
    message.unwrap_or_else(|| Payload::from_stored(codec, bytes))
}

pub(super) fn view_dead_letter(topic: &Entry, dead_letter: &AnyDeadLetter) -> DeadLetterView {
    let presenter = &topic.presenter;
    let stored = topic.state.backend.inspect();

    // Without a formatter, a stored topic shows the value in the form that its codec writes.
    let payload = match (dead_letter.payload(), dead_letter.bytes(), stored) {
        (Some(value), ..) if presenter.has_formatter() => {
            Payload::from_formatted(presenter.format(value))
        }
        (_, Some(bytes), Some(stored)) => show_bytes(stored, bytes),
        (Some(value), _, Some(stored)) => {
            Copied::encode(stored, |bytes| stored.codec().encode(value, bytes)).into_payload()
        }
        (Some(value), _, None) => Payload::from_formatted(presenter.format(value)),
        (None, ..) => Payload::of_empty_dead_letter(),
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
