//! The records that a process has fetched from a partition that it owns.
//!
//! The log's high watermark is the end of these records while the process may deliver them, and
//! zero otherwise. It changes only under the buffer's lock.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use super::headers::Defect;
use super::streams::RecordId;
use crate::backend::AnyCodec;
use crate::backend::decode::{decode_records, undecodable};
use crate::log::{ExternalLog, Log, Read, ReadStored};
use crate::ring::GatingSequence;
use crate::sync::Mutex;
use crate::sync::unwind::ContainedArc;
use crate::time::Timestamp;
use crate::types::LogStart;
use crate::types::Position;
use crate::types::storage::StorageError;

/// The most records, and the most memory for their slots, that one read decodes.
const MAX_READ_RECORDS: usize = 256;
const MAX_SLOT_BYTES: usize = 256 * 1024;
/// An estimate of the memory that a slot needs besides its payload.
const SLOT_OVERHEAD: usize = 16;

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
    pub(super) timestamp: Timestamp,
    /// This is a copy, because a received message keeps the client's whole read buffer allocated.
    pub(super) payload: Arc<[u8]>,
    /// A record with malformed headers counts as one that cannot be decoded.
    pub(super) defect: Option<Defect>,
}

#[derive(Default)]
struct State {
    first: u64,
    records: VecDeque<FetchedRecord>,
    bytes: usize,
    last_trimmed: Option<RecordId>,
    generation: u64,
    /// The session that has claimed the partition.
    owner: Option<Arc<str>>,
    deadline: Option<SessionDeadline>,
    is_handing_over: bool,
}

impl State {
    fn offsets(&self) -> Range<u64> {
        self.first..self.first + self.records.len() as u64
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

        let mut external = ExternalLog::new(Box::new(buffer.clone()), LogStart::default(), 0, 0);
        external.is_remote = true;
        (buffer, external)
    }

    /// Changes the state, and then makes the log and its waiting members follow it.
    fn update<R>(&self, log: &Log, change: impl FnOnce(&mut State) -> R) -> R {
        let external = log.external().expect("a remote topic has an external log");

        let mut state = self.state.lock();
        let result = change(&mut state);
        log.ring().extend(state.offsets().end);

        let end = if state.may_deliver() {
            state.offsets().end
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

    /// Runs [`update`](Self::update) unless the buffer has been closed since `generation`.
    fn update_if(&self, log: &Log, generation: Generation, change: impl FnOnce(&mut State)) {
        self.update(log, |state| {
            if state.generation == generation.0 {
                change(state);
            }
        });
    }

    /// Prepares a closed buffer for the records from `offset` on.
    pub(super) fn open(&self, log: &Log, session: Arc<str>, offset: u64) -> Generation {
        self.update(log, |state| {
            debug_assert!(state.records.is_empty(), "the buffer is closed");
            state.owner = Some(session);
            state.first = offset;

            Generation(state.generation)
        })
    }

    /// Discards the records, and stops their delivery.
    pub(super) fn close(&self, log: &Log) {
        self.update(log, |state| {
            // The deadline belongs to the session, which outlasts its ownership of the partition.
            *state = State {
                generation: state.generation + 1,
                deadline: state.deadline.take(),
                ..State::default()
            };
        });
    }

    pub(super) fn set_deadline(&self, log: &Log, deadline: Option<SessionDeadline>) {
        self.update(log, |state| state.deadline = deadline);
    }

    pub(super) fn set_handing_over(&self, log: &Log, is_handing_over: bool) {
        self.update(log, |state| state.is_handing_over = is_handing_over);
    }

    /// Appends records, and raises the end of the log to at least `stream_end`.
    pub(super) fn append(
        &self,
        log: &Log,
        generation: Generation,
        records: impl IntoIterator<Item = FetchedRecord>,
        stream_end: u64,
    ) {
        self.update_if(log, generation, |state| {
            for record in records {
                state.bytes += record.payload.len();
                state.records.push_back(record);
            }

            log.ring().extend(stream_end);
        });
    }

    /// Discards the records, and makes the log start at `start`.
    pub(super) fn skip_to(&self, log: &Log, generation: Generation, start: u64) {
        self.update_if(log, generation, |state| {
            state.records.clear();
            state.first = start;
            state.bytes = 0;

            log.ring().extend(start);
            log.set_external_start(start);
        });
    }

    /// Returns the last fetched record before `end`, unless a later one has been discarded.
    pub(super) fn record_before(&self, end: u64) -> Option<RecordId> {
        let offset = end.checked_sub(1)?;
        let state = self.state.lock();

        let Some(index) = offset.checked_sub(state.first) else {
            return state.last_trimmed.filter(|record| record.offset < end);
        };
        let timestamp = state.records.get(index as usize)?.timestamp;
        Some(RecordId { offset, timestamp })
    }

    /// Discards the records below `committed`. Returns the offsets and the size of the others.
    pub(super) fn trim(&self, generation: Generation, committed: u64) -> (Range<u64>, usize) {
        let mut state = self.state.lock();

        while state.generation == generation.0 && state.first < committed {
            let Some(record) = state.records.pop_front() else {
                break;
            };

            let offset = state.first;
            let timestamp = record.timestamp;
            state.last_trimmed = Some(RecordId { offset, timestamp });
            state.first += 1;
            state.bytes -= record.payload.len();
        }

        (state.offsets(), state.bytes)
    }
}

impl ReadStored for Arc<Buffer> {
    fn read(&self, offset: u64) -> Result<Read, StorageError> {
        let slot_size = self.codec.payload_size() + SLOT_OVERHEAD;
        let max_records = (MAX_SLOT_BYTES / slot_size).clamp(1, MAX_READ_RECORDS);

        let state = self.state.lock();
        if !state.offsets().contains(&offset) {
            return Ok(Read::NotYet);
        }

        // The codec is user code, so it must not run under the lock.
        let index = (offset - state.first) as usize;
        let shared: Vec<_> = state
            .records
            .range(index..)
            .take(max_records)
            .cloned()
            .collect();
        drop(state);

        let first = Position {
            partition: self.partition,
            offset,
        };

        let record = &shared[0];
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
        let index = offset.checked_sub(state.first)?;

        Some(state.records.get(index as usize)?.timestamp)
    }

    /// A remote group searches the stream itself, because that needs requests to the server.
    fn find_time(&self, _: Timestamp, _: u64) -> Result<Option<u64>, StorageError> {
        Ok(None)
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
