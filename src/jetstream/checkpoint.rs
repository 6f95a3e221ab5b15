//! The form in which a partition's entry has a group's [checkpoint](crate::delivery::checkpoint).
//!
//! The entry lists the unsettled records from the committed offset up to an end. Each item starts
//! with its distance from the previous one, which keeps the numbers short. Errors and keys are left
//! out. The usual state, in which nothing has failed or is settled out of order, needs no list.

use std::ops::Range;
use std::time::Duration;

use rangemap::RangeSet;
use serde::{Deserialize, Serialize};

use crate::backend::group::{PartitionState, Unsettled, WaitingRecord};
use crate::log::ClockReading;
use crate::ring::UNLIMITED;
use crate::time::Timestamp;

/// The most bytes that a list may have as JSON. An owner rewrites it several times a second.
pub(super) const MAX_BYTES: usize = 32 << 10;
/// No more items fit in that size.
const MAX_ITEMS: usize = MAX_BYTES / "[0,1],".len();

/// Offsets must stay far below `UNLIMITED`, although any NATS client can write an entry.
pub(super) const MAX_OFFSET: u64 = UNLIMITED / 2;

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
}

impl Item {
    /// Returns the item's records, unless they are impossible.
    fn offsets(self, previous_end: u64) -> Option<Range<u64>> {
        let (distance, len) = match self {
            Self::Pending(distance, len) => (distance, len),
            Self::Failed(distance, ..) => (distance, 1),
        };

        let start = previous_end.checked_add(distance)?;
        let end = start.checked_add(len)?;
        (len > 0).then_some(start..end)
    }

    fn json_len(self) -> usize {
        let digits = |number: u64| number.checked_ilog10().unwrap_or(0) as usize + 1;

        match self {
            Self::Pending(distance, len) => "[,],".len() + digits(distance) + digits(len),
            Self::Failed(distance, attempts, wait) => {
                let wait_len = wait.map_or("null".len(), digits);
                "[,,],".len() + digits(distance) + digits(attempts.into()) + wait_len
            }
        }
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

        items.any(|item| matches!(item, Item::Failed(..)))
    }

    /// Returns `true` if an owner could have stored this together with the offset `committed`.
    pub(super) fn is_valid(&self, committed: u64) -> bool {
        if self.end >= MAX_OFFSET || self.unsettled.len() > MAX_ITEMS {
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
            let Item::Failed(_, attempts, wait) = item else {
                unsettled.pending.push(offsets);
                continue;
            };

            // If this process's wall clock is behind, the retry still waits at most this long.
            let time_left = Duration::from_millis(wait.unwrap_or(0));
            let record = WaitingRecord {
                attempts,
                is_exhausted: wait.is_none(),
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
    is_cut: bool,
}

/// The result of [`Snapshot::encode`].
pub(super) struct Encoded {
    /// This is `None` if the committed offset is enough.
    pub(super) checkpoint: Option<StoredCheckpoint>,
    /// Whether the end is lower than the group's, because the list was too long.
    pub(super) is_cut: bool,
}

impl Snapshot {
    pub(super) fn take(state: PartitionState<'_>) -> Self {
        let checkpoint = state.checkpoint();
        let mut unsettled = checkpoint.unsettled;
        let mut is_cut = false;

        let mut items = 0;
        for offset in state.retry_queue() {
            // The caller holds the window's lock, so it reads no more than can be stored.
            if items > MAX_ITEMS {
                unsettled.end = unsettled.end.min(offset);
                is_cut = true;
                break;
            }

            // An inherited record keeps its attempts even if the window has not reached it.
            if offset >= unsettled.end {
                unsettled.pending.push(unsettled.end..offset + 1);
                unsettled.end = offset + 1;
            }

            let record = state.waiting_record(offset);
            if let Some(record) = record.filter(|record| record.attempts > 0) {
                unsettled.waiting.push((offset, record));
                items += 1;
                continue;
            }

            // The next owner finds out by itself that a record only waits for its key.
            match unsettled.pending.last_mut() {
                Some(last) if last.end == offset => last.end += 1,
                Some(last) if last.contains(&offset) => {}
                _ => {
                    unsettled.pending.push(offset..offset + 1);
                    items += 1;
                }
            }
        }

        Self {
            committed: checkpoint.committed,
            changes: checkpoint.version.changes(),
            unsettled,
            is_cut,
        }
    }

    /// Lists as many of the unsettled records as fit in `max_bytes`.
    pub(super) fn encode(&self, clock: ClockReading, max_bytes: usize) -> Encoded {
        let mut is_cut = self.is_cut;
        let mut end = self.unsettled.end;

        let mut items = Vec::new();
        let mut previous_end = 0;
        let mut bytes = 0;

        for (offsets, failed) in self.records() {
            let distance = offsets.start - previous_end;
            let item = match failed {
                Some(record) => Item::Failed(distance, record.attempts, wait_of(record, clock)),
                None => Item::Pending(distance, offsets.end - offsets.start),
            };

            // A last run of records that have not failed needs no item, because a lower end also
            // makes the next owner deliver them.
            if failed.is_none() && offsets.end == end {
                end = offsets.start;
                break;
            }

            bytes += item.json_len();
            if bytes > max_bytes {
                end = offsets.start;
                is_cut = true;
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

        Encoded { checkpoint, is_cut }
    }

    /// Returns the unsettled records in order: each one that has failed, and runs of the others.
    fn records(&self) -> Vec<(Range<u64>, Option<&WaitingRecord>)> {
        let stored = self.committed..self.unsettled.end;

        let mut pending = RangeSet::new();
        for offsets in &self.unsettled.pending {
            let offsets = offsets.start.max(stored.start)..offsets.end.min(stored.end);
            if !offsets.is_empty() {
                pending.insert(offsets);
            }
        }

        let mut records = Vec::new();
        for &(offset, ref record) in &self.unsettled.waiting {
            if stored.contains(&offset) {
                pending.remove(offset..offset + 1);
                records.push((offset..offset + 1, Some(record)));
            }
        }

        records.extend(pending.into_iter().map(|offsets| (offsets, None)));
        records.sort_by_key(|(offsets, _)| offsets.start);
        records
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
        is_cut: false,
    };

    let Some(new) = snapshot.encode(clock, MAX_BYTES).checkpoint else {
        return;
    };
    let json = serde_json::to_vec(&new.unsettled).expect("the list has only numbers");
    assert!(new.is_valid(committed) && json.len() <= MAX_BYTES + 1);

    let mut expected = stored.settled();
    expected.remove(new.end..u64::MAX);
    assert_eq!(new.settled(), expected);
}
