//! Reading the stored records of one partition.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;

use super::format::{Chunk, Key, TopicRow, corrupt};
use super::store::{Row, Store};
use super::writer_thread::is_writer_thread;
use crate::backend::AnyCodec;
use crate::backend::decode::{decode_records, undecodable};
#[cfg(feature = "admin")]
use crate::backend::encoded::{EncodedRecord, EncodedRecords};
use crate::error::StorageError;
use crate::log::{Read, ReadStored};
use crate::position::Position;
use crate::sync::unwind::ContainedArc;
use crate::time::Timestamp;

/// A read takes further chunks until it has this many bytes, because chunks can be tiny.
const MIN_READ_BYTES: usize = 8 * 1024;
/// The most memory for the slots of the records that one read decodes.
const MAX_SLOT_BYTES: usize = 256 * 1024;
/// An estimate of the memory that a slot needs besides its payload.
const SLOT_OVERHEAD: usize = 16;

/// Why a record has no payload.
const UNENCODABLE: &str = "the value could not be encoded when it was stored";

/// The chunks of one partition.
#[derive(Clone)]
pub(super) struct Chunks {
    pub(super) store: Arc<dyn Store>,
    pub(super) log_id: u64,
    pub(super) topic: Arc<str>,
    pub(super) partition: u32,
}

impl Chunks {
    /// Searches `offsets` for an early chunk that has no record from after `now`, and returns the
    /// latest timestamp in that chunk.
    pub(super) fn find_past_time(
        &self,
        mut offsets: Range<u64>,
        now: Timestamp,
    ) -> Result<Option<Timestamp>, StorageError> {
        let mut found = None;

        // Usually the first chunk is the answer, because only an earlier one was from the future.
        let mut probe = offsets.start;

        while !offsets.is_empty() {
            let chunk = self.first_after(probe, |row| {
                // A damaged chunk has no usable time, like a lost one.
                let time = row
                    .value
                    .and_then(|value| Chunk::parse(value)?.own_max_time());
                Ok(time.ok().flatten())
            })?;

            match chunk.flatten().filter(|&time| time <= now) {
                Some(time) => {
                    found = Some(time);
                    offsets.end = probe;
                }
                None => offsets.start = probe + 1,
            }
            probe = offsets.start.midpoint(offsets.end);
        }
        Ok(found)
    }

    pub(super) fn new(store: Arc<dyn Store>, topic: &TopicRow, partition: u32) -> Self {
        Self {
            store,
            log_id: topic.log_id,
            topic: Arc::from(&*topic.name),
            partition,
        }
    }

    pub(super) fn key(&self) -> Key {
        Key::chunks(self.log_id).number(self.partition)
    }

    /// Returns the keys of the chunks that end after `offset`. The key of a chunk has its end.
    fn keys_after(&self, offset: u64) -> Range<Vec<u8>> {
        self.key().numbered(offset + 1..u64::MAX)
    }

    /// Calls `read` with the first chunk that ends after `offset`, if there is one.
    pub(super) fn first_after<R>(
        &self,
        offset: u64,
        read: impl FnMut(Row<'_>) -> Result<R, StorageError>,
    ) -> Result<Option<R>, StorageError> {
        self.store.first(self.keys_after(offset), read)
    }

    /// Returns copies of the chunks for one read, starting with the first that ends after `offset`.
    pub(super) fn copy_from(&self, offset: u64) -> Result<Vec<Vec<u8>>, StorageError> {
        let keys = self.keys_after(offset);
        let mut values = Vec::new();
        let mut len = 0;

        let scanned = self.store.scan(keys, &mut |row| {
            values.push(row.value?.to_vec());
            len += row.len;

            if len < MIN_READ_BYTES {
                Ok(ControlFlow::Continue(()))
            } else {
                Ok(ControlFlow::Break(()))
            }
        });

        // A failure is reported when a read starts at the chunk that has it.
        match scanned {
            Err(error) if values.is_empty() => Err(self.locate(offset, &error)),
            _ => Ok(values),
        }
    }

    /// Does what [`ReadStored::find_time`] does. This is a binary search over the offsets.
    pub(super) fn find_time(&self, time: Timestamp, end: u64) -> Result<Option<u64>, StorageError> {
        let mut candidates = 0..end;
        let mut first = None;

        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let chunk = self.first_after(middle, |row| {
                let chunk = Chunk::parse(row.value?)?;
                let found = chunk.find_time(time)?;
                Ok((chunk.offsets, chunk.max_time, found))
            })?;

            let Some((offsets, max_time, found)) = chunk else {
                candidates.end = middle;
                continue;
            };

            if max_time < time {
                candidates.start = offsets.end;
            } else {
                // The record that has the maximum is in an earlier chunk if none is found.
                first = Some(found.unwrap_or(offsets.end));
                candidates.end = offsets.start.min(middle);
            }
        }

        Ok(first)
    }

    pub(super) fn missing(&self, offset: u64) -> StorageError {
        self.locate(offset, &corrupt("the record is missing"))
    }

    /// Adds the position of the record at `offset` to an error.
    fn locate(&self, offset: u64, error: &StorageError) -> StorageError {
        let details = format!(
            "{}/{}@{offset}: {}",
            self.topic,
            self.partition,
            error.details()
        );

        StorageError::new(error.kind(), details)
    }
}

/// Reading for an operator.
#[cfg(feature = "admin")]
impl Chunks {
    /// Returns the end of the first chunks below `end` whose records are all older than `time`.
    #[cfg(not(ringlog_loom))]
    pub(super) fn expired_end(&self, time: Timestamp, end: u64) -> Result<u64, StorageError> {
        let Some(first_kept) = self.find_time(time, end)? else {
            return Ok(end);
        };

        let start = self.first_after(first_kept, |row| {
            Ok(Chunk::parse(row.value?)?.offsets.start)
        })?;
        Ok(start.unwrap_or(end).min(end))
    }

    /// Reads the first of `offsets`, and those that follow it in the same chunk. A chunk that is
    /// damaged or lost is not an error, because the records after it can still be read.
    pub(super) fn read_encoded(&self, offsets: Range<u64>) -> Result<EncodedRecords, StorageError> {
        let read = self.first_after(offsets.start, |row| {
            let end = Key::last_number_in(row.key).ok_or_else(|| corrupt("a key is malformed"))?;

            let read = row.value.and_then(|value| records_of(value, end, &offsets));
            Ok(read.unwrap_or_else(|error| {
                EncodedRecords::unavailable(offsets.start..end, error.details())
            }))
        })?;

        // Retention has removed every chunk since the caller chose the offsets.
        Ok(read.unwrap_or(EncodedRecords {
            records: Vec::new(),
            next: offsets.end,
        }))
    }
}

/// Returns the records among `offsets` of a chunk whose key has this `end`.
#[cfg(feature = "admin")]
fn records_of(
    value: &[u8],
    end: u64,
    offsets: &Range<u64>,
) -> Result<EncodedRecords, StorageError> {
    let chunk = Chunk::parse(value)?;
    if chunk.is_lost() {
        let reason = "the data was lost before a salvage";
        return Ok(EncodedRecords::unavailable(offsets.start..end, reason));
    }

    let mut records = Vec::new();
    for record in chunk.records()?.parse()? {
        if offsets.contains(&record.offset) {
            let bytes = record.payload.map(<[u8]>::to_vec);

            records.push(EncodedRecord {
                offset: record.offset,
                timestamp: Some(record.timestamp),
                bytes: bytes.ok_or_else(|| UNENCODABLE.into()),
            });
        }
    }

    let next = end.min(offsets.end);
    Ok(EncodedRecords { records, next })
}

/// The chunks of one partition, as groups read them.
pub(super) struct DecodedChunks {
    pub(super) chunks: Chunks,
    pub(super) codec: ContainedArc<dyn AnyCodec>,
}

impl ReadStored for DecodedChunks {
    fn is_storage_thread(&self) -> bool {
        is_writer_thread()
    }

    fn read(&self, offset: u64, max: usize) -> Result<Read, StorageError> {
        let Chunks {
            topic, partition, ..
        } = &self.chunks;
        let position = Position {
            partition: *partition,
            offset,
        };

        // The bytes are copied, so that the codec does not run inside the store's transaction.
        let values = self.chunks.copy_from(offset)?;

        let mut contents = Vec::new();
        for value in &values {
            let chunk = Chunk::parse(value)?;
            if chunk.is_lost() && chunk.offsets.contains(&offset) {
                return Ok(Read::Lost(chunk.offsets.end));
            }
            contents.push(chunk.records()?);
        }

        let mut records = Vec::new();
        for content in &contents {
            records.append(&mut content.parse()?);
        }

        // The first chunk can start before `offset`.
        let Some(first) = records.iter().position(|record| record.offset == offset) else {
            return Err(self.chunks.missing(offset));
        };

        let max_records = (MAX_SLOT_BYTES / (self.payload_size() + SLOT_OVERHEAD)).clamp(1, max);

        // The read ends before a record that is lost or that was stored without its payload.
        let mut payloads = Vec::new();
        for (expected, record) in (offset..).zip(&records[first..]).take(max_records) {
            match record.payload {
                Some(payload) if record.offset == expected => {
                    payloads.push((record.timestamp, payload))
                }
                _ => break,
            }
        }

        if payloads.is_empty() {
            return Ok(undecodable(
                topic,
                position,
                records[first].timestamp,
                None,
                UNENCODABLE,
            ));
        }
        decode_records(&*self.codec, topic, position, &payloads)
    }

    fn payload_size(&self) -> usize {
        self.codec.payload_size()
    }

    #[cfg(feature = "metrics")]
    fn timestamp(&self, offset: u64) -> Option<Timestamp> {
        let timestamp = self.chunks.first_after(offset, |row| {
            let records = Chunk::parse(row.value?)?.records()?;
            let found = records.parse()?.into_iter().find(|r| r.offset >= offset);

            Ok(found.map(|record| record.timestamp))
        });

        timestamp.ok().flatten().flatten()
    }

    fn find_time(&self, time: Timestamp, end: u64) -> Result<Option<u64>, StorageError> {
        self.chunks.find_time(time, end)
    }
}
