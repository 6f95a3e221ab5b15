//! Consecutive records, encoded as one row.
//!
//! ```text
//! chunk    start:u64  end:u64  max_time:u64  kind:u8  body
//! body     PLAIN: records    LZ4: length:u32 and the compressed records    LOST: nothing
//! record   the change of the timestamp, a `RecordHeader` and the payload, in postcard's format
//! ```
//!
//! The fixed-size numbers are little-endian. A record has no payload if the writer of an earlier
//! version could not encode it. A lost chunk stands for records that a salvage has not found.

use std::borrow::Cow;
use std::mem;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::delayed::DelayedRow;
use super::rows::{PartitionRow, append, corrupt, take};
use crate::error::StorageError;
use crate::time::Timestamp;

const HEADER_LEN: usize = 25;

const PLAIN: u8 = 0;
const LZ4: u8 = 1;
const LOST: u8 = 2;

/// The most bytes that precede a payload: the change of the timestamp, the tag and the length.
const MAX_RECORD_HEADER_LEN: usize = 21;

/// The most bytes that the id of a delayed record adds to that.
const MAX_ID_LEN: usize = 10;

/// Setting up the compression of fewer bytes takes longer than writing them.
const MIN_COMPRESSED_LEN: usize = 512;

/// No byte of LZ4 expands to more than this many, which bounds what a chunk can allocate.
const MAX_EXPANSION: usize = 255;

/// What precedes the bytes of a payload.
#[derive(Serialize, Deserialize)]
enum RecordHeader {
    WithoutPayload,
    Published {
        len: usize,
    },
    /// The id tells a salvage that the record's row is obsolete, even if it finds no other trace.
    Delayed {
        id: u64,
        len: usize,
    },
}

pub(crate) struct Chunk<'a> {
    pub(crate) offsets: Range<u64>,
    /// The latest timestamp in this chunk or an earlier one, so that chunks are sorted by it.
    pub(crate) max_time: Timestamp,
    kind: u8,
    body: &'a [u8],
}

impl<'a> Chunk<'a> {
    /// Parses the header of a chunk.
    pub(crate) fn parse(mut bytes: &'a [u8]) -> Result<Self, StorageError> {
        let (header, kind): ([[u8; 8]; 3], u8) = take(&mut bytes)?;
        let [start, end, max_time] = header.map(u64::from_le_bytes);

        if start >= end || kind > LOST {
            return Err(corrupt("the header of a chunk is malformed"));
        }

        Ok(Self {
            offsets: start..end,
            max_time: Timestamp::from_nanos(max_time),
            kind,
            body: bytes,
        })
    }

    /// Returns the value of a chunk that stands for lost records.
    pub(crate) fn lost(offsets: Range<u64>, max_time: u64) -> Vec<u8> {
        header(offsets, max_time, LOST)
    }

    pub(crate) fn is_lost(&self) -> bool {
        self.kind == LOST
    }

    /// Decompresses the records. A lost chunk has none.
    pub(crate) fn records(&self) -> Result<Records<'a>, StorageError> {
        let Range { start, end } = self.offsets;

        let (offsets, bytes) = match self.kind {
            PLAIN => (start..end, Cow::Borrowed(self.body)),
            LZ4 => (start..end, Cow::Owned(decompress(self.body)?)),
            _ => (start..start, Cow::default()),
        };
        Ok(Records { offsets, bytes })
    }

    /// Returns the latest timestamp of this chunk's own records, if it has any.
    pub(crate) fn own_max_time(&self) -> Result<Option<Timestamp>, StorageError> {
        let records = self.records()?;

        Ok(records.parse()?.iter().map(|r| r.timestamp).max())
    }

    /// Returns the offset of the first record whose timestamp is at least `time`.
    pub(crate) fn find_time(&self, time: Timestamp) -> Result<Option<u64>, StorageError> {
        if self.max_time < time {
            return Ok(None);
        }

        let records = self.records()?;
        let found = records.parse()?.into_iter().find(|r| r.timestamp >= time);
        Ok(found.map(|record| record.offset))
    }
}

/// The uncompressed records of a chunk.
pub(crate) struct Records<'a> {
    offsets: Range<u64>,
    bytes: Cow<'a, [u8]>,
}

pub(crate) struct Record<'a> {
    pub(crate) offset: u64,
    pub(crate) timestamp: Timestamp,
    pub(crate) payload: Option<&'a [u8]>,
    /// The [id](DelayedRow::id) of the record, if it has been delayed.
    pub(crate) delayed_id: Option<u64>,
}

impl Records<'_> {
    pub(crate) fn parse(&self) -> Result<Vec<Record<'_>>, StorageError> {
        let mut bytes = &self.bytes[..];
        let mut time = 0_u64;
        let mut records = Vec::new();

        // Each record takes bytes, so this ends however many offsets the header claims.
        for offset in self.offsets.clone() {
            let (change, header) = take(&mut bytes)?;
            time = time.wrapping_add_signed(change);

            let (payload, delayed_id) = match header {
                RecordHeader::WithoutPayload => (None, None),
                RecordHeader::Published { len } => (Some(take_bytes(&mut bytes, len)?), None),
                RecordHeader::Delayed { id, len } => (Some(take_bytes(&mut bytes, len)?), Some(id)),
            };

            records.push(Record {
                offset,
                timestamp: Timestamp::from_nanos(time),
                payload,
                delayed_id,
            });
        }
        Ok(records)
    }
}

fn take_bytes<'a>(bytes: &mut &'a [u8], len: usize) -> Result<&'a [u8], StorageError> {
    let parts = bytes.split_at_checked(len);
    let (taken, rest) = parts.ok_or_else(|| corrupt("a record is longer than its chunk"))?;

    *bytes = rest;
    Ok(taken)
}

fn header(offsets: Range<u64>, max_time: u64, kind: u8) -> Vec<u8> {
    let numbers = [offsets.start, offsets.end, max_time].map(u64::to_le_bytes);

    [numbers.as_flattened(), &[kind]].concat()
}

fn decompress(body: &[u8]) -> Result<Vec<u8>, StorageError> {
    let malformed = |error| corrupt(format_args!("a chunk cannot be decompressed: {error}"));

    let (len, compressed) = lz4_flex::block::uncompressed_size(body).map_err(malformed)?;
    if len > compressed.len().saturating_mul(MAX_EXPANSION) {
        return Err(corrupt("a chunk has an impossible length"));
    }

    lz4_flex::block::decompress(compressed, len).map_err(malformed)
}

/// Appends records to a partition, as chunks of at most `max_len` bytes before compression. A larger
/// record gets a chunk of its own.
pub(crate) struct ChunkBuilder {
    max_len: usize,
    /// The records of the current chunk.
    records: Vec<u8>,
    offsets: Range<u64>,
    last_time: u64,
    max_time: u64,
    /// The end and the value of each finished chunk.
    finished: Vec<(u64, Vec<u8>)>,
    finished_len: usize,
    /// Cleared when a chunk does not shrink. The next chunks are unlikely to shrink either, and
    /// compressing them would take a quarter of the writer's time.
    compresses: bool,
}

impl ChunkBuilder {
    pub(crate) fn new(row: &PartitionRow, max_len: usize) -> Self {
        Self {
            max_len,
            records: Vec::new(),
            offsets: row.end..row.end,
            last_time: 0,
            max_time: row.max_time,
            finished: Vec::new(),
            finished_len: 0,
            compresses: true,
        }
    }

    /// Returns the number of bytes in all records, before compression.
    pub(crate) fn len(&self) -> usize {
        self.finished_len + self.records.len()
    }

    pub(crate) fn push(&mut self, timestamp: Timestamp, bytes: &[u8]) {
        let header = RecordHeader::Published { len: bytes.len() };

        self.make_room(MAX_RECORD_HEADER_LEN + bytes.len());
        self.push_record(timestamp, header, bytes);
    }

    pub(crate) fn push_delayed(&mut self, timestamp: Timestamp, row: &DelayedRow) {
        let len = row.payload.len();
        let header = RecordHeader::Delayed { id: row.id, len };

        self.make_room(MAX_RECORD_HEADER_LEN + MAX_ID_LEN + len);
        self.push_record(timestamp, header, &row.payload);
    }

    /// Begins a new chunk unless the current one has room for `len` more bytes.
    fn make_room(&mut self, len: usize) {
        if HEADER_LEN + self.records.len() + len > self.max_len {
            self.finish_chunk();
        }
    }

    fn push_record(&mut self, timestamp: Timestamp, header: RecordHeader, bytes: &[u8]) {
        // The change from the previous timestamp takes fewer bytes than the timestamp itself.
        let time = timestamp.as_nanos();
        let change = time.wrapping_sub(self.last_time) as i64;
        append(&mut self.records, &(change, header));
        self.records.extend_from_slice(bytes);

        self.last_time = time;
        self.max_time = self.max_time.max(time);
        self.offsets.end += 1;
    }

    fn finish_chunk(&mut self) {
        if self.offsets.is_empty() {
            return;
        }

        let compressed = self.compress();
        let (kind, body) = match &compressed {
            Some(compressed) => (LZ4, compressed),
            None => (PLAIN, &self.records),
        };

        let end = self.offsets.end;
        let offsets = mem::replace(&mut self.offsets, end..end);
        let value = [&header(offsets, self.max_time, kind)[..], body].concat();
        self.finished.push((end, value));

        // Each chunk is decoded on its own, so its first timestamp is relative to zero.
        self.finished_len += self.records.len();
        self.records.clear();
        self.last_time = 0;
    }

    /// Returns the compressed records of the current chunk, if that saves enough space.
    fn compress(&mut self) -> Option<Vec<u8>> {
        let len = self.records.len();
        if !self.compresses || len < MIN_COMPRESSED_LEN {
            return None;
        }

        let compressed = lz4_flex::block::compress_prepend_size(&self.records);

        // The headers of the records always shrink a little, so a small gain does not count.
        let min_gain = len / 16;
        self.compresses = compressed.len() + min_gain < len;

        self.compresses.then_some(compressed)
    }

    /// Returns the end and the value of each chunk, and updates `row` to include them.
    pub(crate) fn finish(mut self, row: &mut PartitionRow) -> Vec<(u64, Vec<u8>)> {
        self.finish_chunk();

        row.end = self.offsets.end;
        row.max_time = self.max_time;
        self.finished
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_without_a_payload_is_parsed_beside_the_others() {
        let mut row = PartitionRow::default();
        let mut builder = ChunkBuilder::new(&row, 4096);
        builder.push_record(Timestamp::ZERO, RecordHeader::WithoutPayload, &[]);
        builder.push(Timestamp::ZERO, b"next");

        let chunks = builder.finish(&mut row);
        let records = Chunk::parse(&chunks[0].1).unwrap().records().unwrap();

        let payloads = records.parse().unwrap().into_iter().map(|r| r.payload);
        assert_eq!(Vec::from_iter(payloads), [None, Some(&b"next"[..])]);
    }
}
