//! Storing, promoting and removing the delayed records of one partition.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use super::inbox::RECORD_OVERHEAD;
use super::rows::DelayedRows;
use crate::backend::AnyCodec;
use crate::durable::format::{DelayKey, DelaySummary, DelayedRow, RemovedRows};
use crate::durable::store::Change;
use crate::error::{StorageError, StorageErrorKind};
use crate::log::{AppendError, Log, NewRecord, Pending};
use crate::sync::unwind;
use crate::time::Timestamp;
use crate::trace;
use crate::wait::{Registration, Sleep};

/// How long a partition waits after a failed read.
const READ_BACKOFF: Duration = Duration::from_secs(1);

/// A record that cannot be decoded is tried again after a second, and then after twice as long
/// each time. The delay stops growing after this many failures, at about 17 minutes.
const MAX_DOUBLINGS: u32 = 10;

/// What all partitions of a topic need in order to promote their records in one round.
pub(super) struct Promotion<'a> {
    pub(super) codec: &'a dyn AnyCodec,
    /// Woken when a full partition may have room.
    pub(super) waker: &'a Waker,
    /// The records up to this wall time are promoted.
    pub(super) horizon: Timestamp,
    /// The time on the broker's clock.
    pub(super) now: Timestamp,
    /// The bytes after which a partition stops.
    pub(super) share: usize,
}

/// When a partition tries again to promote a record, unless the waker is woken first.
#[derive(Clone, Copy)]
pub(super) struct NextAttempt {
    /// A time on the broker's clock, or `Timestamp::MAX`.
    until: Timestamp,
    /// The end of the interval of a recheck, which is in real time.
    recheck_at: Option<Instant>,
}

impl NextAttempt {
    pub(super) const NEVER: Self = Self {
        until: Timestamp::MAX,
        recheck_at: None,
    };

    fn after(sleep: Sleep) -> Self {
        Self {
            until: sleep.until,
            recheck_at: sleep.recheck.then(Sleep::next_recheck),
        }
    }

    pub(super) fn earlier(self, other: Self) -> Self {
        Self {
            until: self.until.min(other.until),
            recheck_at: self.recheck_at.into_iter().chain(other.recheck_at).min(),
        }
    }

    pub(super) fn is_due_at(self, now: Timestamp) -> bool {
        self.until.is_due_at(now) || self.recheck_at.is_some_and(|time| time <= Instant::now())
    }

    pub(super) fn sleep(self) -> Sleep {
        Sleep {
            until: self.until,
            recheck: self.recheck_at.is_some(),
        }
    }
}

/// A row that has been promoted, and that no transaction removes yet.
struct Promoted {
    key: DelayKey,
    row: DelayedRow,
    /// The record's offset, or `None` if it could not be decoded.
    offset: Option<u64>,
}

pub(super) struct DelayedPartition {
    rows: DelayedRows,
    log: Arc<Log>,
    /// The state after the changes that have been prepared so far.
    pub(super) summary: DelaySummary,
    is_summary_saved: bool,
    /// No row that has yet to be promoted is below this key. `None` if there is no such row.
    first: Option<DelayKey>,
    /// The rows are in key order, and so are their offsets.
    promoted: VecDeque<Promoted>,
    /// The trace that the summary gets once all of those are removed.
    removed_rows: RemovedRows,
    damaged: BTreeSet<DelayKey>,
    /// Present if the first row is due, and could not be read or has found the log full.
    pub(super) next_attempt: Option<NextAttempt>,
    /// Whether the last attempt to append a record has found the log full.
    was_full: bool,
    commit_waiter: Option<Registration>,
}

impl DelayedPartition {
    pub(super) fn new(rows: DelayedRows, log: Arc<Log>, summary: DelaySummary) -> Self {
        Self {
            rows,
            log,
            // The lowest key is always due, so the first round looks for the real one.
            first: (summary.len > 0).then(DelayKey::default),
            summary,
            is_summary_saved: true,
            promoted: VecDeque::new(),
            removed_rows: RemovedRows::default(),
            damaged: BTreeSet::new(),
            next_attempt: None,
            was_full: false,
            commit_waiter: None,
        }
    }

    /// Returns the wall time from which the partition needs a round, or `Timestamp::MAX`.
    pub(super) fn next_due(&self) -> Timestamp {
        if self.has_promoted_rows() {
            return Timestamp::ZERO;
        }

        match (self.first, self.next_attempt) {
            (Some(first), None) => first.time(),
            _ => Timestamp::MAX,
        }
    }

    pub(super) fn has_promoted_rows(&self) -> bool {
        !self.promoted.is_empty()
    }

    /// Returns `true` if the first record is due, and the log is full.
    pub(super) fn waits_for_capacity(&self) -> bool {
        self.next_attempt.is_some() && self.was_full
    }

    /// Returns the number of rows that are undecodable or damaged.
    pub(super) fn failed_rows(&self) -> u64 {
        self.summary.undecodable + self.damaged.len() as u64
    }

    /// Adds the row of a new record (step 2).
    pub(super) fn store(&mut self, due: Timestamp, payload: Vec<u8>, changes: &mut Vec<Change>) {
        let row = DelayedRow {
            id: self.summary.next_sequence,
            due,
            failures: 0,
            payload,
        };

        self.add_row(due, &row, changes);
    }

    fn add_row(&mut self, time: Timestamp, row: &DelayedRow, changes: &mut Vec<Change>) {
        let key = self.summary.add(time, row);
        self.is_summary_saved = false;
        changes.push(Change::Put(key.within(&self.rows.prefix()).0, row.encode()));

        // The new record may fit although the one that was first does not.
        if self.first.is_none_or(|first| key < first) {
            self.first = Some(key);
            self.next_attempt = None;
        }
    }

    /// Pushes the due records that fit into the ring (step 3). All rows so far must be committed.
    /// Returns the last failure of a record, if there was one.
    pub(super) fn promote(&mut self, promotion: &Promotion<'_>) -> Option<StorageError> {
        // Invariant 2.
        if self.has_promoted_rows() {
            return None;
        }

        let end = DelayKey::first_after(promotion.horizon);
        let mut failure = None;
        let mut bytes = 0;

        while bytes < promotion.share && self.next_attempt.is_none() {
            let Some(first) = self.first.filter(|&first| first < end) else {
                break;
            };

            let found = match self.rows.first_from(first) {
                Ok(found) => found,
                Err(error) => {
                    trace::storage_failed(&error);
                    let until = promotion.now.saturating_add(READ_BACKOFF);
                    self.next_attempt = Some(NextAttempt::after(Sleep::until(until)));
                    break;
                }
            };

            self.first = found.as_ref().map(|&(key, _)| key);
            let Some((key, row)) = found.filter(|&(key, _)| key < end) else {
                break;
            };

            bytes += RECORD_OVERHEAD + row.as_ref().map_or(0, |row| row.payload.len());
            if let Err(error) = self.promote_row(key, row, promotion) {
                failure = Some(error);
            }

            // A row that has found the log full stays the first one.
            if self.next_attempt.is_none() {
                self.first = Some(key.next());
            }
        }

        self.removed_rows = RemovedRows {
            sequence_end: self.summary.next_sequence,
            key_end: self.first.map_or(end, |first| first.min(end)),
        };
        failure
    }

    /// Promotes one row, or sets `next_attempt` if the log has no room for it.
    fn promote_row(
        &mut self,
        key: DelayKey,
        row: Result<DelayedRow, StorageError>,
        promotion: &Promotion<'_>,
    ) -> Result<(), StorageError> {
        if row.is_err() {
            self.damaged.insert(key);
        }
        let row = row?;

        // An earlier read may have failed only because of the disk.
        self.damaged.remove(&key);

        let decoded = promotion
            .codec
            .decode_for_ring(&row.payload, self.log.ring());
        let mut value = match decoded {
            Ok(decoded) => decoded,
            Err(reason) => {
                let offset = None;
                self.promoted.push_back(Promoted { key, row, offset });

                let error = StorageError::new(StorageErrorKind::Decode, reason);
                return Err(self.rows.locate(&error));
            }
        };

        match self.append(&mut *value, promotion).map(Some) {
            Ok(offset) => self.promoted.push_back(Promoted { key, row, offset }),
            Err(sleep) => self.next_attempt = Some(NextAttempt::after(sleep)),
        }

        // After a successful push, this has the value that the new one has displaced.
        unwind::drop_contained(value);
        Ok(())
    }

    /// Appends a value to the log and returns its offset, or returns how to sleep.
    fn append(&mut self, value: &mut dyn Pending, promotion: &Promotion<'_>) -> Result<u64, Sleep> {
        let log = &self.log;

        // The waker is armed only if the partition is full.
        let mut record = NewRecord::new(value, log.before_append());
        let appended = match log.poll_append(&mut record, &mut self.commit_waiter, None) {
            Ok(appended) => Ok(appended),
            Err(_) => log.poll_append(&mut record, &mut self.commit_waiter, Some(promotion.waker)),
        };

        self.was_full = appended.is_err();

        match appended? {
            Ok(offset) => {
                log.wake_consumers();
                Ok(offset)
            }
            // Nothing reports that memory has become available.
            Err(AppendError::OutOfMemory) => Err(Sleep::UNTIL_RECHECK),
            Err(AppendError::Sealed) => Err(Sleep::UNTIL_WOKEN),
        }
    }

    /// Returns the offsets and the rows of the promoted records, in order.
    pub(super) fn appended(&self) -> impl Iterator<Item = (u64, &DelayedRow)> {
        self.promoted
            .iter()
            .filter_map(|promoted| Some((promoted.offset?, &promoted.row)))
    }

    /// Removes the promoted rows whose records are below `end`, up to which this round stores the
    /// log (step 4).
    pub(super) fn remove_promoted(
        &mut self,
        end: u64,
        wall_time: Timestamp,
        changes: &mut Vec<Change>,
    ) {
        let prefix = self.rows.prefix();

        // The trace in the summary can describe only a removal in key order.
        while let Some(promoted) = self.promoted.front() {
            if promoted.offset.is_some_and(|offset| offset >= end) {
                break;
            }

            let Promoted {
                key,
                mut row,
                offset,
            } = self.promoted.pop_front().expect("it was just found");

            // The trace must not cover the rows that stay until a later round.
            let mut removed = self.removed_rows;
            if let Some(next) = self.promoted.front() {
                removed.key_end = next.key;
            }

            self.summary.remove(&row, removed);
            self.is_summary_saved = false;
            changes.push(Change::Remove(key.within(&prefix).prefixed()));

            // The record could not be decoded, so it gets a row for a later attempt.
            if offset.is_none() {
                let delay = Duration::from_secs(1 << row.failures.min(MAX_DOUBLINGS));
                row.failures = row.failures.saturating_add(1);
                self.add_row(wall_time.saturating_add(delay), &row, changes);
            }
        }
    }

    /// Adds the summary if it has changed.
    pub(super) fn save_summary(&mut self, changes: &mut Vec<Change>) {
        if !self.is_summary_saved {
            changes.push(self.rows.put_summary(&self.summary));
            self.is_summary_saved = true;
        }
    }
}
