//! The window's records, stored as runs of consecutive offsets that have the same state.

use std::iter;
use std::ops::Range;

use super::sorted_map::SortedMap;
use crate::delivery::MemberId;
use crate::time::Timestamp;

/// The fencing token of one delivery. The default value is the id of no delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct DeliveryId(u64);

impl DeliveryId {
    pub(super) fn successor(self) -> Self {
        Self(self.0 + 1)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// May be delivered now.
    Pending,
    /// Waits for an earlier record of its key.
    Blocked,
    InFlight(InFlight),
    /// Failed, and due again at this time.
    Retry(Timestamp),
    /// Failed, and not due again until an operator says so.
    Halted,
    /// Needs a dead letter. The id is that of the caller building it, if one has claimed it.
    Exhausted(Option<DeliveryId>),
    /// Settled, but not committed until the records before it are Done too. No span has this state.
    Done,
}

impl State {
    /// Returns `true` if the record is waiting for a delivery.
    pub(super) fn is_waiting(self) -> bool {
        matches!(
            self,
            Self::Pending | Self::Blocked | Self::Retry(_) | Self::Halted
        )
    }

    pub(super) fn is_in_flight_with(self, id: DeliveryId) -> bool {
        matches!(self, Self::InFlight(delivery) if delivery.id == id)
    }

    #[inline]
    fn class(self) -> Class {
        match self {
            Self::Pending | Self::Retry(_) | Self::Halted => Class::Pending,
            Self::Blocked => Class::Blocked,
            Self::InFlight(_) | Self::Exhausted(_) => Class::InFlight,
            Self::Done => unreachable!("no span is Done"),
        }
    }
}

/// The states whose spans are stored together. A search in one class visits no span of another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Class {
    /// InFlight and Exhausted.
    InFlight,
    /// Pending, Retry and Halted.
    Pending,
    Blocked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InFlight {
    pub(super) id: DeliveryId,
    pub(super) member: MemberId,
}

/// Why a record has waited without using an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Deferral {
    None,
    /// A delivery has ended with [`Outcome::Defer`](super::outcome::Outcome::Defer).
    Backpressure,
    /// Its handler has postponed it, and it has not failed since.
    Postponed,
}

#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) offsets: Range<u64>,
    /// The number of attempts that have failed.
    pub(super) attempts: u32,
    pub(super) deferral: Deferral,
    pub(super) state: State,
}

impl Span {
    /// Returns a span of records that have never been delivered before.
    fn new(offsets: Range<u64>, state: State) -> Self {
        Self {
            offsets,
            attempts: 0,
            deferral: Deferral::None,
            state,
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.offsets.end - self.offsets.start
    }

    /// Returns `true` if the records have failed, have been deferred, or need a dead letter.
    #[inline]
    pub(super) fn has_failed(&self) -> bool {
        self.attempts > 0
            || self.deferral != Deferral::None
            || matches!(self.state, State::Exhausted(_))
    }

    /// Returns `true` if the records wait for the time that their handler has asked for.
    pub(super) fn is_postponed(&self) -> bool {
        self.deferral == Deferral::Postponed && matches!(self.state, State::Retry(_))
    }

    /// Returns when a span in the state Retry may be delivered. While the window `holds_postponed`
    /// records, that is never for those.
    pub(super) fn retry_time(&self, holds_postponed: bool) -> Option<Timestamp> {
        match self.state {
            State::Retry(_) if holds_postponed && self.is_postponed() => Some(Timestamp::MAX),
            State::Retry(due) => Some(due),
            _ => None,
        }
    }

    /// Returns `true` if `upper` follows this span directly, and differs only in its offsets.
    pub(super) fn can_merge_with(&self, upper: &Self) -> bool {
        self.offsets.end == upper.offsets.start
            && self.state == upper.state
            && self.attempts == upper.attempts
            && self.deferral == upper.deferral
    }
}

/// The spans of the unsettled records among `start..next`. The offsets between them are Done, or
/// wait in the retry queue. A record of that queue can also be in flight below the window's start.
///
/// To change the state of records, a caller [takes](Self::take) them out and [puts](Self::put) them
/// back. Those that it does not put back are Done. Equal neighbors that wait are always merged.
#[derive(Clone, Debug)]
pub(super) struct Spans {
    start: u64,
    next: u64,
    /// The number of records in the spans that are not Blocked.
    unblocked: u64,
    /// The number of records in the other spans.
    blocked: u64,
    /// No span from this offset on [has failed](Span::has_failed). A search for those can end here, so
    /// that the stats and a diagnosis do not visit each healthy delivery under the cursor's lock.
    failed_end: u64,
    /// The spans of each [`Class`]. The key is the span's end, which stays the same while its
    /// records are settled in order.
    classes: [SortedMap<u64, Span>; 3],
}

/// Queries.
impl Spans {
    pub(super) fn start(&self) -> u64 {
        self.start
    }

    /// Returns the first offset that is not in the window yet.
    pub(super) fn next(&self) -> u64 {
        self.next
    }

    /// Returns the number of records that are not Done.
    pub(super) fn unsettled(&self) -> u64 {
        self.unblocked + self.blocked
    }

    /// Returns the number of those records that are not Blocked.
    pub(super) fn unblocked(&self) -> u64 {
        self.unblocked
    }

    pub(super) fn blocked(&self) -> u64 {
        self.blocked
    }

    pub(super) fn failed_end(&self) -> u64 {
        self.failed_end
    }

    /// Returns the number of spans.
    pub(super) fn len(&self) -> usize {
        self.classes.iter().map(SortedMap::len).sum()
    }

    #[inline]
    pub(super) fn has(&self, class: Class) -> bool {
        !self.classes[class as usize].is_empty()
    }

    /// Returns the spans of one class in order.
    pub(super) fn of_class(&self, class: Class) -> impl DoubleEndedIterator<Item = &Span> {
        self.classes[class as usize].values()
    }

    pub(super) fn below_start(&self) -> impl Iterator<Item = &Span> {
        self.of_class(Class::InFlight)
            .take_while(|span| span.offsets.start < self.start)
    }

    /// Returns the spans from the window's start on, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &Span> {
        iter::successors(self.first(), |span| self.first_from(span.offsets.end))
    }

    /// Returns the first span from the window's start on.
    #[inline]
    pub(super) fn first(&self) -> Option<&Span> {
        // The oldest record cannot be waiting for an earlier one.
        let in_flight = self.first_in_flight();
        let Some(pending) = self.first_of(Class::Pending) else {
            return in_flight;
        };

        match in_flight {
            Some(in_flight) if in_flight.offsets.start < pending.offsets.start => Some(in_flight),
            _ => Some(pending),
        }
    }

    /// Returns the first span from the window's start on that is in flight or exhausted.
    #[inline]
    fn first_in_flight(&self) -> Option<&Span> {
        let first = self.first_of(Class::InFlight)?;
        if first.offsets.start < self.start {
            return self.first_in_flight_from_start();
        }

        Some(first)
    }

    #[cold]
    fn first_in_flight_from_start(&self) -> Option<&Span> {
        self.classes[Class::InFlight as usize].first_above(self.start)
    }

    #[inline]
    pub(super) fn first_of(&self, class: Class) -> Option<&Span> {
        self.classes[class as usize].first().map(|(_, span)| span)
    }

    /// Returns the first span that ends after `offset`.
    fn first_from(&self, offset: u64) -> Option<&Span> {
        self.classes
            .iter()
            .filter_map(|spans| spans.first_above(offset))
            .min_by_key(|span| span.offsets.start)
    }

    /// Returns the first span of `class` that overlaps `offsets` and whose state matches.
    #[inline]
    pub(super) fn find(
        &self,
        class: Class,
        offsets: Range<u64>,
        matches: impl Fn(State) -> bool,
    ) -> Option<&Span> {
        let mut from = offsets.start;

        while from < offsets.end {
            let span = self.classes[class as usize].first_above(from)?;
            if span.offsets.start < offsets.end && matches(span.state) {
                return Some(span);
            }
            from = span.offsets.end;
        }

        None
    }

    pub(super) fn span_of(&self, offset: u64) -> Option<&Span> {
        self.classes
            .iter()
            .filter_map(|spans| spans.first_above(offset))
            .find(|span| span.offsets.start <= offset)
    }

    /// Returns the state of a record, if it has a span.
    pub(super) fn state_of(&self, offset: u64) -> Option<State> {
        self.span_of(offset).map(|span| span.state)
    }

    pub(super) fn in_flight(&self) -> impl DoubleEndedIterator<Item = (Range<u64>, InFlight)> {
        self.of_class(Class::InFlight)
            .filter_map(|span| match span.state {
                State::InFlight(delivery) => Some((span.offsets.clone(), delivery)),
                _ => None,
            })
    }
}

/// Changes.
impl Spans {
    pub(super) fn new(start: u64) -> Self {
        Self {
            start,
            next: start,
            unblocked: 0,
            blocked: 0,
            failed_end: 0,
            classes: Default::default(),
        }
    }

    /// Allocates now what the first span in flight would.
    pub(super) fn prepare(&mut self) {
        self.classes[Class::InFlight as usize].prepare();
    }

    /// Removes all spans and sets both `start` and `next` to `offset`.
    pub(super) fn reset(&mut self, offset: u64) {
        // A Blocked record waits for one that is not.
        if self.unblocked > 0 {
            self.classes.iter_mut().for_each(SortedMap::clear);
            self.unblocked = 0;
            self.blocked = 0;
            self.failed_end = 0;
        }

        self.start = offset;
        self.next = offset;
    }

    #[inline]
    fn count_mut(&mut self, class: Class) -> &mut u64 {
        match class {
            Class::InFlight | Class::Pending => &mut self.unblocked,
            Class::Blocked => &mut self.blocked,
        }
    }

    /// Adds the offsets from `next` to `end`, if there are any.
    // Most callers pass a constant state, which selects one class in `put`.
    #[inline(always)]
    pub(super) fn extend_to(&mut self, end: u64, state: State) {
        if end <= self.next {
            return;
        }

        let offsets = self.next..end;
        self.next = end;

        if state != State::Done {
            self.put(Span::new(offsets, state));
        }
    }

    /// [Finds](Self::find) a span, and removes and returns the part of it that is within `offsets`.
    #[inline]
    pub(super) fn take(
        &mut self,
        class: Class,
        offsets: Range<u64>,
        matches: impl Fn(State) -> bool,
    ) -> Option<Span> {
        let mut span = self.find(class, offsets.clone(), matches)?.clone();
        let spans = &mut self.classes[class as usize];

        // The part above `offsets` keeps the span's key.
        if offsets.end < span.offsets.end {
            let upper = spans.get_mut(span.offsets.end).expect("the span exists");
            upper.offsets.start = offsets.end;
            span.offsets.end = offsets.end;
        } else {
            spans.remove(span.offsets.end);
        }

        // The part below `offsets` becomes a new span.
        if span.offsets.start < offsets.start {
            let lower = Span {
                offsets: span.offsets.start..offsets.start,
                ..span
            };
            spans.insert(offsets.start, lower);
            span.offsets.start = offsets.start;
        }

        *self.count_mut(class) -= span.len();
        Some(span)
    }

    /// Adds a span whose offsets are below `next`, and in no other span.
    // Inlined for the same reason as `extend_to`.
    #[inline(always)]
    pub(super) fn put(&mut self, span: Span) {
        debug_assert!(span.offsets.end <= self.next);

        let class = span.state.class();
        *self.count_mut(class) += span.len();
        if span.has_failed() {
            self.failed_end = self.failed_end.max(span.offsets.end);
        }

        match class {
            Class::InFlight => {
                self.classes[Class::InFlight as usize].insert(span.offsets.end, span)
            }
            class => self.put_waiting(class, span),
        }
    }

    /// Merges a span with its neighbors, so that an acquire need not visit many equal ones.
    fn put_waiting(&mut self, class: Class, mut span: Span) {
        let spans = &mut self.classes[class as usize];

        let lower = spans.get_mut(span.offsets.start);
        if lower.is_some_and(|lower| lower.can_merge_with(&span)) {
            let lower = spans.remove(span.offsets.start).expect("the span exists");
            span.offsets.start = lower.offsets.start;
        }

        match spans.first_above(span.offsets.end) {
            Some(upper) if span.can_merge_with(upper) => {
                let upper = spans.get_mut(upper.offsets.end).expect("the span exists");
                upper.offsets.start = span.offsets.start;
            }
            _ => spans.insert(span.offsets.end, span),
        }
    }

    /// Changes the state of one record, which must be in a span of `class`.
    pub(super) fn set_state(&mut self, class: Class, offset: u64, state: State) {
        let span = self.take(class, offset..offset + 1, |_| true);
        let span = span.expect("the record is in this class");

        if state != State::Done {
            self.put(Span { state, ..span });
        }
    }

    /// If `offsets` are a span that is in flight with `id`, marks them as Done and returns `true`.
    // Part of the inlined path of `PartitionView::try_ack_rest`.
    #[inline(always)]
    pub(super) fn finish_span(&mut self, offsets: Range<u64>, id: DeliveryId) -> bool {
        let spans = &mut self.classes[Class::InFlight as usize];
        let is_match = |span: &Span| span.offsets == offsets && span.state.is_in_flight_with(id);
        if !spans.get(offsets.end).is_some_and(is_match) {
            return false;
        }

        spans.remove(offsets.end);
        self.unblocked -= offsets.end - offsets.start;
        true
    }

    /// If `offsets` are a span of several records in flight, and `accept` returns `true` for that
    /// delivery, marks the first record as Done and returns `true`.
    // Inlined for the same reason as `Cursor::try_ack_first_locked`.
    #[inline(always)]
    pub(super) fn finish_first(
        &mut self,
        offsets: Range<u64>,
        accept: impl Fn(&InFlight) -> bool,
    ) -> bool {
        let Some(span) = self.classes[Class::InFlight as usize].get_mut(offsets.end) else {
            return false;
        };

        // Finishing the last record would remove the span, and might end the delivery.
        if span.offsets.start != offsets.start || offsets.start + 1 == offsets.end {
            return false;
        }
        if !matches!(&span.state, State::InFlight(delivery) if accept(delivery)) {
            return false;
        }

        span.offsets.start += 1;
        self.unblocked -= 1;
        if self.start == offsets.start {
            self.start += 1;
        }

        true
    }

    /// Marks the record at `offset`, which must be in flight in a span of its own, as Done, and
    /// puts the next new record in flight with the same delivery. No record may be Pending.
    #[inline]
    pub(super) fn replace_with_next(&mut self, offset: u64) {
        let new = self.next..self.next + 1;
        self.next = new.end;

        let span = self.classes[Class::InFlight as usize].move_to_end(offset + 1, new.end);
        let span = span.expect("the record is in flight");
        debug_assert!(span.len() == 1 && matches!(span.state, State::InFlight(_)));

        span.offsets = new;
        span.attempts = 0;
        span.deferral = Deferral::None;

        // Unlike `commit`, this need not look for a Pending span.
        debug_assert!(!self.has(Class::Pending));
        if self.start == offset {
            let first = self.first_in_flight();
            self.start = first.expect("a record is in flight").offsets.start;
        }
    }

    /// Advances `start` over the records that are Done.
    #[inline]
    pub(super) fn commit(&mut self) {
        self.start = self.first().map_or(self.next, |span| span.offsets.start);
    }
}
