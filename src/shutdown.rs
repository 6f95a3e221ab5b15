//! The signals with which a broker tells its threads that it is closing, or that a part has stopped.
//!
//! Every close cancels three tokens, in this order:
//!
//! 1. `closing`, before it waits for the groups.
//! 2. `sealed`, once no topic accepts records, and before it closes the backends.
//! 3. `stopped`, once its report is available.
//!
//! The other signals pass information to a close, a drain or `wait_until_done`.
//! `broker::close::steps` describes what a close does between the tokens.

use std::mem;
use std::sync::{Arc, OnceLock};

use crate::stats::BrokerState;
use crate::sync::Mutex;
use crate::wait::CancellationToken;

/// The signals of one broker.
#[derive(Default)]
pub(crate) struct Shutdown {
    /// Cancelled when the broker begins to close.
    pub(crate) closing: CancellationToken,
    /// Cancelled when the close has sealed all topics, before it closes the backends.
    pub(crate) sealed: CancellationToken,
    /// Cancelled when the close has finished, after it has stored its report.
    pub(crate) stopped: CancellationToken,
    /// Cancelled when a later `close_timeout` expires, which ends a close that has no deadline.
    pub(crate) interrupted: CancellationToken,

    /// Describes the first destructor of a push handler that has panicked or failed to publish.
    pub(crate) failed_destructor: OnceLock<String>,
    /// A token for each job that builds dead letters. Such a job can outlive its group.
    dead_letter_jobs: Mutex<Vec<CancellationToken>>,

    /// Cancelled and replaced whenever a group halts, storage fails or stops, or a close ends. A
    /// caller that waits for the whole broker must then look at all of its groups again.
    next_stop: Mutex<CancellationToken>,
    /// Cancelled when a group first halts. Until then, publishers and stages look for no halt.
    first_halt: CancellationToken,
    /// Set before `first_halt` is cancelled, and so before that halt can make a publish fail.
    first_halted_partition: OnceLock<HaltedPartition>,
}

/// Identifies a partition of a group that has halted.
pub(crate) struct HaltedPartition {
    pub(crate) topic: Arc<str>,
    pub(crate) group: Arc<str>,
    pub(crate) partition: u32,
}

impl Shutdown {
    /// Returns `true` once a close has begun, and also after it has finished.
    #[inline]
    pub(crate) fn is_closing(&self) -> bool {
        self.closing.is_cancelled()
    }

    /// Returns how far the broker's close has got.
    pub(crate) fn state(&self) -> BrokerState {
        if self.stopped.is_cancelled() {
            BrokerState::Stopped
        } else if self.is_closing() {
            BrokerState::Draining
        } else {
            BrokerState::Running
        }
    }

    /// Returns the token that a new job which builds dead letters must cancel when it has finished.
    pub(crate) fn begin_dead_letter_job(&self) -> CancellationToken {
        let finished = CancellationToken::new();

        let mut jobs = self.dead_letter_jobs.lock();
        jobs.retain(|job| !job.is_cancelled());
        jobs.push(finished.clone());

        finished
    }

    /// Returns the tokens of the jobs that may still be building dead letters.
    pub(crate) fn dead_letter_jobs(&self) -> Vec<CancellationToken> {
        self.dead_letter_jobs.lock().clone()
    }

    /// Returns a token that is cancelled by the next [`announce_stop`](Self::announce_stop).
    pub(crate) fn next_stop(&self) -> CancellationToken {
        self.next_stop.lock().clone()
    }

    /// Returns `true` if any group of the broker has ever halted.
    pub(crate) fn has_had_halt(&self) -> bool {
        self.first_halt.is_cancelled()
    }

    /// Returns where the broker has had its first halt. That halt may have been repaired since.
    pub(crate) fn first_halted_partition(&self) -> Option<&HaltedPartition> {
        self.first_halted_partition.get()
    }

    /// Announces a halt, which the caller has already made visible.
    pub(crate) fn announce_halt(&self, halted: HaltedPartition) {
        self.first_halted_partition.get_or_init(|| halted);
        self.first_halt.cancel();
        self.announce_stop();
    }

    /// Announces that a group, the storage or the whole broker has stopped. The caller has already
    /// made that visible.
    pub(crate) fn announce_stop(&self) {
        let token = mem::take(&mut *self.next_stop.lock());
        token.cancel();
    }
}
