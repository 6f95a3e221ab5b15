//! Acquiring a batch under the cursor's lock.
//!
//! A member of a work queue first asks only for [new records](crate::delivery::acquire_new). In a full
//! acquire, the window may answer with work for the member instead, because it cannot run user code or
//! block: hashing keys, loading a record, or building a dead letter. The reader does that work and asks
//! again, until it has records or knows what it is waiting for.
//!
//! # Reading ahead
//!
//! A per-record handler does not normally use the fast path if its group is in shared or key order,
//! or has a filter or an overflow policy. It acquires one record, and borrows the following ones
//! from the ring without acquiring them. When its call returns, one locked operation, an *advance*,
//! acknowledges the record and acquires the next new one, if that is among the borrowed records.
//! Until then they are new records like any other: every member can acquire them, the overflow policy
//! can drop them, and they have no lease.

use std::mem;
use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;

use super::no_records::NoRecords;
use super::partition_reader::PartitionReader;
use crate::dead_letter::Undecodable;
use crate::delivery::acquire::{Acquired, MIN_KEYS};
use crate::delivery::acquire_new::NewRecords;
use crate::delivery::cursor::Effects;
use crate::delivery::intake::Check;
use crate::delivery::progress::Progress;
use crate::delivery::source::Supply;
use crate::delivery::wake_on::WakeOn;
use crate::delivery::window::{DeliveryId, Exhausted, Exhaustion, Moment, ReadAhead};
use crate::error::Failure;
use crate::group::{Action, AfterMiss, DiskAccess, GroupState, Payloads, Worker};
use crate::position::{LogStart, Position};
use crate::time::Timestamp;

/// How often one acquire retries failing filters without settling a record. Under a retry policy
/// without a backoff or a limit, it would otherwise never return.
const MAX_FAILED_CHECKS: u32 = 32;

/// What one acquire under the lock remembers while it asks the window repeatedly.
struct LockedAcquire {
    max: u64,
    log_start: LogStart,
    /// How many more records may be filtered or otherwise passed over.
    scan_budget: u64,
    /// The offset at which filtering can continue, if there is one.
    unfiltered: Option<u64>,
    /// Whether keys have been hashed since the window was last asked.
    has_new_keys: bool,
    /// The lowest record that could not be read from storage.
    unreadable: Option<u64>,
    /// The record that could not be decoded, until it has been rejected.
    undecodable: Option<(u64, Arc<Undecodable>)>,
    /// The number of retries in a row that have failed in the filter.
    failed_checks: u32,
}

impl PartitionReader {
    /// Acquires in a work queue, which has no fast path.
    // A member that keeps up calls this for each record, so its callees are inlined: each call
    // would add 20 to 40 instructions.
    #[inline(never)]
    pub(super) fn acquire_in_work_queue(
        &mut self,
        max: u64,
        scan_budget: u64,
    ) -> Result<(), NoRecords> {
        let mut log_start = LogStart::default();
        if self.has_bounds && self.group.can_be_lapped() {
            log_start = self.view().log_bounds().0;
        }

        self.log.check_session();
        if max > 0
            && let Some(result) = self.acquire_new(max.min(self.max_batch), log_start)
        {
            return result;
        }
        self.acquire_locked(max, scan_budget, log_start)
    }

    /// Acquires [new records](crate::delivery::acquire_new). Returns `None` if the window has other work
    /// to do first.
    // Part of the inlined path of `PartitionReader::acquire_in_work_queue`.
    #[inline(always)]
    fn acquire_new(&mut self, max: u64, log_start: LogStart) -> Option<Result<(), NoRecords>> {
        // Hashing early is safe only if no filter or upstream group must see the record first,
        // which reading ahead implies in key order.
        if self.keys.is_some() && self.reads_ahead() {
            self.hash_new_keys();
        }

        loop {
            let now = self.now_if(self.has_lease_or_retries());
            let mut supply = Supply {
                reader: &mut self.reader,
                upstream: &self.upstream,
                log_start: log_start.offset,
                keys: self.keys.as_deref(),
                has_new_keys: false,
                unreadable: None,
                undecodable: None,
            };

            let member = &mut self.member;
            let (records, timer) =
                self.cursor
                    .acquire_new(member, &mut supply, log_start.offset, max, now)?;

            match records {
                NewRecords::Acquired { id, offsets } => {
                    self.view().apply(Effects {
                        timer,
                        ..Effects::default()
                    });
                    self.begin_delivery(id, offsets, 0);
                    return Some(Ok(()));
                }
                NewRecords::NeedsKeys => self.hash_keys(),
                NewRecords::Empty(wake_on) => {
                    let reason = self.wait_unless_stuck(wake_on, log_start);
                    return Some(Err(self.end_without_records(reason)));
                }
            }
        }
    }

    #[inline]
    fn has_lease_or_retries(&self) -> bool {
        self.lease_clock.is_some() || self.member.has_retries
    }

    /// Returns the time if it `is_needed`, and otherwise `Timestamp::MAX`.
    #[inline]
    fn now_if(&self, is_needed: bool) -> Timestamp {
        if is_needed {
            self.group.runtime().clock.now()
        } else {
            Timestamp::MAX
        }
    }

    /// Acquires under the cursor's lock, after filtering new records and hashing their keys. The
    /// records below `log_start` are skipped.
    // A member with a filter that keeps up calls this for each record, so its callees are inlined too.
    pub(super) fn acquire_locked(
        &mut self,
        max: u64,
        scan_budget: u64,
        log_start: LogStart,
    ) -> Result<(), NoRecords> {
        // If this partition is closed, the worker may still sleep for its other ones.
        self.wake_on = WakeOn::WINDOW;

        self.log.check_session();

        let mut call = LockedAcquire {
            max: max.min(self.max_batch),
            log_start,
            scan_budget,
            unfiltered: None,
            has_new_keys: false,
            unreadable: None,
            undecodable: None,
            failed_checks: 0,
        };

        self.filter_new_records(&mut call);
        self.update_backlog_end(&call);
        if self.is_filtering_backlog() {
            self.end_borrow_and_drop_copies();
            return Err(self.check_storage(NoRecords::Unfinished));
        }

        match self.ask_until_answered(&mut call) {
            Ok(()) => Ok(()),
            Err(reason) => Err(self.end_without_records(reason)),
        }
    }

    /// Ends an acquire under the lock that has found no records, and returns its result.
    #[inline]
    fn end_without_records(&mut self, reason: NoRecords) -> NoRecords {
        // An upstream group can finish a stage that waits for no record, such as a paused one.
        if matches!(reason, NoRecords::Empty(_)) && self.upstream.has_groups() {
            self.wake_on.upstream_stop = self.log.ring().is_sealed();
        }

        self.end_borrow_and_drop_copies();
        self.check_storage(reason)
    }

    /// Asks the window for records, and does the work that it needs first.
    // Part of the inlined path of `PartitionReader::acquire_locked`.
    #[inline(always)]
    fn ask_until_answered(&mut self, call: &mut LockedAcquire) -> Result<(), NoRecords> {
        loop {
            let moment = self.group.membership.moment(self.partition);

            let Some(acquired) = self.ask_window(call, moment) else {
                // The member has entered the fast path, unless that is revoked again at once.
                match self.acquire_fast_within_bounds(call.max, call.log_start.offset) {
                    Some(result) => return result,
                    None => continue,
                }
            };

            match acquired {
                Acquired::Records { id, offsets, gap } => {
                    self.begin_delivery(id, offsets, gap);
                    return Ok(());
                }
                Acquired::Ready => return Err(NoRecords::Ready),
                Acquired::Closed => return Err(NoRecords::Closed),
                Acquired::Empty(wake_on) => {
                    let has_filtered_more = self.filter_further(call);
                    if !has_filtered_more {
                        return Err(self.explain_empty(wake_on, call));
                    }
                }
                Acquired::NeedsKeys => {
                    self.hash_keys();
                    call.has_new_keys = true;
                }
                Acquired::Arrivals => {
                    // A whole backlog can follow one failing key, and the task must still yield.
                    let count = self.view().prepare_arrivals();
                    call.scan_budget = call.scan_budget.saturating_sub(count);
                    if call.scan_budget == 0 {
                        return Err(NoRecords::Unfinished);
                    }
                }
                Acquired::Lost(offset) => self.load_or_skip(offset, call),
                Acquired::Undecodable(id) => {
                    self.reject_undecodable(id, call);

                    // A whole log can be undecodable, and the task must still yield.
                    call.scan_budget = call.scan_budget.saturating_sub(1);
                    if call.scan_budget == 0 {
                        return Err(NoRecords::Unfinished);
                    }
                }
                Acquired::Exhausted(record, cause) => self.dead_letter_claimed(record, cause),
                Acquired::Unchecked { id, offset, check } => {
                    self.check_record(id, offset, check, call);
                    if call.failed_checks == MAX_FAILED_CHECKS {
                        return Err(self.wait_for(WakeOn::at(moment.now)));
                    }
                }
            }
        }
    }

    /// Asks the window once, and carries out the effects. Returns `None` if the member has entered
    /// the fast path instead.
    // Part of the inlined path of `PartitionReader::acquire_locked`.
    #[inline(always)]
    fn ask_window(&mut self, call: &mut LockedAcquire, moment: Moment) -> Option<Acquired> {
        let LockedAcquire { log_start, max, .. } = *call;
        let mut supply = Supply {
            reader: &mut self.reader,
            upstream: &self.upstream,
            log_start: log_start.offset,
            keys: self.keys.as_deref(),
            has_new_keys: mem::take(&mut call.has_new_keys),
            unreadable: call.unreadable,
            undecodable: call.undecodable.as_ref().map(|&(offset, _)| offset),
        };

        let member = &mut self.member;
        let (acquired, mut effects) =
            self.cursor
                .acquire(member, &mut supply, log_start, max, moment);

        // A member that finds its own lease expired is evidently not stalled, but the expiry can
        // still halt its group.
        let own_expiry = effects
            .expired_member
            .take_if(|id| *id == self.worker.member.id);
        self.view().apply(effects);
        if own_expiry.is_some() {
            self.group.membership.report_halt(self.partition);
        }

        acquired
    }

    /// Makes the records that the window has delivered the current batch, and reads ahead of them.
    // Part of the inlined path of `PartitionReader::acquire_in_work_queue`.
    #[inline(always)]
    fn begin_delivery(&mut self, id: DeliveryId, mut offsets: Range<u64>, gap: u64) {
        if gap > 0 {
            let origin = self.group.membership.origin(self.partition);
            let name = &self.worker.member.name;
            self.gaps.report(origin, name, offsets.start, gap);
        }

        // After a retry, the next record is probably far ahead or another retry. After a gap, the
        // group is probably still dropping records, so an advance would be refused.
        let is_retry = self.member.is_from_retry_queue || !self.member.failed.is_empty();
        if let Some(max) = self.read_ahead.filter(|_| !is_retry && gap == 0) {
            offsets.end = self.borrow_ahead(offsets.start, max.get());
            self.needs_time = self.has_lease_or_retries();
        }

        self.delivery.open(id, offsets);
        self.on_fast_path = false;
    }

    /// Borrows up to `max` records from `first`, which has just been acquired, and returns their
    /// end. In key order, a record is of no use without its key hash.
    fn borrow_ahead(&mut self, first: u64, max: u64) -> u64 {
        let usable = match self.keys.as_deref() {
            Some(keys) => keys.hashes_from(first).len() as u64,
            None if self.group.settings.hash_keys.is_some() => 0,
            None => max,
        };

        // The acquired record is borrowed even without its key hash.
        self.reader.borrow_more(usable.min(max).max(1))
    }

    /// Returns the records that were read ahead for the current delivery.
    pub(super) fn records_ahead(&self) -> ReadAhead<'_> {
        let Range { start, end } = self.delivery.offsets;
        let keys = self.keys.as_deref();
        let key_hashes =
            keys.and_then(|keys| keys.hashes_from(start).get(..(end - start) as usize));

        ReadAhead {
            end,
            key_hashes: key_hashes.unwrap_or_default(),
        }
    }

    /// Acknowledges the record at `offset`, acquires the next new record, and returns its offset.
    /// If this returns `None`, it has changed nothing.
    // A call for each record would add a tenth to the instructions in shared order.
    #[inline(always)]
    pub(super) fn try_advance(&self, offset: u64, read_ahead: &ReadAhead<'_>) -> Option<u64> {
        let is_last = offset + 1 == read_ahead.end;
        if is_last || self.worker.has_changed() || self.worker.member.is_stopping() {
            return None;
        }

        let now = self.now_if(self.needs_time);
        let log_ends_by = |end| self.log.ring().ends_by(end);
        self.cursor
            .try_advance(self.delivery.id, offset, read_ahead, now, log_ends_by)
    }

    /// In key order, hashes the keys of the next records if the group has passed all known ones.
    /// The window would otherwise ask for them, which takes another acquire.
    fn hash_new_keys(&mut self) {
        let Some(keys) = &self.keys else {
            return;
        };

        let first = self.cursor.sequence().offset();
        if first < keys.end() {
            return;
        }

        if let Some(1..) = self.reader.fetch(first, MIN_KEYS) {
            self.hash_keys();
        }
    }

    /// Hashes the keys of the records that `reader` borrows, and of those that it will read ahead.
    fn hash_keys(&mut self) {
        let hash_keys = self.group.settings.hash_keys.as_ref();
        let hash_keys = hash_keys.expect("a group in key order has a key function");

        // A member can read ahead only as far as it knows the keys. The caller has already borrowed
        // up to `MIN_KEYS` records.
        if let Some(max) = self.read_ahead.filter(|max| max.get() > MIN_KEYS) {
            self.reader.borrow_more(max.get());
        }

        hash_keys(&self.reader, self.keys.get_or_insert_default());
    }

    /// Deals with a record that is not in the ring, or that an upstream group has withheld.
    #[cold]
    fn load_or_skip(&mut self, offset: u64, call: &mut LockedAcquire) {
        let partition = self.partition;
        let position = Position { partition, offset };
        let access = disk_access(&self.worker, &self.group, partition);

        match self.group.handle_lost(position, &mut self.reader, access) {
            AfterMiss::Continue(log_start) => call.log_start = log_start,
            // The window may still have an earlier record to deliver.
            AfterMiss::Unreadable => call.unreadable = Some(offset),
            AfterMiss::Undecodable(record) => call.undecodable = Some((offset, record)),
        }
    }

    /// Makes a dead letter of the record that could not be decoded.
    #[cold]
    fn reject_undecodable(&self, id: DeliveryId, call: &mut LockedAcquire) {
        let undecodable = call.undecodable.take();
        let (offset, record) = undecodable.expect("the member has named the record");
        let action = Action::Fail(Failure::reject(Arc::unwrap_or_clone(record)));
        let payloads = Payloads::Borrowed(&self.reader);

        // If this is fenced, the next acquire finds the record again.
        let _ = self.view().settle(id, offset..offset + 1, action, payloads);
    }

    /// Builds the dead letter of an exhausted record that an acquire has claimed.
    #[cold]
    fn dead_letter_claimed(&self, record: Exhausted, cause: Exhaustion) {
        let failure = cause.to_failure();
        let payloads = Payloads::Released(&self.worker);

        self.view().dead_letter(&[record], failure, payloads);
    }

    /// Fails a record whose filter or key function has panicked, or calls the filter again.
    #[cold]
    fn check_record(&self, id: DeliveryId, offset: u64, check: Check, call: &mut LockedAcquire) {
        let is_retry = check == Check::Repeat;
        let position = Position {
            partition: self.partition,
            offset,
        };

        let will_retry = self.group.check_record(position, id, check, &self.reader);
        if !will_retry {
            call.failed_checks = 0;
        } else if is_retry {
            call.failed_checks += 1;
        }
    }

    /// If the group has a filter, calls it for new records until the call's budget is used up.
    #[inline]
    fn filter_new_records(&mut self, call: &mut LockedAcquire) {
        let budget = &mut call.scan_budget;
        let access = disk_access(&self.worker, &self.group, self.partition);
        let view = self.group.partition(self.partition);
        call.unfiltered = view.filter_new_records(&mut self.reader, access, budget);
    }

    /// Filters more records if filtering had stopped because the group's queue was long enough.
    /// Returns `true` if it has got further.
    ///
    /// If all accepted records wait for their keys, a later one may still be deliverable.
    fn filter_further(&mut self, call: &mut LockedAcquire) -> bool {
        if call.unfiltered.is_some() || !self.view().limits_filtering() {
            return false;
        }

        let before = self.cursor.inspect(Progress::first_unfiltered);
        self.filter_new_records(call);
        self.cursor.inspect(Progress::first_unfiltered) != before
    }

    /// Notes whether an acquire that has used up its budget must deliver nothing yet, because a
    /// record that is not filtered could drop the earlier ones.
    ///
    /// The backlog's end is fixed when it is found, so a fast publisher cannot prevent delivery.
    fn update_backlog_end(&mut self, call: &LockedAcquire) {
        if call.scan_budget > 0 {
            self.backlog_end = None;
            return;
        }

        let known_end = self.backlog_end.map(NonZeroU64::get);
        let end = known_end.unwrap_or_else(|| self.log.bounds().1);
        let is_within = call.unfiltered.is_some_and(|offset| offset < end);
        self.backlog_end = NonZeroU64::new(end).filter(|_| is_within);
    }

    /// Completes the window's reason for an empty acquire with what the window does not know.
    fn explain_empty(&mut self, mut wake_on: WakeOn, call: &LockedAcquire) -> NoRecords {
        if call.scan_budget == 0 && call.unfiltered.is_some() {
            return NoRecords::Unfinished;
        }

        // Even if the window can accept no record, a new one could drop one that waits, or be
        // filtered and committed.
        wake_on.record = wake_on.record.or(call.unfiltered);
        self.wait_unless_stuck(wake_on, call.log_start)
    }

    /// Waits for what the window has named, unless nothing more can reach the partition.
    #[inline]
    fn wait_unless_stuck(&mut self, mut wake_on: WakeOn, log_start: LogStart) -> NoRecords {
        if self.view().is_sealed_and_stuck() {
            self.wake_on = WakeOn::WINDOW;
            return NoRecords::Closed;
        }

        if wake_on.removal && self.group.can_be_lapped() {
            wake_on.merge(self.view().next_removal(log_start));
        }
        self.wait_for(wake_on)
    }

    /// Replaces `reason` if a failure of the topic's storage, or a read from it, is the cause. The
    /// reader then no longer waits for the record to be published.
    fn check_storage(&mut self, reason: NoRecords) -> NoRecords {
        let source = self.view().source();
        if !source.is_storage() {
            return reason;
        }

        // The record is published but unreadable, so waiting for its publication would spin.
        let is_loading = source.on_disk().is_some_and(|stored| stored.is_loading());
        let has_failed = |next| source.error_at(next).is_some();
        if is_loading || self.wake_on.record.is_some_and(has_failed) {
            self.wake_on.record = None;
            self.wake_on.publish = None;
        }

        // The end of the load wakes the member, so it need not keep asking.
        if is_loading && reason == NoRecords::Unfinished {
            return self.wait_for(WakeOn::WINDOW);
        }

        // A filter can fail to read a record long before the group reaches it. So it is the member
        // that announces the failure, once it has stopped there.
        if self.view().storage_error_to_report().is_none() {
            return reason;
        }
        self.group.runtime().shutdown.announce_stop();

        // A push member has no caller to tell, so it waits for a seek instead.
        let is_consumer = self.worker.member.is_consumer();
        match self.view().storage_error() {
            Some(error) if is_consumer => NoRecords::Storage(error.kind()),
            _ => reason,
        }
    }
}

/// Returns how `worker` may read the records that are only on disk.
fn disk_access<'a>(worker: &'a Worker, group: &'a GroupState, partition: u32) -> DiskAccess<'a> {
    if worker.polls.is_in_poll() {
        DiskAccess::Background {
            membership: &group.membership,
            partition,
            polls: Some(&worker.polls),
        }
    } else {
        DiskAccess::Blocking
    }
}
