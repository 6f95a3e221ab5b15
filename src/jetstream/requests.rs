//! What any process can ask of a partition's owner.
//!
//! # Protocol
//!
//! 1. The caller adds a [`Request`] to the partition's entry, and makes the owner read that.
//! 2. The owner carries the request out, as [`redrive`](super::redrive) and
//!    [`control`](super::control) describe.
//! 3. The owner removes the request once the server has its result, or if it no longer applies.
//!
//! Until then, each new owner finds the request and starts again. A seek removes all requests.

use serde::{Deserialize, Serialize};

use crate::dead_letter::DeadLetterId;

/// The most requests in an entry, which each commit writes again.
const MAX_REQUESTS: usize = 2048;

/// No request has more bytes as JSON.
const MAX_JSON_LEN: usize = 64;

/// Returns the most requests that an entry may have. They may use an eighth of a message, because
/// the [checkpoint](super::checkpoint) needs most of it.
pub(super) fn max_requests(max_payload: usize) -> usize {
    MAX_REQUESTS.min(max_payload / 8 / MAX_JSON_LEN)
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Request {
    /// Redrive the dead letter with this id, whose record has this offset.
    Redrive(DeadLetterId, u64),
    /// End the backoff of the record at this offset, if it still has this many failed attempts.
    Retry(u64, u32),
    /// Make a dead letter of the failed record at this offset.
    DeadLetter(u64),
}

impl Request {
    /// Returns the id of the dead letter and the offset of its record, if this is a redrive.
    pub(super) fn as_redrive(&self) -> Option<(DeadLetterId, u64)> {
        match *self {
            Self::Redrive(id, offset) => Some((id, offset)),
            Self::Retry(..) | Self::DeadLetter(_) => None,
        }
    }

    /// Adds this to `requests` unless they have it. Returns `false` if they have reached `limit`.
    pub(super) fn add_to(self, requests: &mut Vec<Self>, limit: usize) -> bool {
        if requests.contains(&self) {
            return true;
        }

        let has_room = requests.len() < limit;
        if has_room {
            requests.push(self);
        }
        has_room
    }
}
