//! The error of a publish.

use std::error::Error;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use super::halt::Halt;
use super::refusal::{self, Backpressure};
use super::status::{PartitionStatus, WAITS_FOR_RECEIPTS};
use super::storage::{StorageError, StorageErrorKind};
use crate::position::Position;

/// An error from publishing: the value, and the reason.
///
/// Publishing the value again creates no duplicate, unless the kind is
/// [`Unconfirmed`](PublishErrorKind::Unconfirmed). Only a durable or remote topic returns that.
///
/// Calls that publish from a vector or reserve a slot have `()` as the value. The former may
/// already have published earlier values, and leave the others in the vector.
///
/// # Examples
///
/// ```
/// # use ringlog::*;
/// # let broker = Broker::new();
/// # let jobs = broker.create_topic("jobs", TopicConfig::<u32>::new())?;
/// use ringlog::PublishErrorKind::Full;
///
/// match jobs.try_publish(7) {
///     Ok(position) => println!("published at {position}"),
///     Err(PublishError { value, kind: Full { .. } }) => println!("shedding job {value}"),
///     Err(error) => return Err(error.into()),
/// }
/// # Ok::<(), Error>(())
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct PublishError<T> {
    /// The value that the call was to publish.
    pub value: T,
    /// The reason.
    pub kind: PublishErrorKind,
}

impl<T> PublishError<T> {
    /// Returns the value that the call was to publish.
    pub fn into_value(self) -> T {
        self.value
    }
}

impl<T> fmt::Display for PublishError<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.kind.fmt(f)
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

impl<T> Error for PublishError<T> {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.kind.source()
    }
}

/// The reason why a publish has failed.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum PublishErrorKind {
    /// The partition stayed full for as long as the call could wait, or a
    /// [halt](crate::GroupConfig::halt_on_failure) keeps it full. A remote topic is full when
    /// too many of its records are unconfirmed. The error's message names the group that is
    /// furthest behind and what that group is waiting for.
    #[non_exhaustive]
    Full {
        /// The topic's name.
        topic: Arc<str>,
        /// The partition that is full.
        partition: u32,
        /// What the gating group is waiting for. [`Group::diagnose`](crate::Group::diagnose) has
        /// the details.
        reason: Option<PartitionStatus>,
        /// Whether the partition has reached a limit in bytes, such as `max_disk_bytes`, and not a
        /// limit on the number of records.
        is_byte_limit: bool,
        /// The limit that was reached: the byte limit, the partition's capacity, or the gating
        /// group's [own](crate::Overflow::Block).
        capacity: u64,
        /// How long the call was allowed to wait. It is zero if a halt has ended the wait.
        timeout: Duration,
        /// The group that is furthest behind, or `None` if the topic has no groups or is waiting
        /// for its storage.
        gating_group: Option<Arc<str>>,
        /// The [halt](crate::GroupConfig::halt_on_failure) that has ended the wait, with the error
        /// that caused it. A call that may not wait, such as `try_publish`, has only the `reason`,
        /// because it must not allocate.
        halt: Option<Box<Halt>>,
        /// Whether the gating group [waits for receipts](crate::stats::Diagnosis::waits_for_receipts). A
        /// call that may not wait does not find that out, because it must not take a lock.
        waits_for_receipts: bool,
        #[doc(hidden)]
        source: Backpressure,
    },
    /// The topic is remote, and the record exceeds the size limit of its NATS server or its stream.
    #[non_exhaustive]
    TooLarge {
        /// The size of the encoded record in bytes.
        size: u64,
        /// The limit in bytes.
        max_bytes: u64,
    },
    /// A handler has published to a full partition of its own topic. Such a publish never waits,
    /// because the partition may stay full until the handler returns. It also fails if another
    /// group has filled the partition. It does wait for the storage of a durable or remote topic.
    /// [`publish_after`](crate::Topic::publish_after) keeps a record aside until there is room.
    ///
    /// A *handler* is a push handler, a dead-letter hook, or the closure of
    /// [`Consumer::for_each`](crate::Consumer::for_each), `for_each_batch` or `run`. If they are
    /// nested, only the innermost one counts. An async publish belongs to the handler that first
    /// polls it.
    ///
    /// Any other cycle of full topics stalls, as one of bounded channels does. Declare it with
    /// [`Group::output`](crate::Group::output) to have it refused, and give one of its groups an
    /// [overflow policy](crate::Overflow) that drops records to break it.
    #[non_exhaustive]
    WouldDeadlock {
        /// The topic's name.
        topic: Arc<str>,
        /// The partition that is full.
        partition: u32,
        /// The handler's group.
        group: Arc<str>,
    },
    /// The broker is closing or closed, or the topic has [ended](crate::Topic::finish) or been
    /// deleted. An [output](crate::Group::output) also returns this when its group stops while it
    /// waits.
    #[non_exhaustive]
    Closed {
        #[doc(hidden)]
        source: refusal::Closed,
    },
    /// The handle's token has been cancelled, and the call would have had to wait for capacity or
    /// for the disk.
    #[non_exhaustive]
    Cancelled {
        #[doc(hidden)]
        source: Backpressure,
    },
    /// The caller, the partitioner or the level function chose a partition that does not exist.
    #[non_exhaustive]
    PartitionNotFound {
        /// The partition that was chosen.
        partition: u32,
    },
    /// The topic has as many [delayed](crate::Topic::publish_after) records as it allows.
    #[non_exhaustive]
    DelayQueueFull {
        /// The topic's name.
        topic: Arc<str>,
        /// The topic's [`delay_capacity`](crate::TopicConfig::delay_capacity), or a number of bytes
        /// if `is_byte_limit` is set.
        capacity: u64,
        /// Whether a durable topic has too many bytes of delayed records that are not on disk yet.
        /// The publish can succeed after a `flush`.
        is_byte_limit: bool,
        #[doc(hidden)]
        source: Backpressure,
    },
    /// The thread that publishes the topic's delayed records could not be started.
    Spawn,
    /// There is not enough memory to store the record. A later publish may succeed; see
    /// [`TopicConfig::capacity`](crate::TopicConfig::capacity).
    OutOfMemory,
    /// Only the topic's [`Producer`](crate::Producer) can publish to it.
    SingleProducer,
    /// [Reserving](crate::Producer::reserve) a slot needs a topic with a
    /// [factory](crate::TopicConfig::factory).
    NoFactory,
    /// The topic has several partitions, so the call must [name one](crate::Producer::reserve_to).
    PartitionRequired,
    /// The storage of a durable topic has failed and accepts no more records, the topic's codec
    /// cannot [encode](crate::error::StorageErrorKind::Encode) this value or decode it again, or
    /// the stream of a remote topic cannot store it.
    #[non_exhaustive]
    Storage {
        /// The reason. If the storage has failed, this is its first failure.
        error: StorageError,
    },
    /// A durable or remote topic has accepted the record, but the wait for its storage has failed
    /// or ended early. **The record may be stored**, so publishing the value again can create a
    /// duplicate. After a timeout or a cancellation, the broker goes on storing it.
    ///
    /// A durable topic returns a decoded copy of the value. For a batch, the error applies to the
    /// values that have left the vector, and those do not return.
    #[non_exhaustive]
    Unconfirmed {
        /// The position of a single, immediate record of a durable topic. Pass it to
        /// `Topic::confirm` to go on waiting. In the other cases, call `flush`.
        position: Option<Position>,
        /// What has ended the wait.
        reason: UnconfirmedReason,
    },
    /// The call would wait for the disk or the server on the very thread that stores the record.
    /// That thread runs some of your code, such as codecs and wakers, which can use `try_publish`.
    StorageThread,
}

/// The reason why a publish is [unconfirmed](PublishErrorKind::Unconfirmed).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum UnconfirmedReason {
    /// The call's timeout, or the limit of
    /// [`block_when_full`](crate::TopicConfig::block_when_full), has passed.
    TimedOut,
    /// The handle's token has been cancelled.
    Cancelled,
    /// The broker has closed its connection to the server.
    Closed,
    /// The storage has failed, has refused the record, or has been closed or deleted.
    Storage(StorageError),
}

impl fmt::Display for UnconfirmedReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TimedOut => f.write_str("the wait for the storage timed out"),
            Self::Cancelled => f.write_str("the wait for the storage was cancelled"),
            Self::Closed => f.write_str("the broker has closed"),
            Self::Storage(error) => error.fmt(f),
        }
    }
}

impl UnconfirmedReason {
    fn is_close_or_deletion(&self) -> bool {
        match self {
            Self::Closed => true,
            Self::Storage(error) => error.kind() == StorageErrorKind::Closed,
            Self::TimedOut | Self::Cancelled => false,
        }
    }
}

impl PublishErrorKind {
    pub(crate) fn with_value<T>(self, value: T) -> PublishError<T> {
        PublishError { value, kind: self }
    }
}

impl fmt::Display for PublishErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Full {
                topic,
                reason: Some(reason @ PartitionStatus::DiskFull),
                ..
            } => write!(
                f,
                "{topic} needs free space or a compacted directory: {reason}"
            ),
            Self::Full {
                topic,
                partition,
                capacity,
                is_byte_limit,
                timeout,
                gating_group,
                reason,
                halt,
                waits_for_receipts,
                ..
            } => {
                if *is_byte_limit {
                    write!(f, "{topic}/{partition} is full (limit {capacity} bytes)")?;
                } else {
                    write!(f, "{topic}/{partition} is full (capacity {capacity})")?;
                }

                if !timeout.is_zero() {
                    write!(f, " after {timeout:?}")?;
                }

                if let Some(halt) = halt {
                    return write!(f, " because {halt}");
                }

                match (gating_group, reason) {
                    (Some(group), Some(reason @ PartitionStatus::Halted)) => {
                        write!(f, " because of group `{group}`: {reason} ")?;
                        f.write_str("(its stats and the report of a close have the error)")
                    }
                    (Some(group), Some(reason)) if *waits_for_receipts => {
                        write!(
                            f,
                            " because of group `{group}`: {reason}, and {WAITS_FOR_RECEIPTS}"
                        )
                    }
                    (Some(group), Some(reason)) => {
                        write!(f, " because of group `{group}`: {reason}")
                    }
                    (None, Some(reason)) => write!(f, ": {reason}"),
                    (_, None) => f.write_str(": the topic keeps its backlog and has no groups"),
                }
            }
            Self::TooLarge {
                size, max_bytes, ..
            } => {
                write!(f, "publish failed: the record has {size} bytes, ")?;
                write!(f, "and the topic's limit is {max_bytes}")
            }
            Self::WouldDeadlock {
                topic,
                partition,
                group,
                ..
            } => {
                write!(f, "publish would deadlock: {topic}/{partition} is full, ")?;
                write!(f, "and a handler of its group `{group}` cannot wait for it")?;
                f.write_str("; use `publish_after`, with a sufficient `delay_capacity`")
            }
            Self::DelayQueueFull {
                topic,
                capacity,
                is_byte_limit: true,
                ..
            } => {
                write!(f, "the delay queue of {topic} is full ")?;
                write!(f, "(limit {capacity} bytes that are not on disk yet)")
            }
            Self::DelayQueueFull {
                topic, capacity, ..
            } => {
                write!(
                    f,
                    "the delay queue of {topic} is full (capacity {capacity})"
                )
            }
            Self::Spawn => {
                f.write_str("publish failed: the thread for delayed records could not be started")
            }
            Self::OutOfMemory => {
                f.write_str("publish failed: there is not enough memory to store the record")
            }
            Self::Closed { source } if source.is_by_topic() => f.write_str(
                "publish failed: the topic is finished or deleted, or its `Producer` is dropped",
            ),
            Self::Closed { .. } => f.write_str(
                "publish failed: the broker is closed or dropped, or the member is stopping \
                 (while a close drains, only handlers and `Group::output` can publish; a pipeline \
                 can also end before the close, by dropping each `Producer` or calling \
                 `Topic::finish`)",
            ),
            Self::Cancelled { .. } => f.write_str("publish was cancelled instead of waiting"),
            Self::PartitionNotFound { partition } => {
                write!(f, "publish failed: unknown partition {partition}")
            }
            Self::SingleProducer => {
                f.write_str("publish failed: only the topic's `Producer` can publish to it")
            }
            Self::NoFactory => {
                f.write_str("publish failed: reserving a slot needs `TopicConfig::factory`")
            }
            Self::PartitionRequired => {
                f.write_str("publish failed: the topic has several partitions; use `reserve_to`")
            }
            Self::Storage { error } => write!(f, "publish failed: {error}"),
            Self::Unconfirmed { reason, .. } => {
                write!(f, "the record may or may not be stored: {reason}")
            }
            Self::StorageThread => f.write_str(
                "publish would deadlock: this thread stores the record, so it cannot wait for \
                 that; use `try_publish`, or `TopicConfig::manual_confirm` for a delayed record",
            ),
        }
    }
}

// `main` and `unwrap` print this, so it shows the message instead of the hidden fields.
impl fmt::Debug for PublishErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PublishErrorKind")
            .field(&format_args!("{self}"))
            .finish()
    }
}

impl Error for PublishErrorKind {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Self::Full { source, .. }
            | Self::DelayQueueFull { source, .. }
            | Self::Cancelled { source } => Some(source),
            Self::Closed { source } => Some(source),
            Self::Unconfirmed { reason, .. } if reason.is_close_or_deletion() => {
                Some(&refusal::Ended)
            }
            _ => None,
        }
    }
}

#[cfg(all(test, target_pointer_width = "64"))]
mod tests {
    use super::*;

    #[test]
    fn result_adds_88_bytes_to_the_value() {
        assert!(size_of::<Result<Position, PublishError<u64>>>() <= 96);
    }
}
