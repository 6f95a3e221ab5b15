//! The window's records, stored as runs of consecutive offsets that have the same state.

use std::ops::Range;

use super::DeliveryId;
use crate::time::Timestamp;
use crate::types::MemberId;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    Pending,
    /// Waits for an earlier record of its key.
    Blocked,
    InFlight(InFlight),
    /// Failed, and due again at this time.
    Retry(Timestamp),
    /// Needs a dead letter. The id is that of the caller building it, if one has claimed it.
    Exhausted(Option<DeliveryId>),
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
    /// Whether a delivery has ended with [`Outcome::Defer`](super::Outcome::Defer).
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

        self.state == State::Done
            || (self.attempts == other.attempts && self.was_deferred == other.was_deferred)
    }
}

/// Spans that cover `committed..next` in order, without holes.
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
        self.spans
            .get(self.index_of(offset))
            .filter(|span| span.offsets.contains(&offset))
    }

    pub(super) fn state_of(&self, offset: u64) -> Option<State> {
        self.span_of(offset).map(|span| span.state)
    }

    /// Adds the offsets from `next` to `end`, if there are any, and returns their number.
    pub(super) fn extend_to(&mut self, end: u64, state: State) -> u64 {
        let next = self.next();
        if end > next {
            // A healthy window has one span, and a vector would start with space for four.
            if self.spans.capacity() == 0 {
                self.spans.reserve_exact(1);
            }
            self.spans.push(Span::new(next..end, state));
        }
        end.saturating_sub(next)
    }

    /// If `offset` starts a span of several records in flight, and `accept` returns `true` for that
    /// delivery, marks the record as Done and returns `true`. Normalized spans stay normalized.
    #[inline(always)]
    pub(super) fn finish_first(&mut self, offset: u64, accept: impl Fn(&InFlight) -> bool) -> bool {
        let mut spans = self.spans.iter_mut().enumerate();
        let Some((index, span)) = spans.find(|(_, span)| span.offsets.start == offset) else {
            return false;
        };
        if span.offsets.end == offset + 1
            || !matches!(&span.state, State::InFlight(delivery) if accept(delivery))
        {
            return false;
        }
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
        let (first, end) = (self.split_at(offsets.start), self.split_at(offsets.end));
        self.spans[first..end].iter_mut()
    }

    /// Makes sure that no span straddles `offset`, and returns the number of spans below it.
    fn split_at(&mut self, offset: u64) -> usize {
        let index = self.index_of(offset);
        let Some(span) = self
            .spans
            .get_mut(index)
            .filter(|span| span.offsets.start < offset)
        else {
            return index;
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
            let merge = lower.can_merge_with(upper);
            if merge {
                lower.offsets.end = upper.offsets.end;
            }
            merge
        });
        if self
            .spans
            .first()
            .is_some_and(|span| span.state == State::Done)
        {
            self.committed = self.spans.remove(0).offsets.end;
        }
    }
}
