//! One partition's records in the store: reading them, appending them and removing them.

use std::ops::{ControlFlow, Range};
use std::sync::Arc;
use std::task::Waker;

use super::config::StoredTopicConfig;
use super::format::{Chunk, ChunkBuilder, Key, PartitionRow, corrupt};
use super::store::{Change, Store};
use crate::log::{ExternalLog, Log, ReadStored, expiry};
use crate::ring::{CopiedRecords, Reader};
use crate::sync::atomic::Ordering::Relaxed;
use crate::sync::yield_now;
use crate::time::Timestamp;
use crate::types::LogStart;
use crate::types::storage::{StorageError, StorageErrorKind};
use crate::wait::Registration;

/// A read takes further chunks until it has this many bytes, because chunks can be tiny.
const MIN_READ_BYTES: usize = 32 * 1024;
/// The most memory for the slots of the records that one read decodes.
const MAX_SLOT_BYTES: usize = 256 * 1024;
/// An estimate of the memory that a slot needs besides its payload.
const SLOT_OVERHEAD: usize = 16;

/// The most bytes that one transaction appends to a partition, which bounds the writer's memory.
const MAX_APPEND_BYTES: u64 = 8 << 20;

/// The chunks of one partition. Groups read them through [`ReadStored`].
#[derive(Clone)]
pub(super) struct Chunks {
    pub(super) store: Arc<dyn Store>,
    pub(super) config: StoredTopicConfig,
    pub(super) topic: Arc<str>,
    pub(super) partition: u32,
}

impl Chunks {
    fn key(&self) -> Key {
        Key::chunks(&self.topic).number(self.partition)
    }

    /// Calls `visit` with the value of each chunk that ends after `offset`, until it breaks.
    fn scan(
        &self,
        offset: u64,
        mut visit: impl FnMut(&[u8]) -> ControlFlow<()>,
    ) -> Result<(), StorageError> {
        // The key of a chunk has its end.
        let keys = self.key().numbered(offset + 1..u64::MAX);

        self.store
            .scan(&keys.start[..]..&keys.end[..], &mut |_, value| visit(value))
    }

    /// Calls `read` with the first chunk that ends after `offset` and its length, if there is one.
    fn find<R>(
        &self,
        offset: u64,
        read: impl Fn(Chunk<'_>, usize) -> Result<R, StorageError>,
    ) -> Result<Option<R>, StorageError> {
        let mut result = None;
        self.scan(offset, |value| {
            result = Some(Chunk::parse(value).and_then(|chunk| read(chunk, value.len())));
            ControlFlow::Break(())
        })?;

        result.transpose()
    }

    /// Returns an error about the record at `offset`.
    fn error(&self, kind: StorageErrorKind, offset: u64, reason: &str) -> StorageError {
        let details = format!("{}/{}@{offset}: {reason}", self.topic, self.partition);
        StorageError::new(kind, details)
    }

    /// Returns copies of the chunks for one read, starting with the first that ends after `offset`.
    fn copy_from(&self, offset: u64) -> Result<Vec<Vec<u8>>, StorageError> {
        let mut values = Vec::new();
        let mut len = 0;

        self.scan(offset, |value| {
            values.push(value.to_vec());
            len += value.len();

            if len < MIN_READ_BYTES {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        Ok(values)
    }
}

impl ReadStored for Chunks {
    fn read(&self, offset: u64) -> Result<Option<CopiedRecords>, StorageError> {
        let codec = &self.config.codec;
        let max_records = (MAX_SLOT_BYTES / (codec.payload_size() + SLOT_OVERHEAD)).max(1);

        // The bytes are copied, so that the codec does not run inside the store's transaction.
        let values = self.copy_from(offset)?;

        let mut records = Vec::new();
        for value in &values {
            for record in Chunk::parse(value)?.records() {
                let (found, timestamp, payload) = record?;

                // The first chunk can start before `offset`.
                let is_next = found == offset + records.len() as u64;
                if is_next && records.len() < max_records {
                    records.push((timestamp, payload));
                }
            }
        }
        if records.is_empty() {
            return Err(self.error(StorageErrorKind::Corrupt, offset, "the record is missing"));
        }

        match codec.decode_records(offset, &records) {
            Ok(copies) => Ok(Some(copies)),
            Err(message) => Err(self.error(StorageErrorKind::Decode, offset, &message)),
        }
    }

    #[cfg(feature = "metrics")]
    fn timestamp(&self, offset: u64) -> Option<Timestamp> {
        let timestamp = self.find(offset, |chunk, _| {
            for (found, timestamp, _) in chunk.records().flatten() {
                if found >= offset {
                    return Ok(Some(timestamp));
                }
            }
            Ok(None)
        });

        timestamp.ok().flatten().flatten()
    }

    /// This is a binary search over the offsets.
    fn find_time(&self, time: Timestamp, end: u64) -> Result<Option<u64>, StorageError> {
        let mut candidates = 0..end;
        let mut first = None;

        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let chunk = self.find(middle, |chunk, _| {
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
}

/// The oldest stored chunk of a partition.
#[derive(Clone, Copy)]
struct OldestChunk {
    end: u64,
    footprint: u64,
    /// When the chunk becomes too old, or `Timestamp::MAX`.
    expiry: Timestamp,
}

/// The writer's state for one partition.
pub(super) struct PartitionWriter {
    chunks: Chunks,
    pub(super) log: Arc<Log>,
    reader: Reader,
    /// The state after the changes that have been prepared so far.
    row: PartitionRow,
    /// The state that the store has.
    stored: PartitionRow,
    /// `None` if it has not been read, or if there is none.
    oldest: Option<OldestChunk>,
    record_waiter: Option<Registration>,
    commit_waiter: Option<Registration>,
}

impl PartitionWriter {
    pub(super) fn new(chunks: Chunks, log: Arc<Log>, row: PartitionRow) -> Self {
        Self {
            chunks,
            reader: Reader::new(log.ring().clone()),
            log,
            row,
            stored: row,
            oldest: None,
            record_waiter: None,
            commit_waiter: None,
        }
    }

    fn external(&self) -> &ExternalLog {
        self.log
            .external()
            .expect("a durable topic has an external log")
    }

    /// Returns the end of the records that are stored or prepared.
    pub(super) fn end(&self) -> u64 {
        self.row.end
    }

    /// Returns the number of records in the ring that are not stored.
    pub(super) fn new_records(&self) -> u64 {
        self.log.ring().end().saturating_sub(self.row.end)
    }

    /// Returns `true` if a publisher waits for the new records, or may soon wait for capacity.
    pub(super) fn is_urgent(&self) -> bool {
        self.external().awaited_end.load(Relaxed) > self.row.end
            || self.new_records() > self.log.ring().capacity() / 2
    }

    /// Arranges for the next publish to wake `waker`. Returns `true` if one has already begun.
    pub(super) fn wait_for_record(&mut self, waker: &Waker) -> bool {
        self.log
            .record_waiters()
            .arm_and_fence(&mut self.record_waiter, waker);
        self.log.ring().synchronize(self.row.end)
    }

    /// Arranges for `waker` to be woken by a commit that the caller does not see when it next
    /// synchronizes with the groups' gating sequences.
    pub(super) fn wait_for_commit(&mut self, waker: &Waker) {
        self.log
            .commit_waiters()
            .arm_and_fence(&mut self.commit_waiter, waker);
    }

    /// Returns when retention will next have a chunk to remove.
    pub(super) fn next_removal(&mut self) -> Result<Timestamp, StorageError> {
        let config = &self.chunks.config;
        let is_too_large = config.max_bytes.is_some_and(|max| self.row.footprint > max);
        let can_expire = config.max_age.is_some();

        // Retention removes only the chunks that an earlier transaction has stored.
        let has_stored_chunks = self.row.start != self.stored.end;
        if !has_stored_chunks || !(is_too_large || can_expire) {
            return Ok(Timestamp::MAX);
        }

        let oldest = self.oldest()?;
        if is_too_large {
            return Ok(Timestamp::ZERO);
        }
        Ok(oldest.expiry)
    }

    fn oldest(&mut self) -> Result<OldestChunk, StorageError> {
        if let Some(oldest) = self.oldest {
            return Ok(oldest);
        }

        let Chunks { store, config, .. } = &self.chunks;
        let key_len = self.chunks.key().number(0_u64).0.len();

        self.oldest = self.chunks.find(self.row.start, |chunk, len| {
            let expiry = match config.max_age {
                Some(max_age) => expiry(chunk.max_time, max_age),
                None => Timestamp::MAX,
            };

            Ok(OldestChunk {
                end: chunk.offsets.end,
                footprint: store.footprint(key_len, len),
                expiry,
            })
        })?;

        self.oldest
            .ok_or_else(|| corrupt("the oldest records of a partition are missing"))
    }

    /// Encodes the records below `end` as new chunks, or as many as fit in one transaction. After
    /// an error, the chunks have the records before the one that failed.
    pub(super) fn append(
        &mut self,
        end: u64,
        changes: &mut Vec<Change>,
    ) -> Result<(), StorageError> {
        if end == self.row.end {
            return Ok(());
        }

        let prefix = self.chunks.key();
        let key_len = prefix.number(end).0.len();
        let mut builder = ChunkBuilder::new(&self.row, self.chunks.store.chunk_len(key_len));

        let result = self.encode(self.row.end..end, &mut builder);
        self.reader.release();

        for (end, value) in builder.finish(&mut self.row) {
            self.row.footprint += self.chunks.store.footprint(key_len, value.len());
            changes.push(Change::Put(prefix.number(end).0, value));
        }
        result
    }

    fn encode(
        &mut self,
        mut offsets: Range<u64>,
        builder: &mut ChunkBuilder,
    ) -> Result<(), StorageError> {
        let Self { chunks, reader, .. } = self;
        let codec = &chunks.config.codec;

        // Retention frees space only after a transaction, so a transaction must be much smaller
        // than the limit.
        let max_len = match chunks.config.max_bytes {
            Some(max_bytes) => (max_bytes / 16).min(MAX_APPEND_BYTES),
            None => MAX_APPEND_BYTES,
        };

        let mut payload = Vec::new();
        while !offsets.is_empty() {
            let count = reader
                .fetch(offsets.start, offsets.end - offsets.start)
                .expect("the high watermark retains the record");
            if count == 0 {
                // A publisher is between its claim and its publication, where no user code runs.
                yield_now();
            }

            for offset in offsets.by_ref().take(count as usize) {
                if let Err(message) = codec.encode_record(reader, offset, &mut payload) {
                    return Err(chunks.error(StorageErrorKind::Encode, offset, &message));
                }

                let timestamp = reader
                    .timestamp(offset)
                    .expect("a durable topic has timestamps");
                builder.push(timestamp, &payload);

                if builder.len() as u64 >= max_len {
                    return Ok(());
                }
            }
        }

        Ok(())
    }

    /// Removes the stored chunks that are too old or that exceed the size limit. Returns `true` if
    /// there were any.
    pub(super) fn apply_retention(
        &mut self,
        now: Timestamp,
        changes: &mut Vec<Change>,
    ) -> Result<bool, StorageError> {
        let is_due = |time| time != Timestamp::MAX && time <= now;
        while is_due(self.next_removal()?) {
            let oldest = self.oldest()?;
            self.oldest = None;

            self.row.start = oldest.end;
            self.row.footprint = self.row.footprint.saturating_sub(oldest.footprint);
            if oldest.expiry <= now {
                self.row.expired_end = oldest.end;
            }
        }

        let start = self.row.start;
        if start <= self.stored.start {
            return Ok(false);
        }

        // The log's start advances before the commit that removes the chunks.
        self.log.advance_external_start(LogStart {
            offset: start,
            expired_end: self.row.expired_end,
        });

        // The key of a chunk has its end, so this includes the chunk that ends at `start`.
        let keys = self.chunks.key().numbered(0..start + 1);
        changes.push(Change::Remove(keys));
        Ok(true)
    }

    /// Adds the partition's own row if that has changed.
    pub(super) fn save_row(&self, changes: &mut Vec<Change>) {
        if self.row != self.stored {
            changes.push(Key::partition(&self.chunks.topic, self.chunks.partition).put(&self.row));
        }
    }

    /// Lets groups and publishers continue, now that the prepared changes are on disk.
    pub(super) fn finish_commit(&mut self) {
        let has_new_records = self.stored.end < self.row.end;
        self.stored = self.row;

        if has_new_records {
            // This read-modify-write makes armed waiters visible, so waking needs no fence. Pairs
            // with `GatingSequence::synchronize` in `confirm` and `Upstream::holds_back`.
            self.external().high_watermark.set(self.row.end);
            self.external().waiters.wake();
            self.log.after_commit();
        }
    }

    /// Records why the high watermark will not advance again, and wakes its waiters.
    pub(super) fn fail(&self, error: &StorageError) {
        self.external().failure.get_or_init(|| error.clone());
        self.external().waiters.fence_and_wake();
    }
}
