//! The form in which a partition's entry has a group's [checkpoint](crate::delivery::checkpoint).
//!
//! The entry lists the unsettled records from the committed offset up to an end. Each item starts
//! with its distance from the previous one, which keeps the numbers short. Errors and keys are left
//! out. The usual state, in which nothing has failed or is settled out of order, needs no list.

use std::ops::Range;
use std::time::Duration;

use rangemap::RangeSet;
use serde::{Deserialize, Serialize};

use crate::backend::group::{PartitionState, Unsettled, WaitingRecord, WindowConfig};
use crate::error::Error;
use crate::log::ClockReading;
use crate::ring::UNLIMITED;
use crate::time::Timestamp;

/// The default and the maximum of `max_waiting`. An owner rewrites its list several times a second.
pub(super) const MAX_WAITING: u64 = 8192;

/// The part of the server's `max_payload` that a group needs for each unsettled record. An item has
/// at most 50 bytes as JSON, which leaves a fifth for the requests and the entry's other fields.
const BYTES_PER_RECORD: u64 = 64;

/// Offsets must stay far below `UNLIMITED`, although any NATS client can write an entry.
pub(super) const MAX_OFFSET: u64 = UNLIMITED / 2;

/// Fails if a group could have more unsettled records than a message of `max_payload` bytes can list.
pub(super) fn check_limits(window: &WindowConfig, max_payload: usize) -> Result<(), Error> {
    let max_waiting = if window.is_partition_order() {
        0
    } else {
        window.max_waiting
    };

    let reason = format!("a remote group allows at most {MAX_WAITING}");
    Error::require(max_waiting <= MAX_WAITING, "max_waiting", &reason)?;

    let max_records = max_payload as u64 / BYTES_PER_RECORD;
    if window.max_in_flight.saturating_add(max_waiting) <= max_records {
        return Ok(());
    }

    let larger_limit = if max_waiting > window.max_in_flight {
        "max_waiting"
    } else {
        "max_in_flight"
    };
    let reason = format!(
        "with the server's `max_payload` of {max_payload} bytes, the limits on the records in \
         flight and waiting may add up to at most {max_records}"
    );
    Err(Error::invalid(larger_limit, reason))
}

/// Unsettled records. The first number is their distance from the end of the previous item, or
/// their offset if there is none.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Item {
    /// This many consecutive records that have not failed.
    Pending(u64, u64),
    /// One record with its failed attempts, and the milliseconds until its retry. It has no retry
    /// if it only needs its dead letter.
    Failed(u64, u32, Option<u64>),
    /// The same for a record that its handler has postponed. The last number is zero, and only
    /// gives the item a length of its own.
    Postponed(u64, u32, u64, u8),
}

impl Item {
    fn waiting(distance: u64, record: &WaitingRecord, clock: ClockReading) -> Self {
        match wait_of(record, clock) {
            Some(wait) if record.is_postponed => {
                Self::Postponed(distance, record.attempts, wait, 0)
            }
            wait => Self::Failed(distance, record.attempts, wait),
        }
    }

    /// Returns the item's records, unless they are impossible.
    fn offsets(self, previous_end: u64) -> Option<Range<u64>> {
        let (distance, len) = match self {
            Self::Pending(distance, len) => (distance, len),
            Self::Failed(distance, ..) | Self::Postponed(distance, ..) => (distance, 1),
        };

        let start = previous_end.checked_add(distance)?;
        let end = start.checked_add(len)?;
        (len > 0).then_some(start..end)
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct StoredCheckpoint {
    /// The records below this offset that no item has are settled.
    end: u64,
    /// The wall-clock time from which the waits count.
    saved_at: Timestamp,
    unsettled: Vec<Item>,
}

impl StoredCheckpoint {
    pub(super) fn end(&self) -> u64 {
        self.end
    }

    pub(super) fn has_failed_records(&self) -> bool {
        let mut items = self.unsettled.iter();

        items.any(|item| !matches!(item, Item::Pending(..)))
    }

    /// Returns `true` if an owner could have stored this together with the offset `committed`.
    pub(super) fn is_valid(&self, committed: u64) -> bool {
        if self.end >= MAX_OFFSET {
            return false;
        }

        let starts_at_committed = self.items().next().map(|(first, _)| first.start);
        let in_range = self.items().filter(|(offsets, _)| offsets.end <= self.end);

        starts_at_committed == Some(committed) && in_range.count() == self.unsettled.len()
    }

    /// Returns the items and their records, up to the first that is impossible.
    fn items(&self) -> impl Iterator<Item = (Range<u64>, Item)> {
        self.unsettled.iter().scan(0, |previous_end, &item| {
            let offsets = item.offsets(*previous_end)?;

            *previous_end = offsets.end;
            Some((offsets, item))
        })
    }

    /// Returns the settled records below the end, including those below the committed offset.
    pub(super) fn settled(&self) -> RangeSet<u64> {
        let mut settled = RangeSet::new();
        settled.insert(0..self.end);

        for (offsets, _) in self.items() {
            settled.remove(offsets);
        }
        settled
    }

    pub(super) fn restore(&self, clock: ClockReading) -> Unsettled {
        let mut unsettled = Unsettled {
            end: self.end,
            ..Unsettled::default()
        };

        for (offsets, item) in self.items() {
            let (attempts, wait) = match item {
                Item::Failed(_, attempts, wait) => (attempts, wait),
                Item::Postponed(_, attempts, wait, _) => (attempts, Some(wait)),
                Item::Pending(..) => {
                    unsettled.pending.push(offsets);
                    continue;
                }
            };

            // If this process's wall clock is behind, the retry still waits at most this long.
            let time_left = Duration::from_millis(wait.unwrap_or(0));
            let record = WaitingRecord {
                attempts,
                is_exhausted: wait.is_none(),
                is_postponed: matches!(item, Item::Postponed(..)),
                due: clock.time_after(self.saved_at, time_left),
                ..WaitingRecord::default()
            };
            unsettled.waiting.push((offsets.start, record));
        }
        unsettled
    }
}

/// The state of a group in one partition at one time, with its retry queue.
pub(super) struct Snapshot {
    pub(super) committed: u64,
    /// The window's [number of changes](crate::delivery::window::Version::changes).
    pub(super) changes: u64,
    unsettled: Unsettled,
}

impl Snapshot {
    pub(super) fn take(state: PartitionState<'_>) -> Self {
        let checkpoint = state.checkpoint();
        let mut unsettled = checkpoint.unsettled;

        for offset in state.retry_queue() {
            // An inherited record keeps its attempts even if the window has not reached it.
            if offset >= unsettled.end {
                unsettled.pending.push(unsettled.end..offset + 1);
                unsettled.end = offset + 1;
            }

            let record = state.waiting_record(offset);
            if let Some(record) = record.filter(WaitingRecord::has_due_time) {
                unsettled.waiting.push((offset, record));
                continue;
            }

            // The next owner finds out by itself that a record only waits for its key.
            match unsettled.pending.last_mut() {
                Some(last) if last.end == offset => last.end += 1,
                Some(last) if last.contains(&offset) => {}
                _ => unsettled.pending.push(offset..offset + 1),
            }
        }

        Self {
            committed: checkpoint.committed,
            changes: checkpoint.version.changes(),
            unsettled,
        }
    }

    /// Lists the unsettled records. Returns `None` if the committed offset is enough.
    pub(super) fn encode(&self, clock: ClockReading) -> Option<StoredCheckpoint> {
        let mut end = self.unsettled.end;

        let mut items = Vec::new();
        let mut previous_end = 0;

        for (offsets, failed) in self.records() {
            let distance = offsets.start - previous_end;
            let item = match failed {
                Some(record) => Item::waiting(distance, record, clock),
                None => Item::Pending(distance, offsets.end - offsets.start),
            };

            // A last run of records that have not failed needs no item, because a lower end also
            // makes the next owner deliver them.
            if failed.is_none() && offsets.end == end {
                end = offsets.start;
                break;
            }

            items.push(item);
            previous_end = offsets.end;
        }

        let checkpoint = (!items.is_empty()).then_some(StoredCheckpoint {
            end,
            saved_at: clock.timestamp,
            unsettled: items,
        });
        debug_assert!(checkpoint.iter().all(|new| new.is_valid(self.committed)));

        checkpoint
    }

    /// Returns the unsettled records in order: each one that has failed, and runs of the others.
    fn records(&self) -> Vec<(Range<u64>, Option<&WaitingRecord>)> {
        let stored = self.committed..self.unsettled.end;

        let mut waiting = Vec::from_iter(&self.unsettled.waiting);
        waiting.retain(|(offset, _)| stored.contains(offset));
        waiting.sort_by_key(|(offset, _)| offset);
        let mut waiting = waiting.into_iter().peekable();

        let mut records = Vec::new();
        for mut run in self.runs() {
            while let Some(&(offset, ref record)) = waiting.next_if(|(at, _)| *at < run.end) {
                if run.start < offset {
                    records.push((run.start..offset, None));
                }

                records.push((offset..offset + 1, Some(record)));
                run.start = offset + 1;
            }

            if !run.is_empty() {
                records.push((run, None));
            }
        }
        records
    }

    /// Returns the runs of consecutive unsettled records, in order. Each commit needs them, and a
    /// `RangeSet` would take most of its time.
    fn runs(&self) -> Vec<Range<u64>> {
        let waiting = self.unsettled.waiting.iter();
        let mut ranges = Vec::from_iter(waiting.map(|&(offset, _)| offset..offset + 1));
        ranges.extend_from_slice(&self.unsettled.pending);
        ranges.sort_by_key(|offsets| offsets.start);

        let mut runs = Vec::<Range<u64>>::new();
        for offsets in ranges {
            let offsets = offsets.start.max(self.committed)..offsets.end.min(self.unsettled.end);
            if offsets.is_empty() {
                continue;
            }

            match runs.last_mut() {
                Some(last) if offsets.start <= last.end => last.end = last.end.max(offsets.end),
                _ => runs.push(offsets),
            }
        }
        runs
    }
}

/// Returns the milliseconds until a record's retry, rounded up so that it is never early.
fn wait_of(record: &WaitingRecord, clock: ClockReading) -> Option<u64> {
    let time_left = record.due.saturating_duration_since(clock.now);
    let millis = time_left.as_nanos().div_ceil(1_000_000);

    (!record.is_exhausted).then(|| u64::try_from(millis).unwrap_or(u64::MAX))
}

/// Resumes from a valid checkpoint, and checks that storing the result settles no further record.
#[cfg(feature = "testing")]
pub(super) fn check_round_trip(stored: &StoredCheckpoint, committed: u64) {
    let clock = ClockReading::default();
    let snapshot = Snapshot {
        committed,
        changes: 0,
        unsettled: stored.restore(clock),
    };

    let Some(new) = snapshot.encode(clock) else {
        return;
    };
    assert!(new.is_valid(committed));

    let mut expected = stored.settled();
    expected.remove(new.end..u64::MAX);
    assert_eq!(new.settled(), expected);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_item_leaves_a_fifth_of_its_share() {
        let record = WaitingRecord {
            due: Timestamp::from_nanos(u64::MAX),
            ..WaitingRecord::default()
        };
        let wait = wait_of(&record, ClockReading::default());

        for item in [
            Item::Failed(MAX_OFFSET, u32::MAX, wait),
            Item::Postponed(MAX_OFFSET, u32::MAX, wait.unwrap(), 0),
            Item::Pending(MAX_OFFSET, MAX_OFFSET),
        ] {
            let len = serde_json::to_vec(&item).unwrap().len() + ",".len();
            assert!(len as u64 <= BYTES_PER_RECORD * 4 / 5, "{len}");
        }
    }
}
