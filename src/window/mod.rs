//! The delivery state machine of one group in one partition.
//!
//! The window has no atomics, clock, payloads or user code. Time and randomness are arguments, and
//! anything that must happen outside the window is returned to the caller.
//!
//! ```text
//!                    acquire                  ack
//!   new, Pending -------------> InFlight ---------------------------------> Done
//!            ^      release      |  ^  |                                     ^
//!            +-------------------+  |  | reject, or nack on                  | dead_letter
//!                       nack     |  |  | the last attempt                    |
//!                                v  |  +---------------------> Exhausted ----+
//!                               Retry
//! ```
//!
//! An expired lease is a nack. Records that the log has lost go from Pending or Retry to Done.
//!
//! # Invariants
//!
//! 1. The spans cover `committed..next` exactly. Only a seek lowers either offset, and `committed`
//!    otherwise advances only over spans that are Done.
//! 2. An offset has at most one live delivery id. Ids are never reused, and a settle with any other
//!    id changes nothing.
//! 3. In partition order one member has records in flight. In key order a key has at most one
//!    record in flight, and that is its oldest unsettled record.
//! 4. Attempts are stored in the spans, so they survive a rebalance.
//! 5. At most `max_in_flight` records in the window are not Done.
//! 6. Every record that becomes Done is counted once, so the equation given for
//!    [`Counters`] holds.

mod spans;
#[cfg(test)]
mod tests;

use std::collections::HashSet;
use std::mem;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use crate::time::Timestamp;
use crate::types::retry::RetryPolicy;
use crate::types::stats::{Counters, DeliveryState, GroupPartitionStats};
use crate::types::{LogStart, MemberId};
use spans::{InFlight, Spans, State};

/// The fencing token of one delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeliveryId(u64);

/// Which records are eligible for delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(not(test), expect(dead_code, reason = "groups offer only partition order so far"))]
pub(crate) enum Order {
    /// The assigned member gets the records in order, never past one that waits for a retry.
    Partition,
    /// Any member gets any record.
    Shared,
    /// Any member gets the oldest unsettled record of any key.
    Key,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowConfig {
    pub(crate) order: Order,
    /// The group's own drop-oldest capacity: new records start at most this far before the end of
    /// the log. The blocking and drop-newest policies limit publishers, not the window.
    pub(crate) max_backlog: Option<u64>,
    pub(crate) lease: Option<Duration>,
    pub(crate) retry: RetryPolicy,
    pub(crate) max_in_flight: u64,
}

/// The records that the log can supply.
pub(crate) trait Available {
    /// Returns the end of the log.
    fn end(&self) -> u64;

    /// Returns how many consecutive records from `offset` can be delivered together, at most `max`,
    /// or `None` if the record at `offset` no longer exists.
    fn fetch(&mut self, offset: u64, max: u64) -> Option<u64>;

    /// Returns the key hash of a published record. Only key order calls this.
    fn key_hash(&mut self, _offset: u64) -> Option<u64> {
        None
    }
}

/// The result of [`Window::acquire`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Acquired {
    Records {
        id: DeliveryId,
        offsets: Range<u64>,
    },
    /// The caller asked for no records, and at least one could be delivered.
    Ready,
    /// The caller must build the dead letter of a record whose last lease expired.
    Exhausted(Exhausted),
    Empty {
        /// The unpublished offset that would be delivered next, if the member could receive it.
        awaiting: Option<u64>,
        /// When the next retry is due, or `Timestamp::MAX`.
        until: Timestamp,
    },
    /// The next record no longer exists. The caller must `trim` the window and try again.
    Lost,
    /// The group is deleted, or the log is sealed and every record is settled.
    Closed,
}

/// A record that needs a dead letter. The caller builds it, then calls [`Window::dead_letter`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Exhausted {
    pub(crate) id: DeliveryId,
    pub(crate) offset: u64,
    pub(crate) attempts: u32,
}

/// The number of failed attempts of each run of redelivered records in a delivery.
pub(crate) type FailedAttempts = Vec<(Range<u64>, u32)>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Ack,
    /// Uses an attempt. A delay replaces the retry policy's backoff.
    Nack(Option<Duration>),
    Reject,
    /// Returns the records without using an attempt.
    Release,
    /// Moves the deadline to at least this long from now.
    Extend(Duration),
}

/// The result of a [`Window::settle`] that was accepted.
#[derive(Debug, Default)]
pub(crate) struct Settled {
    /// Whether any record of the delivery is still in flight.
    pub(crate) has_remaining: bool,
    /// Whether the member should give back the records that it has not started, because the group
    /// is paused or the partition is being handed over.
    pub(crate) interrupted: bool,
    pub(crate) exhausted: Vec<Exhausted>,
}

/// The reason why a settle was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SettleErrorKind {
    /// No record is in flight with this id.
    Fenced,
    /// The delivery is live, but none of these offsets is in flight with it.
    NotInFlight,
}

/// The time and the random number for an operation that may schedule a retry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Moment {
    pub(crate) now: Timestamp,
    pub(crate) jitter: u64,
}

/// What the caller must do after it has unlocked the window.
#[derive(Clone, Debug, Default)]
pub(crate) struct Notifications {
    /// A member that found nothing to acquire should try again.
    pub(crate) wake: bool,
    /// This member let a lease expire, so its partitions should go to other members.
    pub(crate) stalled: Option<MemberId>,
}

#[derive(Clone, Debug)]
pub(crate) struct Window {
    config: WindowConfig,
    /// The offset at which the group was created.
    start: u64,
    spans: Spans,
    next_id: u64,
    /// The member that may acquire in partition order, once no other has records in flight.
    assigned: Option<MemberId>,
    paused: bool,
    /// The final end of the log, once it is sealed or the group is deleted.
    final_end: Option<u64>,
    deleted: bool,
    /// Whether an `acquire` has been refused for a reason that an ack could remove.
    awaiting_ack: bool,
    counters: Counters,
    notifications: Notifications,
}

impl Window {
    pub(crate) fn new(config: WindowConfig, start: u64) -> Self {
        Self {
            config,
            start,
            spans: Spans::new(start),
            next_id: 0,
            assigned: None,
            paused: false,
            final_end: None,
            deleted: false,
            awaiting_ack: false,
            counters: Counters::default(),
            notifications: Notifications::default(),
        }
    }

    pub(crate) fn committed(&self) -> u64 {
        self.spans.committed()
    }

    /// Returns the notifications that operations have produced since the last call.
    pub(crate) fn take_notifications(&mut self) -> Notifications {
        mem::take(&mut self.notifications)
    }

    fn wake(&mut self) {
        self.notifications.wake = true;
        self.awaiting_ack = false;
    }

    /// Commits the spans that are Done, and wakes a member that may have been waiting for that.
    fn commit(&mut self) {
        self.spans.normalize();
        if self.awaiting_ack || self.final_end.is_some() {
            self.wake();
        }
    }

    fn new_id(&mut self) -> DeliveryId {
        self.next_id += 1;
        DeliveryId(self.next_id)
    }

    fn is_ordered(&self) -> bool {
        self.config.order == Order::Partition
    }

    fn may_deliver_to(&self, member: MemberId) -> bool {
        !self.paused && (!self.is_ordered() || self.assigned == Some(member))
    }

    /// Delivers the lowest eligible consecutive records, at most `max`, to `member`. It appends
    /// their earlier attempts to `failed`. A `max` of zero only checks whether there are any.
    pub(crate) fn acquire(
        &mut self,
        member: MemberId,
        available: &mut impl Available,
        max: u64,
        moment: Moment,
        failed: &mut FailedAttempts,
    ) -> Acquired {
        if self.deleted {
            return Acquired::Closed;
        }
        self.expire(moment);
        self.drop_overflow(available.end());
        if self.final_end.is_some_and(|end| self.committed() >= end) {
            return Acquired::Closed;
        }
        let nothing = Acquired::Empty { awaiting: None, until: Timestamp::MAX };
        if !self.may_deliver_to(member) {
            return nothing;
        }
        if self.is_ordered() && self.spans.in_flight().any(|(_, other)| other.member != member) {
            self.awaiting_ack = true;
            return nothing;
        }
        if let Some(exhausted) = self.claim_exhausted(available) {
            return Acquired::Exhausted(exhausted);
        }
        if self.config.order == Order::Key {
            self.admit_keys(available);
        }
        let (eligible, until) = self.eligible(max.max(1), moment.now);
        let Some(eligible) = eligible else {
            self.awaiting_ack = true;
            let admits = self.config.order == Order::Key && self.free_capacity() > 0;
            if admits && available.fetch(self.spans.next(), 1).is_none() {
                return Acquired::Lost;
            }
            return Acquired::Empty { awaiting: admits.then(|| self.spans.next()), until };
        };
        match available.fetch(eligible.start, eligible.end - eligible.start) {
            None => Acquired::Lost,
            Some(0) => Acquired::Empty { awaiting: Some(eligible.start), until },
            Some(_) if max == 0 => Acquired::Ready,
            Some(count) => {
                let offsets = eligible.start..eligible.start + count;
                let id = self.new_id();
                let deadline = self.deadline(moment.now);
                let delivery = InFlight { id, member, since: moment.now, deadline };
                self.deliver(offsets.clone(), delivery, failed);
                Acquired::Records { id, offsets }
            }
        }
    }

    /// Returns the deadline of a delivery made at `now`.
    pub(crate) fn deadline(&self, now: Timestamp) -> Timestamp {
        self.config.lease.map_or(Timestamp::MAX, |lease| now.saturating_add(lease))
    }

    fn free_capacity(&self) -> u64 {
        self.config.max_in_flight.saturating_sub(self.spans.unsettled())
    }

    /// Applies the group's drop-oldest policy to the records that are not in the window yet.
    fn drop_overflow(&mut self, end: u64) {
        if let Some(max_backlog) = self.config.max_backlog {
            self.counters.dropped +=
                self.spans.extend_to(end.saturating_sub(max_backlog), State::Done);
            self.spans.normalize();
        }
    }

    fn claim_exhausted(&mut self, available: &mut impl Available) -> Option<Exhausted> {
        let span = self.spans.iter().find(|span| span.state == State::Exhausted(None))?;
        let (offset, attempts) = (span.offsets.start, span.attempts);
        let id = self.new_id();
        for span in self.spans.isolate(offset..offset + 1) {
            span.state = State::Exhausted(Some(id));
        }
        // If the record is gone, its dead letter has no payload.
        available.fetch(offset, 1);
        Some(Exhausted { id, offset, attempts })
    }

    /// Adds new records to the window with their keys, so that they can wait for those keys.
    fn admit_keys(&mut self, available: &mut impl Available) {
        for _ in 0..self.free_capacity() {
            let Some(key) = available.key_hash(self.spans.next()) else { break };
            self.spans.push_keyed(key);
        }
    }

    /// Returns the lowest run of at most `max` offsets that may be delivered, which can include
    /// unpublished ones, and the time at which the next retry is due.
    fn eligible(&self, max: u64, now: Timestamp) -> (Option<Range<u64>>, Timestamp) {
        // A record that has failed and could be exhausted is delivered alone, so that its failure
        // is not blamed on the records beside it.
        let isolates_failures = self.config.retry.max_attempts().is_some();
        let mut busy_keys = HashSet::new();
        let mut until = Timestamp::MAX;
        let mut run: Option<Range<u64>> = None;
        let limit = |run: Range<u64>| run.start..run.end.min(run.start.saturating_add(max));
        for span in self.spans.iter() {
            let key_is_free =
                span.state == State::Done || span.key.is_none_or(|key| busy_keys.insert(key));
            let is_ready = match span.state {
                State::Pending => true,
                State::Retry(due) if due > now => {
                    until = until.min(due);
                    if self.is_ordered() {
                        return (run.map(limit), until);
                    }
                    false
                }
                State::Retry(_) => true,
                _ => false,
            };
            let is_alone = isolates_failures && span.attempts > 0;
            match &mut run {
                Some(run) if is_ready && key_is_free && !is_alone => run.end = span.offsets.end,
                Some(_) => return (run.map(limit), until),
                None if !(is_ready && key_is_free) => {}
                None if is_alone => {
                    return (Some(span.offsets.start..span.offsets.start + 1), until);
                }
                None => run = Some(span.offsets.clone()),
            }
        }
        let next = self.spans.next();
        let new_records = if self.config.order == Order::Key { 0 } else { self.free_capacity() };
        let run = run.map_or(next, |run| run.start)..next.saturating_add(new_records);
        (Some(limit(run)).filter(|run| !run.is_empty()), until)
    }

    fn deliver(&mut self, offsets: Range<u64>, delivery: InFlight, failed: &mut FailedAttempts) {
        self.spans.extend_to(offsets.end, State::Pending);
        for span in self.spans.isolate(offsets) {
            span.state = State::InFlight(delivery);
            if span.attempts > 0 {
                failed.push((span.offsets.clone(), span.attempts));
            }
        }
        self.extend_common_deadline(delivery.deadline);
        self.spans.normalize();
    }

    /// In partition order, all records in flight share one deadline.
    fn extend_common_deadline(&mut self, deadline: Timestamp) {
        if self.is_ordered() && self.config.lease.is_some() {
            let deadline =
                self.spans.in_flight().map(|(_, old)| old.deadline).fold(deadline, Ord::max);
            for span in self.spans.iter_mut() {
                if let State::InFlight(delivery) = &mut span.state {
                    delivery.deadline = deadline;
                }
            }
        }
    }

    /// Applies `outcome` to those of `offsets` that are in flight with `id`.
    pub(crate) fn settle(
        &mut self,
        id: DeliveryId,
        offsets: Range<u64>,
        outcome: Outcome,
        moment: Moment,
    ) -> Result<Settled, SettleErrorKind> {
        let mut live = self.spans.in_flight().filter(|(_, delivery)| delivery.id == id).peekable();
        let member = live.peek().ok_or(SettleErrorKind::Fenced)?.1.member;
        let overlap = |span: Range<u64>| {
            span.end.min(offsets.end).saturating_sub(span.start.max(offsets.start))
        };
        let count: u64 = live.map(|(span, _)| overlap(span)).sum();
        if count == 0 {
            return Err(SettleErrorKind::NotInFlight);
        }
        let exhausted = self.apply(id, offsets, count, outcome, moment);
        Ok(Settled {
            has_remaining: self.spans.in_flight().any(|(_, delivery)| delivery.id == id),
            interrupted: !self.may_deliver_to(member),
            exhausted,
        })
    }

    /// Changes the state of the `count` records among `offsets` that are in flight with `id`.
    fn apply(
        &mut self,
        id: DeliveryId,
        offsets: Range<u64>,
        count: u64,
        outcome: Outcome,
        Moment { now, jitter }: Moment,
    ) -> Vec<Exhausted> {
        let retry = self.config.retry;
        let mut exhausted = Vec::new();
        let mut first = u64::MAX;
        for span in self.spans.isolate(offsets) {
            let delivery = match span.state {
                State::InFlight(delivery) if delivery.id == id => delivery,
                _ => continue,
            };
            first = first.min(span.offsets.start);
            if matches!(outcome, Outcome::Nack(_) | Outcome::Reject) {
                span.attempts = span.attempts.saturating_add(1);
            }
            let attempts = span.attempts;
            span.state = match outcome {
                Outcome::Ack => {
                    self.counters.acked += span.len();
                    State::Done
                }
                Outcome::Release => State::Pending,
                Outcome::Extend(by) => {
                    let deadline = delivery.deadline.max(now.saturating_add(by));
                    State::InFlight(InFlight { deadline, ..delivery })
                }
                // When several records fail together the culprit is unknown, so none is exhausted.
                Outcome::Nack(delay) if count > 1 || retry.should_retry(attempts) => {
                    self.counters.retried += span.len();
                    let delay = delay.unwrap_or_else(|| retry.jittered_delay(attempts, jitter));
                    State::Retry(now.saturating_add(delay))
                }
                Outcome::Nack(_) | Outcome::Reject => {
                    let offsets = span.offsets.clone();
                    exhausted.extend(offsets.map(|offset| Exhausted { id, offset, attempts }));
                    State::Exhausted(Some(id))
                }
            };
        }
        match outcome {
            Outcome::Nack(_) | Outcome::Release => {
                if self.is_ordered() {
                    self.release_where(|offset, _| offset > first);
                }
                self.wake();
            }
            Outcome::Extend(_) => self.extend_common_deadline(now),
            Outcome::Ack | Outcome::Reject => {}
        }
        self.commit();
        exhausted
    }

    /// Returns records in flight to Pending. `select` receives the first offset of each span.
    fn release_where(&mut self, select: impl Fn(u64, MemberId) -> bool) {
        for span in self.spans.iter_mut() {
            if matches!(span.state, State::InFlight(d) if select(span.offsets.start, d.member)) {
                span.state = State::Pending;
            }
        }
    }

    /// Acknowledges every record up to `offset` that `member` has in flight. Returns `false`, and
    /// changes nothing, unless `offset` is one of them.
    pub(crate) fn ack_through(&mut self, member: MemberId, offset: u64, moment: Moment) -> bool {
        let own = || self.spans.in_flight().filter(|(_, delivery)| delivery.member == member);
        if !own().any(|(span, _)| span.contains(&offset)) {
            return false;
        }
        let ids: Vec<_> =
            own().filter(|(span, _)| span.start <= offset).map(|(_, d)| d.id).collect();
        for id in ids {
            // An id appears once for each of its spans, and only the first settle finds them.
            let _ = self.settle(id, 0..offset + 1, Outcome::Ack, moment);
        }
        true
    }

    /// Finishes an exhausted record. Returns `true` if the caller must store its dead letter, and
    /// `false` if a seek or the group's deletion has discarded the record in the meantime.
    pub(crate) fn dead_letter(&mut self, Exhausted { id, offset, .. }: Exhausted) -> bool {
        if self.spans.state_of(offset) != Some(State::Exhausted(Some(id))) {
            return false;
        }
        self.spans.isolate(offset..offset + 1).for_each(|span| span.state = State::Done);
        self.counters.dead_lettered += 1;
        self.commit();
        true
    }

    /// Nacks the deliveries whose deadline has passed. The next `acquire` claims any record that
    /// this exhausts.
    pub(crate) fn expire(&mut self, moment: Moment) {
        loop {
            let overdue = self.spans.in_flight().find(|(_, d)| d.is_overdue(moment.now));
            let Some((_, InFlight { id, member, .. })) = overdue else { return };
            let settled = self.settle(id, 0..u64::MAX, Outcome::Nack(None), moment);
            for Exhausted { offset, .. } in settled.map_or(Vec::new(), |settled| settled.exhausted)
            {
                for span in self.spans.isolate(offset..offset + 1) {
                    span.state = State::Exhausted(None);
                }
            }
            if self.is_ordered() {
                self.notifications.stalled = Some(member);
            }
        }
    }

    /// Returns the earliest deadline of a delivery, or `Timestamp::MAX`.
    pub(crate) fn next_deadline(&self) -> Timestamp {
        let deadlines = self.spans.in_flight().map(|(_, delivery)| delivery.deadline);
        self.config.lease.and_then(|_| deadlines.min()).unwrap_or(Timestamp::MAX)
    }

    /// Gives the partition to `member`. The previous member can still settle what it has.
    pub(crate) fn assign(&mut self, member: Option<MemberId>) {
        self.assigned = member;
    }

    /// Releases the records of a member that has left.
    pub(crate) fn leave(&mut self, member: MemberId) {
        if self.spans.in_flight().any(|(_, delivery)| delivery.member == member) {
            self.release_where(|_, holder| holder == member);
            self.spans.normalize();
            self.wake();
        }
    }

    pub(crate) fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
        self.wake();
    }

    /// Skips the records that the log has lost. Records in flight stay, because their member is
    /// still borrowing them or has finished reading them.
    pub(crate) fn trim(&mut self, start: LogStart) {
        if self.deleted || start.offset <= self.committed() {
            return;
        }
        let expired = self.spans.discard_waiting(start.expired_end);
        let skipped = self.spans.discard_waiting(start.offset);
        self.counters.expired += expired;
        self.counters.skipped += skipped;
        if expired + skipped > 0 {
            self.commit();
        }
    }

    /// Restarts delivery at `offset`, which fences every delivery. The unsettled records that this
    /// passes over count as acknowledged if `acknowledge` is set, and as skipped otherwise.
    pub(crate) fn seek(&mut self, offset: u64, acknowledge: bool) {
        if self.deleted {
            return;
        }
        let committed = self.committed();
        let passed = offset.saturating_sub(committed) - self.spans.done_in(0..offset);
        let counter =
            if acknowledge { &mut self.counters.acked } else { &mut self.counters.skipped };
        *counter += passed;
        self.counters.replayed +=
            committed.saturating_sub(offset) + self.spans.done_in(offset..u64::MAX);
        self.spans.reset(offset);
        self.wake();
    }

    /// Records that the log ends at `end` permanently.
    pub(crate) fn seal(&mut self, end: u64) {
        self.final_end.get_or_insert(end);
        self.wake();
    }

    /// Ends all delivery and fences every delivery, because the group is deleted.
    pub(crate) fn delete(&mut self, end: u64) {
        self.seal(end.max(self.spans.next()));
        self.deleted = true;
        for span in self.spans.iter_mut().filter(|span| span.state != State::Done) {
            span.state = State::Pending;
        }
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.deleted
    }

    /// Reserves a delivery id for the cursor's fast path, if `member` could be served by it: the
    /// window is empty, and it needs nothing but `committed` to decide what comes next.
    pub(crate) fn reserve_fast_path(&mut self, member: MemberId) -> Option<DeliveryId> {
        let is_simple = self.is_ordered() && self.config.max_backlog.is_none();
        let is_healthy = self.committed() == self.spans.next() && self.final_end.is_none();
        (is_simple && is_healthy && self.may_deliver_to(member)).then(|| self.new_id())
    }

    /// Applies what the fast path has done: it acknowledged everything below `in_flight.start`, and
    /// delivered `in_flight`, which may be empty, at time `since`.
    pub(crate) fn resume_from_fast_path(
        &mut self,
        id: DeliveryId,
        member: MemberId,
        in_flight: Range<u64>,
        since: Timestamp,
    ) {
        self.counters.acked += in_flight.start - self.committed();
        self.spans.reset(in_flight.start);
        let delivery = InFlight { id, member, since, deadline: self.deadline(since) };
        self.spans.extend_to(in_flight.end, State::InFlight(delivery));
    }

    /// Returns the lowest and the highest offset in flight.
    pub(crate) fn in_flight_bounds(&self) -> Option<RangeInclusive<u64>> {
        let (first, last) = self.spans.in_flight().next().zip(self.spans.in_flight().last())?;
        Some(first.0.start..=last.0.end - 1)
    }

    pub(crate) fn delivery_state(&self, offset: u64) -> DeliveryState {
        match self.spans.state_of(offset) {
            None if offset < self.committed() => DeliveryState::Acked,
            None | Some(State::Pending) => DeliveryState::Pending,
            Some(State::InFlight(_)) => DeliveryState::InFlight,
            Some(State::Retry(_)) => DeliveryState::RetryScheduled,
            Some(State::Exhausted(_)) => DeliveryState::DeadLettered,
            Some(State::Done) => DeliveryState::Acked,
        }
    }

    /// Returns the stats, given an end of the log that was read before the window was locked.
    pub(crate) fn stats(&self, end: u64, now: Timestamp) -> GroupPartitionStats {
        let (committed, next) = (self.committed(), self.spans.next());
        let end = self.final_end.unwrap_or(end).max(next);
        let waiting = self.spans.iter().find(|span| span.state.is_waiting());
        let oldest = self.spans.in_flight().map(|(_, delivery)| delivery.since).min();
        GroupPartitionStats {
            start: self.start,
            committed,
            next: waiting.map_or(next, |span| span.offsets.start),
            end,
            lag: end - committed,
            unacked: end - next + self.spans.unsettled(),
            in_flight: self.spans.in_flight().map(|(span, _)| span.end - span.start).sum(),
            oldest_unacked_age: self
                .config
                .lease
                .and(oldest)
                .map(|t| now.saturating_duration_since(t)),
            counters: self.counters,
        }
    }
}
