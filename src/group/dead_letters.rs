//! A group's bounded queue of dead letters.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;

use crate::ring::Reader;
use crate::sync::Mutex;
use crate::sync::unwind::{self, ContainedArc};
use crate::types::dead_letter::{AnyDeadLetter, Details};

/// Copies the payload of the record that a reader has borrowed at an offset.
pub(crate) type CopyPayload =
    dyn Fn(&Reader, u64) -> Option<Arc<dyn Any + Send + Sync>> + Send + Sync;
/// Receives each dead letter. It does not panic.
pub(crate) type Hook = dyn Fn(AnyDeadLetter) + Send + Sync;

#[derive(Clone)]
pub(crate) struct DeadLetterConfig {
    pub(crate) capacity: usize,
    pub(crate) copy_payload: ContainedArc<CopyPayload>,
    pub(crate) hook: Option<ContainedArc<Hook>>,
}

impl DeadLetterConfig {
    /// Builds a dead letter and passes it to the hook. Both run user code, so hold no lock.
    pub(super) fn build(&self, reader: &Reader, details: Details) -> AnyDeadLetter {
        let copy = || (self.copy_payload)(reader, details.position.offset);
        let payload = unwind::contain(copy).flatten().map(Into::into);
        let dead_letter = AnyDeadLetter { payload, details };
        if let Some(hook) = &self.hook {
            hook(dead_letter.clone());
        }
        dead_letter
    }
}

pub(crate) struct DeadLetterQueue {
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<AnyDeadLetter>,
    evicted: u64,
}

impl DeadLetterQueue {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, state: Mutex::default() }
    }

    /// Appends a dead letter, and returns the oldest one if the queue was full. The caller must
    /// drop that without holding a lock.
    #[must_use]
    pub(crate) fn push(&self, dead_letter: AnyDeadLetter) -> Option<AnyDeadLetter> {
        let mut state = self.state.lock();
        state.queue.push_back(dead_letter);
        let is_over = state.queue.len() > self.capacity;
        state.evicted += u64::from(is_over);
        is_over.then(|| state.queue.pop_front()).flatten()
    }

    pub(crate) fn pop(&self) -> Option<AnyDeadLetter> {
        self.state.lock().queue.pop_front()
    }

    pub(crate) fn snapshot(&self) -> VecDeque<AnyDeadLetter> {
        self.state.lock().queue.clone()
    }

    pub(crate) fn take_all(&self) -> VecDeque<AnyDeadLetter> {
        std::mem::take(&mut self.state.lock().queue)
    }

    /// Returns the number of dead letters in the queue, and the number evicted so far.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.queue.len() as u64, state.evicted)
    }
}
