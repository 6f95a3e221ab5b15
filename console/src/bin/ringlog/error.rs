//! Exit statuses, and the errors that end a command.

use std::process::ExitCode;

use ringlog::Error;
use ringlog::error::StorageErrorKind;

pub(crate) type Result<T> = std::result::Result<T, CommandError>;

/// An exit status. The help has their meanings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Status {
    Success = 0,
    Failed = 1,
    Usage = 2,
    Unreachable = 3,
    NotAuthorized = 4,
    NotFound = 5,
    Unhealthy = 6,
    Declined = 7,
    Partial = 8,
}

impl From<Status> for ExitCode {
    fn from(status: Status) -> Self {
        Self::from(status as u8)
    }
}

/// The reason why a command cannot continue.
#[derive(Debug)]
pub(crate) struct CommandError {
    pub(crate) status: Status,
    pub(crate) message: String,
    /// Sentences that say what to do about it.
    pub(crate) hints: Vec<String>,
}

impl CommandError {
    pub(crate) fn new(status: Status, message: impl AsRef<str>) -> Self {
        Self {
            status,
            message: message.as_ref().into(),
            hints: Vec::new(),
        }
    }

    pub(crate) fn usage(message: impl AsRef<str>) -> Self {
        Self::new(Status::Usage, message)
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }
}

impl From<Error> for CommandError {
    fn from(error: Error) -> Self {
        let failure = |status| Self::new(status, error.to_string());

        match &error {
            Error::TopicNotFound(_) | Error::GroupNotFound(_) | Error::PartitionNotFound(_) => {
                failure(Status::NotFound)
            }
            Error::InvalidConfig { .. } | Error::OffsetOutOfRange { .. } => failure(Status::Usage),
            Error::OutdatedSeekPlan { .. } => failure(Status::Declined),
            Error::Storage(storage) => match storage.kind() {
                StorageErrorKind::NotFound => failure(Status::NotFound)
                    .hint("--dir takes the directory that the program passes to `Broker::open`."),
                StorageErrorKind::Locked => failure(Status::Unreachable)
                    .hint("Stop the program that uses it, or reach its console with --url."),
                StorageErrorKind::DiskFull => failure(Status::Failed)
                    .hint("Make room on that disk, or put the directory on another disk."),
                StorageErrorKind::Corrupt | StorageErrorKind::Truncated => {
                    failure(Status::Unhealthy)
                }
                _ => failure(Status::Failed),
            },
            _ => failure(Status::Failed),
        }
    }
}
