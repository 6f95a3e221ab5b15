//! A group's bounded queue of dead letters.
//!
//! The capacity applies only to the dead letters that the group has added since it was declared.
//! Those that it has restored are never evicted, so that no declaration can remove stored data.

use std::any::{Any, TypeId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rangemap::RangeSet;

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
    /// Whether a record that cannot be decoded becomes a dead letter instead of stopping the group.
    pub(crate) takes_undecodable: bool,
    pub(crate) copy_payload: ContainedArc<CopyPayload>,
    /// The type of the user's copy function, if that has no state, so that its type identifies it.
    pub(crate) copy_type: Option<TypeId>,
    pub(crate) hook: Option<ContainedArc<Hook>>,
}

impl DeadLetterConfig {
    /// Builds a dead letter and passes it to the hook. Both run user code, so hold no lock.
    pub(super) fn build(&self, reader: &Reader, details: Details) -> AnyDeadLetter {
        // A copy that panics leaves the dead letter without a payload.
        let copy = || (self.copy_payload)(reader, details.position.offset);
        let payload = unwind::contain(copy).flatten().map(Into::into);
        let dead_letter = AnyDeadLetter { payload, details };

        if let Some(hook) = &self.hook {
            unwind::contain(|| hook(dead_letter.clone()));
        }
        dead_letter
    }
}

/// The ids of a group's dead letters. Each id is higher than all earlier ones.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct DeadLetterIds {
    /// The ids of the dead letters that are queued or in a redrive.
    pub(crate) present: RangeSet<u64>,
    pub(crate) next: u64,
}

pub(crate) struct DeadLetterQueue {
    capacity: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    ids: DeadLetterIds,
    queue: BTreeMap<u64, AnyDeadLetter>,
    /// The ids of the queued dead letters that count towards the capacity.
    evictable: BTreeSet<u64>,
    /// The dead letters that a redrive has taken. A durable topic keeps them on disk meanwhile.
    in_redrive: BTreeMap<u64, (AnyDeadLetter, Origin)>,
    evicted: u64,
    /// Whether removals are refused, because a restart would undo them.
    is_read_only: bool,
}

/// The error of a removal from a queue that is [read-only](DeadLetterQueue::make_read_only).
pub(crate) struct ReadOnly;

#[derive(Clone, Copy, PartialEq)]
enum Origin {
    New,
    Restored,
}

impl State {
    fn push(&mut self, dead_letter: AnyDeadLetter, origin: Origin) {
        let id = self.ids.next;
        self.ids.next += 1;
        self.ids.present.insert(id..id + 1);

        self.queue.insert(id, dead_letter);
        if origin == Origin::New {
            self.evictable.insert(id);
        }
    }

    fn remove(&mut self, id: u64) -> Option<AnyDeadLetter> {
        self.ids.present.remove(id..id + 1);
        self.evictable.remove(&id);
        self.queue.remove(&id)
    }

    /// Removes the oldest evictable dead letter if there are more than `capacity`.
    fn evict(&mut self, capacity: usize) -> Option<AnyDeadLetter> {
        if self.evictable.len() <= capacity {
            return None;
        }

        self.evicted += 1;
        self.remove(*self.evictable.first()?)
    }
}

impl DeadLetterQueue {
    pub(super) fn new(capacity: usize, restored: Vec<AnyDeadLetter>) -> Self {
        let mut state = State::default();
        for dead_letter in restored {
            state.push(dead_letter, Origin::Restored);
        }

        Self {
            capacity,
            state: Mutex::new(state),
        }
    }

    /// Appends a dead letter, and returns the one that this evicts, if any. The caller must drop
    /// that without holding a lock.
    #[must_use]
    pub(crate) fn push(&self, dead_letter: AnyDeadLetter) -> Option<AnyDeadLetter> {
        let mut state = self.state.lock();
        state.push(dead_letter, Origin::New);
        state.evict(self.capacity)
    }

    /// Removes the oldest dead letter, which a backend has stored elsewhere.
    pub(crate) fn pop_oldest(&self) -> Option<AnyDeadLetter> {
        let mut state = self.state.lock();
        let oldest = *state.queue.keys().next()?;
        state.remove(oldest)
    }

    /// Refuses all later removals. Call it before the queue is stored for the last time.
    pub(crate) fn make_read_only(&self) {
        self.state.lock().is_read_only = true;
    }

    /// Returns the next id. A redrive that begins now takes only the ids below it.
    pub(crate) fn redrivable_end(&self) -> Result<u64, ReadOnly> {
        let state = self.state.lock();
        if state.is_read_only {
            Err(ReadOnly)
        } else {
            Ok(state.ids.next)
        }
    }

    /// Takes the oldest dead letter if its id is below `end`. The caller must pass that id to
    /// [`end_redrive`](Self::end_redrive).
    pub(crate) fn begin_redrive(&self, end: u64) -> Result<Option<(u64, AnyDeadLetter)>, ReadOnly> {
        let mut state = self.state.lock();
        let is_read_only = state.is_read_only;

        // A redrive that has nothing left to take succeeds even if the queue has become read-only.
        let Some(oldest) = state.queue.first_entry().filter(|entry| *entry.key() < end) else {
            return Ok(None);
        };
        if is_read_only {
            return Err(ReadOnly);
        }

        let (id, dead_letter) = oldest.remove_entry();
        let origin = if state.evictable.remove(&id) {
            Origin::New
        } else {
            Origin::Restored
        };

        state.in_redrive.insert(id, (dead_letter.clone(), origin));
        Ok(Some((id, dead_letter)))
    }

    /// Removes the dead letter that a redrive has taken. If the redrive has not succeeded, `failed`
    /// replaces it at the end of the queue. A read-only queue takes it back unchanged.
    pub(crate) fn end_redrive(
        &self,
        id: u64,
        failed: Option<AnyDeadLetter>,
    ) -> Result<(), ReadOnly> {
        let mut state = self.state.lock();
        let (taken, origin) = state.in_redrive.remove(&id).expect("the redrive has begun");

        if state.is_read_only {
            state.queue.insert(id, taken);
            drop(state);
            return Err(ReadOnly);
        }

        state.ids.present.remove(id..id + 1);

        if let Some(dead_letter) = failed {
            state.push(dead_letter, origin);
        }
        let evicted = state.evict(self.capacity);

        // Dropping a payload runs user code.
        drop(state);
        drop((taken, evicted));
        Ok(())
    }

    /// Returns the ids of all dead letters, and the dead letters from `first_id` on.
    pub(crate) fn since(&self, first_id: u64) -> (DeadLetterIds, Vec<(u64, AnyDeadLetter)>) {
        let state = self.state.lock();

        let mut new = Vec::new();
        for (&id, (dead_letter, _)) in state.in_redrive.range(first_id..) {
            new.push((id, dead_letter.clone()));
        }
        for (&id, dead_letter) in state.queue.range(first_id..) {
            new.push((id, dead_letter.clone()));
        }

        (state.ids.clone(), new)
    }

    /// Returns `true` if no dead letter has been added or removed since the queue had these ids.
    pub(crate) fn has_ids(&self, ids: &DeadLetterIds) -> bool {
        self.state.lock().ids == *ids
    }

    /// Returns the queued dead letters, oldest first.
    pub(crate) fn snapshot(&self) -> Vec<AnyDeadLetter> {
        self.state.lock().queue.values().cloned().collect()
    }

    /// Removes the queued dead letters and returns them, oldest first.
    pub(crate) fn take_all(&self) -> Result<Vec<AnyDeadLetter>, ReadOnly> {
        let mut state = self.state.lock();
        if state.is_read_only {
            return Err(ReadOnly);
        }

        let ids = Vec::from_iter(state.queue.keys().copied());
        let mut taken = Vec::new();
        for id in ids {
            taken.extend(state.remove(id));
        }
        Ok(taken)
    }

    /// Returns the number of dead letters in the queue, and the number evicted so far.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let state = self.state.lock();
        (state.queue.len() as u64, state.evicted)
    }
}
