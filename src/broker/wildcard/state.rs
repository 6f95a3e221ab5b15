//! The state that a wildcard shares with the handles of its subscription.

use std::any::TypeId;
use std::sync::{Arc, Weak};

use super::pattern::Pattern;
use crate::broker::topic::TopicState;
use crate::broker::topic::state::Entry;
use crate::error::Error;
use crate::executor::Runtime;
use crate::group::GroupState;
use crate::group::dead_letters::queue::DeadLetterQueue;
use crate::stats::GroupStats;
use crate::sync::Mutex;

pub(super) struct Shared {
    pub(super) pattern: Pattern,
    /// The name of the groups.
    pub(super) name: String,
    /// The payload type of the topics that get a group.
    pub(super) payload_type_id: TypeId,
    pub(super) state: Mutex<State>,
}

#[derive(Clone)]
pub(super) enum State {
    /// The references are weak, so that deleting a topic frees its records.
    Running(Vec<WeakGroup>),
    /// A call is draining or deleting these groups, and any other call joins it.
    Stopping(Vec<TopicGroup>),
    Stopped(Arc<Outcome>),
}

/// What the groups had when the subscription stopped.
pub(super) struct Outcome {
    pub(super) stats: Vec<GroupStats>,
    pub(super) dead_letters: Vec<DeadLetters>,
    /// Whether the groups of durable topics were stored.
    pub(super) saved: Result<(), Error>,
    /// The failure of storage, or the halt, that had stopped a group.
    pub(super) failure: Option<Error>,
}

/// The dead letters of a group, and the runtime that reads them for a task.
pub(super) type DeadLetters = (Arc<DeadLetterQueue>, Arc<Runtime>);
pub(super) type WeakGroup = (Weak<TopicState>, Weak<GroupState>);
pub(super) type TopicGroup = (Arc<TopicState>, Arc<GroupState>);

impl Shared {
    pub(super) fn is_running(&self) -> bool {
        matches!(*self.state.lock(), State::Running(_))
    }

    pub(super) fn matches_name(&self, entry: &Entry) -> bool {
        self.pattern.matches(&entry.state.topic.name)
    }

    pub(super) fn matches_type(&self, entry: &Entry) -> bool {
        entry.payload_type_id == self.payload_type_id
    }
}
