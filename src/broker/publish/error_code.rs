//! The reason for a failed publish, without the details.

use crate::log::{AppendError, Limit};

/// Stands for the [`PublishErrorKind`](crate::PublishErrorKind) of the same name. It is small, so
/// that returning it costs a success nothing.
#[derive(Clone, Copy)]
pub(in crate::broker) enum ErrorCode {
    Full(Limit),
    /// The partition is full because a group has halted.
    Halted(Limit),
    OutOfMemory,
    Closed,
    Cancelled,
    WouldDeadlock,
    PartitionNotFound,
    SingleProducer,
    DelayQueueFull,
    Spawn,
    StorageThread,
}

impl From<AppendError> for ErrorCode {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::OutOfMemory => Self::OutOfMemory,
            AppendError::Sealed => Self::Closed,
        }
    }
}
