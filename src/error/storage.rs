//! The errors of the storage of durable and remote topics.

use std::{error, fmt};

/// A failure to open, write or read the storage of durable or remote topics.
///
/// Its message has the details, such as the file, the record or the operating system's error.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct StorageError {
    kind: StorageErrorKind,
    details: String,
}

/// The cause of a [`StorageError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
#[cfg_attr(feature = "serde", serde(rename_all = "snake_case"))]
#[non_exhaustive]
pub enum StorageErrorKind {
    /// The disk is full, or a quota or a file size limit has been reached.
    DiskFull,
    /// The operating system has reported another error.
    Io,
    /// A checksum does not match, or the file is damaged in another way.
    Corrupt,
    /// The file is shorter than the data that was stored in it.
    Truncated,
    /// Another broker, in this process or another one, has the directory open.
    Locked,
    /// The directory has no data file.
    NotFound,
    /// The target of a backup or a salvage already has a data file.
    AlreadyExists,
    /// The directory was written in a format that this version of ringlog does not know.
    UnknownVersion,
    /// The topic is stored with a different number of partitions.
    PartitionCount,
    /// An offset store has an offset from an [epoch](crate::Topic::epoch) that the topic never had,
    /// for example because the directory was restored from a backup.
    UnknownEpoch,
    /// The codec failed or panicked while it encoded a value.
    Encode,
    /// The codec failed or panicked while it decoded a value. The stored bytes are intact.
    Decode,
    /// The broker has closed its directory or its connection, or the topic has been deleted.
    Closed,
    /// The NATS server cannot be reached, does not answer, or has no leader for a stream.
    Unreachable,
    /// The NATS server has rejected the client's credentials.
    Unauthorized,
    /// The NATS server, or the client's account, does not have JetStream enabled.
    JetStreamDisabled,
    /// The NATS server is older than 2.10.27.
    ServerTooOld,
    /// The topic or the group is stored with settings that its declaration cannot change.
    SettingsMismatch,
    /// The NATS server has refused a request, for example because its storage is full.
    Rejected,
}

impl StorageError {
    pub(crate) fn new(kind: StorageErrorKind, details: impl fmt::Display) -> Self {
        Self {
            kind,
            details: details.to_string(),
        }
    }

    /// Creates an error about a data file, which names the remedy if the file may be damaged.
    pub(crate) fn damaged(kind: StorageErrorKind, details: impl fmt::Display) -> Self {
        let remedy = match kind {
            StorageErrorKind::Corrupt | StorageErrorKind::Truncated => {
                "; restore a backup, or salvage the directory"
            }
            StorageErrorKind::UnknownVersion => "; use the version that wrote it",
            _ => "",
        };

        Self::new(kind, format_args!("{details}{remedy}"))
    }

    pub(crate) fn details(&self) -> &str {
        &self.details
    }

    /// Returns the cause of the error.
    pub fn kind(&self) -> StorageErrorKind {
        self.kind
    }
}

impl fmt::Display for StorageError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.kind, self.details)
    }
}

impl error::Error for StorageError {}

impl fmt::Display for StorageErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::DiskFull => "the disk is full",
            Self::Io => "an I/O operation failed",
            Self::Corrupt => "the stored data is corrupt",
            Self::Truncated => "the data file is truncated",
            Self::Locked => "another broker has the directory open",
            Self::NotFound => "the directory has no data file",
            Self::AlreadyExists => "the directory already has a data file",
            Self::UnknownVersion => "the storage format has an unknown version",
            Self::PartitionCount => "the number of partitions has changed",
            Self::UnknownEpoch => "a saved offset belongs to other records",
            Self::Encode => "a value cannot be encoded",
            Self::Decode => "a stored value cannot be decoded",
            Self::Closed => "the storage is closed",
            Self::Unreachable => "the NATS server is unavailable",
            Self::Unauthorized => "the NATS server has rejected the credentials",
            Self::JetStreamDisabled => "JetStream is not enabled",
            Self::ServerTooOld => "the NATS server is too old",
            Self::SettingsMismatch => "the stored settings are different",
            Self::Rejected => "the NATS server has rejected a request",
        })
    }
}
