//! The events of a history.

use ringlog::Position;
use ringlog::stats::GroupPartitionStats;
use ringlog::time::Timestamp;

use crate::payload::RecordId;
use crate::scenario::{KEYS, Op, Outcome};

/// A count of the events so far. It has nothing to do with the broker's clock.
pub(crate) type Time = u32;

/// A time after every event.
pub(crate) const END: Time = Time::MAX;

/// The times between which something has taken effect.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Span {
    pub(crate) start: Time,
    pub(crate) end: Time,
}

impl Span {
    /// Returns `true` if this may have taken effect after `start` and before `end`.
    pub(crate) fn overlaps(self, start: Time, end: Time) -> bool {
        self.end > start && self.start < end
    }

    /// Returns `true` if this has certainly taken effect before `other`.
    pub(crate) fn precedes(self, other: Self) -> bool {
        self.end < other.start
    }
}

#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) span: Span,
    /// `None` for the main thread, which runs the prefix and the ending.
    pub(crate) actor: Option<usize>,
    pub(crate) op: Op,
    pub(crate) result: Seen,
}

/// The result of an operation.
#[derive(Debug, PartialEq)]
pub(crate) enum Seen {
    /// The operation has failed, or had nothing to do.
    Nothing,
    /// The operation, or the future that it has polled, has not finished.
    Pending,
    Done,
    /// Nothing more can reach the member.
    Ended(End),
    /// The member with this number has joined.
    Joined(usize),
    /// The member with this number has left, which fences its deliveries.
    Left(usize),
    /// A seek or a commit has moved the group here.
    Moved(Position),
    Redriven(Vec<Position>),
    Stats(Vec<GroupPartitionStats>),
    /// The number of records that the topic has appended, or keeps until they are due.
    Length(u64),
    Lag(u64),
    Unacked(Vec<Position>),
    /// A drain that began at this time has succeeded.
    CaughtUp(Time),
    Closed(Closed),
    /// The record that the table has for each key.
    Values([Option<RecordId>; KEYS as usize]),
    /// The table has reported this record as the new value of its key.
    Changed(RecordId),
}

impl Seen {
    pub(crate) fn done_if(condition: bool) -> Self {
        if condition { Self::Done } else { Self::Nothing }
    }
}

/// The reason that a member has been given for its end.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum End {
    /// A handler or a table has stopped. It has no caller to tell why.
    Stopped,
    /// `Closed`, `Ok` or the end of a stream.
    Clean,
    Halted {
        group: usize,
        position: Position,
    },
    Incomplete {
        unacked: u64,
    },
    /// The next record is only on the disk of a broker that has closed.
    Storage,
}

/// What a close that has finished has reported.
#[derive(Debug, PartialEq)]
pub(crate) struct Closed {
    /// The groups that have no unsettled record.
    pub(crate) drained: Vec<usize>,
    pub(crate) has_stored_all: bool,
}

#[derive(Debug)]
pub(crate) struct Publish {
    pub(crate) span: Span,
    pub(crate) is_accepted: bool,
    /// Present if the record is delayed.
    pub(crate) due: Option<Timestamp>,
    /// Whether the record has been taken back out of the delay queue.
    pub(crate) is_taken: bool,
    /// A time by which the record was in its partition, or [`END`] if none is known.
    pub(crate) appended_by: Time,
    /// Known from the result of the publish, or from a delivery.
    pub(crate) position: Option<Position>,
}

/// One record that one member has received.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) span: Span,
    /// After this time, the member has checked that it may continue. It is later than the start of
    /// the span if the record was prefetched while a handler had an earlier one.
    pub(crate) checked_after: Time,
    pub(crate) group: usize,
    /// A member that joins again has another number.
    pub(crate) member: usize,
    pub(crate) position: Position,
    pub(crate) id: RecordId,
    pub(crate) attempt: u32,
    pub(crate) gap: u64,
    /// In the order in which they began. There are two if a receipt races with `ack_through`.
    pub(crate) settles: Vec<Settle>,
}

impl Delivery {
    /// Returns `true` unless a call that settles the record has returned.
    pub(crate) fn is_open(&self) -> bool {
        self.settles.iter().all(|settle| settle.span.end == END)
    }
}

/// A call that has tried to settle a delivery.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settle {
    pub(crate) span: Span,
    pub(crate) outcome: Outcome,
    /// `None` if the caller has not learned this, as a handler never does.
    pub(crate) is_accepted: Option<bool>,
}

/// An empty batch that one member has received.
#[derive(Debug)]
pub(crate) struct Tick {
    pub(crate) span: Span,
    pub(crate) group: usize,
    pub(crate) member: usize,
    pub(crate) partition: u32,
    /// The call that has failed it, if one has.
    pub(crate) failure: Option<Span>,
}

/// One record that the table's handler has received.
#[derive(Debug)]
pub(crate) struct TableUpdate {
    pub(crate) span: Span,
    pub(crate) id: RecordId,
}
