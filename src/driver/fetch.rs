//! Acquiring batches from a worker's partitions, and arranging to be woken when there are none.
//!
//! # The end of a consumer
//!
//! A consumer is closed when its partitions are sealed and settled. One that holds receipts may be
//! collecting records, and would then wait for its own acks. It is therefore closed as soon as all
//! records have been delivered. Its receipts can also belong to other threads, so they stay valid
//! if it is dropped after that.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Waker;

use super::caller;
use super::in_flight::InFlightBatch;
use super::presence::Presence;
use super::priorities::FairQueue;
use crate::delivery::acquire::Acquired;
use crate::delivery::cursor::{Cursor, MemberState, UpstreamState};
use crate::delivery::intake::Check;
use crate::delivery::wake_on::WakeOn;
use crate::executor::{Scheduler, Waiter};
use crate::group::{Action, GroupState, GroupWorker, Member, MemberKind, Worker};
use crate::log::Log;
use crate::ring::Reader;
use crate::time::{Clock, Timestamp};
use crate::trace;
#[cfg(feature = "async")]
use crate::types::error::Error;
use crate::types::error::RecvError;
use crate::types::failure::Failure;
use crate::types::storage::StorageErrorKind;
use crate::types::{LogStart, Position};
use crate::wait::{Registration, Sleep};

/// The default prefetch of a per-record handler that has several partitions. It bounds the number
/// of calls for which one partition waits behind another.
const FAIR_PREFETCH: u64 = 8;

/// How often one acquire retries failing filters without settling a record. Under a retry policy
/// without a backoff or a limit, it would otherwise never return.
const MAX_FAILED_CHECKS: u32 = 32;

/// The records of one partition that a fetch filters or conflates before it lets its task yield.
const FILTER_BUDGET: u64 = 1024;

/// The reason why a fetch returned no records.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum NoRecords {
    Empty(Sleep),
    /// The caller asked for no records, and at least one is available.
    Ready,
    /// The fetch has filtered only part of a backlog. Nothing will wake the caller, which must
    /// either yield and fetch again, or call [`Fetcher::fetch_without_yielding`].
    Unfinished,
    Closed,
    /// A consumer cannot receive the next record of a partition. A push member waits instead.
    Storage(StorageErrorKind),
}

impl From<NoRecords> for RecvError {
    fn from(reason: NoRecords) -> Self {
        match reason {
            NoRecords::Empty(_) | NoRecords::Ready | NoRecords::Unfinished => Self::Empty,
            NoRecords::Closed => Self::Closed,
            NoRecords::Storage(kind) => Self::Storage(kind),
        }
    }
}

/// One worker's view of a group. Dropping it makes the worker leave.
pub(crate) struct Fetcher {
    pub(super) partitions: Vec<PartitionReader>,
    /// The partition to try first. Taking turns keeps any partition from starving.
    next: usize,
    /// Replaces `next` if the topic has priorities.
    levels: FairQueue,
    /// Whether the worker is finished once its partitions are.
    is_final: bool,
    /// Whether each fetch must renew the worker's poll deadline.
    has_poll_deadline: bool,
    /// Whether each fetch must call [`note_fetch`](Self::note_fetch).
    notes_fetches: bool,
    /// Whether the broker is closing, and the caller may hold records until it is closed.
    may_collect: bool,
    /// Whether the worker stays in the group, after this is dropped, until its receipts are gone.
    pub(super) keeps_receipts: bool,
    presence: Arc<Presence>,
    /// Whether the worker ends at a failure of storage, and must therefore not be told of one while
    /// it may get records from another partition.
    pub(super) ends_at_failure: bool,
    /// The most records to acquire at once, or `None` to choose by the number of partitions.
    pub(super) prefetch: Option<u64>,
    /// The waker that the worker forwards to.
    waker: Option<Waker>,
    /// The pool that runs the worker, if any.
    pub(super) scheduler: Option<Arc<Scheduler>>,
    worker: Arc<Worker>,
    pub(super) group: Arc<GroupState>,
}

impl Fetcher {
    pub(crate) fn new(group: Arc<GroupState>, worker: Arc<Worker>) -> Self {
        let (partitions, prefetch) = (Vec::new(), Some(u64::MAX));
        Self {
            partitions,
            next: 0,
            levels: FairQueue::new(&group.topic.priority_weights),
            is_final: false,
            has_poll_deadline: false,
            notes_fetches: false,
            may_collect: false,
            keeps_receipts: false,
            presence: Presence::new(group.clone(), worker.clone()),
            ends_at_failure: false,
            prefetch,
            waker: None,
            scheduler: None,
            worker,
            group,
        }
    }

    pub(crate) fn member(&self) -> &Arc<Member> {
        &self.worker.member
    }

    pub(crate) fn worker(&self) -> &Arc<Worker> {
        &self.worker
    }

    /// Returns what identifies this worker to the calls that its handlers make.
    pub(super) fn group_worker(&self) -> Arc<GroupWorker> {
        Arc::new(GroupWorker {
            group: Arc::downgrade(&self.group),
            worker: self.worker.clone(),
        })
    }

    /// Declares that the caller does not wait to be closed before it settles its records.
    pub(super) fn settle_while_waiting(&mut self) {
        self.worker.member.never_collects.store(true, Relaxed);
        self.may_collect = false;
    }

    /// Acquires up to `max` records from one partition, and returns its index in `partitions`. If
    /// there are none, `waker` will be woken when there may be.
    #[inline(always)]
    pub(super) fn fetch(&mut self, max: u64, waker: Option<&Waker>) -> Result<usize, NoRecords> {
        match waker {
            None => self.try_fetch(max),
            Some(waker) => self.fetch_or_register(max, waker),
        }
    }

    /// Does what [`fetch`](Self::fetch) does, but never returns [`NoRecords::Unfinished`].
    #[inline(always)]
    pub(super) fn fetch_without_yielding(
        &mut self,
        max: u64,
        waker: Option<&Waker>,
    ) -> Result<usize, NoRecords> {
        match self.fetch(max, waker) {
            Err(NoRecords::Unfinished) => self.finish_fetch(|this| this.fetch(max, waker)),
            result => result,
        }
    }

    /// Calls `fetch` without a limit on the records that it filters.
    #[cold]
    #[inline(never)]
    pub(super) fn finish_fetch(
        &mut self,
        fetch: impl Fn(&mut Self) -> Result<usize, NoRecords>,
    ) -> Result<usize, NoRecords> {
        loop {
            self.set_filter_budget(u64::MAX);
            let result = fetch(self);
            self.set_filter_budget(FILTER_BUDGET);

            // A partition that was assigned during the fetch still had the usual budget.
            if result != Err(NoRecords::Unfinished) {
                return result;
            }
        }
    }

    fn set_filter_budget(&mut self, budget: u64) {
        for reader in &mut self.partitions {
            reader.filter_budget = budget;
        }
    }

    /// Does what [`fetch`](Self::fetch) does for one record, but passes over the partitions for
    /// which `is_busy` returns `true`. New records in those do not wake `waker`.
    #[cfg(feature = "async")]
    pub(super) fn fetch_one(
        &mut self,
        waker: &Waker,
        is_busy: impl Fn(u32) -> bool,
    ) -> Result<usize, NoRecords> {
        self.register_unless(waker, |this| this.fetch_in_turn_except(1, &is_busy))
    }

    /// Returns `true` if the last batch suggests that a publisher is writing just ahead of this
    /// worker: several records had arrived, but not many, and fewer than it could have taken.
    #[inline]
    pub(super) fn trails_publisher(&self, max: u64) -> bool {
        // With several partitions, a pause would delay the records of the others.
        let [only] = &self.partitions[..] else {
            return false;
        };
        let len = only.delivery.offsets.end - only.delivery.offsets.start;
        len > 1 && len < max.min(only.max_batch).min(only.log.ring().page_len() / 2)
    }

    #[inline(always)]
    fn try_fetch(&mut self, max: u64) -> Result<usize, NoRecords> {
        // Skipping the loop for one healthy partition saves a fifth of the instructions.
        if let [only] = &mut self.partitions[..] {
            if !self.worker.has_changed()
                && (only.is_unchecked || (!self.notes_fetches && !only.may_be_out_of_bounds()))
            {
                if let Some(result) = only.acquire_fast(max, 0) {
                    return result.map(|()| 0);
                }
            }
        }
        self.fetch_in_turn(max)
    }

    #[inline(never)]
    fn fetch_in_turn(&mut self, max: u64) -> Result<usize, NoRecords> {
        self.fetch_in_turn_except(max, |_| false)
    }

    #[inline(always)]
    fn fetch_in_turn_except(
        &mut self,
        max: u64,
        is_busy: impl Fn(u32) -> bool,
    ) -> Result<usize, NoRecords> {
        if self.worker.has_changed() {
            self.update_assignment();
        } else if self.notes_fetches {
            self.note_fetch();
        }
        if !self.levels.is_empty() {
            return self.fetch_by_weight(max, is_busy);
        }
        self.fetch_first(max, is_busy, |this| {
            let index = if this.next < this.partitions.len() {
                this.next
            } else {
                0
            };
            this.next = index + 1;
            index
        })
    }

    #[cold]
    #[inline(never)]
    fn fetch_by_weight(
        &mut self,
        max: u64,
        is_busy: impl Fn(u32) -> bool,
    ) -> Result<usize, NoRecords> {
        let mut tried = 0;
        let index = self.fetch_first(max, is_busy, |this| {
            loop {
                let partition = this.levels.partition(tried);
                tried += 1;
                // The level may be assigned to another worker.
                if let Ok(index) = this
                    .partitions
                    .binary_search_by_key(&partition, |r| r.partition)
                {
                    break index;
                }
            }
        })?;
        // A worker with one level is never charged, because its fast path bypasses this method.
        if self.partitions.len() > 1 {
            let offsets = &self.partitions[index].delivery.offsets;
            self.levels.charge(tried - 1, offsets.end - offsets.start);
        }
        Ok(index)
    }

    /// Acquires from the first partition that has records. `next_index` must return the index of
    /// each partition once.
    #[inline(always)]
    fn fetch_first(
        &mut self,
        max: u64,
        is_busy: impl Fn(u32) -> bool,
        mut next_index: impl FnMut(&mut Self) -> usize,
    ) -> Result<usize, NoRecords> {
        let (mut until, mut is_closed, mut failure) = (Timestamp::MAX, self.is_final, None);
        let mut is_unfinished = false;
        for _ in 0..self.partitions.len() {
            let index = next_index(self);
            let reader = &mut self.partitions[index];
            if is_busy(reader.partition) {
                (reader.awaiting, reader.awaits_close, is_closed) = (None, false, false);
                continue;
            }
            match reader.acquire(max) {
                Err(NoRecords::Empty(sleep)) => {
                    (until, is_closed) = (until.min(sleep.until), false)
                }
                // The backlog may have a record that takes priority over those of later partitions.
                Err(NoRecords::Unfinished) if reader.backlog_end.is_some() => {
                    return Err(NoRecords::Unfinished);
                }
                Err(NoRecords::Unfinished) => is_unfinished = true,
                Err(NoRecords::Closed) => {}
                Err(NoRecords::Storage(kind)) => failure = Some(kind),
                Err(NoRecords::Ready) => {
                    self.next = index;
                    return Err(NoRecords::Ready);
                }
                Ok(()) => return Ok(index),
            }
        }

        if is_unfinished {
            return Err(NoRecords::Unfinished);
        }
        if let Some(kind) = failure.filter(|_| self.must_report_failure()) {
            return Err(NoRecords::Storage(kind));
        }

        let is_finished = is_closed || (self.may_collect && self.mark_collected());
        Err(match failure {
            None if is_finished => self.close(),
            Some(kind) if is_finished => NoRecords::Storage(kind),
            _ => NoRecords::Empty(Sleep::until(until)),
        })
    }

    /// Returns `true` if a failure of storage in one of the worker's partitions ends its wait.
    ///
    /// A worker that ended would pass that partition to the next member, which would end too. So
    /// this considers every partition that the member could be assigned.
    #[cold]
    fn must_report_failure(&self) -> bool {
        let mut partitions = self
            .group
            .partitions()
            .filter(|&p| self.member().may_read(p));
        !self.ends_at_failure || partitions.all(|p| self.group.storage_error(p).is_some())
    }

    /// Tells the group that the caller wants more records before it settles those that it has.
    /// Returns `true` if it has some and no more will come.
    #[cold]
    fn mark_collected(&self) -> bool {
        let has_records = self.group.mark_collected(self.worker.member.id);
        let has_ended = |reader: &PartitionReader| {
            self.group.has_delivered_all(reader.partition)
                || self.group.storage_error(reader.partition).is_some()
        };

        has_records && self.is_final && self.partitions.iter().all(has_ended)
    }

    #[cold]
    fn close(&mut self) -> NoRecords {
        self.keeps_receipts |= self.may_collect && !self.group.deleted.is_cancelled();
        NoRecords::Closed
    }

    #[inline(never)]
    fn fetch_or_register(&mut self, max: u64, waker: &Waker) -> Result<usize, NoRecords> {
        self.register_unless(
            waker,
            #[inline(always)]
            |this| this.try_fetch(max),
        )
    }

    /// Calls `fetch`, and arranges for `waker` to be woken if that finds no records.
    #[inline(always)]
    fn register_unless(
        &mut self,
        waker: &Waker,
        fetch: impl Fn(&mut Self) -> Result<usize, NoRecords>,
    ) -> Result<usize, NoRecords> {
        if !self
            .waker
            .as_ref()
            .is_some_and(|current| current.will_wake(waker))
        {
            self.worker.set_waker(Some(waker));
            self.waker = Some(waker.clone());
        }
        let result = fetch(self);
        if !matches!(result, Err(NoRecords::Empty(_))) {
            return result;
        }
        let mut is_claimed = false;
        for partition in &mut self.partitions {
            if let Some(mut offset) = partition.awaiting {
                if partition.cursor.has_upstream() && partition.wait_for_upstream(offset) {
                    let Some(end) = partition.awaiting_loss else {
                        continue;
                    };
                    offset = end;
                }
                partition.registration.arm();
                is_claimed |= partition.log.ring().synchronize(offset);
            } else if partition.awaits_close {
                is_claimed |= !partition.wait_for_upstream(u64::MAX);
            }
        }
        // An upstream group may have lost its last member before the registration.
        if self.may_collect && self.mark_collected() {
            return Err(self.close());
        }
        if !is_claimed {
            if let (Some(deadline), Err(NoRecords::Empty(sleep))) =
                (&self.worker.poll_deadline, result)
            {
                deadline.sleep_until(sleep.until);
            }
            return result;
        }
        // A producer claimed the awaited offset before the registration, and may not notice it.
        fetch(self).map_err(|reason| match reason {
            NoRecords::Empty(sleep) => NoRecords::Empty(Sleep {
                recheck: true,
                ..sleep
            }),
            reason => reason,
        })
    }

    /// Returns an error if the worker's last fetch, which failed with `end`, has left records in
    /// its partitions that it was not asked to leave.
    #[cfg(feature = "async")]
    pub(super) fn outcome(&self, end: RecvError) -> Result<(), Error> {
        let group = &self.group;
        let member = self.member();
        let partitions = match member.last_partitions() {
            Some(last) => last.to_vec(),
            None => self
                .partitions
                .iter()
                .map(|reader| reader.partition)
                .collect(),
        };

        let mut unacked = 0;
        for partition in partitions {
            if let Some(error) = group.blocking_storage_error(partition) {
                return Err(error.into());
            }

            let is_deleted = group
                .cursor(partition)
                .inspect(|progress| progress.window.is_deleted());
            let is_cut_short = is_deleted
                || member.stopping.is_cancelled()
                || group.has_abandoned_upstream(partition);
            if !is_cut_short {
                continue;
            }

            // A close ends a consumer that collects records so that they can then be settled.
            let stats = group.partition_stats(partition);
            let to_be_settled = if self.may_collect && !is_deleted {
                stats.in_flight
            } else {
                0
            };
            unacked += stats.unacked - to_be_settled;
        }

        // A seek or a deletion may have cleared the failure since the fetch.
        if let RecvError::Storage(_) = end {
            return Err(end.into());
        }
        Error::require_settled(unacked)
    }

    /// Records when and on which thread a member of a group with a lease asks for records.
    #[inline(never)]
    fn note_fetch(&self) {
        if self.has_poll_deadline {
            self.renew_poll_deadline();
        }
        if self.worker.member.kind == MemberKind::Pull {
            caller::note_receive(&self.worker);
        }
    }

    fn renew_poll_deadline(&self) {
        if let Some(deadline) = &self.worker.poll_deadline {
            deadline.renew();
        }
    }

    #[cold]
    fn update_assignment(&mut self) {
        // The worker may be stalled, and would be stalled again at once with its old deadline.
        self.renew_poll_deadline();

        // The consumer may have moved to another thread. A close always makes it come here.
        let is_consumer = self.worker.member.kind == MemberKind::Pull;
        if is_consumer {
            caller::note_receive(&self.worker);
        }

        // A publish that waits must find the leases of the consumer, even if that has just moved.
        let must_note_thread = is_consumer && self.group.settings.window.lease.is_some();

        let assignment = self.group.membership.assignment(&self.worker);
        self.is_final = assignment.is_final;
        self.has_poll_deadline = assignment.has_poll_deadline;
        self.notes_fetches = assignment.has_poll_deadline || must_note_thread;
        self.may_collect = assignment.is_closing && self.worker.member.may_collect();
        self.partitions.retain(|reader| {
            assignment
                .partitions
                .binary_search(&reader.partition)
                .is_ok()
        });
        self.partitions
            .reserve_exact(assignment.partitions.len() - self.partitions.len());
        for (index, partition) in assignment.partitions.into_iter().enumerate() {
            if self
                .partitions
                .get(index)
                .is_none_or(|reader| reader.partition != partition)
            {
                let reader = PartitionReader::new(self, partition);
                self.partitions.insert(index, reader);
            }
        }
        let default = if self.partitions.len() == 1 {
            u64::MAX
        } else {
            FAIR_PREFETCH
        };
        let max = self
            .prefetch
            .unwrap_or(default)
            .min(self.group.settings.window.max_in_flight);
        for partition in &mut self.partitions {
            partition.max_batch = max;
            partition.is_unchecked = !partition.has_bounds && !self.notes_fetches;
        }
    }
}

impl Drop for Fetcher {
    fn drop(&mut self) {
        self.partitions.clear();

        if self.keeps_receipts {
            // The waker stays until the worker leaves, because it identifies the task that may
            // still publish for the receipts.
            self.group.stop_member(&self.worker.member);
        } else {
            self.presence.leave();
        }
    }
}

/// A worker's state for one partition that is assigned to it.
pub(super) struct PartitionReader {
    pub(super) reader: Reader,
    pub(super) member: MemberState,
    pub(super) cursor: Arc<Cursor>,
    pub(super) log: Arc<Log>,
    pub(super) group: Arc<GroupState>,
    pub(super) worker: Arc<Worker>,
    pub(super) presence: Arc<Presence>,
    pub(super) partition: u32,
    /// The last batch that was acquired.
    pub(super) delivery: InFlightBatch,
    pub(super) on_fast_path: bool,
    /// Whether the start of the log or an upstream group can limit what the group acquires.
    has_bounds: bool,
    /// Whether there are neither such bounds nor a poll deadline. One flag is cheaper to test.
    is_unchecked: bool,
    has_max_age: bool,
    /// Whether a per-record handler needs more than a call and an ack for each record.
    pub(super) needs_checked_loop: bool,
    max_batch: u64,
    /// The broker's clock, if the group has a lease.
    lease_clock: Option<Arc<dyn Clock>>,
    registration: Waiter,
    /// A stage's entry among the waiters for commits.
    upstream_registration: Option<Box<Option<Registration>>>,
    /// The offset that the last empty acquire was waiting for.
    awaiting: Option<u64>,
    /// If the loss of a record would also end that wait, the offset whose publish could cause it.
    awaiting_loss: Option<u64>,
    /// Whether the last acquire was empty in a stage of a sealed partition. An upstream group can
    /// then end the wait even if no offset is awaited, as in a paused stage.
    awaits_close: bool,
    /// The most records that one acquire filters or conflates.
    filter_budget: u64,
    /// While a backlog is being filtered in several acquires, the end of the log at the first one.
    backlog_end: Option<u64>,
    gaps: trace::Gaps,
}

impl PartitionReader {
    fn new(fetcher: &Fetcher, partition: u32) -> Self {
        let (group, worker) = (fetcher.group.clone(), &fetcher.worker);
        let (log, window) = (group.log(partition).clone(), &group.settings.window);
        let reader = Reader::new(log.ring().clone());
        let has_max_age = group.topic.max_age.is_some();
        Self {
            has_max_age,
            needs_checked_loop: has_max_age || reader.has_hazard(),
            reader,
            member: MemberState::new(worker.member.id),
            cursor: group.cursor(partition).clone(),
            delivery: InFlightBatch::new(partition),
            on_fast_path: false,
            has_bounds: group.is_lossy() || group.cursor(partition).has_upstream(),
            is_unchecked: false,
            max_batch: 1,
            lease_clock: window.lease.map(|_| group.runtime().clock.clone()),
            registration: Waiter::new(
                log.record_waiters(),
                worker.clone().into(),
                fetcher.scheduler.as_ref(),
            ),
            upstream_registration: None,
            awaiting: None,
            awaiting_loss: None,
            awaits_close: false,
            filter_budget: FILTER_BUDGET,
            backlog_end: None,
            gaps: trace::Gaps::default(),
            worker: worker.clone(),
            presence: fetcher.presence.clone(),
            log,
            group,
            partition,
        }
    }

    /// Returns `false` if the group may certainly acquire any published record from its committed
    /// offset on.
    #[inline(never)]
    fn may_be_out_of_bounds(&self) -> bool {
        self.cursor.has_upstream()
            || self.log.config().max_age.is_some()
            || self
                .log
                .ring()
                .may_have_overwritten(self.cursor.sequence().offset())
    }

    /// If a stage must wait for an upstream group to commit `offset`, arranges for the worker to be
    /// woken by that commit and returns `true`.
    #[cold]
    fn wait_for_upstream(&mut self, offset: u64) -> bool {
        let registration = self.upstream_registration.get_or_insert_default();
        let waiters = match self.log.external() {
            // The commits of other groups need not wake a group that only waits for the disk.
            Some(external) if self.group.settings.upstream.is_empty() => &external.waiters,
            _ => self.log.commit_waiters(),
        };
        waiters.arm_and_fence(registration, &self.worker.clone().into());
        self.cursor.awaits_upstream(offset) && !self.group.has_abandoned_upstream(self.partition)
    }

    #[inline(always)]
    fn acquire(&mut self, max: u64) -> Result<(), NoRecords> {
        if self.has_max_age {
            self.acquire_unexpired(max)
        } else {
            self.acquire_any(max)
        }
    }

    /// Acquires records that are not older than the topic's `max_age`.
    ///
    /// The log can still have older ones: it removes records in offset order, although a publish
    /// that has waited is older than those that overtook it, and storage removes whole chunks.
    #[inline(never)]
    fn acquire_unexpired(&mut self, max: u64) -> Result<(), NoRecords> {
        let mut log_end = None;

        loop {
            self.acquire_any(max)?;

            let id = self.delivery.id;
            let Range { start, end } = self.delivery.offsets;
            let oldest = self.group.oldest_deliverable();
            let is_expired = |offset| self.reader.timestamp(offset).is_some_and(|t| t < oldest);
            let Some(first_expired) = (start..end).find(|&offset| is_expired(offset)) else {
                return Ok(());
            };

            if first_expired > start {
                self.truncate_delivery(first_expired);
                return Ok(());
            }

            let expired = start
                ..(start..end)
                    .find(|&offset| !is_expired(offset))
                    .unwrap_or(end);
            let moment = self.group.membership.moment(self.partition);
            self.delivery.close();
            self.release();
            self.group.update(self.partition, |progress| {
                progress.take_back_expired(id, expired, self.member.gap, moment);
            });

            // Return at records that are newer than this call, so that a publisher whose records
            // keep expiring cannot keep the member here.
            if start >= *log_end.get_or_insert_with(|| self.log.ring().end()) {
                return Err(NoRecords::Empty(Sleep::until(moment.now)));
            }
        }
    }

    /// Gives back the records from `end` on of the batch that has just been acquired.
    fn truncate_delivery(&mut self, end: u64) {
        let id = self.delivery.id;
        let offsets = self.delivery.offsets.clone();

        // If this is fenced, so is the rest of the batch, which its handler's ack will show.
        let _ = self
            .group
            .settle(self.partition, id, end..offsets.end, Action::Release, None);

        self.reader.truncate(end);
        self.delivery.open(id, offsets.start..end);
        self.on_fast_path = false;
    }

    #[inline(always)]
    fn acquire_any(&mut self, max: u64) -> Result<(), NoRecords> {
        let (result, start) = match self.has_bounds {
            true => {
                let is_lossy = self.group.is_lossy();
                let start = is_lossy.then(|| self.group.log_bounds(self.partition).0);
                let start = start.unwrap_or_default();
                (self.acquire_fast_within_bounds(max, start.offset), start)
            }
            false => (self.acquire_fast(max, 0), LogStart::default()),
        };
        result.unwrap_or_else(|| self.acquire_locked(max, start))
    }

    /// Does what [`acquire_fast`](Self::acquire_fast) does, below the upstream groups' offsets.
    #[inline(never)]
    fn acquire_fast_within_bounds(
        &mut self,
        max: u64,
        log_start: u64,
    ) -> Option<Result<(), NoRecords>> {
        self.member.permit().filter(|_| max > 0)?;
        // If a seek changes this offset, it also revokes the fast path.
        let first = self.cursor.sequence().offset();
        match self.cursor.upstream_state(first) {
            UpstreamState::Processed(end) => self.acquire_up_to(max.min(end - first), log_start),
            UpstreamState::Withheld(_) => None,
        }
    }

    /// Returns `None` if the caller must acquire under the lock.
    #[inline(always)]
    fn acquire_fast(&mut self, max: u64, log_start: u64) -> Option<Result<(), NoRecords>> {
        if max > 0 {
            self.acquire_up_to(max, log_start)
        } else {
            None
        }
    }

    #[inline(always)]
    fn acquire_up_to(&mut self, max: u64, log_start: u64) -> Option<Result<(), NoRecords>> {
        let id = self.member.permit()?;
        let now = || self.lease_clock.as_ref().map(|clock| clock.now());
        let max = max.min(self.max_batch);
        let offsets = self
            .cursor
            .try_acquire(&mut self.reader, log_start, max, now)?;
        if offsets.is_empty() {
            self.awaiting = Some(offsets.start);
            return Some(Err(NoRecords::Empty(Sleep::UNTIL_WOKEN)));
        }
        self.delivery.open(id, offsets);
        self.on_fast_path = true;
        Some(Ok(()))
    }

    #[inline(never)]
    fn acquire_locked(&mut self, max: u64, mut start: LogStart) -> Result<(), NoRecords> {
        let max = max.min(self.max_batch);
        (self.awaiting, self.awaiting_loss, self.member.unreadable) = (None, None, u64::MAX);
        if self.worker.member.kind == MemberKind::Pull {
            caller::note_receive(&self.worker);
        }
        self.log.check_session();

        let mut budget = self.filter_budget;
        let mut unfiltered =
            self.group
                .filter_new_records(self.partition, &mut self.reader, &mut budget);
        if budget > 0 {
            self.backlog_end = None;
        } else if self.is_within_backlog(unfiltered) {
            self.reader.set_copies(None);
            self.release();
            return Err(NoRecords::Unfinished);
        }

        let mut failed_checks = 0;
        let reason = loop {
            let moment = self.group.membership.moment(self.partition);
            let (acquired, effects) =
                self.cursor
                    .acquire(&mut self.member, &mut self.reader, start, max, moment);
            self.group.apply(self.partition, effects);

            // If all accepted records wait for their keys, a later one may still be deliverable.
            if unfiltered.is_none() && matches!(acquired, Some(Acquired::Empty(_))) {
                if let Some(first_unfiltered) = self.group.first_unfiltered(self.partition) {
                    unfiltered = self.group.filter_new_records(
                        self.partition,
                        &mut self.reader,
                        &mut budget,
                    );
                    if self.group.first_unfiltered(self.partition) != Some(first_unfiltered) {
                        continue;
                    }
                }
            }

            match acquired {
                None => match self.acquire_fast_within_bounds(max, start.offset) {
                    Some(Ok(())) => return Ok(()),
                    Some(Err(reason)) => break reason,
                    None => {}
                },
                Some(Acquired::Records { id, offsets, gap }) => {
                    if gap > 0 {
                        let origin = self.group.membership.origin(self.partition);
                        self.gaps
                            .report(origin, &self.worker.member.name, offsets.start, gap);
                    }
                    self.delivery.open(id, offsets);
                    self.on_fast_path = false;
                    return Ok(());
                }
                Some(Acquired::Exhausted(record)) => {
                    let failure = Failure::lease_expired();
                    let receiver = Some(self.worker.member.id);
                    self.group.dead_letter(
                        self.partition,
                        &[record],
                        failure,
                        moment.now,
                        None,
                        receiver,
                    );
                }
                Some(Acquired::Unchecked { id, offset, check }) => {
                    let is_retry = check == Check::Repeat;
                    let position = Position {
                        partition: self.partition,
                        offset,
                    };
                    let has_failed = self.group.check_record(position, id, check, &self.reader);

                    failed_checks = if has_failed {
                        failed_checks + u32::from(is_retry)
                    } else {
                        0
                    };
                    if failed_checks == MAX_FAILED_CHECKS {
                        break NoRecords::Empty(Sleep::until(moment.now));
                    }
                }
                Some(Acquired::NeedsKeys) => {
                    let hash_keys = self.group.settings.hash_keys.as_ref();
                    let hash_keys = hash_keys.expect("a group in key order has a key function");
                    hash_keys(&self.reader, self.member.keys.get_or_insert_default());
                    self.member.has_new_keys = true;
                }
                Some(Acquired::Lost(offset)) => {
                    match self
                        .group
                        .handle_lost(self.partition, offset, &mut self.reader)
                    {
                        Some(new_start) => start = new_start,
                        None => self.member.unreadable = offset,
                    }
                }
                Some(Acquired::Empty(_)) if budget == 0 && unfiltered.is_some() => {
                    break NoRecords::Unfinished;
                }
                Some(Acquired::Empty(_)) if self.group.has_abandoned_upstream(self.partition) => {
                    break NoRecords::Closed;
                }
                Some(Acquired::Empty(WakeOn {
                    record: awaiting,
                    at: until,
                    removal: true,
                    ..
                })) if self.group.is_lossy() => {
                    // The wait also ends if a publish or the clock removes a record from the log.
                    let until = until.min(self.group.next_expiry(self.partition));
                    let (new_start, end) = self.group.log_bounds(self.partition);
                    // If the start has already moved, awaiting a published offset makes the caller
                    // check again. Looping here instead could last as long as publishers continue.
                    (self.awaiting, self.awaiting_loss) = match new_start == start {
                        true => (awaiting.or(unfiltered).or(Some(end)), Some(end)),
                        false => (Some(0), Some(0)),
                    };
                    break NoRecords::Empty(Sleep::until(until));
                }
                Some(Acquired::Empty(WakeOn {
                    record: awaiting,
                    at: until,
                    ..
                })) => {
                    // A new record could replace one that waits, or be filtered and committed.
                    self.awaiting = awaiting.or(unfiltered);
                    break NoRecords::Empty(Sleep::until(until));
                }
                Some(Acquired::Ready) => break NoRecords::Ready,
                Some(Acquired::Closed) => break NoRecords::Closed,
            }
        };
        self.awaits_close = matches!(reason, NoRecords::Empty(_))
            && !self.group.settings.upstream.is_empty()
            && self.log.ring().is_sealed();
        self.reader.set_copies(None);
        self.release();
        Err(if self.group.topic.is_durable() {
            self.check_storage(reason)
        } else {
            reason
        })
    }

    /// Returns `true` if an acquire that has used up its budget must deliver nothing yet, because a
    /// record from `unfiltered` on could replace or drop the earlier ones.
    ///
    /// The backlog's end is fixed when it is found, so a fast publisher cannot prevent delivery.
    #[cold]
    fn is_within_backlog(&mut self, unfiltered: Option<u64>) -> bool {
        let end = self.backlog_end.unwrap_or_else(|| self.log.bounds().1);
        let is_within = unfiltered.is_some_and(|offset| offset < end);

        self.backlog_end = is_within.then_some(end);
        is_within
    }

    /// Replaces `reason` if a failure of the topic's storage is the cause.
    fn check_storage(&mut self, reason: NoRecords) -> NoRecords {
        // The record is published but unreadable, so waiting for its publication would spin.
        self.awaiting
            .take_if(|next| self.group.storage_error_at(self.partition, *next).is_some());
        let is_consumer = self.worker.member.kind == MemberKind::Pull;
        let error = self
            .group
            .storage_error(self.partition)
            .filter(|_| is_consumer);
        error.map_or(reason, |error| NoRecords::Storage(error.kind()))
    }

    /// Ends the borrow of the last batch.
    #[inline(always)]
    pub(super) fn release(&mut self) {
        if self.reader.release() {
            self.log.reclaim();
        }
    }
}

impl Drop for PartitionReader {
    fn drop(&mut self) {
        let effects = self.cursor.leave(&mut self.member);
        self.group.apply(self.partition, effects);
        self.release();
    }
}
