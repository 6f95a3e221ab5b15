//! The retry queue: the records that wait for a time, or for an earlier record of their key.
//!
//! This file only keeps the records and their indexes. [`retrying`](super::retrying) moves records
//! between the queue and the window. An operation takes logarithmic time for each record that it
//! changes or returns.
//!
//! ```text
//!             the key's active            its time
//!             record is settled           has come             deliver
//!   Blocked -------------------> Due <--------------- Scheduled <--- InFlight ---> removed
//!                                 |                              fail    ^    settle
//!                                 +--------------------------------------+
//! ```
//!
//! # Invariants
//!
//! 1. Each key in the queue has exactly one *active* record. Its other records are blocked.
//! 2. A copy is never dropped here, because that runs user code. A removed record's copy waits in
//!    `discarded` until the caller takes it.
//! 3. A [redriven](super::redriving) record is in the indexes by due time and by key, and otherwise
//!    only in [`RedrivenEntries`]. The queue's totals and its lists of offsets leave it out.

use std::any::Any;
use std::collections::hash_map::Entry as MapEntry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::{iter, mem};

use rustc_hash::FxHashMap;

use super::failures::LastError;
use super::spans::{Deferral, DeliveryId};
use super::waiting::WaitingRecord;
use crate::delivery::config::WindowConfig;
use crate::time::Timestamp;

/// A clone of one record, which lets publishers overwrite the original.
#[derive(Clone, Debug)]
pub(crate) struct RecordCopy {
    /// The queue only keeps this alive. The group knows its type.
    pub(crate) payload: Arc<dyn Any + Send + Sync>,
    pub(crate) timestamp: Option<Timestamp>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RetryState {
    /// Waits for its key's active record.
    Blocked,
    /// Waits for its due time.
    Scheduled,
    /// May be delivered now.
    Due,
    /// Has a span in the window, which is in flight or exhausted.
    InFlight,
    /// Is blocked, and has a span because an operator has exhausted it. It keeps its place in its
    /// key's order, because a seek can still fence its dead letter.
    BlockedExhausted,
}

impl RetryState {
    pub(super) fn is_blocked(self) -> bool {
        matches!(self, Self::Blocked | Self::BlockedExhausted)
    }

    pub(super) fn has_span(self) -> bool {
        matches!(self, Self::InFlight | Self::BlockedExhausted)
    }

    /// Returns the state of the record once it has no span, unless it must wait for a time.
    pub(super) fn without_span(self) -> Self {
        match self {
            Self::InFlight => Self::Due,
            Self::BlockedExhausted => Self::Blocked,
            state => state,
        }
    }
}

/// One record of the queue.
#[derive(Clone, Debug)]
pub(super) struct Entry {
    pub(super) state: RetryState,
    /// The number of attempts that have failed.
    pub(super) attempts: u32,
    pub(super) deferral: Deferral,
    /// When the last retry was or will be due.
    pub(super) due: Timestamp,
    /// The key hash, in key order.
    pub(super) key: Option<u64>,
    /// The key as text. In key order, a Blocked record may lack it.
    pub(super) key_name: Option<Arc<str>>,
    pub(super) error: Option<Arc<LastError>>,
    pub(super) copy: Option<Box<RecordCopy>>,
    is_redriven: bool,
}

impl Entry {
    /// Returns a record that has never been delivered.
    pub(super) fn new(key: Option<u64>) -> Self {
        Self {
            state: RetryState::Due,
            attempts: 0,
            deferral: Deferral::None,
            due: Timestamp::ZERO,
            key,
            key_name: None,
            error: None,
            copy: None,
            is_redriven: false,
        }
    }

    /// Returns a record that an earlier process has left waiting.
    pub(super) fn inherited(key: Option<u64>, record: WaitingRecord) -> Self {
        Self {
            state: RetryState::Scheduled,
            attempts: record.attempts,
            deferral: record.deferral(),
            due: record.due,
            key_name: record.key_name,
            error: record.error,
            ..Self::new(key)
        }
    }

    /// Returns the record of a dead letter, which has a copy from the start and gets its key later.
    pub(super) fn redriven(key_name: Option<Arc<str>>, copy: RecordCopy) -> Self {
        Self {
            key_name,
            copy: Some(Box::new(copy)),
            is_redriven: true,
            ..Self::new(None)
        }
    }

    /// Returns `true` if the record has met backpressure and has never failed. It must then pass
    /// that backpressure on, so it stays in the ring and counts towards `max_in_flight`.
    pub(super) fn is_only_deferred(&self) -> bool {
        self.deferral == Deferral::Backpressure && self.attempts == 0
    }

    /// Returns `true` if a delivery has given the record a time to wait for.
    pub(super) fn has_due_time(&self) -> bool {
        self.attempts > 0 || self.deferral != Deferral::None
    }

    /// Returns `true` if the record counts towards `max_in_flight` although it has no span.
    fn occupies_window(&self) -> bool {
        self.is_only_deferred() && !self.state.has_span()
    }

    fn is_held(&self, holds_postponed: bool) -> bool {
        holds_postponed && self.deferral == Deferral::Postponed
    }

    /// Keeps the record Scheduled if it is postponed, and the queue holds such records.
    fn apply_hold(&mut self, holds_postponed: bool) {
        if self.state == RetryState::Due && self.is_held(holds_postponed) {
            self.state = RetryState::Scheduled;
        }
    }
}

/// The properties of an [`Entry`] that decide which indexes and totals include it.
#[derive(Clone, Copy)]
struct Indexed {
    state: RetryState,
    due: Timestamp,
    key: Option<u64>,
    is_held: bool,
    is_redriven: bool,
    has_copy: bool,
    occupies_window: bool,
}

impl Indexed {
    fn of(entry: &Entry, holds_postponed: bool) -> Self {
        Self {
            state: entry.state,
            due: entry.due,
            key: entry.key,
            is_held: entry.is_held(holds_postponed),
            is_redriven: entry.is_redriven,
            has_copy: entry.copy.is_some(),
            occupies_window: entry.occupies_window(),
        }
    }

    fn blocked_key(self) -> u64 {
        self.key.expect("only a record with a key is blocked")
    }
}

/// The redriven records of the queue.
#[derive(Clone, Debug, Default)]
pub(super) struct RedrivenEntries {
    entries: BTreeMap<u64, Entry>,
    due: BTreeSet<u64>,
    in_flight: u64,
}

impl RedrivenEntries {
    pub(super) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub(super) fn get(&self, offset: u64) -> Option<&Entry> {
        self.entries.get(&offset)
    }

    pub(super) fn offsets(&self) -> impl Iterator<Item = u64> {
        self.entries.keys().copied()
    }

    /// Returns the records from `offset` on, in order.
    pub(super) fn iter_from(&self, offset: u64) -> impl Iterator<Item = (u64, &Entry)> {
        self.entries.range(offset..).map(|(&at, entry)| (at, entry))
    }

    /// Returns the Due records from `offset` on, in order.
    pub(super) fn due_from(&self, offset: u64) -> impl Iterator<Item = (u64, &Entry)> {
        self.due.range(offset..).map(|&at| (at, &self.entries[&at]))
    }

    /// Returns the number of records that have spans in the window.
    pub(super) fn in_flight(&self) -> u64 {
        self.in_flight
    }
}

#[derive(Clone, Debug)]
pub(super) struct Retries {
    /// The unsettled records.
    entries: BTreeMap<u64, Entry>,
    redriven: RedrivenEntries,

    /// The Scheduled records, by due time.
    scheduled: BTreeSet<(Timestamp, u64)>,
    /// Whether the postponed records stay Scheduled, and are left out of that index.
    holds_postponed: bool,
    /// The Due records.
    due: BTreeSet<u64>,
    /// The Blocked records, by key hash.
    blocked: BTreeSet<(u64, u64)>,
    /// The offset of each key's active record.
    active: FxHashMap<u64, u64>,
    /// The key hashes of the redriven records that the window has not passed, by offset.
    pending_keys: BTreeMap<u64, u64>,
    /// The records that have no copy, if the group makes copies. In other groups no record has one.
    without_copy: Option<BTreeSet<u64>>,

    /// The number of InFlight records.
    in_flight: u64,
    /// The number of other records that count towards `max_in_flight`.
    occupying: u64,
    /// Whether the backend that keeps the payloads in memory has reached its own limit for them.
    pub(super) is_backend_full: bool,

    /// The records that have entered the queue, or failed again, since a member last looked.
    arrivals: Vec<u64>,
    discarded: Vec<RecordCopy>,
    /// The copies of the redriven records that the current operation has acknowledged.
    pub(super) acked_redriven: Vec<RecordCopy>,

    /// The [inherited](super::inherited) records. They are in no index, and count towards no limit.
    inherited: BTreeMap<u64, WaitingRecord>,
    /// The inherited records whose dead letters are being built.
    pub(super) claims: BTreeMap<u64, DeliveryId>,
    /// If the group tracks them, the records that have changed since a backend last looked.
    unsaved: Option<BTreeSet<u64>>,
}

/// Queries.
impl Retries {
    pub(super) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Returns the number of records that have no span in the window.
    pub(super) fn waiting(&self) -> u64 {
        self.len() - self.in_flight
    }

    /// Returns how many of the waiting records count towards `max_in_flight`.
    pub(super) fn occupying(&self) -> u64 {
        self.occupying
    }

    /// Returns a record, redriven or not.
    pub(super) fn get(&self, offset: u64) -> Option<&Entry> {
        let unsettled = self.entries.get(&offset);
        unsettled.or_else(|| self.redriven.get(offset))
    }

    /// Returns `true` if a record is in the queue and is not settled.
    pub(super) fn has_unsettled(&self, offset: u64) -> bool {
        self.entries.contains_key(&offset)
    }

    /// Returns `true` if a record that has a span in the window is in the queue, redriven or not.
    #[inline]
    pub(super) fn contains_in_flight(&self, offset: u64) -> bool {
        self.in_flight + self.redriven.in_flight > 0 && self.get(offset).is_some()
    }

    pub(super) fn redriven(&self) -> &RedrivenEntries {
        &self.redriven
    }

    /// Returns the records among `offsets` in order.
    pub(super) fn range(&self, offsets: Range<u64>) -> impl Iterator<Item = (u64, &Entry)> {
        let offsets = offsets.start..offsets.end.max(offsets.start);

        self.entries
            .range(offsets)
            .map(|(&offset, entry)| (offset, entry))
    }

    pub(super) fn first(&self) -> Option<u64> {
        self.entries.first_key_value().map(|(&offset, _)| offset)
    }

    /// Returns the records from `offset` on that have no copy, in order.
    pub(super) fn without_copy(&self, offset: u64) -> impl Iterator<Item = u64> {
        let mut from = offset;

        iter::from_fn(move || {
            let next = match &self.without_copy {
                Some(offsets) => *offsets.range(from..).next()?,
                None => *self.entries.range(from..).next()?.0,
            };

            from = next + 1;
            Some(next)
        })
    }

    pub(super) fn first_without_copy(&self) -> Option<u64> {
        match &self.without_copy {
            Some(offsets) => offsets.first().copied(),
            None => self.first(),
        }
    }

    /// Returns the offset of a key's active record, if the key has records in the queue.
    #[inline]
    pub(super) fn active_record(&self, key: u64) -> Option<u64> {
        self.active.get(&key).copied()
    }

    pub(super) fn keys(&self) -> u64 {
        self.active.len() as u64
    }

    /// Returns the offset of each key's active record, and the number of the key's records.
    #[cfg(feature = "admin")]
    pub(super) fn records_by_key(&self) -> Vec<(u64, u64)> {
        let blocked = |key| self.blocked.range((key, 0)..=(key, u64::MAX)).count() as u64;

        let keys = self.active.iter();
        keys.map(|(&key, &offset)| (offset, blocked(key) + 1))
            .collect()
    }

    /// Returns the Due records that have failed, and then the Scheduled ones by due time.
    pub(super) fn by_due_time(&self) -> impl Iterator<Item = u64> {
        let has_failed = |offset: &u64| self.entries[offset].attempts > 0;
        let scheduled = self.scheduled.iter().map(|&(_, offset)| offset);

        self.due.iter().copied().filter(has_failed).chain(scheduled)
    }

    pub(super) fn has_blocked(&self) -> bool {
        !self.blocked.is_empty()
    }

    /// Returns `true` if any record is Due, redriven or not.
    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty() || !self.redriven.due.is_empty()
    }

    /// Returns the earliest due time of a Scheduled record, or `Timestamp::MAX`.
    pub(super) fn next_due(&self) -> Timestamp {
        self.scheduled
            .first()
            .map_or(Timestamp::MAX, |&(due, _)| due)
    }

    /// Returns the lowest Due record from `offset` on that is not redriven.
    pub(super) fn due_from(&self, offset: u64) -> Option<u64> {
        self.due.range(offset..).next().copied()
    }

    pub(super) fn has_arrivals(&self) -> bool {
        !self.arrivals.is_empty()
    }

    pub(super) fn inherited(&self) -> &BTreeMap<u64, WaitingRecord> {
        &self.inherited
    }

    /// Implements [`Window::has_only_postponements`](super::Window::has_only_postponements).
    #[cfg(feature = "admin")]
    pub(super) fn has_only_postponements(&self) -> bool {
        let entries = self.entries.values().chain(self.redriven.entries.values());
        let queued = entries.map(|it| (it.deferral, it.attempts));
        let inherited = self
            .inherited
            .values()
            .map(|it| (it.deferral(), it.attempts));

        let mut has_postponed = false;
        for (deferral, attempts) in queued.chain(inherited) {
            match deferral {
                Deferral::Postponed => has_postponed = true,
                // This record only waits for its key.
                Deferral::None if attempts == 0 => {}
                _ => return false,
            }
        }
        has_postponed
    }

    pub(super) fn has_unsaved(&self) -> bool {
        let unsaved = self.unsaved.as_ref();

        unsaved.is_some_and(|unsaved| !unsaved.is_empty())
    }

    /// Returns `true` if freeing the queue would lose nothing.
    pub(super) fn is_unused(&self) -> bool {
        let has_entries = !self.entries.is_empty() || !self.redriven.is_empty();

        !has_entries && self.inherited.is_empty() && !self.has_unsaved()
    }
}

/// Changes.
impl Retries {
    pub(super) fn new(config: &WindowConfig, holds_postponed: bool) -> Self {
        Self {
            entries: BTreeMap::new(),
            redriven: RedrivenEntries::default(),
            scheduled: BTreeSet::new(),
            holds_postponed,
            due: BTreeSet::new(),
            blocked: BTreeSet::new(),
            active: FxHashMap::default(),
            pending_keys: BTreeMap::new(),
            without_copy: config.copies_retries.then(BTreeSet::new),
            in_flight: 0,
            occupying: 0,
            is_backend_full: false,
            arrivals: Vec::new(),
            discarded: Vec::new(),
            acked_redriven: Vec::new(),
            inherited: BTreeMap::new(),
            claims: BTreeMap::new(),
            unsaved: config.tracks_unsaved.then(BTreeSet::new),
        }
    }

    /// Adds a record. It becomes Blocked if its key already has records in the queue.
    pub(super) fn insert(&mut self, offset: u64, mut entry: Entry) {
        debug_assert!(self.get(offset).is_none() && entry.state != RetryState::Blocked);

        if let Some(key) = entry.key {
            match self.active.entry(key) {
                MapEntry::Occupied(_) => entry.state = RetryState::Blocked,
                MapEntry::Vacant(active) => {
                    active.insert(offset);
                }
            }
        }

        self.put(offset, entry);
        self.note_arrival(offset);
        self.note_unsaved(offset);
    }

    /// Notes the key of a record that has been added without it.
    pub(super) fn add_pending_key(&mut self, offset: u64, key: u64) {
        self.pending_keys.insert(offset, key);
    }

    /// Gives the records below `end` their pending keys.
    pub(super) fn apply_pending_keys(&mut self, end: u64) {
        while let Some((&offset, _)) = self.pending_keys.range(..end).next() {
            let key = self.pending_keys.remove(&offset);
            let entry = self.take(offset).expect("the record is in the queue");

            self.insert(offset, Entry { key, ..entry });
        }
    }

    /// Changes a record, which must be in the queue. `change` must keep invariant 1.
    pub(super) fn update(&mut self, offset: u64, change: impl FnOnce(&mut Entry)) {
        let holds_postponed = self.holds_postponed;
        let entry = self.get_mut(offset).expect("the record is in the queue");

        let stored = |entry: &Entry| (entry.attempts, entry.due, entry.key_name.is_some());
        let stored_before = stored(entry);
        let before = Indexed::of(entry, holds_postponed);

        change(entry);
        entry.apply_hold(holds_postponed);
        let is_unsaved = stored(entry) != stored_before;
        let after = Indexed::of(entry, holds_postponed);

        self.remove_from_indexes(offset, before);
        self.add_to_indexes(offset, after);
        if is_unsaved {
            self.note_unsaved(offset);
        }
    }

    /// Removes a record, if it is in the queue. Returns `true` if that has unblocked another one.
    pub(super) fn remove(&mut self, offset: u64) -> bool {
        let Some(entry) = self.take(offset) else {
            return false;
        };
        self.discarded.extend(entry.copy.map(|copy| *copy));
        self.pending_keys.remove(&offset);
        self.note_unsaved(offset);

        match entry.key {
            Some(key) if !entry.state.is_blocked() => self.activate_next(key, entry.key_name),
            _ => false,
        }
    }

    /// Restores invariant 1 after the removal of a key's active record. Returns `true` if the key
    /// has another record.
    fn activate_next(&mut self, key: u64, key_name: Option<Arc<str>>) -> bool {
        let Some(&(_, next)) = self.blocked.range((key, 0)..=(key, u64::MAX)).next() else {
            self.active.remove(&key);
            return false;
        };

        self.active.insert(key, next);
        self.update(next, |entry| {
            // A record can have failed before it was blocked, if it is inherited or the key's
            // active record is redriven.
            entry.state = if entry.state.has_span() {
                RetryState::InFlight
            } else if entry.has_due_time() {
                RetryState::Scheduled
            } else {
                RetryState::Due
            };
            entry.key_name = key_name;
        });
        true
    }

    /// Sets the due time of a record that is in the queue or inherited.
    pub(super) fn set_due(&mut self, offset: u64, due: Timestamp) {
        match self.inherited.get_mut(&offset) {
            Some(record) => record.due = due,
            None => self.update(offset, |entry| entry.due = due),
        }

        self.note_unsaved(offset);
    }

    /// Sets the error of a record that has just failed, if it waits in the queue.
    pub(super) fn set_error(&mut self, offset: u64, error: &Arc<LastError>) {
        // No index depends on the error, and the failure has already made the record unsaved.
        if let Some(entry) = self.get_mut(offset).filter(|entry| !entry.state.has_span()) {
            entry.error = Some(error.clone());
        }
    }

    /// Makes the Scheduled records Due whose time has come.
    pub(super) fn advance_time(&mut self, now: Timestamp) {
        while let Some(&(due, offset)) = self.scheduled.first() {
            if due > now {
                break;
            }
            self.update(offset, |entry| entry.state = RetryState::Due);
        }
    }

    /// Gives a record its copy, unless it has one or has left the queue.
    pub(super) fn attach_copy(&mut self, offset: u64, copy: RecordCopy) -> Result<(), RecordCopy> {
        let offsets = self.without_copy.as_ref();
        if !offsets.is_some_and(|offsets| offsets.contains(&offset)) {
            return Err(copy);
        }

        self.update(offset, |entry| entry.copy = Some(Box::new(copy)));
        Ok(())
    }

    pub(super) fn note_arrival(&mut self, offset: u64) {
        self.arrivals.push(offset);
    }

    pub(super) fn take_arrivals(&mut self) -> Vec<u64> {
        mem::take(&mut self.arrivals)
    }

    pub(super) fn take_discarded(&mut self) -> Vec<RecordCopy> {
        mem::take(&mut self.discarded)
    }

    pub(super) fn inherit(&mut self, offset: u64, record: WaitingRecord) {
        self.inherited.insert(offset, record);
    }

    /// Forgets what the records among `offsets` have inherited.
    pub(super) fn remove_inherited(&mut self, offsets: Range<u64>) {
        while let Some((&offset, _)) = self.inherited.range(offsets.clone()).next() {
            self.inherited.remove(&offset);
            self.claims.remove(&offset);
            self.note_unsaved(offset);
        }
    }

    pub(super) fn note_unsaved(&mut self, offset: u64) {
        if let Some(unsaved) = &mut self.unsaved {
            unsaved.insert(offset);
        }
    }

    pub(super) fn take_unsaved(&mut self) -> Vec<u64> {
        let unsaved = self.unsaved.as_mut().map(mem::take);

        unsaved.into_iter().flatten().collect()
    }

    /// Implements [`Window::hold_postponed`](super::Window::hold_postponed).
    pub(super) fn hold_postponed(&mut self) {
        let all = self.entries.iter().chain(&self.redriven.entries);
        let postponed = all.filter(|(_, entry)| entry.deferral == Deferral::Postponed);
        let offsets = Vec::from_iter(postponed.map(|(&offset, _)| offset));

        self.holds_postponed = true;
        for offset in offsets {
            // Any update applies the flag.
            self.update(offset, |_| {});
        }
    }

    fn get_mut(&mut self, offset: u64) -> Option<&mut Entry> {
        let unsettled = self.entries.get_mut(&offset);
        unsettled.or_else(|| self.redriven.entries.get_mut(&offset))
    }

    fn put(&mut self, offset: u64, mut entry: Entry) {
        entry.apply_hold(self.holds_postponed);
        self.add_to_indexes(offset, Indexed::of(&entry, self.holds_postponed));

        if entry.is_redriven {
            self.redriven.entries.insert(offset, entry);
        } else {
            self.entries.insert(offset, entry);
        }
    }

    /// Undoes [`put`](Self::put).
    fn take(&mut self, offset: u64) -> Option<Entry> {
        let entry = self.entries.remove(&offset);
        let entry = entry.or_else(|| self.redriven.entries.remove(&offset))?;

        self.remove_from_indexes(offset, Indexed::of(&entry, self.holds_postponed));
        Some(entry)
    }

    /// Adds a record to the totals, and to every index other than `active`.
    fn add_to_indexes(&mut self, offset: u64, record: Indexed) {
        if record.state.is_blocked() {
            self.blocked.insert((record.blocked_key(), offset));
        } else if record.state == RetryState::Scheduled && !record.is_held {
            self.scheduled.insert((record.due, offset));
        } else if record.state == RetryState::Due {
            self.due_index(record).insert(offset);
        }

        if record.is_redriven {
            self.redriven.in_flight += u64::from(record.state.has_span());
            return;
        }

        if let (false, Some(without_copy)) = (record.has_copy, &mut self.without_copy) {
            without_copy.insert(offset);
        }
        self.in_flight += u64::from(record.state.has_span());
        self.occupying += u64::from(record.occupies_window);
    }

    /// Undoes [`add_to_indexes`](Self::add_to_indexes).
    fn remove_from_indexes(&mut self, offset: u64, record: Indexed) {
        if record.state.is_blocked() {
            self.blocked.remove(&(record.blocked_key(), offset));
        } else if record.state == RetryState::Scheduled {
            self.scheduled.remove(&(record.due, offset));
        } else if record.state == RetryState::Due {
            self.due_index(record).remove(&offset);
        }

        if record.is_redriven {
            self.redriven.in_flight -= u64::from(record.state.has_span());
            return;
        }

        if let (false, Some(without_copy)) = (record.has_copy, &mut self.without_copy) {
            without_copy.remove(&offset);
        }
        self.in_flight -= u64::from(record.state.has_span());
        self.occupying -= u64::from(record.occupies_window);
    }

    fn due_index(&mut self, record: Indexed) -> &mut BTreeSet<u64> {
        if record.is_redriven {
            &mut self.redriven.due
        } else {
            &mut self.due
        }
    }
}

#[cfg(test)]
impl Retries {
    /// Panics unless the indexes and the totals are those of the entries, and invariant 1 holds.
    pub(super) fn assert_consistent(&self) {
        let select = |matches: &dyn Fn(&Entry) -> bool| {
            let entries = self.entries.iter().filter(|(_, entry)| matches(entry));
            Vec::from_iter(entries.map(|(&offset, entry)| (offset, entry)))
        };
        let offsets = |matches: &dyn Fn(&Entry) -> bool| {
            BTreeSet::from_iter(select(matches).into_iter().map(|(offset, _)| offset))
        };
        let in_state = |state| select(&|entry| entry.state == state).into_iter();
        let is_due = |entry: &Entry| entry.state == RetryState::Due;

        let scheduled = in_state(RetryState::Scheduled).map(|(offset, entry)| (entry.due, offset));
        let blocked = select(&|entry| entry.state.is_blocked()).into_iter();
        let blocked = blocked.map(|(at, entry)| (entry.key.unwrap(), at));
        assert_eq!(self.scheduled, BTreeSet::from_iter(scheduled));
        assert_eq!(self.blocked, BTreeSet::from_iter(blocked));
        assert_eq!(self.due, offsets(&is_due));
        assert_eq!(
            BTreeSet::from_iter(self.without_copy(0)),
            offsets(&|entry| entry.copy.is_none())
        );

        let occupying = select(&|entry| entry.occupies_window());
        assert_eq!(
            self.in_flight,
            select(&|entry| entry.state.has_span()).len() as u64
        );
        assert_eq!(self.occupying, occupying.len() as u64);

        // The active record of a key is its oldest one.
        let mut oldest = FxHashMap::default();
        for (&offset, entry) in &self.entries {
            let first = entry
                .key
                .map_or(offset, |key| *oldest.entry(key).or_insert(offset));
            assert_eq!(entry.state.is_blocked(), first != offset);
        }
        assert_eq!(self.active, oldest);
    }
}
