//! The exhausted records whose dead letters a job builds; see [`exhausted`](super::exhausted).
//!
//! # Invariants
//!
//! 1. A queue has a job exactly while it is not empty. A record is removed only after its
//!    dead letter is stored, and the thread that adds the first record starts the job.
//! 2. A record is added before the member that has failed it can leave. So a thread that finds no
//!    member, and then an empty queue, knows that the group will commit nothing more.

use std::collections::VecDeque;
use std::error::Error;

use crate::delivery::window::Exhausted;
use crate::position::Position;
use crate::sync::Mutex;
use crate::sync::unwind::ContainedArc;
use crate::time::Timestamp;

/// The failure that has exhausted some records of one partition.
#[derive(Clone)]
pub(super) struct Cause {
    pub(super) partition: u32,
    pub(super) kind: &'static str,
    pub(super) error: ContainedArc<dyn Error + Send + Sync>,
    pub(super) failed_at: Timestamp,
}

impl Cause {
    pub(super) fn position_of(&self, record: Exhausted) -> Position {
        Position {
            partition: self.partition,
            offset: record.offset,
        }
    }
}

/// The exhausted records of one partition that wait for its job, oldest first. The window's
/// `max_in_flight` bounds their number. The lock is taken after the window's.
#[derive(Default)]
pub(in crate::group) struct ExhaustedQueue(Mutex<VecDeque<(Exhausted, Cause)>>);

impl ExhaustedQueue {
    /// Adds records. Returns `true` if the caller must start the job.
    pub(super) fn push(&self, records: &[Exhausted], cause: &Cause) -> bool {
        let mut queue = self.0.lock();
        let was_empty = queue.is_empty();

        queue.extend(records.iter().map(|&record| (record, cause.clone())));
        was_empty
    }

    pub(super) fn first(&self) -> (Exhausted, Cause) {
        self.0.lock().front().cloned().expect("invariant 1")
    }

    /// Removes the first record, and returns `true` if that was the last. The caller must have a
    /// clone of its cause, so that the user's error is not dropped under the lock.
    pub(super) fn finish_first(&self) -> bool {
        let mut queue = self.0.lock();

        queue.pop_front();
        queue.is_empty()
    }

    pub(in crate::group) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }
}
