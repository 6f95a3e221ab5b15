//! The library's errors.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;
use std::{error, fmt, io};

use super::refusal::{self, Backpressure};
use super::status::PartitionStatus;
use super::storage::{StorageError, StorageErrorKind};

/// An error from setting up or controlling a broker, topic or group.
///
/// The other error types convert into this one, so `?` works on all calls in one function.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Error {
    /// A setting or an argument is not valid.
    InvalidConfig {
        /// The name of the setting or argument.
        field: &'static str,
        /// What is wrong with it.
        reason: String,
    },
    /// A topic with this name already exists.
    TopicExists(String),
    /// No topic has this name.
    TopicNotFound(String),
    /// The topic was created with a different payload type.
    WrongType {
        /// The topic's name.
        topic: String,
        /// The topic's payload type.
        actual: &'static str,
        /// The payload type that the caller asked for.
        requested: &'static str,
    },
    /// The topic has no group with this name.
    GroupNotFound(String),
    /// The group already has a member with this name.
    MemberExists {
        /// The group's name.
        group: String,
        /// The member's name.
        member: String,
    },
    /// The topic has no partition with this index.
    PartitionNotFound(u32),
    /// The offset is not in the log.
    OffsetOutOfRange {
        /// The offset that the caller gave.
        offset: u64,
        /// The oldest retained offset and the offset of the next record.
        valid: RangeInclusive<u64>,
    },
    /// The output would complete a cycle of blocking topics, which could deadlock when they fill.
    /// Make one of the topics [drop its oldest records](crate::TopicConfig::drop_oldest).
    OutputCycle {
        /// The topic that the group reads.
        from: String,
        /// The topic that the output would publish to.
        to: String,
    },
    /// The broker is closing or closed, or the topic or group has been deleted.
    Closed,
    /// The timeout passed first.
    TimedOut,
    /// A handler called this, and it would wait for something that cannot happen until that handler
    /// returns.
    WouldDeadlock,
    /// The call ended although records that it was waiting for are not settled, for example because
    /// their group was deleted or the broker closed.
    Incomplete {
        /// The number of those records, counted once for each group.
        unacked: u64,
    },
    /// The executor could not start a task.
    Spawn(Arc<io::Error>),
    /// The offset store returned an error or panicked.
    Store(Arc<dyn error::Error + Send + Sync>),
    /// The storage of a durable or remote topic failed.
    Storage(StorageError),
    /// A publish failed. The conversion has dropped the value.
    Publish(PublishError<()>),
    /// A receive failed.
    Recv(RecvError),
    /// An ack, nack, release or extension was refused.
    Settle(SettleError),
}

impl Error {
    pub(crate) fn invalid(field: &'static str, reason: impl Into<String>) -> Self {
        Self::InvalidConfig {
            field,
            reason: reason.into(),
        }
    }

    /// Returns `InvalidConfig` unless `valid` is true.
    pub(crate) fn require(valid: bool, field: &'static str, reason: &str) -> Result<(), Self> {
        if valid {
            Ok(())
        } else {
            Err(Self::invalid(field, reason))
        }
    }

    /// Returns `Incomplete` unless `unacked` is zero.
    pub(crate) fn require_settled(unacked: u64) -> Result<(), Self> {
        if unacked == 0 {
            Ok(())
        } else {
            Err(Self::Incomplete { unacked })
        }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidConfig { field, reason } => write!(f, "invalid {field}: {reason}"),
            Self::TopicExists(topic) => write!(f, "topic `{topic}` already exists"),
            Self::TopicNotFound(topic) => write!(f, "unknown topic `{topic}`"),
            Self::WrongType {
                topic,
                actual,
                requested,
            } => {
                write!(
                    f,
                    "wrong payload type: topic `{topic}` stores {actual}, not {requested}"
                )
            }
            Self::GroupNotFound(group) => write!(f, "unknown group `{group}`"),
            Self::MemberExists { group, member } => {
                write!(f, "member `{member}` is already in group `{group}`")
            }
            Self::PartitionNotFound(partition) => write!(f, "unknown partition {partition}"),
            Self::OffsetOutOfRange { offset, valid } => {
                let (start, end) = (valid.start(), valid.end());
                write!(f, "offset {offset} is out of range: ")?;
                write!(f, "the log starts at {start} and its next offset is {end}")
            }
            Self::OutputCycle { from, to } => {
                write!(
                    f,
                    "an output from `{from}` to `{to}` would form a cycle of blocking topics"
                )
            }
            Self::Closed => f.write_str("the broker is closed, or the topic or group is deleted"),
            Self::WouldDeadlock => {
                f.write_str("the call would deadlock: it waits for the calling handler")
            }
            Self::TimedOut => f.write_str("the operation timed out"),
            Self::Incomplete { unacked } => {
                let plural = if *unacked == 1 { "" } else { "s" };
                write!(
                    f,
                    "delivery stopped with {unacked} unacknowledged record{plural}"
                )
            }
            Self::Spawn(error) => write!(f, "failed to start a task: {error}"),
            Self::Store(error) => write!(f, "the offset store failed: {error}"),
            Self::Storage(error) => error.fmt(f),
            Self::Publish(error) => error.fmt(f),
            Self::Recv(error) => error.fmt(f),
            Self::Settle(error) => error.fmt(f),
        }
    }
}

impl error::Error for Error {
    fn source(&self) -> Option<&(dyn error::Error + 'static)> {
        match self {
            Self::Publish(error) => error.source(),
            _ => None,
        }
    }
}

impl<T> From<PublishError<T>> for Error {
    fn from(error: PublishError<T>) -> Self {
        Self::Publish(error.replace_value(()).0)
    }
}

impl From<StorageError> for Error {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

impl From<RecvError> for Error {
    fn from(error: RecvError) -> Self {
        Self::Recv(error)
    }
}

impl From<SettleError> for Error {
    fn from(error: SettleError) -> Self {
        Self::Settle(error)
    }
}

/// An error from publishing. Every variant contains the value that was not published.
///
/// Batch, redrive and in-place calls use `()` instead, and a batch or a redrive may already have
/// published earlier values.
///
/// # Examples
///
/// ```
/// # use ringlog::*;
/// # let broker = Broker::new();
/// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
/// match jobs.try_publish(7) {
///     Ok(position) => println!("published at {position}"),
///     Err(PublishError::Full { value, .. }) => println!("shedding job {value}"),
///     Err(error) => return Err(error.into()),
/// }
/// # Ok::<(), Error>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
// This puts `value` at the same offset in every variant. With different offsets, LLVM takes minutes
// to optimize a publish of a large array.
#[repr(u8)]
pub enum PublishError<T> {
    /// The partition stayed full for as long as the call could wait. A remote topic is full when
    /// too many of its records are unconfirmed. The error's message names the group that is
    /// furthest behind and what that group is waiting for.
    #[non_exhaustive]
    Full {
        /// The value that was not published.
        value: T,
        /// The topic's name.
        topic: Arc<str>,
        /// The partition that is full.
        partition: u32,
        /// What the gating group is waiting for. [`Group::diagnose`](crate::Group::diagnose) has
        /// the details.
        reason: Option<PartitionStatus>,
        /// Whether the partition has reached its [byte limit](crate::TopicConfig::max_bytes), and
        /// not a limit on the number of records.
        is_byte_limit: bool,
        /// The limit that was reached: the byte limit, the partition's capacity, or the gating
        /// group's [own](crate::Overflow::Block).
        capacity: u64,
        /// How long the call was allowed to wait.
        timeout: Duration,
        /// The group that is furthest behind, or `None` if the topic has no groups or is waiting
        /// for its storage.
        gating_group: Option<Arc<str>>,
        #[doc(hidden)]
        source: Backpressure,
    },
    /// The record alone exceeds the topic's [byte limit](crate::TopicConfig::max_bytes) or the size
    /// limit of its NATS server, or the weigher panicked.
    #[non_exhaustive]
    TooLarge {
        /// The value that was not published.
        value: T,
        /// The record's weight, or `u64::MAX` if the weigher panicked.
        weight: u64,
        /// The topic's byte limit.
        max_bytes: u64,
    },
    /// The partition stays full until the calling handler or dead-letter hook returns. Either the
    /// caller's own group fills it, or a group whose handler is waiting for the caller's group in
    /// turn. One publish in such a cycle fails, and the others continue to wait. None fails if a
    /// [`max_age`](crate::TopicConfig::max_age) of at most 30 seconds will free the capacity.
    ///
    /// To break the cycle, give one of its groups an [overflow policy](crate::Overflow) that drops
    /// records.
    ///
    /// A batch or a receipt can be settled by another thread, so a publish that only those hold up
    /// never gets this error. It waits for the topic's [time limit](crate::TopicConfig::block).
    #[non_exhaustive]
    WouldDeadlock {
        /// The value that was not published.
        value: T,
        /// The topic's name.
        topic: Arc<str>,
        /// The partition that is full.
        partition: u32,
        /// The handler's group.
        group: Arc<str>,
    },
    /// The broker is closing or closed, or the topic has been deleted. An
    /// [output](crate::Group::output) also returns this when its stage stops while it waits.
    #[non_exhaustive]
    Closed {
        /// The value that was not published.
        value: T,
        #[doc(hidden)]
        source: refusal::Closed,
    },
    /// The partition is full and the handle's token has been cancelled.
    #[non_exhaustive]
    Cancelled {
        /// The value that was not published.
        value: T,
        #[doc(hidden)]
        source: Backpressure,
    },
    /// The caller, the partitioner or the level function chose a partition that does not exist.
    PartitionNotFound {
        /// The value that was not published.
        value: T,
        /// The partition that was chosen.
        partition: u32,
    },
    /// The topic has as many [delayed](crate::Topic::publish_after) records as it allows.
    #[non_exhaustive]
    DelayQueueFull {
        /// The value that was not published.
        value: T,
        /// The topic's name.
        topic: Arc<str>,
        /// The topic's [`delay_capacity`](crate::TopicConfig::delay_capacity).
        capacity: u64,
        #[doc(hidden)]
        source: Backpressure,
    },
    /// The thread that publishes the topic's delayed records could not be started.
    Spawn {
        /// The value that was not published.
        value: T,
    },
    /// The allocator could not supply the memory in which to store the record. A later publish may
    /// succeed; see [`TopicConfig::capacity`](crate::TopicConfig::capacity).
    OutOfMemory {
        /// The value that was not published.
        value: T,
    },
    /// Only the topic's [`Producer`](crate::Producer) can publish to it.
    SingleProducer {
        /// The value that was not published.
        value: T,
    },
    /// The storage of a durable topic has failed and accepts no more records, or the codec of a
    /// remote topic cannot encode this value.
    Storage {
        /// The value that was not published.
        value: T,
        /// The first failure.
        error: StorageError,
    },
    /// A durable topic cannot [delay](crate::Topic::publish_after) a record, because a crash would
    /// lose it.
    DelayNotDurable {
        /// The value that was not published.
        value: T,
    },
}

impl<T> PublishError<T> {
    /// Returns the value that was not published.
    pub fn into_value(self) -> T {
        self.replace_value(()).1
    }

    pub(crate) fn replace_value<U>(self, value: U) -> (PublishError<U>, T) {
        use PublishError::*;
        match self {
            Full {
                value: old,
                topic,
                partition,
                capacity,
                is_byte_limit,
                timeout,
                gating_group,
                reason,
                source,
            } => (
                Full {
                    value,
                    topic,
                    partition,
                    capacity,
                    is_byte_limit,
                    timeout,
                    gating_group,
                    reason,
                    source,
                },
                old,
            ),
            TooLarge {
                value: old,
                weight,
                max_bytes,
            } => (
                TooLarge {
                    value,
                    weight,
                    max_bytes,
                },
                old,
            ),
            WouldDeadlock {
                value: old,
                topic,
                partition,
                group,
            } => (
                WouldDeadlock {
                    value,
                    topic,
                    partition,
                    group,
                },
                old,
            ),
            DelayQueueFull {
                value: old,
                topic,
                capacity,
                source,
            } => (
                DelayQueueFull {
                    value,
                    topic,
                    capacity,
                    source,
                },
                old,
            ),
            Spawn { value: old } => (Spawn { value }, old),
            OutOfMemory { value: old } => (OutOfMemory { value }, old),
            Closed { value: old, source } => (Closed { value, source }, old),
            Cancelled { value: old, source } => (Cancelled { value, source }, old),
            PartitionNotFound {
                value: old,
                partition,
            } => (PartitionNotFound { value, partition }, old),
            SingleProducer { value: old } => (SingleProducer { value }, old),
            Storage { value: old, error } => (Storage { value, error }, old),
            DelayNotDurable { value: old } => (DelayNotDurable { value }, old),
        }
    }
}

impl<T> fmt::Display for PublishError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full {
                topic,
                partition,
                capacity,
                is_byte_limit,
                timeout,
                gating_group,
                reason,
                ..
            } => {
                match is_byte_limit {
                    true => write!(f, "{topic}/{partition} is full (limit {capacity} bytes)")?,
                    false => write!(f, "{topic}/{partition} is full (capacity {capacity})")?,
                }
                if !timeout.is_zero() {
                    write!(f, " after {timeout:?}")?;
                }
                match (gating_group, reason) {
                    (Some(group), Some(reason)) => {
                        write!(f, " because of group `{group}`: {reason}")
                    }
                    (None, Some(reason)) => write!(f, ": {reason}"),
                    (_, None) => f.write_str(": the topic keeps its backlog and has no groups"),
                }
            }
            Self::TooLarge {
                weight: u64::MAX, ..
            } => f.write_str("publish failed: the weigher panicked or returned `u64::MAX`"),
            Self::TooLarge {
                weight, max_bytes, ..
            } => {
                write!(f, "publish failed: the record weighs {weight} bytes, ")?;
                write!(f, "and the topic's limit is {max_bytes}")
            }
            Self::WouldDeadlock {
                topic,
                partition,
                group,
                ..
            } => {
                write!(f, "publish would deadlock: {topic}/{partition} is full, ")?;
                write!(
                    f,
                    "and stays full until the calling handler of group `{group}` returns"
                )
            }
            Self::DelayQueueFull {
                topic, capacity, ..
            } => {
                write!(
                    f,
                    "the delay queue of {topic} is full (capacity {capacity})"
                )
            }
            Self::Spawn { .. } => {
                f.write_str("publish failed: the thread for delayed records could not be started")
            }
            Self::OutOfMemory { .. } => {
                f.write_str("publish failed: there is not enough memory to store the record")
            }
            Self::Closed { .. } => f.write_str(
                "publish failed: the broker is closed or dropped, or the topic is deleted",
            ),
            Self::Cancelled { .. } => f.write_str("publish was cancelled: the partition is full"),
            Self::PartitionNotFound { partition, .. } => {
                write!(f, "publish failed: unknown partition {partition}")
            }
            Self::SingleProducer { .. } => {
                f.write_str("publish failed: only the topic's `Producer` can publish to it")
            }
            Self::Storage { error, .. } => write!(f, "publish failed: {error}"),
            Self::DelayNotDurable { .. } => {
                f.write_str("publish failed: a durable topic cannot delay records")
            }
        }
    }
}

// This omits the value, so that `unwrap` and `?` work for any `T`.
impl<T> fmt::Debug for PublishError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PublishError")
            .field(&format_args!("{self}"))
            .finish()
    }
}

impl<T> error::Error for PublishError<T> {
    fn source(&self) -> Option<&(dyn error::Error + 'static)> {
        match self {
            Self::Full { source, .. }
            | Self::DelayQueueFull { source, .. }
            | Self::Cancelled { source, .. } => Some(source),
            Self::Closed { source, .. } => Some(source),
            _ => None,
        }
    }
}

/// An error from receiving with a [`Consumer`](crate::Consumer).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RecvError {
    /// `try_recv` found no record to deliver.
    Empty,
    /// `recv_timeout` found no record to deliver in time.
    TimedOut,
    /// There is no record to deliver and the consumer's token has been cancelled.
    Cancelled,
    /// The group has been deleted, or the broker is closing and the consumer's partitions have no
    /// more records.
    ///
    /// A consumer that holds [receipts](crate::Receipt) gets this error once all records have been
    /// delivered. It can still settle them, and can receive again if that leads to a retry. Any
    /// other consumer gets it once all records are settled.
    Closed,
    /// The topic is durable or remote, and the next record of a partition cannot be stored or read.
    /// No other partition has a record to deliver. [`Group::diagnose`](crate::Group::diagnose) has
    /// the details. The kind is `Closed` if the broker has closed and the record is only on disk.
    Storage(StorageErrorKind),
    /// The call asked for at most 0 records, but a batch is never empty.
    ZeroMax,
}

impl fmt::Display for RecvError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Empty => "no record is available",
            Self::TimedOut => "timed out waiting for a record",
            Self::Cancelled => "the receive was cancelled",
            Self::ZeroMax => "a receive must ask for at least one record",
            Self::Closed => "the broker is closed or the group is deleted",
            Self::Storage(kind) => {
                return write!(f, "receive failed: {kind}; see `Group::diagnose`");
            }
        })
    }
}

impl error::Error for RecvError {}

/// An error from acknowledging or otherwise settling records. The call has changed nothing.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SettleError {
    /// The group has taken the records back. Their lease expired, an earlier record was nacked or
    /// released, the group was moved by a seek or deleted, the member left, or the group can no
    /// longer be stored after a close or a failure of storage. A receipt also gets this error after
    /// [`Consumer::ack_through`](crate::Consumer::ack_through) has covered it.
    Fenced,
    /// The offset is already settled, or was not part of this delivery.
    #[non_exhaustive]
    NotInFlight {
        /// The offset that the caller gave.
        offset: u64,
        /// The group's name.
        group: Arc<str>,
        /// The lowest and highest offsets that the group has in flight in the partition.
        in_flight: Option<RangeInclusive<u64>>,
    },
}

impl fmt::Display for SettleError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Fenced => f.write_str(
                "the delivery is fenced: the group has taken the records back, for example after \
                 an expired lease or a seek",
            ),
            Self::NotInFlight {
                offset,
                group,
                in_flight,
            } => {
                write!(f, "offset {offset} is not in flight for {group} ")?;
                match in_flight {
                    Some(range) => write!(f, "({}..{} are)", range.start(), range.end()),
                    None => f.write_str("(nothing is)"),
                }
            }
        }
    }
}

impl error::Error for SettleError {}
