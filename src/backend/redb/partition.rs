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
        let Range { start, end } = self.key().numbered(offset + 1..u64::MAX);
        self.store
            .scan(&start[..]..&end[..], &mut |_, value| visit(value))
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
        let Self {
            topic, partition, ..
        } = self;
        StorageError::new(kind, format_args!("{topic}/{partition}@{offset}: {reason}"))
    }
}

impl ReadStored for Chunks {
    fn read(&self, offset: u64) -> Result<Option<CopiedRecords>, StorageError> {
        // The bytes are copied, so that the codec does not run inside the store's transaction.
        let (mut values, mut len) = (Vec::new(), 0);
        self.scan(offset, |value| {
            values.push(value.to_vec());
            len += value.len();
            if len < MIN_READ_BYTES {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        })?;
        let max_records = (MAX_SLOT_BYTES / (self.config.codec.payload_size() + 16)).max(1);
        let mut records = Vec::new();
        for value in &values {
            for record in Chunk::parse(value)?.records() {
                let (found, timestamp, payload) = record?;
                if found == offset + records.len() as u64 && records.len() < max_records {
                    records.push((timestamp, payload));
                }
            }
        }
        if records.is_empty() {
            return Err(self.error(StorageErrorKind::Corrupt, offset, "the record is missing"));
        }
        let copies = self.config.codec.decode_records(offset, &records).map(Some);
        copies.map_err(|message| self.error(StorageErrorKind::Decode, offset, &message))
    }

    #[cfg(feature = "metrics")]
    fn timestamp(&self, offset: u64) -> Option<Timestamp> {
        let found = self.find(offset, |chunk, _| {
            Ok(chunk
                .records()
                .flatten()
                .find(|(found, ..)| *found >= offset)
                .map(|(_, t, _)| t))
        });
        found.ok()??
    }

    /// This is a binary search over the offsets.
    fn find_time(&self, time: Timestamp, end: u64) -> Result<Option<u64>, StorageError> {
        let (mut candidates, mut first) = (0..end, None);
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            let chunk = self.find(middle, |chunk, _| {
                let mut records = chunk.records().take_while(|_| chunk.max_time >= time);
                let found = records.find(|record| !matches!(record, Ok((_, t, _)) if *t < time));
                let found = found.transpose()?.map(|(offset, ..)| offset);
                Ok((chunk.offsets.clone(), chunk.max_time, found))
            })?;
            match chunk {
                Some((offsets, max_time, _)) if max_time < time => candidates.start = offsets.end,
                Some((offsets, _, found)) => {
                    // The record that has the maximum is in an earlier chunk if none is found.
                    first = found.or(Some(offsets.end));
                    candidates.end = offsets.start.min(middle);
                }
                None => candidates.end = middle,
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
        let (reader, record_waiter, commit_waiter) = (Reader::new(log.ring().clone()), None, None);
        Self {
            chunks,
            log,
            reader,
            row,
            stored: row,
            oldest: None,
            record_waiter,
            commit_waiter,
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
        let StoredTopicConfig {
            max_bytes, max_age, ..
        } = self.chunks.config;
        let is_too_large = max_bytes.is_some_and(|max| self.row.footprint > max);
        if self.row.start == self.stored.end || !(is_too_large || max_age.is_some()) {
            return Ok(Timestamp::MAX);
        }
        let oldest = self.oldest()?;
        Ok(if is_too_large {
            Timestamp::ZERO
        } else {
            oldest.expiry
        })
    }

    fn oldest(&mut self) -> Result<OldestChunk, StorageError> {
        if self.oldest.is_none() {
            let Chunks { store, config, .. } = &self.chunks;
            let key_len = self.chunks.key().number(0_u64).0.len();
            self.oldest = self.chunks.find(self.row.start, |chunk, len| {
                let expiry = config
                    .max_age
                    .map_or(Timestamp::MAX, |a| expiry(chunk.max_time, a));
                let footprint = store.footprint(key_len, len);
                Ok(OldestChunk {
                    end: chunk.offsets.end,
                    footprint,
                    expiry,
                })
            })?;
        }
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
        let (Self { chunks, reader, .. }, mut payload) = (self, Vec::new());
        // Retention frees space only after a transaction, so a transaction must be much smaller
        // than the limit.
        let max_len = chunks
            .config
            .max_bytes
            .map_or(u64::MAX, |max| max / 16)
            .min(MAX_APPEND_BYTES);
        while !offsets.is_empty() {
            let count = reader.fetch(offsets.start, offsets.end - offsets.start);
            let count = count.expect("the high watermark retains the record");
            if count == 0 {
                // A publisher is between its claim and its publication, where no user code runs.
                yield_now();
            }
            for offset in offsets.by_ref().take(count as usize) {
                let encoded = chunks
                    .config
                    .codec
                    .encode_record(reader, offset, &mut payload);
                encoded
                    .map_err(|message| chunks.error(StorageErrorKind::Encode, offset, &message))?;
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
            let OldestChunk {
                end,
                footprint,
                expiry,
            } = self.oldest()?;
            (self.row.start, self.oldest) = (end, None);
            self.row.footprint = self.row.footprint.saturating_sub(footprint);
            if expiry <= now {
                self.row.expired_end = end;
            }
        }
        let PartitionRow {
            start, expired_end, ..
        } = self.row;
        if start > self.stored.start {
            self.log.advance_external_start(LogStart {
                offset: start,
                expired_end,
            });
            changes.push(Change::Remove(self.chunks.key().numbered(0..start + 1)));
        }
        Ok(start > self.stored.start)
    }

    /// Adds the partition's own row if that has changed.
    pub(super) fn save_row(&self, changes: &mut Vec<Change>) {
        if self.row != self.stored {
            changes.push(Key::partition(&self.chunks.topic, self.chunks.partition).put(&self.row));
        }
    }

    /// Lets groups and publishers continue, now that the prepared changes are on disk.
    pub(super) fn finish_commit(&mut self) {
        if std::mem::replace(&mut self.stored, self.row).end < self.row.end {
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
