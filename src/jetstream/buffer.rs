//! The records that a process has fetched from a partition that it owns.
//!
//! The log's high watermark is the end of these records while the process may deliver them, and
//! zero otherwise. It changes only under the buffer's lock.
//!
//! A record stays until it is settled. It is *active* at first, and the reader pauses while too many
//! are. One that enters the retry queue becomes *waiting*, and no longer holds up the reader. The
//! waiting records have a limit of their own, which the window treats as a full queue.
//!
//! A thread that needs both locks takes the window's first.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use super::headers::Defect;
use super::streams::RecordId;
use crate::backend::AnyCodec;
use crate::backend::decode::{decode_records, undecodable};
use crate::backend::group::{PartitionHandle, PartitionState};
use crate::backend_kind::BackendKind;
use crate::error::StorageError;
use crate::group::GroupState;
use crate::log::{ExternalLog, Log, Read, ReadStored};
use crate::position::{LogStart, Position};
use crate::ring::GatingSequence;
use crate::sync::Mutex;
use crate::sync::unwind::ContainedArc;
use crate::time::Timestamp;

/// The most records, and the most memory for their slots, that one read decodes.
const MAX_READ_RECORDS: usize = 256;
const MAX_SLOT_BYTES: usize = 256 * 1024;
/// An estimate of the memory that a slot needs besides its payload.
const SLOT_OVERHEAD: usize = 16;

/// The limit for the payloads of the active records.
const MAX_ACTIVE_BYTES: usize = 8 << 20;
/// The limit for the payloads of the waiting records.
pub(super) const MAX_WAITING_BYTES: usize = 64 << 20;

/// The high watermark while the process may not deliver records.
const NO_DELIVERY: u64 = 0;

/// The right of a session to deliver records until a time.
#[derive(Clone)]
pub(super) struct SessionDeadline {
    pub(super) session: Arc<str>,
    pub(super) until: Instant,
}

/// Identifies one call to [`Buffer::open`]. A task that has been aborted can still be running, and
/// must not change the buffer afterwards.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Generation(u64);

#[derive(Clone)]
pub(super) struct FetchedRecord {
    pub(super) offset: u64,
    pub(super) timestamp: Timestamp,
    /// This is a copy, because a received message keeps the client's whole read buffer allocated.
    pub(super) payload: Arc<[u8]>,
    /// A record with malformed headers counts as one that cannot be decoded.
    pub(super) defect: Option<Defect>,
}

impl FetchedRecord {
    pub(super) fn id(&self) -> RecordId {
        RecordId {
            offset: self.offset,
            timestamp: self.timestamp,
        }
    }
}

#[derive(Default)]
struct State {
    /// The active records in offset order. They need not be consecutive.
    active: VecDeque<FetchedRecord>,
    active_bytes: usize,
    waiting: BTreeMap<u64, FetchedRecord>,
    waiting_bytes: usize,
    /// Every record below this offset has been appended, or is not needed.
    end: u64,
    /// The highest record that has been removed.
    last_settled: Option<RecordId>,
    generation: u64,
    /// The session that has claimed the partition.
    owner: Option<Arc<str>>,
    deadline: Option<SessionDeadline>,
    is_handing_over: bool,
}

impl State {
    /// Returns the active records from `offset` on.
    fn active_from(&self, offset: u64) -> impl Iterator<Item = &FetchedRecord> {
        let index = self.active.partition_point(|record| record.offset < offset);

        self.active.range(index..)
    }

    /// Returns the record at `offset`, if there is one, and the active ones that directly follow.
    fn consecutive(&self, offset: u64) -> impl Iterator<Item = &FetchedRecord> {
        let active = self.active_from(offset).zip(offset..);
        let active = active.map_while(|(record, at)| (record.offset == at).then_some(record));

        self.waiting.get(&offset).into_iter().chain(active)
    }

    fn has_max_waiting_bytes(&self) -> bool {
        self.waiting_bytes >= MAX_WAITING_BYTES
    }

    /// Moves the active records that are settled to `settled`, and those that are in the retry
    /// queue to `self.waiting`.
    fn trim_active(&mut self, partition: PartitionState<'_>, settled: &mut Vec<FetchedRecord>) {
        let admitted = self
            .active
            .partition_point(|r| r.offset < partition.admitted_end());
        let mut kept = Vec::new();

        for _ in 0..admitted {
            let record = self.active.pop_front().expect("it has been counted");
            let len = record.payload.len();

            if partition.is_settled(record.offset) {
                self.active_bytes -= len;
                self.last_settled = RecordId::later(self.last_settled, Some(record.id()));
                settled.push(record);
            } else if partition.is_in_retry_queue(record.offset) && !self.has_max_waiting_bytes() {
                self.active_bytes -= len;
                self.waiting_bytes += len;
                self.waiting.insert(record.offset, record);
            } else {
                kept.push(record);
            }
        }

        for record in kept.into_iter().rev() {
            self.active.push_front(record);
        }
    }

    /// Moves the waiting records that have left the retry queue to `settled`.
    fn trim_waiting(&mut self, partition: PartitionState<'_>, settled: &mut Vec<FetchedRecord>) {
        // Both lists are in order, so one pass compares them.
        let mut queued = partition.retry_queue().peekable();
        let mut removed = Vec::new();

        for &offset in self.waiting.keys() {
            while queued.next_if(|&next| next < offset).is_some() {}

            if queued.peek() != Some(&offset) {
                removed.push(offset);
            }
        }

        for offset in removed {
            debug_assert!(
                partition.is_settled(offset) || partition.is_redriven(offset),
                "invariant 8"
            );
            let record = self.waiting.remove(&offset).expect("it has been found");

            self.waiting_bytes -= record.payload.len();
            self.last_settled = RecordId::later(self.last_settled, Some(record.id()));
            settled.push(record);
        }
    }

    fn may_deliver(&self) -> bool {
        if self.is_handing_over {
            return false;
        }
        let Some(deadline) = &self.deadline else {
            return false;
        };

        // The deadline of a later session does not cover a claim by an earlier one.
        let is_owner = self.owner.as_ref() == Some(&deadline.session);
        is_owner && Instant::now() < deadline.until
    }
}

pub(crate) struct Buffer {
    codec: ContainedArc<dyn AnyCodec>,
    topic: Arc<str>,
    partition: u32,
    state: Mutex<State>,
}

impl Buffer {
    /// Returns an empty buffer, and the external log that reads from it.
    pub(crate) fn new(
        codec: ContainedArc<dyn AnyCodec>,
        topic: Arc<str>,
        partition: u32,
    ) -> (Arc<Self>, Box<ExternalLog>) {
        let buffer = Arc::new(Self {
            codec,
            topic,
            partition,
            state: Mutex::default(),
        });

        let records = Box::new(buffer.clone());
        let external = ExternalLog::new(BackendKind::JetStream, records, LogStart::default(), 0, 0);
        (buffer, external)
    }

    /// Changes the state, and then makes the log and its waiting members follow it.
    fn modify<R>(&self, log: &Log, change: impl FnOnce(&mut State) -> R) -> R {
        let external = log.external().expect("a remote topic has an external log");

        let mut state = self.state.lock();
        let result = change(&mut state);
        log.ring().extend(state.end);

        let end = if state.may_deliver() {
            state.end
        } else {
            NO_DELIVERY
        };
        let has_grown = end > external.high_watermark.offset();

        // This read-modify-write makes armed waiters visible, so waking needs no fence. Pairs with
        // `GatingSequence::synchronize` in `Upstream::holds_back`.
        external.high_watermark.set(end);
        drop(state);

        if has_grown {
            external.waiters.wake();
        }
        result
    }

    /// Prepares a closed buffer for records.
    pub(super) fn open(&self, log: &Log, session: Arc<str>) -> Generation {
        self.modify(log, |state| {
            debug_assert_eq!(state.end, 0, "the buffer is closed");
            state.owner = Some(session);

            Generation(state.generation)
        })
    }

    /// Returns `false` if the buffer has been closed since `generation`.
    pub(super) fn is_open(&self, generation: Generation) -> bool {
        self.state.lock().generation == generation.0
    }

    /// Discards the records, and stops their delivery.
    pub(super) fn close(&self, log: &Log) {
        self.modify(log, |state| {
            // The deadline belongs to the session, which outlasts its ownership of the partition.
            *state = State {
                generation: state.generation + 1,
                deadline: state.deadline.take(),
                ..State::default()
            };
        });
    }

    pub(super) fn set_deadline(&self, log: &Log, deadline: Option<SessionDeadline>) {
        self.modify(log, |state| state.deadline = deadline);
    }

    pub(super) fn set_handing_over(&self, log: &Log, is_handing_over: bool) {
        self.modify(log, |state| state.is_handing_over = is_handing_over);
    }

    /// Appends records, and raises the end of the log to at least `stream_end`.
    pub(super) fn append(
        &self,
        log: &Log,
        generation: Generation,
        records: impl IntoIterator<Item = FetchedRecord>,
        stream_end: u64,
    ) {
        self.modify(log, |state| {
            if state.generation != generation.0 {
                return;
            }

            for record in records {
                debug_assert!(record.offset >= state.end);

                state.end = record.offset + 1;
                state.active_bytes += record.payload.len();
                state.active.push_back(record);
            }

            log.ring().extend(stream_end);
        });
    }

    /// Notes that the group needs no further record below `end`.
    pub(super) fn pass_settled(&self, log: &Log, generation: Generation, end: u64) {
        self.modify(log, |state| {
            if state.generation == generation.0 {
                state.end = state.end.max(end);
            }
        });
    }

    /// Returns the last fetched record before `end`, or a later one that has been settled.
    pub(super) fn last_record(&self, end: u64) -> Option<RecordId> {
        let state = self.state.lock();

        let count = state.active.partition_point(|record| record.offset < end);
        let active = state.active.range(..count).next_back();
        let waiting = state.waiting.range(..end).next_back();

        let kept = RecordId::later(
            active.map(FetchedRecord::id),
            waiting.map(|(_, record)| record.id()),
        );
        RecordId::later(kept, state.last_settled)
    }

    /// If the active records have reached `capacity` or their byte limit, returns the end of the
    /// first half of them, which has at least one.
    pub(super) fn middle_if_full(&self, capacity: usize) -> Option<u64> {
        let state = self.state.lock();

        let is_full = state.active.len() >= capacity || state.active_bytes >= MAX_ACTIVE_BYTES;
        is_full.then(|| state.active[(state.active.len() - 1) / 2].offset + 1)
    }

    /// Frees the active records that `group` has settled, and marks those in its retry queue as
    /// waiting.
    pub(super) fn trim_active(&self, group: &GroupState) {
        self.trim_with(group, State::trim_active);
    }

    /// Does what [`trim_active`](Self::trim_active) does, and also frees the waiting records that
    /// are settled. This visits all of them.
    pub(super) fn trim_all(&self, group: &GroupState) {
        self.trim_with(group, |state, partition, settled| {
            state.trim_waiting(partition, settled);
            state.trim_active(partition, settled);
        });
    }

    fn trim_with(
        &self,
        group: &GroupState,
        trim: impl FnOnce(&mut State, PartitionState<'_>, &mut Vec<FetchedRecord>),
    ) {
        // The records are freed after both locks have been released.
        let mut settled = Vec::new();

        // The buffer is closed before the window moves, so its records always belong to the window.
        let handle = PartitionHandle::new(group, self.partition);
        let must_tell_group = handle.read(|partition| {
            let mut state = self.state.lock();
            trim(&mut state, partition, &mut settled);

            state.has_max_waiting_bytes() != partition.is_full()
        });

        if must_tell_group {
            handle.set_full(|| self.state.lock().has_max_waiting_bytes());
        }
    }
}

impl ReadStored for Arc<Buffer> {
    fn read(&self, offset: u64, max: usize) -> Result<Read, StorageError> {
        let slot_size = self.codec.payload_size() + SLOT_OVERHEAD;
        let max_records = (MAX_SLOT_BYTES / slot_size).clamp(1, max.min(MAX_READ_RECORDS));

        // The codec is user code, so it must not run under the lock.
        let state = self.state.lock();
        let shared = Vec::from_iter(state.consecutive(offset).take(max_records).cloned());
        drop(state);

        // The record has been settled, or the partition has moved (invariant 8).
        let Some(record) = shared.first() else {
            return Ok(Read::NotYet);
        };

        let first = Position {
            partition: self.partition,
            offset,
        };

        if let Some(defect) = record.defect {
            let reason = format!("its headers {defect}");
            let bytes = Some(&*record.payload);
            return Ok(undecodable(
                &self.topic,
                first,
                record.timestamp,
                bytes,
                &reason,
            ));
        }

        let records: Vec<_> = shared
            .iter()
            .take_while(|record| record.defect.is_none())
            .map(|record| (record.timestamp, &*record.payload))
            .collect();
        decode_records(&*self.codec, &self.topic, first, &records)
    }

    fn payload_size(&self) -> usize {
        self.codec.payload_size()
    }

    #[cfg(feature = "metrics")]
    fn timestamp(&self, offset: u64) -> Option<Timestamp> {
        let state = self.state.lock();
        let record = state.consecutive(offset).next()?;

        Some(record.timestamp)
    }

    /// A remote group searches the stream itself, because that needs requests to the server.
    fn find_time(&self, _: Timestamp, _: u64) -> Result<Option<u64>, StorageError> {
        Ok(None)
    }

    fn is_full(&self) -> bool {
        self.state.lock().active_bytes >= MAX_ACTIVE_BYTES
    }

    fn check_session(&self, high_watermark: &GatingSequence) -> bool {
        let state = self.state.lock();
        if state.may_deliver() {
            return true;
        }

        // A deadline passes without an update, so the high watermark may still allow delivery.
        high_watermark.set(NO_DELIVERY);
        false
    }
}
