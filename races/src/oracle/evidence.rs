//! What the history proves about one group, and what it leaves possible.
//!
//! A method whose name begins with `may` returns `true` unless the history rules its case out. The
//! others report only what is certain.

use std::time::Duration;

use ringlog::stats::GroupStats;
use ringlog::{DeliveryOrder, Position};

use crate::history::{Call, Delivery, History, Seen, Settle, Span, Tick, Time};
use crate::payload::RecordId;
use crate::scenario::{ADVANCE, GroupOp, GroupSettings, MemberId, MemberOp, Op, Outcome, Settings};

/// The part of the history that concerns one group.
pub(super) struct Group<'a> {
    pub(super) topic: &'a Settings,
    pub(super) settings: &'a GroupSettings,
    pub(super) index: usize,
    pub(super) history: &'a History,
    /// The stats at the end of the execution.
    pub(super) stats: &'a GroupStats,
    /// The calls that have controlled or observed the group.
    pub(super) calls: Vec<&'a Call>,
    /// The deliveries that are certainly not redrives.
    pub(super) deliveries: Vec<&'a Delivery>,
    /// The other deliveries.
    pub(super) redriven: Vec<&'a Delivery>,
}

impl<'a> Group<'a> {
    pub(super) fn new(
        topic: &'a Settings,
        history: &'a History,
        index: usize,
        stats: &'a GroupStats,
    ) -> Self {
        let calls = history.calls.iter();
        let calls = Vec::from_iter(calls.filter(|call| concerns(call, topic, index)));

        let may_be_redriven = |delivery: &&Delivery| {
            calls.iter().any(|call| match &call.result {
                Seen::Redriven(positions) => {
                    call.span.start < delivery.span.end && positions.contains(&delivery.position)
                }
                _ => false,
            })
        };
        let own = history.deliveries.iter().filter(|it| it.group == index);
        let (redriven, deliveries) = own.partition(may_be_redriven);

        Self {
            topic,
            settings: &topic.groups[index],
            index,
            history,
            stats,
            calls,
            deliveries,
            redriven,
        }
    }

    pub(super) fn all_deliveries(&self) -> impl Iterator<Item = &'a Delivery> {
        self.deliveries.iter().chain(&self.redriven).copied()
    }

    /// Returns the deliveries of a record that are not redrives.
    pub(super) fn deliveries_of(&self, position: Position) -> impl Iterator<Item = &'a Delivery> {
        let deliveries = self.deliveries.iter().copied();

        deliveries.filter(move |delivery| delivery.position == position)
    }

    pub(super) fn ticks(&self) -> impl Iterator<Item = &'a Tick> {
        self.history
            .ticks
            .iter()
            .filter(|it| it.group == self.index)
    }

    /// Returns the place of the member that has this number, and when it joined.
    pub(super) fn join_of(&self, member: usize) -> (MemberId, Span) {
        let join = self.calls.iter().find_map(|call| match call.op {
            Op::Member(id, _) if call.result == Seen::Joined(member) => Some((id, call.span)),
            _ => None,
        });

        join.expect("the member has joined")
    }

    /// Returns the most time that can have passed on the broker's clock between two events.
    pub(super) fn max_elapsed(&self, start: Time, end: Time) -> Duration {
        let advances = self.calls.iter().filter(|call| call.op == Op::Advance);

        ADVANCE * advances.filter(|it| it.span.overlaps(start, end)).count() as u32
    }

    pub(super) fn is_filtered(&self, id: RecordId) -> bool {
        self.settings.filters && !self.topic.records.passes_filter(id)
    }

    /// Returns `true` if the settings let the group miss records.
    pub(super) fn is_lossy(&self) -> bool {
        self.topic.is_lossy() || self.settings.drops()
    }

    /// Returns `true` if a matching call may have taken effect between two times.
    pub(super) fn may_have_call(
        &self,
        start: Time,
        end: Time,
        matches: impl Fn(&Call) -> bool,
    ) -> bool {
        let mut calls = self.calls.iter();

        calls.any(|call| call.span.overlaps(start, end) && matches(call))
    }

    pub(super) fn may_have_op(&self, start: Time, end: Time, op: GroupOp) -> bool {
        self.may_have_call(
            start,
            end,
            |call| matches!(call.op, Op::Group(_, other) if other == op),
        )
    }

    /// Returns the seeks and the commits in a partition, with their targets.
    pub(super) fn seeks(&self, partition: u32) -> impl Iterator<Item = (Span, u64)> {
        self.calls.iter().filter_map(move |call| match call.result {
            Seen::Moved(to) if to.partition == partition => Some((call.span, to.offset)),
            _ => None,
        })
    }

    pub(super) fn may_have_seek(&self, partition: u32, start: Time, end: Time) -> bool {
        let mut seeks = self.seeks(partition);

        seeks.any(|(span, _)| span.overlaps(start, end))
    }

    /// Returns `true` if a deletion or a close may have begun before `time`.
    pub(super) fn may_be_stopped(&self, time: Time) -> bool {
        self.may_have_op(0, time, GroupOp::Delete)
            || self.may_have_call(0, time, |call| call.op.is_close())
    }

    pub(super) fn may_be_finished(&self, time: Time) -> bool {
        self.may_have_call(0, time, |call| call.op == Op::Finish)
    }

    /// Returns `true` if a member may have records in flight that the history does not show.
    pub(super) fn may_acquire_unseen(&self, start: Time, end: Time) -> bool {
        self.history.calls.iter().any(|call| match call.op {
            Op::Member(id, _) if id.group == self.index => {
                self.topic.driver(id).acquires_ahead() && call.span.overlaps(start, end)
            }
            _ => false,
        })
    }

    /// Returns `true` if a record or a tick of a partition may have halted the group by `time`.
    pub(super) fn may_have_halted(&self, partition: u32, time: Time) -> bool {
        let mut deliveries = self.all_deliveries();
        let has_failed = |it: &Delivery| {
            it.position.partition == partition && may_be_settled(it, Outcome::Nack, time)
        };

        self.settings.halts
            && (deliveries.any(has_failed)
                || self.may_expire_lease(0, time)
                || self.tick_failures(partition).any(|it| it.start < time))
    }

    pub(super) fn tick_failures(&self, partition: u32) -> impl Iterator<Item = Span> {
        let ticks = self.ticks().filter(move |it| it.partition == partition);

        ticks.filter_map(|tick| tick.failure)
    }

    /// Returns `true` if an operator may have ended a halt between two times.
    pub(super) fn may_be_repaired(&self, partition: u32, start: Time, end: Time) -> bool {
        self.may_have_op(start, end, GroupOp::RetryNow)
            || self.may_have_op(start, end, GroupOp::DeadLetterNow)
            || self.may_have_seek(partition, start, end)
            || self.may_have_discarded_repair(partition, start, end)
    }

    /// `dead_letter_now` ends a halt before it has built its dead letter. If a seek or a deletion then
    /// discards that, the call reports that it has done nothing.
    fn may_have_discarded_repair(&self, partition: u32, start: Time, end: Time) -> bool {
        self.history.calls.iter().any(|call| {
            let is_repair = call.op == Op::Group(self.index, GroupOp::DeadLetterNow);
            let may_be_discarded = || {
                self.may_have_seek(partition, call.span.start, call.span.end)
                    || self.may_be_stopped(call.span.end)
            };

            is_repair && call.span.overlaps(start, end) && may_be_discarded()
        })
    }

    /// Returns this group and those that it runs after, directly or not.
    pub(super) fn with_upstream<'g>(&self, groups: &'g [Self]) -> impl Iterator<Item = &'g Self> {
        let is_included = |index| index == self.index || self.topic.runs_after(self.index, index);

        groups.iter().filter(move |other| is_included(other.index))
    }

    pub(super) fn may_expire_lease(&self, start: Time, end: Time) -> bool {
        self.settings.has_lease && self.may_have_call(start, end, |call| call.op == Op::Advance)
    }

    /// Returns `true` if something may have taken the record from its member before `time`.
    pub(super) fn may_be_fenced(&self, delivery: &Delivery, time: Time) -> bool {
        let start = delivery.span.start;
        let has_left = |call: &Call| call.result == Seen::Left(delivery.member);

        self.may_have_seek(delivery.position.partition, start, time)
            || self.may_expire_lease(start, time)
            || self.may_be_stopped(time)
            || self.may_have_call(0, time, has_left)
            || self.may_be_released_with_earlier(delivery, time)
    }

    /// In partition order, giving a record back also releases every later one.
    fn may_be_released_with_earlier(&self, delivery: &Delivery, time: Time) -> bool {
        let earlier = self
            .all_deliveries()
            .filter(|other| is_before(other.position, delivery.position));

        self.settings.order == DeliveryOrder::Partition
            && earlier.flat_map(possible_settles).any(|settle| {
                settle.outcome.gives_back() && settle.span.overlaps(delivery.span.start, time)
            })
    }

    /// Returns the settle that has decided a delivery's outcome, if one has.
    pub(super) fn settled(&self, delivery: &Delivery) -> Option<Settle> {
        let mut settles = possible_settles(delivery);
        let first = settles.next()?;
        if settles.any(|other| !first.span.precedes(other.span)) {
            return None;
        }

        let is_accepted = first
            .is_accepted
            .unwrap_or_else(|| !self.may_be_fenced(delivery, first.span.end));
        is_accepted.then_some(first)
    }

    /// Returns when a delivery was settled, if it was with `outcome`.
    pub(super) fn settled_with(&self, delivery: &Delivery, outcome: Outcome) -> Option<Span> {
        let settle = self.settled(delivery)?;

        (settle.outcome == outcome).then_some(settle.span)
    }

    /// Returns the deliveries which prove that their records were unsettled throughout `span`.
    pub(super) fn unsettled(&self, span: Span) -> impl Iterator<Item = &'a Delivery> {
        let deliveries = self.deliveries.iter().copied();

        deliveries.filter(move |delivery| self.proves_unsettled(delivery, span))
    }

    /// Returns those of the [`unsettled`](Self::unsettled) records that precede `position`.
    pub(super) fn unsettled_before(
        &self,
        position: Position,
        span: Span,
    ) -> impl Iterator<Item = &'a Delivery> {
        let deliveries = self.deliveries.iter().copied();

        deliveries.filter(move |delivery| {
            is_before(delivery.position, position) && self.proves_unsettled(delivery, span)
        })
    }

    fn proves_unsettled(&self, delivery: &Delivery, span: Span) -> bool {
        let is_later = |settle: &Settle| span.precedes(settle.span);
        let is_settled_later = delivery.settles.iter().any(is_later)
            && self.settled(delivery).as_ref().is_some_and(is_later);

        (span.precedes(delivery.span) || is_settled_later)
            && !self.may_have_seek(delivery.position.partition, span.start, delivery.span.end)
    }

    /// Returns `true` if the group may have let its stages have a record by `time`.
    pub(super) fn may_have_processed(&self, id: RecordId, time: Time) -> bool {
        let position = self.history.publishes[id].position;
        let partitions = 0..self.topic.partitions;
        let mut partitions = partitions.filter(|&it| position.is_none_or(|at| at.partition == it));

        // A redriven record stays withheld, unless a seek has made the group replay it.
        let is_replayed = |it: &&Delivery| self.may_have_seek(it.position.partition, 0, time);
        let replayed = self.redriven.iter().copied().filter(is_replayed);
        let mut deliveries = self.deliveries.iter().copied().chain(replayed);

        deliveries.any(|it| it.id == id && may_be_settled(it, Outcome::Ack, time))
            || self.is_filtered(id)
            || partitions.any(|partition| self.may_have_op(0, time, GroupOp::Commit(partition)))
    }
}

/// Returns `true` if a call has controlled or observed a group. Deleting a group deletes its stages.
fn concerns(call: &Call, topic: &Settings, index: usize) -> bool {
    match call.op {
        _ if call.result == Seen::Nothing => false,
        Op::Group(group, GroupOp::Delete) => group == index || topic.runs_after(index, group),
        Op::Group(group, _) => group == index,
        Op::Member(id, MemberOp::Join | MemberOp::Leave) => id.group == index,
        Op::Member(id, _) => id.group == index && matches!(call.result, Seen::Ended(_)),
        Op::Poll(_) | Op::Cancel(_) | Op::Advance | Op::Finish | Op::Close => true,
        _ => false,
    }
}

/// Returns `true` if two positions are in one partition, and the first is the earlier one.
pub(super) fn is_before(first: Position, second: Position) -> bool {
    first.partition == second.partition && first.offset < second.offset
}

/// Returns the settles of a delivery that were not refused.
pub(super) fn possible_settles(delivery: &Delivery) -> impl Iterator<Item = Settle> {
    let settles = delivery.settles.iter().copied();

    settles.filter(|settle| settle.is_accepted != Some(false))
}

pub(super) fn may_be_settled(delivery: &Delivery, outcome: Outcome, time: Time) -> bool {
    possible_settles(delivery).any(|settle| settle.outcome == outcome && settle.span.start < time)
}
