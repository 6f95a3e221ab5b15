//! The window's records, stored as runs of consecutive offsets that have the same state.

use std::ops::Range;

use crate::time::Timestamp;
use crate::types::MemberId;

/// The fencing token of one delivery. The default value is the id of no delivery.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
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
    /// Needs a dead letter. The id is that of the caller building it, if one has claimed it.
    Exhausted(Option<DeliveryId>),
    /// Settled, but not committed until the records before it are Done too.
    Done,
}

impl State {
    /// Returns `true` if the record is waiting for a delivery.
    pub(super) fn is_waiting(self) -> bool {
        matches!(self, Self::Pending | Self::Blocked | Self::Retry(_))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InFlight {
    pub(super) id: DeliveryId,
    pub(super) member: MemberId,
    /// When the records were delivered.
    pub(super) since: Timestamp,
    /// `Timestamp::MAX` if there is no lease.
    pub(super) deadline: Timestamp,
    /// Whether the member has waited for more records, during a close, instead of settling these.
    pub(super) is_collected: bool,
}

impl InFlight {
    pub(super) fn is_overdue(&self, now: Timestamp) -> bool {
        self.deadline <= now && self.deadline != Timestamp::MAX
    }
}

#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) offsets: Range<u64>,
    /// The number of attempts that have failed.
    pub(super) attempts: u32,
    /// Whether a delivery has ended with [`Outcome::Defer`](super::outcome::Outcome::Defer).
    pub(super) was_deferred: bool,
    pub(super) state: State,
}

impl Span {
    fn new(offsets: Range<u64>, state: State) -> Self {
        Self {
            offsets,
            attempts: 0,
            was_deferred: false,
            state,
        }
    }

    pub(super) fn len(&self) -> u64 {
        self.offsets.end - self.offsets.start
    }

    fn can_merge_with(&self, other: &Self) -> bool {
        if self.state != other.state {
            return false;
        }

        // The history of a settled record no longer matters.
        self.state == State::Done
            || (self.attempts == other.attempts && self.was_deferred == other.was_deferred)
    }
}

/// Spans that cover `committed..next` in order, without holes.
///
/// They are *normalized* if no two neighbors can be merged, and the first is not Done.
#[derive(Clone, Debug)]
pub(super) struct Spans {
    committed: u64,
    spans: Vec<Span>,
}

impl Spans {
    pub(super) fn new(committed: u64) -> Self {
        Self {
            committed,
            spans: Vec::new(),
        }
    }

    /// Removes all spans and sets both `committed` and `next` to `offset`.
    pub(super) fn reset(&mut self, offset: u64) {
        self.spans.clear();
        self.committed = offset;
    }

    pub(super) fn committed(&self) -> u64 {
        self.committed
    }

    /// Returns the first offset that is not in the window yet.
    pub(super) fn next(&self) -> u64 {
        self.spans
            .last()
            .map_or(self.committed, |span| span.offsets.end)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Span> {
        self.spans.iter()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Span> {
        self.spans.iter_mut()
    }

    pub(super) fn in_flight(&self) -> impl Iterator<Item = (Range<u64>, InFlight)> {
        self.iter().filter_map(|span| match span.state {
            State::InFlight(delivery) => Some((span.offsets.clone(), delivery)),
            _ => None,
        })
    }

    /// Returns the spans that are in flight with `id`.
    pub(super) fn of_delivery(
        &self,
        id: DeliveryId,
    ) -> impl Iterator<Item = (Range<u64>, InFlight)> {
        self.in_flight()
            .filter(move |(_, delivery)| delivery.id == id)
    }

    /// Returns the spans that `member` has in flight.
    pub(super) fn of_member(
        &self,
        member: MemberId,
    ) -> impl Iterator<Item = (Range<u64>, InFlight)> {
        self.in_flight()
            .filter(move |(_, delivery)| delivery.member == member)
    }

    pub(super) fn in_flight_mut(&mut self) -> impl Iterator<Item = &mut InFlight> {
        self.iter_mut().filter_map(|span| match &mut span.state {
            State::InFlight(delivery) => Some(delivery),
            _ => None,
        })
    }

    /// Returns the number of spans.
    pub(super) fn len(&self) -> usize {
        self.spans.len()
    }

    /// Returns the number of records that are not Done.
    pub(super) fn unsettled(&self) -> u64 {
        self.iter()
            .filter(|span| span.state != State::Done)
            .map(Span::len)
            .sum()
    }

    /// Returns the index of the first span that ends after `offset`.
    fn index_of(&self, offset: u64) -> usize {
        self.spans
            .partition_point(|span| span.offsets.end <= offset)
    }

    pub(super) fn span_of(&self, offset: u64) -> Option<&Span> {
        let span = self.spans.get(self.index_of(offset))?;

        span.offsets.contains(&offset).then_some(span)
    }

    pub(super) fn state_of(&self, offset: u64) -> Option<State> {
        self.span_of(offset).map(|span| span.state)
    }

    /// Sets the state of one record in the window. The caller must normalize the spans.
    pub(super) fn set_state(&mut self, offset: u64, state: State) {
        for span in self.isolate(offset..offset + 1) {
            span.state = state;
        }
    }

    /// Adds the offsets from `next` to `end`, if there are any.
    pub(super) fn extend_to(&mut self, end: u64, state: State) {
        let next = self.next();
        if end <= next {
            return;
        }

        // A healthy window has one span, and a vector would start with space for four.
        if self.spans.capacity() == 0 {
            self.spans.reserve_exact(1);
        }
        self.spans.push(Span::new(next..end, state));
    }

    /// Adds the record at `next` as Blocked. Normalized spans stay normalized.
    pub(super) fn push_blocked(&mut self) {
        // A blocked record has never been delivered, so all of them have the same history.
        match self.spans.last_mut() {
            Some(last) if last.state == State::Blocked => last.offsets.end += 1,
            _ => self.extend_to(self.next() + 1, State::Blocked),
        }
    }

    /// If `offset` starts a span of several records in flight, and `accept` returns `true` for that
    /// delivery, marks the record as Done and returns `true`. Normalized spans stay normalized.
    // Inlined for the same reason as `Cursor::try_ack`.
    #[inline(always)]
    pub(super) fn finish_first(&mut self, offset: u64, accept: impl Fn(&InFlight) -> bool) -> bool {
        let mut spans = self.spans.iter_mut().enumerate();
        let Some((index, span)) = spans.find(|(_, span)| span.offsets.start == offset) else {
            return false;
        };

        // Finishing the last record would remove the span, and its neighbors might have to merge.
        if span.offsets.end == offset + 1 {
            return false;
        }
        if !matches!(&span.state, State::InFlight(delivery) if accept(delivery)) {
            return false;
        }

        // Move the record from its span to whatever precedes it.
        span.offsets.start += 1;
        match self.spans[..index].last_mut() {
            None => self.committed += 1,
            Some(lower) if lower.state == State::Done => lower.offsets.end += 1,
            Some(_) => {
                let done = Span::new(offset..offset + 1, State::Done);
                self.spans.insert(index, done);
            }
        }

        true
    }

    /// Splits spans at both ends of `offsets`, and returns the spans between them.
    pub(super) fn isolate(&mut self, offsets: Range<u64>) -> impl Iterator<Item = &mut Span> {
        // The lower split comes first, because it shifts the indexes above it.
        let first = self.split_at(offsets.start);
        let end = self.split_at(offsets.end);

        self.spans[first..end].iter_mut()
    }

    /// Makes sure that no span straddles `offset`, and returns the number of spans below it.
    fn split_at(&mut self, offset: u64) -> usize {
        let index = self.index_of(offset);
        let span = match self.spans.get_mut(index) {
            Some(span) if span.offsets.start < offset => span,
            _ => return index,
        };

        let upper = Span {
            offsets: offset..span.offsets.end,
            ..span.clone()
        };
        span.offsets.end = offset;
        self.spans.insert(index + 1, upper);

        index + 1
    }

    /// Merges equal neighbors, and advances `committed` over a first span that is Done.
    pub(super) fn normalize(&mut self) {
        self.spans.dedup_by(|upper, lower| {
            let can_merge = lower.can_merge_with(upper);
            if can_merge {
                lower.offsets.end = upper.offsets.end;
            }
            can_merge
        });

        // After the merge, the second span is not Done if the first one is.
        let first = self.spans.first();
        if first.is_some_and(|span| span.state == State::Done) {
            self.committed = self.spans.remove(0).offsets.end;
        }
    }
}
