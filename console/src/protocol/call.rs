//! What all calls have in common.

use ringlog::Error;
use ringlog::admin::Admin;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

pub(super) use self::sealed::Sealed;

mod sealed {
    /// A console serves a fixed set of calls, so another implementation would have no route.
    #[allow(unreachable_pub, reason = "it is a bound of a public trait")]
    pub trait Sealed {}
}

/// What a request does. No permission implies another.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Permission {
    /// Seeing names, counts, offsets and health.
    View,
    /// Reading payloads, keys, and the error messages of handlers, codecs and offset stores.
    ReadData,
    /// Pausing, resuming, seeking, retrying, redriving, deleting and backing up.
    Change,
}

impl Permission {
    /// Every permission.
    pub const ALL: [Self; 3] = [Self::View, Self::ReadData, Self::Change];
}

/// What the sender of a request can do.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Session {
    /// The permissions that the access policy gives it.
    pub permissions: Vec<Permission>,
    /// Whether the console has a directory for [backups](crate::protocol::Backup).
    pub backups: bool,
}

/// The body of a response that reports a failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Problem {
    /// What has gone wrong, for people. It quotes user code only to a caller with
    /// [`ReadData`](Permission::ReadData).
    pub error: String,
    /// Whether a part of the change has been made nevertheless.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub partial: bool,
}

/// A request to the admin API. Other crates cannot implement it.
pub trait Call: Sealed + Serialize + DeserializeOwned + Send + 'static {
    /// The last segment of its path.
    const NAME: &str;
    /// The permission that it needs.
    const PERMISSION: Permission;
    /// The body of its response.
    type Output: Serialize + DeserializeOwned + Send + 'static;

    /// Carries it out. This blocks.
    ///
    /// # Errors
    ///
    /// Returns the error of the [`Admin`] method that it calls.
    fn run(&self, admin: &Admin) -> Result<Self::Output, Error>;
}
