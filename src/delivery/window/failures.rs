//! What a window remembers of its failures: their errors, and the throttle.
//!
//! # The throttle
//!
//! A record that waits for a retry holds up no other, so during a total outage every record would
//! use its attempts at once and become a dead letter. After `max_in_flight` failures without an
//! ack, a window therefore starts only that many first attempts a second. Retries are not limited.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use crate::time::Timestamp;
use crate::types::failure::Failure;

/// The time in which a throttled window starts at most `max_in_flight` first attempts.
const THROTTLE_PERIOD: Duration = Duration::from_secs(1);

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
        let mut message = failure.message();

        let mut len = message.len().min(MAX_MESSAGE_LEN);
        while !message.is_char_boundary(len) {
            len -= 1;
        }
        message.truncate(len);

        Arc::new(Self {
            kind: failure.kind().into(),
            message: message.into(),
        })
    }

    pub(super) fn lease_expired() -> Arc<Self> {
        static ERROR: LazyLock<Arc<LastError>> =
            LazyLock::new(|| LastError::of(&Failure::lease_expired()));

        ERROR.clone()
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Failures {
    /// The number of times that records have been returned for a later retry, or rescheduled.
    pub(super) changes: u64,
    /// In partition order, the error of the records that wait for their retry.
    pub(super) error_in_window: Option<Arc<LastError>>,
    /// The result of the last call of [`share`](Self::share).
    shared_error: Option<Arc<LastError>>,
    /// The number of failures since the window had `acked` acks. A later ack ends the series, which
    /// costs that ack nothing.
    in_a_row: u64,
    acked: u64,
    /// The end of the throttle's period, and the first attempts that it has started.
    period_end: Timestamp,
    started: u64,
}

impl Failures {
    /// Returns an error that equals `error`. Equal errors in a row share their memory.
    pub(super) fn share(&mut self, error: &Arc<LastError>) -> Arc<LastError> {
        match &self.shared_error {
            Some(shared) if shared == error => shared.clone(),
            _ => self.shared_error.insert(error.clone()).clone(),
        }
    }

    /// Counts failed attempts. `acked` is the window's number of acks.
    pub(super) fn add(&mut self, count: u64, acked: u64) {
        if acked != self.acked {
            self.end_throttle();
            self.acked = acked;
        }

        self.in_a_row += count;
    }

    pub(super) fn end_throttle(&mut self) {
        self.in_a_row = 0;
        self.period_end = Timestamp::ZERO;
    }

    pub(super) fn is_throttled(&self, limit: u64, acked: u64) -> bool {
        self.in_a_row >= limit && acked == self.acked
    }

    /// Returns how many first attempts a throttled window may start now.
    pub(super) fn budget(&self, limit: u64, now: Timestamp) -> u64 {
        if now >= self.period_end {
            limit
        } else {
            limit.saturating_sub(self.started)
        }
    }

    /// Returns when the budget is renewed.
    pub(super) fn period_end(&self) -> Timestamp {
        self.period_end
    }

    /// Counts first attempts that a throttled window has started.
    pub(super) fn start_first_attempts(&mut self, count: u64, now: Timestamp) {
        if now >= self.period_end {
            self.period_end = now.saturating_add(THROTTLE_PERIOD);
            self.started = 0;
        }

        self.started += count;
    }

    /// Returns the budget of a first attempt that has not reached a handler.
    pub(super) fn cancel_first_attempt(&mut self) {
        self.started = self.started.saturating_sub(1);
    }
}
