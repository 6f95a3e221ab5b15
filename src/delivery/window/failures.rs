//! What a window remembers of its failures.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use crate::error::Failure;

/// The longest message that a waiting record keeps, in bytes.
const MAX_MESSAGE_LEN: usize = 512;

/// A failure as text. Unlike the user's error, it can be stored, and dropped under a lock.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LastError {
    pub(crate) kind: Box<str>,
    pub(crate) message: Box<str>,
}

impl LastError {
    /// Formats a failure, which runs user code.
    pub(crate) fn of(failure: &Failure) -> Arc<Self> {
        Arc::new(Self {
            kind: failure.kind().into(),
            message: Self::shorten(failure.message()).into(),
        })
    }

    /// Returns as much of the start of `message` as an error keeps.
    pub(crate) fn shorten(mut message: String) -> String {
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_LEN));
        message
    }

    pub(super) fn lease_expired() -> Arc<Self> {
        static ERROR: LazyLock<Arc<LastError>> =
            LazyLock::new(|| LastError::of(&Failure::lease_expired()));

        ERROR.clone()
    }
}

/// Why a record needs a dead letter although no member has just failed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Exhaustion {
    /// The lease of its last attempt has expired.
    LeaseExpired,
    /// The log has lost it before its retry. It had failed with this error, if that is known.
    Lost(Option<Arc<LastError>>),
}

impl Exhaustion {
    /// Returns the error of the dead letter.
    pub(crate) fn to_failure(&self) -> Failure {
        const LOST: &str = "the record was lost before its retry";

        match self {
            Self::LeaseExpired => Failure::lease_expired(),
            Self::Lost(None) => Failure::internal("Lost", LOST),
            Self::Lost(Some(error)) => {
                Failure::internal("Lost", &format!("{LOST}: {}", error.message))
            }
        }
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Failures {
    /// The exhausted records that no member has claimed yet. The thread that has exhausted them may
    /// not run user code, so the next acquire builds their dead letters.
    pub(super) unclaimed: BTreeMap<u64, Exhaustion>,
    /// The number of times that records have been returned for a later retry, or rescheduled.
    pub(super) changes: u64,
    /// The error of the records that wait for their retry in the window, and not in the retry queue.
    pub(super) error_in_window: Option<Arc<LastError>>,
    /// The offset and the error of a [tick](super::halting#ticks) that has halted the window.
    pub(super) tick: Option<(u64, Arc<LastError>)>,
    /// The end of the last records that were [rejected together](super::Window::limit_rejection).
    pub(super) rejected_end: u64,
    /// The result of the last call of [`share`](Self::share).
    shared_error: Option<Arc<LastError>>,
}

impl Failures {
    /// Returns an error that equals `error`. Equal errors in a row share their memory.
    pub(super) fn share(&mut self, error: &Arc<LastError>) -> Arc<LastError> {
        match &self.shared_error {
            Some(shared) if shared == error => shared.clone(),
            _ => self.shared_error.insert(error.clone()).clone(),
        }
    }
}
