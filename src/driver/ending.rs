//! When a worker ends, and what the caller of a consumer is told.
//!
//! > A consumer ends when nothing more can reach it, and says why.
//!
//! Receives, `for_each`, `for_each_batch`, `run` and streams all end by this rule. A fetcher asks its
//! [`Ending`] after each scan that has found no records. A push member has no caller to tell, so it
//! ends only when its partitions are finished, and otherwise waits for a repair.
//!
//! # When
//!
//! - **Its partitions are finished.** A partition is *finished* when it is sealed, and its records are
//!   settled or are behind a halt. The end of a topic makes every worker end then. A close does that
//!   only for consumers, and stops the push members itself.
//! - **Only its own receipts remain**, in partitions that are sealed. The caller may be holding those
//!   until it is told of the end. A group that retries waits for a while, because they may fail.
//! - **The broker's close has returned**, and the consumer would have to wait.
//! - **Failures have stopped every partition that it could be assigned.** If it ended earlier, it would
//!   pass its partitions to the next member, which would end too.
//!
//! A halt stops a partition once the group has *reached* it: the group has committed everything before a
//! record at which it, or an upstream group at any depth, has halted. A consumer does not wait for its
//! own receipts to reach an upstream halt.
//!
//! # Being woken by a halt
//!
//! No publish may follow a halt, so the halt itself must wake the consumers that it ends.
//!
//! - A consumer learns of a halt in its own partitions from the window, or as a
//!   [stage](super::wakeups#stages) that waits for a record.
//! - That does not cover the partitions of other members, or a paused stage. Once only those keep it from
//!   ending, the consumer *watches* for halts: it has an entry in the commit waiters of each partition, and
//!   follows steps 2 and 3 of a stage.
//! - Members that wait together share their entries, so a halt wakes only one of them. That one wakes the
//!   others when it ends or begins to watch.
//!
//! # Why
//!
//! A failure comes first. Otherwise the end is clean unless a record still waits for a delivery, and the
//! caller has not cancelled the consumer. The records in flight do not count, because receipts outlive a
//! consumer that has been told of its end.

use std::sync::Arc;

use super::no_records::NoRecords;
use super::partition_reader::PartitionReader;
use super::presence::Presence;
use crate::error::{Error, RecvError, StorageErrorKind};
use crate::group::{
    GroupState, LONG_CALL_LIMIT, Member, MemberKind, PartitionView, Worker, WorkerEnd,
};
use crate::time::Timestamp;
use crate::wait::{CancellationToken, Registration, Sleep};

/// What a scan that has acquired nothing has found in the worker's partitions.
pub(super) struct EmptyScan {
    pub(super) are_finished: bool,
    /// The failure of storage that one of them has had.
    pub(super) failure: Option<StorageErrorKind>,
    /// Whether `run` has calls that are running. Those may be holding up the next record.
    pub(super) has_calls: bool,
    /// When one of them may have a record although nothing has woken the worker.
    pub(super) until: Timestamp,
}

/// Whether a worker has ended.
enum State {
    Running,
    /// The consumer [watches](self#being-woken-by-a-halt) for halts, with an entry for each partition that
    /// it could be assigned.
    Watching(Box<[Registration]>),
    /// Only the consumer's own receipts remain. It ends at `deadline` if that many are still unsettled.
    AwaitingReceipts {
        unsettled: u64,
        deadline: Timestamp,
    },
    /// The last scan has ended the consumer, whose caller does not know that yet.
    Ended(RecvError),
    /// The caller knows of this end.
    Reported(RecvError),
}

pub(super) struct Ending {
    /// When the group lets the worker end.
    pub(super) when: WorkerEnd,
    /// Whether the caller can ask again after an error, as that of a receive can. It then learns of a
    /// failure of storage even while its other partitions continue.
    pub(super) can_ask_again: bool,
    /// Whether the worker is a consumer, and its group or an upstream one can halt.
    can_reach_halt: bool,
    state: State,
    /// Keeps the worker in its group. Its readers and receipts share this.
    pub(super) presence: Arc<Presence>,
}

/// When a worker ends.
impl Ending {
    pub(super) fn new(group: Arc<GroupState>, worker: Arc<Worker>) -> Self {
        Self {
            when: WorkerEnd::NotYet,
            can_ask_again: true,
            can_reach_halt: group.can_reach_halt() && worker.member.is_consumer(),
            state: State::Running,
            presence: Presence::new(group, worker),
        }
    }

    fn member(&self) -> &Member {
        &self.presence.worker.member
    }

    fn group(&self) -> &GroupState {
        &self.presence.group
    }

    /// Notes that the worker has found a batch, so a repair or a seek has undone any earlier end.
    #[inline]
    pub(super) fn resume(&mut self) {
        if !matches!(self.state, State::Running) {
            self.forget_end();
        }
    }

    #[cold]
    fn forget_end(&mut self) {
        self.state = State::Running;
    }

    /// Decides whether the worker waits or ends, after a `scan` of its `readers`.
    #[inline]
    pub(super) fn after_scan(&mut self, scan: EmptyScan, readers: &[PartitionReader]) -> NoRecords {
        let is_running = self.when == WorkerEnd::NotYet && matches!(self.state, State::Running);

        if is_running && scan.failure.is_none() && !self.may_be_stopped_by_halts() {
            return NoRecords::Empty(Sleep::until(scan.until));
        }
        self.wait_or_end(scan, readers)
    }

    #[cold]
    fn wait_or_end(&mut self, scan: EmptyScan, readers: &[PartitionReader]) -> NoRecords {
        // A close makes a stored group wait for a moment, which must not undo a clean end.
        let is_still_closed = self.reason() == Some(&RecvError::Closed)
            && readers.iter().all(|reader| reader.view().is_finished());
        let are_finished = scan.are_finished || is_still_closed;

        let deadline = self.receipt_deadline(scan.has_calls, readers);
        let is_overdue = deadline.is_some_and(|time| self.group().runtime().clock.now() >= time);

        let has_ended = match self.when {
            WorkerEnd::NotYet => false,
            WorkerEnd::WhenFinished => (are_finished || is_overdue) && self.try_finish(),
            WorkerEnd::WhenIdle => (are_finished && self.try_finish()) || !scan.has_calls,
        };

        let stop = self.stopping_failure(readers);
        let is_over = has_ended || stop.is_some();

        match (scan.failure, deadline) {
            (Some(kind), _) if is_over || self.can_ask_again => NoRecords::Storage(kind),
            _ if is_over => self.end(stop, readers),
            (_, Some(deadline)) => NoRecords::Empty(Sleep::until(scan.until.min(deadline))),
            (_, None) => {
                let is_watching = matches!(self.state, State::Watching(_));
                if !is_watching || !self.must_watch(readers) {
                    self.forget_end();
                }
                NoRecords::Empty(Sleep::until(scan.until))
            }
        }
    }

    /// Arranges for a halt to wake a worker whose readers have just registered. Returns `true` if it
    /// may have ended since its last scan, because an event wakes only the entries that precede it.
    #[inline]
    pub(super) fn begin_wait(&mut self, has_calls: bool, readers: &[PartitionReader]) -> bool {
        if self.can_reach_halt && self.must_watch(readers) && self.watch_for_halts(readers) {
            return true;
        }

        self.when == WorkerEnd::WhenFinished
            && matches!(self.state, State::Running | State::Watching(_))
            && self.has_only_receipts(has_calls, readers)
    }

    /// Returns `true` if a worker whose partitions are finished can end now.
    fn try_finish(&self) -> bool {
        let member = self.member();
        let membership = &self.group().membership;

        if member.kind != MemberKind::PushPerPartition || member.is_stopping() {
            return membership.try_finish(&self.presence.worker);
        }

        // A worker that leaves stops its whole member, so only the last one to finish may do that.
        let partitions = membership.partitions_of(member);
        let is_finished = |&partition: &u32| self.group().partition(partition).is_finished();
        if !partitions.iter().all(is_finished) || !membership.try_finish(&self.presence.worker) {
            return false;
        }

        member.note_all_partitions_finished();
        true
    }

    /// Returns `true` if all records that remain are in flight, and the consumer's caller has receipts
    /// for some of them. `run` waits for its calls instead.
    #[cold]
    fn has_only_receipts(&self, has_calls: bool, readers: &[PartitionReader]) -> bool {
        let mut views = readers.iter().map(PartitionReader::view);

        !has_calls
            && self.member().is_consumer()
            && self.has_receipts()
            && views.all(|view| view.has_delivered_all() || view.is_finished())
    }

    /// If the topic has ended and the consumer [has only receipts](Self::has_only_receipts), returns
    /// when it stops waiting for those.
    fn receipt_deadline(
        &mut self,
        has_calls: bool,
        readers: &[PartitionReader],
    ) -> Option<Timestamp> {
        if self.when != WorkerEnd::WhenFinished || !self.has_only_receipts(has_calls, readers) {
            return None;
        }

        // A group that halts makes no retries, and an end that is known stays.
        let now = self.group().runtime().clock.now();
        let has_ended = matches!(self.state, State::Ended(_) | State::Reported(_));
        if has_ended || self.group().settings.window.halts_on_failure {
            return Some(now);
        }

        // As in a close, each settled record is progress, and starts the time again.
        let remaining = readers.iter().map(|r| r.view().stats().unacked).sum();
        if let State::AwaitingReceipts {
            unsettled,
            deadline,
        } = self.state
            && unsettled == remaining
        {
            return Some(deadline);
        }

        let deadline = now.saturating_add(LONG_CALL_LIMIT);
        self.state = State::AwaitingReceipts {
            unsettled: remaining,
            deadline,
        };
        Some(deadline)
    }

    fn has_receipts(&self) -> bool {
        self.group().has_records_in_flight(self.member())
    }
}

/// Failures that end a consumer.
impl Ending {
    /// Returns the partitions that the member could be assigned.
    fn readable(&self) -> impl Iterator<Item = PartitionView<'_>> {
        let views = self.group().views();
        views.filter(|view| self.member().may_read(view.index))
    }

    /// Returns `false` unless a halt could end the consumer. This neither locks nor allocates.
    #[inline]
    fn may_be_stopped_by_halts(&self) -> bool {
        self.can_reach_halt && self.readable().all(PartitionView::has_halt_ahead)
    }

    /// Returns `true` if no record of the consumer's own partitions may wake it for a halt.
    #[inline]
    fn must_watch(&self, readers: &[PartitionReader]) -> bool {
        let mut own = readers.iter().map(PartitionReader::view);

        !readers.is_empty() && (own.all(PartitionView::has_halt_ahead) || self.group().is_paused())
    }

    /// Arms the entries that halts need. Returns `true` if they have already stopped the consumer.
    #[cold]
    fn watch_for_halts(&mut self, readers: &[PartitionReader]) -> bool {
        let Presence { group, worker, .. } = &*self.presence;
        let readable = || group.views().filter(|v| worker.member.may_read(v.index));

        match &mut self.state {
            State::Running => {
                let register = |view: PartitionView<'_>| {
                    let waker = worker.waker_for(view.index);
                    let mut entry = view.log().commit_waiters().register(waker);

                    let _ = entry.arm_and_fence();
                    entry
                };
                self.state = State::Watching(readable().map(register).collect());
                group.membership.wake_workers_except(worker);
            }
            State::Watching(entries) => {
                // A halt also wakes the entries that are not armed, so healthy commits need not.
                for (view, entry) in readable().zip(entries) {
                    if view.has_halted_record_ahead() {
                        let _ = entry.arm_and_fence();
                    }
                }
            }
            // A consumer that waits for its receipts ends by the clock.
            State::AwaitingReceipts { .. } | State::Ended(_) | State::Reported(_) => {}
        }

        self.stopping_failure(readers).is_some()
    }

    /// If failures have stopped every partition that a consumer could be assigned, returns that of its
    /// first one.
    #[cold]
    fn stopping_failure(&self, readers: &[PartitionReader]) -> Option<Error> {
        // A standby waits until the member that has the partitions leaves.
        let first = readers.first()?;

        // All partitions get the cheap check first, so that a failed one does not slow the others.
        let may_have_failed =
            |view: PartitionView<'_>| view.has_halt_ahead() || view.storage_error().is_some();
        if !self.member().is_consumer() || !self.readable().all(may_have_failed) {
            return None;
        }

        // The caller may be holding its receipts until it gets more records.
        let failure_of = if self.has_receipts() {
            PartitionView::error_after_deliveries
        } else {
            PartitionView::blocking_error
        };
        if !self.readable().all(|view| failure_of(view).is_some()) {
            return None;
        }

        failure_of(first.view())
    }
}

/// What the caller is told.
impl Ending {
    /// Ends the worker. `failure` is what has ended it, which may have been repaired since.
    fn end(&mut self, failure: Option<Error>, readers: &[PartitionReader]) -> NoRecords {
        if !self.member().is_consumer() {
            return NoRecords::Closed;
        }

        let reason = self.explain(failure, readers);
        if self.reason() != Some(&reason) {
            if matches!(reason, RecvError::Halted(_)) {
                self.group()
                    .membership
                    .wake_workers_except(&self.presence.worker);
            }
            self.state = State::Ended(reason);
        }
        NoRecords::Closed
    }

    fn explain(&self, failure: Option<Error>, readers: &[PartitionReader]) -> RecvError {
        // A deleted group has no records in flight.
        let stats = self.own_partitions(readers).map(PartitionView::stats);
        let unacked = stats.map(|stats| stats.unacked - stats.in_flight).sum();

        // Another member's ack can bring the group to an upstream halt at any moment. Looking for the
        // halt second ensures that it is reported if it is what has left those records.
        let failure = failure.or_else(|| {
            self.own_partitions(readers)
                .find_map(PartitionView::error_after_deliveries)
        });

        match failure {
            Some(Error::Halted(halt)) => RecvError::Halted(halt),
            Some(Error::Storage(error)) => RecvError::Storage(error.kind()),
            _ if unacked > 0 => RecvError::Incomplete { unacked },
            _ => RecvError::Closed,
        }
    }

    /// Returns the partitions that the worker has, or had when its member stopped.
    fn own_partitions(
        &self,
        readers: &[PartitionReader],
    ) -> impl Iterator<Item = PartitionView<'_>> {
        let last = self.member().last_partitions();

        self.group().views().filter(move |view| match last {
            Some(last) => last.binary_search(&view.index).is_ok(),
            None => readers
                .binary_search_by_key(&view.index, |reader| reader.partition)
                .is_ok(),
        })
    }

    /// Returns why the consumer has ended, if it has.
    pub(super) fn reason(&self) -> Option<&RecvError> {
        match &self.state {
            State::Ended(reason) | State::Reported(reason) => Some(reason),
            State::Running | State::Watching(_) | State::AwaitingReceipts { .. } => None,
        }
    }

    /// Returns the error of a receive whose fetch has just failed with `reason`.
    #[inline]
    pub(super) fn report(
        &mut self,
        reason: NoRecords,
        token: Option<&CancellationToken>,
    ) -> RecvError {
        match reason {
            NoRecords::Empty(_) | NoRecords::Ready | NoRecords::Unfinished => RecvError::Empty,
            NoRecords::Storage(kind) => RecvError::Storage(kind),
            NoRecords::Closed => unless_cancelled(self.report_end(), token),
        }
    }

    /// Notes that the caller knows of the consumer's end, or has chosen to end it, and returns why.
    #[cold]
    pub(super) fn report_end(&mut self) -> RecvError {
        let reason = self.reason().cloned().unwrap_or(RecvError::Cancelled);

        self.state = State::Reported(reason.clone());
        reason
    }

    /// Returns `true` if the caller knows that the consumer has ended.
    pub(super) fn is_reported(&self) -> bool {
        matches!(self.state, State::Reported(_))
    }

    /// Returns the result of a driver whose last receive has failed with `end`.
    pub(super) fn outcome(
        &self,
        end: RecvError,
        readers: &[PartitionReader],
        token: Option<&CancellationToken>,
    ) -> Result<(), Error> {
        // The last calls of `run` may have failed since that receive.
        let end = match end {
            RecvError::Closed | RecvError::Incomplete { .. } => self.explain(None, readers),
            end => end,
        };

        // This error has the details of a failure of storage, and a halt even after a cancellation.
        let mut partitions = self.own_partitions(readers);
        if let Some(error) = partitions.find_map(PartitionView::blocking_error) {
            return Err(error);
        }

        match unless_cancelled(end, token) {
            RecvError::Closed | RecvError::Cancelled => Ok(()),
            end => Err(end.into()),
        }
    }

    /// Makes the worker leave its group. It must have no readers.
    pub(super) fn leave(&self) {
        // A caller that knows of the end settles its last receipts afterwards. The worker then leaves
        // with the last of those.
        if self.is_reported() && Arc::strong_count(&self.presence) > 1 {
            self.group().stop_member(self.member());
        } else {
            self.presence.leave();
        }
    }
}

/// Returns `end`, unless the caller has left the remaining records on purpose.
#[cold]
fn unless_cancelled(end: RecvError, token: Option<&CancellationToken>) -> RecvError {
    let is_cancelled = token.is_some_and(CancellationToken::is_cancelled);

    match end {
        RecvError::Incomplete { .. } if is_cancelled => RecvError::Cancelled,
        end => end,
    }
}
