//! The delivery state machine of one group in one partition: spans, leases and fencing.
//!
//! The window has no atomics, clock, payloads or user code. Time and randomness are arguments, and
//! anything that must happen outside the window is returned to the caller. It does not know which
//! new records the group accepts, or why a record is skipped; the [`intake`](super::intake) does.
//!
//! ```text
//!                    deliver                  ack
//!   new, Pending -------------> InFlight ---------------------------------> Done
//!            ^      release      |  ^  |                                     ^
//!            +-------------------+  |  | reject, or nack on                  | dead_letter
//!                       nack     |  |  | the last attempt                    |
//!                                v  |  +---------------------> Exhausted ----+
//!                               Retry
//! ```
//!
//! An expired lease is a nack. In key order, a record whose key is busy enters the window as
//! Blocked, and becomes Pending when the key's earlier records are Done. [`Window::skip`] takes
//! records from any waiting state (Pending, Blocked or Retry) to Done.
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

mod eligible;
mod inspect;
mod keys;
mod leases;
mod outcome;
mod spans;
#[cfg(test)]
mod tests;

use std::mem;
use std::ops::Range;
use std::sync::Arc;

use super::config::WindowConfig;
use crate::time::Timestamp;
use crate::types::MemberId;
use crate::types::policy::Order;
use crate::types::stats::Counters;
pub(super) use eligible::Eligible;
use keys::Keys;
use leases::Leases;
pub(crate) use leases::{Resume, Suspension};
pub(crate) use outcome::{
    Exhausted, ExpiredLease, FailedAttempts, Moment, Outcome, SettleErrorKind, Settled,
};
use outcome::{Notifications, Skipped};
pub(crate) use spans::DeliveryId;
use spans::{InFlight, Spans, State};

/// The range that selects every record of a delivery.
const ALL_OFFSETS: Range<u64> = 0..u64::MAX;

/// Debug builds check the invariants only in a window with at most this many spans, because each
/// check visits all of them.
const MAX_CHECKED_SPANS: usize = 16;

#[derive(Clone, Debug)]
pub(crate) struct Window {
    config: Arc<WindowConfig>,
    spans: Spans,
    /// Present in key order.
    keys: Option<Box<Keys>>,
    leases: Leases,
    /// The members whose leases have expired, and that have not been marked as stalled yet.
    pending_stalls: Vec<MemberId>,
    /// In shared and key order, the end of the last delivery if that was a retry, and otherwise
    /// zero. Retries below it let one other delivery go first, so that records which keep failing
    /// cannot starve the later ones.
    next_retry: u64,
    last_id: DeliveryId,
    /// The member that may acquire in partition order, once no other has records in flight. In the
    /// other orders it is any member that reads the partition.
    assigned: Option<MemberId>,
    paused: bool,
    /// The end of the records that the group will ever receive, once that is known.
    final_end: Option<u64>,
    read_only: bool,
    /// Whether an acquire has been refused for a reason that an ack could remove.
    awaiting_ack: bool,
    /// The window counts the outcomes of deliveries. A caller that skips records, or seeks, counts
    /// those.
    pub(super) counters: Counters,
    notifications: Notifications,
}

/// The offsets, and the bookkeeping that all operations share.
impl Window {
    pub(super) fn new(config: Arc<WindowConfig>, start: u64) -> Self {
        Self {
            spans: Spans::new(start),
            keys: (config.order == Order::Key).then(Box::default),
            leases: Leases::new(config.lease),
            pending_stalls: Vec::new(),
            next_retry: 0,
            last_id: DeliveryId::default(),
            assigned: None,
            paused: false,
            final_end: None,
            read_only: false,
            awaiting_ack: false,
            counters: Counters::default(),
            notifications: Notifications::default(),
            config,
        }
    }

    pub(super) fn config(&self) -> &WindowConfig {
        &self.config
    }

    /// Returns the offset of the oldest record that is not settled.
    pub(crate) fn committed(&self) -> u64 {
        self.spans.committed()
    }

    /// Returns the first offset that has not entered the window.
    pub(super) fn next(&self) -> u64 {
        self.spans.next()
    }

    /// Returns the number of records in the window that are not Done.
    pub(super) fn unsettled(&self) -> u64 {
        self.spans.unsettled()
    }

    /// Returns `true` if a record is Done or committed.
    pub(super) fn is_done(&self, offset: u64) -> bool {
        offset < self.committed() || self.spans.state_of(offset) == Some(State::Done)
    }

    /// Returns `true` if a record waits for an earlier record of its key, or for a retry.
    pub(super) fn waits_for_key_or_retry(&self, offset: u64) -> bool {
        let state = self.spans.state_of(offset);

        matches!(state, Some(State::Blocked | State::Retry(_)))
    }

    /// Returns the notifications that operations have produced since the last call.
    pub(super) fn take_notifications(&mut self) -> Notifications {
        mem::take(&mut self.notifications)
    }

    /// Makes the next settle or skip wake the members.
    pub(super) fn wake_on_ack(&mut self) {
        self.awaiting_ack = true;
    }

    fn wake(&mut self) {
        self.notifications.wake = true;
        self.awaiting_ack = false;
    }

    /// Commits the spans that are Done after a change among `offsets`, and wakes a member that may
    /// have been waiting for that.
    fn commit(&mut self, offsets: Range<u64>) {
        // This comes first, because normalizing removes the spans that it looks up.
        if let Some(keys) = &mut self.keys {
            keys.remove_done(offsets, &mut self.spans);
        }
        self.spans.normalize();

        // In a sealed partition, a member also waits for the last record to be settled.
        if self.awaiting_ack || self.is_sealed() {
            self.wake();
        }

        self.debug_assert_invariants();
    }

    pub(super) fn is_cheap_to_check(&self) -> bool {
        self.spans.len() <= MAX_CHECKED_SPANS
    }

    fn debug_assert_invariants(&self) {
        if !(cfg!(debug_assertions) && self.is_cheap_to_check()) {
            return;
        }

        let mut next = self.committed();
        let mut unsettled = 0;
        let mut holder = None;

        for span in self.spans.iter() {
            assert!(span.offsets.start == next && span.len() > 0, "invariant 1");
            next = span.offsets.end;

            if matches!(span.state, State::Done) {
                assert!(span.offsets.start > self.committed(), "invariant 1");
            } else {
                unsettled += span.len();
            }

            if let State::InFlight(delivery) = &span.state {
                assert!(delivery.id <= self.last_id, "invariant 2");

                let is_only_holder = holder.is_none_or(|member| member == delivery.member);
                assert!(
                    is_only_holder || !self.config.is_partition_order(),
                    "invariant 3"
                );
                holder = Some(delivery.member);
            }
        }

        assert!(unsettled <= self.config.max_in_flight, "invariant 5");
    }
}

/// The steps of an [acquire](super::acquire).
impl Window {
    /// Returns `true` if `member` may acquire now.
    pub(super) fn request_turn(&mut self, member: MemberId) -> bool {
        if !self.may_deliver_to(member) {
            return false;
        }

        // During a handover, the previous member must first settle what it has.
        if self.config.is_partition_order() && self.holders().any(|holder| holder != member) {
            self.wake_on_ack();
            return false;
        }

        true
    }

    fn may_deliver_to(&self, member: MemberId) -> bool {
        !self.paused && (!self.config.is_partition_order() || self.assigned == Some(member))
    }

    /// Gives the caller a record that an expired lease has exhausted, to build its dead letter.
    pub(super) fn claim_exhausted(&mut self) -> Option<Exhausted> {
        let unclaimed = State::Exhausted(None);
        let span = self.spans.iter().find(|span| span.state == unclaimed)?;
        let offset = span.offsets.start;
        let attempts = span.attempts;

        let id = self.new_id();
        self.spans.set_state(offset, State::Exhausted(Some(id)));

        Some(Exhausted {
            id,
            offset,
            attempts,
        })
    }

    /// Returns the offset below which retries should let one other delivery go first, or zero.
    pub(super) fn next_retry(&self) -> u64 {
        self.next_retry
    }

    /// Returns the records that may be delivered next, passing over the retries below
    /// `first_retry`.
    pub(super) fn eligible(&self, first_retry: u64, now: Timestamp) -> Eligible {
        Eligible::find(&self.spans, &self.config, first_retry, now)
    }

    pub(super) fn is_key_order(&self) -> bool {
        self.keys.is_some()
    }

    pub(super) fn has_blocked_records(&self) -> bool {
        let keys = self.keys.as_deref();

        keys.is_some_and(Keys::has_blocked_records)
    }

    /// If `key` is busy, adds the next new record as Blocked and returns `true`.
    pub(super) fn admit_if_busy(&mut self, key: u64) -> bool {
        let Some(keys) = &mut self.keys else {
            return false;
        };
        if !keys.push_if_busy(self.spans.next(), key) {
            return false;
        }

        self.spans.push_blocked();
        true
    }

    /// In key order, takes the keys of the new records below `end`, up to the first one that is
    /// busy or unknown. Returns the end of the records that the caller must now deliver.
    pub(super) fn reserve_free_keys(
        &mut self,
        end: u64,
        key_hash: impl Fn(u64) -> Option<u64>,
    ) -> u64 {
        let Some(keys) = &mut self.keys else {
            return end;
        };

        for offset in self.spans.next()..end {
            let Some(key) = key_hash(offset) else {
                return offset;
            };
            if !keys.push_if_free(offset, key) {
                return offset;
            }
        }

        end
    }

    /// Puts eligible and new records in flight, and appends their earlier attempts to `failed`.
    pub(super) fn deliver(
        &mut self,
        offsets: Range<u64>,
        member: MemberId,
        now: Timestamp,
        failed: &mut FailedAttempts,
    ) -> DeliveryId {
        let next = self.next();
        debug_assert!(offsets.start <= next, "invariant 1");

        let id = self.new_id();
        let delivery = self.new_delivery(id, member, now);

        // Only a record that is already in the window can have failed before.
        if offsets.start < next {
            for span in self.spans.isolate(offsets.start..offsets.end.min(next)) {
                debug_assert!(matches!(span.state, State::Pending | State::Retry(_)));
                span.state = State::InFlight(delivery);

                if span.attempts > 0 {
                    failed.push((span.offsets.clone(), span.attempts));
                }
            }
        }
        self.spans.extend_to(offsets.end, State::InFlight(delivery));

        self.extend_common_deadline(delivery.deadline);
        self.spans.normalize();

        let lets_others_pass = !failed.is_empty() && !self.config.is_partition_order();
        self.next_retry = if lets_others_pass { offsets.end } else { 0 };

        self.debug_assert_invariants();
        id
    }

    fn new_id(&mut self) -> DeliveryId {
        self.last_id = self.last_id.successor();
        self.last_id
    }

    fn new_delivery(&self, id: DeliveryId, member: MemberId, since: Timestamp) -> InFlight {
        InFlight {
            id,
            member,
            since,
            deadline: self.deadline(since),
            is_collected: false,
        }
    }

    /// Reserves a delivery id for the cursor's fast path, if the window is empty and `member` may
    /// acquire.
    pub(super) fn reserve_fast_path(&mut self, member: MemberId) -> Option<DeliveryId> {
        let is_empty = self.committed() == self.next();
        if !is_empty || self.is_sealed() || !self.may_deliver_to(member) {
            return None;
        }

        Some(self.new_id())
    }

    /// Applies what the fast path has done: it acknowledged everything below `in_flight.start`, and
    /// delivered `in_flight`, which may be empty, at time `since`.
    pub(super) fn resume_from_fast_path(
        &mut self,
        id: DeliveryId,
        member: MemberId,
        in_flight: Range<u64>,
        since: Timestamp,
    ) {
        debug_assert_eq!(self.committed(), self.next(), "the window is empty");

        self.counters.acked += in_flight.start - self.committed();
        self.spans.reset(in_flight.start);

        let delivery = self.new_delivery(id, member, since);
        self.spans
            .extend_to(in_flight.end, State::InFlight(delivery));
    }
}

/// Settling.
impl Window {
    /// Applies `outcome` to those of `offsets` that are in flight with `id`.
    pub(crate) fn settle(
        &mut self,
        id: DeliveryId,
        offsets: Range<u64>,
        outcome: Outcome,
        moment: Moment,
    ) -> Result<Settled, SettleErrorKind> {
        let mut holder = None;
        let mut count = 0;
        for (span, delivery) in self.spans.of_delivery(id) {
            let start = span.start.max(offsets.start);
            let end = span.end.min(offsets.end);

            holder = Some(delivery.member);
            count += end.saturating_sub(start);
        }

        // Invariant 2: a refused settle changes nothing.
        let member = holder.ok_or(SettleErrorKind::Fenced)?;
        if count == 0 {
            return Err(SettleErrorKind::NotInFlight);
        }

        let exhausted = self.apply(id, offsets, count, outcome, moment);

        Ok(Settled {
            has_remaining: self.holder_of(id).is_some(),
            interrupted: !self.may_deliver_to(member),
            exhausted,
        })
    }

    /// Acknowledges one record as [`settle`](Self::settle) would, if the member can continue with
    /// the next record of the delivery and no waiter needs a notification. Otherwise this changes
    /// nothing and returns `false`.
    // Inlined for the same reason as `Cursor::try_ack`.
    #[inline(always)]
    pub(super) fn try_ack(&mut self, id: DeliveryId, offset: u64) -> bool {
        if self.awaiting_ack | self.paused | self.final_end.is_some() {
            return false;
        }

        let can_continue = |delivery: &InFlight| {
            delivery.id == id
                && (!self.config.is_partition_order() || self.assigned == Some(delivery.member))
        };
        if !self.spans.finish_first(offset, can_continue) {
            return false;
        }

        self.counters.acked += 1;
        if let Some(keys) = &mut self.keys {
            keys.remove(offset, &mut self.spans);
        }

        true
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
        let mut lowest = offsets.end;

        for span in self.spans.isolate(offsets.clone()) {
            let delivery = match span.state {
                State::InFlight(delivery) if delivery.id == id => delivery,
                _ => continue,
            };
            lowest = lowest.min(span.offsets.start);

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
                Outcome::Defer(delay) => {
                    span.was_deferred = true;
                    State::Retry(now.saturating_add(delay))
                }
                Outcome::Extend(by) => State::InFlight(InFlight {
                    deadline: delivery.deadline.max(now.saturating_add(by)),
                    ..delivery
                }),
                // When several records fail together the cause is unknown, so none is exhausted.
                Outcome::Nack(delay) if count > 1 || retry.should_retry(attempts) => {
                    self.counters.retried += span.len();

                    let delay = delay.unwrap_or_else(|| retry.jittered_delay(attempts, jitter));
                    State::Retry(now.saturating_add(delay))
                }
                Outcome::Nack(_) | Outcome::Reject => {
                    exhausted.extend(span.offsets.clone().map(|offset| Exhausted {
                        id,
                        offset,
                        attempts,
                    }));
                    State::Exhausted(Some(id))
                }
            };
        }

        match outcome {
            Outcome::Nack(_) | Outcome::Defer(_) | Outcome::Release => {
                // In partition order, the later records must not overtake those that were returned.
                if self.config.is_partition_order() {
                    self.release_where(|offset, _| offset > lowest);
                }
                self.wake();
            }
            Outcome::Extend(_) => self.extend_common_deadline(now),
            Outcome::Ack | Outcome::Reject => {}
        }

        self.commit(offsets);
        exhausted
    }

    /// Returns spans in flight to Pending. `matches` receives the first offset and the member of
    /// each.
    fn release_where(&mut self, matches: impl Fn(u64, MemberId) -> bool) {
        for span in self.spans.iter_mut() {
            let State::InFlight(delivery) = &span.state else {
                continue;
            };

            if matches(span.offsets.start, delivery.member) {
                span.state = State::Pending;
            }
        }
    }

    /// Acknowledges every record up to `offset` that `member` has in flight. Returns `false`, and
    /// changes nothing, unless `offset` is one of them.
    pub(crate) fn ack_through(&mut self, member: MemberId, offset: u64, moment: Moment) -> bool {
        match self.spans.state_of(offset) {
            Some(State::InFlight(delivery)) if delivery.member == member => {}
            _ => return false,
        }

        let mut ids = Vec::new();
        for (offsets, delivery) in self.spans.of_member(member) {
            if offsets.start <= offset {
                ids.push(delivery.id);
            }
        }

        for id in ids {
            // An id appears once for each of its spans, and only the first settle finds them.
            let _ = self.settle(id, 0..offset + 1, Outcome::Ack, moment);
        }

        true
    }

    /// Releases a whole delivery. Returns `false` if it is fenced.
    pub(super) fn release(&mut self, id: DeliveryId, moment: Moment) -> bool {
        let result = self.settle(id, ALL_OFFSETS, Outcome::Release, moment);

        result.is_ok()
    }

    /// Returns one record of a delivery to Pending. Unlike a release, this leaves the later records
    /// in flight in every order. Returns `false` if the delivery is fenced.
    pub(super) fn take_back(&mut self, id: DeliveryId, offset: u64) -> bool {
        match self.spans.state_of(offset) {
            Some(State::InFlight(delivery)) if delivery.id == id => {}
            _ => return false,
        }

        self.spans.set_state(offset, State::Pending);
        self.commit(offset..offset + 1);
        self.wake();
        true
    }

    /// Returns `true` unless the caller's claim on an exhausted record has been fenced.
    pub(super) fn is_claimed(&self, record: Exhausted) -> bool {
        self.spans.state_of(record.offset) == Some(State::Exhausted(Some(record.id)))
    }

    /// Marks an exhausted record as Done.
    pub(super) fn dead_letter(&mut self, record: Exhausted) {
        debug_assert!(self.is_claimed(record), "invariant 2");

        self.spans.set_state(record.offset, State::Done);
        self.counters.dead_lettered += 1;
        self.commit(record.offset..record.offset + 1);
    }

    /// Marks the waiting and the new records among `offsets` as Done, and returns them for the
    /// caller to count. `offsets` must not be empty, or start after the end of the window.
    pub(super) fn skip(&mut self, offsets: Range<u64>) -> Skipped {
        debug_assert!(!offsets.is_empty());
        debug_assert!(offsets.start <= self.next(), "invariant 1");

        // New records are Pending only within this call, so they need no room in the window.
        self.spans.extend_to(offsets.end, State::Pending);

        let mut skipped = Skipped::default();
        for span in self.spans.isolate(offsets.clone()) {
            if span.state.is_waiting() {
                span.state = State::Done;
                skipped.count += span.len();
                skipped.end = span.offsets.end;
            }
        }

        // A commit can wake members, which must not happen if nothing has changed.
        if skipped.count == 0 {
            self.spans.normalize();
        } else {
            self.commit(offsets);
        }

        skipped
    }
}

/// Leases.
impl Window {
    /// Returns the deadline of a delivery made at `now`, or `Timestamp::MAX`.
    pub(super) fn deadline(&self, now: Timestamp) -> Timestamp {
        self.leases.deadline(now)
    }

    /// Returns the earliest deadline of a delivery, or `Timestamp::MAX`.
    #[inline]
    pub(super) fn next_deadline(&self) -> Timestamp {
        self.leases.next_deadline(&self.spans)
    }

    /// Nacks the deliveries whose deadline has passed.
    pub(super) fn expire(&mut self, moment: Moment) {
        if !self.leases.is_enabled() {
            return;
        }

        while let Some((offset, delivery)) = self.leases.first_expired(&self.spans, moment.now) {
            let InFlight { id, member, .. } = delivery;

            self.notifications.expired.push_with(|| {
                let spans = self.spans.of_delivery(id);
                ExpiredLease {
                    member,
                    offset,
                    count: spans.map(|(span, _)| span.end - span.start).sum(),
                }
            });

            // The caller may be the timer, which must not run user code, so the dead letters are
            // left to the next acquire.
            if let Ok(settled) = self.settle(id, ALL_OFFSETS, Outcome::Nack(None), moment) {
                for record in settled.exhausted {
                    self.spans.set_state(record.offset, State::Exhausted(None));
                }
                self.spans.normalize();
            }

            // In the other orders, the other members can already acquire the records.
            if self.config.is_partition_order() {
                self.notifications.stalled = Some(member);
                self.pending_stalls.push(member);
            }
        }
    }

    /// Notes that the notification of a stalled member has been handled.
    pub(super) fn finish_stall(&mut self, member: MemberId) {
        self.pending_stalls.retain(|&pending| pending != member);
    }

    /// Returns `true` if a lease of `member` is running, or has expired and the thread that was
    /// notified has yet to mark the member as stalled.
    pub(crate) fn may_stall(&self, member: MemberId) -> bool {
        self.pending_stalls.contains(&member) || self.has_running_lease(member)
    }

    /// Keeps the leases of `ids`, which must be sorted, from expiring until the result is passed to
    /// [`resume_leases`](Self::resume_leases).
    pub(crate) fn suspend_leases(
        &mut self,
        ids: &[DeliveryId],
        how: Resume,
        moment: Moment,
    ) -> Vec<Suspension> {
        // It is too late for a lease whose deadline has passed, even if the timer has not run yet.
        self.expire(moment);

        self.leases.suspend(&self.spans, ids, how, moment.now)
    }

    /// Ends the suspensions of one call of [`suspend_leases`](Self::suspend_leases).
    pub(crate) fn resume_leases(&mut self, suspensions: &[Suspension], now: Timestamp) {
        self.leases.resume(&mut self.spans, suspensions, now);
        self.extend_common_deadline(now);
    }

    /// In partition order, gives all records in flight their latest deadline, or `at_least` if that
    /// is later. One expiry releases the later records anyway, so they share one lease.
    fn extend_common_deadline(&mut self, at_least: Timestamp) {
        if !(self.config.is_partition_order() && self.leases.is_enabled()) {
            return;
        }

        let mut deadline = at_least;
        for (_, delivery) in self.spans.in_flight() {
            deadline = deadline.max(delivery.deadline);
        }

        for delivery in self.spans.in_flight_mut() {
            delivery.deadline = deadline;
        }
    }
}

/// Members, pausing, seeking and closing.
impl Window {
    /// Gives the partition to `member`. The previous member can still settle what it has.
    pub(crate) fn assign(&mut self, member: Option<MemberId>) {
        self.assigned = member;
    }

    /// Releases the records of a member that has left.
    pub(crate) fn leave(&mut self, member: MemberId) {
        if self.spans.of_member(member).next().is_none() {
            return;
        }

        self.release_where(|_, holder| holder == member);
        self.spans.normalize();
        self.wake();
    }

    /// Marks the records that `member` has in flight as collected: it may not settle them until it
    /// receives more, or learns that there are no more.
    pub(super) fn mark_collected(&mut self, member: MemberId) {
        for delivery in self.spans.in_flight_mut() {
            if delivery.member == member {
                delivery.is_collected = true;
            }
        }
    }

    pub(crate) fn set_paused(&mut self, paused: bool) {
        self.paused = paused;
        self.wake();
    }

    /// Empties the window and restarts it at `offset`, which fences every delivery.
    pub(super) fn reset(&mut self, offset: u64) {
        self.spans.reset(offset);
        self.next_retry = 0;
        if let Some(keys) = &mut self.keys {
            **keys = Keys::default();
        }

        self.wake();
    }

    /// Lets no new record from `end` on enter the window. Only the first call sets that end.
    pub(super) fn seal(&mut self, end: u64) {
        self.final_end.get_or_insert(end);
        self.wake();
    }

    /// Returns the end of the records that the group will ever receive, if the window is sealed.
    pub(super) fn final_end(&self) -> Option<u64> {
        self.final_end
    }

    /// Returns the [final end](Self::final_end), or `u64::MAX` if there is none yet.
    pub(super) fn limit(&self) -> u64 {
        self.final_end.unwrap_or(u64::MAX)
    }

    /// Returns `true` if the group will receive no records that are published from now on.
    pub(super) fn is_sealed(&self) -> bool {
        self.final_end.is_some()
    }

    /// Returns `true` if the window is sealed, and every record is settled.
    pub(super) fn is_finished(&self) -> bool {
        self.final_end.is_some_and(|end| self.committed() >= end)
    }

    /// Seals the window at `end`, and ends all delivery.
    pub(super) fn delete(&mut self, end: u64) {
        self.seal(end);
        self.make_read_only();
    }

    /// Fences all deliveries and refuses every change. Members wait until the window is sealed.
    pub(crate) fn make_read_only(&mut self) {
        self.read_only = true;

        // This fences every delivery, and keeps its records in the stats as unsettled.
        for span in self.spans.iter_mut() {
            if span.state != State::Done {
                span.state = State::Pending;
            }
        }
    }

    pub(crate) fn is_read_only(&self) -> bool {
        self.read_only
    }

    pub(crate) fn is_deleted(&self) -> bool {
        self.read_only && self.is_sealed()
    }
}
