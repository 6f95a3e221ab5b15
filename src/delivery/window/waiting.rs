//! What is known about a record that waits, apart from where it waits.

use std::sync::Arc;

use super::failures::LastError;
use super::spans::Deferral;
use crate::time::Timestamp;

/// A record that has failed, or is in the retry queue. A checkpoint keeps this across a restart.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WaitingRecord {
    /// The number of attempts that have failed.
    pub(crate) attempts: u32,
    /// Whether the lease of its last attempt has expired, so that it only needs its dead letter.
    /// `attempts` alone does not show that, because a record can reach the limit without being
    /// exhausted if it fails together with others.
    pub(crate) is_exhausted: bool,
    /// Whether its handler has postponed it, and it has not failed since.
    pub(crate) is_postponed: bool,
    /// When its last retry was or will be due, on the broker's clock.
    pub(crate) due: Timestamp,
    /// The key hash, in key order. If it is missing there, a member hashes the key again.
    pub(crate) key: Option<u64>,
    pub(crate) key_name: Option<Arc<str>>,
    pub(crate) error: Option<Arc<LastError>>,
}

impl WaitingRecord {
    /// Returns `false` if the record only waits for its key.
    pub(crate) fn has_due_time(&self) -> bool {
        self.attempts > 0 || self.is_postponed
    }

    pub(super) fn deferral(&self) -> Deferral {
        if self.is_postponed {
            Deferral::Postponed
        } else {
            Deferral::None
        }
    }
}
