//! The operations of a scenario. One that does not apply when its turn comes does nothing.

use std::fmt;

use ringlog::StartAt;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Op {
    /// Publishes this many records without waiting.
    Publish(usize),
    PublishDelayed(Due),
    TakeDelayed,
    /// Polls a future, and first creates it if it does not exist.
    Poll(Wait),
    /// Drops that future.
    Cancel(Wait),
    /// Cancels the token of [`Wait::PublishWithToken`].
    CancelToken,
    TopicStats,
    /// Settles records with the receipt at this index. Receipts are numbered as they are detached.
    Receipt(usize, Settlement),
    Member(MemberId, MemberOp),
    /// Selects over two pull consumers, and acknowledges the records of the one that is ready.
    Select {
        members: [MemberId; 2],
        blocks: bool,
    },
    Group(usize, GroupOp),
    Table(TableOp),
    /// Moves the clock by [`ADVANCE`](super::ADVANCE), which is longer than every lease, backoff,
    /// delay and age limit.
    Advance,
    /// Runs the broker's own tasks of one kind until they are idle.
    Background(Job),
    /// Polls each of those tasks once, so that others can run before its next step.
    Step(Job),
    Finish,
    /// Closes the broker with a timeout of zero.
    Close,
}

impl Op {
    pub(crate) const fn ack(member: MemberId) -> Self {
        Self::Member(member, MemberOp::Work(8, Then::ACK))
    }

    /// Returns `true` if the operation can block until records arrive, and so beyond the race.
    pub(crate) fn may_sleep(self) -> bool {
        matches!(
            self,
            Self::Member(_, MemberOp::Recv) | Self::Select { blocks: true, .. }
        )
    }

    pub(crate) fn is_close(self) -> bool {
        matches!(self, Self::Close | Self::Poll(Wait::Close))
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Due {
    Now,
    AtNextAdvance,
}

/// An async call that waits. At most one of each kind exists at a time.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Wait {
    Publish,
    /// Another publish, so that two can wait in one queue.
    SecondPublish,
    PublishWithToken,
    Drain,
    Flush,
    UntilDone,
    /// A close whose timeout ends at the next advance.
    Close,
}

impl Wait {
    pub(crate) const PUBLISHES: [Self; 3] =
        [Self::Publish, Self::SecondPublish, Self::PublishWithToken];

    pub(crate) const ALL: [Self; 7] = [
        Self::Publish,
        Self::SecondPublish,
        Self::PublishWithToken,
        Self::Drain,
        Self::Flush,
        Self::UntilDone,
        Self::Close,
    ];
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Job {
    Timer,
    /// The writer of a durable topic.
    Writer,
    /// The job that publishes delayed records in memory.
    Delay,
    /// The watchdog, and the jobs that read stored records.
    Other,
}

impl Job {
    pub(crate) const ALL: [Self; 4] = [Self::Delay, Self::Writer, Self::Timer, Self::Other];
}

/// One of the places that a group has for a member.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct MemberId {
    pub(crate) group: usize,
    pub(crate) index: usize,
}

impl fmt::Debug for MemberId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.group, self.index)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum MemberOp {
    /// A consumer continues with the batch that it holds, or else receives up to this many records.
    /// A stream takes one record. `run` first settles its waiting calls. A handler is only polled.
    Work(usize, Then),
    /// Polls the member with a waker. A consumer only asks whether it is ready.
    Wait,
    /// A consumer blocks until it has a batch, and acknowledges that.
    Recv,
    /// A consumer acknowledges all that it has in flight in the partition of its newest record.
    AckThrough,
    Join,
    Leave,
}

/// What a member does with the records that it has received.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Then {
    Hold,
    Detach,
    Settle(Settlement),
}

impl Then {
    pub(crate) const ACK: Self = Self::Settle(Settlement::Rest(Outcome::Ack));
}

/// A call that settles some of the unsettled records of a batch or a receipt.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Settlement {
    Rest(Outcome),
    First(Outcome),
    Last(Outcome),
    /// Acknowledges all but the last, or the only one.
    AckThrough,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Outcome {
    Ack,
    Nack,
    Reject,
    Postpone,
    /// A call that takes a result cannot release, and postpones instead.
    Release,
}

impl Outcome {
    /// Returns `true` if the record can be delivered again.
    pub(crate) fn gives_back(self) -> bool {
        matches!(self, Self::Nack | Self::Postpone | Self::Release)
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum GroupOp {
    Create,
    Seek(u32, StartAt),
    /// Moves the committed offset of a partition forward by one.
    Commit(u32),
    Pause,
    Resume,
    Redrive,
    RetryNow,
    DeadLetterNow,
    Stats,
    Lag,
    Unacked,
    Delete,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum TableOp {
    Create,
    /// Polls the table's handler.
    Update,
    /// Looks up every key.
    Get,
    /// Polls for the next change.
    NextChange,
}
