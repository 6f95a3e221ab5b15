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
//! An expired lease is a nack. In key order, a record whose key is busy enters the window as
//! Blocked, and becomes Pending when the key's earlier records are Done. Records that the log has
//! lost, that the overflow policy drops, that a newer record replaces or that an upstream group
//! withholds go from any waiting state to Done.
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
//! 7. A record whose filter or key function has failed is in no [`Acquired::Records`] until a later
//!    check has succeeded; see [`unchecked`].

mod keys;
mod queue;
mod spans;
#[cfg(test)]
mod tests;
mod unchecked;
mod withheld;

use std::collections::BTreeMap;
use std::mem;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::time::Duration;

use crate::time::Timestamp;
use crate::trace;
use crate::types::policy::{Order, Overflow};
use crate::types::retry::RetryPolicy;
use crate::types::stats::{
    Counters, DeliveryState, Diagnosis, GroupPartitionStats, PartitionStatus,
};
use crate::types::{LogStart, MemberId};
use keys::Keys;
use queue::{Gap, Queue};
use spans::{InFlight, Spans, State};
pub(crate) use unchecked::Check;
use unchecked::Unchecked;
pub(crate) use withheld::Withheld;

/// The fewest key hashes to ask for at once, because the caller must lock again for each request.
const MIN_KEYS: u64 = 32;

/// The fencing token of one delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DeliveryId(u64);

#[derive(Clone, Copy, Debug)]
pub(crate) struct WindowConfig {
    pub(crate) order: Order,
    pub(crate) overflow: Option<Overflow>,
    pub(crate) lease: Option<Duration>,
    pub(crate) retry: RetryPolicy,
    pub(crate) max_in_flight: u64,
    /// Whether the group filters or conflates, so that the caller must call
    /// [`Window::apply_verdicts`].
    pub(crate) selects: bool,
    pub(crate) conflates: bool,
    /// How far below the committed offset a record can still be read from the log.
    pub(crate) history: u64,
}

impl WindowConfig {
    pub(crate) fn is_partition_order(&self) -> bool {
        self.order == Order::Partition
    }

    /// Returns `true` if the group drops records instead of making publishers wait.
    pub(crate) fn drops_records(&self) -> bool {
        matches!(self.overflow, Some(Overflow::DropOldest(_) | Overflow::DropNewest(_)))
    }

    /// Returns `true` if publishers clone the group's records before they overwrite them.
    pub(crate) fn keeps_copies(&self) -> bool {
        matches!(self.overflow, Some(Overflow::DropNewest(_)))
            || (self.selects && self.drops_records())
    }

    /// Returns `true` in partition order without an overflow policy, filter or conflation. The
    /// committed offset alone then determines which records are delivered next.
    pub(crate) fn is_plain(&self) -> bool {
        self.is_partition_order() && self.overflow.is_none() && !self.selects
    }
}

/// What a group that filters or conflates does with a new record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Accept,
    /// Accepts the record in place of a waiting one with the same key digest.
    Conflate(u128),
    Filtered,
    /// An upstream group has not processed the record.
    Withheld,
    /// The filter or the key function has panicked or could not be called, for this reason.
    Failed(Arc<str>),
}

/// The records that the log can supply.
pub(crate) trait Available {
    /// Returns the end of the log.
    fn end(&self) -> u64;

    /// Returns how many consecutive records from `offset` can be delivered together, at most `max`,
    /// or `None` if the record at `offset` no longer exists or an upstream group withholds it.
    fn fetch(&mut self, offset: u64, max: u64) -> Option<u64>;

    /// Keeps only the fetched records below `end`. Fetching them again could fail, because a
    /// publisher may have overwritten them in the meantime.
    fn truncate(&mut self, end: u64);

    /// Returns `true` if the caller is trying again after [`Acquired::NeedsKeys`].
    fn has_new_keys(&self) -> bool {
        false
    }

    /// Returns the key hash of a record, if the caller has computed it. Only key order calls this.
    fn key_hash(&self, offset: u64) -> Option<u64>;

    /// Returns `false` if an upstream group withholds a record, or has not committed it.
    fn has_passed_upstream(&self, _offset: u64) -> bool {
        true
    }

    /// Returns the message with which the key function has panicked for a record, if it has.
    fn key_failure(&self, _offset: u64) -> Option<Arc<str>> {
        None
    }
}

/// The result of [`Window::acquire`].
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Acquired {
    Records {
        id: DeliveryId,
        offsets: Range<u64>,
        /// The number of earlier records that were lost and that no delivery has reported.
        gap: u64,
    },
    /// The caller must compute the key hashes of the records that were fetched, and try again.
    NeedsKeys,
    /// The caller has one record in flight that it must not pass to a handler. It must either fail
    /// the record or call [`Window::pass_check`], and try again.
    Unchecked { id: DeliveryId, offset: u64, check: Check },
    /// The caller asked for no records, and at least one could be delivered.
    Ready,
    /// The caller must build the dead letter of a record whose last lease expired.
    Exhausted(Exhausted),
    Empty {
        /// The unpublished offset that would be delivered next, if the member could receive it.
        awaiting: Option<u64>,
        /// When the next retry is due, or `Timestamp::MAX`.
        until: Timestamp,
        /// Whether the loss of a record that waits for a retry or a key could let another through,
        /// or a loss could finish a sealed partition.
        awaits_loss: bool,
    },
    /// This record cannot be fetched. The caller must `trim` the window, supply a copy of the
    /// record, `drop_record` or `withhold` it, and try again.
    Lost(u64),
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
    /// Retries after this delay without using an attempt.
    Defer(Duration),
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
    pub(crate) expired: trace::List<ExpiredLease>,
}

/// A delivery whose lease has expired.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ExpiredLease {
    pub(crate) member: MemberId,
    /// The lowest offset that was still in flight.
    pub(crate) offset: u64,
    /// The number of records that were still in flight.
    pub(crate) count: u64,
}

/// The state from which a group can resume after a restart.
#[cfg(feature = "durable")]
#[derive(Clone)]
pub(crate) struct Checkpoint {
    /// The offset at which the group was created.
    pub(crate) start: u64,
    pub(crate) committed: u64,
    /// The number of lost records just before `committed` that no delivery has reported.
    pub(crate) unreported: u64,
    pub(crate) withheld: Withheld,
}

#[cfg(feature = "durable")]
impl Checkpoint {
    /// Returns the offset to resume at. A group that resumes before a gap finds it again.
    pub(crate) fn offset(&self) -> u64 {
        self.committed.saturating_sub(self.unreported)
    }
}

/// The lowest consecutive records in the window that may be delivered.
struct Eligible {
    /// An empty range if there are none.
    offsets: Range<u64>,
    /// Whether new records may join the delivery. If so, `offsets` ends where the window does.
    is_open: bool,
    /// When the next retry is due, or `Timestamp::MAX`.
    until: Timestamp,
}

/// A lease that one wait for capacity keeps from expiring.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Suspension {
    id: DeliveryId,
    pub(crate) member: MemberId,
    /// The time that the lease has left when the wait ends.
    time_left: Duration,
}

/// What the end of a suspension does to a lease.
#[derive(Clone, Copy)]
pub(crate) enum Resume {
    /// The lease starts again, unless it had more time left than that.
    Renew,
    /// The lease has the time left that it had before.
    Continue,
}

#[derive(Clone, Debug)]
pub(crate) struct Window {
    config: Arc<WindowConfig>,
    /// The offset at which the group was created.
    start: u64,
    spans: Spans,
    /// Present in key order.
    keys: Option<Box<Keys>>,
    /// Present if the group drops the newest records, filters or conflates.
    queue: Option<Box<Queue>>,
    unchecked: Unchecked,
    withheld: Withheld,
    gap: Gap,
    /// In shared and key order, the end of the last delivery if that was a retry, and otherwise
    /// zero. Retries below it let one other delivery go first, so that records which keep failing
    /// cannot starve the later ones.
    next_retry: u64,
    next_id: u64,
    /// The member that may acquire in partition order, once no other has records in flight. In the
    /// other orders it is any member that reads the partition.
    assigned: Option<MemberId>,
    paused: bool,
    /// The end of the records that the group will ever receive, once that is known.
    final_end: Option<u64>,
    deleted: bool,
    /// Whether an `acquire` has been refused for a reason that an ack could remove.
    awaiting_ack: bool,
    /// The deliveries whose leases cannot expire, each with its number of suspensions.
    suspended: BTreeMap<DeliveryId, u32>,
    /// The members whose leases have expired, and that have not been marked as stalled yet.
    pending_stalls: Vec<MemberId>,
    counters: Counters,
    notifications: Notifications,
}

impl Window {
    pub(crate) fn new(config: Arc<WindowConfig>, start: u64) -> Self {
        let has_queue = config.selects || config.keeps_copies();
        Self {
            start,
            spans: Spans::new(start),
            keys: (config.order == Order::Key).then(Box::default),
            queue: has_queue.then(|| Queue::new(start).into()),
            unchecked: Unchecked::default(),
            withheld: Withheld::new(start),
            gap: Gap::default(),
            next_retry: 0,
            next_id: 0,
            assigned: None,
            paused: false,
            final_end: None,
            deleted: false,
            awaiting_ack: false,
            suspended: BTreeMap::new(),
            pending_stalls: Vec::new(),
            counters: Counters::default(),
            notifications: Notifications::default(),
            config,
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

    /// Commits the spans that are Done after a change among `offsets`, and wakes a member that may
    /// have been waiting for that.
    fn commit(&mut self, offsets: Range<u64>) {
        if let Some(keys) = &mut self.keys {
            keys.remove_done(offsets, &mut self.spans);
        }
        self.spans.normalize();
        if self.awaiting_ack || self.final_end.is_some() {
            self.wake();
        }
    }

    fn new_id(&mut self) -> DeliveryId {
        self.next_id += 1;
        DeliveryId(self.next_id)
    }

    fn is_partition_order(&self) -> bool {
        self.config.is_partition_order()
    }

    fn may_deliver_to(&self, member: MemberId) -> bool {
        !self.paused && (!self.is_partition_order() || self.assigned == Some(member))
    }

    /// Delivers the lowest eligible consecutive records, at most `max`, to `member`. It puts their
    /// earlier attempts in `failed`, which must be empty. A `max` of zero only checks whether there
    /// are any.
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
        // Drop-oldest was applied before the caller computed the keys. Applying it again would let
        // a fast publisher drop those records every time, so that none is ever delivered.
        if self.config.drops_records() && (self.queue.is_some() || !available.has_new_keys()) {
            self.drop_overflow(available.end());
        }
        if self.final_end.is_some_and(|end| self.committed() >= end) {
            return Acquired::Closed;
        }
        // If the last records of a sealed log expire, even a member of a paused group is finished.
        let nothing = |final_end: Option<u64>| Acquired::Empty {
            awaiting: None,
            until: Timestamp::MAX,
            awaits_loss: final_end.is_some(),
        };
        if !self.may_deliver_to(member) {
            return nothing(self.final_end);
        }
        if self.is_partition_order()
            && self.spans.in_flight().any(|(_, other)| other.member != member)
        {
            self.awaiting_ack = true;
            return nothing(self.final_end);
        }
        if let Some(exhausted) = self.claim_exhausted() {
            return Acquired::Exhausted(exhausted);
        }
        match self.acquire_from(self.next_retry, member, available, max, moment.now, failed) {
            Acquired::Empty { .. } if self.next_retry > 0 => {
                self.acquire_from(0, member, available, max, moment.now, failed)
            }
            acquired => acquired,
        }
    }

    /// Does the work of [`acquire`](Self::acquire), passing over the retries below `first_retry`.
    fn acquire_from(
        &mut self,
        first_retry: u64,
        member: MemberId,
        available: &mut impl Available,
        max: u64,
        now: Timestamp,
        failed: &mut FailedAttempts,
    ) -> Acquired {
        let Eligible { mut offsets, is_open, until } = self.eligible(first_retry, now);
        let mut free = if is_open { self.free_capacity() } else { 0 };
        if offsets.is_empty() && self.keys.is_some() {
            free -= self.admit_blocked(available, free);
            offsets = self.spans.next()..self.spans.next();
        }
        let wanted = offsets.end - offsets.start + free.min(self.admissible());
        let first = offsets.start;
        let needs_keys =
            offsets.is_empty() && self.keys.is_some() && available.key_hash(first).is_none();
        let wanted = wanted.min(max.max(if needs_keys { MIN_KEYS } else { 1 }));
        match if wanted == 0 { Some(0) } else { available.fetch(first, wanted) } {
            None => Acquired::Lost(first),
            Some(0) => {
                let awaits_record = wanted > 0 || (free > 0 && self.final_end.is_none());
                let has_blocked = self.keys.as_ref().is_some_and(|keys| keys.has_blocked_records());
                self.awaiting_ack |= !awaits_record || has_blocked;

                // Retention can remove a record that is holding others back, which ends the wait.
                let is_held_back = has_blocked || (!awaits_record && until != Timestamp::MAX);

                // It can also remove the last undelivered records of a sealed partition. That ends
                // a consumer that collects records, even one that is at `max_in_flight`.
                let awaits_loss = is_held_back || self.final_end.is_some();
                Acquired::Empty { awaiting: awaits_record.then_some(first), until, awaits_loss }
            }
            Some(_) if needs_keys && available.key_failure(first).is_none() => Acquired::NeedsKeys,
            Some(_) if max == 0 => Acquired::Ready,
            Some(count) => {
                let end = if needs_keys {
                    // The record enters the window without a key, so it holds up no other record.
                    let message =
                        available.key_failure(first).expect("the key function has failed");
                    self.add_unchecked(first, Check::Reject(message));
                    first + 1
                } else {
                    let end = self.unchecked.end_of_delivery(first..first + count);
                    self.admit_free_keys(available, end)
                };
                available.truncate(end);

                // An unchecked record reaches no handler, so a later record must report the gap.
                let check = self.unchecked.next_check(first);
                let reports_gap = first >= self.gap.end && check.is_none();
                let gap = if reports_gap { mem::take(&mut self.gap).count } else { 0 };

                let id = self.new_id();
                let delivery = self.new_delivery(id, member, now);
                self.deliver(first..end, delivery, failed);
                self.next_retry =
                    if failed.is_empty() || self.is_partition_order() { 0 } else { end };

                match check {
                    Some(check) => Acquired::Unchecked { id, offset: first, check },
                    None => Acquired::Records { id, offsets: first..end, gap },
                }
            }
        }
    }

    fn new_delivery(&self, id: DeliveryId, member: MemberId, since: Timestamp) -> InFlight {
        InFlight { id, member, since, deadline: self.deadline(since), is_collected: false }
    }

    /// Keeps a record from being delivered until `check` has succeeded.
    #[cold]
    fn add_unchecked(&mut self, offset: u64, check: Check) {
        let mut unchecked = mem::take(&mut self.unchecked);
        let unsettled = self.spans.unsettled() + self.queued();
        unchecked.prune(unsettled, |offset| self.is_settled(offset));

        unchecked.insert(offset, check);
        self.unchecked = unchecked;
    }

    /// Ends the delivery of an unchecked record whose filter has now returned. The record is
    /// delivered again if it `is_accepted`, and is otherwise counted as filtered.
    pub(crate) fn pass_check(&mut self, id: DeliveryId, offset: u64, is_accepted: bool) {
        let state = self.spans.state_of(offset);
        if !matches!(state, Some(State::InFlight(delivery)) if delivery.id == id) {
            // The delivery is fenced, so the record will be checked again.
            return;
        }

        self.unchecked.remove(offset);
        for span in self.spans.isolate(offset..offset + 1) {
            span.state = if is_accepted { State::Pending } else { State::Done };
        }
        self.counters.filtered += u64::from(!is_accepted);

        self.commit(offset..offset + 1);
        self.wake();
    }

    /// Returns the deadline of a delivery made at `now`.
    pub(crate) fn deadline(&self, now: Timestamp) -> Timestamp {
        self.config.lease.map_or(Timestamp::MAX, |lease| now.saturating_add(lease))
    }

    fn free_capacity(&self) -> u64 {
        self.config.max_in_flight.saturating_sub(self.spans.unsettled())
    }

    /// Returns how many consecutive new records may enter the window, published or not.
    fn admissible(&self) -> u64 {
        let end = self.queue.as_ref().map_or(u64::MAX, |queue| queue.front().end);
        end.min(self.final_end.unwrap_or(u64::MAX)).saturating_sub(self.spans.next())
    }

    /// Adds the new records below `end` to the window, and skips any settled ones that follow them.
    fn admit(&mut self, end: u64, state: State) {
        self.spans.extend_to(end, state);
        if let Some(queue) = &mut self.queue {
            queue.conflation.admitted += queue.remove_below(end);
            self.skip_settled();
        }
    }

    /// In key order, admits up to `max` new records whose keys are busy, and returns their number.
    fn admit_blocked(&mut self, available: &impl Available, max: u64) -> u64 {
        let mut count = 0;
        while count < max && self.admissible() > 0 {
            let next = self.spans.next();
            let (Some(keys), Some(key)) = (&mut self.keys, available.key_hash(next)) else { break };

            // An upstream group may have been moved back since the member computed this key.
            if !keys.is_busy(key) || !available.has_passed_upstream(next) {
                break;
            }

            keys.push(next, key);
            self.admit(next + 1, State::Blocked);
            count += 1;
        }
        if count > 0 {
            self.spans.normalize();
        }
        count
    }

    /// In key order, takes the keys of the new records below `end`, up to the first one that is
    /// busy or unknown. Returns the end of the records that may be delivered.
    fn admit_free_keys(&mut self, available: &impl Available, end: u64) -> u64 {
        let Some(keys) = &mut self.keys else { return end };
        for offset in self.spans.next()..end {
            if !available.key_hash(offset).is_some_and(|key| keys.push_if_free(offset, key)) {
                return offset;
            }
        }
        end
    }

    /// Applies the overflow policy to the new records below `end`, unless they need verdicts.
    pub(crate) fn drop_overflow(&mut self, end: u64) {
        if !(self.deleted || self.config.selects) {
            self.accept(end.min(self.final_end.unwrap_or(u64::MAX)));
            self.skip_settled();
        }
    }

    /// Accepts the new records below `end`, and drops what exceeds the group's capacity.
    fn accept(&mut self, end: u64) {
        let overflow = self.config.overflow;
        if let Some(queue) = &mut self.queue {
            let drops_newest = overflow.filter(|o| matches!(o, Overflow::DropNewest(_)));
            self.counters.dropped +=
                queue.offer(end, drops_newest.map_or(u64::MAX, Overflow::capacity));
        }
        let Some(Overflow::DropOldest(capacity)) = overflow else { return };
        let oldest = match &self.queue {
            None => end.saturating_sub(capacity as u64),
            Some(queue) if queue.len() <= capacity as u64 => return,
            Some(queue) => queue.end_of_oldest(queue.len() - capacity as u64),
        };
        self.counters.dropped += self.discard(self.spans.next()..oldest);
    }

    /// Returns the records below `end` that need verdicts. The start is `u64::MAX` if no record
    /// ever will.
    pub(crate) fn unexamined(&self, end: u64) -> Range<u64> {
        let (first, final_end) = (self.accepted_end(), self.final_end.unwrap_or(u64::MAX));
        if self.deleted || first >= final_end {
            u64::MAX..u64::MAX
        } else {
            first..end.min(final_end)
        }
    }

    /// Applies the verdicts for the records from `first` on, except for records that have one.
    pub(crate) fn apply_verdicts(&mut self, first: u64, verdicts: impl Iterator<Item = Verdict>) {
        for (offset, verdict) in (first..).zip(verdicts) {
            if offset != self.unexamined(u64::MAX).start {
                continue;
            }
            match verdict {
                Verdict::Accept => self.accept(offset + 1),
                Verdict::Conflate(key) => self.conflate(offset, key),
                Verdict::Filtered => {
                    self.queue().pass();
                    self.counters.filtered += 1;
                }
                Verdict::Failed(message) => {
                    self.add_unchecked(offset, Check::Fail(message));
                    self.accept(offset + 1);
                }
                Verdict::Withheld => {
                    self.queue().pass();
                    self.counters.withheld += 1;
                    self.add_withheld(offset..offset + 1);
                }
            }
        }
        self.skip_settled();
        let mut conflation = mem::take(&mut self.queue().conflation);
        let unsettled = self.spans.unsettled() + self.queue().len();
        conflation.prune(unsettled, |offset| self.is_settled(offset));
        self.queue().conflation = conflation;
    }

    fn queue(&mut self) -> &mut Queue {
        self.queue.as_mut().expect("a group that filters or conflates has a queue")
    }

    /// Accepts a record, and settles the previous record of its key if that is waiting.
    fn conflate(&mut self, offset: u64, key: u128) {
        let old = self.queue().conflation.newest(key).and_then(|old| {
            let conflation = &self.queue.as_ref()?.conflation;
            match self.spans.state_of(old.offset) {
                // Such a record does not wait for other keys, because its key has had a turn.
                Some(State::Blocked | State::Retry(_)) => Some(conflation.restart(old)),
                _ => Some(old).filter(|&old| !conflation.is_starving(old)),
            }
        });
        let replaced = old.filter(|old| match old.offset < self.spans.next() {
            true => self.finish_waiting(old.offset..old.offset + 1).count > 0,
            false => self.queue().remove(old.offset),
        });
        self.counters.conflated += u64::from(replaced.is_some());
        self.accept(offset + 1);
        let len = self.queue().len();
        self.queue().conflation.insert(key, offset, replaced, len);
    }

    /// Moves the window past the records that the queue has already settled.
    fn skip_settled(&mut self) {
        if let Some(queue) = &self.queue {
            self.finish_waiting(self.spans.next()..queue.front().start);
        }
    }

    /// Finishes the waiting and the new records among `offsets`, and adds them to the gap. Returns
    /// their number.
    fn discard(&mut self, offsets: Range<u64>) -> u64 {
        let lost = self.finish_waiting(offsets);
        self.gap.add(lost);
        lost.count
    }

    /// Marks the waiting and the new records among `offsets` as Done. `offsets` must not start
    /// after the window's end.
    ///
    /// The result does not count the records that the queue has already settled.
    fn finish_waiting(&mut self, offsets: Range<u64>) -> Gap {
        let offsets = offsets.start..offsets.end.min(self.final_end.unwrap_or(u64::MAX));
        let mut finished = Gap::default();
        if offsets.is_empty() {
            return finished;
        }
        let new = self.spans.extend_to(offsets.end, State::Pending);
        let accepted = self.queue.as_mut().map_or(new, |queue| {
            queue.take_gaps(offsets.end, &mut self.gap);
            queue.remove_below(offsets.end)
        });
        for span in self.spans.isolate(offsets.clone()).filter(|span| span.state.is_waiting()) {
            span.state = State::Done;
            finished.add(Gap { count: span.len(), end: span.offsets.end });
        }
        match finished.count {
            0 => self.spans.normalize(),
            _ => self.commit(offsets),
        }
        Gap { count: finished.count - new + accepted, ..finished }
    }

    /// Skips the waiting and the new records among `offsets`, which an upstream group withholds.
    pub(crate) fn withhold(&mut self, offsets: Range<u64>) {
        // A seek may have moved the window since the caller found these records.
        if !self.deleted && offsets.start <= self.spans.next() {
            self.counters.withheld += self.finish_waiting(offsets.clone()).count;
            self.add_withheld(offsets);
            self.skip_settled();
        }
    }

    fn add_withheld(&mut self, offsets: Range<u64>) {
        self.withheld.insert(offsets, self.committed().saturating_sub(self.config.history));
    }

    /// Returns the first records that end after `offset` and that downstream groups must skip.
    pub(crate) fn next_withheld(&self, offset: u64) -> Option<Range<u64>> {
        self.withheld.next(offset)
    }

    /// Returns the offset after the last record that downstream groups must skip.
    pub(crate) fn withheld_end(&self) -> u64 {
        self.withheld.end()
    }

    /// Sets which records before the start are withheld, because the group resumes from a stored
    /// offset.
    pub(crate) fn resume_withheld(&mut self, mut withheld: Withheld) {
        withheld.truncate(self.start);
        self.withheld = withheld;
    }

    /// Returns what a durable topic stores about the window.
    #[cfg(feature = "durable")]
    pub(crate) fn checkpoint(&self) -> Checkpoint {
        let (start, committed) = (self.start, self.committed());
        // A drop-newest group would accept the records that it has dropped, instead of new ones.
        let drops_newest = matches!(self.config.overflow, Some(Overflow::DropNewest(_)));
        let unreported =
            if self.gap.end == committed && !drops_newest { self.gap.count } else { 0 };
        Checkpoint { start, committed, unreported, withheld: self.withheld.clone() }
    }

    /// Withholds every record below `end`, which frees the memory of the ranges among them.
    #[cfg(feature = "durable")]
    pub(crate) fn withhold_below(&mut self, end: u64) {
        self.withheld.insert_below(end.min(self.committed()));
    }

    /// Returns the number of accepted records that have not entered the window.
    pub(crate) fn queued(&self) -> u64 {
        self.queue.as_ref().map_or(0, |queue| queue.len())
    }

    fn claim_exhausted(&mut self) -> Option<Exhausted> {
        let span = self.spans.iter().find(|span| span.state == State::Exhausted(None))?;
        let (offset, attempts) = (span.offsets.start, span.attempts);
        let id = self.new_id();
        for span in self.spans.isolate(offset..offset + 1) {
            span.state = State::Exhausted(Some(id));
        }
        Some(Exhausted { id, offset, attempts })
    }

    fn eligible(&self, first_retry: u64, now: Timestamp) -> Eligible {
        // A record that has failed and could be exhausted is delivered alone, so that its failure
        // is not blamed on the records beside it.
        let isolates_failures = self.config.retry.max_attempts().is_some();
        let (mut run, mut until) = (None::<Range<u64>>, Timestamp::MAX);
        let is_open = self.spans.iter().all(|span| {
            let mut start = span.offsets.start;
            let is_ready = match span.state {
                State::Retry(due) if due > now => {
                    until = until.min(due);
                    return run.is_none() && !self.is_partition_order();
                }
                // Equal retries share a span, so `first_retry` can be in the middle of one.
                State::Retry(_) if run.is_none() => {
                    start = start.max(first_retry);
                    start < span.offsets.end
                }
                State::Retry(_) => start >= first_retry,
                State::Pending => true,
                _ => false,
            };
            // A deferred batch might never succeed, if its output exceeds the capacity of a topic.
            let is_alone = (isolates_failures && span.attempts > 0) || span.was_deferred;
            match &mut run {
                Some(run) if is_ready && !is_alone => run.end = span.offsets.end,
                Some(_) => return false,
                None if !is_ready => {}
                None if is_alone => {
                    run = Some(start..start + 1);
                    return false;
                }
                None => run = Some(start..span.offsets.end),
            }
            true
        });
        Eligible { offsets: run.unwrap_or(self.spans.next()..self.spans.next()), is_open, until }
    }

    fn deliver(&mut self, offsets: Range<u64>, delivery: InFlight, failed: &mut FailedAttempts) {
        let next = self.spans.next();
        debug_assert!(offsets.start <= next, "the spans have no holes");

        // Only a record that is already in the window can have failed before.
        if offsets.start < next {
            for span in self.spans.isolate(offsets.start..offsets.end.min(next)) {
                span.state = State::InFlight(delivery);
                if span.attempts > 0 {
                    failed.push((span.offsets.clone(), span.attempts));
                }
            }
        }
        self.admit(offsets.end, State::InFlight(delivery));

        self.extend_common_deadline(delivery.deadline);
        self.spans.normalize();
    }

    /// In partition order, all records in flight share one deadline.
    fn extend_common_deadline(&mut self, deadline: Timestamp) {
        if self.is_partition_order() && self.config.lease.is_some() {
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

    /// Acknowledges one record as [`settle`](Self::settle) would, if the member can continue with
    /// the next record of the delivery and no waiter needs a notification. Otherwise this changes
    /// nothing and returns `false`.
    #[inline(always)]
    pub(crate) fn try_ack(&mut self, id: DeliveryId, offset: u64) -> bool {
        let is_quiet = !(self.awaiting_ack | self.paused | self.final_end.is_some());
        let is_acked = is_quiet
            && self.spans.finish_first(offset, |delivery| {
                let is_assigned = || self.assigned == Some(delivery.member);
                delivery.id == id && (!self.config.is_partition_order() || is_assigned())
            });
        if is_acked {
            self.counters.acked += 1;
            if let Some(keys) = &mut self.keys {
                keys.remove(offset, &mut self.spans);
            }
        }
        is_acked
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
        for span in self.spans.isolate(offsets.clone()) {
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
                Outcome::Defer(delay) => {
                    span.was_deferred = true;
                    State::Retry(now.saturating_add(delay))
                }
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
            Outcome::Nack(_) | Outcome::Defer(_) | Outcome::Release => {
                if self.is_partition_order() {
                    self.release_where(|offset, _| offset > first);
                }
                self.wake();
            }
            Outcome::Extend(_) => self.extend_common_deadline(now),
            Outcome::Ack | Outcome::Reject => {}
        }
        self.commit(offsets);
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
        self.add_withheld(offset..offset + 1);
        self.commit(offset..offset + 1);
        true
    }

    /// Nacks the deliveries whose deadline has passed. The next `acquire` claims any record that
    /// this exhausts.
    pub(crate) fn expire(&mut self, moment: Moment) {
        if self.config.lease.is_none() {
            return;
        }

        loop {
            let has_expired = |d: &InFlight| d.is_overdue(moment.now) && !self.is_suspended(d.id);
            let overdue = self.spans.in_flight().find(|(_, delivery)| has_expired(delivery));
            let Some((first, InFlight { id, member, .. })) = overdue else { return };
            self.notifications.expired.push_with(|| {
                let own = self.spans.in_flight().filter(|(_, delivery)| delivery.id == id);
                let count = own.map(|(span, _)| span.end - span.start).sum();
                ExpiredLease { member, offset: first.start, count }
            });
            let settled = self.settle(id, 0..u64::MAX, Outcome::Nack(None), moment);
            for Exhausted { offset, .. } in settled.map_or(Vec::new(), |settled| settled.exhausted)
            {
                for span in self.spans.isolate(offset..offset + 1) {
                    span.state = State::Exhausted(None);
                }
            }
            if self.is_partition_order() {
                self.notifications.stalled = Some(member);
                self.pending_stalls.push(member);
            }
        }
    }

    /// Returns `true` if an expiry has reported `member` as stalled, and the thread that received
    /// that notification has yet to act on it.
    pub(crate) fn has_pending_stall(&self, member: MemberId) -> bool {
        self.pending_stalls.contains(&member)
    }

    /// Notes that the notification of a stalled member has been handled.
    pub(crate) fn finish_stall(&mut self, member: MemberId) {
        self.pending_stalls.retain(|&pending| pending != member);
    }

    /// Returns the earliest deadline of a delivery, or `Timestamp::MAX`.
    #[inline(always)]
    pub(crate) fn next_deadline(&self) -> Timestamp {
        if self.config.lease.is_none() {
            return Timestamp::MAX;
        }

        let running = self.spans.in_flight().filter(|(_, d)| !self.is_suspended(d.id));
        running.map(|(_, delivery)| delivery.deadline).min().unwrap_or(Timestamp::MAX)
    }

    /// Returns the earliest time at which the lease of a delivery can expire, unless the delivery
    /// has been settled or fenced.
    #[cfg(feature = "async")]
    pub(crate) fn deadline_of(&self, id: DeliveryId, now: Timestamp) -> Option<Timestamp> {
        let (_, delivery) = self.spans.in_flight().find(|(_, delivery)| delivery.id == id)?;
        if self.is_suspended(id) {
            return Some(delivery.deadline.max(self.deadline(now)));
        }
        Some(delivery.deadline)
    }

    /// Returns `true` if a lease of `member` will expire unless it settles the records.
    pub(crate) fn has_running_lease(&self, member: MemberId) -> bool {
        let mut own = self.spans.in_flight().filter(|(_, delivery)| delivery.member == member);
        own.any(|(_, delivery)| self.is_lease_running(delivery.id))
    }

    /// Returns `true` if the group has a lease, and that of this delivery is not suspended.
    pub(crate) fn is_lease_running(&self, id: DeliveryId) -> bool {
        self.config.lease.is_some() && !self.is_suspended(id)
    }

    fn is_suspended(&self, id: DeliveryId) -> bool {
        self.suspended.contains_key(&id)
    }

    /// Keeps the leases of `ids`, which must be sorted, from expiring until the result is passed to
    /// [`resume_leases`](Self::resume_leases). It is too late for a lease that has expired.
    pub(crate) fn suspend_leases(
        &mut self,
        ids: &[DeliveryId],
        how: Resume,
        moment: Moment,
    ) -> Vec<Suspension> {
        debug_assert!(ids.is_sorted());
        self.expire(moment);

        let mut suspensions = Vec::new();
        for (_, delivery) in self.spans.in_flight() {
            if ids.binary_search(&delivery.id).is_err() {
                continue;
            }

            let deadline = match how {
                Resume::Renew => delivery.deadline.max(self.deadline(moment.now)),
                // The deadline has passed, so only an earlier wait keeps this lease. If that wait
                // is the delivery's own, the lease needs no other. Otherwise the call may be hung,
                // and this wait must not keep its lease too.
                Resume::Continue if delivery.is_overdue(moment.now) => continue,
                Resume::Continue => delivery.deadline,
            };
            let time_left = deadline.saturating_duration_since(moment.now);
            suspensions.push(Suspension { id: delivery.id, member: delivery.member, time_left });
        }

        // A delivery can have several spans, and expires with the first of them.
        suspensions.sort_unstable_by_key(|suspension| (suspension.id, suspension.time_left));
        suspensions.dedup_by_key(|suspension| suspension.id);

        for suspension in &suspensions {
            *self.suspended.entry(suspension.id).or_default() += 1;
        }
        suspensions
    }

    /// Ends the suspensions of one call of [`suspend_leases`](Self::suspend_leases).
    pub(crate) fn resume_leases(&mut self, suspensions: &[Suspension], now: Timestamp) {
        for Suspension { id, .. } in suspensions {
            let waits = self.suspended.get_mut(id).expect("the lease is suspended");
            *waits -= 1;
            if *waits == 0 {
                self.suspended.remove(id);
            }
        }

        for span in self.spans.iter_mut() {
            let State::InFlight(delivery) = &mut span.state else { continue };
            let Ok(index) = suspensions.binary_search_by_key(&delivery.id, |s| s.id) else {
                continue;
            };

            let deadline = now.saturating_add(suspensions[index].time_left);
            delivery.deadline = delivery.deadline.max(deadline);
        }
        self.extend_common_deadline(now);
    }

    /// Returns the id, the member and the last offset of each span in flight.
    pub(crate) fn deliveries(&self) -> impl Iterator<Item = (DeliveryId, MemberId, u64)> {
        self.spans.in_flight().map(|(span, delivery)| (delivery.id, delivery.member, span.end - 1))
    }

    /// Gives the partition to `member`. The previous member can still settle what it has.
    pub(crate) fn assign(&mut self, member: Option<MemberId>) {
        self.assigned = member;
    }

    /// Marks the records that `member` has in flight as collected: it may not settle them until it
    /// receives more, or learns that there are no more.
    pub(crate) fn mark_collected(&mut self, member: MemberId) {
        for span in self.spans.iter_mut() {
            if let State::InFlight(delivery) = &mut span.state {
                delivery.is_collected |= delivery.member == member;
            }
        }
    }

    /// If there are records in flight and all of them are collected, returns
    /// [`first_undelivered`](Self::first_undelivered).
    pub(crate) fn collected_end(&self) -> Option<u64> {
        let has_in_flight = self.spans.in_flight().next().is_some();
        let are_collected = self.spans.in_flight().all(|(_, delivery)| delivery.is_collected);

        (has_in_flight && are_collected).then(|| self.first_undelivered())
    }

    /// Returns the id and the length of each span that `member` has in flight, or `None` if one of
    /// them is not collected.
    pub(crate) fn collected_by(&self, member: MemberId) -> Option<Vec<(DeliveryId, u64)>> {
        let own = self.spans.in_flight().filter(|(_, delivery)| delivery.member == member);
        own.map(|(span, d)| d.is_collected.then_some((d.id, span.end - span.start))).collect()
    }

    /// Returns the lowest offset that a member has yet to acquire, if no delivery fails.
    pub(crate) fn first_undelivered(&self) -> u64 {
        let needs_member = |state: State| state.is_waiting() || state == State::Exhausted(None);
        let first = self.spans.iter().find(|span| needs_member(span.state));

        first.map_or(self.spans.next(), |span| span.offsets.start)
    }

    /// Returns `true` if the window is sealed, and has no record left unless a delivery fails.
    pub(crate) fn has_delivered_all(&self) -> bool {
        self.final_end.is_some_and(|end| self.first_undelivered() >= end)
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
        // A stage that has read an earlier start could still find these records in their slots.
        self.withheld.insert_below(start.offset);
        self.counters.expired += self.discard(0..start.expired_end);
        // A record that needs a verdict is not copied before it has one.
        let has_no_copies = self.config.selects && self.committed() == self.accepted_end();
        match self.config.overflow {
            // The group has copies of the overwritten records that it needs.
            _ if self.config.keeps_copies() && !has_no_copies => {}
            Some(Overflow::DropOldest(_)) => self.counters.dropped += self.discard(0..start.offset),
            _ => self.counters.skipped += self.discard(0..start.offset),
        }
        self.skip_settled();
    }

    /// Takes back a delivery that has reached no handler, because its first records, `expired`, are
    /// too old. `gap` is the gap that the delivery would have reported.
    pub(crate) fn skip_expired(
        &mut self,
        id: DeliveryId,
        expired: Range<u64>,
        gap: u64,
        moment: Moment,
    ) {
        if self.settle(id, 0..u64::MAX, Outcome::Release, moment).is_err() {
            // The delivery is fenced, so the records will be checked again.
            return;
        }

        self.gap.add(Gap { count: gap, end: expired.start });
        self.counters.expired += self.discard(expired.clone());
        self.add_withheld(expired);
        self.skip_settled();
    }

    /// Drops a record that was overwritten and has no copy, in a group that keeps copies.
    pub(crate) fn drop_record(&mut self, offset: u64) {
        if !self.deleted {
            self.counters.dropped += self.discard(offset..offset + 1);
            self.skip_settled();
        }
    }

    /// Returns the records that the group still needs if the log ends at `end`, in order.
    pub(crate) fn needed_records(&self, end: u64) -> Vec<Range<u64>> {
        let unsettled = self.spans.iter().filter(|span| span.state != State::Done);
        let queued = self.queue.iter().flat_map(|queue| queue.ranges());
        let new = match (self.config.overflow, &self.queue) {
            (Some(Overflow::DropNewest(n)), Some(queue)) => {
                queue.acceptable(end.min(self.final_end.unwrap_or(u64::MAX)), n as u64)
            }
            _ => self.accepted_end()..end.max(self.accepted_end()),
        };
        unsettled.map(|span| span.offsets.clone()).chain(queued).chain([new]).collect()
    }

    /// Returns the settled records that [`trim`](Self::trim) could commit, in order: those that
    /// only waiting records precede.
    pub(crate) fn settled_behind_waiting(&self) -> impl Iterator<Item = Range<u64>> {
        let spans = self.spans.iter();
        let reachable = spans.take_while(|s| s.state.is_waiting() || s.state == State::Done);

        reachable.filter(|span| span.state == State::Done).map(|span| span.offsets.clone())
    }

    /// Returns the number of failed attempts of a record that is not settled.
    pub(crate) fn failed_attempts(&self, offset: u64) -> u32 {
        self.spans.span_of(offset).map_or(0, |span| span.attempts)
    }

    /// Returns the offset from which publishers may fill the group's own capacity.
    pub(crate) fn queue_start(&self) -> u64 {
        self.queue.as_ref().map_or(self.spans.next(), |queue| queue.end() - queue.len())
    }

    /// Returns the first offset that the overflow policy has neither accepted nor dropped. A queue
    /// of the group's own capacity from here covers every new record that the group could accept.
    pub(crate) fn accepted_end(&self) -> u64 {
        self.queue.as_ref().map_or(self.spans.next(), |queue| queue.end())
    }

    /// Returns `true` if the group will receive no records that are published from now on.
    pub(crate) fn is_sealed(&self) -> bool {
        self.final_end.is_some()
    }

    /// Restarts delivery at `offset`, which fences every delivery. The unsettled records that this
    /// passes over count as acknowledged if `acknowledge` is set, and as skipped otherwise.
    pub(crate) fn seek(&mut self, offset: u64, acknowledge: bool) {
        if self.deleted {
            return;
        }
        let end = self.accepted_end().max(offset);
        let (mut passed, mut ahead) = (0, 0);
        self.withheld.truncate(offset);
        for unsettled in self.needed_records(end) {
            let split = offset.clamp(unsettled.start, unsettled.end);
            passed += split - unsettled.start;
            ahead += unsettled.end - split;
            if !acknowledge {
                self.add_withheld(unsettled.start..split);
            }
        }
        let counter =
            if acknowledge { &mut self.counters.acked } else { &mut self.counters.skipped };
        *counter += passed;
        self.counters.replayed += end - offset - ahead;
        self.spans.reset(offset);
        self.queue = self.queue.as_ref().map(|_| Queue::new(offset).into());
        self.keys = self.keys.as_ref().map(|_| Box::default());
        self.unchecked = Unchecked::default();
        (self.gap, self.next_retry) = (Gap::default(), 0);
        self.wake();
    }

    /// Moves the window as [`seek`](Self::seek) does, but adjusts `start` instead of the counters.
    /// Only a move back by more than `start` counts as replayed.
    #[cfg(feature = "jetstream")]
    pub(crate) fn relocate(&mut self, offset: u64) {
        let before = self.counters;
        self.seek(offset, true);
        let start = self.start + (self.counters.acked - before.acked);
        let replayed = self.counters.replayed - before.replayed;
        self.start = start.saturating_sub(replayed);
        self.counters = before;
        self.counters.replayed += replayed.saturating_sub(start);
    }

    /// Makes the group receive no new records from `end` on.
    pub(crate) fn seal(&mut self, end: u64) {
        self.final_end = self.final_end.or(Some(end.max(self.accepted_end())));
        self.wake();
    }

    /// Ends all delivery and fences every delivery, because the group is deleted or frozen.
    pub(crate) fn delete(&mut self, end: u64) {
        self.seal(end);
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
        let is_simple = self.config.is_plain() && self.gap.count == 0;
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
        let delivery = self.new_delivery(id, member, since);
        self.spans.extend_to(in_flight.end, State::InFlight(delivery));
    }

    /// Returns the lowest and the highest offset in flight.
    pub(crate) fn in_flight_bounds(&self) -> Option<RangeInclusive<u64>> {
        let (first, last) = self.spans.in_flight().next().zip(self.spans.in_flight().last())?;
        Some(first.0.start..=last.0.end - 1)
    }

    fn is_settled(&self, offset: u64) -> bool {
        match self.spans.state_of(offset) {
            Some(state) => state == State::Done,
            None if offset < self.committed() => true,
            None => self.queue.as_ref().is_some_and(|queue| queue.has_settled(offset)),
        }
    }

    /// Returns `true` if a settled record cannot have been settled by anything but an ack.
    fn is_known_acked(&self, offset: u64) -> bool {
        // These records are only counted, so any settled record could be one of them.
        let Counters { dropped, filtered, conflated, .. } = self.counters;
        if dropped + filtered + conflated > 0 {
            return false;
        }

        // The counters do not cover what the group did before it resumed from a stored offset.
        let is_withheld = self.withheld.next(offset).is_some_and(|next| next.contains(&offset));
        offset >= self.start && !is_withheld
    }

    pub(crate) fn delivery_state(&self, offset: u64) -> DeliveryState {
        match self.spans.state_of(offset) {
            Some(State::InFlight(_)) => DeliveryState::InFlight,
            Some(State::Retry(_)) => DeliveryState::RetryScheduled,
            Some(State::Exhausted(_)) => DeliveryState::DeadLettered,
            _ if !self.is_settled(offset) => DeliveryState::Pending,
            _ if self.is_known_acked(offset) => DeliveryState::Acked,
            _ => DeliveryState::Passed,
        }
    }

    /// Returns `true` if the committed offset cannot advance until `member` settles its records.
    pub(crate) fn commit_waits_for(&self, member: MemberId) -> bool {
        let mut own = self.spans.in_flight().filter(|(_, delivery)| delivery.member == member);
        own.any(|(span, _)| self.is_partition_order() || span.start == self.committed())
    }

    /// Returns `true` if no other member can acquire until `member` settles its records.
    pub(crate) fn acquire_waits_for(&self, member: MemberId) -> bool {
        (self.is_partition_order() && self.commit_waits_for(member))
            || self.is_filled_by(|_, holder| holder == member)
    }

    /// Returns `true` if no record can enter the window until one of the deliveries for which
    /// `is_held` returns `true` is settled.
    pub(crate) fn is_filled_by(&self, is_held: impl Fn(DeliveryId, MemberId) -> bool) -> bool {
        let stays = |state| match state {
            State::InFlight(delivery) => is_held(delivery.id, delivery.member),
            state => matches!(state, State::Blocked | State::Done),
        };
        self.free_capacity() == 0 && self.spans.iter().all(|span| stays(span.state))
    }

    /// Returns the member that has the records of a delivery, unless it has been settled or fenced.
    pub(crate) fn holder_of(&self, id: DeliveryId) -> Option<MemberId> {
        self.spans.in_flight().find(|(_, delivery)| delivery.id == id).map(|(_, d)| d.member)
    }

    /// Returns the delivery that has a record in flight, or is building its dead letter.
    pub(crate) fn delivery_of(&self, offset: u64) -> Option<DeliveryId> {
        match self.spans.state_of(offset)? {
            State::InFlight(delivery) => Some(delivery.id),
            State::Exhausted(id) => id,
            _ => None,
        }
    }

    /// Returns the member of each span in flight.
    pub(crate) fn holders(&self) -> impl Iterator<Item = MemberId> {
        self.spans.in_flight().map(|(_, delivery)| delivery.member)
    }

    /// Returns what the oldest unsettled record is waiting for, assuming that there is one.
    pub(crate) fn status(&self) -> PartitionStatus {
        match self.spans.iter().next().map(|span| span.state) {
            Some(State::InFlight(_) | State::Exhausted(Some(_))) => PartitionStatus::InFlight,
            _ if self.paused => PartitionStatus::Paused,
            _ if self.assigned.is_none() || self.deleted => PartitionStatus::NoMember,
            Some(State::Retry(_)) => PartitionStatus::RetryScheduled,
            _ => PartitionStatus::Pending,
        }
    }

    /// Returns a diagnosis without the member's name, and the id of that member.
    pub(crate) fn diagnose(&self, end: u64) -> (Diagnosis, Option<MemberId>) {
        let (oldest, lag) = (self.spans.iter().next(), self.end(end) - self.committed());
        let (member, retry_at) = match oldest.map(|span| span.state) {
            Some(State::InFlight(delivery)) => (Some(delivery.member), None),
            Some(State::Retry(due)) => (None, Some(due)),
            _ => (None, None),
        };
        let diagnosis = Diagnosis {
            offset: self.committed(),
            lag,
            status: if lag == 0 { PartitionStatus::CaughtUp } else { self.status() },
            member: None,
            failed_attempts: oldest.map_or(0, |span| span.attempts),
            was_deferred: oldest.is_some_and(|span| span.was_deferred),
            retry_at,
            storage_error: None,
        };
        (diagnosis, member.or(self.assigned.filter(|_| self.is_partition_order())))
    }

    /// Returns the end of the group's records, given an earlier end of the log.
    fn end(&self, log_end: u64) -> u64 {
        self.final_end.unwrap_or(log_end).max(self.accepted_end())
    }

    /// Returns the stats, given an end of the log that was read before the window was locked.
    pub(crate) fn stats(&self, end: u64, now: Timestamp) -> GroupPartitionStats {
        let (committed, next) = (self.committed(), self.spans.next());
        let end = self.end(end);
        let new = self.queue.as_ref().map_or(end - next, |queue| queue.len_until(end));
        let waiting = self.spans.iter().find(|span| span.state.is_waiting());
        let oldest = self.spans.in_flight().map(|(_, delivery)| delivery.since).min();
        GroupPartitionStats {
            start: self.start,
            committed,
            next: waiting.map_or(next, |span| span.offsets.start),
            end,
            lag: end - committed,
            unacked: new + self.spans.unsettled(),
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
