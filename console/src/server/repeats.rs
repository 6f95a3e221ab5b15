//! Recognizing a repeated change by its `Idempotency-Key`.
//!
//! # Invariants
//!
//! 1. Looking for a key and starting its change are one step, so a change starts once.
//! 2. A change is remembered at least until it has finished.

use std::collections::VecDeque;
use std::hash::{BuildHasher, Hash, RandomState};
use std::sync::{Mutex, PoisonError};

use axum::http::StatusCode;

use super::reply::Reply;
use super::threads::FutureReply;

/// The number of changes that are remembered. It far exceeds the number that can run at once.
const CAPACITY: usize = 1024;

/// The latest changes, oldest first.
#[derive(Default)]
pub(super) struct Repeats {
    changes: Mutex<VecDeque<Change>>,
    hasher: RandomState,
}

struct Change {
    key: Vec<u8>,
    request_hash: u64,
    reply: FutureReply,
}

impl Repeats {
    /// Returns the reply of the change that has `key`, and calls `start` if there is none.
    ///
    /// `request` is everything that a repeat must have in common with the first request.
    pub(super) fn find_or_start(
        &self,
        key: &[u8],
        request: impl Hash,
        start: impl FnOnce() -> Result<FutureReply, Reply>,
    ) -> Result<FutureReply, Reply> {
        let request_hash = self.hasher.hash_one(request);
        let mut changes = self.changes.lock().unwrap_or_else(PoisonError::into_inner);

        if let Some(first) = changes.iter().find(|change| change.key == key) {
            if first.request_hash != request_hash {
                let error = "the `Idempotency-Key` belongs to another request";
                return Err(Reply::problem(StatusCode::CONFLICT, error));
            }
            return Ok(first.reply.clone());
        }

        // A change that cannot start is not remembered, so that the client can try again.
        let reply = start()?;

        if changes.len() >= CAPACITY
            && let Some(oldest) = changes.iter().position(|change| change.reply.is_ready())
        {
            changes.remove(oldest);
        }
        changes.push_back(Change {
            key: key.to_vec(),
            request_hash,
            reply: reply.clone(),
        });
        Ok(reply)
    }
}
