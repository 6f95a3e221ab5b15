//! Where a topic is stored.
#![cfg_attr(
    not(feature = "admin"),
    allow(unreachable_pub, reason = "`admin` exports it")
)]

use std::fmt;

/// Where a topic keeps its records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[cfg_attr(
    feature = "serde",
    derive(serde::Serialize, serde::Deserialize),
    serde(rename_all = "lowercase")
)]
#[non_exhaustive]
pub enum BackendKind {
    /// In its rings only.
    Memory,
    /// In the broker's directory.
    Disk,
    /// On a NATS server.
    JetStream,
}

impl fmt::Display for BackendKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Memory => "memory",
            Self::Disk => "disk",
            Self::JetStream => "JetStream",
        })
    }
}
