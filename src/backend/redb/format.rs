//! The keys and values of the rows in the store.
//!
//! ```text
//! key                                         value
//! 0 topic 0                                   TopicRow
//! 0 topic 0 'g' group 0 'd' id                DeadLetterRow
//! 0 topic 0 'g' group 0 'o' partition         committed offset
//! 0 topic 0 'g' group 0 's'                   empty; present once a stage has run after the group
//! 0 topic 0 'g' group 0 'w' partition         withheld ranges
//! 0 topic 0 'p' partition                     PartitionRow
//! 1 topic 0 partition end                     chunk: the records before `end`
//! ```
//!
//! Names contain no zero byte, and numbers in keys are big-endian, so rows sort as their fields do.
//! The small rows that each transaction rewrites are next to each other, which keeps them on few
//! pages. Values are in postcard's format. A change to any of this needs a new format version.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::store::Change;
use crate::time::Timestamp;
use crate::types::storage::{StorageError, StorageErrorKind};

/// A key, or the common prefix of several keys.
#[derive(Clone)]
pub(super) struct Key(pub(super) Vec<u8>);

impl Key {
    fn with(&self, parts: &[&[u8]]) -> Self {
        Self([&self.0[..], &parts.concat()].concat())
    }

    /// Returns the prefix of all rows other than chunks.
    pub(super) fn topics() -> Self {
        Self(vec![0])
    }

    pub(super) fn topic(topic: &str) -> Self {
        Self::topics().with(&[topic.as_bytes(), b"\0"])
    }

    pub(super) fn partition(topic: &str, partition: u32) -> Self {
        Self::topic(topic).with(&[b"p", &partition.to_be_bytes()])
    }

    pub(super) fn group(topic: &str, group: &str) -> Self {
        Self::topic(topic).with(&[b"g", group.as_bytes(), b"\0"])
    }

    /// Returns the prefix of one kind of a group's rows.
    pub(super) fn field(&self, field: GroupField) -> Self {
        self.with(&[&[field as u8]])
    }

    /// Returns the prefix of a topic's chunks.
    pub(super) fn chunks(topic: &str) -> Self {
        Self(vec![1]).with(&[topic.as_bytes(), b"\0"])
    }

    /// Appends a partition, an offset or an id.
    pub(super) fn number(&self, number: impl Into<u64>) -> Self {
        self.with(&[&number.into().to_be_bytes()])
    }

    /// Returns the keys that start with this one.
    pub(super) fn prefixed(&self) -> Range<Vec<u8>> {
        // The next byte of a key is text, a tag or the top of a number, so it is never 0xff.
        self.0.clone()..self.with(&[&[0xff]]).0
    }

    /// Returns the keys that consist of this one and a number in `numbers`.
    pub(super) fn numbered(&self, numbers: Range<u64>) -> Range<Vec<u8>> {
        self.number(numbers.start).0..self.number(numbers.end).0
    }

    pub(super) fn put(self, row: &impl Serialize) -> Change {
        let mut value = Vec::new();
        append(&mut value, row);
        Change::Put(self.0, value)
    }
}

#[derive(Clone, Copy)]
#[repr(u8)]
pub(super) enum GroupField {
    DeadLetter = b'd',
    Offset = b'o',
    HasStages = b's',
    Withheld = b'w',
}

fn append(bytes: &mut Vec<u8>, row: &impl Serialize) {
    *bytes = postcard::to_extend(row, std::mem::take(bytes)).expect("a row can be encoded");
}

/// Decodes a value from the front of `bytes`, and advances `bytes` past it.
fn take<'a, R: Deserialize<'a>>(bytes: &mut &'a [u8]) -> Result<R, StorageError> {
    let (row, rest) = postcard::take_from_bytes(bytes)
        .map_err(|error| corrupt(format_args!("a row is malformed: {error}")))?;

    *bytes = rest;
    Ok(row)
}

pub(super) fn parse<'a, R: Deserialize<'a>>(mut bytes: &'a [u8]) -> Result<R, StorageError> {
    take(&mut bytes)
}

pub(super) fn corrupt(details: impl std::fmt::Display) -> StorageError {
    StorageError::new(StorageErrorKind::Corrupt, details)
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct TopicRow {
    pub(super) name: String,
    pub(super) log_id: u64,
    pub(super) partitions: u32,
}

#[derive(Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct PartitionRow {
    pub(super) start: u64,
    /// The records below this offset were removed by age.
    pub(super) expired_end: u64,
    pub(super) end: u64,
    /// The disk space of the chunks.
    pub(super) footprint: u64,
    /// The latest timestamp of any record so far, in nanoseconds.
    pub(super) max_time: u64,
}

/// The header of a chunk: its first offset, its end and its `max_time`, as three `u64`.
const HEADER_LEN: usize = 24;
/// The most bytes that precede a payload: the change of the timestamp, and the length.
const MAX_RECORD_HEADER_LEN: usize = 20;

/// Consecutive records, encoded as one row.
pub(super) struct Chunk<'a> {
    pub(super) offsets: Range<u64>,
    /// The latest timestamp in this chunk or an earlier one, so that chunks are sorted by it.
    pub(super) max_time: Timestamp,
    records: &'a [u8],
}

impl<'a> Chunk<'a> {
    pub(super) fn parse(mut bytes: &'a [u8]) -> Result<Self, StorageError> {
        let header: [[u8; 8]; 3] = take(&mut bytes)?;
        let [start, end, max_time] = header.map(u64::from_le_bytes);

        Ok(Self {
            offsets: start..end,
            max_time: Timestamp::from_nanos(max_time),
            records: bytes,
        })
    }

    /// Returns the offset of the first record whose timestamp is at least `time`.
    pub(super) fn find_time(&self, time: Timestamp) -> Result<Option<u64>, StorageError> {
        if self.max_time < time {
            return Ok(None);
        }

        for record in self.records() {
            let (offset, timestamp, _) = record?;
            if timestamp >= time {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    /// Returns the offset, the timestamp and the payload of each record.
    pub(super) fn records(
        &self,
    ) -> impl Iterator<Item = Result<(u64, Timestamp, &'a [u8]), StorageError>> + use<'a> {
        let mut bytes = self.records;
        let mut time = 0_u64;

        self.offsets.clone().map(move |offset| {
            let (change, payload) = take::<(i64, &[u8])>(&mut bytes)?;
            time = time.wrapping_add_signed(change);

            Ok((offset, Timestamp::from_nanos(time), payload))
        })
    }
}

/// Appends records to a partition, as chunks of at most `max_len` bytes. A larger record gets a
/// chunk of its own.
pub(super) struct ChunkBuilder {
    max_len: usize,
    /// The current chunk, which is empty if it has no records.
    bytes: Vec<u8>,
    offsets: Range<u64>,
    last_time: u64,
    max_time: u64,
    /// The end and the value of each finished chunk.
    finished: Vec<(u64, Vec<u8>)>,
    finished_len: usize,
}

impl ChunkBuilder {
    pub(super) fn new(row: &PartitionRow, max_len: usize) -> Self {
        Self {
            max_len,
            bytes: Vec::new(),
            offsets: row.end..row.end,
            last_time: 0,
            max_time: row.max_time,
            finished: Vec::new(),
            finished_len: 0,
        }
    }

    /// Returns the number of bytes in all chunks.
    pub(super) fn len(&self) -> usize {
        self.finished_len + self.bytes.len()
    }

    pub(super) fn push(&mut self, timestamp: Timestamp, payload: &[u8]) {
        if self.bytes.len() + MAX_RECORD_HEADER_LEN + payload.len() > self.max_len {
            self.finish_chunk();
        }

        // The header is filled in when the chunk is finished.
        if self.bytes.is_empty() {
            self.bytes.reserve(self.max_len);
            self.bytes.resize(HEADER_LEN, 0);
        }

        // The change from the previous timestamp takes fewer bytes than the timestamp itself.
        let time = timestamp.as_nanos();
        let change = time.wrapping_sub(self.last_time) as i64;
        append(&mut self.bytes, &(change, payload.len()));
        self.bytes.extend_from_slice(payload);

        self.last_time = time;
        self.max_time = self.max_time.max(time);
        self.offsets.end += 1;
    }

    fn finish_chunk(&mut self) {
        if self.offsets.is_empty() {
            return;
        }

        let Range { start, end } = self.offsets;
        let header = [start, end, self.max_time].map(u64::to_le_bytes);
        self.bytes[..HEADER_LEN].copy_from_slice(header.as_flattened());

        self.bytes.shrink_to_fit();
        self.finished_len += self.bytes.len();
        self.finished.push((end, std::mem::take(&mut self.bytes)));

        // Each chunk is decoded on its own, so its first timestamp is relative to zero.
        self.offsets.start = end;
        self.last_time = 0;
    }

    /// Returns the end and the value of each chunk, and updates `row` to include them.
    pub(super) fn finish(mut self, row: &mut PartitionRow) -> Vec<(u64, Vec<u8>)> {
        self.finish_chunk();

        row.end = self.offsets.end;
        row.max_time = self.max_time;
        self.finished
    }
}
