//! A group's bounded queue of dead letters.

use std::any::{Any, TypeId};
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
    /// The type of the user's copy function, if that has no state, so that its type identifies it.
    pub(crate) copy_type: Option<TypeId>,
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

/// The ids of a group's dead letters. Those in a redrive are lower than the queued ones.
#[cfg(feature = "durable")]
#[derive(Clone, Default, PartialEq)]
pub(crate) struct DeadLetterIds {
    pub(crate) in_redrive: Vec<u64>,
    pub(crate) queued: std::ops::Range<u64>,
}

pub(crate) struct DeadLetterQueue {
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    queue: VecDeque<AnyDeadLetter>,
    /// The id of the next dead letter. The queue has the consecutive ids before it.
    next_id: u64,
    /// The dead letters that a redrive has taken. A durable topic keeps them on disk meanwhile.
    in_redrive: Vec<(u64, AnyDeadLetter)>,
    evicted: u64,
}

impl State {
    fn first_id(&self) -> u64 {
        self.next_id - self.queue.len() as u64
    }

    #[cfg(feature = "durable")]
    fn ids(&self) -> DeadLetterIds {
        let in_redrive = self.in_redrive.iter().map(|(id, _)| *id).collect();
        DeadLetterIds { in_redrive, queued: self.first_id()..self.next_id }
    }
}

impl DeadLetterQueue {
    /// Creates a queue with the newest of the `restored` dead letters.
    pub(super) fn new(capacity: usize, restored: Vec<AnyDeadLetter>) -> Self {
        let queue = Self { capacity, state: Mutex::default() };
        restored.into_iter().for_each(|dead_letter| drop(queue.push(dead_letter)));
        queue
    }

    /// Appends a dead letter, and returns the oldest one if the queue was full. The caller must
    /// drop that without holding a lock.
    #[must_use]
    pub(crate) fn push(&self, dead_letter: AnyDeadLetter) -> Option<AnyDeadLetter> {
        let mut state = self.state.lock();
        state.queue.push_back(dead_letter);
        state.next_id += 1;
        let is_over = state.queue.len() > self.capacity;
        state.evicted += u64::from(is_over);
        is_over.then(|| state.queue.pop_front()).flatten()
    }

    #[cfg(feature = "jetstream")]
    pub(crate) fn pop_oldest(&self) -> Option<AnyDeadLetter> {
        self.state.lock().queue.pop_front()
    }

    /// Takes the oldest dead letter. The caller must pass its id to
    /// [`end_redrive`](Self::end_redrive).
    pub(crate) fn begin_redrive(&self) -> Option<(u64, AnyDeadLetter)> {
        let mut state = self.state.lock();
        let oldest = (state.first_id(), state.queue.pop_front()?);
        state.in_redrive.push(oldest.clone());
        Some(oldest)
    }

    pub(crate) fn end_redrive(&self, id: u64) {
        let mut state = self.state.lock();
        let index = state.in_redrive.iter().position(|(other, _)| *other == id);
        let removed = index.map(|index| state.in_redrive.remove(index));
        drop((state, removed));
    }

    /// Returns the ids of all dead letters, and the dead letters from `first_id` on.
    #[cfg(feature = "durable")]
    pub(crate) fn since(&self, first_id: u64) -> (DeadLetterIds, Vec<(u64, AnyDeadLetter)>) {
        let state = self.state.lock();
        let in_redrive = state.in_redrive.iter().map(|(id, dead_letter)| (*id, dead_letter));
        let known = first_id.saturating_sub(state.first_id()) as usize;
        let queued = (state.first_id()..state.next_id).zip(&state.queue).skip(known);
        let new = in_redrive.filter(|(id, _)| *id >= first_id).chain(queued);
        (state.ids(), new.map(|(id, dead_letter)| (id, dead_letter.clone())).collect())
    }

    #[cfg(feature = "durable")]
    pub(crate) fn ids(&self) -> DeadLetterIds {
        self.state.lock().ids()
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
