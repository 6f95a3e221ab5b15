//! The rows that have a group's unsettled records above its committed offset in one partition.
//!
//! Each record of the retry queue has a row of its own, so a save writes only those that have
//! changed. One more row has the checkpoint's end, and the other unsettled records below that. A
//! partition in which nothing has failed, and nothing is settled out of order, has no such rows.
//!
//! # Invariants
//!
//! 1. These rows, the offset and the withheld records are saved in one transaction.
//! 2. A record below the end that no row mentions is settled. A missing row would thus lose a
//!    record, so the end's row has the number of the others. If that is wrong, or a salvage has left
//!    them out, the group resumes at its offset, which only repeats records.

use std::sync::Arc;
use std::time::Duration;

use super::catalog::read_row;
use super::format::{GroupField, Key, UnsettledRow, WaitingKind, WaitingRow, corrupt, parse};
use super::store::{Change, Store};
use crate::backend::group::{
    Checkpoint, LastError, PartitionChanges, PartitionHandle, Unsettled, Version, WaitingRecord,
};
use crate::error::StorageError;
use crate::group::GroupState;
use crate::log::ClockReading;
use crate::time::Timestamp;

/// Reads the unsettled records of a partition whose stored records end at `log_end`.
pub(super) fn restore(
    store: &dyn Store,
    group: &Key,
    partition: u32,
    log_end: u64,
    clock: ClockReading,
) -> Result<Unsettled, StorageError> {
    let key = group.field(GroupField::Unsettled).number(partition);
    let Some(row) = read_row::<UnsettledRow>(store, &key)? else {
        return Ok(Unsettled::default());
    };

    let prefix = group.field(GroupField::Waiting).number(partition);
    let mut decoder = Decoder::new(clock);

    let waiting = store.collect(prefix.prefixed(), |stored| {
        let offset = Key::last_number_in(stored.key);
        let offset = offset.ok_or_else(|| corrupt("a key is malformed"))?;

        Ok((offset, decoder.waiting(parse(stored.value?)?)))
    })?;

    Ok(decoder.unsettled(row, waiting, log_end))
}

/// The state of a group in one partition at one time.
pub(super) struct PartitionSnapshot {
    pub(super) checkpoint: Checkpoint,
    queue_len: u64,
    /// The records of the retry queue that differ from their rows. `None` removes a row.
    unsaved: Vec<(u64, Option<WaitingRecord>)>,
    clock: ClockReading,
}

impl PartitionSnapshot {
    /// `clock` converts the due times of the waiting records to wall times.
    pub(super) fn new(changes: PartitionChanges, clock: ClockReading) -> Self {
        Self {
            checkpoint: changes.checkpoint,
            queue_len: changes.queue_len,
            unsaved: changes.unsaved,
            clock,
        }
    }

    /// Returns the state with which a group that has never been stored was created.
    pub(super) fn at_start(group: &GroupState, partition: u32) -> Self {
        let current = PartitionHandle::new(group, partition).checkpoint();

        Self {
            checkpoint: Checkpoint {
                committed: current.start,
                unreported: 0,
                unsettled: Unsettled::default(),
                settled: 0,
                version: Version::default(),
                ..current
            },
            queue_len: 0,
            unsaved: Vec::new(),
            clock: ClockReading::default(),
        }
    }

    /// Adds the rows in which this differs from `old`, the last snapshot that was saved.
    pub(super) fn save(
        &mut self,
        old: Option<&Self>,
        group: &Key,
        partition: u32,
        changes: &mut Vec<Change>,
    ) {
        let prefix = group.field(GroupField::Waiting).number(partition);
        for (offset, record) in self.unsaved.drain(..) {
            changes.push(match record {
                Some(record) => prefix.number(offset).put(&encode(&record, self.clock)),
                None => Change::Remove(prefix.numbered(offset..offset + 1)),
            });
        }
        self.unsaved.shrink_to_fit();

        let contents = self.contents();
        if contents == old.and_then(Self::contents) {
            return;
        }

        let key = group.field(GroupField::Unsettled).number(partition);
        changes.push(match contents {
            Some(_) => key.put(&self.to_row()),
            None => Change::Remove(key.prefixed()),
        });
    }

    /// Returns what the row with the end is made from, or `None` if the offset is enough.
    fn contents(&self) -> Option<(&Unsettled, u64, u64)> {
        let Checkpoint {
            unsettled, settled, ..
        } = &self.checkpoint;

        let is_needed = *settled > 0 || self.queue_len > 0 || !unsettled.waiting.is_empty();
        is_needed.then_some((unsettled, *settled, self.queue_len))
    }

    fn to_row(&self) -> UnsettledRow {
        let unsettled = &self.checkpoint.unsettled;
        let failed = unsettled.waiting.iter();

        UnsettledRow {
            end: unsettled.end,
            settled: self.checkpoint.settled,
            queue_len: self.queue_len,
            pending: unsettled.pending.clone(),
            failed: Vec::from_iter(failed.map(|(at, record)| (*at, encode(record, self.clock)))),
        }
    }
}

fn encode(record: &WaitingRecord, clock: ClockReading) -> WaitingRow {
    let time_left = record.due.saturating_duration_since(clock.now);
    let error = record.error.as_deref();

    let kind = if record.is_exhausted {
        WaitingKind::Exhausted
    } else if record.is_postponed {
        WaitingKind::Postponed
    } else {
        WaitingKind::Retry
    };

    WaitingRow {
        attempts: record.attempts,
        kind,
        saved_at: clock.timestamp.as_nanos(),
        time_left: Timestamp::ZERO.saturating_add(time_left).as_nanos(),
        key_hash: record.key,
        key: record.key_name.as_deref().map(String::from),
        error: error.map(|error| (error.kind.to_string(), error.message.to_string())),
    }
}

/// Decodes the rows of one partition.
pub(super) struct Decoder {
    clock: ClockReading,
    /// Most records have the error of the one before them, and then share its memory.
    last_error: Option<Arc<LastError>>,
}

impl Decoder {
    pub(super) fn new(clock: ClockReading) -> Self {
        Self {
            clock,
            last_error: None,
        }
    }

    pub(super) fn waiting(&mut self, row: WaitingRow) -> WaitingRecord {
        let error = row.error.map(|(kind, message)| {
            let error = LastError {
                kind: kind.into(),
                message: message.into(),
            };

            match &self.last_error {
                Some(last) if **last == error => last.clone(),
                _ => self.last_error.insert(Arc::new(error)).clone(),
            }
        });

        // Storing the time left keeps a backward step of the wall clock from lengthening the wait.
        let saved_at = Timestamp::from_nanos(row.saved_at);
        let time_left = Duration::from_nanos(row.time_left);

        WaitingRecord {
            attempts: row.attempts,
            is_exhausted: row.kind == WaitingKind::Exhausted,
            is_postponed: row.kind == WaitingKind::Postponed,
            due: self.clock.time_after(saved_at, time_left),
            key: row.key_hash,
            key_name: row.key.map(Arc::from),
            error,
        }
    }

    /// Combines the row with the end and the records of the retry queue. The stored records end at
    /// `log_end`.
    pub(super) fn unsettled(
        mut self,
        row: UnsettledRow,
        mut waiting: Vec<(u64, WaitingRecord)>,
        log_end: u64,
    ) -> Unsettled {
        // Invariant 2.
        if waiting.len() as u64 != row.queue_len {
            return Unsettled::default();
        }

        for (offset, failed) in row.failed {
            waiting.push((offset, self.waiting(failed)));
        }

        // A new record will get the offset of one that the log does not have.
        waiting.retain(|&(offset, _)| offset < log_end);

        Unsettled {
            end: row.end.min(log_end),
            pending: row.pending,
            waiting,
        }
    }
}
